//! The `/metrics` page that long-running commands serve with `--http-listen`.

use std::fmt::Display;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use annulus_client::Error;
use annulus_runtime::{Env, Listener};
use futures_util::{StreamExt as _, stream};
use hyper::service::service_fn;
use hyper::{Response, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::time::{sleep, timeout};

const HTTP_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_HTTP_CONNECTIONS: usize = 64;

/// One metric without labels, in the text format of Prometheus.
pub fn series(name: &str, kind: &str, help: &str, value: impl Display) -> String {
    format!("# HELP {name} {help}\n# TYPE {name} {kind}\n{name} {value}\n")
}

/// The metrics of one command. Each has the name after `prefix`, a kind, a help text and a value.
pub fn page<const N: usize>(prefix: &str, all: [(&str, &str, &str, String); N]) -> String {
    String::from_iter(
        all.map(|(name, kind, help, value)| series(&format!("{prefix}_{name}"), kind, help, value)),
    )
}

/// The value of an age. An unknown one is infinite, so that it raises the same alerts.
pub fn seconds(age: Option<Duration>) -> String {
    age.map_or("+Inf".to_owned(), |age| age.as_secs_f64().to_string())
}

pub struct Server(Option<Arc<dyn Listener>>);

impl Server {
    pub async fn listen(env: &Env, addr: Option<SocketAddr>) -> Result<Self, Error> {
        let Some(addr) = addr else { return Ok(Self(None)) };
        let listener = env.network.listen(addr).await.map_err(|error| {
            Error::bad_request("http-listen", format!("cannot listen on {addr}: {error}"))
        })?;
        Ok(Self(Some(listener)))
    }

    /// Answers each request with the result of `page`, and never returns.
    pub async fn serve(&self, page: impl Fn() -> String) {
        let Some(listener) = &self.0 else { return std::future::pending().await };
        let service = service_fn(|request| {
            let (code, body) = match request.uri().path() {
                "/metrics" => (StatusCode::OK, page()),
                _ => (StatusCode::NOT_FOUND, "not found; try /metrics\n".to_owned()),
            };
            let response = Response::builder().header("content-type", "text/plain; version=0.0.4");
            std::future::ready(response.status(code).body(body))
        });
        let accepted = stream::repeat(()).then(|()| listener.accept());
        let serving = accepted.for_each_concurrent(MAX_HTTP_CONNECTIONS, |accepted| async {
            let Ok((stream, _)) = accepted else { return sleep(HTTP_TIMEOUT).await };
            let mut http = hyper::server::conn::http1::Builder::new();
            let connection =
                http.keep_alive(false).serve_connection(TokioIo::new(stream), &service);
            // The client sees any failure itself.
            let _ = timeout(HTTP_TIMEOUT, connection).await;
        });
        serving.await;
    }
}
