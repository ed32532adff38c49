//! Group arguments: a group id, `home/lane` (the preferred leader, and the group's number on that node) or `manager`.

use std::fmt;
use std::str::FromStr;

use annulus_client::{Client, Error};
use annulus_text::names::MANAGER;
use annulus_types::{GroupId, RoutingTable};

use crate::errors::nothing_applied;

/// A group as the user names it. `home/lane` is unique at any time, but a rebalance can change it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GroupName {
    Id(u64),
    Lane { home: u32, lane: u32 },
}

impl GroupName {
    /// Resolves the name to a group id. Fails with `BadRequest` if no group has this name.
    pub fn id_in(self, table: &RoutingTable) -> Result<u64, Error> {
        let (home, lane) = match self {
            Self::Id(id) => return Ok(id),
            Self::Lane { home, lane } => (home, lane),
        };
        let found = table.groups.iter().find(|group| group.home.0 == home && group.lane == lane);
        found.map(|group| group.id.0).ok_or_else(|| {
            let why = format!("node {home} has no group in lane {lane}: see `kvctl groups`");
            Error::bad_request("group", why)
        })
    }
}

impl FromStr for GroupName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let name = match text.split_once('/') {
            None if text == MANAGER => Some(Self::Id(GroupId::MANAGER.0)),
            None => text.parse().ok().map(Self::Id),
            Some((home, lane)) => home
                .parse()
                .ok()
                .zip(lane.parse().ok())
                .map(|(home, lane)| Self::Lane { home, lane }),
        };
        name.ok_or_else(|| {
            "expected a group id, or home/lane as in 2/0: see `kvctl groups`".to_owned()
        })
    }
}

impl fmt::Display for GroupName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Id(id) => id.fmt(f),
            Self::Lane { home, lane } => write!(f, "{home}/{lane}"),
        }
    }
}

/// Resolves a group name to its id. Fetches the routing table only for a short name such as `2/0`.
pub async fn group_id(client: &Client, group: GroupName) -> Result<u64, Error> {
    match group {
        GroupName::Id(id) => Ok(id),
        GroupName::Lane { .. } => group.id_in(&*client.routes().await.map_err(nothing_applied)?),
    }
}

#[cfg(test)]
mod tests {
    use annulus_types::{GroupRoute, NodeId};

    use super::*;

    #[test]
    fn group_is_found_by_its_id_or_by_its_short_name() {
        let group = |id, home, lane| GroupRoute {
            id: GroupId(id),
            home: NodeId(home),
            lane,
            members: Vec::new(),
            leader: None,
            term: 1,
            membership_index: 1,
        };
        let groups = vec![group(70, 2, 0), group(71, 2, 1)];
        let table = RoutingTable { groups, ..RoutingTable::default() };
        let id = |text: &str| text.parse::<GroupName>().unwrap().id_in(&table);
        assert_eq!((id("2/1"), id("2/0"), id("5")), (Ok(71), Ok(70), Ok(5)));
        assert_eq!(id("manager"), Ok(0));
        assert!(id("3/0").unwrap_err().to_string().contains("node 3 has no group in lane 0"));
        for text in ["2/1", "71"] {
            assert_eq!(text.parse::<GroupName>().unwrap().to_string(), text);
        }
        for bad in ["", "/", "2/", "/1", "2/1/0", "a", "-1", "2-1"] {
            assert!(bad.parse::<GroupName>().is_err(), "{bad}");
        }
    }
}
