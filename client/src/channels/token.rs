//! Adds the bearer token to every request.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use annulus_runtime::Clock;
use annulus_types::Error;
use parking_lot::Mutex;
use tonic::metadata::{AsciiMetadataValue, MetadataValue};
use tonic::service::Interceptor;
use tonic::{Request, Status};

/// How often a token file is read again, so that a short-lived token can be replaced.
const REREAD_INTERVAL: Duration = Duration::from_secs(1);
/// Nodes have the same limit.
const MAX_TOKEN_BYTES: usize = 32 * 1024;

/// Where a client gets its token.
#[derive(Clone)]
pub(crate) enum TokenSource {
    Text(String),
    File(PathBuf),
}

impl fmt::Debug for TokenSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Text(_) => f.write_str("Text(..)"),
            Self::File(path) => f.debug_tuple("File").field(path).finish(),
        }
    }
}

/// The interceptor of a client's channels. The default sends no token.
#[derive(Clone, Debug, Default)]
pub(crate) struct Bearer(Option<Arc<State>>);

#[derive(Debug)]
struct State {
    clock: Clock,
    file: Option<PathBuf>,
    /// The header value, which `Debug` hides, and when it was read.
    current: Mutex<(AsciiMetadataValue, u64)>,
}

impl Bearer {
    pub(crate) fn new(clock: &Clock, source: TokenSource) -> Result<Self, Error> {
        let (value, file) = match source {
            TokenSource::Text(text) => (header_value(&text)?, None),
            TokenSource::File(path) => (read(&path)?, Some(path)),
        };
        let current = Mutex::new((value, clock.monotonic_us()));
        Ok(Self(Some(Arc::new(State { clock: clock.clone(), file, current }))))
    }

    /// The current header value. An unreadable or invalid file leaves the previous token in use.
    pub(crate) fn value(&self) -> Option<AsciiMetadataValue> {
        let state = self.0.as_ref()?;
        let (value, read_us) = &mut *state.current.lock();
        if let Some(path) = &state.file {
            let now_us = state.clock.monotonic_us();
            if Duration::from_micros(now_us.saturating_sub(*read_us)) >= REREAD_INTERVAL {
                *read_us = now_us;
                match read(path) {
                    Ok(new) => *value = new,
                    Err(error) => tracing::warn!(%error, "keeping the previous token"),
                }
            }
        }
        Some(value.clone())
    }
}

impl Interceptor for Bearer {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(value) = self.value() {
            request.metadata_mut().insert("authorization", value);
        }
        Ok(request)
    }
}

fn read(path: &Path) -> Result<AsciiMetadataValue, Error> {
    let text = std::fs::read_to_string(path).map_err(|error| {
        Error::bad_request("token", format!("cannot read {}: {error}", path.display()))
    })?;
    header_value(&text)
}

fn header_value(text: &str) -> Result<AsciiMetadataValue, Error> {
    let token = text.trim_start_matches('\u{feff}').trim();
    if token.len() > MAX_TOKEN_BYTES {
        let message = format!(
            "has {} bytes, above the limit of {MAX_TOKEN_BYTES}; have its issuer include fewer groups or claims",
            token.len()
        );
        return Err(Error::bad_request("token", message));
    }
    let is_valid = !token.is_empty() && token.bytes().all(|byte| byte.is_ascii_graphic());
    let value = MetadataValue::try_from(format!("Bearer {token}")).ok().filter(|_| is_valid);
    let mut value = value.ok_or_else(|| {
        let message = format!("must be 1 to {MAX_TOKEN_BYTES} ASCII characters without spaces");
        Error::bad_request("token", message)
    })?;
    value.set_sensitive(true);
    Ok(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn surrounding_whitespace_and_a_byte_order_mark_are_ignored() {
        for text in ["abc", "abc\n", "\u{feff}abc\r\n", "  abc \n\n"] {
            assert_eq!(header_value(text).unwrap(), "Bearer abc", "{text:?}");
        }
        for text in ["", "\n", "a b", "a\nb", "é"] {
            assert!(header_value(text).is_err(), "{text:?}");
        }
    }

    #[test]
    fn token_may_have_32_kib() {
        assert!(header_value(&"a".repeat(32_768)).is_ok());
        let error = header_value(&"a".repeat(32_769)).unwrap_err().to_string();
        assert!(error.contains("has 32769 bytes, above the limit of 32768"), "{error}");
    }

    #[tokio::test]
    async fn debug_output_hides_the_token() {
        let source = TokenSource::Text("secret".to_owned());
        let bearer = Bearer::new(&Clock::real(), source.clone()).unwrap();
        assert!(!format!("{source:?} {bearer:?}").contains("secret"));
    }
}
