//! Tests of the HTTP/2 parser and of each network fault.

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::http2::{DATA, HEAD_BYTES, HEADERS, PREFIX_BYTES};
use super::*;

fn frame(kind: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let mut frame = vec![0, 0, u8::try_from(payload.len()).unwrap(), kind, 0];
    frame.extend(stream.to_be_bytes());
    frame.extend_from_slice(payload);
    frame
}

fn message(text: &[u8]) -> Vec<u8> {
    let mut message = vec![0, 0, 0, 0, u8::try_from(text.len()).unwrap()];
    message.extend_from_slice(text);
    message
}

/// Builds a server's output and returns it with the offsets of the message bodies. Stream 1 has two messages, the
/// second split across two frames with a message of stream 3 in between. Stream 5 has an empty message.
fn conversation() -> (Vec<u8>, [usize; 3]) {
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

/// Returns the offsets in `bytes` that lie inside the last message of HTTP/2 stream 1.
fn inside(bytes: &[u8]) -> std::ops::Range<usize> {
    let offset = |text: &[u8]| bytes.windows(text.len()).position(|window| window == text);
    // Three bytes of the message's gRPC length prefix are in an earlier frame.
    let begin = offset(b"alone").unwrap() - 5 - 9 - 2;
    begin..offset(b"halved").unwrap() + 6
}

#[test]
fn messages_are_found_however_the_bytes_are_chunked() {
    let (bytes, starts) = conversation();
    let decoy = message(b"lure");
    let sent = [(1, &decoy[..]), (5, b""), (3, b"alone"), (1, b"halved")]
        .map(|(id, it)| (id, it.to_vec()));
    for size in 1..=bytes.len() {
        let (mut parser, mut offsets, mut messages, mut blocks) =
            (Parser::default(), vec![], vec![], vec![]);
        for (index, chunk) in bytes.chunks(size).enumerate() {
            for event in parser.feed(chunk) {
                match event {
                    Event::Headers { block, .. } => blocks.push(block),
                    Event::BodyStarts { offset } => offsets.push(index * size + offset),
                    Event::Message { stream, body } => messages.push((stream, body)),
                }
            }
        }
        assert_eq!(offsets, starts, "chunks of {size}");
        assert_eq!(messages, sent, "chunks of {size}");
        assert_eq!(blocks, [&decoy[..]; 2], "chunks of {size}");
    }
}

#[tokio::test]
async fn dropped_reply_resets_the_connection_just_before_its_body() {
    let (bytes, [first, ..]) = conversation();
    let (network, (near, mut far)) = (FaultyNetwork::new(), tokio::io::duplex(1024));
    let mut near = network.tap(Box::new(near), None);
    let mut read = vec![0; bytes.len()];
    far.write_all(&bytes).await.unwrap();
    near.read_exact(&mut read).await.unwrap();
    assert_eq!((&read, network.counts()), (&bytes, Counts::default()));

    network.drop_replies(Random::seeded(1), 1);
    far.write_all(&bytes).await.unwrap();
    read.clear();
    let error = near.read_to_end(&mut read).await.unwrap_err();
    assert_eq!((error.kind(), &read[..]), (io::ErrorKind::ConnectionReset, &bytes[..first]));
    assert!(near.write_all(b"more").await.is_err());
    assert_eq!(network.counts(), Counts { replies: 1, lost: 1, ..Counts::default() });
    assert_eq!(far.read(&mut [0; 8]).await.unwrap(), 0, "the other side should see EOF");
}

#[tokio::test]
async fn cut_delivers_earlier_bytes_and_is_inside_only_mid_message_on_a_shared_stream() {
    let preface = &b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..];
    for (direction, preface) in [(Direction::ToNode, preface), (Direction::ToClient, b"")] {
        let bytes = [preface, &conversation().0].concat();
        for offset in 1..=bytes.len() {
            let (network, (near, mut far)) = (FaultyNetwork::new(), tokio::io::duplex(1024));
            let mut near = network.tap(Box::new(near), Some((direction, offset)));
            let mut read = Vec::new();
            if direction == Direction::ToNode {
                assert_eq!(near.write_all(&bytes).await.is_ok(), offset == bytes.len());
                far.read_to_end(&mut read).await.unwrap();
            } else {
                near.write_all(b"not cut").await.unwrap();
                far.write_all(&bytes).await.unwrap();
            }
            let error = near.read_to_end(&mut read).await.unwrap_err();
            assert_eq!(
                (error.kind(), &read[..]),
                (io::ErrorKind::ConnectionReset, &bytes[..offset])
            );
            let mut expected = Counts { cuts: 1, ..Counts::default() };
            expected.cuts_inside[direction as usize] = inside(&bytes).contains(&offset).into();
            assert_eq!(network.counts(), expected, "{direction:?} at {offset}");
        }
    }
}

#[tokio::test]
async fn written_bytes_are_recorded_and_delivered() {
    let network = FaultyNetwork::new();
    network.record();
    let listener = network.listen(SocketAddr::from(([127, 0, 0, 1], 0))).await.unwrap();
    let mut stream = network.connect(&listener.local_addr().to_string()).await.unwrap();
    let (mut other, _) = listener.accept().await.unwrap();
    for part in ["one k", "ey, another key", ", ke"] {
        stream.write_all(part.as_bytes()).await.unwrap();
    }
    assert_eq!(network.written(b"key"), 2);
    let mut arrived = [0; 24];
    other.read_exact(&mut arrived).await.unwrap();
    assert_eq!(&arrived, b"one key, another key, ke");
    other.write_all(b"key").await.unwrap();
    stream.read_exact(&mut arrived[..3]).await.unwrap();
    assert_eq!(network.written(b"key"), 2, "incoming bytes should not be recorded");
    network.record();
    assert_eq!(network.written(b"key"), 0);
}

#[tokio::test]
async fn connection_to_a_blocked_address_is_refused() {
    let network = FaultyNetwork::new();
    let listener = network.listen(SocketAddr::from(([127, 0, 0, 1], 0))).await.unwrap();
    let addr = listener.local_addr().to_string();
    assert!(network.connect(&addr).await.is_ok());
    network.block(vec![addr.clone()]);
    let refused = network.connect(&addr).await.err().unwrap();
    assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
}
