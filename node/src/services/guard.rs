//! Authenticates every request, and checks that the caller may use the method.
//!
//! The identity comes from the connection's certificate or the `authorization` header. No other header counts. The
//! guard does not see the message, so the services check its keys with the [`Caller`] in the request's extensions.

use std::future::{Ready, ready};
use std::sync::Arc;
use std::task::{Context, Poll};

use annulus_auth::{Authority, Caller, Connection, Requirement, requirement};
use annulus_proto::convert::standard_status_of;
use annulus_tls::Port;
use annulus_types::Error;
use futures_util::future::Either;
use http_body_util::Limited;
use hyper::header::{AUTHORIZATION, HeaderValue};
use hyper::{Request, Response};
use tonic::body::Body;
use tower::Service;

use super::incoming::ConnectionInfo;

/// The services whose calls count against the rate limit here. `Kv` and `Watch` count their calls themselves. Routes and
/// health checks are exempt, so that a throttled client does not take the node for dead.
const THROTTLED: [&str; 2] = ["/annulus.v1.Admin/", "/annulus.v1.Backup/"];
/// Limits the requests that need no credential, so that an anonymous caller cannot make the node buffer much.
const MAX_PUBLIC_REQUEST_BYTES: usize = 4 * 1024;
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
}

impl<S> Guard<S> {
    fn admit<B>(&self, request: &mut Request<B>) -> Result<(), Error> {
        let info = request.extensions_mut().remove::<ConnectionInfo>();
        let ConnectionInfo { connection, replies } = info.expect("tonic adds the connection info");
        let caller = authenticate(&self.authority, &connection, request);
        let path = request.uri().path();
        // The client port has no `Peer` service, and its "unimplemented" tells a node that it has the wrong port.
        if !(matches!(self.port, Port::Client) && path.starts_with(PEER_SERVICE)) {
            caller.check_method(path)?;
        }
        if THROTTLED.iter().any(|service| path.starts_with(service)) {
            caller.throttle(path, 1)?;
        }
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
            Err(error) => Either::Right(ready(Ok(standard_status_of(&error).into_http()))),
        }
    }
}
