//! The buffers of a connection. They know how much memory they take, and give it back as they drain.

use std::collections::VecDeque;
use std::io::{self, Cursor};

use bytes::{Buf as _, BytesMut};
use tokio::io::{AsyncWrite, AsyncWriteExt as _};

use crate::reply::Reply;

/// A buffer up to this size never shrinks.
pub const KEPT_BYTES: usize = 16 * 1024;
const CHUNK_BYTES: usize = 64 * 1024;

#[derive(Default)]
pub struct Buffer {
    pub bytes: BytesMut,
    /// The highest capacity seen, because `BytesMut::capacity` leaves out the part that has been consumed.
    allocated_bytes: usize,
}

impl Buffer {
    /// Shrinks the buffer if it is mostly empty. Returns the memory that it takes.
    pub fn trim(&mut self) -> usize {
        if self.allocated_bytes > KEPT_BYTES.max(4 * self.bytes.len()) {
            let mut bytes = BytesMut::with_capacity(2 * self.bytes.len());
            bytes.extend_from_slice(&self.bytes);
            *self = Self { bytes, allocated_bytes: 0 };
        }
        self.allocated_bytes = self.allocated_bytes.max(self.bytes.capacity());
        self.allocated_bytes
    }
}

/// The unsent replies. A backlog is kept in chunks, because one growing buffer would take several times its length.
#[derive(Default)]
pub struct Output {
    chunks: VecDeque<Cursor<Box<[u8]>>>,
    chunk_bytes: usize,
    tail: Buffer,
}

impl Output {
    pub fn len(&self) -> usize {
        self.chunk_bytes + self.tail.bytes.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Frees unused room. Returns the memory that the replies take.
    pub fn trim(&mut self) -> usize {
        self.chunk_bytes + self.tail.trim()
    }

    pub fn push(&mut self, reply: &Reply, is_resp3: bool) {
        self.tail.bytes.reserve(reply.size());
        reply.encode(is_resp3, &mut self.tail.bytes);
        if self.tail.bytes.len() >= CHUNK_BYTES {
            let chunk = Vec::from(std::mem::take(&mut self.tail).bytes).into_boxed_slice();
            self.chunk_bytes += chunk.len();
            self.chunks.push_back(Cursor::new(chunk));
        }
    }

    /// Writes some of the replies. Cancel-safe.
    pub async fn write_to(&mut self, writer: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
        let Some(chunk) = self.chunks.front_mut() else {
            return writer.write_buf(&mut self.tail.bytes).await.map(drop);
        };
        writer.write_buf(chunk).await?;
        if !chunk.has_remaining() {
            self.chunk_bytes -= chunk.get_ref().len();
            self.chunks.pop_front();
        }
        Ok(())
    }
}
