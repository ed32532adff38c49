//! The writes of one request message, which reach each group together and in order.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use annulus_raft::{Group, Proposal};
use annulus_types::{Error, Token};

use super::OpenCall;
use super::remote::HeldWrite;

#[derive(Default)]
pub(super) struct WriteBatch {
    pub(super) proposals: Vec<(Arc<Group>, Vec<Proposal>)>,
    /// The key hashes of rejected writes. Later writes with the same hash must not overtake them.
    pub(super) blocked: BTreeSet<Token>,
    /// The writes that wait for a lease check, by key hash.
    pub(super) held: BTreeMap<Token, Vec<HeldWrite<OpenCall>>>,
    /// How many more calls may start.
    pub(super) room: usize,
    /// Whether the stream's own limit ended the room, rather than the node's request memory.
    pub(super) is_stream_full: bool,
}

impl WriteBatch {
    pub(super) fn count_for(&self, group: &Group) -> usize {
        let found = self.proposals.iter().find(|(known, _)| known.id() == group.id());
        found.map_or(0, |(_, proposals)| proposals.len())
    }

    pub(super) fn check_order(&self, token: Option<Token>) -> Result<(), Error> {
        if token.is_some_and(|token| self.blocked.contains(&token)) {
            let reason = "an earlier write to this key in the same message was rejected";
            return Err(Error::not_ready(reason));
        }
        Ok(())
    }
}
