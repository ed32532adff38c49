//! A relay that delays or holds the replies on one connection.

use std::collections::BTreeMap;
use std::time::Duration;

use annulus_runtime::Stream;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};

const BUFFER_BYTES: usize = 64 * 1024;

#[derive(Debug, Default)]
pub(super) struct Delays {
    pub(super) by_addr: BTreeMap<String, Duration>,
    pub(super) is_held: bool,
}

/// Returns the client's end of a relay to `node`, and the task that runs the relay.
pub(super) fn new(
    node: Stream,
    addr: String,
    delays: watch::Receiver<Delays>,
) -> (Stream, impl Future<Output = ()>) {
    let (near, far) = tokio::io::duplex(BUFFER_BYTES);
    (Box::new(near), relay(Box::new(far), node, addr, delays))
}

/// Copies bytes in both directions until either side closes the connection.
async fn relay(client: Stream, node: Stream, addr: String, mut delays: watch::Receiver<Delays>) {
    let (mut requests, mut to_client) = tokio::io::split(client);
    let (mut replies, mut to_node) = tokio::io::split(node);
    let (queue, mut queued) = mpsc::channel(1_024);
    let receive = async move {
        let mut buffer = vec![0; BUFFER_BYTES];
        while let Ok(length @ 1..) = replies.read(&mut buffer).await {
            queue.send((Instant::now(), buffer[..length].to_vec())).await.ok()?;
        }
        Some(())
    };
    let deliver = async move {
        while let Some((received, bytes)) = queued.recv().await {
            let delay = delays.wait_for(|it| !it.is_held).await.ok()?.by_addr.get(&addr).copied();
            if let Some(delay) = delay {
                sleep_until(received + delay).await;
            }
            to_client.write_all(&bytes).await.ok()?;
        }
        Some(())
    };
    tokio::select! {
        _ = tokio::io::copy(&mut requests, &mut to_node) => {}
        _ = futures_util::future::join(receive, deliver) => {}
    }
}
