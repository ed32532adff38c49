//! Passes the messages of one stream to the transport, in small chunks.
//!
//! The transport neither polls a stream whose client is not reading nor gives back what it has taken, and tonic's
//! encoder keeps a buffer as large as a stream's largest message. A task therefore owns the stream's state and frames
//! its messages itself. It can end a stalled stream at any time, even inside a message, and leaves only one burst
//! of chunks behind.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;

use annulus_proto::convert::standard_status_of;
use annulus_runtime::{OnEnd, Tasks};
use annulus_types::Error;
use bytes::{Buf as _, BufMut as _, Bytes};
use futures_util::stream::{self, BoxStream, Stream, StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tonic::{Response, Status};

use super::memory::{Memory, guarded};
use super::stopping;
use crate::forwarding::Updates;

/// The unit in which a reader's progress is seen. A single chunk needs no memory from the budget.
const CHUNK_BYTES: usize = 8 * 1024;
/// The most chunks that the transport gets at once.
const BURST_CHUNKS: usize = 16;

/// An encoded message, in pieces.
pub(super) type Pieces = VecDeque<Bytes>;

/// The framed messages of a response, which carries this as an extension. The server must send them before the
/// response's body, which has only the status.
#[derive(Clone, Debug)]
pub struct Chunks(Arc<Mutex<mpsc::Receiver<Bytes>>>);

impl Chunks {
    pub fn into_stream(self) -> impl Stream<Item = Bytes> + Send + 'static {
        stream::poll_fn(move |context| self.0.lock().poll_recv(context))
    }
}

/// Sends `messages` until the first error. Each one is written in full before the next is taken.
pub(super) fn respond<T: Send + 'static>(
    tasks: &Tasks,
    memory: &Arc<Memory>,
    messages: Updates<Pieces>,
) -> Response<BoxStream<'static, Result<T, Status>>> {
    let ((chunks, receiver), (mut end, ended)) = (mpsc::channel(BURST_CHUNKS), oneshot::channel());
    let (memory, node) = (Arc::clone(memory), tasks.clone());
    tasks.spawn("watch stream", OnEnd::Ignore, async move {
        let error = tokio::select! {
            biased;
            () = end.closed() => return,
            _ = node.stop_requested() => stopping(),
            Err(error) = send_all(&memory, messages, &chunks) => error,
        };
        annulus_runtime::logging::log_failure("watch", &error);
        // The caller may have gone just now.
        let _ = end.send(error);
    });
    let status = async { Err(standard_status_of(&ended.await.unwrap_or_else(|_| stopping()))) };
    let mut response = Response::new(stream::once(status).boxed());
    response.extensions_mut().insert(Chunks(Arc::new(Mutex::new(receiver))));
    response
}

pub(super) async fn send_all(
    memory: &Memory,
    mut messages: Updates<Pieces>,
    chunks: &mpsc::Sender<Bytes>,
) -> Result<Infallible, Error> {
    while let Some(mut pieces) = messages.try_next().await? {
        // A gRPC message starts with a flag for compression, and its length.
        let mut header = vec![0];
        header.put_u32(pieces.iter().map(Bytes::len).sum::<usize>() as u32);
        pieces.push_front(header.into());
        while !pieces.is_empty() {
            let wanted =
                pieces.iter().map(Bytes::len).sum::<usize>().min(BURST_CHUNKS * CHUNK_BYTES);
            let charge = Arc::clone(&memory.transport).try_acquire_many_owned(wanted as u32).ok();
            let bytes = if charge.is_some() { wanted } else { wanted.min(CHUNK_BYTES) };
            let (charge, mut burst) = (charge.map(Arc::new), Vec::new());
            for start in (0..bytes).step_by(CHUNK_BYTES) {
                let (guard, written) = oneshot::channel::<()>();
                let chunk = take(&mut pieces, CHUNK_BYTES.min(bytes - start));
                chunks
                    .send(guarded(chunk, (charge.clone(), guard)))
                    .await
                    .map_err(|_| stopping())?;
                burst.push(written);
            }
            for written in burst {
                tokio::select! {
                    biased;
                    _ = written => {}
                    error = memory.reclaimed() => return Err(error),
                }
            }
        }
    }
    Err(stopping())
}

/// Copies the first `bytes` out of `pieces`, so that the chunk keeps none of them alive.
fn take(pieces: &mut Pieces, bytes: usize) -> Vec<u8> {
    let mut chunk = Vec::with_capacity(bytes);
    while let Some(piece) = pieces.front_mut() {
        let count = piece.len().min(bytes - chunk.len());
        chunk.extend_from_slice(&piece[..count]);
        piece.advance(count);
        if !piece.is_empty() {
            break;
        }
        pieces.pop_front();
    }
    chunk
}
