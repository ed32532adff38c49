//! Reads the body of a request, within the limits on its size, its time and the node's request memory (N7).
//!
//! The body is presented to the intake as a gRPC message, so that it is charged, refused and evicted like one. A
//! chunked body is first [staged](super::staging), and then admitted like the same bytes with a length.

#[cfg(test)]
mod tests;

use std::future::{poll_fn, ready};
use std::sync::Arc;
use std::time::Duration;

use annulus_proto::convert::standard_status_of;
use annulus_server::intake::{Intake, Kind, Messages};
use annulus_types::limits::{TXN_BYTES, VALUE_BYTES};
use annulus_types::{Error, ErrorKind};
use axum::body::{Body, HttpBody as _};
use axum::http::StatusCode;
use bytes::{BufMut as _, Bytes};
use futures_util::stream::{self, Stream, StreamExt as _, TryStreamExt as _};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;
use prost::encoding::{WireType, encode_key, encode_varint};
use tokio::time::{Instant, sleep_until, timeout_at};

use super::failure::Failure;
use super::staging::{StagedBody, Staging};

/// A sender fails once it is this far behind [`MIN_BYTES_PER_S`], or has been silent for this long.
const GRACE: Duration = Duration::from_secs(5);
const MIN_BYTES_PER_S: u64 = 16 * 1024;
/// The stricter limits for a staged body whose memory is needed. The intake has the same for its messages.
const STALL_GRACE: Duration = Duration::from_secs(1);
const STALL_BYTES_PER_S: u64 = 256 * 1024;
pub(super) const INCOMPLETE: &str = "is shorter than its Content-Length, or has a malformed chunk";

/// The largest body of a kind of request.
#[derive(Clone, Copy)]
pub(super) struct Limit {
    field: &'static str,
    bytes: usize,
    remedy: &'static str,
}

impl Limit {
    pub(super) const VALUE: Self =
        Self { field: "value", bytes: VALUE_BYTES, remedy: "split it over several keys" };
    /// Leaves room for base64 and for the syntax.
    pub(super) const TXN: Self =
        Self { field: "body", bytes: 2 * TXN_BYTES, remedy: "split the transaction" };
    pub(super) const WATCH: Self = Self {
        field: "body",
        bytes: VALUE_BYTES,
        remedy: "send only a key or prefix, and a position",
    };

    fn check(self, bytes: usize) -> Result<(), Error> {
        if bytes <= self.bytes {
            return Ok(());
        }
        let message = format!("must have at most {} bytes; {}", self.bytes, self.remedy);
        Err(Error::bad_request(self.field, message))
    }
}

/// Returns the body, which stays charged until the messages are dropped.
pub(super) async fn read(
    body: Body,
    limit: Limit,
    intake: &Arc<Intake>,
    staging: &Staging,
) -> Result<(Bytes, Messages), Failure> {
    Box::pin(receive(body, limit, intake, staging)).await.map_err(|mut failure| {
        failure.status = match &failure.error.kind {
            ErrorKind::BadRequest { message, .. } if message != INCOMPLETE => {
                Some(StatusCode::PAYLOAD_TOO_LARGE)
            }
            ErrorKind::DeadlineExceeded { .. } => Some(StatusCode::REQUEST_TIMEOUT),
            _ => None,
        };
        failure
    })
}

async fn receive(
    body: Body,
    limit: Limit,
    intake: &Arc<Intake>,
    staging: &Staging,
) -> Result<(Bytes, Messages), Failure> {
    let declared = body.size_hint().exact();
    let mut upload = Upload::new(body, limit);
    if let Some(bytes) = declared {
        let bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
        limit.check(bytes)?;
        let chunks = stream::try_unfold(upload, |mut upload| async move {
            Ok(upload.next().await?.map(|chunk| (chunk, upload)))
        });
        return admit(bytes, chunks, intake).await;
    }
    let mut staged = stage(&mut upload, staging).await?;
    let blocks = stream::iter(staged.take_blocks()).map(|block| Ok(Bytes::from(block)));
    admit(upload.received, blocks, intake).await
}

/// Reads a chunked body to its end.
async fn stage<'a>(upload: &mut Upload, staging: &'a Staging) -> Result<StagedBody<'a>, Error> {
    let mut staged = staging.start_body();
    let mut pace = Pace::new(STALL_GRACE, STALL_BYTES_PER_S);
    loop {
        let evicted = async {
            sleep_until(pace.due).await;
            staging.demanded().await;
        };
        let next = tokio::select! {
            biased;
            next = upload.next() => next?,
            () = evicted, if staged.is_charged() => return Err(Staging::exhausted()),
        };
        let Some(chunk) = next else { return Ok(staged) };
        pace.count(chunk.len());
        let started = Instant::now();
        let appended = staged.append(&chunk).await;
        // The sender is not to blame for the time that the node has made it wait.
        let waited = started.elapsed();
        pace.due += waited;
        upload.pace.due += waited;
        if let Err(error) = appended {
            // The intake also reads a refused body to its end, so that its sender gets to see the reply.
            drop(staged);
            while upload.next().await?.is_some() {}
            return Err(error);
        }
    }
}

/// Passes a body of `bytes` bytes through the intake.
async fn admit(
    bytes: usize,
    chunks: impl Stream<Item = Result<Bytes, Error>> + Send + 'static,
    intake: &Arc<Intake>,
) -> Result<(Bytes, Messages), Failure> {
    let prefix = message_prefix(bytes);
    let offset = prefix.len();
    let chunks = stream::once(ready(Ok(Bytes::from(prefix)))).chain(chunks);
    let frames = chunks.map_ok(Frame::data).map_err(|error| standard_status_of(&error));
    let body = tonic::body::Body::new(StreamBody::new(frames));
    let messages = Messages::new(intake, body, Kind::Unary, false);
    let message = poll_fn(|cx| messages.poll_frame(cx)).await;
    let message = message.expect("a unary call has a message or an error")?;
    Ok((message.slice(offset..), messages))
}

/// The start of a gRPC message whose only field has `bytes` bytes.
fn message_prefix(bytes: usize) -> Vec<u8> {
    let mut field = Vec::new();
    encode_key(1, WireType::LengthDelimited, &mut field);
    encode_varint(bytes as u64, &mut field);
    let mut prefix = vec![0];
    prefix.put_u32(u32::try_from(field.len() + bytes).expect("the size has been checked"));
    prefix.append(&mut field);
    prefix
}

/// Tracks whether a sender keeps up with a rate.
struct Pace {
    grace: Duration,
    bytes_per_s: u64,
    /// When the sender counts as too slow.
    due: Instant,
}

impl Pace {
    fn new(grace: Duration, bytes_per_s: u64) -> Self {
        Self { grace, bytes_per_s, due: Instant::now() + grace }
    }

    fn count(&mut self, bytes: usize) {
        let earned = Duration::from_micros(bytes as u64 * 1_000_000 / self.bytes_per_s);
        self.due = (self.due + earned).min(Instant::now() + self.grace);
    }
}

struct Upload {
    body: Body,
    limit: Limit,
    received: usize,
    pace: Pace,
}

impl Upload {
    fn new(body: Body, limit: Limit) -> Self {
        Self { body, limit, received: 0, pace: Pace::new(GRACE, MIN_BYTES_PER_S) }
    }

    async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        let Ok(next) = timeout_at(self.pace.due, self.body.frame()).await else {
            let stage = format!(
                "receiving the body; send at least {} KiB per second, without a pause of {} s",
                MIN_BYTES_PER_S / 1_024,
                GRACE.as_secs()
            );
            return Err(Error::refused(ErrorKind::DeadlineExceeded { stage }));
        };
        let Some(frame) = next else { return Ok(None) };
        let frame = frame.map_err(|_| Error::bad_request("body", INCOMPLETE))?;
        // Trailers are no part of the body.
        let chunk = frame.into_data().unwrap_or_default();
        self.received += chunk.len();
        self.limit.check(self.received)?;
        self.pace.count(chunk.len());
        Ok(Some(chunk))
    }
}
