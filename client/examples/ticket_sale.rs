//! Why a lock needs fencing: a seller who pauses while holding the lock sells the last seat a second time, unless its
//! write is fenced.
//!
//! Start a cluster with `annulus dev`, or pass the endpoints of your own:
//!
//! ```text
//! cargo run -p annulus-client --example ticket_sale -- [HOST:PORT]...
//! ```

use annulus_client::{Client, Error, ErrorKind};

// A lock can fence any key, but a write with the lock's `{tag}` is cheaper.
const LOCK: &str = "example:{concert}:lock";
const SEAT: &str = "example:{concert}:seat";

#[tokio::main]
async fn main() -> Result<(), Error> {
    let mut endpoints: Vec<String> = std::env::args().skip(1).collect();
    if endpoints.is_empty() {
        endpoints.push("127.0.0.1:7400".to_owned());
    }
    let client = Client::connect(endpoints).await?;
    run(&client).await?;
    client.close().await;
    Ok(())
}

pub async fn run(client: &Client) -> Result<(), Error> {
    let buyers = sell_last_seat(client, false).await?;
    println!("without fencing, the seat was sold to {buyers:?}");
    assert_eq!(buyers, ["bob", "ada"]);

    let buyers = sell_last_seat(client, true).await?;
    println!("with fencing, the seat was sold to {buyers:?}");
    assert_eq!(buyers, ["bob"]);
    Ok(())
}

/// Returns everyone who was told that the seat is theirs.
async fn sell_last_seat(client: &Client, is_fenced: bool) -> Result<Vec<&'static str>, Error> {
    client.delete(SEAT).await?;

    // The first seller takes the lock, and sees that the seat is free.
    let first = client.lock(LOCK).await?;
    assert!(client.get(SEAT).await?.value.is_none());

    // Then its process pauses for longer than the lock's TTL. Revoking its lease has the same effect, without the wait.
    client.revoke_lease(first.lease()).await?;

    // The second seller gets the lock, and also finds the seat free.
    let second = client.lock(LOCK).await?;
    assert!(client.get(SEAT).await?.value.is_none());

    // The first seller resumes last. Checking `is_lost` would not save it, because it can pause after any check.
    let mut buyers = Vec::new();
    for (buyer, lock) in [("bob", &second), ("ada", &first)] {
        let sale = client.put(SEAT, buyer);
        let sale = if is_fenced { sale.fence(lock.fence()) } else { sale };
        match sale.await {
            Ok(_) => buyers.push(buyer),
            Err(Error { kind: ErrorKind::Fenced { .. }, .. }) => println!("{buyer} was refused"),
            Err(error) => return Err(error),
        }
    }
    second.release().await?;
    Ok(buyers)
}
