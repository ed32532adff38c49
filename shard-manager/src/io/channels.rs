//! The manager's cached connections to the nodes.

use std::collections::BTreeMap;
use std::time::Duration;

use annulus_proto::v1::peer_client::PeerClient;
use annulus_raft::Host;
use annulus_runtime::Env;
use annulus_types::limits::DECODE_BYTES;
use annulus_types::{Error, NodeId};
use parking_lot::Mutex;
use tonic::transport::Channel;

/// The connect timeout, unless twice `timing.lease` is longer.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// One connection per node, with the address that it was made to.
#[derive(Default)]
pub(crate) struct Channels(Mutex<BTreeMap<NodeId, (String, Channel)>>);

impl Channels {
    pub(crate) async fn client(
        &self,
        env: &Env,
        host: &Host,
        node: u32,
    ) -> Result<PeerClient<Channel>, Error> {
        let id = NodeId(node);
        let Some(info) = host.address_book().find(id) else {
            return Err(Error::not_ready(format!("the address of node {node} is unknown")));
        };
        let addr = info.peer_addr;
        let known = self.0.lock().get(&id).cloned();
        let channel = match known {
            Some((at, channel)) if at == addr => channel,
            _ => {
                let connecting = annulus_peers::channel(env, &addr);
                // Connecting with TLS takes three round trips, each of up to half a lease.
                let limit = CONNECT_TIMEOUT.max(host.options().own.timing.lease * 2);
                let channel = match tokio::time::timeout(limit, connecting).await {
                    Ok(Ok(channel)) => channel,
                    Ok(Err(_)) | Err(_) => {
                        return Err(Error::not_ready(format!("no node answers at {addr}")));
                    }
                };
                self.0.lock().insert(id, (addr, channel.clone()));
                channel
            }
        };
        Ok(PeerClient::new(channel)
            .max_encoding_message_size(DECODE_BYTES)
            .max_decoding_message_size(DECODE_BYTES))
    }

    /// Drops the cached connection, so that the next call reconnects.
    pub(crate) fn disconnect(&self, node: u32) {
        self.0.lock().remove(&NodeId(node));
    }
}
