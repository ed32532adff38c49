//! Which addresses of a name are tried, and when.
//!
//! A name may stand for several addresses, of which some answer nobody: a container that is gone, a protocol that the
//! way there does not speak. Each address gets [`ANSWER`] of its own. If one has not answered after [`NEXT`], the next
//! one is tried beside it, and the first connection wins.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::{sleep, timeout};

/// Long enough for any link; callers that cannot wait set their own limit.
const ANSWER: Duration = Duration::from_secs(30);
const NEXT: Duration = Duration::from_millis(250);

/// The first connection to one of `addrs`, else the last failure.
pub(crate) async fn first<T, F>(
    addrs: impl IntoIterator<Item = SocketAddr>,
    connect: impl Fn(SocketAddr) -> F,
) -> io::Result<T>
where
    F: Future<Output = io::Result<T>>,
{
    let mut addrs = addrs.into_iter().peekable();
    let mut trying = FuturesUnordered::new();
    let mut failure = io::Error::new(io::ErrorKind::NotFound, "the name has no address");
    loop {
        match addrs.next() {
            Some(addr) => trying.push(timeout(ANSWER, connect(addr))),
            None if trying.is_empty() => return Err(failure),
            None => {}
        }
        let has_next = addrs.peek().is_some();
        tokio::select! {
            Some(tried) = trying.next() => match tried {
                Ok(Ok(connected)) => return Ok(connected),
                Ok(Err(error)) => failure = error,
                Err(_) => failure = io::ErrorKind::TimedOut.into(),
            },
            () = sleep(NEXT), if has_next => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    /// Port 1 answers nobody, port 2 refuses at once, port 3 refuses late, others take a connection.
    async fn dial(ports: &[u16]) -> (io::Result<u16>, Duration) {
        let began = Instant::now();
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
        (connected.await, began.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn an_address_that_does_not_answer_holds_up_no_other() {
        let (connected, took) = dial(&[1, 2, 1, 7, 8]).await;
        assert_eq!((connected.unwrap(), took), (7, 2 * NEXT));
        let (connected, took) = dial(&[2, 8]).await;
        assert_eq!((connected.unwrap(), took), (8, Duration::ZERO));
    }

    #[tokio::test(start_paused = true)]
    async fn the_last_failure_is_told_when_none_answers() {
        let (failed, took) = dial(&[1, 3]).await;
        assert_eq!((failed.unwrap_err().kind(), took), (io::ErrorKind::TimedOut, ANSWER));
        assert_eq!(dial(&[2]).await.0.unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
        assert_eq!(dial(&[]).await.0.unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
