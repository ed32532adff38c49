//! Reads the body of a request, within the limits on its size, its time and the node's request memory (N7).
//!
//! The body is presented to the intake as a gRPC message, so that it is charged, refused and evicted like one.

use std::future::{poll_fn, ready};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use annulus_proto::convert::standard_status_of;
use annulus_server::intake::{Intake, Kind, Messages};
use annulus_types::limits::{TXN_BYTES, VALUE_BYTES};
use annulus_types::{Error, ErrorKind};
use axum::body::{Body, HttpBody as _};
use axum::http::StatusCode;
use bytes::{BufMut as _, Bytes};
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;
use prost::encoding::{WireType, encode_key, encode_varint};
use tokio::time::{Instant, timeout_at};

use super::failure::Failure;

/// A chunked body is charged at its limit, unless it ends within this many bytes.
const UNCHARGED_BYTES: usize = 16 * 1024;
/// A sender fails once it is this far behind [`MIN_BYTES_PER_S`], or has been silent for this long.
const GRACE: Duration = Duration::from_secs(5);
const MIN_BYTES_PER_S: u64 = 16 * 1024;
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
) -> Result<(Bytes, Option<Messages>), Failure> {
    Box::pin(receive(body, limit, intake)).await.map_err(|mut failure| {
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
) -> Result<(Bytes, Option<Messages>), Failure> {
    let declared = body.size_hint().exact();
    let room = declared.map_or(limit.bytes, |bytes| usize::try_from(bytes).unwrap_or(usize::MAX));
    limit.check(room)?;
    let received = Arc::new(AtomicUsize::new(0));
    let mut upload =
        Upload { body, limit, received: Arc::clone(&received), due: Instant::now() + GRACE };
    let mut start = Vec::new();
    while declared.is_none() && start.len() <= UNCHARGED_BYTES {
        match upload.next().await? {
            Some(chunk) => start.extend_from_slice(&chunk),
            None => return Ok((start.into(), None)),
        }
    }
    let mut first = message_prefix(room);
    let offset = first.len();
    first.append(&mut start);
    let rest = stream::try_unfold(Some(upload), move |upload| async move {
        let Some(mut upload) = upload else { return Ok(None) };
        if let Some(chunk) = upload.next().await? {
            return Ok(Some((chunk, Some(upload))));
        }
        let padding = vec![0; room - upload.received.load(Ordering::Relaxed)];
        Ok(Some((Bytes::from(padding), None)))
    });
    let chunks = stream::once(ready(Ok(Bytes::from(first)))).chain(rest);
    let frames = chunks.map_ok(Frame::data).map_err(|error: Error| standard_status_of(&error));
    let body = tonic::body::Body::new(StreamBody::new(frames));
    let messages = Messages::new(intake, body, Kind::Unary, false);
    let message = poll_fn(|cx| messages.poll_frame(cx)).await;
    let message = message.expect("a unary call has a message or an error")?;
    let value = message.slice(offset..offset + received.load(Ordering::Relaxed));
    Ok((value, Some(messages)))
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

struct Upload {
    body: Body,
    limit: Limit,
    received: Arc<AtomicUsize>,
    /// When the sender counts as too slow.
    due: Instant,
}

impl Upload {
    async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        let Ok(next) = timeout_at(self.due, self.body.frame()).await else {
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
        self.limit.check(self.received.fetch_add(chunk.len(), Ordering::Relaxed) + chunk.len())?;
        let earned = Duration::from_micros(chunk.len() as u64 * 1_000_000 / MIN_BYTES_PER_S);
        self.due = (self.due + earned).min(Instant::now() + GRACE);
        Ok(Some(chunk))
    }
}
