//! Makes an empty chunked body look like no body, for the requests that take none.
//!
//! Some clients send every request in chunks. Unless the last chunk is read, a handler cannot tell that the body is
//! empty, and hyper closes the connection after the reply.

use std::time::Duration;

use annulus_runtime::logging::LEVEL_PATH;
use axum::body::{Body, HttpBody as _};
use axum::extract::Request;
use axum::http::Method;
use http_body_util::BodyExt as _;
use tokio::time::timeout;

use super::connection::Crowded;

/// A body that has not ended after this long counts as not empty.
const END_TIMEOUT: Duration = Duration::from_secs(5);

/// If the body is not empty, its first chunk is lost, but these handlers never read it.
pub(super) async fn remove(mut request: Request) -> Request {
    let is_chunked = request.body().size_hint().exact().is_none();
    // A spare connection must not be held for long, and is closed anyway.
    let is_crowded = request.extensions().get::<Crowded>().is_some();
    if !is_chunked || is_crowded || takes_body(&request) {
        return request;
    }
    if timeout(END_TIMEOUT, is_empty(request.body_mut())).await == Ok(true) {
        *request.body_mut() = Body::empty();
    }
    request
}

fn takes_body(request: &Request) -> bool {
    let path = request.uri().path();
    match *request.method() {
        Method::PUT => path == LEVEL_PATH || path == "/v1/kv" || path.starts_with("/v1/kv/"),
        Method::POST => path == "/v1/txn" || path == "/v1/watch",
        _ => false,
    }
}

async fn is_empty(body: &mut Body) -> bool {
    loop {
        match body.frame().await {
            None => return true,
            Some(Ok(frame)) if frame.is_trailers() => {}
            Some(_) => return false,
        }
    }
}
