//! Replies, and their encoding in RESP2 and RESP3.

use std::fmt::Write as _;

use annulus_client::{Error, ErrorKind, MayHaveApplied};
use annulus_runtime::logging::log_failure;
use bytes::{BufMut as _, Bytes, BytesMut};

pub const UNKNOWN_OUTCOME: &str = "ERR outcome unknown";

/// An error is the text of an error reply, which starts with its code.
pub type Outcome<T = Reply> = Result<T, String>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    Status(Bytes),
    Error(String),
    Integer(i64),
    Bulk(Bytes),
    /// Text for people, which `redis-cli` prints as it is.
    Text(String),
    Null,
    NullArray,
    Array(Vec<Reply>),
    /// Alternating keys and values.
    Map(Vec<Reply>),
}

impl Reply {
    pub const OK: Self = Self::status("OK");

    pub const fn status(text: &'static str) -> Self {
        Self::Status(Bytes::from_static(text.as_bytes()))
    }

    pub fn bulk(value: impl Into<Bytes>) -> Self {
        Self::Bulk(value.into())
    }

    pub fn value(value: Option<Bytes>) -> Self {
        value.map_or(Self::Null, Self::Bulk)
    }

    pub fn count(count: impl TryInto<i64>) -> Self {
        Self::Integer(count.try_into().unwrap_or(i64::MAX))
    }

    /// The approximate size of the encoding.
    pub fn size(&self) -> usize {
        16 + match self {
            Self::Status(text) | Self::Bulk(text) => text.len(),
            Self::Error(text) | Self::Text(text) => text.len(),
            Self::Array(items) | Self::Map(items) => items.iter().map(Self::size).sum(),
            Self::Integer(_) | Self::Null | Self::NullArray => 0,
        }
    }

    pub fn encode(&self, is_resp3: bool, out: &mut BytesMut) {
        match self {
            Self::Status(text) => line(b'+', text, out),
            Self::Error(text) => line(b'-', text.as_bytes(), out),
            Self::Integer(number) => header(':', number, out),
            Self::Bulk(value) => {
                header('$', value.len(), out);
                out.put_slice(value);
                out.put_slice(b"\r\n");
            }
            Self::Text(text) if is_resp3 => {
                header('=', format_args!("{}\r\ntxt:{text}", text.len() + 4), out);
            }
            Self::Text(text) => header('$', format_args!("{}\r\n{text}", text.len()), out),
            Self::Null | Self::NullArray if is_resp3 => out.put_slice(b"_\r\n"),
            Self::Null => out.put_slice(b"$-1\r\n"),
            Self::NullArray => out.put_slice(b"*-1\r\n"),
            Self::Array(items) | Self::Map(items) => {
                match self {
                    Self::Map(_) if is_resp3 => header('%', items.len() / 2, out),
                    _ => header('*', items.len(), out),
                }
                items.iter().for_each(|item| item.encode(is_resp3, out));
            }
        }
    }
}

impl From<Outcome> for Reply {
    fn from(outcome: Outcome) -> Self {
        outcome.unwrap_or_else(Self::Error)
    }
}

fn header(kind: char, number: impl std::fmt::Display, out: &mut BytesMut) {
    // The buffer grows as needed.
    let _ = write!(out, "{kind}{number}\r\n");
}

/// The text can come from a client, and must not end the line.
fn line(kind: u8, text: &[u8], out: &mut BytesMut) {
    out.put_u8(kind);
    out.extend(text.iter().map(|&byte| if matches!(byte, b'\r' | b'\n') { b' ' } else { byte }));
    out.put_slice(b"\r\n");
}

/// Summarises an error reply for the log. Its text may quote an argument, a password, or anything that a script has read.
pub fn safe_reason(text: &str) -> Option<&'static str> {
    const PHRASES: [&str; 12] = [
        "unknown command",
        "unknown subcommand",
        "wrong number of arguments",
        "syntax error",
        "Protocol error",
        "not an integer",
        "not a valid float",
        "out of range",
        "would overflow",
        "invalid expire time",
        "invalid cursor",
        "no such key",
    ];
    let is_limit = text.contains(" at most ");
    PHRASES.into_iter().find(|phrase| text.contains(phrase)).or(is_limit.then_some("over a limit"))
}

/// The node's message, if `error` is the refusal of a full prefix.
pub fn quota_refusal(error: &Error) -> Option<&str> {
    let ErrorKind::BadRequest { message, .. } = &error.kind else { return None };
    (error.kind.is_prefix_full() && error.may_have_applied == MayHaveApplied::No).then_some(message)
}

/// Translates the error of a call. Clients repeat a command after `TRYAGAIN`, so it must not have been applied.
pub fn failure(error: impl Into<Error>) -> String {
    let error = error.into();
    let Error { kind, may_have_applied, retry_after_ms, .. } = error.clone();
    log_failure("cluster", &annulus_types::Error { kind, may_have_applied, retry_after_ms });
    if let Some(message) = quota_refusal(&error) {
        return format!("OOM {message}");
    }
    match error.kind {
        _ if error.may_have_applied != MayHaveApplied::No => format!("{UNKNOWN_OUTCOME}: {error}"),
        ErrorKind::Unauthenticated => format!("NOAUTH {error}"),
        ErrorKind::Forbidden => format!("NOPERM {error}"),
        ErrorKind::DeadlineExceeded { .. } => format!("TRYAGAIN {error}"),
        _ if error.is_retryable() => format!("TRYAGAIN {error}"),
        _ => format!("ERR {error}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_call_that_changed_nothing_may_be_repeated() {
        assert!(failure(Error::refused(ErrorKind::NoQuorum)).starts_with("TRYAGAIN "));
        assert!(failure(Error::unknown(ErrorKind::NoQuorum)).starts_with(UNKNOWN_OUTCOME));
        assert!(failure(Error::bad_request("key", "is bad")).starts_with("ERR "));
        let full = Error::bad_request("quota", "prefix is full");
        assert_eq!(failure(full.clone()), "OOM prefix is full");
        assert!(failure(Error::unknown(full.kind)).starts_with(UNKNOWN_OUTCOME));
    }

    #[test]
    fn overload_may_be_repeated_and_names_its_limit() {
        let limit = annulus_types::Limit::WriteQueue;
        let reply = failure(annulus_types::Error::overloaded(limit, 3_000));
        assert_eq!(reply, format!("TRYAGAIN {limit}"));
    }

    #[test]
    fn encoding_follows_the_protocol_and_text_cannot_end_a_line() {
        let reply = Reply::Map(vec![Reply::Error("a\r\n+OK".to_owned()), Reply::Null]);
        let encode = |is_resp3| {
            let mut out = BytesMut::new();
            reply.encode(is_resp3, &mut out);
            out
        };
        assert_eq!(encode(false), "*2\r\n-a  +OK\r\n$-1\r\n");
        assert_eq!(encode(true), "%1\r\n-a  +OK\r\n_\r\n");
    }
}
