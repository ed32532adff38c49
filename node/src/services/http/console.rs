//! The web console: the static files in `node/console`, and the read-only JSON endpoints that they call.
//!
//! - The files are public. Data about the cluster needs the monitor role. A key's name or value needs read access to
//!   that key, both among the hot keys and in the key browser (`keys`).
//! - All viewers share one [`Snapshot`], so a node queries the cluster at most once a second, and only while somebody
//!   watches. Key names are filtered for each caller afterwards. The nodes' histories are shared in the same way.
//! - The JSON belongs to the page of the same binary. It is not a stable interface.

mod cluster;
mod history;
mod keys;
pub(crate) mod snapshot;
#[cfg(test)]
mod tests;
mod traffic;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use annulus_auth::Caller;
use annulus_proto::{printable, v1};
use annulus_runtime::BootTime;
use annulus_runtime::blocking::in_place;
use annulus_server::KvService;
use annulus_types::limits::KEY_BYTES;
use annulus_types::token::{routing_key, token_of};
use annulus_types::{Error, NodeInfo};
use axum::extract::{Request, State};
use axum::http::uri::Authority;
use axum::http::{HeaderValue, StatusCode, Uri, header};
use axum::middleware::{Next, from_fn_with_state, map_response};
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use axum::{Extension, Router};
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};
use tokio::sync::Mutex;

use self::snapshot::Snapshot;
use super::console::snapshot::Sources;
use super::refusal;
use crate::local::Local;
use crate::report::history::Recorder;

/// A snapshot is served for this long after its collection has finished.
const SNAPSHOT_REUSE: Duration = Duration::from_secs(1);
/// The same for the history, which is larger.
const HISTORY_REUSE: Duration = Duration::from_secs(2);

const SCRIPT: &str = "text/javascript; charset=utf-8";
/// The path, content type and text of each static file.
const FILES: [(&str, &str, &str); 11] = [
    ("/", "text/html; charset=utf-8", include_str!("../../../console/index.html")),
    ("/console/style.css", "text/css; charset=utf-8", include_str!("../../../console/style.css")),
    ("/console/icon.svg", "image/svg+xml", include_str!("../../../console/icon.svg")),
    ("/console/main.js", SCRIPT, include_str!("../../../console/main.js")),
    ("/console/dom.js", SCRIPT, include_str!("../../../console/dom.js")),
    ("/console/ring.js", SCRIPT, include_str!("../../../console/ring.js")),
    ("/console/chart.js", SCRIPT, include_str!("../../../console/chart.js")),
    ("/console/panels.js", SCRIPT, include_str!("../../../console/panels.js")),
    ("/console/links.js", SCRIPT, include_str!("../../../console/links.js")),
    ("/console/history.js", SCRIPT, include_str!("../../../console/history.js")),
    ("/console/keys.js", SCRIPT, include_str!("../../../console/keys.js")),
];

/// Allows only the node's own files. Trusted Types make the browser reject `innerHTML` and its relatives.
const CONTENT_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
    connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
    require-trusted-types-for 'script'; trusted-types 'none'";

pub(crate) struct Console {
    sources: Sources,
    recorder: Arc<Recorder>,
    /// Locked during a collection, so that concurrent requests wait for it instead of starting their own.
    latest: Mutex<Option<Arc<Snapshot>>>,
    /// The JSON of the history, and when its collection finished. Locked like `latest`.
    history: Mutex<Option<(String, BootTime)>>,
}

impl Console {
    pub(crate) fn new(sources: Sources, recorder: Arc<Recorder>) -> Self {
        Self { sources, recorder, latest: Mutex::default(), history: Mutex::default() }
    }

    pub(super) fn routes(self, kv: KvService) -> Router {
        let local = Arc::clone(&self.sources.local);
        let keys = keys::routes(&local.options, Arc::clone(&self.sources.authority), kv);
        let mut router = Router::new()
            .route("/api/cluster", get(show_cluster))
            .route("/api/locate", get(locate))
            .route("/api/history", get(show_history))
            .with_state(Arc::new(self))
            .merge(keys)
            .route_layer(from_fn_with_state(local, admit));
        for (path, content_type, text) in FILES {
            router = router.route(path, get(([(header::CONTENT_TYPE, content_type)], text)));
        }
        router.layer(map_response(protect))
    }

    async fn snapshot(&self) -> Arc<Snapshot> {
        let mut latest = self.latest.lock().await;
        match &*latest {
            Some(snapshot) if snapshot.age(&self.sources.local.env) < SNAPSHOT_REUSE => {
                Arc::clone(snapshot)
            }
            previous => {
                let next = Box::pin(Snapshot::collect(&self.sources, previous.as_deref())).await;
                Arc::clone(latest.insert(Arc::new(next)))
            }
        }
    }
}

async fn protect(mut response: Response) -> Response {
    for (name, value) in [
        ("content-security-policy", CONTENT_POLICY),
        ("x-content-type-options", "nosniff"),
        ("cross-origin-resource-policy", "same-origin"),
        ("cache-control", "no-store"),
    ] {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

/// Guards the data endpoints.
async fn admit(
    State(local): State<Arc<Local>>,
    Extension(caller): Extension<Caller>,
    request: Request,
    next: Next,
) -> Response {
    let host = request.headers().get(header::HOST).map(HeaderValue::as_bytes);
    if !local.options.auth.requires_tls
        && !host.is_some_and(|host| is_own_host(host, &local.info, &local.options.http_hosts))
    {
        let text = "without TLS, open the console by IP address, as localhost, or by a host name that this node \
            advertises or has in the setting `http-hosts`\n";
        return (StatusCode::MISDIRECTED_REQUEST, text).into_response();
    }
    match super::deny(&caller, request.uri().path()) {
        None => next.run(request).await,
        Some(denial) => denial,
    }
}

/// Whether a `Host` header is safe from DNS rebinding, in which a web site points its own name at this node to read the
/// replies. With TLS, the browser's check of the certificate prevents that.
pub(super) fn is_own_host(host: &[u8], info: &NodeInfo, listed: &[String]) -> bool {
    let name_of = |address: &[u8]| {
        let authority = Authority::try_from(address).ok()?;
        Some(authority.host().trim_matches(['[', ']']).trim_end_matches('.').to_ascii_lowercase())
    };
    let Some(name) = name_of(host) else { return false };
    let advertised = [&info.addr, &info.peer_addr, &info.http_addr];
    let mut allowed = advertised.into_iter().chain(listed);
    name == "localhost"
        || name.parse::<IpAddr>().is_ok()
        || allowed.any(|address| name_of(address.as_bytes()).as_ref() == Some(&name))
}

async fn show_cluster(
    State(console): State<Arc<Console>>,
    Extension(caller): Extension<Caller>,
) -> Response {
    let snapshot = console.snapshot().await;
    let keys = hot_keys(&snapshot.hot_keys, |key| caller.may_read(key));
    reply(format!(r#"{{"cluster":{},"hot_keys":{keys}}}"#, snapshot.json))
}

async fn show_history(State(console): State<Arc<Console>>) -> Response {
    let (mut latest, clock) = (console.history.lock().await, &console.sources.local.env.clock);
    match &*latest {
        Some((json, at)) if clock.boot().since(*at) < HISTORY_REUSE => reply(json.clone()),
        _ => {
            let at_ms = clock.wall_ms();
            let all = Box::pin(console.recorder.collect_history()).await;
            let json = in_place(|| history::describe(&all, at_ms).to_string());
            reply(latest.insert((json, clock.boot())).0.clone())
        }
    }
}

fn hot_keys(keys: &[v1::HotKey], may_read: impl Fn(&[u8]) -> bool) -> Value {
    let describe = |hot: &v1::HotKey| {
        json!({
            "key": hot.key.as_deref().filter(|key| may_read(key)).map(printable),
            "shard": hot.shard,
            "reads": hot.reads_per_second,
            "writes": hot.writes_per_second,
        })
    };
    keys.iter().map(describe).collect()
}

/// Finds the shard of the key in `?key=`. It reads no data, so it needs no access to the key.
async fn locate(State(console): State<Arc<Console>>, uri: Uri) -> Response {
    let key = match key_of(uri.query().unwrap_or_default()) {
        Ok(key) => key,
        Err(error) => return (StatusCode::BAD_REQUEST, format!("{error}\n")).into_response(),
    };
    let (token, table) = (token_of(&key), console.sources.view.tables.current());
    let Some(shard) = table.as_ref().and_then(|table| table.shard_of(token)) else {
        return refusal(&Error::not_ready("this node has no routing table yet"));
    };
    let tag = Some(routing_key(&key)).filter(|tag| *tag != key).map(printable);
    reply(json!({ "token": token.0, "tag": tag, "shard": shard.id.0 }).to_string())
}

/// The bytes of a query parameter. Empty if it is absent.
fn parameter(query: &str, name: &str) -> Vec<u8> {
    let encoded = query.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='));
    percent_decode_str(&encoded.unwrap_or_default().replace('+', " ")).collect()
}

fn key_of(query: &str) -> Result<Vec<u8>, Error> {
    let key = parameter(query, "key");
    if !(1..=KEY_BYTES).contains(&key.len()) {
        let reason = format!("must have 1 to {KEY_BYTES} bytes, but has {}", key.len());
        return Err(Error::bad_request("key", reason));
    }
    Ok(key)
}

fn reply(json: String) -> Response {
    ([(header::CONTENT_TYPE, "application/json")], json).into_response()
}
