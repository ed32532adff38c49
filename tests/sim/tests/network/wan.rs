//! The network between a client and the cluster: latency, bandwidth and address redirection.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use annulus_client::{Builder, Client};
use annulus_runtime::{Env, Listener, Network, OnEnd, Stream};
use futures_util::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::{Instant, sleep, sleep_until};

use super::cluster::{CLIENT, Cluster, addr};

/// The behaviour of an address when the client connects to it.
#[derive(Clone, Debug)]
pub enum Destination {
    Address(String),
    Refusal,
    BlackHole,
    /// A server that accepts the connection, sends this text and then stays silent.
    Banner(&'static str),
}

/// Selects the connections that share one queue and its bandwidth.
#[derive(Clone, Copy, Debug, Default)]
pub enum Bottleneck {
    #[default]
    Client,
    Node,
    Connection,
}

#[derive(Debug, Default)]
pub struct Shape {
    pub round_trip: Duration,
    /// If set, `round_trip` applies only to this address, and other addresses have no latency.
    pub only: Option<String>,
    pub bytes_per_second: Option<u32>,
    pub bottleneck: Bottleneck,
    /// Whether the link buffers only 16 KiB instead of a whole transfer.
    pub is_shallow: bool,
    pub addresses: BTreeMap<String, Destination>,
    pub connections: usize,
    /// The first `dead` connections that the client opened silently drop all data.
    pub dead: usize,
    busy_until: BTreeMap<(String, bool), Instant>,
}

impl Shape {
    fn round_trip_to(&self, addr: &str) -> Duration {
        self.round_trip * u32::from(self.only.as_ref().is_none_or(|only| only == addr))
    }

    fn arrival(&mut self, addr: &str, connection: usize, is_up: bool, bytes: usize) -> Instant {
        let queue = match self.bottleneck {
            Bottleneck::Client => String::new(),
            Bottleneck::Node => addr.to_owned(),
            Bottleneck::Connection => connection.to_string(),
        };
        let takes = self.bytes_per_second.map(|rate| Duration::from_secs(bytes as u64) / rate);
        let busy = self.busy_until.entry((queue, is_up)).or_insert_with(Instant::now);
        *busy = Instant::now().max(*busy) + takes.unwrap_or_default();
        *busy + self.round_trip_to(addr) / 2
    }
}

#[derive(Clone, Debug)]
pub struct Wan {
    env: Env,
    shape: Arc<Mutex<Shape>>,
}

impl Wan {
    pub fn to(cluster: &Cluster) -> Self {
        Self { env: cluster.env(CLIENT), shape: Arc::default() }
    }

    pub fn shape(&self) -> MutexGuard<'_, Shape> {
        self.shape.lock()
    }

    /// A client behind this network, whose only endpoint is node 1.
    pub fn client(&self) -> Builder {
        Client::builder().env(self.env.clone()).network(Arc::new(self.clone())).endpoints([addr(1)])
    }

    fn pump(
        &self,
        (addr, connection, is_up): (String, usize, bool),
        mut from: impl AsyncRead + Send + Unpin + 'static,
        mut to: impl AsyncWrite + Send + Unpin + 'static,
    ) {
        let (queue, mut queued) =
            tokio::sync::mpsc::channel(if self.shape().is_shallow { 4 } else { 4_096 });
        let shape = Arc::clone(&self.shape);
        self.env.tasks.spawn("send", OnEnd::Ignore, async move {
            let mut chunk = vec![0; 4_096];
            while let Ok(bytes @ 1..) = from.read(&mut chunk).await {
                let arrival = shape.lock().arrival(&addr, connection, is_up, bytes);
                let is_dead = connection <= shape.lock().dead;
                if !is_dead && queue.send((arrival, chunk[..bytes].to_vec())).await.is_err() {
                    break;
                }
            }
        });
        self.env.tasks.spawn("deliver", OnEnd::Ignore, async move {
            while let Some((arrival, chunk)) = queued.recv().await {
                sleep_until(arrival).await;
                if to.write_all(&chunk).await.is_err() {
                    break;
                }
            }
            drop(to.shutdown().await);
        });
    }
}

impl Network for Wan {
    fn listen(&self, _: SocketAddr) -> BoxFuture<'_, io::Result<Arc<dyn Listener>>> {
        Box::pin(async { Err(io::ErrorKind::Unsupported.into()) })
    }

    fn connect<'a>(&'a self, addr: &'a str) -> BoxFuture<'a, io::Result<Stream>> {
        Box::pin(async move {
            let (near, mut far) = tokio::io::duplex(4_096);
            let destination = self.shape().addresses.get(addr).cloned();
            let addr = match destination {
                None => addr.to_owned(),
                Some(Destination::Address(other)) => other,
                Some(Destination::Refusal) => return Err(io::ErrorKind::ConnectionRefused.into()),
                Some(Destination::BlackHole) => std::future::pending().await,
                Some(Destination::Banner(text)) => {
                    far.write_all(text.as_bytes()).await?;
                    self.env.tasks.spawn("ignore", OnEnd::Ignore, async move {
                        drop(tokio::io::copy(&mut far, &mut tokio::io::sink()).await);
                    });
                    return Ok(Box::new(near) as Stream);
                }
            };
            let handshake = self.shape().round_trip_to(&addr);
            sleep(handshake).await;
            let (from_node, to_node) = tokio::io::split(self.env.network.connect(&addr).await?);
            let (from_client, to_client) = tokio::io::split(far);
            self.shape().connections += 1;
            let connection = self.shape().connections;
            self.pump((addr.clone(), connection, true), from_client, to_node);
            self.pump((addr, connection, false), from_node, to_client);
            Ok(Box::new(near) as Stream)
        })
    }
}
