//! A minimal client for the Redis protocol (RESP).

use std::io::{self, Write as _};

use annulus_runtime::Stream;
use bytes::Bytes;
use tokio::io::{
    AsyncBufRead, AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader,
};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    Text(String),
    Error(String),
    Number(i64),
    Value(Option<Bytes>),
}

/// A connection that pipelines commands in batches.
pub struct Connection {
    stream: BufReader<Stream>,
    out: Vec<u8>,
    commands: usize,
}

impl Connection {
    pub fn new(stream: Stream) -> Self {
        Self { stream: BufReader::new(stream), out: Vec::new(), commands: 0 }
    }

    /// Adds a command to the next batch.
    pub fn add(&mut self, words: &[&[u8]]) {
        self.commands += 1;
        encode(&mut self.out, words);
    }

    /// Sends the batch and waits for all replies. The connection is unusable after an error or a cancellation.
    pub async fn exchange(&mut self, replies: &mut Vec<Reply>) -> io::Result<()> {
        self.stream.get_mut().write_all(&self.out).await?;
        self.out.clear();
        for _ in 0..std::mem::take(&mut self.commands) {
            replies.push(decode(&mut self.stream).await?);
        }
        Ok(())
    }

    pub async fn command(&mut self, command: &str) -> io::Result<Reply> {
        let words: Vec<&[u8]> = command.split(' ').map(str::as_bytes).collect();
        self.add(&words);
        let mut replies = Vec::new();
        self.exchange(&mut replies).await?;
        replies.pop().ok_or_else(|| invalid("Redis sent no reply"))
    }
}

fn encode(out: &mut Vec<u8>, words: &[&[u8]]) {
    // Writing to a `Vec` cannot fail.
    let _ = write!(out, "*{}\r\n", words.len());
    for word in words {
        let _ = write!(out, "${}\r\n", word.len());
        out.extend_from_slice(word);
        out.extend_from_slice(b"\r\n");
    }
}

async fn decode(stream: &mut (impl AsyncBufRead + Unpin)) -> io::Result<Reply> {
    let mut line = Vec::new();
    stream.read_until(b'\n', &mut line).await?;
    let text = std::str::from_utf8(&line).ok().and_then(|line| line.strip_suffix("\r\n"));
    let Some((kind, rest)) = text.and_then(|text| text.split_at_checked(1)) else {
        return Err(invalid("connection closed or malformed reply"));
    };
    let number = || rest.parse::<i64>().map_err(|_| invalid("expected a number"));
    Ok(match kind {
        "+" => Reply::Text(rest.to_owned()),
        "-" => Reply::Error(rest.to_owned()),
        ":" => Reply::Number(number()?),
        "$" => match usize::try_from(number()?) {
            Err(_) => Reply::Value(None),
            Ok(length) => {
                let mut value = vec![0; length + 2];
                stream.read_exact(&mut value).await?;
                value.truncate(length);
                Reply::Value(Some(value.into()))
            }
        },
        _ => return Err(invalid("unsupported reply type")),
    })
}

fn invalid(text: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_are_encoded_as_arrays_of_bulk_strings() {
        let mut out = Vec::new();
        encode(&mut out, &[b"SET", b"k", b"a\r\nb"]);
        assert_eq!(out, b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$4\r\na\r\nb\r\n");
    }

    #[tokio::test]
    async fn replies_are_decoded_in_order() {
        let mut stream: &[u8] = b"+OK\r\n:-1\r\n$4\r\na\r\nb\r\n$-1\r\n-MOVED 1 h:2\r\n*0\r\n";
        for expected in [
            Reply::Text("OK".to_owned()),
            Reply::Number(-1),
            Reply::Value(Some(Bytes::from_static(b"a\r\nb"))),
            Reply::Value(None),
            Reply::Error("MOVED 1 h:2".to_owned()),
        ] {
            assert_eq!(decode(&mut stream).await.unwrap(), expected);
        }
        assert!(decode(&mut stream).await.is_err(), "arrays are not supported");
        assert!(decode(&mut &b"+OK"[..]).await.is_err(), "truncated reply");
    }
}
