//! The HTTP port: `/healthz` (the process responds), `/readyz` (it can serve requests), `/readyz?serving` (it also
//! reaches the leaders), `/metrics` (Prometheus), `/log-level`, `/v1/` (keys) and the web console at `/`. The health
//! checks and the console's files need no credential.

mod connection;
pub(crate) mod console;
mod empty_body;
pub(crate) mod kv;
mod log_level;

use std::sync::Arc;

use annulus_auth::{Authority, Caller};
use annulus_ports::{Accepted, Acceptor, PlainTextClients, authenticate};
use annulus_runtime::OnEnd;
use annulus_runtime::logging::{LEVEL_PATH, log_failure};
use annulus_types::{Error, ErrorKind};
use axum::extract::State;
use axum::http::{StatusCode, Uri, header};
use axum::middleware::map_request;
use axum::response::{IntoResponse as _, Response};
use axum::routing::any;
use axum::{Extension, Router};
use futures_util::FutureExt as _;
use hyper::Request;
use hyper::body::Incoming;
use prometheus::TEXT_FORMAT;
use tower::ServiceExt as _;

use self::kv::KeyApi;
use super::http::console::Console;
use super::metrics::Metrics;
use crate::local::Local;
use crate::report::health::{Readiness, SERVING};

pub(crate) struct HttpServer {
    pub(crate) local: Arc<Local>,
    pub(crate) authority: Arc<Authority>,
    pub(crate) plain_text: Arc<PlainTextClients>,
    pub(crate) readiness: Arc<Readiness>,
    pub(crate) metrics: Metrics,
    pub(crate) console: Console,
}

impl HttpServer {
    /// Serves until the node stops. Connections come from the node's `Env`, which rules out `axum::serve`.
    pub(super) async fn run(self, keys: KeyApi, mut acceptor: Acceptor) {
        // Load balancers probe with HEAD and OPTIONS too, so every method is accepted.
        let router = Router::new()
            .route("/healthz", any(async || "alive\n"))
            .route("/readyz", any(readiness).with_state(self.readiness))
            .route("/metrics", any(scrape).with_state(Arc::new(self.metrics)))
            .route(LEVEL_PATH, any(log_level::serve))
            .fallback(async || (StatusCode::NOT_FOUND, "not found\n"))
            .merge(self.console.routes(keys.kv.clone()))
            .merge(keys.routes())
            .layer(map_request(empty_body::remove));
        loop {
            let Accepted { stream, connection, permit } = tokio::select! {
                accepted = acceptor.next() => accepted,
                _ = self.local.env.tasks.stop_requested() => return,
            };
            let authority = Arc::clone(&self.authority);
            let (connection, plain_text) = (Arc::new(connection), Arc::clone(&self.plain_text));
            let router = router.clone();
            let respond = move |mut request: Request<Incoming>| {
                plain_text.record(&connection, &request);
                let caller = authenticate(&authority, &connection, &request);
                request.extensions_mut().insert(caller);
                router.clone().oneshot(request).map(|Ok(response)| response).boxed()
            };
            let tasks = self.local.env.tasks.clone();
            self.local.env.tasks.spawn("http connection", OnEnd::Ignore, async move {
                Box::pin(connection::serve(stream, permit.as_ref(), &tasks, &respond)).await;
            });
        }
    }
}

async fn readiness(State(readiness): State<Arc<Readiness>>, uri: Uri) -> (StatusCode, String) {
    let failure =
        if asks_for_serving(&uri) { readiness.not_serving() } else { readiness.not_ready() };
    match failure {
        None => (StatusCode::OK, "ready\n".to_owned()),
        Some(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")),
    }
}

/// Ignores the parameter's value and other parameters, because some probes add them.
fn asks_for_serving(uri: &Uri) -> bool {
    let mut parameters = uri.query().unwrap_or_default().split('&');
    parameters.any(|parameter| parameter.split('=').next() == Some(SERVING))
}

/// Checks that the caller may use `path`, and otherwise tells it what it lacks.
fn deny(caller: &Caller, path: &str) -> Option<Response> {
    let error = caller.check_method(path).err()?;
    log_failure(path, &error);
    Some(refusal_with(&error, &caller.explain(path, &error)))
}

fn refusal(error: &Error) -> Response {
    refusal_with(error, &error.to_string())
}

fn refusal_with(error: &Error, message: &str) -> Response {
    let text = format!("{message}\n");
    match error.kind {
        ErrorKind::Unauthenticated => {
            (StatusCode::UNAUTHORIZED, [(header::WWW_AUTHENTICATE, "Bearer")], text).into_response()
        }
        ErrorKind::Forbidden => (StatusCode::FORBIDDEN, text).into_response(),
        _ => (StatusCode::SERVICE_UNAVAILABLE, text).into_response(),
    }
}

async fn scrape(
    State(metrics): State<Arc<Metrics>>,
    Extension(caller): Extension<Caller>,
) -> Response {
    if let Some(denial) = deny(&caller, "/metrics") {
        return denial;
    }
    match metrics.render().await {
        Ok(text) => ([(header::CONTENT_TYPE, TEXT_FORMAT)], text).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")).into_response(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_serving_parameter_selects_the_serving_check() {
        for path in ["/readyz?serving", "/readyz?serving=", "/readyz?probe=1&serving=true"] {
            assert!(asks_for_serving(&Uri::from_static(path)), "{path}");
        }
        for path in ["/readyz", "/readyz?", "/readyz?observing", "/readyz?probe=serving"] {
            assert!(!asks_for_serving(&Uri::from_static(path)), "{path}");
        }
    }
}
