//! Connects to a host name that resolves to several addresses, in the style of Happy Eyeballs.
//!
//! Some addresses may never respond, such as that of a removed container or of an unroutable IP version. Each attempt
//! has its own [`CONNECT_TIMEOUT`]. If an attempt is still pending after [`STAGGER_DELAY`], the next address is tried
//! concurrently. The first connection wins.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::{sleep, timeout};

/// The timeout of one connection attempt. Callers that need a shorter timeout apply their own.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const STAGGER_DELAY: Duration = Duration::from_millis(250);

/// Returns the first successful connection to one of `addrs`, or the last error.
pub(crate) async fn first<T, F>(
    addrs: impl IntoIterator<Item = SocketAddr>,
    connect: impl Fn(SocketAddr) -> F,
) -> io::Result<T>
where
    F: Future<Output = io::Result<T>>,
{
    let mut addrs = addrs.into_iter().peekable();
    let mut attempts = FuturesUnordered::new();
    let mut failure =
        io::Error::new(io::ErrorKind::NotFound, "the host name resolved to no address");
    loop {
        match addrs.next() {
            Some(addr) => attempts.push(timeout(CONNECT_TIMEOUT, connect(addr))),
            None if attempts.is_empty() => return Err(failure),
            None => {}
        }
        let has_next = addrs.peek().is_some();
        tokio::select! {
            Some(tried) = attempts.next() => match tried {
                Ok(Ok(connected)) => return Ok(connected),
                Ok(Err(error)) => failure = error,
                Err(_) => failure = io::ErrorKind::TimedOut.into(),
            },
            () = sleep(STAGGER_DELAY), if has_next => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    /// Simulates dialing: port 1 hangs, port 2 fails immediately, port 3 fails after a second, and others connect.
    async fn dial(ports: &[u16]) -> (io::Result<u16>, Duration) {
        let started = Instant::now();
        let addrs = ports.iter().map(|port| SocketAddr::from(([10, 0, 0, 1], *port)));
        let connected = first(addrs, |addr| async move {
            match addr.port() {
                1 => std::future::pending().await,
                2 => Err(io::ErrorKind::ConnectionRefused.into()),
                3 => {
                    sleep(Duration::from_secs(1)).await;
                    Err(io::ErrorKind::HostUnreachable.into())
                }
                port => Ok(port),
            }
        });
        (connected.await, started.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn an_unresponsive_address_does_not_block_the_other_addresses() {
        let (connected, took) = dial(&[1, 2, 1, 7, 8]).await;
        assert_eq!((connected.unwrap(), took), (7, 2 * STAGGER_DELAY));
        let (connected, took) = dial(&[2, 8]).await;
        assert_eq!((connected.unwrap(), took), (8, Duration::ZERO));
    }

    #[tokio::test(start_paused = true)]
    async fn last_error_is_returned_when_all_addresses_fail() {
        let (failed, took) = dial(&[1, 3]).await;
        assert_eq!((failed.unwrap_err().kind(), took), (io::ErrorKind::TimedOut, CONNECT_TIMEOUT));
        assert_eq!(dial(&[2]).await.0.unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
        assert_eq!(dial(&[]).await.0.unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
