//! Updates one key with a compare-and-swap loop, then two keys with an atomic batch.
//!
//! Start a cluster with `annulus dev`, or pass the endpoints of your own:
//!
//! ```text
//! cargo run -p annulus-client --example compare_and_swap -- [HOST:PORT]...
//! ```

use annulus_client::{Client, Error, ErrorKind};

#[tokio::main]
async fn main() -> Result<(), Error> {
    let mut endpoints: Vec<String> = std::env::args().skip(1).collect();
    if endpoints.is_empty() {
        endpoints.push("127.0.0.1:7400".to_owned());
    }
    let client = Client::connect(endpoints).await?;

    // The two updates race. The loser retries, so neither is lost.
    let key = "example:letters";
    client.delete(key).await?;
    tokio::try_join!(append(&client, key, b'a'), append(&client, key, b'b'))?;
    println!("after both appends: {:?}", client.get(key).await?.value);

    // The keys of a batch need the same `{tag}`, which places them in one shard.
    let (draft, published) = ("example:{post-1}:draft", "example:{post-1}:published");
    let written = client.put(draft, "Hello, world").await?;
    client
        .batch()
        .expect_version(draft, written.version)
        .delete(draft)
        .put(published, "Hello, world")
        .await?;
    println!("draft: {:?}", client.get(draft).await?.value);
    println!("published: {:?}", client.get(published).await?.value);

    client.close().await;
    Ok(())
}

/// Appends a byte to a value, and starts over if the key changes between the read and the write.
async fn append(client: &Client, key: &'static str, byte: u8) -> Result<(), Error> {
    loop {
        let found = client.get(key).await?;
        // Expecting `None` requires that the key still does not exist.
        let expected = found.value.is_some().then_some(found.version);
        let mut value = found.value.unwrap_or_default().to_vec();
        value.push(byte);

        match client.cas(key, expected, value).await {
            Ok(_) => return Ok(()),
            Err(Error { kind: ErrorKind::PreconditionFailed { .. }, .. }) => {
                println!("conflict while appending {:?}; retrying", char::from(byte));
            }
            Err(error) => return Err(error),
        }
    }
}
