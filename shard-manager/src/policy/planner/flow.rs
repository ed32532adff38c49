//! A min-cost flow solver, used to assign replicas and preferred leaders.
//!
//! Units enter at any vertex and leave at the single sink. Each edge has a capacity and a cost per unit. The solver
//! uses successive shortest paths: each unit takes the cheapest residual path, which may reroute earlier units.
//! Potentials keep the reduced costs non-negative, so each search is Dijkstra's algorithm and can stop at the sink.
//!
//! Every group has an edge to every node, but few of these edges can be on a cheapest path. Each vertex therefore keeps
//! its residual edges sorted by cost, and a search follows the expensive ones only when it has got that far without
//! reaching the sink. A search that passes every group then takes a few edges per group instead of one per node.
//!
//! Invariants, provided that no edge is given a negative cost: after every push the flow has minimum cost, no residual
//! edge has a negative reduced cost, and no potential is positive. The result is deterministic: ties depend only on the
//! order in which vertices and edges were created.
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
    /// The number of replicas copied (rule 4). It outranks the ring, so no replica moves only to follow the ring.
    pub copies: i64,
    /// The sum of the members' ring costs (rule 5).
    pub ring: i64,
    /// Bytes copied over the network (rule 6).
    pub bytes: i128,
    /// The number of preferred leaders changed.
    pub rehomes: i64,
    /// The sum of the chosen nodes' positions in their groups' tie-breaking orders (rule 7).
    pub walk: i64,
}

impl Add for Cost {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            over: self.over + other.over,
            copies: self.copies + other.copies,
            ring: self.ring + other.ring,
            bytes: self.bytes + other.bytes,
            rehomes: self.rehomes + other.rehomes,
            walk: self.walk + other.walk,
        }
    }
}

impl Neg for Cost {
    type Output = Self;

    fn neg(self) -> Self {
        Self {
            over: -self.over,
            copies: -self.copies,
            ring: -self.ring,
            bytes: -self.bytes,
            rehomes: -self.rehomes,
            walk: -self.walk,
        }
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
/// How many edges of a vertex a search follows at first. Each later batch is twice as large as the previous one.
const FIRST_BATCH: usize = 4;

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
    /// The outgoing edges of each vertex that have capacity left, sorted by cost and then by index.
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
        self.update_out(edge);
        edge
    }

    /// Lists an edge in `out` if it has capacity left, and removes it otherwise.
    fn update_out(&mut self, edge: usize) {
        let Self { edges, out, .. } = self;
        let out = &mut out[edges[edge ^ 1].to];
        let key = |edge: &usize| (edges[*edge].cost, *edge);
        match (out.binary_search_by_key(&key(&edge), key), edges[edge].capacity) {
            (Ok(at), 0) => _ = out.remove(at),
            (Err(at), 1..) => out.insert(at, edge),
            _ => {}
        }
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
            self.update_out(via);
            self.update_out(via ^ 1);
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
        // An entry is a cost, a vertex, and the number of that vertex's edges that the search has followed.
        let mut nearest = BinaryHeap::new();
        let start = Cost::default();
        self.labels[from] = Some(Label { cost: start, via: 0, settled: false });
        self.reached.push(from);
        nearest.push(Reverse((start, from, 0)));
        while let Some(Reverse((_, node, followed))) = nearest.pop() {
            let base = match &mut self.labels[node] {
                Some(label) if !label.settled || followed > 0 => {
                    label.settled = true;
                    label.cost + self.potential[node]
                }
                _ => continue,
            };
            if until == Some(node) {
                return;
            }
            let end = 2 * followed + FIRST_BATCH;
            for via in self.out[node].iter().take(end).skip(followed) {
                let edge = &self.edges[*via];
                let cost = base + edge.cost - self.potential[edge.to];
                match &self.labels[edge.to] {
                    Some(known) if known.settled || known.cost <= cost => continue,
                    Some(_) => {}
                    None => self.reached.push(edge.to),
                }
                self.labels[edge.to] = Some(Label { cost, via: *via, settled: false });
                nearest.push(Reverse((cost, edge.to, 0)));
            }
            if let Some(next) = self.out[node].get(end) {
                // No potential is positive, so no path over a remaining edge costs less than this.
                nearest.push(Reverse((base + self.edges[*next].cost, node, end)));
            }
        }
    }
}
