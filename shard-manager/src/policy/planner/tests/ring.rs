//! The ring's part in a plan: it chooses among the tables that need the fewest copies.

use annulus_types::token::slice_bounds;
use annulus_types::{NodeId, Token};

use super::{equal_nodes, group, members, ring_of_nodes};
use crate::policy::planner::cluster::Cluster;
use crate::policy::planner::{PlanGroup, PlanNode, Rules, plan};

const ONE_COPY: Rules = Rules { replication: 1, lanes: 1 };

/// A token whose walk starts with the nodes `first`.
fn token(nodes: &[PlanNode], first: &[u32]) -> Token {
    let ring = ring_of_nodes(nodes);
    let fits = |token: &Token| ring.walk(*token).zip(first).all(|(node, id)| node.0 == *id);
    ring.points().iter().map(|point| point.token).find(fits).unwrap()
}

#[test]
fn ring_cost_is_the_mean_position_capped_at_three() {
    let nodes = equal_nodes(5);
    let tokens = vec![token(&nodes, &[1, 2, 3]), token(&nodes, &[2, 4, 1])];
    let groups = [PlanGroup { tokens, ..group(1, &[5], 10) }];
    let cluster = Cluster::new(&nodes, &groups, &ONE_COPY);
    let costs = [0, 1, 2, 3, 4].map(|at| cluster.replica_cost(&cluster.groups[0], at).ring);
    assert_eq!(costs, [1_000, 500, 2_500, 2_000, 3_000]);
}

#[test]
fn new_node_takes_the_group_that_it_owns_on_the_ring_instead_of_the_smallest() {
    let nodes = equal_nodes(2);
    let mut groups = [group(1, &[1], 10), group(2, &[1], 900)];
    assert_eq!(plan(&nodes, &groups, &ONE_COPY).bytes(), 10);
    groups[0].tokens = vec![token(&nodes, &[1])];
    groups[1].tokens = vec![token(&nodes, &[2])];
    assert_eq!(plan(&nodes, &groups, &ONE_COPY).bytes(), 900);
}

#[test]
fn balanced_table_does_not_move_to_follow_the_ring() {
    let nodes = equal_nodes(2);
    let groups = [
        PlanGroup { tokens: vec![token(&nodes, &[2])], ..group(1, &[1], 0) },
        PlanGroup { tokens: vec![token(&nodes, &[1])], ..group(2, &[2], 0) },
    ];
    assert!(plan(&nodes, &groups, &ONE_COPY).is_empty());
}

#[test]
fn after_single_joins_most_shards_have_a_copy_on_their_ring_owner() {
    let first_token = |slice: u32| slice_bounds(slice, 64).0;
    let owned_after_joins = |follows_ring: bool| {
        let mut groups: Vec<PlanGroup> = (0..64)
            .map(|slice| PlanGroup {
                tokens: follows_ring.then(|| first_token(slice)).into_iter().collect(),
                lane: slice,
                ..group(u64::from(slice) + 1, &[1, 2, 3], 10)
            })
            .collect();
        for nodes in (4..=10).map(equal_nodes) {
            groups = plan(&nodes, &groups, &Rules { replication: 3, lanes: 1 }).apply(&groups);
        }
        let ring = ring_of_nodes(&equal_nodes(10));
        let owners = (0..64).map(|slice| ring.owner(first_token(slice)).unwrap());
        let holds = |(group, owner): &(&PlanGroup, NodeId)| members(group).contains(owner);
        groups.iter().zip(owners).filter(holds).count()
    };
    let (with_ring, without) = (owned_after_joins(true), owned_after_joins(false));
    assert!(with_ring >= 56 && without <= 32, "{with_ring} and {without} of 64");
}
