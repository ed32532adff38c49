//! Authenticates every request, checks that the caller may use the method, and charges its body to request memory.
//!
//! The identity comes from the connection's certificate or the `authorization` header. No other header counts. The
//! guard does not see the message, so the services check its keys with the [`Caller`] in the request's extensions.

use std::future::ready;
use std::sync::Arc;
use std::task::{Context, Poll};

use annulus_auth::{Authority, Caller, Connection, MAX_TOKEN_BYTES, Requirement, requirement};
use annulus_proto::convert::standard_status_of;
use annulus_runtime::logging::log_failure;
use annulus_server::intake::{Intake, Kind, Messages};
use annulus_tls::Port;
use futures_util::future::BoxFuture;
use futures_util::stream::poll_fn;
use http_body_util::{Limited, StreamBody};
use hyper::body::Frame;
use hyper::header::{AUTHORIZATION, HeaderValue};
use hyper::{Request, Response};
use tonic::Status;
use tonic::body::Body;
use tower::Service;

use crate::incoming::ConnectionInfo;
use crate::plain_text::PlainTextClients;

/// The services whose calls count against the rate limit here. `Kv` and `Watch` count their calls themselves. Routes and
/// health checks are exempt, so that a throttled client does not take the node for dead.
const THROTTLED: [&str; 2] = ["/annulus.v1.Admin/", "/annulus.v1.Backup/"];
/// Limits the requests that need no credential, so that an anonymous caller cannot make the node buffer much.
const MAX_PUBLIC_REQUEST_BYTES: usize = 4 * 1024;
/// Limits a request's HTTP/2 headers. It is well above the token limit, so that a token that is too long gets an error
/// that says so.
pub(crate) const MAX_HEADER_BYTES: u32 = 2 * MAX_TOKEN_BYTES as u32;
const PEER_SERVICE: &str = "/annulus.v1.Peer/";
const WATCH_SERVICE: &str = "/annulus.v1.Watch/";
const REFLECTION: &str = "/grpc.reflection.";

/// Identifies the sender of a request.
pub fn authenticate<B>(
    authority: &Arc<Authority>,
    connection: &Connection,
    request: &Request<B>,
) -> Caller {
    authority.caller(connection, request.headers().get(AUTHORIZATION).map(HeaderValue::as_bytes))
}

/// Wraps all gRPC services of one port.
#[derive(Clone)]
pub(crate) struct Guard<S> {
    pub(crate) services: S,
    pub(crate) authority: Arc<Authority>,
    pub(crate) port: Port,
    pub(crate) plain_text: Arc<PlainTextClients>,
}

impl<S> Guard<S> {
    fn admit<B>(&self, request: &mut Request<B>) -> Result<Arc<Intake>, Status> {
        let info = request.extensions_mut().remove::<ConnectionInfo>();
        let ConnectionInfo { connection, intake, replies } =
            info.expect("tonic adds the connection info");
        if self.port == Port::Client {
            self.plain_text.record(&connection, request);
        }
        let caller = authenticate(&self.authority, &connection, request);
        let path = request.uri().path();
        // The client port has no `Peer` service, and its "unimplemented" tells a node that it has the wrong port.
        if !(matches!(self.port, Port::Client) && path.starts_with(PEER_SERVICE)) {
            caller.check_method(path).map_err(|error| {
                log_failure(path, &error);
                let status = standard_status_of(&error);
                let details = status.details().to_vec().into();
                Status::with_details(status.code(), caller.explain(path, &error), details)
            })?;
        }
        if THROTTLED.iter().any(|service| path.starts_with(service)) {
            caller.throttle(path, 1).map_err(|error| {
                log_failure(path, &error);
                standard_status_of(&error)
            })?;
        }
        // A call that waits for its message must not keep a large token in memory.
        request.headers_mut().remove(AUTHORIZATION);
        request.extensions_mut().insert(caller);
        request.extensions_mut().insert(replies);
        Ok(intake)
    }
}

/// Replaces the body with one that is bounded. The returned messages stay charged until they are dropped (N7).
fn bound_body(request: &mut Request<Body>, intake: &Arc<Intake>) -> Option<Messages> {
    let path = request.uri().path();
    let kind = match (requirement(path), path) {
        (None | Some(Requirement::Public), _) => {
            let body = Limited::new(std::mem::take(request.body_mut()), MAX_PUBLIC_REQUEST_BYTES);
            *request.body_mut() = Body::new(body);
            return None;
        }
        (_, "/annulus.v1.Kv/Pipeline") => Kind::Pipeline,
        _ if path.starts_with(WATCH_SERVICE) || path.starts_with(REFLECTION) => Kind::Stream,
        _ => Kind::Unary,
    };
    let is_decoded_by_tonic = kind == Kind::Unary || path.starts_with(REFLECTION);
    let is_gzip = request.headers().get("grpc-encoding").is_some_and(|name| name == "gzip");
    let messages = Messages::new(intake, std::mem::take(request.body_mut()), kind, is_gzip);
    let shared = messages.clone();
    if is_decoded_by_tonic {
        let frames = poll_fn(move |cx| shared.poll_frame(cx).map_ok(Frame::data));
        *request.body_mut() = Body::new(StreamBody::new(frames));
    } else {
        request.extensions_mut().insert(shared);
    }
    Some(messages)
}

impl<S> Service<Request<Body>> for Guard<S>
where
    S: Service<
            Request<Body>,
            Response = Response<Body>,
            Error: Send + 'static,
            Future: Send + 'static,
        >,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<Response<Body>, S::Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.services.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let intake = match self.admit(&mut request) {
            Ok(intake) => intake,
            Err(status) => return Box::pin(ready(Ok(status.into_http()))),
        };
        // Raft links and snapshots have bounds of their own, and so do the steps of a transaction, at its coordinator.
        // Coordinators that refused each other's steps would never finish.
        let path = request.uri().path();
        let messages = if path.starts_with(PEER_SERVICE) {
            if self.port == Port::Peer {
                intake.exempt();
            }
            None
        } else if self.port == Port::Peer && path == "/annulus.v1.Kv/TxnStep" {
            None
        } else {
            bound_body(&mut request, &intake)
        };
        let response = self.services.call(request);
        Box::pin(async move {
            let _charged = messages;
            response.await
        })
    }
}
