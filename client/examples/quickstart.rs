//! Writes, reads and deletes a key, and sets a time to live.
//!
//! Start a cluster with `annulus dev`, or pass the endpoints of your own:
//!
//! ```text
//! cargo run -p annulus-client --example quickstart -- [HOST:PORT]...
//! ```

use std::time::Duration;

use annulus_client::{Client, Error};

#[tokio::main]
async fn main() -> Result<(), Error> {
    let mut endpoints: Vec<String> = std::env::args().skip(1).collect();
    if endpoints.is_empty() {
        endpoints.push("127.0.0.1:7400".to_owned());
    }
    let client = Client::connect(endpoints).await?;

    let written = client.put("example:greeting", "hello").await?;
    println!("put: version {}", written.version);

    let found = client.get("example:greeting").await?;
    println!("get: {:?} at version {}", found.value, found.version);

    client.put("example:login-code", "4711").ttl(Duration::from_secs(30)).await?;
    let found = client.get("example:login-code").await?;
    println!("get with TTL: {:?}, expires in {:?}", found.value, found.expires_in);

    // A missing key is not an error.
    client.delete("example:greeting").await?;
    println!("get after delete: {:?}", client.get("example:greeting").await?.value);

    client.close().await;
    Ok(())
}
