//! The HTTP port: `/healthz` (the process responds), `/readyz` (it can serve requests), `/metrics` (Prometheus) and the
//! web console at `/`. Only `/metrics` and the console's data need a credential.

mod console;

use std::sync::Arc;
use std::time::Duration;

use annulus_auth::Caller;
use annulus_runtime::OnEnd;
use annulus_server::KvService;
use annulus_types::{Error, ErrorKind};
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use axum::routing::any;
use axum::{Extension, Router};
use hyper::Request;
use hyper::body::Incoming;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use prometheus::{Registry, TEXT_FORMAT};
use tower::util::MapRequest;

use super::guard::authenticate;
use super::incoming::{Accepted, Acceptor};
use super::metrics;
use crate::Node;
use crate::report::health;

/// Limits both the time to send a request header and the time that a connection may be idle.
const HEADER_TIMEOUT: Duration = Duration::from_secs(30);

/// Serves until the node stops. Connections come from the node's `Env`, which rules out `axum::serve`.
pub(super) async fn run(
    node: Arc<Node>,
    registry: Registry,
    kv: KvService,
    mut acceptor: Acceptor,
) {
    // Load balancers probe with HEAD and OPTIONS too, so every method is accepted.
    let router = Router::new()
        .route("/healthz", any(async || "alive\n"))
        .route("/readyz", any(readiness))
        .route("/metrics", any(scrape))
        .fallback(async || (StatusCode::NOT_FOUND, "not found\n"))
        .with_state((Arc::clone(&node), registry))
        .merge(console::routes(&node, kv));
    loop {
        let Accepted { stream, connection, permit } = tokio::select! {
            accepted = acceptor.next() => accepted,
            _ = node.env.tasks.stop_requested() => return,
        };
        let authority = Arc::clone(&node.authority);
        let (connection, plain_text) = (Arc::new(connection), Arc::clone(&node.setup.plain_text));
        let service = MapRequest::new(router.clone(), move |mut request: Request<Incoming>| {
            plain_text.record(&connection, &request);
            let caller = authenticate(&authority, &connection, &request);
            request.extensions_mut().insert(caller);
            request
        });
        let (service, tasks) = (TowerToHyperService::new(service), node.env.tasks.clone());
        node.env.tasks.spawn("http connection", OnEnd::Ignore, async move {
            let _permit = permit;
            let connection = hyper::server::conn::http1::Builder::new()
                .timer(TokioTimer::new())
                .header_read_timeout(HEADER_TIMEOUT)
                .serve_connection(TokioIo::new(stream), service);
            let mut connection = std::pin::pin!(connection);
            let result = tokio::select! {
                result = connection.as_mut() => result,
                _ = tasks.stop_requested() => {
                    connection.as_mut().graceful_shutdown();
                    connection.await
                }
            };
            if let Err(error) = result {
                tracing::debug!(%error, "HTTP connection failed");
            }
        });
    }
}

async fn readiness(State((node, _)): State<(Arc<Node>, Registry)>) -> (StatusCode, String) {
    match health::not_ready(&node) {
        None => (StatusCode::OK, "ready\n".to_owned()),
        Some(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")),
    }
}

/// Checks that the caller may use `path`, and otherwise tells it what it lacks.
fn deny(caller: &Caller, path: &str) -> Option<Response> {
    let error = caller.check_method(path).err()?;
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
    State((node, registry)): State<(Arc<Node>, Registry)>,
    Extension(caller): Extension<Caller>,
) -> Response {
    if let Some(denial) = deny(&caller, "/metrics") {
        return denial;
    }
    let assessment = node.recent_assessment().await;
    match metrics::render(&node, &registry, assessment.as_deref()) {
        Ok(text) => ([(header::CONTENT_TYPE, TEXT_FORMAT)], text).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")).into_response(),
    }
}
