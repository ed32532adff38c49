//! Reads one key at each consistency level, and prints the receipts that show how each read was served.
//!
//! Start a cluster with `annulus dev`, or pass the endpoints of your own:
//!
//! ```text
//! cargo run -p annulus-client --example read_modes -- [HOST:PORT]...
//! ```

use std::time::Duration;

use annulus_client::{Client, Consistency, Error, Found};

const KEY: &str = "example:read-modes";

#[tokio::main]
async fn main() -> Result<(), Error> {
    let mut endpoints: Vec<String> = std::env::args().skip(1).collect();
    if endpoints.is_empty() {
        endpoints.push("127.0.0.1:7400".to_owned());
    }
    let client = Client::connect(endpoints).await?;

    let session = client.session();
    let written = session.put(KEY, "hello").await?;
    println!("wrote revision {}", written.receipt.revision);

    // Linearizable, the default: the leader serves it, and it includes every acknowledged write.
    print_read(&client.get(KEY).await?);

    // Session: any replica can serve it, and it includes this session's own writes.
    print_read(&session.get(KEY).await?);

    // Bounded: any replica that is at most 500 ms behind can serve it, so it may miss the write above.
    let bounded = Consistency::Bounded(Duration::from_millis(500));
    print_read(&client.get(KEY).consistency(bounded).await?);

    // Any: any replica can serve it, however stale, even without a leader.
    print_read(&client.get(KEY).consistency(Consistency::Any).await?);

    client.close().await;
    Ok(())
}

fn print_read(Found { value, receipt, .. }: &Found) {
    let staleness = receipt.staleness_bound_us.map(Duration::from_micros);
    println!(
        "{}: {value:?} from node {} ({}), served by {}, revision {}, staleness bound {staleness:?}",
        receipt.mode, receipt.node, receipt.role, receipt.served_by, receipt.revision
    );
}
