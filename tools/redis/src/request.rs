//! An incremental parser for requests: flat arrays of bulk strings, and inline commands.
//!
//! Every length is checked before its data is awaited, and nothing is allocated on the strength of a length alone.

use bytes::{Buf as _, Bytes, BytesMut};

use crate::args::integer;
use crate::limits::{REQUEST_ARGS, SMALL_REQUEST_BYTES};

/// A type byte, a 64-bit integer and a line end.
const MAX_HEADER_BYTES: usize = 23;
const TLS_HANDSHAKE: u8 = 0x16;

#[derive(Debug, Default)]
pub struct Parser {
    args: Vec<Bytes>,
    /// The number of arguments that the current array still lacks.
    missing: usize,
    bytes: usize,
}

impl Parser {
    pub fn is_idle(&self) -> bool {
        self.missing == 0
    }

    /// The memory that the finished arguments of an incomplete request take.
    pub fn held_bytes(&self) -> usize {
        if self.is_idle() { 0 } else { self.bytes + self.args.capacity() * size_of::<Bytes>() }
    }

    /// The stated length of the argument for which `next` needs more input.
    pub fn awaited_bytes(&self, input: &[u8]) -> Option<usize> {
        if self.is_idle() { None } else { header(input, "").ok()??.0.try_into().ok() }
    }

    /// Takes the next request from `input`, if it is complete. It has at least one argument. An error is final.
    pub fn next(
        &mut self,
        input: &mut BytesMut,
        max_bytes: usize,
    ) -> Result<Option<Vec<Bytes>>, String> {
        while self.missing == 0 {
            match input.first() {
                None => return Ok(None),
                Some(&TLS_HANDSHAKE) => return Err("this port does not use TLS".to_owned()),
                Some(b'*') => {
                    let Some((count, used)) = header(input, "invalid multibulk length")? else {
                        return Ok(None);
                    };
                    (self.missing, self.bytes) = (usize::try_from(count).unwrap_or(0), 0);
                    if self.missing > REQUEST_ARGS {
                        return Err(format!(
                            "a request may have at most {REQUEST_ARGS} arguments; split it"
                        ));
                    }
                    input.advance(used);
                }
                Some(_) => match inline(input)? {
                    Some(args) if args.is_empty() => {}
                    args => return Ok(args),
                },
            }
        }
        while self.missing > 0 {
            match input.first() {
                None => return Ok(None),
                Some(b'$') => {}
                Some(other) => return Err(format!("expected '$', got '{}'", other.escape_ascii())),
            }
            let Some((length, start)) = header(input, "invalid bulk length")? else {
                return Ok(None);
            };
            let length = usize::try_from(length).map_err(|_| "invalid bulk length")?;
            if self.bytes.saturating_add(length) > max_bytes {
                let remedy =
                    if max_bytes == SMALL_REQUEST_BYTES { "send AUTH first" } else { "split it" };
                return Err(format!("a request may have at most {max_bytes} bytes; {remedy}"));
            }
            let end = start + length;
            match input.get(end..end + 2) {
                None => return Ok(None),
                Some(b"\r\n") => {}
                Some(_) => return Err("a bulk string is longer than its stated length".to_owned()),
            }
            // A copy, because a short key that is kept for long would pin the whole buffer.
            self.args.push(Bytes::copy_from_slice(&input[start..end]));
            input.advance(end + 2);
            self.missing -= 1;
            // The framing counts too, because an empty argument also takes memory.
            self.bytes += end + 2;
        }
        Ok(Some(std::mem::take(&mut self.args)))
    }
}

/// Returns the number in the first line, and the line's length.
fn header(input: &[u8], problem: &str) -> Result<Option<(i64, usize)>, String> {
    let Some(end) = input.iter().take(MAX_HEADER_BYTES).position(|byte| *byte == b'\n') else {
        return if input.len() < MAX_HEADER_BYTES { Ok(None) } else { Err(problem.to_owned()) };
    };
    let number = input[1..end].strip_suffix(b"\r").and_then(|digits| integer(digits).ok());
    Ok(Some((number.ok_or(problem)?, end + 1)))
}

fn inline(input: &mut BytesMut) -> Result<Option<Vec<Bytes>>, String> {
    match input.iter().take(SMALL_REQUEST_BYTES).position(|byte| *byte == b'\n') {
        Some(end) => {
            Ok(Some(words(&input.split_to(end + 1)).ok_or("unbalanced quotes in request")?))
        }
        None if input.len() < SMALL_REQUEST_BYTES => Ok(None),
        None => Err(format!(
            "an inline request may have at most {SMALL_REQUEST_BYTES} bytes; send an array"
        )),
    }
}

/// Splits a line with the quoting rules of `redis-cli`.
fn words(mut line: &[u8]) -> Option<Vec<Bytes>> {
    let mut words = Vec::new();
    loop {
        line = line.trim_ascii_start();
        if line.is_empty() {
            return Some(words);
        }
        let (mut word, mut quote) = (Vec::new(), None);
        loop {
            let (byte, used) = match (quote, line) {
                (Some(_), []) => return None,
                (None, []) => break,
                (None, [space, ..]) if space.is_ascii_whitespace() => break,
                (None, [mark @ (b'"' | b'\''), rest @ ..]) => {
                    (quote, line) = (Some(*mark), rest);
                    continue;
                }
                (Some(mark), [first, rest @ ..]) if mark == *first => {
                    (quote, line) = (None, rest);
                    continue;
                }
                (Some(b'"'), [b'\\', escaped @ ..]) => unescape(escaped)?,
                (Some(b'\''), [b'\\', b'\'', ..]) => (b'\'', 2),
                (_, [byte, ..]) => (*byte, 1),
            };
            word.push(byte);
            line = &line[used..];
        }
        words.push(word.into());
    }
}

/// Returns the byte that follows a backslash, and the length of the whole sequence.
fn unescape(escaped: &[u8]) -> Option<(u8, usize)> {
    if let [b'x', high, low, ..] = *escaped
        && let Ok(byte) = hex::decode([high, low])
    {
        return Some((byte[0], 4));
    }
    let letter = *escaped.first()?;
    Some((
        b"nrtba".iter().position(|it| *it == letter).map_or(letter, |at| b"\n\r\t\x08\x07"[at]),
        2,
    ))
}

#[cfg(test)]
mod tests {
    use fastrand::Rng;

    use super::*;
    use crate::limits::REQUEST_BYTES;
    use crate::reply::Reply;

    /// Feeds `wire` in pieces of random length. Returns the requests, and the error that ended them.
    fn parse(mut wire: &[u8], rng: &mut Rng) -> (Vec<Vec<Bytes>>, Option<String>) {
        let (mut parser, mut input, mut requests) =
            (Parser::default(), BytesMut::new(), Vec::new());
        loop {
            match parser.next(&mut input, REQUEST_BYTES) {
                Ok(Some(args)) => requests.push(args),
                Ok(None) if !wire.is_empty() => {
                    let piece = rng.usize(1..=wire.len().div_ceil(4));
                    input.extend_from_slice(wire.split_off(..piece).unwrap());
                }
                end => return (requests, end.err()),
            }
        }
    }

    fn noise(rng: &mut Rng, most: usize) -> Vec<u8> {
        (0..rng.usize(..most))
            .map(|_| *rng.choice(b"*$\r\n\r\n012-\"'\\x \0\xff").unwrap())
            .collect()
    }

    fn random_requests(rng: &mut Rng) -> (Vec<Vec<Bytes>>, BytesMut) {
        let (mut requests, mut wire) = (Vec::new(), BytesMut::new());
        for _ in 0..rng.usize(1..5) {
            let args: Vec<Bytes> = (0..rng.usize(1..5)).map(|_| noise(rng, 12).into()).collect();
            if rng.bool() {
                Reply::Array(args.iter().cloned().map(Reply::Bulk).collect())
                    .encode(false, &mut wire);
            } else {
                wire.extend(
                    args.iter().flat_map(|arg| format!("\"{}\" ", arg.escape_ascii()).into_bytes()),
                );
                wire.extend(b"\r\n");
            }
            wire.extend(*rng.choice(&[&b""[..], b"\n", b"*0\r\n", b"*-1\r\n"]).unwrap());
            requests.push(args);
        }
        (requests, wire)
    }

    #[test]
    fn requests_survive_encoding_and_any_split() {
        for seed in 0..2_000 {
            let rng = &mut Rng::with_seed(seed);
            let (requests, wire) = random_requests(rng);
            assert_eq!(parse(&wire, rng), (requests, None), "seed {seed}");
        }
    }

    #[test]
    fn damaged_input_gives_the_same_result_for_any_split() {
        for seed in 0..5_000 {
            let rng = &mut Rng::with_seed(seed);
            let mut wire = random_requests(rng).1.to_vec();
            let at = rng.usize(..wire.len());
            wire.splice(at..=at, noise(rng, 30));
            let result = parse(&wire, rng);
            assert!(result.0.iter().all(|args| !args.is_empty()), "seed {seed}");
            assert_eq!(result, parse(&wire, rng), "seed {seed}");
        }
    }

    #[test]
    fn limits_are_enforced_before_the_data_arrives() {
        let long_line = "a".repeat(SMALL_REQUEST_BYTES);
        for (wire, problem) in [
            ("*100001\r\n", "100000 arguments"),
            ("*2\r\n$1\r\na\r\n$8388608\r\n", "8388608 bytes"),
            ("*1\r\n$9223372036854775807\r\n", "8388608 bytes"),
            ("*1\r\n*1\r\n", "expected '$', got '*'"),
            ("*1\r\n$-1\r\n", "invalid bulk length"),
            ("*1\r\n$1\r\nab\r\n", "stated length"),
            ("*11111111111111111111111", "invalid multibulk length"),
            ("get \"a\r\n", "unbalanced"),
            (&long_line, "65536 bytes"),
        ] {
            let error = parse(wire.as_bytes(), &mut Rng::with_seed(0)).1.unwrap();
            assert!(error.contains(problem), "{error}");
        }
    }
}
