//! A min-cost flow solver, used to assign replicas and preferred leaders.
//!
//! Units enter at any vertex and leave at the single sink. Each edge has a capacity and a cost per unit. The solver
//! uses successive shortest paths: each unit takes the cheapest residual path, which may reroute earlier units.
//! Potentials keep the reduced costs non-negative, so each search is Dijkstra's algorithm and can stop at the sink.
//!
//! Invariants, provided that no edge is given a negative cost: after every push the flow has minimum cost, and no
//! residual edge has a negative reduced cost. The result is deterministic: ties go to the vertex created first, then
//! the edge created first.
//!
//! A push that finds no path returns `false` and changes nothing.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::ops::{Add, Neg, Sub};

/// A cost, compared lexicographically. The fields follow the priority of the placement rules.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Cost {
    /// Replicas or preferred leaderships above a node's quota (placement rule 3).
    pub over: i64,
    /// Bytes copied over the network (rule 4).
    pub bytes: i128,
    /// The number of replicas copied or preferred leaders changed. This keeps empty groups from moving needlessly.
    pub moves: i64,
    /// The sum of the chosen nodes' positions in their groups' preference orders on the hash ring (placement rule 5).
    pub walk: i64,
}

impl Add for Cost {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            over: self.over + other.over,
            bytes: self.bytes + other.bytes,
            moves: self.moves + other.moves,
            walk: self.walk + other.walk,
        }
    }
}

impl Neg for Cost {
    type Output = Self;

    fn neg(self) -> Self {
        Self { over: -self.over, bytes: -self.bytes, moves: -self.moves, walk: -self.walk }
    }
}

impl Sub for Cost {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        self + -other
    }
}

/// The vertex at which all units leave.
pub(super) const SINK: usize = 0;
pub(super) const UNLIMITED: u64 = u32::MAX as u64;

/// One direction of an edge. Its reverse is at `index ^ 1`, with this edge's flow as capacity and the negated cost.
#[derive(Clone, Copy, Debug)]
struct Edge {
    to: usize,
    capacity: u64,
    cost: Cost,
}

/// The search state of a reached vertex.
#[derive(Clone, Copy, Debug)]
struct Label {
    /// The reduced cost of the cheapest path found so far.
    cost: Cost,
    /// The last edge of that path. Unused at the start vertex.
    via: usize,
    /// Whether the cost is final.
    settled: bool,
}

#[derive(Debug)]
pub(super) struct Network {
    edges: Vec<Edge>,
    /// The outgoing edges of each vertex.
    out: Vec<Vec<usize>>,
    potential: Vec<Cost>,
    /// Each vertex's label from the last search.
    labels: Vec<Option<Label>>,
    /// The vertices that have a label.
    reached: Vec<usize>,
}

impl Network {
    /// Creates a flow network that contains only the sink.
    pub(super) fn new() -> Self {
        let mut network = Self {
            edges: Vec::new(),
            out: Vec::new(),
            potential: Vec::new(),
            labels: Vec::new(),
            reached: Vec::new(),
        };
        network.node();
        network
    }

    /// Adds a vertex.
    pub(super) fn node(&mut self) -> usize {
        self.out.push(Vec::new());
        self.potential.push(Cost::default());
        self.labels.push(None);
        self.out.len() - 1
    }

    /// Adds an edge with capacity `capacity` and a non-negative cost per unit.
    pub(super) fn edge(&mut self, from: usize, to: usize, capacity: u64, cost: Cost) -> usize {
        debug_assert!(cost >= Cost::default(), "negative edge cost: {cost:?}");
        let edge = self.edges.len();
        self.edges.push(Edge { to, capacity, cost });
        self.edges.push(Edge { to: from, capacity: 0, cost: -cost });
        self.out[from].push(edge);
        self.out[to].push(edge + 1);
        edge
    }

    pub(super) fn flow(&self, edge: usize) -> u64 {
        self.edges[edge ^ 1].capacity
    }

    pub(super) fn cost(&self, edge: usize) -> Cost {
        self.edges[edge].cost
    }

    /// Sends one unit from a vertex to the sink. Returns `false` if there is no path.
    pub(super) fn push(&mut self, from: usize) -> bool {
        self.search(from, Some(SINK));
        let Some(Label { cost: total, .. }) = self.labels[SINK] else { return false };
        for node in &self.reached {
            if let Some(Label { cost, settled: true, .. }) = self.labels[*node] {
                self.potential[*node] = self.potential[*node] + cost - total;
            }
        }
        let mut node = SINK;
        while node != from {
            let Some(Label { via, .. }) = self.labels[node] else { break };
            self.edges[via].capacity -= 1;
            self.edges[via ^ 1].capacity += 1;
            node = self.edges[via ^ 1].to;
        }
        true
    }

    /// The cost of the cheapest residual path to every vertex. It is negative where rerouting existing flow saves cost.
    pub(super) fn prices(&mut self, from: usize) -> Vec<Option<Cost>> {
        self.search(from, None);
        let start = self.potential[from];
        self.labels
            .iter()
            .zip(&self.potential)
            .map(|(label, potential)| label.map(|label| label.cost - start + *potential))
            .collect()
    }

    /// Runs Dijkstra's algorithm from `from`, stopping early at `until`.
    fn search(&mut self, from: usize, until: Option<usize>) {
        for node in self.reached.drain(..) {
            self.labels[node] = None;
        }
        let mut nearest = BinaryHeap::new();
        let start = Cost::default();
        self.labels[from] = Some(Label { cost: start, via: 0, settled: false });
        self.reached.push(from);
        nearest.push(Reverse((start, from)));
        while let Some(Reverse((cost, node))) = nearest.pop() {
            match &mut self.labels[node] {
                Some(label) if !label.settled => label.settled = true,
                _ => continue,
            }
            if until == Some(node) {
                return;
            }
            for via in &self.out[node] {
                let edge = self.edges[*via];
                if edge.capacity == 0 {
                    continue;
                }
                let cost = cost + edge.cost + self.potential[node] - self.potential[edge.to];
                match &self.labels[edge.to] {
                    Some(known) if known.settled || known.cost <= cost => continue,
                    Some(_) => {}
                    None => self.reached.push(edge.to),
                }
                self.labels[edge.to] = Some(Label { cost, via: *via, settled: false });
                nearest.push(Reverse((cost, edge.to)));
            }
        }
    }
}
