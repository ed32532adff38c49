//! Makes the calls of workloads through the nodes' HTTP API.
//!
//! Each call has its own connection, as with `curl`. A client stays with one node, and moves to the next after a
//! failure. The calls of `register`, which are here, are never resent.
//!
//! Invariant (W4): a call is "not applied" only if its connection was never made, or if the error's JSON has
//! `"may_have_applied":"no"`. Any other failure is unknown. A reply that no fault explains ends the run.

mod calls;

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use annulus_client::{Error, ErrorKind};
use annulus_runtime::Random;
use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::header::{CONTENT_LENGTH, ETAG, HOST, HeaderName, IF_MATCH, IF_NONE_MATCH};
use hyper::{Method, Request, Response};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use crate::cluster::Cluster;
use crate::python::Failures;

/// Added to the deadline, so that the node's own verdict on a call is what gets checked.
const REPLY_MARGIN: Duration = Duration::from_secs(2);
/// Keeps a client from filling the history while all nodes are down.
const RECONNECT_PAUSE: Duration = Duration::from_millis(50);

/// One client. Its calls take keys that have the run's prefix, and need no percent-encoding except for braces.
pub(crate) struct HttpClient {
    addresses: Vec<String>,
    /// The index of the current node, modulo the number of nodes.
    current: AtomicUsize,
    deadline: Duration,
    failures: Failures,
    sends_ids: bool,
    random: Random,
}

/// A request.
struct Ask {
    method: Method,
    /// The path and query after `/v1/`. It ends with `?` or `&`.
    path: String,
    headers: Vec<(HeaderName, String)>,
    body: String,
    /// Replaces the client's deadline.
    timeout: Option<Duration>,
}

impl Ask {
    fn new(method: Method, path: String, body: String) -> Self {
        Self { method, path, headers: Vec::new(), body, timeout: None }
    }
}

#[derive(Debug, Default)]
struct Reply {
    body: Bytes,
    /// The ETag, or 0 without one.
    version: u64,
}

impl HttpClient {
    pub(crate) fn new(
        cluster: &Cluster,
        number: usize,
        deadline: Duration,
        failures: &Failures,
        sends_ids: bool,
    ) -> Self {
        let addresses = cluster.nodes().map(|node| cluster.http(node)).collect();
        let (current, random) = (AtomicUsize::new(number), Random::seeded(number as u64));
        Self { addresses, current, deadline, failures: failures.clone(), sends_ids, random }
    }

    /// Returns the value and its version, or `None` if the key is absent.
    pub(crate) async fn get(&self, key: &str) -> Result<Option<(Bytes, u64)>, Error> {
        let found = self.call(&Ask::new(Method::GET, format!("kv/{key}?"), String::new())).await?;
        Ok((found.version > 0).then_some((found.body, found.version)))
    }

    /// Returns the new version.
    pub(crate) async fn put(&self, key: &str, value: String) -> Result<u64, Error> {
        Ok(self.call(&Ask::new(Method::PUT, format!("kv/{key}?"), value)).await?.version)
    }

    /// Writes a key that has `version`, or is absent if that is `None`. Returns the new version.
    pub(crate) async fn cas(
        &self,
        key: &str,
        version: Option<u64>,
        value: String,
    ) -> Result<u64, Error> {
        let mut ask = Ask::new(Method::PUT, format!("kv/{key}?"), value);
        ask.headers.push(match version {
            Some(version) => (IF_MATCH, format!("\"{version}\"")),
            None => (IF_NONE_MATCH, "*".to_owned()),
        });
        Ok(self.call(&ask).await?.version)
    }

    pub(crate) async fn delete(&self, key: &str) -> Result<(), Error> {
        self.call(&Ask::new(Method::DELETE, format!("kv/{key}?"), String::new())).await.map(drop)
    }

    /// A call that ends the run never returns, so its outcome stays unknown.
    async fn call(&self, ask: &Ask) -> Result<Reply, Error> {
        let address = &self.addresses[self.current.load(Ordering::Relaxed) % self.addresses.len()];
        let (method, timeout) = (&ask.method, ask.timeout.unwrap_or(self.deadline));
        let path = ask.path.replace('{', "%7B").replace('}', "%7D");
        let uri = format!("/v1/{path}timeout={}ms", timeout.as_millis().max(1));
        let mut request = Request::builder().method(method).uri(&uri).header(HOST, address);
        request = request.header(CONTENT_LENGTH, ask.body.len());
        for (name, value) in &ask.headers {
            request = request.header(name, value);
        }
        let calling = async {
            match self.send(address, request.body(Full::from(ask.body.clone()))?).await {
                Ok(response) => reply_of(ask, &response),
                Err(error) => Ok(Err(error)),
            }
        };
        let reply = match calling.await.with_context(|| format!("{method} http://{address}{uri}")) {
            Ok(reply) => reply,
            Err(failure) => {
                drop(self.failures.try_send(failure));
                return std::future::pending().await;
            }
        };
        if let Err(error) = &reply
            && !matches!(error.kind, ErrorKind::PreconditionFailed { .. })
        {
            self.move_on();
        }
        reply
    }

    fn move_on(&self) {
        self.current.fetch_add(1, Ordering::Relaxed);
    }

    #[expect(clippy::disallowed_methods, reason = "the harness calls nodes over real sockets")]
    async fn send(
        &self,
        address: &str,
        request: Request<Full<Bytes>>,
    ) -> Result<Response<Bytes>, Error> {
        let Ok(Ok(stream)) = timeout(self.deadline, TcpStream::connect(address)).await else {
            sleep(RECONNECT_PAUSE).await;
            let reason = format!("cannot connect to {address}");
            return Err(Error::refused(ErrorKind::NotReady { reason }));
        };
        match timeout(self.deadline + REPLY_MARGIN, exchange(stream, request)).await {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(_)) | Err(_) => Err(Error::unknown(ErrorKind::OutcomeUnknown)),
        }
    }
}

async fn exchange(stream: TcpStream, request: Request<Full<Bytes>>) -> Result<Response<Bytes>> {
    // Sockets in TIME_WAIT would slow the proxy down, because it finds its callers in /proc/net/tcp.
    stream.set_zero_linger()?;
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    let reading = async {
        let (head, body) = sender.send_request(request).await?.into_parts();
        Ok(Response::from_parts(head, body.collect().await?.to_bytes()))
    };
    tokio::select! {
        response = reading => response,
        Err(error) = connection => Err(error.into()),
    }
}

/// Interprets a response. Fails if no fault explains it.
fn reply_of(ask: &Ask, response: &Response<Bytes>) -> Result<Result<Reply, Error>> {
    let (status, body) = (response.status().as_u16(), response.body().clone());
    if status == 200 {
        if ask.method == Method::DELETE || !ask.path.starts_with("kv/") {
            return Ok(Ok(Reply { body, version: 0 }));
        }
        let etag = response.headers().get(ETAG).context("the reply has no ETag")?.to_str()?;
        let version = etag.trim_matches('"').parse().context("the ETag is not a version")?;
        return Ok(Ok(Reply { body, version }));
    }
    let json: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
    let kind = match (status, json["kind"].as_str()) {
        (404, Some("NotFound")) if ask.method == Method::GET => return Ok(Ok(Reply::default())),
        (409, Some("Locked")) => return Ok(Ok(Reply { body, version: 0 })),
        (410, _) => annulus_types::Error::snapshot_ended("status 410").kind,
        (429, Some("Overloaded")) if ask.path.starts_with("snapshot") => {
            annulus_types::Error::overloaded_at(annulus_types::SNAPSHOTS, 0).kind
        }
        (412, Some("PreconditionFailed")) => ErrorKind::PreconditionFailed { current: None },
        (500, Some("Internal")) => ErrorKind::Internal { id: json["message"].to_string() },
        (408 | 429 | 500 | 503 | 504 | 507, Some(kind)) => {
            ErrorKind::NotReady { reason: kind.to_owned() }
        }
        _ => bail!("unexpected reply {status}: {}", String::from_utf8_lossy(&body)),
    };
    if json["may_have_applied"] == "no" {
        return Ok(Err(Error::refused(kind)));
    }
    Ok(Err(Error::unknown(kind)))
}

#[cfg(test)]
mod tests {
    use annulus_client::MayHaveApplied::{No, Unknown};

    use super::*;

    #[test]
    fn only_the_json_makes_a_failure_definite() {
        for (status, body, expected) in [
            (503, r#"{"kind":"NotReady","may_have_applied":"no"}"#, Some(No)),
            (503, r#"{"kind":"NotReady","may_have_applied":"unknown"}"#, Some(Unknown)),
            (504, r#"{"kind":"Timeout","may_have_applied":"yes"}"#, Some(Unknown)),
            (429, r#"{"kind":"Overloaded"}"#, Some(Unknown)),
            (412, r#"{"kind":"PreconditionFailed","may_have_applied":"no"}"#, Some(No)),
            (400, r#"{"kind":"BadRequest","may_have_applied":"no"}"#, None),
            (404, r#"{"kind":"NotFound","may_have_applied":"no"}"#, None),
            (503, "not JSON", None),
            (200, "no ETag", None),
        ] {
            let response = Response::builder().status(status).body(Bytes::from(body)).unwrap();
            let put = Ask::new(Method::PUT, "kv/a?".to_owned(), String::new());
            let reply = reply_of(&put, &response).ok();
            let outcome = reply.map(|reply| reply.unwrap_err().may_have_applied);
            assert_eq!(outcome, expected, "{status} {body}");
        }
    }
}
