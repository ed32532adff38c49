//! The finding for a zone whose loss would stop the manager needlessly.

use annulus_proto::v1;
use annulus_ring::crowded_zone;

use crate::finding::Finding;
use crate::sample::Sample;

pub fn check(sample: &Sample) -> Option<Finding> {
    let voters = sample.status.manager.iter().filter(|member| !member.learner);
    let voters: Vec<u32> = voters.map(|member| member.node).collect();
    let responds = |info: &&v1::NodeInfo| sample.all_reported().any(|(id, _)| id == info.id);
    let nodes: Vec<&v1::NodeInfo> = sample.members().filter(responds).collect();
    let zone = crowded_zone(&voters, &nodes)?;
    let problem = format!("The manager loses its majority if the zone {zone:?} fails.");
    let action = "Once all nodes are upgraded and `kvctl upgrade finish` has run, the manager moves a vote to another \
        zone within about a minute. If this lasts, apply changed zones with `kvctl rebalance apply`, and check that \
        moves are not paused, that no voter is down, and that the other zones' nodes are not draining.";
    Some(Finding::new("zone-majority", None, problem, action))
}
