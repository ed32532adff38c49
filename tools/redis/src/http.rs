//! The HTTP port: `/healthz`, `/readyz`, `/metrics` and `/log-level`.

use std::net::SocketAddr;
use std::pin::Pin;
use std::time::Duration;

use annulus_runtime::Stream;
use annulus_runtime::logging::{LEVEL_METHODS, LEVEL_PATH, LevelRequest};
use futures_util::TryStreamExt as _;
use futures_util::stream::poll_fn;
use hyper::body::{Body as _, Incoming};
use hyper::header::{ALLOW, CONTENT_TYPE, ORIGIN};
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use prometheus::{TEXT_FORMAT, TextEncoder};

use crate::metrics::Metrics;

const TIMEOUT: Duration = Duration::from_secs(10);

/// Serves one request.
pub async fn serve(stream: Stream, remote: SocketAddr, metrics: &Metrics) {
    let service = service_fn(|request: Request<Incoming>| async move {
        let (status, body) = match request.uri().path() {
            LEVEL_PATH => return log_level(request, remote).await,
            "/healthz" => (StatusCode::OK, "alive\n".to_owned()),
            "/readyz" if metrics.ready.get() == 1 => (StatusCode::OK, "ready\n".to_owned()),
            "/readyz" => (StatusCode::SERVICE_UNAVAILABLE, "no node responds\n".to_owned()),
            "/metrics" => match TextEncoder::new().encode_to_string(&metrics.registry.gather()) {
                Ok(text) => (StatusCode::OK, text),
                Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()),
            },
            _ => (StatusCode::NOT_FOUND, "not found\n".to_owned()),
        };
        Response::builder().status(status).header(CONTENT_TYPE, TEXT_FORMAT).body(body)
    });
    let connection = hyper::server::conn::http1::Builder::new()
        .keep_alive(false)
        .serve_connection(TokioIo::new(stream), service);
    // The client sees any failure itself.
    let _ = tokio::time::timeout(TIMEOUT, connection).await;
}

async fn log_level(
    request: Request<Incoming>,
    remote: SocketAddr,
) -> hyper::http::Result<Response<String>> {
    let (head, mut body) = request.into_parts();
    let request = LevelRequest {
        method: head.method.as_str(),
        has_origin: head.headers.contains_key(ORIGIN),
        remote: Some(remote),
        is_admin: false,
    };
    let frames = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx));
    let data = frames.map_ok(|frame| frame.into_data().unwrap_or_default());
    let (status, text) = match request.answer(data).await {
        Ok(level) => (200, level.to_string()),
        Err(refusal) => refusal,
    };
    let response = Response::builder().status(status).header(ALLOW, LEVEL_METHODS);
    response.header(CONTENT_TYPE, "text/plain; charset=utf-8").body(text + "\n")
}
