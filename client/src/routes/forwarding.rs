//! Chooses the endpoint of a [forwarding](crate::Builder::forwarding) client: the same one until it fails, and then
//! the next.

use annulus_types::{ErrorKind, MayHaveApplied, NodeId, Token};

use super::{RouteCache, Target};
use crate::retry::Failure;

impl RouteCache {
    pub(crate) fn with_forwarding(self, is_forwarding: bool) -> Self {
        Self { current_endpoint: is_forwarding.then_some(0), ..self }
    }

    pub(crate) fn is_forwarding(&self) -> bool {
        self.current_endpoint.is_some()
    }

    /// The endpoints, starting at the current one.
    pub(crate) fn endpoints_in_turn(&self) -> impl Iterator<Item = &String> {
        let (before, from) = self.endpoints.split_at(self.current_endpoint.unwrap_or(0));
        from.iter().chain(before)
    }

    /// The current endpoint as a target. The table is needed only for the shard, because each shard has its own writer.
    pub(super) fn endpoint_target(&self, token: Token) -> Option<Target> {
        let (table, addr) = (self.table.as_ref()?, self.endpoints_in_turn().next()?.clone());
        let shard = table.shard_of(token)?;
        let (group, term) = (shard.group, self.term(shard.group));
        // The node is the same for all keys, so a multi-get is one request. It is 0 if the address is not advertised.
        let node = table.nodes.iter().find(|node| node.addr == addr).map_or(NodeId(0), |it| it.id);
        Some(Target { shard: shard.id, group, node, addr, is_detour: true, term })
    }

    /// Returns whether another endpoint may do better after `failure`. If so, moves on from `addr`, only once for all
    /// calls that failed there.
    pub(crate) fn endpoint_failed(&mut self, addr: &str, failure: &Failure) -> bool {
        let Some(current) = &mut self.current_endpoint else { return false };
        let is_transient = match failure {
            Failure::Reported(error) => {
                error.is_retryable()
                    || error.may_have_applied == MayHaveApplied::Unknown
                    || matches!(
                        error.kind,
                        ErrorKind::DeadlineExceeded { .. } | ErrorKind::TooStale { .. }
                    )
            }
            _ => true,
        };
        if is_transient && self.endpoints[*current] == addr {
            *current = (*current + 1) % self.endpoints.len();
        }
        is_transient
    }
}
