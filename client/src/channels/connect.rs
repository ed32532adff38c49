//! Makes a channel that holds exactly one connection.

use std::error::Error as StdError;
use std::future::{Ready, ready};
use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use annulus_proto::metadata::NODE_AGENT;
use annulus_runtime::{Network, Stream};
use annulus_types::limits::CLIENT_WINDOW_BYTES;
use hyper_util::rt::TokioIo;
use tokio::time::{sleep, timeout};
use tonic::transport::{Channel, Endpoint, Uri};
use tonic::{ConnectError, Status};
use tower_service::Service;

use super::traffic::{Metered, Traffic};

/// Half of the longest deadline: after a slower connect, no call would have time for its own round trip.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// While the first dial is pending, a fresh one starts this often: TCP backs off too far to notice a healed network.
pub(super) const REDIAL: Duration = Duration::from_millis(1_500);

#[derive(Clone, Debug)]
pub(super) struct Dialer {
    pub(super) network: Arc<dyn Network>,
    pub(super) is_node: bool,
}

impl Dialer {
    pub(super) async fn connect(&self, addr: &str) -> Result<(Channel, Arc<Traffic>), Arc<str>> {
        match timeout(CONNECT_TIMEOUT, Box::pin(self.channel(addr))).await {
            Ok(made) => made.map_err(|error| explain(&*error)),
            Err(_) => Err(format!("no answer within {} s", CONNECT_TIMEOUT.as_secs()).into()),
        }
    }

    async fn channel(
        &self,
        addr: &str,
    ) -> Result<(Channel, Arc<Traffic>), Box<dyn StdError + Send + Sync>> {
        // A fixed window: the adaptive one costs pings and wins nothing for messages of 1 MiB at most.
        let mut endpoint = Endpoint::from_shared(format!("http://{addr}"))?
            .http2_adaptive_window(false)
            .initial_stream_window_size(CLIENT_WINDOW_BYTES)
            .initial_connection_window_size(CLIENT_WINDOW_BYTES);
        if self.is_node {
            endpoint = endpoint.user_agent(NODE_AGENT)?;
        }
        let redial = async {
            sleep(REDIAL).await;
            loop {
                if let Ok(dialed) = timeout(REDIAL, self.network.connect(addr)).await {
                    return dialed;
                }
            }
        };
        let stream = tokio::select! {
            biased;
            dialed = self.network.connect(addr) => dialed?,
            dialed = redial => dialed?,
        };
        let traffic = Arc::<Traffic>::default();
        let stream = Box::new(Metered(stream, Arc::clone(&traffic)));
        Ok((endpoint.connect_with_connector(OneConnection(Some(stream))).await?, traffic))
    }
}

/// Hands out one stream, once. A second request for one fails, so a channel never reconnects.
struct OneConnection(Option<Stream>);

impl Service<Uri> for OneConnection {
    type Response = TokioIo<Stream>;
    type Error = io::Error;
    type Future = Ready<io::Result<TokioIo<Stream>>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        ready(match self.0.take() {
            Some(stream) => Ok(TokioIo::new(stream)),
            None => Err(io::ErrorKind::NotConnected.into()),
        })
    }
}

/// An error and all that caused it, outermost first.
fn chain<'a>(
    error: &'a (dyn StdError + 'static),
) -> impl Iterator<Item = &'a (dyn StdError + 'static)> {
    std::iter::successors(Some(error), |&error| error.source())
}

/// The text of an error with its causes: tonic's own says no more than "transport error".
fn explain(error: &(dyn StdError + 'static)) -> Arc<str> {
    chain(error).map(ToString::to_string).collect::<Vec<_>>().join(": ").into()
}

/// Whether the request was refused by [`OneConnection`], before it left.
pub(super) fn never_left(status: &Status) -> bool {
    chain(status).any(|cause| cause.is::<ConnectError>())
}
