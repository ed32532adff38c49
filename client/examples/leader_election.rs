//! Leader election: one candidate leads at a time, and the next in line takes over when it resigns.
//!
//! Start a cluster with `annulus dev`, or pass the endpoints of your own:
//!
//! ```text
//! cargo run -p annulus-client --example leader_election -- [HOST:PORT]...
//! ```

use annulus_client::{Client, Error};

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
    let election = client.election("example:{scheduler}:leader");
    let ada = election.campaign("ada").await?;
    let first_token = ada.token();
    println!("ada leads with token {first_token}");
    assert!(election.campaign("bob").try_acquire().await?.is_none());

    // A leader fences its writes, so that they fail once it has been replaced. A long-running leader also stops its
    // work when `ada.lost()` resolves.
    client.put("example:{scheduler}:plan", "by ada").fence(ada.fence()).await?;

    // Other programs can follow the election without taking part.
    let mut observer = election.observe();
    assert!(observer.next().await?.is_some_and(|leader| leader.value == "ada"));

    // The campaign waits until the leader resigns or its lease expires.
    let (bob, resigned) = tokio::join!(election.campaign("bob").into_future(), ada.resign());
    resigned?;
    let bob = bob?;
    println!("bob leads with token {}", bob.token());
    assert!(bob.token() > first_token);

    while observer.next().await?.is_none_or(|leader| leader.value != "bob") {}
    println!("the observer has seen the new leader");
    bob.resign().await?;
    Ok(())
}
