//! A node's checks that it gives up no other node that is still serving (H8 e). They protect callers that make no such
//! check themselves. [`annulus_client::lost_nodes`] has the rules.

use std::sync::Arc;
use std::time::Duration;

use annulus_client::Client;
use annulus_client::lost_nodes::{Action, PROBE_TIMEOUT, RunningNodes, addresses_of, down_nodes};
use annulus_proto::v1;
use annulus_runtime::Env;
use annulus_shard_manager::Manager;
use annulus_types::{Error, RoutingTable};

use crate::local::Local;

const PROBE_INTERVAL: Duration = Duration::from_millis(500);

/// Runs a recovery request on the manager's leader, within `limit`, unless it would remove a node that is serving.
pub(crate) async fn recover(
    env: &Env,
    manager: &Arc<Manager>,
    request: v1::RecoverRequest,
    limit: Duration,
) -> Result<v1::RecoverReply, Error> {
    let dry_run = v1::RecoverRequest { dry_run: true, ..request.clone() };
    let preview = Box::pin(manager.recover(dry_run)).await?;
    if request.dry_run && preview.running {
        // The caller is following the progress.
        return Ok(preview);
    }
    let state = manager.state()?;
    let running = probe(env, &state, &request.lost, limit).await;
    // A node may have gone down during the probe, so the manager is asked after it.
    let overview = Box::pin(manager.overview()).await?;
    running.check(Action::Recovery, &down_nodes(&overview, &request.lost))?;
    Box::pin(manager.recover(request)).await
}

/// Asks the `lost` nodes for their status. It takes at most half of `limit`, which is the time for the whole request.
pub(crate) async fn probe(
    env: &Env,
    state: &v1::ManagerState,
    lost: &[u32],
    limit: Duration,
) -> RunningNodes {
    let members = state.nodes.iter().filter(|node| node.state() != v1::NodeState::Removed);
    let addresses = addresses_of(members.flat_map(|node| &node.info), lost);
    let builder = Client::builder().env(env.clone());
    RunningNodes::probe(&builder, &state.cluster_id, addresses, PROBE_TIMEOUT.min(limit / 2)).await
}

/// Waits while a node with this node's id is serving at another address, because joining would discard its data.
pub(crate) async fn wait_for_predecessor(
    local: &Local,
    table: &RoutingTable,
    on_wait: impl Fn(&str),
) {
    let own = &local.info;
    let Some(predecessor) = table.node(own.id).filter(|known| known.addr != own.addr) else {
        return;
    };
    let builder = Client::builder().env(local.env.clone());
    let mut is_logged = false;
    loop {
        local.env.network.look_up(&predecessor.addr).await;
        let addresses = [predecessor.addr.clone()].into();
        let running =
            RunningNodes::probe(&builder, &table.cluster.0, addresses, PROBE_TIMEOUT).await;
        let Some(reason) = running.objection(Action::Replacement, &[own.id.0]) else { return };
        if !is_logged {
            on_wait(&reason);
            tracing::warn!(reason, "waiting to join, because another node has this id");
            is_logged = true;
        }
        tokio::time::sleep(PROBE_INTERVAL).await;
    }
}
