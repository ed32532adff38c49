//! A client-side network that blocks some addresses and records all bytes written.
//!
//! Blocking puts a client on one side of a partition even though everything runs on one machine. Recording lets a test
//! confirm that a request has reached the kernel's socket buffer, after which it is delivered regardless of what either
//! process does.
//!
//! Traffic is never delayed, dropped or modified. Only new connections are refused, so choose the blocked addresses
//! before the client connects.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use annulus_runtime::{Listener, Network, RealNetwork, Stream};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;

use crate::tapped::Tapped;

/// The bytes written to all connections of a [`Wire`], concatenated. Clones share the buffer.
#[derive(Clone, Debug, Default)]
pub struct Written(Arc<Mutex<Vec<u8>>>);

impl Written {
    pub fn clear(&self) {
        self.0.lock().clear();
    }

    /// Counts the occurrences of `text`, which must not be empty. Interleaved writes of several connections can split
    /// an occurrence, so the count may be too low.
    #[must_use]
    pub fn count(&self, text: &[u8]) -> usize {
        self.0.lock().windows(text.len().max(1)).filter(|window| *window == text).count()
    }

    fn keep(&self, bytes: &[u8]) {
        self.0.lock().extend_from_slice(bytes);
    }
}

/// A [`Network`] that refuses some addresses and records outgoing bytes.
#[derive(Debug, Default)]
pub struct Wire {
    cut: Vec<String>,
    written: Written,
}

impl Wire {
    /// Creates a network that refuses connections to the `host:port` addresses in `cut`.
    #[must_use]
    pub fn without(cut: Vec<String>) -> Self {
        Self { cut, written: Written::default() }
    }

    /// Returns a handle to the recorded bytes, which accumulate until [`Written::clear`].
    #[must_use]
    pub fn written(&self) -> Written {
        self.written.clone()
    }
}

impl Network for Wire {
    fn listen(&self, addr: SocketAddr) -> BoxFuture<'_, io::Result<Arc<dyn Listener>>> {
        Box::pin(async move { RealNetwork.listen(addr).await })
    }

    fn connect<'a>(&'a self, addr: &'a str) -> BoxFuture<'a, io::Result<Stream>> {
        Box::pin(async move {
            if self.cut.iter().any(|cut| cut == addr) {
                return Err(io::ErrorKind::ConnectionRefused.into());
            }
            let stream = RealNetwork.connect(addr).await?;
            let written = self.written.clone();
            let observer = move |is_written: bool, bytes: &[u8]| {
                if is_written {
                    written.keep(bytes);
                }
            };
            Ok(Box::new(Tapped::new(stream, observer)) as Stream)
        })
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test]
    async fn written_bytes_are_recorded_and_delivered() {
        let wire = Wire::default();
        let listener = wire.listen(SocketAddr::from(([127, 0, 0, 1], 0))).await.unwrap();
        let mut stream = wire.connect(&listener.local_addr().to_string()).await.unwrap();
        let (mut other, _) = listener.accept().await.unwrap();
        for part in ["one k", "ey, another key", ", ke"] {
            stream.write_all(part.as_bytes()).await.unwrap();
        }
        assert_eq!(wire.written().count(b"key"), 2);
        let mut arrived = [0; 24];
        other.read_exact(&mut arrived).await.unwrap();
        assert_eq!(&arrived, b"one key, another key, ke");
        other.write_all(b"key").await.unwrap();
        stream.read_exact(&mut arrived[..3]).await.unwrap();
        assert_eq!(wire.written().count(b"key"), 2, "incoming bytes should not be recorded");
        wire.written().clear();
        assert_eq!(wire.written().count(b"key"), 0);
    }

    #[tokio::test]
    async fn connection_to_a_blocked_address_is_refused() {
        let open = Wire::default();
        let listener = open.listen(SocketAddr::from(([127, 0, 0, 1], 0))).await.unwrap();
        let addr = listener.local_addr().to_string();
        let refused = Wire::without(vec![addr.clone()]).connect(&addr).await.err().unwrap();
        assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
        assert!(open.connect(&addr).await.is_ok());
    }
}
