//! Keys, transactions, snapshots, watches and locks over HTTP, under `/v1/`. `docs/reference/http.md` describes the API.
//!
//! # Invariants
//!
//! - A request becomes calls of the `Kv` and `Watch` services, as from a client without a routing table. The services
//!   check, throttle, audit and forward them. Its memory comes from the budgets of the client port (N7).
//! - Waiting watches and locks leave half of the port's connections to other requests, such as renewals.
//! - No web page can write a key or see a reply, and no reply can run as a page.

mod body;
mod condition;
mod failure;
mod input;
mod lock;
mod query;
mod staging;
#[cfg(test)]
mod tests;
mod txn;
mod watch;
mod write;

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::sync::Arc;

use annulus_auth::Caller;
use annulus_proto::v1;
use annulus_proto::v1::kv_server::Kv as _;
use annulus_server::intake::{Intake, RequestMemory};
use annulus_server::kv::{ReplyBudget, SingleAttempt, Unsent};
use annulus_server::{KvService, WatchService};
use annulus_types::session::SessionToken;
use annulus_types::{Consistency, Error, ErrorKind, Limit, MayHaveApplied, Receipt, Revision};
use axum::body::{Body, HttpBody as _};
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use axum::routing::any;
use axum::{Extension, Router};
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD, Engine as _};
use bytes::Bytes;
use serde_json::{Value, json};
use tokio::sync::{Semaphore, SemaphorePermit};

use self::condition::Condition;
use self::failure::Failure;
use self::input::{Action, Input, REQUEST_ID, Route, SESSION};
use self::staging::Staging;
use self::write::Write;
use super::connection::{Crowded, SPARE_CONNECTIONS};
use super::console::is_own_host;
use crate::view::ClusterView;

/// Browsers add at least one of these to every request, except to reads without TLS that [`PROTECTION`] hides from the
/// page, and to those that [`KeyApi::check_host`] refuses.
const BROWSER_HEADERS: [&str; 3] = ["origin", "sec-fetch-site", "upgrade-insecure-requests"];
const PROTECTION: [(&str, &str); 4] = [
    ("content-security-policy", "default-src 'none'; frame-ancestors 'none'; sandbox"),
    ("x-content-type-options", "nosniff"),
    ("cross-origin-resource-policy", "same-origin"),
    ("cache-control", "no-store"),
];
const JSON: &str = "application/json";
const WAITER_RETRY_MS: u32 = 1_000;

pub(crate) struct KeyApi {
    pub(crate) view: Arc<ClusterView>,
    pub(crate) kv: KvService,
    pub(crate) watch: WatchService,
    /// The caller for what the node does in its own name.
    pub(crate) node: Caller,
    pub(crate) waiters: Semaphore,
    pub(crate) requests: Arc<RequestMemory>,
    pub(crate) replies: ReplyBudget,
}

impl KeyApi {
    /// The permits of waiting watches and locks on a port with this many connections.
    pub(crate) fn waiters(connections: usize) -> Semaphore {
        Semaphore::new((connections - SPARE_CONNECTIONS) / 2)
    }

    pub(super) fn routes(self) -> Router {
        let staging = Staging::new(self.view.local.options.memory.requests);
        Router::new()
            .route("/v1/kv", any(serve))
            .route("/v1/kv/", any(serve))
            .route("/v1/kv/{*key}", any(serve))
            .route("/v1/txn", any(serve))
            .route("/v1/snapshot", any(serve))
            .route("/v1/watch", any(serve))
            .route("/v1/lock", any(serve))
            .route("/v1/lock/", any(serve))
            .route("/v1/lock/{*key}", any(serve))
            .with_state((Arc::new(self), Arc::new(staging)))
    }

    async fn respond(
        &self,
        caller: Caller,
        head: &Parts,
        body: Body,
        staging: &Staging,
    ) -> Result<Response, Failure> {
        if !self.view.local.options.http_kv {
            // Not 404, which a program would take for a missing key.
            let message = "this node does not serve keys over HTTP; start it with `http-kv = true`";
            return Err(Failure::refused(ErrorKind::Unimplemented, message));
        }
        if head.extensions.get::<Crowded>().is_some() {
            let message = "the HTTP port has too many connections; use fewer, or raise the node's open file limit";
            return Err(Failure::refused(ErrorKind::Overloaded, message));
        }
        if let Some(name) = BROWSER_HEADERS.iter().find(|name| head.headers.contains_key(**name)) {
            let message = format!(
                "browsers may not use this API, and the request has the header `{name}`; use curl or a program"
            );
            return Err(Failure::refused(ErrorKind::Forbidden, message));
        }
        self.check_host(&caller, &head.headers)?;
        let (input, action) = input::parse(head, !body.is_end_stream())?;
        let method = format!("/annulus.v1.{}", action.method());
        if let Err(error) = caller.check_method(&method) {
            return Err(Failure::refused(error.kind.clone(), caller.explain(&method, &error)));
        }
        let session = self.session_of(&input)?;
        let mut call = Call { api: self, caller, input, session, head, sources: Vec::new() };
        let read =
            async |limit| body::read(body, limit, &Intake::new(&self.requests), staging).await;
        let mut response = match action {
            Action::Get(key, condition) => Box::pin(call.get(key, &condition)).await?,
            Action::List(scan) => Box::pin(call.list(*scan)).await?,
            Action::Put(key, condition, ttl_ms) => {
                let (value, _charged) = read(body::Limit::VALUE).await?;
                Box::pin(call.write(&Write { key, condition, value: Some(value), ttl_ms })).await?
            }
            Action::Expire(key, condition, ttl_ms) => {
                let write = Write { key, condition, value: None, ttl_ms: Some(ttl_ms) };
                Box::pin(call.write(&write)).await?
            }
            Action::Delete(key, condition) => {
                Box::pin(call.write(&Write { key, condition, value: None, ttl_ms: None })).await?
            }
            Action::Txn { encoding, results } => {
                let (file, _charged) = read(body::Limit::TXN).await?;
                Box::pin(call.txn(file, encoding, results)).await?
            }
            Action::Watch(encoding) => {
                let (text, charged) = read(body::Limit::WATCH).await?;
                let request = watch::parse(&text, encoding)?;
                Box::pin(call.watch(request, (text, charged))).await?
            }
            Action::Lock(key, action) => Box::pin(call.lock(key, action)).await?,
            Action::OpenSnapshot(ttl_ms) => Box::pin(call.open_snapshot(ttl_ms)).await?,
            Action::CloseSnapshot(token) => Box::pin(call.close_snapshot(token)).await?,
        };
        describe_sources(&mut response, &call.sources);
        if let Some(session) = call.session {
            set(&mut response, SESSION, BASE64_URL_SAFE_NO_PAD.encode(session.encode()));
        }
        Ok(response)
    }

    fn admit_waiter(&self) -> Result<SemaphorePermit<'_>, Failure> {
        self.waiters.try_acquire().map_err(|_| Failure {
            message: Some(
                "half of the HTTP port's connections are waiting for watches and locks; use fewer, or raise the \
                 node's open file limit"
                    .to_owned(),
            ),
            ..Error::overloaded(Limit::Watches, WAITER_RETRY_MS).into()
        })
    }

    /// Prevents DNS rebinding, in which a web site points its own name at this node. With TLS, the browser's check of
    /// the certificate prevents it, and with access control the page lacks a credential.
    fn check_host(&self, caller: &Caller, headers: &HeaderMap) -> Result<(), Failure> {
        let local = &self.view.local;
        let Some(host) = headers.get(header::HOST).map(HeaderValue::as_bytes) else {
            return Ok(());
        };
        let is_networked = !local.options.http_listen.ip().is_loopback();
        if local.options.auth.requires_tls
            || caller.is_enforced()
            || is_own_host(host, &local.info, &local.options.http_hosts)
            || (is_networked && is_private_host(host))
        {
            return Ok(());
        }
        let message = "a web page could be behind this host name; use an IP address or the name that the node \
            advertises, add the name to the setting `http-hosts`, or send the header `Host: localhost`";
        Err(Failure::refused(ErrorKind::Forbidden, message))
    }

    fn session_of(&self, input: &Input) -> Result<Option<SessionToken>, Error> {
        let Some(given) = &input.session else { return Ok(None) };
        let Some(table) = self.view.tables.current() else {
            return Err(Error::not_ready("this node has no routing table yet"));
        };
        let mut session = SessionToken::new(table.cluster);
        if let Some(given) = given {
            session.merge(given).map_err(|error| Error::bad_request(SESSION, error.to_string()))?;
        }
        Ok(Some(session))
    }
}

/// Whether no web site can own this name, as with the services of Compose and Kubernetes.
fn is_private_host(host: &[u8]) -> bool {
    let Ok(authority) = Authority::try_from(host) else { return false };
    let name = authority.host().to_ascii_lowercase();
    let has_suffix = |suffix: &&str| name.trim_end_matches('.').ends_with(suffix);
    !name.contains('.') || [".svc", ".cluster.local", ".internal"].iter().any(has_suffix)
}

async fn serve(
    State((api, staging)): State<(Arc<KeyApi>, Arc<Staging>)>,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> Response {
    let (head, body) = request.into_parts();
    let has_body = !body.is_end_stream();
    let mut response = match api.respond(caller, &head, body, &staging).await {
        Ok(response) => response,
        Err(mut failure) => {
            let (route, _) = Route::of(head.uri.path());
            let is_read = route.is_read(&head.method);
            if is_read {
                failure.error.may_have_applied = MayHaveApplied::No;
            }
            let has_id = !is_read && head.headers.contains_key(REQUEST_ID);
            let mut response = failure.respond(has_id);
            let status = response.status();
            if status == StatusCode::METHOD_NOT_ALLOWED {
                set(&mut response, "allow", route.methods());
            }
            // hyper closes a connection with an unread body, and the client must know that before it sends more.
            // A waiter that was refused must not keep its connection either.
            if (has_body && status != StatusCode::PRECONDITION_FAILED)
                || (route == Route::Lock && status == StatusCode::TOO_MANY_REQUESTS)
            {
                set(&mut response, "connection", "close");
            }
            response
        }
    };
    for (name, value) in PROTECTION {
        set(&mut response, name, value);
    }
    response
}

/// An admitted request.
struct Call<'a> {
    api: &'a KeyApi,
    caller: Caller,
    input: Input,
    session: Option<SessionToken>,
    head: &'a Parts,
    /// The node and the staleness bound in microseconds of each shard that a read has seen, unless it was linearizable.
    sources: Vec<(u32, Option<u64>)>,
}

impl Call<'_> {
    fn request<T>(&self, message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        request.set_timeout(self.input.timeout);
        if let Some(parent) = self.head.headers.get("traceparent")
            && let Ok(parent) = parent.as_bytes().try_into()
        {
            request.metadata_mut().insert("traceparent", parent);
        }
        request.extensions_mut().insert(self.caller.clone());
        request.extensions_mut().insert(SingleAttempt);
        request.extensions_mut().insert(self.api.replies.for_request());
        request
    }

    fn read_header(&self) -> v1::RequestHeader {
        let mut header = v1::RequestHeader::default();
        if let Some(token) = &self.input.snapshot {
            header.set_consistency(v1::Consistency::Snapshot);
            token.as_str().clone_into(&mut header.snapshot);
            return header;
        }
        match &self.input.consistency {
            Consistency::Linearizable => {}
            Consistency::Any => header.set_consistency(v1::Consistency::Any),
            Consistency::Bounded(bound) => {
                header.set_consistency(v1::Consistency::Bounded);
                header.bound_us = u64::try_from(bound.as_micros()).unwrap_or(u64::MAX);
            }
            Consistency::Session => {
                header.set_consistency(v1::Consistency::Session);
                header.session_token =
                    self.session.as_ref().map(SessionToken::encode).unwrap_or_default();
            }
        }
        header
    }

    /// Notes the receipts of a call that has succeeded, and adds them to the session.
    fn observe(&mut self, receipts: impl IntoIterator<Item = v1::Receipt>) -> Result<(), Error> {
        let applied = |reason: String| Error {
            may_have_applied: MayHaveApplied::Yes,
            ..Error::bad_request(SESSION, reason)
        };
        for receipt in receipts {
            if matches!(receipt.mode(), v1::Mode::Any | v1::Mode::Bounded | v1::Mode::Session) {
                self.sources.push((receipt.node, receipt.staleness_bound_us));
            }
            let Some(session) = &mut self.session else { continue };
            let receipt = Receipt::try_from(receipt).map_err(|error| applied(error.to_string()))?;
            session.observe(&receipt).map_err(|error| applied(error.to_string()))?;
        }
        Ok(())
    }

    async fn open_snapshot(&self, ttl_ms: u64) -> Result<Response, Failure> {
        let open = v1::OpenSnapshotRequest { header: None, ttl_ms };
        let opened = self.api.kv.open_snapshot(self.request(open)).await?.into_inner();
        Ok(failure::reply(StatusCode::OK, &json!({ "snapshot": opened.snapshot })))
    }

    async fn close_snapshot(&self, snapshot: String) -> Result<Response, Failure> {
        let close = v1::CloseSnapshotRequest { header: None, snapshot };
        self.api.kv.close_snapshot(self.request(close)).await?;
        Ok(failure::reply(StatusCode::OK, &json!({})))
    }

    async fn get(&mut self, key: Bytes, condition: &Condition) -> Result<Response, Failure> {
        let get = v1::GetRequest { header: Some(self.read_header()), key };
        let (unsent, found) = split(self.api.kv.get(self.request(get)).await?);
        self.observe(found.receipt)?;
        if !found.found {
            return Ok(failure::not_found());
        }
        if !condition.is_matched(Some(found.version)) {
            let current = Some(Revision(found.version));
            return Err(Error::refused(ErrorKind::PreconditionFailed { current }).into());
        }
        let mut response = if condition.holds(Some(found.version)) {
            charged("application/octet-stream", found.value, &unsent)
        } else {
            StatusCode::NOT_MODIFIED.into_response()
        };
        set(&mut response, "etag", format!("\"{}\"", found.version));
        if found.deadline_ms > 0 {
            let now_ms = found.receipt.map_or(0, |receipt| receipt.shard_time_ms);
            let remaining_ms = found.deadline_ms.saturating_sub(now_ms).max(1);
            set(&mut response, "annulus-expires-in-ms", remaining_ms.to_string());
        }
        Ok(response)
    }

    async fn list(&mut self, mut scan: v1::ScanRequest) -> Result<Response, Failure> {
        let keys_only = scan.keys_only;
        scan.header = Some(self.read_header());
        let (unsent, page) = split(self.api.kv.scan(self.request(scan)).await?);
        self.observe(page.receipts)?;
        let next_page = match &*page.next_page_token {
            [] => None,
            token => Some(BASE64_URL_SAFE_NO_PAD.encode(token)),
        };
        let mut text = String::from("{\"entries\":[");
        for (index, entry) in page.entries.into_iter().enumerate() {
            let comma = if index == 0 { "" } else { "," };
            write!(text, "{comma}{}", describe(&entry, keys_only)).expect("a string has no limit");
        }
        writeln!(text, "],\"next_page\":{}}}", json!(next_page)).expect("a string has no limit");
        Ok(charged(JSON, text.into_bytes().into_boxed_slice().into(), &unsent))
    }
}

/// Says which nodes have answered a read, and how stale the stalest of them may be.
fn describe_sources(response: &mut Response, sources: &[(u32, Option<u64>)]) {
    if sources.is_empty() {
        return;
    }
    let nodes: BTreeSet<u32> = sources.iter().map(|(node, _)| *node).collect();
    let nodes: Vec<String> = nodes.iter().map(u32::to_string).collect();
    set(response, "annulus-node", nodes.join(", "));
    let max_us =
        sources.iter().try_fold(0, |max_us: u64, (_, bound_us)| Some(max_us.max((*bound_us)?)));
    let text =
        max_us.map_or_else(|| "unknown".to_owned(), |max_us| max_us.div_ceil(1_000).to_string());
    set(response, "annulus-staleness-ms", text);
}

/// Describes an entry with the fields of `kvctl scan`.
fn describe(entry: &v1::ScanEntry, keys_only: bool) -> Value {
    let mut fields = json!({ "version": entry.version });
    add_bytes(&mut fields, "key", &entry.key);
    if entry.is_prefix {
        fields["is_prefix"] = true.into();
    } else if !keys_only {
        add_bytes(&mut fields, "value", &entry.value);
    }
    if entry.expires_in_ms > 0 {
        fields["expires_in_ms"] = entry.expires_in_ms.into();
    }
    if entry.has_lease {
        fields["lease"] = true.into();
    }
    fields
}

fn add_bytes(fields: &mut Value, name: &str, bytes: &[u8]) {
    match as_text(bytes) {
        Some(text) => fields[name] = text.into(),
        None => fields[format!("{name}_base64")] = BASE64_STANDARD.encode(bytes).into(),
    }
}

/// Most control characters take six bytes in JSON. Without them, a page has at most about twice its reserved size.
fn as_text(bytes: &[u8]) -> Option<&str> {
    if bytes.iter().any(|byte| *byte < b' ' && !b"\t\n\r".contains(byte)) {
        return None;
    }
    std::str::from_utf8(bytes).ok()
}

/// Separates a reply from its reservation in the reply budget.
fn split<T>(response: tonic::Response<T>) -> (Unsent, T) {
    let (_, reply, mut extensions) = response.into_parts();
    (extensions.remove().unwrap_or_default(), reply)
}

/// Builds a response that holds the reservation until it has been written.
fn charged(content_type: &'static str, body: Bytes, unsent: &Unsent) -> Response {
    ([(header::CONTENT_TYPE, content_type)], unsent.attach(body)).into_response()
}

fn set(response: &mut Response, name: &'static str, value: impl AsRef<str>) {
    let value = HeaderValue::from_str(value.as_ref()).expect("our header values are ASCII");
    response.headers_mut().insert(name, value);
}
