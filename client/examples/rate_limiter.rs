//! A fixed-window rate limiter that any number of servers can share. Each check is one atomic increment.
//!
//! Start a cluster with `annulus dev`, or pass the endpoints of your own:
//!
//! ```text
//! cargo run -p annulus-client --example rate_limiter -- [HOST:PORT]...
//! ```

use std::time::Duration;

use annulus_client::{Client, Error};
use futures_util::future::try_join_all;

const LIMIT: i64 = 3;
const WINDOW: Duration = Duration::from_secs(60);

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
    client.delete(counter("ada")).await?;

    let allowed = try_join_all((0..10).map(|_| is_allowed(client, "ada"))).await?;
    let allowed = allowed.into_iter().filter(|allowed| *allowed).count();
    println!("{allowed} of 10 concurrent requests were allowed");
    assert_eq!(allowed, LIMIT as usize);

    // The counter's remaining TTL tells a refused caller when to try again.
    let retry_after = client.get(counter("ada")).await?.expires_in;
    println!("the next window starts in {retry_after:?}");
    assert!(retry_after.is_some());
    Ok(())
}

fn counter(user: &str) -> String {
    format!("example:requests:{user}")
}

/// The first request of a window creates the counter with its TTL. Later requests do not extend it.
async fn is_allowed(client: &Client, user: &str) -> Result<bool, Error> {
    Ok(client.incr(counter(user), 1).max(LIMIT).ttl(WINDOW).await?.sum().is_some())
}
