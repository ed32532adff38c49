//! Finds the gRPC messages in one direction of an HTTP/2 connection, however the bytes are chunked.
//!
//! A gRPC message is a prefix with the length, followed by the body. It may span several frames, interleaved with
//! frames of other streams. The parser must see the connection from its first byte. It assumes frames without padding
//! or priority, because neither side sends any.

use std::collections::BTreeMap;
use std::mem;

/// Size of a frame header: 24 bits of payload length, 8 of type, 8 of flags and 32 of stream id.
pub(super) const HEAD_BYTES: usize = 9;
pub(super) const DATA: u8 = 0;
pub(super) const HEADERS: u8 = 1;
/// Size of a gRPC message prefix: a flag byte and a 32-bit length.
pub(super) const PREFIX_BYTES: usize = 5;
/// Size of the client connection preface (RFC 9113, 3.4).
const PREFACE_BYTES: usize = 24;

#[derive(Debug, PartialEq, Eq)]
pub enum Event {
    /// A complete block of compressed headers.
    Headers { stream: u32, block: Vec<u8> },
    /// A body that is not empty starts at this offset of the bytes just fed. It follows its prefix, so it is never 0.
    BodyStarts { offset: usize },
    /// A complete message.
    Message { stream: u32, body: Vec<u8> },
}

#[derive(Debug, Default)]
pub struct Parser {
    preface_left: usize,
    /// The received part of the current frame.
    frame: Vec<u8>,
    /// For each stream, the received part of its current message, and whether an earlier one is complete.
    streams: BTreeMap<u32, (Vec<u8>, bool)>,
}

impl Parser {
    /// Creates the parsers of a connection, indexed by [`Direction`](super::Direction).
    #[must_use]
    pub fn pair() -> [Self; 2] {
        [Self { preface_left: PREFACE_BYTES, ..Self::default() }, Self::default()]
    }

    pub fn feed(&mut self, bytes: &[u8]) -> Vec<Event> {
        let mut events = Vec::new();
        let preface = self.preface_left.min(bytes.len());
        self.preface_left -= preface;
        for (index, &byte) in bytes.iter().enumerate().skip(preface) {
            self.frame.push(byte);
            let Some((head, payload)) = self.frame.split_first_chunk::<HEAD_BYTES>() else {
                continue;
            };
            let [high, middle, low, kind, _, stream @ ..] = *head;
            let stream = u32::from_be_bytes(stream);
            if kind == DATA && !payload.is_empty() {
                let (message, is_later) = self.streams.entry(stream).or_default();
                message.push(byte);
                if let Some(([_, length @ ..], body)) = message.split_first_chunk::<PREFIX_BYTES>()
                {
                    if body.len() == u32::from_be_bytes(*length) as usize {
                        let body = mem::take(message).split_off(PREFIX_BYTES);
                        events.push(Event::Message { stream, body });
                        *is_later = true;
                    } else if body.is_empty() {
                        events.push(Event::BodyStarts { offset: index + 1 });
                    }
                }
            }
            if payload.len() == u32::from_be_bytes([0, high, middle, low]) as usize {
                if kind == HEADERS {
                    events.push(Event::Headers { stream, block: payload.to_vec() });
                }
                self.frame.clear();
            }
        }
        events
    }

    /// Whether a stream is in the middle of its second or a later message. A unary call has only one, so this proves
    /// that calls share the stream.
    pub(super) fn is_mid_shared_message(&self) -> bool {
        self.streams.values().any(|(message, is_later)| *is_later && !message.is_empty())
    }
}
