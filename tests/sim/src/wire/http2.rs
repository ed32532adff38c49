//! Extracts length-prefixed gRPC messages from the HEADERS and DATA frames of an HTTP/2 connection.
//!
//! The parser must see the connection from its first byte, because HPACK header compression is stateful.

use std::collections::BTreeMap;
use std::net::IpAddr;

use loona_hpack::Decoder;

/// Length of the client's connection preface.
const PREFACE_BYTES: usize = 24;
const FRAME_HEAD_BYTES: usize = 9;
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const PADDED: u8 = 0x8;
const WITH_PRIORITY: u8 = 0x20;
/// Length of the gRPC message prefix: a compression flag and the message length.
const MESSAGE_HEAD_BYTES: usize = 5;

pub(super) struct Connection {
    caller: IpAddr,
    target: IpAddr,
    /// Bytes of an incomplete frame, for the request and the response direction.
    rest: [Vec<u8>; 2],
    has_preface: bool,
    headers: Decoder<'static>,
    /// For each stream, the method path and the bytes of an incomplete message in each direction.
    streams: BTreeMap<u32, (String, [Vec<u8>; 2])>,
}

impl Connection {
    pub(super) fn new(caller: IpAddr, target: IpAddr) -> Self {
        Self {
            caller,
            target,
            rest: [Vec::new(), Vec::new()],
            has_preface: false,
            headers: Decoder::new(),
            streams: BTreeMap::new(),
        }
    }

    /// Returns the sender and the receiver for a direction.
    pub(super) fn ends(&self, is_request: bool) -> (IpAddr, IpAddr) {
        if is_request { (self.caller, self.target) } else { (self.target, self.caller) }
    }

    /// Consumes `bytes` and returns the messages that they complete, each with its stream id and path.
    pub(super) fn feed(&mut self, is_request: bool, bytes: &[u8]) -> Vec<(u32, String, Vec<u8>)> {
        let direction = usize::from(!is_request);
        self.rest[direction].extend_from_slice(bytes);
        if is_request && !self.has_preface {
            if self.rest[direction].len() < PREFACE_BYTES {
                return Vec::new();
            }
            self.rest[direction].drain(..PREFACE_BYTES);
            self.has_preface = true;
        }
        let mut messages = Vec::new();
        while let Some((kind, flags, stream, payload)) = take_frame(&mut self.rest[direction]) {
            match kind {
                HEADERS if is_request => {
                    let path = self.path_in(flags, &payload);
                    self.streams.insert(stream, (path, [Vec::new(), Vec::new()]));
                }
                DATA => {
                    let Some((path, parts)) = self.streams.get_mut(&stream) else { continue };
                    parts[direction].extend_from_slice(&payload);
                    while let Some(message) = take_message(&mut parts[direction]) {
                        messages.push((stream, path.clone(), message));
                    }
                }
                _ => {}
            }
        }
        messages
    }

    fn path_in(&mut self, flags: u8, payload: &[u8]) -> String {
        let padding = usize::from(flags & PADDED != 0);
        let priority = if flags & WITH_PRIORITY == 0 { 0 } else { 5 };
        let block = payload.get(padding + priority..).unwrap_or_default();
        let headers = self.headers.decode(block).unwrap_or_default();
        let path = headers.iter().find(|(name, _)| name == b":path");
        path.map(|(_, path)| String::from_utf8_lossy(path).into_owned()).unwrap_or_default()
    }
}

/// Removes the first frame, if it is complete, and returns its type, flags, stream id and payload.
fn take_frame(bytes: &mut Vec<u8>) -> Option<(u8, u8, u32, Vec<u8>)> {
    let (head, _) = bytes.split_first_chunk::<FRAME_HEAD_BYTES>()?;
    let [long, longer, length, kind, flags, stream @ ..] = *head;
    let length = u32::from_be_bytes([0, long, longer, length]) as usize;
    let stream = u32::from_be_bytes(stream) & (u32::MAX >> 1);
    let end = FRAME_HEAD_BYTES + length;
    let payload = bytes.get(FRAME_HEAD_BYTES..end)?.to_vec();
    bytes.drain(..end);
    Some((kind, flags, stream, payload))
}

fn take_message(bytes: &mut Vec<u8>) -> Option<Vec<u8>> {
    let ([_, length @ ..], _) = bytes.split_first_chunk::<MESSAGE_HEAD_BYTES>()?;
    let end = MESSAGE_HEAD_BYTES + u32::from_be_bytes(*length) as usize;
    let message = bytes.get(MESSAGE_HEAD_BYTES..end)?.to_vec();
    bytes.drain(..end);
    Some(message)
}
