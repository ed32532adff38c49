//! Short group names for tables and messages: `home/lane`, such as `2/0`.
//!
//! A rebalance can rename a group, so JSON output keeps the ids.

use std::collections::BTreeMap;

use annulus_types::{GroupId, RoutingTable};

/// The name of the manager's group, which has no home.
pub const MANAGER: &str = "manager";

/// The names of the known groups. Other groups are shown by id.
#[derive(Clone, Debug, Default)]
pub struct GroupNames(BTreeMap<u64, String>);

impl GroupNames {
    #[must_use]
    pub fn of(table: &RoutingTable) -> Self {
        let mut names = Self::default();
        names.add_new(table);
        names
    }

    /// Adds the groups that have no name yet. The others keep their names.
    pub fn add_new(&mut self, table: &RoutingTable) {
        for group in &table.groups {
            self.0.entry(group.id.0).or_insert_with(|| format!("{}/{}", group.home, group.lane));
        }
    }

    /// The name of a known group.
    #[must_use]
    pub fn get(&self, id: u64) -> Option<String> {
        if id == GroupId::MANAGER.0 { Some(MANAGER.to_owned()) } else { self.0.get(&id).cloned() }
    }

    #[must_use]
    pub fn name(&self, id: u64) -> String {
        self.get(id).unwrap_or_else(|| id.to_string())
    }

    /// Replaces the id in each "group ID" of `text`. The manager's texts are replicated state and keep their ids.
    #[must_use]
    pub fn shorten(&self, text: &str) -> String {
        let mut parts = text.split("group ");
        let mut short = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            let (id, rest) = part.split_at(part.bytes().take_while(u8::is_ascii_digit).count());
            let name = id.parse().ok().and_then(|id: u64| self.0.get(&id));
            short.extend(["group ", name.map_or(id, String::as_str), rest]);
        }
        short
    }
}

#[cfg(test)]
mod tests {
    use annulus_types::{GroupRoute, NodeId};

    use super::*;

    fn table() -> RoutingTable {
        let group = |id, lane| GroupRoute {
            id: GroupId(id),
            home: NodeId(1),
            lane,
            members: Vec::new(),
            leader: None,
            term: 1,
            membership_index: 1,
        };
        RoutingTable { groups: vec![group(10, 0), group(11, 1)], ..RoutingTable::default() }
    }

    #[test]
    fn unknown_group_is_shown_by_id() {
        let names = GroupNames::of(&table());
        assert_eq!([0, 11, 12].map(|id| names.name(id)), ["manager", "1/1", "12"]);
    }

    #[test]
    fn only_the_ids_of_known_groups_are_replaced_in_text() {
        let names = GroupNames::of(&table());
        assert_eq!(
            names.shorten("group 10 gets node 11; group 110, group 0, a group of 10, group 11"),
            "group 1/0 gets node 11; group 110, group 0, a group of 10, group 1/1"
        );
    }
}
