//! Fuzzes the request parser. Every request must be what its bytes say, however they are split into reads.

#[path = "../../../tests/fuzz/driver.rs"]
mod driver;

use annulus_runtime::Random;
use bytes::{Bytes, BytesMut};

use self::driver::{mutate, pick};
use crate::limits::REQUEST_BYTES;
use crate::request::Parser;

#[test]
fn resp() {
    driver::run(12_000, |random| {
        let mut wire: Vec<u8> = (0..=random.below(3)).flat_map(|_| request(random)).collect();
        mutate(random, &mut wire);
        let max_bytes = *pick(random, &[40, REQUEST_BYTES, REQUEST_BYTES]);
        let whole = parse(&wire, wire.len().max(1), max_bytes);
        assert_eq!(whole, parse(&wire, 1 + random.below(16) as usize, max_bytes));
        whole.is_ok()
    });
}

fn request(random: &Random) -> Vec<u8> {
    let words = ["SET", "k", "", "12", "a b", "\r\n", "$1\r\n", "*2", "\"", "'", "\\", "\u{e9}"];
    let args: Vec<Bytes> = (0..=random.below(4)).map(|_| (*pick(random, &words)).into()).collect();
    let quoted = |arg: &Bytes| format!("\"{}\" ", arg.escape_ascii());
    match random.below(6) {
        0 => (args.iter().map(quoted).collect::<String>() + "\r\n").into(),
        1 => (*pick(random, &["GET key\n", "SET 'a\\'b' c\r\n", "*0\r\n", "*-1\r\n"])).into(),
        _ => array(&args),
    }
}

fn array(args: &[Bytes]) -> Vec<u8> {
    let bulk = |arg: &Bytes| [format!("${}\r\n", arg.len()).as_bytes(), arg, b"\r\n"].concat();
    format!("*{}\r\n", args.len()).bytes().chain(args.iter().flat_map(bulk)).collect()
}

/// Parses and checks the requests in `wire`. An error includes the number of requests before it.
fn parse(wire: &[u8], piece: usize, max_bytes: usize) -> Result<Vec<Vec<Bytes>>, (usize, String)> {
    let (mut parser, mut input, mut requests) = (Parser::default(), BytesMut::new(), Vec::new());
    let (mut start, mut fed) = (0, 0);
    for piece in wire.chunks(piece) {
        input.extend_from_slice(piece);
        fed += piece.len();
        while let Some(args) =
            parser.next(&mut input, max_bytes).map_err(|error| (requests.len(), error))?
        {
            let end = fed - input.len();
            check(&wire[start..end], &args, max_bytes);
            requests.push(args);
            start = end;
        }
        assert!(input.capacity() <= 4 * fed.max(1_024), "memory was reserved for a mere length");
    }
    Ok(requests)
}

/// Compares a request with the bytes that the parser consumed for it.
fn check(consumed: &[u8], args: &[Bytes], max_bytes: usize) {
    let is_empty = |line: &&[u8]| {
        line.trim_ascii().is_empty() || *line == b"*0\r\n" || line.starts_with(b"*-")
    };
    let lines: Vec<_> = consumed.split_inclusive(|it| *it == b'\n').skip_while(is_empty).collect();
    let (text, bytes) = (lines.concat(), args.iter().map(Bytes::len).sum::<usize>());
    let is_right = if text.starts_with(b"*") {
        text == array(args) && bytes <= max_bytes
    } else if text.contains(&b'"') || text.contains(&b'\'') {
        lines.len() == 1 && bytes < text.len()
    } else {
        let words = text.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
        lines.len() == 1 && words.eq(args.iter().map(|arg| &arg[..]))
    };
    assert!(is_right && !args.is_empty(), "{} became {args:?}", consumed.escape_ascii());
}
