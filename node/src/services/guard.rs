//! Authenticates every request, and checks that the caller may use the method.
//!
//! The identity comes from the connection's certificate or the `authorization` header. No other header counts. The
//! guard does not see the message, so the services check its keys with the [`Caller`] in the request's extensions.

use std::future::{Ready, ready};
use std::sync::Arc;
use std::task::{Context, Poll};

use annulus_auth::{Authority, Caller, Connection, MAX_TOKEN_BYTES, Requirement, requirement};
use annulus_proto::convert::standard_status_of;
use annulus_tls::Port;
use futures_util::future::Either;
use http_body_util::Limited;
use hyper::header::{AUTHORIZATION, HeaderValue};
use hyper::{Request, Response};
use tonic::Status;
use tonic::body::Body;
use tower::Service;

use super::incoming::ConnectionInfo;
use crate::state::plain_text::PlainTextClients;

/// The services whose calls count against the rate limit here. `Kv` and `Watch` count their calls themselves. Routes and
/// health checks are exempt, so that a throttled client does not take the node for dead.
const THROTTLED: [&str; 2] = ["/annulus.v1.Admin/", "/annulus.v1.Backup/"];
/// Limits the requests that need no credential, so that an anonymous caller cannot make the node buffer much.
const MAX_PUBLIC_REQUEST_BYTES: usize = 4 * 1024;
/// Limits a request's HTTP/2 headers. It is well above the token limit, so that a token that is too long gets an error
/// that says so.
pub(super) const MAX_HEADER_BYTES: u32 = 2 * MAX_TOKEN_BYTES as u32;
const PEER_SERVICE: &str = "/annulus.v1.Peer/";

/// Identifies the sender of a request.
pub(super) fn authenticate<B>(
    authority: &Arc<Authority>,
    connection: &Connection,
    request: &Request<B>,
) -> Caller {
    authority.caller(connection, request.headers().get(AUTHORIZATION).map(HeaderValue::as_bytes))
}

/// Wraps all gRPC services of one port.
#[derive(Clone)]
pub(super) struct Guard<S> {
    pub(super) services: S,
    pub(super) authority: Arc<Authority>,
    pub(super) port: Port,
    pub(super) plain_text: Arc<PlainTextClients>,
}

impl<S> Guard<S> {
    fn admit<B>(&self, request: &mut Request<B>) -> Result<(), Status> {
        let info = request.extensions_mut().remove::<ConnectionInfo>();
        let ConnectionInfo { connection, replies } = info.expect("tonic adds the connection info");
        if self.port == Port::Client {
            self.plain_text.record(&connection, request);
        }
        let caller = authenticate(&self.authority, &connection, request);
        let path = request.uri().path();
        // The client port has no `Peer` service, and its "unimplemented" tells a node that it has the wrong port.
        if !(matches!(self.port, Port::Client) && path.starts_with(PEER_SERVICE)) {
            caller.check_method(path).map_err(|error| {
                let status = standard_status_of(&error);
                let details = status.details().to_vec().into();
                Status::with_details(status.code(), caller.explain(path, &error), details)
            })?;
        }
        if THROTTLED.iter().any(|service| path.starts_with(service)) {
            caller.throttle(path, 1).map_err(|error| standard_status_of(&error))?;
        }
        // A call that waits for its message must not keep a large token in memory.
        request.headers_mut().remove(AUTHORIZATION);
        request.extensions_mut().insert(caller);
        request.extensions_mut().insert(replies);
        Ok(())
    }
}

impl<S: Service<Request<Body>, Response = Response<Body>>> Service<Request<Body>> for Guard<S> {
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = Either<S::Future, Ready<Result<Response<Body>, S::Error>>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.services.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        if requirement(request.uri().path()) == Some(Requirement::Public) {
            request = request.map(|body| Body::new(Limited::new(body, MAX_PUBLIC_REQUEST_BYTES)));
        }
        match self.admit(&mut request) {
            Ok(()) => Either::Left(self.services.call(request)),
            Err(status) => Either::Right(ready(Ok(status.into_http()))),
        }
    }
}
