//! The ring of virtual nodes, which gives every token a preference order over the nodes.
//!
//! A node of weight `w` (in hundredths) has `(64 w + 50) / 100` points on the ring, at least one. They are the hashes
//! of `server{id}-{i}`. The *walk* from a token visits the points at or after it, wraps around at the end of the token
//! space, and yields each node at its first point. Points with equal tokens are ordered by node id.
//!
//! A node's points depend only on its own id and weight. Adding or removing a node therefore never reorders the others
//! in a walk, and a node that gains weight keeps its existing points. Balancing (see `quota`) and zones are handled
//! elsewhere.

use std::collections::BTreeSet;

use annulus_types::token::hash;
use annulus_types::{NodeId, Token};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RingNode {
    pub id: NodeId,
    /// The weight in hundredths. Memory use grows with it, so callers must bound it, as `place` does.
    pub weight: u32,
}

/// A virtual node. Points are ordered by token, then by node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Point {
    pub token: Token,
    pub node: NodeId,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ring {
    /// The virtual nodes, sorted by token and then by node id.
    points: Vec<Point>,
    /// The number of distinct nodes on the ring.
    nodes: usize,
}

impl Ring {
    /// Builds the ring. Node ids must be distinct; their order does not matter.
    #[must_use]
    pub fn new(nodes: &[RingNode]) -> Self {
        let mut points: Vec<Point> = nodes
            .iter()
            .flat_map(|node| {
                let RingNode { id, weight } = *node;
                (0..virtual_nodes(weight)).map(move |i| {
                    let token = Token(hash(format!("server{id}-{i}").as_bytes()));
                    Point { token, node: id }
                })
            })
            .collect();
        points.sort_unstable();
        let distinct: BTreeSet<NodeId> = nodes.iter().map(|node| node.id).collect();
        Self { points, nodes: distinct.len() }
    }

    /// The virtual nodes in ring order.
    #[must_use]
    pub fn points(&self) -> &[Point] {
        &self.points
    }

    /// Lazily yields every node once, in ring order starting at `token`.
    pub fn walk(&self, token: Token) -> impl Iterator<Item = NodeId> {
        let first = self.points.partition_point(|point| point.token < token);
        let (before, from) = self.points.split_at(first);
        let mut visited = BTreeSet::new();
        from.iter()
            .chain(before)
            .filter_map(move |point| visited.insert(point.node).then_some(point.node))
            .take(self.nodes)
    }

    /// The first node at or after `token` on the ring, or `None` if the ring is empty.
    #[must_use]
    pub fn owner(&self, token: Token) -> Option<NodeId> {
        self.walk(token).next()
    }
}

/// The number of virtual nodes for a weight: 64 for weight 100, rounded to the nearest integer, and at least one.
#[must_use]
pub fn virtual_nodes(weight: u32) -> u64 {
    ((64 * u64::from(weight) + 50) / 100).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ring(nodes: &[(u32, u32)]) -> Ring {
        let nodes: Vec<RingNode> =
            nodes.iter().map(|&(id, weight)| RingNode { id: NodeId(id), weight }).collect();
        Ring::new(&nodes)
    }

    #[test]
    fn virtual_node_count_is_proportional_to_weight_and_never_zero() {
        for (weight, points) in [(0, 1), (1, 1), (2, 1), (3, 2), (50, 32), (100, 64), (1000, 640)] {
            assert_eq!(ring(&[(1, weight)]).points().len(), points, "weight {weight}");
        }
    }

    #[test]
    fn empty_ring_has_no_owner() {
        let ring = ring(&[]);
        assert_eq!(ring.owner(Token(7)), None);
        assert_eq!(ring.walk(Token(7)).count(), 0);
    }

    #[test]
    fn virtual_nodes_with_equal_tokens_are_ordered_by_node_id() {
        // server29-57 and server1207-31 hash to the same token.
        let shared = Token(4_043_565_046);
        for nodes in [[(29, 100), (1207, 100)], [(1207, 100), (29, 100)]] {
            let ring = ring(&nodes);
            let there = ring.points().iter().filter(|point| point.token == shared);
            assert_eq!(there.map(|point| point.node.0).collect::<Vec<_>>(), [29, 1207]);
            assert_eq!(ring.owner(shared), Some(NodeId(29)));
        }
    }

    #[test]
    fn node_keeps_its_virtual_nodes_when_its_weight_grows() {
        let (light, heavy) = (ring(&[(3, 70)]), ring(&[(3, 100)]));
        assert!(light.points().iter().all(|point| heavy.points().contains(point)));
    }
}
