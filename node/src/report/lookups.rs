//! Slow name lookups, as diagnostics and readiness see them.

use annulus_proto::v1;
use annulus_runtime::names::{self, SlowLookup};
use annulus_types::RoutingTable;
use futures_util::future::join_all;

use crate::view::ClusterView;

const MAX_REPORTED: usize = 16;
/// A slow name server affects every name, so a few are enough to find it.
const PROBED_PEERS: usize = 3;

pub(super) fn report() -> Vec<v1::SlowLookup> {
    let slowest = names::slow_lookups().into_iter().take(MAX_REPORTED);
    let describe = |lookup: SlowLookup| v1::SlowLookup {
        name: lookup.name,
        took_ms: lookup.took.as_millis() as u64,
        is_resolved: lookup.is_resolved,
    };
    slowest.map(describe).collect()
}

/// Looks up the names of a few peers, and those that were slow. A node whose links are up makes no lookups otherwise,
/// so a slow name server would show only at the next restart.
pub(super) async fn probe(view: &ClusterView) {
    let mut peers = view.book.all();
    peers.retain(|peer| peer.id != view.local.info.id);
    let mut lookups = Vec::new();
    for (position, peer) in peers.iter().enumerate() {
        if position < PROBED_PEERS || names::slow_lookup_of(&peer.peer_addr).is_some() {
            lookups.push(view.local.env.network.look_up(&peer.peer_addr));
        }
    }
    join_all(lookups).await;
}

/// The slow lookups among the peer addresses of `table`.
pub(super) fn of_peers(table: &RoutingTable) -> Vec<SlowLookup> {
    table.nodes.iter().filter_map(|node| names::slow_lookup_of(&node.peer_addr)).collect()
}
