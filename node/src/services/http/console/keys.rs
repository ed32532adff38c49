//! The read-only key browser.
//!
//! # Invariants
//!
//! - Every read is a call of the `Kv` service with the viewer's identity, as from a client without a routing table.
//!   The service checks, throttles, audits and forwards it, and gives it the default deadline.
//! - A request makes at most four such calls, and each has a limit on its result.
//! - Keys and values leave only as escaped text, or percent-encoded for the next request.

use std::sync::Arc;

use annulus_auth::{Authority, Caller};
use annulus_proto::convert::error_of;
use annulus_proto::v1;
use annulus_proto::v1::kv_server::Kv as _;
use annulus_server::KvService;
use annulus_server::kv::ReplyBudget;
use annulus_types::{Error, ErrorKind};
use axum::extract::State;
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use axum::{Extension, Router};
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use serde_json::{Value, json};
use tonic::Status;

use super::{key_of, parameter, printable, refusal, reply};
use crate::Options;

const PAGE_KEYS: u32 = 50;
const PREVIEW_BYTES: usize = 4_096;
/// The tickets that are read. They are stored by name, so the order of a longer queue is unknown.
const MAX_TICKETS: u32 = 1_000;
const LISTED_WAITERS: usize = 20;

struct Browser {
    /// The `console-keys` setting.
    setting: Option<bool>,
    authority: Arc<Authority>,
    kv: KvService,
    budget: ReplyBudget,
}

pub(super) fn routes(options: &Options, authority: Arc<Authority>, kv: KvService) -> Router {
    let budget = ReplyBudget::new(options.memory.replies);
    Router::new()
        .route("/api/keys", get(serve))
        .route("/api/key", get(serve))
        .with_state(Arc::new(Browser { setting: options.console_keys, authority, kv, budget }))
}

/// Explains why the browser is off, if it is. Without access control, an HTTP port that was opened or proxied for
/// monitoring must not expose the data unless the operator says so.
fn why_off(setting: Option<bool>, has_policy: bool) -> Option<&'static str> {
    match setting {
        Some(false) => {
            Some("the key browser is off, because this node has `console-keys = \"off\"`")
        }
        None if !has_policy => Some(
            "the key browser is off, because anyone who reaches this port could read all data; enable access \
                control, or start the node with `console-keys = \"on\"`",
        ),
        Some(true) | None => None,
    }
}

async fn serve(
    State(browser): State<Arc<Browser>>,
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Response {
    if let Some(reason) = why_off(browser.setting, browser.authority.is_enabled()) {
        return (StatusCode::NOT_FOUND, format!("{reason}\n")).into_response();
    }
    let (viewer, query) = (Viewer { browser: &browser, caller }, uri.query().unwrap_or_default());
    let result = match uri.path() {
        "/api/keys" => Box::pin(viewer.list(query)).await,
        _ => Box::pin(viewer.inspect(query)).await,
    };
    match result {
        Ok(json) => reply(json.to_string()),
        Err(error) if matches!(error.kind, ErrorKind::BadRequest { .. }) => {
            (StatusCode::BAD_REQUEST, format!("{error}\n")).into_response()
        }
        Err(error) => refusal(&error),
    }
}

struct Viewer<'a> {
    browser: &'a Browser,
    caller: Caller,
}

impl Viewer<'_> {
    fn request<T>(&self, message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        request.extensions_mut().insert(self.caller.clone());
        request.extensions_mut().insert(self.browser.budget.clone());
        request
    }

    async fn scan(
        &self,
        prefix: Vec<u8>,
        page: Vec<u8>,
        limit: u32,
    ) -> Result<v1::ScanReply, Error> {
        let range = Some(v1::KeyRange { prefix: prefix.into(), ..Default::default() });
        let page_token = page.into();
        let scan =
            v1::ScanRequest { range, keys_only: true, limit, page_token, ..Default::default() };
        message_of(self.browser.kv.scan(self.request(scan)).await)
    }

    /// Lists one page of the keys under `?prefix=`. `?page=` is the `next` of the previous page.
    async fn list(&self, query: &str) -> Result<Value, Error> {
        let page =
            self.scan(parameter(query, "prefix"), parameter(query, "page"), PAGE_KEYS).await?;
        let encode = |bytes: &[u8]| percent_encode(bytes, NON_ALPHANUMERIC).to_string();
        let describe = |entry: &v1::ScanEntry| {
            json!({
                "key": printable(&entry.key),
                "encoded": encode(&entry.key),
                "version": entry.version,
                "ttl_ms": Some(entry.expires_in_ms).filter(|ms| *ms > 0),
                "has_lease": entry.has_lease,
            })
        };
        Ok(json!({
            "keys": page.entries.iter().map(describe).collect::<Value>(),
            "next": Some(encode(&page.next_page_token)).filter(|token| !token.is_empty()),
        }))
    }

    /// Describes the key in `?key=`. If its lease or queue cannot be read, that part holds the error.
    async fn inspect(&self, query: &str) -> Result<Value, Error> {
        let key = key_of(query)?;
        let get = v1::GetRequest { header: None, key: key.clone().into() };
        let mut found = message_of(self.browser.kv.get(self.request(get)).await)?;
        let failed = |error: Error| json!({ "error": error.to_string() });
        let mut lease = Value::Null;
        // A key cannot have both a TTL and a lease.
        if found.found && found.deadline_ms == 0 {
            lease = self.lease_of(&key, &mut found).await.unwrap_or_else(failed);
        }
        let queue = self.queue_of(&key, lease["id"].as_str()).await.unwrap_or_else(failed);
        let now_ms = found.receipt.as_ref().map_or(0, |receipt| receipt.shard_time_ms);
        let preview = &found.value[..found.value.len().min(PREVIEW_BYTES)];
        Ok(json!({
            "key": printable(&key),
            "found": found.found,
            "version": found.version,
            "bytes": found.value.len(),
            "preview": printable(preview),
            "preview_bytes": preview.len(),
            "ttl_ms": (found.deadline_ms > 0).then(|| found.deadline_ms.saturating_sub(now_ms)),
            "lease": lease,
            "queue": queue,
        }))
    }

    /// Also updates `found`, so that a lock's holder and fencing token belong to the lease that is shown.
    async fn lease_of(&self, key: &[u8], found: &mut v1::GetReply) -> Result<Value, Error> {
        let Browser { authority, kv, .. } = self.browser;
        let get = v1::GetKeyLeaseRequest { header: None, key: key.to_vec().into() };
        let v1::GetKeyLeaseReply { lease, version, value, .. } =
            message_of(kv.get_key_lease(self.request(get)).await)?;
        if lease.is_empty() {
            return Ok(Value::Null);
        }
        (found.version, found.value) = (version, value);
        // Other users may inspect only their own leases, and trying would fill the audit log with refusals.
        if authority.is_enabled() && !self.caller.is_admin() {
            return Ok(json!({ "id": lease }));
        }
        let inspect = v1::InspectLeaseRequest { lease, ..Default::default() };
        let state = message_of(kv.inspect_lease(self.request(inspect.clone())).await)?;
        Ok(json!({
            "id": inspect.lease,
            "has_ended": !state.alive,
            "ttl_ms": state.ttl_ms,
            "remaining_ms": state.remaining_ms,
        }))
    }

    /// The waiters for the lock `key`, next one first. A ticket is named after its lease.
    async fn queue_of(&self, key: &[u8], holder: Option<&str>) -> Result<Value, Error> {
        let Ok(prefix) = annulus_client::ticket_prefix(key) else { return Ok(Value::Null) };
        let mut page = self.scan(prefix.to_vec(), Vec::new(), MAX_TICKETS).await?;
        page.entries.sort_by_key(|ticket| ticket.version);
        let names = page.entries.iter().map(|ticket| &ticket.key[prefix.len()..]);
        let waiters: Vec<_> =
            names.filter(|name| Some(*name) != holder.map(str::as_bytes)).collect();
        Ok(json!({
            "waiters": waiters.iter().take(LISTED_WAITERS).map(|it| printable(it)).collect::<Value>(),
            "length": waiters.len(),
            "is_complete": page.next_page_token.is_empty(),
        }))
    }
}

fn message_of<T>(result: Result<tonic::Response<T>, Status>) -> Result<T, Error> {
    result.map(tonic::Response::into_inner).map_err(|status| error_of(&status))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn browser_needs_access_control_or_the_setting() {
        let is_on = |setting| [false, true].map(|policy| why_off(setting, policy).is_none());
        assert_eq!(
            [None, Some(true), Some(false)].map(is_on),
            [[false, true], [true; 2], [false; 2]]
        );
        assert!(why_off(None, false).unwrap().contains("console-keys"));
    }
}
