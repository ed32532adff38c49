//! Serves one HTTP/1.1 connection, and limits how long a slow client can hold its memory.
//!
//! A client has [`STALL_TIMEOUT`] to complete a request header once it has sent a part, and to take more of a reply.
//! Each handler that reads a body limits that body itself.

use std::convert::Infallible;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use annulus_runtime::{Stream, Tasks};
use axum::response::Response;
use futures_util::future::BoxFuture;
use hyper::Request;
use hyper::body::Incoming;
use hyper::header::{CONNECTION, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Sleep, sleep, timeout};

/// Longer than the 60 s for which balancers usually keep an idle connection, so that they never reuse a closed one.
const IDLE_TIMEOUT: Duration = Duration::from_secs(75);
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the node discards input after its last reply. Closing with unread input would reset the connection, and a
/// client that is still sending a refused body would never see the refusal.
const LINGER_TIMEOUT: Duration = Duration::from_secs(5);
const CROWDED_LINGER_TIMEOUT: Duration = Duration::from_millis(100);
/// The last connections of the port are for health checks, so none of them may be held for long.
pub(super) const SPARE_CONNECTIONS: usize = 8;
/// While the port is crowded, a new connection has this long to send a request.
const CROWDED_TIMEOUT: Duration = Duration::from_secs(1);
/// Limits a request header. It fits the longest bearer token, prefix and page token, and a session on 1,024 shards.
const BUFFER_BYTES: usize = 96 * 1024;
const HEADER_TIMED_OUT: &[u8] =
    b"HTTP/1.1 408 Request Timeout\r\nconnection: close\r\ncontent-length: 0\r\n\r\n";

/// The extension of a request that arrived when the port had only its spare connections left.
#[derive(Clone, Copy)]
pub(super) struct Crowded;

/// Answers the requests of `stream` with `respond`, until the client disconnects or the node stops.
pub(super) async fn serve(
    stream: Stream,
    permit: Option<&OwnedSemaphorePermit>,
    tasks: &Tasks,
    respond: impl Fn(Request<Incoming>) -> BoxFuture<'static, Response>,
) {
    let is_crowded =
        || permit.is_some_and(|own| own.semaphore().available_permits() < SPARE_CONNECTIONS);
    let phase = Arc::new(AtomicU64::new(0));
    let paced = Paced { stream, phase: Arc::clone(&phase), header: None, write: None };
    let crowded_out = async {
        sleep(CROWDED_TIMEOUT).await;
        while phase.load(Ordering::Relaxed) == 0 {
            if is_crowded() {
                return;
            }
            sleep(CROWDED_TIMEOUT).await;
        }
        std::future::pending().await
    };
    let service = service_fn(|mut request: Request<Incoming>| {
        phase.fetch_add(1, Ordering::Relaxed);
        let must_close = is_crowded();
        if must_close {
            request.extensions_mut().insert(Crowded);
        }
        let response = respond(request);
        let phase = Arc::clone(&phase);
        Box::pin(async move {
            let mut response = response.await;
            if must_close {
                response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            }
            phase.fetch_add(1, Ordering::Relaxed);
            Ok::<_, Infallible>(response)
        })
    });
    // With `writev`, hyper does not copy a reply, so the reply stays charged to its budget until it has been written.
    let mut connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(IDLE_TIMEOUT)
        .max_buf_size(BUFFER_BYTES)
        .writev(true)
        .serve_connection(TokioIo::new(paced), service);
    let result = tokio::select! {
        biased;
        result = &mut connection => result,
        () = crowded_out => return,
        _ = tasks.stop_requested() => {
            Pin::new(&mut connection).graceful_shutdown();
            drop(connection.await);
            return;
        }
    };
    if let Err(error) = result {
        tracing::debug!(%error, "HTTP connection failed");
    }
    let paced = connection.into_parts().io.into_inner();
    let linger = if is_crowded() { CROWDED_LINGER_TIMEOUT } else { LINGER_TIMEOUT };
    tokio::select! {
        _ = timeout(linger, paced.close()) => {}
        _ = tasks.stop_requested() => {}
    }
}

/// A stream whose reads and writes fail if the client stalls.
struct Paced {
    stream: Stream,
    /// Increases when a handler starts and when it returns, so it is even between requests.
    phase: Arc<AtomicU64>,
    /// The phase in which a header began to arrive, and its deadline.
    header: Option<(u64, Pin<Box<Sleep>>)>,
    /// The deadline of a blocked write.
    write: Option<Pin<Box<Sleep>>>,
}

impl Paced {
    async fn close(mut self) -> io::Result<u64> {
        // A blocked write has left a reply incomplete, and nothing may be appended to it.
        if let Some((began, deadline)) = &self.header
            && *began == self.phase.load(Ordering::Relaxed)
            && deadline.is_elapsed()
            && self.write.is_none()
        {
            self.stream.write_all(HEADER_TIMED_OUT).await?;
        }
        self.stream.shutdown().await?;
        tokio::io::copy(&mut self.stream, &mut tokio::io::sink()).await
    }

    fn limit_write<T>(
        &mut self,
        cx: &mut Context<'_>,
        written: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if written.is_ready() {
            self.write = None;
            return written;
        }
        let deadline = self.write.get_or_insert_with(|| Box::pin(sleep(STALL_TIMEOUT)));
        ready!(deadline.as_mut().poll(cx));
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }
}

impl AsyncRead for Paced {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let phase = self.phase.load(Ordering::Relaxed);
        self.header.take_if(|(began, _)| *began != phase);
        if let Some((_, deadline)) = &mut self.header
            && deadline.as_mut().poll(cx).is_ready()
        {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        ready!(Pin::new(&mut self.stream).poll_read(cx, buf))?;
        if phase.is_multiple_of(2) && self.header.is_none() {
            self.header = Some((phase, Box::pin(sleep(STALL_TIMEOUT))));
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Paced {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, bufs);
        self.limit_write(cx, written)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.stream).poll_flush(cx);
        self.limit_write(cx, flushed)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let closed = Pin::new(&mut self.stream).poll_shutdown(cx);
        self.limit_write(cx, closed)
    }
}

#[cfg(test)]
mod tests {
    use axum::response::IntoResponse as _;
    use futures_util::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, duplex};
    use tokio::sync::Semaphore;
    use tokio::time::Instant;

    use super::*;

    const REQUEST: &str = "GET / HTTP/1.1\r\n\r\n";

    /// Sends each part after a pause. Returns the replies, and how long the server kept the connection.
    async fn exchange(parts: &[(u64, &str)], reply_bytes: usize) -> (String, u64) {
        let (mut client, server) = duplex(1_024);
        let (started, tasks) = (Instant::now(), Tasks::new());
        let respond = |_| async move { vec![b'x'; reply_bytes].into_response() }.boxed();
        let send = async {
            for (pause_s, part) in parts {
                sleep(Duration::from_secs(*pause_s)).await;
                client.write_all(part.as_bytes()).await.unwrap();
            }
        };
        tokio::join!(serve(Box::new(server), None, &tasks, respond), send);
        let mut replies = String::new();
        client.read_to_string(&mut replies).await.unwrap();
        (replies, (started.elapsed() - LINGER_TIMEOUT).as_secs())
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_header_is_refused_but_an_idle_connection_stays_open() {
        let (replies, seconds) = exchange(&[(0, REQUEST), (20, "GET /"), (6, "a")], 1).await;
        assert!(replies.starts_with("HTTP/1.1 200") && replies.contains("xHTTP/1.1 408"));
        assert_eq!(seconds, 30);
        let (replies, seconds) = exchange(&[(0, REQUEST), (65, REQUEST)], 1).await;
        assert_eq!((replies.matches("HTTP/1.1").count(), seconds), (2, 140), "{replies}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_spare_connection_is_released_at_once() {
        let permit = Arc::new(Semaphore::new(SPARE_CONNECTIONS)).try_acquire_owned().unwrap();
        let (mut client, server) = duplex(1_024);
        client.write_all(REQUEST.as_bytes()).await.unwrap();
        let respond = |request: Request<Incoming>| {
            assert!(request.extensions().get::<Crowded>().is_some());
            async { ().into_response() }.boxed()
        };
        let started = Instant::now();
        serve(Box::new(server), Some(&permit), &Tasks::new(), respond).await;
        assert_eq!(started.elapsed(), CROWDED_LINGER_TIMEOUT);

        let (_silent, server) = duplex(1_024);
        let started = Instant::now();
        serve(Box::new(server), Some(&permit), &Tasks::new(), respond).await;
        assert_eq!(started.elapsed(), CROWDED_TIMEOUT);
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_does_not_read_its_reply_is_disconnected() {
        let (replies, seconds) = exchange(&[(0, REQUEST)], 1 << 20).await;
        assert_eq!((replies.len(), seconds), (1_024, 10));
    }
}
