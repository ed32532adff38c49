//! The log level of the process, the HTTP endpoint that changes it, and the debug line of a failed request.
//!
//! Nodes and the Redis gateway share this module. The binary's subscriber reads [`LogLevel::current`] only when
//! `tracing` rebuilds its caches, so a hidden line costs one atomic load.
//!
//! Invariant: no line at any level contains a value or a credential.

use std::fmt;
use std::net::SocketAddr;
use std::pin::pin;
use std::str::FromStr;
use std::time::Duration;

use annulus_types::{Error, ErrorKind, MayHaveApplied};
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _};
use parking_lot::Mutex;

/// The path of the endpoint on the HTTP port.
pub const LEVEL_PATH: &str = "/log-level";
/// The methods of the endpoint, for the `Allow` header.
pub const LEVEL_METHODS: &str = "GET, HEAD, PUT";
/// The target of the line that records a change. No level may hide it.
pub const LEVEL_TARGET: &str = "annulus::log_level";

const MAX_BODY_BYTES: usize = 16;
const BODY_TIMEOUT: Duration = Duration::from_secs(2);
/// A caller chooses the path that names its call.
const MAX_CALL_BYTES: usize = 128;

static LEVEL: Mutex<LogLevel> = Mutex::new(LogLevel::Info);

/// The least severe lines of Annulus's own crates that are logged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogLevel {
    Error,
    Warn,
    Info,
    Debug,
}

impl LogLevel {
    #[must_use]
    pub fn current() -> Self {
        *LEVEL.lock()
    }

    /// Makes this the level of the process, and returns the previous one.
    pub fn set(self) -> Self {
        // Two rebuilds at once could leave the caches at the older level.
        static CHANGING: Mutex<()> = Mutex::new(());
        let _changing = CHANGING.lock();
        let previous = std::mem::replace(&mut *LEVEL.lock(), self);
        tracing::callsite::rebuild_interest_cache();
        previous
    }

    fn name(self) -> &'static str {
        match self {
            Self::Error => "error",
            Self::Warn => "warn",
            Self::Info => "info",
            Self::Debug => "debug",
        }
    }
}

impl fmt::Display for LogLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for LogLevel {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut levels = [Self::Error, Self::Warn, Self::Info, Self::Debug].into_iter();
        let text = text.to_ascii_lowercase();
        let name = match &*text {
            "err" => "error",
            "warning" => "warn",
            name => name,
        };
        levels
            .find(|level| level.name() == name)
            .ok_or("the log level must be error, warn, info or debug")
    }
}

/// A request for [`LEVEL_PATH`], without its body.
#[derive(Clone, Copy, Debug)]
pub struct LevelRequest<'a> {
    pub method: &'a str,
    /// Whether it has an `Origin` header, which browsers add.
    pub has_origin: bool,
    pub remote: Option<SocketAddr>,
    /// Whether access control is on, and the caller has the admin role.
    pub is_admin: bool,
}

/// An HTTP status code and its explanation.
pub type HttpRefusal = (u16, String);

impl LevelRequest<'_> {
    /// Reads or changes the level, and returns the level that applies from now on.
    pub async fn answer<E>(
        self,
        body: impl Stream<Item = Result<Bytes, E>>,
    ) -> Result<LogLevel, HttpRefusal> {
        if self.has_origin {
            return Err((403, "requests from web pages are refused; send no Origin header".into()));
        }
        match self.method {
            "GET" | "HEAD" => return Ok(LogLevel::current()),
            "PUT" => {}
            _ => return Err((405, "use GET to read the log level, or PUT to change it".into())),
        }
        let is_local = self.remote.is_some_and(|addr| addr.ip().to_canonical().is_loopback());
        if !self.is_admin && !is_local {
            let message = "this port has no access control, so only a loopback address may change the log level; \
                send the request from the same machine, or through `kubectl port-forward`";
            return Err((403, message.into()));
        }
        let Ok(level) = tokio::time::timeout(BODY_TIMEOUT, read_level(body)).await else {
            return Err((408, format!("the body must arrive within {BODY_TIMEOUT:?}")));
        };
        let level = level?;
        let previous = level.set();
        tracing::info!(
            target: LEVEL_TARGET,
            from = %previous,
            to = %level,
            remote = self.remote.map(tracing::field::display),
            "the log level is set until the next restart"
        );
        Ok(level)
    }
}

async fn read_level<E>(
    body: impl Stream<Item = Result<Bytes, E>>,
) -> Result<LogLevel, HttpRefusal> {
    let mut body = pin!(body);
    let mut text = Vec::new();
    while let Some(chunk) = body.next().await {
        let chunk = chunk.map_err(|_| (400, "the body is incomplete or malformed".to_owned()))?;
        if text.len() + chunk.len() > MAX_BODY_BYTES {
            let message = format!(
                "the body is longer than {MAX_BODY_BYTES} bytes; send only a level, such as debug"
            );
            return Err((413, message));
        }
        text.extend_from_slice(&chunk);
    }
    String::from_utf8_lossy(text.trim_ascii()).parse().map_err(|why: &str| (400, why.to_owned()))
}

/// Explains at the debug level why `call` gets `error` as its reply. The subscriber limits the rate of each `kind`.
pub fn log_failure(call: &str, error: &Error) {
    tracing::debug!(
        call = &call[..call.floor_char_boundary(MAX_CALL_BYTES)],
        kind = error.kind.name(),
        reason = safe_reason(error),
        "request {}",
        if error.may_have_applied == MayHaveApplied::No { "refused" } else { "failed" }
    );
}

/// The error's text, unless it may quote the request. The refusal of a quota names only the prefix and its limit.
fn safe_reason(error: &Error) -> String {
    match &error.kind {
        ErrorKind::BadRequest { field, .. } if !error.kind.is_prefix_full() => {
            format!("{field} is invalid")
        }
        _ => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use futures_util::stream;

    use super::*;

    fn put_from(remote: &str) -> LevelRequest<'static> {
        let remote = Some(remote.parse().unwrap());
        LevelRequest { method: "PUT", has_origin: false, remote, is_admin: false }
    }

    fn body(text: &'static str) -> impl Stream<Item = Result<Bytes, ()>> {
        stream::iter(text.as_bytes().chunks(3).map(|chunk| Ok(Bytes::from_static(chunk))))
    }

    /// One test, because the level belongs to the process.
    #[tokio::test(start_paused = true)]
    async fn only_a_valid_put_from_loopback_or_an_admin_changes_the_level() {
        let local = put_from("127.0.0.1:1");
        let distant = put_from("192.0.2.1:1");
        for (request, text, status) in [
            (distant, "debug", 403),
            (LevelRequest { remote: None, ..local }, "debug", 403),
            (LevelRequest { has_origin: true, is_admin: true, ..local }, "debug", 403),
            (LevelRequest { method: "POST", ..local }, "debug", 405),
            (local, "trace", 400),
            (local, "", 400),
            (local, "debug                ", 413),
        ] {
            let refusal = request.answer(body(text)).await.unwrap_err();
            assert_eq!(refusal.0, status, "{request:?} {text:?}");
        }
        let stalled = local.answer(body("debug").chain(stream::pending())).await;
        assert_eq!(stalled.unwrap_err().0, 408);
        assert_eq!(LogLevel::current(), LogLevel::Info);

        let get = LevelRequest { method: "GET", ..distant };
        for (request, text, level) in [
            (local, "DEBUG\r\n", LogLevel::Debug),
            (put_from("[::ffff:127.0.0.1]:1"), "error", LogLevel::Error),
            (LevelRequest { is_admin: true, ..distant }, "Warn\n", LogLevel::Warn),
        ] {
            assert_eq!(request.answer(body(text)).await, Ok(level));
            assert_eq!(get.answer(body("")).await, Ok(level));
        }
    }

    #[test]
    fn reason_does_not_quote_a_bad_request() {
        assert_eq!(safe_reason(&Error::bad_request("value", "got secret")), "value is invalid");
        assert_eq!(safe_reason(&Error::bad_request("quota", "a/ is full")), "quota: a/ is full");
    }
}
