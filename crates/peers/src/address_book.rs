//! The address book, which maps node ids to addresses. Addresses are kept out of Raft because they can change when a
//! node restarts.
//!
//! An address that a node reported itself since this process started (in a ping or a `Describe` reply) overrides the
//! routing table, including its copy on disk. A wrong address only costs a dropped link, because the first reply
//! identifies the remote node.
//!
//! If the data directory was copied from another cluster, its routing table points to that cluster's nodes, which have
//! the same ids. Such addresses can be [distrusted](AddressBook::distrust).

use std::collections::{BTreeMap, BTreeSet};

use annulus_types::{NodeId, NodeInfo};
use parking_lot::Mutex;

#[derive(Debug, Default)]
struct Entry {
    reported: Option<NodeInfo>,
    table: Option<NodeInfo>,
}

impl Entry {
    fn trusted(&self, distrusted: &BTreeSet<String>) -> Option<NodeInfo> {
        let table = self.table.as_ref().filter(|info| !distrusted.contains(&info.peer_addr));
        self.reported.as_ref().or(table).cloned()
    }
}

#[derive(Debug, Default)]
struct Entries {
    by_node: BTreeMap<NodeId, Entry>,
    /// Peer addresses to ignore in routing tables. They are used only if the node itself reports them.
    distrusted: BTreeSet<String>,
}

/// The known node addresses, shared by all links of a node.
#[derive(Debug, Default)]
pub struct AddressBook(Mutex<Entries>);

impl AddressBook {
    pub fn record_self_reported(&self, info: NodeInfo) {
        let id = info.id;
        self.0.lock().by_node.entry(id).or_default().reported = Some(info);
    }

    /// Ignores the peer addresses of `nodes` whenever they appear in a routing table.
    pub fn distrust(&self, nodes: &[NodeInfo]) {
        let addresses = nodes.iter().map(|info| info.peer_addr.clone());
        self.0.lock().distrusted.extend(addresses);
    }

    pub fn record_from_table(&self, nodes: &[NodeInfo]) {
        let mut book = self.0.lock();
        for info in nodes {
            book.by_node.entry(info.id).or_default().table = Some(info.clone());
        }
    }

    #[must_use]
    pub fn find(&self, node: NodeId) -> Option<NodeInfo> {
        let book = self.0.lock();
        book.by_node.get(&node)?.trusted(&book.distrusted)
    }

    /// Returns all known nodes, ordered by id.
    #[must_use]
    pub fn all(&self) -> Vec<NodeInfo> {
        let book = self.0.lock();
        book.by_node.values().filter_map(|page| page.trusted(&book.distrusted)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignored_routing_table_address_is_used_once_the_node_itself_reports_it() {
        let at = |id, addr: &str| NodeInfo {
            id: NodeId(id),
            peer_addr: addr.to_owned(),
            ..NodeInfo::default()
        };
        let book = AddressBook::default();
        book.distrust(&[at(1, "a:1"), at(2, "a:2")]);
        book.record_from_table(&[at(1, "a:1"), at(2, "b:2")]);
        assert_eq!(book.find(NodeId(1)), None);
        assert_eq!(book.all(), [at(2, "b:2")]);
        book.record_self_reported(at(1, "a:1"));
        assert_eq!(book.find(NodeId(1)), Some(at(1, "a:1")));
    }
}
