//! The graph of dependencies between operations, and its cycles.
//!
//! Operation n is node n. Real-time order would need an edge for almost every pair of operations, so each completion is
//! a further node in one chain, and each operation depends on the last completion before its invocation.

use std::collections::BTreeSet;
use std::fmt;

use petgraph::algo::{astar, kosaraju_scc};
use petgraph::graph::{DiGraph, EdgeReference, NodeIndex};
use petgraph::visit::{EdgeRef as _, NodeFiltered};

/// Why one operation must precede another, with the key that they share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Edge {
    WriteWrite(u64),
    WriteRead(u64),
    ReadWrite(u64),
    RealTime,
}

impl fmt::Display for Edge {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::WriteWrite(key) => write!(f, "ww on key {key}"),
            Self::WriteRead(key) => write!(f, "wr on key {key}"),
            Self::ReadWrite(key) => write!(f, "rw on key {key}"),
            Self::RealTime => f.write_str("real time"),
        }
    }
}

pub(crate) struct Dependencies {
    graph: DiGraph<(), Edge>,
    operations: usize,
}

impl Dependencies {
    /// Creates the graph of operations with these times of invocation and acknowledgement, in invocation order.
    pub(crate) fn in_real_time(times_us: &[(u64, Option<u64>)]) -> Self {
        let (mut graph, mut events) = (DiGraph::new(), Vec::new());
        for (invoked_us, completed_us) in times_us {
            let operation = graph.add_node(());
            events.push((*invoked_us, false, operation));
            events.extend(completed_us.map(|at_us| (at_us, true, operation)));
        }
        events.sort_unstable();
        let mut latest = graph.add_node(());
        for (_, is_completion, operation) in events {
            if is_completion {
                let previous = std::mem::replace(&mut latest, graph.add_node(()));
                graph.add_edge(previous, latest, Edge::RealTime);
                graph.add_edge(operation, latest, Edge::RealTime);
            } else {
                graph.add_edge(latest, operation, Edge::RealTime);
            }
        }
        Self { graph, operations: times_us.len() }
    }

    /// Records that an operation precedes another one.
    pub(crate) fn add(&mut self, first: usize, second: usize, edge: Edge) {
        self.graph.add_edge(NodeIndex::new(first), NodeIndex::new(second), edge);
    }

    /// Returns a short cycle of each strongly connected component, as operations with their edges to the next.
    pub(crate) fn cycles(&self) -> impl Iterator<Item = Vec<(usize, Edge)>> {
        // Unlike Tarjan's algorithm, this one does not recurse, so a long history cannot overflow the stack.
        let components = kosaraju_scc(&self.graph).into_iter().rev().filter(|it| it.len() > 1);
        components
            .map(|it| self.cycle_in(&BTreeSet::from_iter(it)).expect("a component has a cycle"))
    }

    fn cycle_in(&self, component: &BTreeSet<NodeIndex>) -> Option<Vec<(usize, Edge)>> {
        let is_operation = |node: NodeIndex| node.index() < self.operations;
        // Every cycle has an edge to an operation that was invoked earlier. The shortest way back closes it.
        let mut edges = component.iter().flat_map(|node| self.graph.edges(*node));
        let back =
            edges.find(|it| it.target() < it.source() && component.contains(&it.target()))?;
        let inside = NodeFiltered::from_fn(&self.graph, |node| component.contains(&node));
        // Of two equally short paths, the one without real time shows the stronger anomaly.
        let cost = |edge: EdgeReference<Edge>| match edge.weight() {
            Edge::RealTime => 3 * usize::from(is_operation(edge.source())),
            _ => 2,
        };
        let (_, mut path) = astar(&inside, back.target(), |it| it == back.source(), cost, |_| 0)?;
        path.push(back.target());
        let steps = path.windows(2).filter(|pair| is_operation(pair[0]));
        steps
            .map(|it| Some((it[0].index(), self.graph[self.graph.find_edge(it[0], it[1])?])))
            .collect()
    }
}
