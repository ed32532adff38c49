//! The HTTP port: `/healthz`, `/readyz` and `/metrics`.

use std::time::Duration;

use annulus_runtime::Stream;
use hyper::header::CONTENT_TYPE;
use hyper::service::service_fn;
use hyper::{Response, StatusCode};
use hyper_util::rt::TokioIo;
use prometheus::{TEXT_FORMAT, TextEncoder};

use crate::metrics::Metrics;

const TIMEOUT: Duration = Duration::from_secs(10);

/// Serves one request.
pub async fn serve(stream: Stream, metrics: &Metrics) {
    let service = service_fn(|request| {
        let (status, body) = match request.uri().path() {
            "/healthz" => (StatusCode::OK, "alive\n".to_owned()),
            "/readyz" if metrics.ready.get() == 1 => (StatusCode::OK, "ready\n".to_owned()),
            "/readyz" => (StatusCode::SERVICE_UNAVAILABLE, "no node responds\n".to_owned()),
            "/metrics" => match TextEncoder::new().encode_to_string(&metrics.registry.gather()) {
                Ok(text) => (StatusCode::OK, text),
                Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()),
            },
            _ => (StatusCode::NOT_FOUND, "not found\n".to_owned()),
        };
        std::future::ready(
            Response::builder().status(status).header(CONTENT_TYPE, TEXT_FORMAT).body(body),
        )
    });
    let connection = hyper::server::conn::http1::Builder::new()
        .keep_alive(false)
        .serve_connection(TokioIo::new(stream), service);
    // The client sees any failure itself.
    let _ = tokio::time::timeout(TIMEOUT, connection).await;
}
