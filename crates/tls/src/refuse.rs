//! Ends refused connections so that the client can report the cause, instead of a reset.

use std::io;
use std::time::Duration;

use annulus_runtime::Stream;
use hyper::Response;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

/// The message for a plain-text request at a port that requires TLS.
pub const TLS_REQUIRED: &str = "this port requires TLS, but the connection is plain text; \
    connect with TLS and the cluster's CA certificate";
/// The metadata key that marks the gRPC status with [`TLS_REQUIRED`].
pub const TLS_REQUIRED_HEADER: &str = "annulus-tls-required";

/// Limits how long a refused client can hold its connection.
const LINGER: Duration = Duration::from_secs(2);
const MAX_DISCARDED_BYTES: u64 = 64 * 1024;
const MAX_REFUSED_STREAMS: u32 = 16;
const UNAUTHENTICATED: &str = "16";

/// Answers plain-text gRPC calls with [`TLS_REQUIRED`].
pub(crate) async fn grpc(stream: Stream) {
    // The connection is refused whether or not the reply arrives.
    let _ = timeout(LINGER, Box::pin(answer_calls(stream))).await;
}

async fn answer_calls(stream: Stream) -> Result<(), h2::Error> {
    let mut builder = h2::server::Builder::new();
    builder.max_concurrent_streams(MAX_REFUSED_STREAMS).max_header_list_size(16 * 1024);
    let mut connection = builder.handshake::<_, &'static [u8]>(stream).await?;
    while let Some(call) = connection.accept().await {
        let (_request, mut reply) = call?;
        let status = Response::builder()
            .header("content-type", "application/grpc")
            .header("grpc-status", UNAUTHENTICATED)
            .header("grpc-message", TLS_REQUIRED)
            .header(TLS_REQUIRED_HEADER, "1")
            .body(())
            .expect("the headers are constant and valid");
        reply.send_response(status, true)?;
    }
    Ok(())
}

/// Answers a plain-text HTTP/1 request with [`TLS_REQUIRED`].
pub(crate) async fn http(stream: Stream) {
    let reply = format!(
        "HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\nconnection: close\r\ncontent-length: {}\r\n\r\n\
            {TLS_REQUIRED}\n",
        TLS_REQUIRED.len() + 1
    );
    close(stream, reply.as_bytes()).await;
}

/// Sends `reply` and closes the stream. Closing with unread input would send a reset, which can discard the reply.
pub(crate) async fn close(mut stream: Stream, reply: &[u8]) {
    let closing = async {
        stream.write_all(reply).await?;
        stream.shutdown().await?;
        tokio::io::copy(&mut stream.take(MAX_DISCARDED_BYTES), &mut tokio::io::sink()).await?;
        io::Result::Ok(())
    };
    // The connection is refused whether or not the reply arrives.
    let _ = timeout(LINGER, closing).await;
}
