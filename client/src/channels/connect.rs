//! Creates a channel that holds exactly one connection.

use std::collections::BTreeMap;
use std::error::Error as StdError;
use std::future::{Ready, ready};
use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use annulus_proto::metadata::NODE_AGENT;
use annulus_runtime::names::unpinned;
use annulus_runtime::{Network, Stream};
use annulus_tls::{TLS_REQUIRED_HEADER, handshake_failure};
use annulus_types::limits::CLIENT_WINDOW_BYTES;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};
use tonic::transport::{Endpoint, Uri};
use tonic::{ConnectError, Status};
use tower_service::Service;

use super::traffic::{Metered, Traffic};
use super::{Bearer, Channel};

/// Half of the maximum deadline. After a slower connect, no call would have time for its own round trip.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval between extra connection attempts while the first is pending. TCP backs off too far to notice a recovered
/// network quickly.
pub(super) const REDIAL_INTERVAL: Duration = Duration::from_millis(1_500);

#[derive(Clone, Debug)]
pub(super) struct Dialer {
    pub(super) network: Arc<dyn Network>,
    pub(super) is_node: bool,
    pub(super) bearer: Bearer,
    /// Why TLS failed, for each address whose latest connection attempt failed because of it.
    pub(super) tls_failures: Arc<Mutex<BTreeMap<String, String>>>,
}

impl Dialer {
    pub(super) async fn connect(&self, addr: &str) -> Result<(Channel, Arc<Traffic>), Arc<str>> {
        match timeout(CONNECT_TIMEOUT, Box::pin(self.channel(addr))).await {
            Ok(made) => {
                let cause = made.as_ref().err().and_then(|error| handshake_failure(&**error));
                let (addr, mut failures) = (unpinned(addr), self.tls_failures.lock());
                match cause.map(ToString::to_string) {
                    Some(cause) if failures.get(addr) == Some(&cause) => {}
                    Some(cause) => {
                        // Watches and lock waiters retry without a deadline, so no error would show it.
                        tracing::warn!(addr, cause, "a TLS handshake failed");
                        failures.insert(addr.to_owned(), cause);
                    }
                    None => _ = failures.remove(addr),
                }
                made.map_err(|error| explain(&*error))
            }
            Err(_) => Err(format!("timed out after {} s", CONNECT_TIMEOUT.as_secs()).into()),
        }
    }

    async fn channel(
        &self,
        addr: &str,
    ) -> Result<(Channel, Arc<Traffic>), Box<dyn StdError + Send + Sync>> {
        // HTTP/2 adaptive flow control costs pings and gains nothing for messages of up to 1 MiB.
        let mut endpoint = Endpoint::from_shared(format!("http://{}", unpinned(addr)))?
            .http2_adaptive_window(false)
            .initial_stream_window_size(CLIENT_WINDOW_BYTES)
            .initial_connection_window_size(CLIENT_WINDOW_BYTES);
        if self.is_node {
            endpoint = endpoint.user_agent(NODE_AGENT)?;
        }
        let redial = async {
            sleep(REDIAL_INTERVAL).await;
            loop {
                if let Ok(dialed) = timeout(REDIAL_INTERVAL, self.network.connect(addr)).await {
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
        let channel = endpoint.connect_with_connector(OneConnection(Some(stream))).await?;
        Ok((Channel::new(channel, self.bearer.clone()), traffic))
    }
}

/// A connector that yields its stream once and then fails, so that the channel never reconnects.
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

/// Iterates over an error and its causes, outermost first.
fn chain<'a>(
    error: &'a (dyn StdError + 'static),
) -> impl Iterator<Item = &'a (dyn StdError + 'static)> {
    std::iter::successors(Some(error), |&error| error.source())
}

/// Formats an error with its causes, because tonic's own message is only "transport error".
fn explain(error: &(dyn StdError + 'static)) -> Arc<str> {
    chain(error).map(ToString::to_string).collect::<Vec<_>>().join(": ").into()
}

/// Whether [`OneConnection`] rejected the request before it was sent.
pub(super) fn was_not_sent(status: &Status) -> bool {
    chain(status).any(|cause| cause.is::<ConnectError>())
}

/// Whether a port that requires TLS turned a plain-text request away.
pub(super) fn needs_tls(status: &Status) -> bool {
    status.metadata().contains_key(TLS_REQUIRED_HEADER)
}
