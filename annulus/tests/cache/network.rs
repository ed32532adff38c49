//! A client's network that delays or holds the replies of chosen nodes.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use annulus_runtime::{Env, Listener, Network, OnEnd, Stream};
use futures_util::future::BoxFuture;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};

const BUFFER_BYTES: usize = 64 * 1024;

#[derive(Clone, Debug, Default)]
struct Faults {
    delays: BTreeMap<String, Duration>,
    is_cut: bool,
}

#[derive(Debug)]
pub struct FaultyNetwork {
    env: Env,
    faults: watch::Sender<Faults>,
}

impl FaultyNetwork {
    pub fn new() -> Arc<Self> {
        Arc::new(Self { env: Env::real().unwrap(), faults: watch::Sender::default() })
    }

    /// Delays everything that the node at `addr` sends.
    pub fn delay(&self, addr: &str, delay: Duration) {
        self.faults.send_modify(|faults| faults.delays.extend([(addr.to_owned(), delay)]));
    }

    /// Holds everything that any node sends.
    pub fn cut(&self) {
        self.faults.send_modify(|faults| faults.is_cut = true);
    }

    pub fn heal(&self) {
        self.faults.send_replace(Faults::default());
    }
}

impl Network for FaultyNetwork {
    fn listen(&self, addr: SocketAddr) -> BoxFuture<'_, io::Result<Arc<dyn Listener>>> {
        self.env.network.listen(addr)
    }

    fn connect<'a>(&'a self, addr: &'a str) -> BoxFuture<'a, io::Result<Stream>> {
        Box::pin(async move {
            let node = self.env.network.connect(addr).await?;
            let (near, far) = tokio::io::duplex(BUFFER_BYTES);
            let relay = relay(Box::new(far), node, addr.to_owned(), self.faults.subscribe());
            self.env.tasks.spawn("relay", OnEnd::Ignore, relay);
            Ok(Box::new(near) as Stream)
        })
    }
}

/// Copies bytes in both directions until either side closes the connection.
async fn relay(client: Stream, node: Stream, addr: String, mut faults: watch::Receiver<Faults>) {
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
            let delay = faults.wait_for(|it| !it.is_cut).await.ok()?.delays.get(&addr).copied();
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
