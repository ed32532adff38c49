//! Tests of the plain transport over in-memory connections.

use annulus_proto::v1::envelope::Body;
use annulus_runtime::Random;
use annulus_types::{ClusterId, NodeId};
use tokio::io::duplex;
use tokio::sync::mpsc;

use super::*;
use crate::frames::{Assembler, Sender};

fn end(stream: tokio::io::DuplexStream) -> (Reader, Writer) {
    let sender = Sender { cluster: ClusterId([1; 16]), node: NodeId(1), incarnation: 2 };
    split(Box::new(stream), FrameEncoder::new(sender, mpsc::channel(1).1, mpsc::channel(1).1))
}

fn envelope(call: u64, bytes: u64) -> v1::Envelope {
    let payload = Bytes::from(vec![call as u8; bytes as usize]);
    let entries = vec![v1::LogEntry { id: None, payload }];
    let body = Some(Body::Append(v1::AppendRequest { entries, ..Default::default() }));
    v1::Envelope { call, body, ..Default::default() }
}

/// Sends each message while receiving as many. Whenever one direction advances, the other is cancelled.
async fn exchange((mut reader, mut writer): (Reader, Writer), messages: &[v1::Envelope]) {
    reader.allowance = None;
    let (mut assembler, mut received, mut sent) = (Assembler::default(), Vec::new(), 0);
    writer.encoder.push(messages[0].clone());
    while sent < messages.len() || received.len() < messages.len() {
        tokio::select! {
            biased;
            frame = reader.next(), if received.len() < messages.len() => {
                for piece in frame.unwrap().pieces {
                    received.extend(assembler.push(piece).unwrap());
                }
            }
            result = writer.write(), if sent < messages.len() => {
                result.unwrap();
                sent += 1;
                if let Some(message) = messages.get(sent) {
                    writer.encoder.push(message.clone());
                }
            }
        }
    }
    assert!(received == messages);
    assert!(writer.buffer.capacity() <= BUFFER_BYTES && reader.buffer.capacity() <= BUFFER_BYTES);
}

#[tokio::test]
async fn both_sides_send_at_once_however_the_bytes_are_chunked_and_buffers_shrink_afterwards() {
    for seed in 0..20 {
        let random = Random::seeded(seed);
        let sizes = (1..12).map(|call| (call, random.below(1 << (1 + random.below(18)))));
        let small = (12..500).map(|call| (call, 0));
        let messages: Vec<_> =
            sizes.chain(small).map(|(call, size)| envelope(call, size)).collect();
        let (near, far) = duplex(50 + random.below(5_000) as usize);
        tokio::join!(exchange(end(near), &messages), exchange(end(far), &messages));
    }
}

#[tokio::test]
async fn oversized_frame_is_rejected_before_it_is_buffered() {
    let limits = [(Some(MAX_HANDSHAKE_BYTES), MAX_HANDSHAKE_BYTES), (None, DECODE_BYTES + 1)];
    for (allowance, length) in limits {
        let (near, mut far) = duplex(64);
        let (mut reader, _writer) = end(near);
        reader.allowance = allowance;
        far.write_u32(length as u32).await.unwrap();
        assert_eq!(reader.next().await, None);
        assert!(reader.buffer.capacity() <= BUFFER_BYTES);
    }
}

#[tokio::test]
async fn only_the_repeated_preamble_accepts_a_link() {
    let settings: &[u8] = &[0, 0, 6, HTTP2_SETTINGS, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 9];
    let accepted = [settings, &PREAMBLE[..]].concat();
    let answers = [(&accepted[..], true), (settings, false), (&b"HTTP/1.1 400 Bad"[..], false)];
    for (answer, is_accepted) in answers {
        let (near, mut far) = duplex(64);
        far.write_all(answer).await.unwrap();
        drop(far);
        assert_eq!(end(near).0.is_accepted().await.unwrap(), is_accepted);
    }
}

#[tokio::test(start_paused = true)]
async fn silent_connection_times_out() {
    let (near, _far) = duplex(64);
    let mut stream = divert(Box::new(near), Tasks::new(), |_| async {});
    assert_eq!(stream.read_u8().await.unwrap_err().kind(), io::ErrorKind::TimedOut);
}
