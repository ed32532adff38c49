//! Calls the `Backup` service of other nodes.
//!
//! Connections are kept, so that a hold does not wait for one. A connection that fails is dropped, and the next call
//! resolves the node's address again.

use std::collections::BTreeMap;

use annulus_proto::convert::error_of;
use annulus_proto::v1::backup_client::BackupClient;
use annulus_types::{Error, ErrorKind, NodeId};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

use super::late;

/// Connects to a node, or returns `None` if it is unreachable. The caller applies a timeout.
pub type Dial = Box<dyn Fn(NodeId) -> BoxFuture<'static, Option<Channel>> + Send + Sync>;

pub(super) type Client = BackupClient<Channel>;

pub(super) struct Peers {
    dial: Dial,
    channels: Mutex<BTreeMap<NodeId, Channel>>,
}

impl Peers {
    pub(super) fn new(dial: Dial) -> Self {
        Self { dial, channels: Mutex::default() }
    }

    /// Sends one request. Fails with `Unimplemented` if the node's release has no backups.
    pub(super) async fn call<Q, R, F: Future<Output = Result<Response<R>, Status>>>(
        &self,
        node: NodeId,
        message: Q,
        deadline: Instant,
        send: impl FnOnce(Client, Request<Q>) -> F,
    ) -> Result<R, Error> {
        let call = async {
            let channel = self.channel(node).await.ok_or_else(|| Status::unavailable(""))?;
            let mut request = Request::new(message);
            request.set_timeout(deadline.saturating_duration_since(Instant::now()));
            send(BackupClient::new(channel), request).await
        };
        let unreachable = || Error::not_ready("the node is unreachable");
        let error = match timeout_at(deadline, call).await {
            Ok(Ok(reply)) => return Ok(reply.into_inner()),
            Ok(Err(status)) if !status.details().is_empty() => match error_of(&status) {
                // The address now leads to another node.
                Error {
                    kind: ErrorKind::StaleRoute { .. } | ErrorKind::WrongCluster { .. },
                    ..
                } => unreachable(),
                error => return Err(error),
            },
            Ok(Err(status)) if status.code() == Code::Unimplemented => {
                Error::refused(ErrorKind::Unimplemented)
            }
            Ok(Err(_)) if Instant::now() < deadline => unreachable(),
            Ok(Err(_)) | Err(_) => late(node),
        };
        self.channels.lock().remove(&node);
        Err(error)
    }

    async fn channel(&self, node: NodeId) -> Option<Channel> {
        let known = self.channels.lock().get(&node).cloned();
        if known.is_some() {
            return known;
        }
        let channel = (self.dial)(node).await?;
        self.channels.lock().insert(node, channel.clone());
        Some(channel)
    }
}
