//! Finds a zone whose loss would stop the manager needlessly. Pure.
//!
//! Invariant: the manager moves its votes by the same function that the finding uses, so the two agree.

use std::collections::BTreeMap;

use annulus_proto::v1;

/// The zone that holds at least half of the `voters`, if the nodes with the manager role among `nodes` could be chosen
/// so that no zone does. Both lists may include nodes without a zone, which never count.
#[must_use]
pub fn crowded_zone<'a>(voters: &[u32], nodes: &[&'a v1::NodeInfo]) -> Option<&'a str> {
    // Each zone has its number of voters, and of nodes that could vote.
    let mut zones: BTreeMap<&str, (usize, usize)> = BTreeMap::new();
    for info in nodes.iter().copied().filter(|info| info.manager && !info.zone.is_empty()) {
        let (voting, all) = zones.entry(info.zone.as_str()).or_default();
        *voting += usize::from(voters.contains(&info.id));
        *all += 1;
    }
    let minority = voters.len().saturating_sub(1) / 2;
    let room: usize = zones.values().map(|(_, all)| minority.min(*all)).sum();
    let (zone, _) = zones.into_iter().find(|(_, (voting, _))| *voting > minority)?;
    (room >= voters.len()).then_some(zone)
}
