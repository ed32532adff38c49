//! Service discovery: instances register under leases, and a watcher keeps a list of the live ones.
//!
//! Start a cluster with `annulus dev`, or pass the endpoints of your own:
//!
//! ```text
//! cargo run -p annulus-client --example service_discovery -- [HOST:PORT]...
//! ```

use std::collections::BTreeMap;
use std::time::Duration;

use annulus_client::{ChangeKind, Client, Error, Lease, WatchEvent};

const SERVICE: &str = "example:services/web/";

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
    // `initial` lists the existing keys first, so the watcher may start at any time.
    let stable = register(client, "1", "10.0.0.1:80", Duration::from_secs(30)).await?;
    let mut watcher = client.watch_prefix(SERVICE).initial().await?;

    // The second instance crashes: it stops renewing its lease, and does not deregister.
    register(client, "2", "10.0.0.2:80", Duration::from_secs(3)).await?.detach();

    let mut instances = BTreeMap::new();
    let (mut is_synced, mut has_lost_one) = (false, false);
    while !(is_synced && has_lost_one) {
        match watcher.next().await? {
            WatchEvent::Change(change) if change.kind == ChangeKind::Put => {
                println!("up: {:?}", change.value);
                instances.insert(change.key, change.value);
            }
            WatchEvent::Change(change) => {
                println!("down: {:?}", change.key);
                instances.remove(&change.key);
                has_lost_one = true;
            }
            WatchEvent::Synced => is_synced = true,
            _ => {}
        }
    }
    assert_eq!(instances.into_values().collect::<Vec<_>>(), ["10.0.0.1:80"]);

    // On a clean shutdown, revoking the lease removes the key without waiting for the TTL.
    stable.revoke().await?;
    Ok(())
}

/// Registers an instance. The client renews the returned lease in the background.
async fn register(
    client: &Client,
    name: &str,
    address: &'static str,
    ttl: Duration,
) -> Result<Lease, Error> {
    let lease = client.lease(ttl).await?;
    client.put(format!("{SERVICE}{name}"), address).lease(lease.id()).await?;
    Ok(lease)
}
