//! Tracks gRPC message boundaries in one direction of an HTTP/2 connection, however the bytes are chunked.
//!
//! A gRPC message is a five-byte prefix with the length, followed by the body. It may span several frames, interleaved
//! with frames of other streams. Frames are assumed to have no padding, because neither side sends any.

use std::collections::BTreeMap;

/// Size of a frame header: 24 bits of payload length, 8 of type, 8 of flags and 32 of stream id.
const HEAD_BYTES: usize = 9;
/// The type of frames that carry message data.
const DATA: u8 = 0;
/// Size of a gRPC message prefix: a flag byte and a 32-bit length.
const PREFIX_BYTES: usize = 5;
/// Size of the client connection preface (RFC 9113, 3.4).
const PREFACE_BYTES: usize = 24;

/// The next parsed piece of the connection.
enum Part<'a> {
    /// A complete frame header.
    Head { kind: u8, stream: u32 },
    /// A chunk of the current frame's payload.
    Payload(&'a [u8]),
}

#[derive(Debug, Default)]
struct Frames {
    head: [u8; HEAD_BYTES],
    /// Bytes of `head` received so far.
    received: usize,
    /// Payload bytes still to come.
    rest: usize,
}

impl Frames {
    /// Consumes the next part from `bytes`. Returns `None` when they are exhausted.
    fn next<'a>(&mut self, bytes: &mut &'a [u8]) -> Option<Part<'a>> {
        if self.rest > 0 && !bytes.is_empty() {
            let (payload, remaining) = bytes.split_at(self.rest.min(bytes.len()));
            self.rest -= payload.len();
            *bytes = remaining;
            return Some(Part::Payload(payload));
        }
        while let Some((byte, remaining)) = bytes.split_first() {
            self.head[self.received] = *byte;
            self.received += 1;
            *bytes = remaining;
            if self.received == HEAD_BYTES {
                let [high, middle, low, kind, _, stream @ ..] = self.head;
                self.received = 0;
                self.rest =
                    (usize::from(high) << 16) | (usize::from(middle) << 8) | usize::from(low);
                return Some(Part::Head { kind, stream: u32::from_be_bytes(stream) });
            }
        }
        None
    }
}

/// The message parser state of one stream.
#[derive(Debug, Default)]
struct Message {
    prefix: [u8; PREFIX_BYTES],
    /// Bytes of `prefix` received so far.
    received: usize,
    rest: usize,
    /// Number of completed messages.
    completed: u64,
}

impl Message {
    /// Consumes one prefix byte, or as much of the body as is available. Returns the number of bytes consumed, and
    /// whether a body starts next.
    fn take(&mut self, byte: u8, available: usize) -> (usize, bool) {
        let mut taken = 1;
        let mut begins = false;
        if self.rest > 0 {
            taken = self.rest.min(available);
            self.rest -= taken;
        } else {
            self.prefix[self.received] = byte;
            self.received += 1;
            if self.received < PREFIX_BYTES {
                return (taken, false);
            }
            let [_, length @ ..] = self.prefix;
            self.rest = usize::try_from(u32::from_be_bytes(length)).unwrap_or(usize::MAX);
            begins = self.rest > 0;
        }
        if self.rest == 0 {
            self.received = 0;
            self.completed += 1;
        }
        (taken, begins)
    }
}

/// Tracks the messages of all streams in one direction.
#[derive(Debug, Default)]
pub(super) struct Messages {
    frames: Frames,
    /// The stream of the current frame, if it is a DATA frame.
    stream: Option<u32>,
    streams: BTreeMap<u32, Message>,
}

impl Messages {
    /// Creates a tracker for the client's direction, which starts with the preface.
    pub(super) fn with_preface() -> Self {
        let frames = Frames { rest: PREFACE_BYTES, ..Frames::default() };
        Self { frames, ..Self::default() }
    }

    /// Consumes `bytes` and returns the offsets at which message bodies start. A body follows its prefix, so no offset
    /// is 0. Empty messages are not reported.
    pub(super) fn take(&mut self, bytes: &[u8]) -> Vec<usize> {
        let mut bodies = Vec::new();
        let mut remaining = bytes;
        while let Some(part) = self.frames.next(&mut remaining) {
            let mut payload = match part {
                Part::Head { kind, stream } => {
                    self.stream = (kind == DATA).then_some(stream);
                    continue;
                }
                Part::Payload(payload) => payload,
            };
            let Some(stream) = self.stream else { continue };
            let message = self.streams.entry(stream).or_default();
            while let Some(byte) = payload.first() {
                let (taken, begins) = message.take(*byte, payload.len());
                payload = &payload[taken..];
                if begins {
                    bodies.push(bytes.len() - remaining.len() - payload.len());
                }
            }
        }
        bodies
    }

    /// Returns whether any stream is in the middle of its second or a later message, which proves that calls share it.
    pub(super) fn is_mid_shared_message(&self) -> bool {
        self.streams.values().any(|message| message.received > 0 && message.completed > 0)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// The type of frames that open and close a call. They carry no messages.
    pub(in crate::scenarios) const HEADERS: u8 = 1;

    pub(in crate::scenarios) fn frame(kind: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
        let mut frame = vec![0, 0, u8::try_from(payload.len()).unwrap(), kind, 0];
        frame.extend(stream.to_be_bytes());
        frame.extend_from_slice(payload);
        frame
    }

    pub(in crate::scenarios) fn message(text: &[u8]) -> Vec<u8> {
        let mut message = vec![0, 0, 0, 0, u8::try_from(text.len()).unwrap()];
        message.extend_from_slice(text);
        message
    }

    /// Builds a server's output and returns it with the offsets of the message bodies. Stream 1 has two messages, the
    /// second split across two frames with a message of stream 3 in between. Stream 5 has an empty message.
    pub(in crate::scenarios) fn conversation() -> (Vec<u8>, [usize; 3]) {
        let decoy = message(b"lure");
        let (halved, head) = (message(b"halved"), HEAD_BYTES + PREFIX_BYTES);
        let mut bytes = frame(HEADERS, 1, &decoy);
        let first = bytes.len() + head;
        bytes.extend(frame(DATA, 1, &message(&decoy)));
        bytes.extend(frame(DATA, 5, &message(b"")));
        bytes.extend(frame(DATA, 1, &halved[..3]));
        let alone = bytes.len() + head;
        bytes.extend(frame(DATA, 3, &message(b"alone")));
        // The last two bytes of the gRPC length prefix are in this frame.
        let second = bytes.len() + HEAD_BYTES + 2;
        bytes.extend(frame(DATA, 1, &halved[3..]));
        bytes.extend(frame(HEADERS, 1, &decoy));
        (bytes, [first, alone, second])
    }

    #[test]
    fn message_boundaries_are_found_however_the_bytes_are_chunked() {
        let (bytes, bodies) = conversation();
        assert_eq!(Messages::default().take(&bytes), bodies);
        for cut in 0..bytes.len() {
            let (before, remaining) = bytes.split_at(cut);
            let mut messages = Messages::default();
            let mut found = messages.take(before);
            found.extend(messages.take(remaining).into_iter().map(|offset| cut + offset));
            assert_eq!(found, bodies, "with the bytes split at offset {cut}");
        }
        let mut messages = Messages::default();
        let found: usize = bytes.iter().map(|byte| messages.take(&[*byte]).len()).sum();
        assert_eq!(found, 3, "with the bytes fed one at a time");
    }
}
