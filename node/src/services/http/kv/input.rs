//! Parses the method, path, parameters and headers of a request. Pure.
//!
//! Invariant: a parameter or condition is either obeyed or refused. Ignoring a misspelt one could overwrite a key, or
//! store it without its TTL.

use std::time::Duration;

use annulus_proto::convert::SnapshotToken;
use annulus_proto::v1;
use annulus_server::request_ids::id_of_text;
use annulus_text::consistency::parse_consistency;
use annulus_text::encoding::Encoding;
use annulus_text::units::{count_in, parse_duration};
use annulus_types::limits::{DEFAULT_DEADLINE, MAX_DEADLINE};
use annulus_types::session::SessionToken;
use annulus_types::{Consistency, Error, LeaseId};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method, StatusCode};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use bytes::Bytes;

use super::condition::Condition;
use super::failure::Failure;
use super::lock::LockAction;
use super::query::{Query, decode};

pub(super) const SESSION: &str = "annulus-session";
pub(super) const REQUEST_ID: &str = "idempotency-key";
const MAX_REQUEST_ID_BYTES: usize = 255;
/// Well below the 60 s after which proxies usually give up.
const DEFAULT_WAIT: Duration = Duration::from_secs(25);
const DEFAULT_PAGE_KEYS: u32 = 1_000;

/// The options that every request has.
#[derive(Debug, PartialEq)]
pub(super) struct Input {
    /// The deadline of each call.
    pub(super) timeout: Duration,
    /// How long a watch waits for an event, or a lock for its turn.
    pub(super) wait: Duration,
    pub(super) consistency: Consistency,
    /// The snapshot that a read uses instead of a consistency.
    pub(super) snapshot: Option<SnapshotToken>,
    /// Set if the caller keeps a session, and then to `None` if the session is new.
    pub(super) session: Option<Option<SessionToken>>,
    /// Only a write has one.
    pub(super) request_id: Option<u128>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Route {
    Kv,
    Txn,
    Watch,
    Lock,
    Snapshot,
}

impl Route {
    /// Also returns the key in the path, which may be empty.
    pub(super) fn of(path: &str) -> (Self, &str) {
        let rest = path.strip_prefix("/v1/").unwrap_or_default();
        match rest.split_once('/').unwrap_or((rest, "")) {
            ("txn", key) => (Self::Txn, key),
            ("watch", key) => (Self::Watch, key),
            ("lock", key) => (Self::Lock, key),
            ("snapshot", key) => (Self::Snapshot, key),
            (_, key) => (Self::Kv, key),
        }
    }

    pub(super) fn methods(self) -> &'static str {
        match self {
            Self::Kv => "GET, HEAD, PUT, PATCH, DELETE",
            Self::Txn | Self::Watch => "POST",
            Self::Lock => "POST, PUT, DELETE",
            Self::Snapshot => "POST, DELETE",
        }
    }

    pub(super) fn is_read(self, method: &Method) -> bool {
        matches!(self, Self::Watch | Self::Snapshot)
            || matches!(*method, Method::GET | Method::HEAD)
    }
}

#[derive(Debug, PartialEq)]
pub(super) enum Action {
    Get(Bytes, Condition),
    /// The last field is the TTL in milliseconds.
    Put(Bytes, Condition, Option<u64>),
    Expire(Bytes, Condition, u64),
    Delete(Bytes, Condition),
    List(Box<v1::ScanRequest>),
    Txn {
        encoding: Encoding,
        results: bool,
    },
    Watch(Encoding),
    Lock(Bytes, LockAction),
    /// With the TTL in milliseconds, or 0 for the default.
    OpenSnapshot(u64),
    CloseSnapshot(String),
}

impl Action {
    /// The gRPC method whose permission the action needs.
    pub(super) fn method(&self) -> &'static str {
        match self {
            Self::Get(..) => "Kv/Get",
            Self::Put(..) => "Kv/Put",
            Self::Expire(..) => "Kv/Expire",
            Self::Delete(..) => "Kv/Delete",
            Self::List(_) => "Kv/Scan",
            Self::Txn { .. } => "Kv/Txn",
            Self::Watch(_) => "Watch/Watch",
            Self::Lock(_, LockAction::Acquire(_)) => "Kv/GrantLease",
            Self::Lock(_, LockAction::Wait(_) | LockAction::Renew(_)) => "Kv/KeepAlive",
            Self::Lock(_, LockAction::Release(_)) => "Kv/RevokeLease",
            Self::OpenSnapshot(_) => "Kv/OpenSnapshot",
            Self::CloseSnapshot(_) => "Kv/CloseSnapshot",
        }
    }
}

pub(super) fn parse(head: &Parts, has_body: bool) -> Result<(Input, Action), Failure> {
    let (route, key) = Route::of(head.uri.path());
    if !route.methods().split(", ").any(|method| method == head.method) {
        let message = format!("must be one of {}; with curl, choose it with `-X`", route.methods());
        let error = Error::bad_request("method", message);
        return Err(Failure::with_status(StatusCode::METHOD_NOT_ALLOWED, error));
    }
    let mut query = Query::parse(head.uri.query().unwrap_or_default())?;
    let condition = Condition::of(&head.headers)?;
    let has_condition = condition != Condition::default();
    let action = match route {
        Route::Kv => key_action(head, key_of(key, &mut query)?, condition, &mut query, has_body)?,
        Route::Txn => {
            Action::Txn { encoding: encoding_of(&mut query)?, results: query.flag("results")? }
        }
        Route::Watch => Action::Watch(encoding_of(&mut query)?),
        Route::Lock => {
            let missing = || Error::bad_request("key", "is missing; use /v1/lock/KEY");
            let key = key_of(key, &mut query)?.ok_or_else(missing)?;
            Action::Lock(key, lock_action(&head.method, &mut query)?)
        }
        Route::Snapshot => snapshot_action(&head.method, &mut query)?,
    };
    check_headers(&head.headers, &action, has_condition, has_body)?;
    let session = single(&head.headers, SESSION)?.map(session_of).transpose()?;
    let mut consistency =
        if session.is_some() { Consistency::Session } else { Consistency::Linearizable };
    let mut snapshot = None;
    if matches!(action, Action::Get(..) | Action::List(_)) {
        let mode = query.parsed("consistency", parse_consistency)?;
        snapshot = snapshot_of(&mut query)?;
        if snapshot.is_some() && (mode.is_some() || session.is_some()) {
            let field = if mode.is_some() { "consistency" } else { SESSION };
            return Err(Error::bad_request(field, "cannot be combined with a snapshot").into());
        }
        consistency = mode.unwrap_or(consistency);
    }
    let given = query.parsed("timeout", parse_timeout)?;
    query.finish()?;
    let (timeout, wait) = match action {
        Action::Watch(_) | Action::Lock(_, LockAction::Acquire(_) | LockAction::Wait(_)) => {
            (DEFAULT_DEADLINE, given.unwrap_or(DEFAULT_WAIT))
        }
        _ => (given.unwrap_or(DEFAULT_DEADLINE), Duration::ZERO),
    };
    let request_id = if route.is_read(&head.method) { None } else { request_id_of(&head.headers)? };
    Ok((Input { timeout, wait, consistency, snapshot, session, request_id }, action))
}

fn key_of(in_path: &str, query: &mut Query) -> Result<Option<Bytes>, Error> {
    if in_path.is_empty() { Ok(query.take("key")) } else { decode("key", in_path).map(Some) }
}

fn key_action(
    head: &Parts,
    key: Option<Bytes>,
    condition: Condition,
    query: &mut Query,
    has_body: bool,
) -> Result<Action, Failure> {
    Ok(match (&head.method, key) {
        (&Method::GET | &Method::HEAD, Some(key)) => Action::Get(key, condition),
        (&Method::GET | &Method::HEAD, None) => Action::List(Box::new(scan_of(query)?)),
        (&Method::PUT, Some(key)) => {
            // hyper would take a body without a length for an empty one.
            if !has_body && !head.headers.contains_key("content-length") {
                let message = "is missing; to store an empty value with curl, add `-d ''`";
                let error = Error::bad_request("content-length", message);
                return Err(Failure::with_status(StatusCode::LENGTH_REQUIRED, error));
            }
            Action::Put(key, condition, ttl_ms_of(query)?)
        }
        (&Method::PATCH, Some(key)) => {
            let missing = || Error::bad_request("ttl", "is missing; add one such as ?ttl=30s");
            Action::Expire(key, condition, ttl_ms_of(query)?.ok_or_else(missing)?)
        }
        (_, Some(key)) => Action::Delete(key, condition),
        (_, None) => {
            let message = "is missing; use /v1/kv/KEY or /v1/kv?key=KEY";
            return Err(Error::bad_request("key", message).into());
        }
    })
}

fn lock_action(method: &Method, query: &mut Query) -> Result<LockAction, Error> {
    let lease = query.take("lease").map(|text| String::from_utf8_lossy(&text).parse::<LeaseId>());
    match (method, lease.transpose()?) {
        (&Method::POST, None) => ttl_ms_of(query)?.map(LockAction::Acquire).ok_or_else(|| {
            let message =
                "is missing; use ?ttl=30s to acquire the lock, or ?lease=LEASE to keep waiting";
            Error::bad_request("ttl", message)
        }),
        (&Method::POST, Some(lease)) => Ok(LockAction::Wait(lease)),
        (&Method::PUT, Some(lease)) => Ok(LockAction::Renew(lease)),
        (_, Some(lease)) => Ok(LockAction::Release(lease)),
        (_, None) => Err(Error::bad_request("lease", "is missing; use the one that POST returned")),
    }
}

fn snapshot_action(method: &Method, query: &mut Query) -> Result<Action, Error> {
    if method == Method::POST {
        return Ok(Action::OpenSnapshot(ttl_ms_of(query)?.map_or(0, |ttl_ms| ttl_ms.max(1))));
    }
    match snapshot_of(query)? {
        Some(token) => Ok(Action::CloseSnapshot(token.as_str().to_owned())),
        None => Err(Error::bad_request("snapshot", "is missing; use the one that POST returned")),
    }
}

fn snapshot_of(query: &mut Query) -> Result<Option<SnapshotToken>, Error> {
    let parse = |text: Bytes| SnapshotToken::parse("snapshot", &String::from_utf8_lossy(&text));
    query.take("snapshot").map(parse).transpose()
}

fn ttl_ms_of(query: &mut Query) -> Result<Option<u64>, Error> {
    Ok(query.parsed("ttl", parse_duration)?.map(millis))
}

pub(super) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

fn encoding_of(query: &mut Query) -> Result<Encoding, Error> {
    Ok(if query.flag("base64")? { Encoding::Base64 } else { Encoding::Text })
}

fn check_headers(
    headers: &HeaderMap,
    action: &Action,
    has_condition: bool,
    has_body: bool,
) -> Result<(), Error> {
    let takes_body = matches!(action, Action::Put(..) | Action::Txn { .. } | Action::Watch(_));
    let (field, message) = match action {
        Action::List(_) if has_condition => {
            ("prefix", "cannot be combined with a condition, because a listing has no version")
        }
        Action::Txn { .. }
        | Action::Watch(_)
        | Action::Lock(..)
        | Action::OpenSnapshot(_)
        | Action::CloseSnapshot(_)
            if has_condition =>
        {
            (
                if headers.contains_key("if-match") { "if-match" } else { "if-none-match" },
                "is only allowed under /v1/kv; a transaction has its conditions in the body",
            )
        }
        Action::Lock(..) if headers.contains_key(REQUEST_ID) => {
            (REQUEST_ID, "is not allowed for a lock, whose requests are identified by their lease")
        }
        _ if headers.contains_key("if-unmodified-since") => {
            ("if-unmodified-since", "is not supported; use If-Match")
        }
        _ if takes_body && headers.contains_key("content-range") => {
            ("content-range", "is not supported; send the whole body")
        }
        _ if takes_body && is_encoded(headers) => {
            ("content-encoding", "is not supported; send the body as it is")
        }
        _ if has_body && !takes_body => {
            ("body", "is not allowed in this request; pass parameters in the URL")
        }
        _ => return Ok(()),
    };
    Err(Error::bad_request(field, message))
}

/// hyper decodes only chunks, so any other encoding would become a part of the value.
fn is_encoded(headers: &HeaderMap) -> bool {
    let has_other = |name, plain: &[u8]| {
        headers.get_all(name).iter().any(|value| !value.as_bytes().eq_ignore_ascii_case(plain))
    };
    has_other("content-encoding", b"identity") || has_other("transfer-encoding", b"chunked")
}

fn scan_of(query: &mut Query) -> Result<v1::ScanRequest, Error> {
    let parse_page = |text: &str| {
        let token = BASE64_URL_SAFE_NO_PAD.decode(text);
        token.map_err(|_| "must be the `next_page` of the previous page".to_owned())
    };
    Ok(v1::ScanRequest {
        range: Some(range_of(query)?),
        reverse: query.flag("reverse")?,
        delimiter: query.take("delimiter").unwrap_or_default(),
        limit: query.parsed("limit", count_in(1..=u32::MAX))?.unwrap_or(DEFAULT_PAGE_KEYS),
        keys_only: query.flag("keys_only")?,
        page_token: query.parsed("page", parse_page)?.unwrap_or_default().into(),
        ..Default::default()
    })
}

fn range_of(query: &mut Query) -> Result<v1::KeyRange, Error> {
    let prefix = query.take("prefix");
    let from = query.take("from");
    let to = query.take("to");
    if prefix.is_none() && from.is_none() && to.is_none() {
        let message = "is missing; use /v1/kv/KEY to read a key, or /v1/kv?prefix=P to list keys";
        return Err(Error::bad_request("key", message));
    }
    let from = from.unwrap_or_default();
    // An empty `to` would mean no bound at all, and swapped bounds would silently list nothing.
    if to.as_ref().is_some_and(|to| to.is_empty() || *to < from) {
        let message = "must not be empty or sort before `from`; `from` is the lower bound, also with `reverse`";
        return Err(Error::bad_request("to", message));
    }
    Ok(v1::KeyRange { prefix: prefix.unwrap_or_default(), from, to: to.unwrap_or_default() })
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
