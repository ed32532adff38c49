//! Parses the method, path, parameters and headers of a request. Pure.
//!
//! Invariant: a parameter or condition is either obeyed or refused. Ignoring a misspelt one could overwrite a key, or
//! store it without its TTL.

use std::collections::BTreeMap;
use std::time::Duration;

use annulus_proto::v1;
use annulus_server::request_ids::id_of_text;
use annulus_text::consistency::parse_consistency;
use annulus_text::units::{count_in, parse_duration};
use annulus_types::limits::{DEFAULT_DEADLINE, MAX_DEADLINE};
use annulus_types::session::SessionToken;
use annulus_types::{Consistency, Error};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method, StatusCode};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use bytes::Bytes;
use percent_encoding::percent_decode_str;

use super::condition::Condition;
use super::failure::Failure;

pub(super) const SESSION: &str = "annulus-session";
pub(super) const REQUEST_ID: &str = "idempotency-key";
const MAX_REQUEST_ID_BYTES: usize = 255;
/// The field of an error about a parameter's name. Fields are logged, so the name itself cannot be the field.
const QUERY: &str = "query";
const DEFAULT_PAGE_KEYS: u32 = 1_000;

/// The options that every request has.
#[derive(Debug, PartialEq)]
pub(super) struct Input {
    pub(super) timeout: Duration,
    pub(super) consistency: Consistency,
    /// Set if the caller keeps a session, and then to `None` if the session is new.
    pub(super) session: Option<Option<SessionToken>>,
    /// Only a write has one.
    pub(super) request_id: Option<u128>,
}

#[derive(Debug, PartialEq)]
pub(super) enum Action {
    Get(Bytes, Condition),
    /// The last field is the TTL in milliseconds.
    Put(Bytes, Condition, Option<u64>),
    Delete(Bytes, Condition),
    List(Box<v1::ScanRequest>),
}

impl Action {
    /// The method of the `Kv` service whose permission the action needs.
    pub(super) fn method(&self) -> &'static str {
        match self {
            Self::Get(..) => "Get",
            Self::Put(..) => "Put",
            Self::Delete(..) => "Delete",
            Self::List(_) => "Scan",
        }
    }
}

pub(super) fn parse(head: &Parts, has_body: bool) -> Result<(Input, Action), Failure> {
    let is_read = matches!(head.method, Method::GET | Method::HEAD);
    if !is_read && !matches!(head.method, Method::PUT | Method::DELETE) {
        let message = "must be GET, HEAD, PUT or DELETE; to write with curl, add `-X PUT`";
        let error = Error::bad_request("method", message);
        return Err(Failure::with_status(StatusCode::METHOD_NOT_ALLOWED, error));
    }
    let mut query = Query::parse(head.uri.query().unwrap_or_default())?;
    let key = match head.uri.path().strip_prefix("/v1/kv/") {
        Some(key) if !key.is_empty() => Some(decode("key", key)?),
        _ => query.take("key"),
    };
    let condition = Condition::of(&head.headers)?;
    let has_condition = condition != Condition::default();
    let action = match (&head.method, key) {
        (_, Some(key)) if is_read => Action::Get(key, condition),
        (_, None) if is_read => Action::List(Box::new(scan_of(&mut query)?)),
        (&Method::PUT, Some(key)) => {
            // hyper would take a body without a length for an empty one.
            if !has_body && !head.headers.contains_key("content-length") {
                let message = "is missing; to store an empty value with curl, add `-d ''`";
                let error = Error::bad_request("content-length", message);
                return Err(Failure::with_status(StatusCode::LENGTH_REQUIRED, error));
            }
            let ttl = query.parsed("ttl", parse_duration)?;
            let ttl_ms = ttl.map(|ttl| u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX));
            Action::Put(key, condition, ttl_ms)
        }
        (_, Some(key)) => Action::Delete(key, condition),
        (_, None) => {
            let message = "is missing; use /v1/kv/KEY or /v1/kv?key=KEY";
            return Err(Error::bad_request("key", message).into());
        }
    };
    check_headers(&head.headers, &action, has_condition, has_body)?;
    let session = single(&head.headers, SESSION)?.map(session_of).transpose()?;
    let mut consistency =
        if session.is_some() { Consistency::Session } else { Consistency::Linearizable };
    if is_read && let Some(mode) = query.parsed("consistency", parse_consistency)? {
        consistency = mode;
    }
    let timeout = query.parsed("timeout", parse_timeout)?.unwrap_or(DEFAULT_DEADLINE);
    query.finish()?;
    let request_id = if is_read { None } else { request_id_of(&head.headers)? };
    Ok((Input { timeout, consistency, session, request_id }, action))
}

fn check_headers(
    headers: &HeaderMap,
    action: &Action,
    has_condition: bool,
    has_body: bool,
) -> Result<(), Error> {
    let unsupported = match action {
        Action::List(_) if has_condition => Some((
            "prefix",
            "cannot be combined with a condition, because a listing has no version",
        )),
        _ if headers.contains_key("if-unmodified-since") => {
            Some(("if-unmodified-since", "is not supported; use If-Match"))
        }
        Action::Put(..) if headers.contains_key("content-range") => {
            Some(("content-range", "is not supported; send the whole value"))
        }
        Action::Put(..) if is_encoded(headers) => {
            Some(("content-encoding", "is not supported; send the bytes to be stored"))
        }
        Action::Put(..) => None,
        _ if has_body => Some(("body", "is only allowed in a put; pass parameters in the URL")),
        _ => None,
    };
    unsupported.map_or(Ok(()), |(field, message)| Err(Error::bad_request(field, message)))
}

/// hyper decodes only chunks, so any other encoding would become a part of the value.
fn is_encoded(headers: &HeaderMap) -> bool {
    let has_other = |name, plain: &[u8]| {
        headers.get_all(name).iter().any(|value| !value.as_bytes().eq_ignore_ascii_case(plain))
    };
    has_other("content-encoding", b"identity") || has_other("transfer-encoding", b"chunked")
}

fn scan_of(query: &mut Query) -> Result<v1::ScanRequest, Error> {
    let Some(prefix) = query.take("prefix") else {
        let message = "is missing; use /v1/kv/KEY to read a key, or /v1/kv?prefix=P to list keys";
        return Err(Error::bad_request("key", message));
    };
    let parse_flag = |text: &str| match text {
        "" | "true" => Ok(true),
        "false" => Ok(false),
        _ => Err("must be true or false".to_owned()),
    };
    let parse_page = |text: &str| {
        let token = BASE64_URL_SAFE_NO_PAD.decode(text);
        token.map_err(|_| "must be the `next_page` of the previous page".to_owned())
    };
    Ok(v1::ScanRequest {
        range: Some(v1::KeyRange { prefix, ..Default::default() }),
        limit: query.parsed("limit", count_in(1..=u32::MAX))?.unwrap_or(DEFAULT_PAGE_KEYS),
        keys_only: query.parsed("keys_only", parse_flag)?.unwrap_or(false),
        page_token: query.parsed("page", parse_page)?.unwrap_or_default().into(),
        ..Default::default()
    })
}

fn parse_timeout(text: &str) -> Result<Duration, String> {
    match parse_duration(text)? {
        timeout if timeout <= MAX_DEADLINE => Ok(timeout),
        _ => Err(format!("must be at most {}s", MAX_DEADLINE.as_secs())),
    }
}

fn session_of(text: &str) -> Result<Option<SessionToken>, Error> {
    if text == "new" {
        return Ok(None);
    }
    let bytes = BASE64_URL_SAFE_NO_PAD.decode(text).unwrap_or_default();
    let invalid = |_| Error::bad_request(SESSION, "must be `new`, or this header of a reply");
    SessionToken::decode(&bytes).map(Some).map_err(invalid)
}

fn request_id_of(headers: &HeaderMap) -> Result<Option<u128>, Error> {
    let Some(text) = single(headers, REQUEST_ID)? else { return Ok(None) };
    let text = text.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')).unwrap_or(text);
    if text.is_empty() || text.len() > MAX_REQUEST_ID_BYTES {
        let message =
            format!("must have 1 to {MAX_REQUEST_ID_BYTES} characters; use a random UUID");
        return Err(Error::bad_request(REQUEST_ID, message));
    }
    Ok(Some(id_of_text(text.as_bytes())))
}

fn single<'a>(headers: &'a HeaderMap, name: &str) -> Result<Option<&'a str>, Error> {
    let mut values = headers.get_all(name).iter();
    match (values.next(), values.next()) {
        (None, _) => Ok(None),
        (Some(value), None) => {
            value.to_str().map(Some).map_err(|_| Error::bad_request(name, "must be ASCII"))
        }
        (Some(_), Some(_)) => Err(Error::bad_request(name, "is given more than once")),
    }
}

fn decode(field: &str, text: &str) -> Result<Bytes, Error> {
    let is_escape = |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    if !text.split('%').skip(1).all(is_escape) {
        let message = "has a % without two hexadecimal digits; write a percent sign as %25";
        return Err(Error::bad_request(field, message));
    }
    Ok(percent_decode_str(text).collect())
}

/// The parameters that have not been used yet. Their values are bytes, because a key need not be UTF-8.
struct Query<'a> {
    unused: BTreeMap<&'a str, Bytes>,
    /// The parameters that this kind of request has.
    known: Vec<&'static str>,
}

impl<'a> Query<'a> {
    fn parse(text: &'a str) -> Result<Self, Error> {
        let mut unused = BTreeMap::new();
        for pair in text.split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            if unused.insert(name, decode(QUERY, &value.replace('+', " "))?).is_some() {
                return Err(Error::bad_request(QUERY, format!("has {name:?} more than once")));
            }
        }
        Ok(Self { unused, known: Vec::new() })
    }

    fn take(&mut self, name: &'static str) -> Option<Bytes> {
        self.known.push(name);
        self.unused.remove(name)
    }

    fn parsed<T>(
        &mut self,
        name: &'static str,
        parse: impl Fn(&str) -> Result<T, String>,
    ) -> Result<Option<T>, Error> {
        let parsed = self.take(name).map(|bytes| parse(&String::from_utf8_lossy(&bytes)));
        parsed.transpose().map_err(|message| Error::bad_request(name, message))
    }

    fn finish(self) -> Result<(), Error> {
        let Some(name) = self.unused.keys().next() else { return Ok(()) };
        let known = self.known.join(", ");
        let message = format!("has {name:?}, but this request takes only: {known}");
        Err(Error::bad_request(QUERY, message))
    }
}
