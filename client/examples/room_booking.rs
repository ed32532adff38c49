//! No booking overlaps: a transaction scans for a clash, and commits only if nobody has booked in that range since.
//!
//! Start a cluster with `annulus dev`, or pass the endpoints of your own:
//!
//! ```text
//! cargo run -p annulus-client --example room_booking -- [HOST:PORT]...
//! ```

use annulus_client::{Client, Error, KeyRange};

// A transaction scans only within one `{tag}`. A booking's key ends with its start time, and its value is its end time.
const ROOM: &str = "example:{room7}/";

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
    client.delete_range(KeyRange::prefix(ROOM)).await?;

    // These two write different keys, so guards on single keys would let both through.
    let (ada, bob) =
        tokio::try_join!(book(client, "09:00", "11:00"), book(client, "10:00", "12:00"))?;
    println!("booked from 09:00: {ada}, from 10:00: {bob}");
    assert_ne!(ada, bob);

    assert!(book(client, "12:00", "13:00").await?);
    Ok(())
}

/// Returns whether the room was free.
async fn book(client: &Client, start: &'static str, end: &'static str) -> Result<bool, Error> {
    let booking = client.transact(|tx| async move {
        // Bookings do not overlap, so only the last one that starts before `end` needs a check.
        let earlier = KeyRange::prefix(ROOM).to(format!("{ROOM}{end}"));
        let last = tx.scan(earlier).reverse().limit(1).await?;
        if last.iter().any(|(_, booking)| booking.value.as_deref() > Some(start.as_bytes())) {
            return Ok(false);
        }
        tx.put(format!("{ROOM}{start}"), end);
        Ok::<_, Error>(true)
    });
    booking.await
}
