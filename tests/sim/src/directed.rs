//! The steps that scripted runs share. A step that does not complete panics.

use std::sync::Arc;
use std::time::Duration;

use annulus_client::Client as Library;
use annulus_proto::v1;
use annulus_types::NodeId;
use tokio::time::{Instant, sleep};

use crate::routes::client_addr;
use crate::world::{Exit, World};
use crate::{idle, operator};

pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Repeats `problem` until it finds none. Panics with the last problem and the manager's decisions after a timeout.
pub(crate) async fn until_solved(world: &World, problem: impl AsyncFn() -> Option<String>) {
    let deadline = Instant::now() + TIMEOUT;
    while let Some(problem) = Box::pin(problem()).await {
        if Instant::now() >= deadline {
            let mut decisions = world.trace.lines();
            decisions.retain(|line| line.contains(" manager: "));
            panic!("{problem}\n{}", decisions.join("\n"));
        }
        sleep(POLL_INTERVAL).await;
    }
}

pub(crate) async fn settle(world: &World) {
    until_solved(world, async || idle::pending_splits_or_work(world).await).await;
}

pub(crate) async fn join_and_settle(world: &Arc<World>, nodes: &[u32]) {
    for node in nodes {
        operator::join(world, NodeId(*node)).await;
    }
    settle(world).await;
}

pub(crate) fn lose(world: &Arc<World>, nodes: &[u32]) {
    for node in nodes.iter().copied().map(NodeId) {
        world.machine(node).set_in_service(false);
        world.end_process(node, None, Exit::PowerCut);
    }
}

pub(crate) async fn adopt_at(world: &World, node: u32) {
    let survivor = [client_addr(NodeId(node))];
    until_solved(world, async || {
        let adopted = operator::request_adoption(world, &survivor[0], &survivor).await;
        adopted.err().map(|status| status.message().to_owned())
    })
    .await;
}

pub(crate) async fn recover(world: &World, library: &Library, lost: &[u32]) {
    let recover = async |dry_run| {
        let request = v1::RecoverRequest { lost: lost.to_vec(), dry_run, ..Default::default() };
        Box::pin(library.admin().recover(request)).await.map_err(|error| error.to_string())
    };
    until_solved(world, async || recover(false).await.err()).await;
    until_solved(world, async || match recover(true).await {
        Ok(reply) => reply.running.then_some(reply.waiting),
        Err(error) => Some(error),
    })
    .await;
}
