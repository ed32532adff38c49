//! Tests of the min-cost flow solver, including a comparison with brute force.

use proptest::collection::vec;
use proptest::prelude::*;

use crate::policy::planner::flow::{Cost, Network, SINK};

fn bytes(bytes: u64) -> Cost {
    Cost { bytes: bytes.into(), ..Cost::default() }
}

/// The minimum cost of assigning each row a distinct column, by brute force.
fn min_cost(rows: &[Vec<u64>], taken: &mut Vec<usize>) -> u64 {
    let Some((row, rest)) = rows.split_first() else { return 0 };
    let mut best = u64::MAX;
    for (column, cost) in row.iter().enumerate() {
        if !taken.contains(&column) {
            taken.push(column);
            best = best.min(cost + min_cost(rest, taken));
            taken.pop();
        }
    }
    best
}

/// Builds an assignment network. Returns it with the row vertices and the edges by row and column.
fn assignment(rows: &[Vec<u64>], columns: usize) -> (Network, Vec<usize>, Vec<Vec<usize>>) {
    let mut network = Network::new();
    let leaves: Vec<usize> = (0..columns)
        .map(|_| {
            let node = network.node();
            network.edge(node, SINK, 1, Cost::default());
            node
        })
        .collect();
    let (mut nodes, mut edges) = (Vec::new(), Vec::new());
    for row in rows {
        let node = network.node();
        nodes.push(node);
        let row = row.iter().zip(&leaves);
        edges.push(row.map(|(cost, leave)| network.edge(node, *leave, 1, bytes(*cost))).collect());
    }
    (network, nodes, edges)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn assignment_has_minimum_cost(rows in vec(vec(0u64..20, 5), 0..=5)) {
        let (mut network, nodes, edges) = assignment(&rows, 5);
        for node in nodes {
            prop_assert!(network.push(node));
        }
        let mut total = 0;
        for (row, edges) in rows.iter().zip(edges) {
            let taken = edges.iter().map(|edge| network.flow(*edge));
            prop_assert_eq!(taken.sum::<u64>(), 1);
            for (cost, edge) in row.iter().zip(edges) {
                total += network.flow(edge) * cost;
            }
        }
        prop_assert_eq!(total, min_cost(&rows, &mut Vec::new()));
    }
}

#[test]
fn pushing_a_unit_without_a_path_to_the_sink_changes_nothing() {
    let (mut network, nodes, edges) = assignment(&[vec![3], vec![1]], 1);
    assert!(network.push(nodes[0]));
    assert!(!network.push(nodes[1]));
    assert_eq!([network.flow(edges[0][0]), network.flow(edges[1][0])], [1, 0]);
    assert_eq!(network.cost(edges[0][0]), bytes(3));
}

#[test]
fn later_unit_of_flow_can_reroute_an_earlier_one() {
    let (mut network, nodes, edges) = assignment(&[vec![1, 2], vec![1, 9]], 2);
    assert!(network.push(nodes[0]));
    assert_eq!(network.flow(edges[0][0]), 1);
    assert!(network.push(nodes[1]));
    let flow = [edges[0][0], edges[0][1], edges[1][0], edges[1][1]];
    assert_eq!(flow.map(|edge| network.flow(edge)), [0, 1, 1, 0]);
}

#[test]
fn search_follows_the_most_expensive_edges_when_they_are_needed() {
    // A sum of products is smallest if the factors are in opposite order. Each push therefore shifts all earlier rows.
    let rows: Vec<Vec<u64>> =
        (1..=30).map(|row| (1..=30).map(|column| row * column).collect()).collect();
    let (mut network, nodes, edges) = assignment(&rows, 30);
    assert!(nodes.into_iter().all(|node| network.push(node)));
    for (row, edges) in edges.iter().enumerate() {
        assert_eq!(network.flow(edges[29 - row]), 1, "row {row}");
    }
}

#[test]
fn path_costs_account_for_rerouting_existing_flow() {
    let (mut network, nodes, _) = assignment(&[vec![1, 5], vec![4, 7]], 2);
    assert!(network.push(nodes[0]) && network.push(nodes[1]));
    // Rows 0 and 1 are in columns 0 and 1. The path from column 1 to row 0 undoes row 1's edge (cost 7), takes its edge
    // to column 0 (cost 4), and undoes row 0's edge (cost 1).
    let column = nodes[0] - 1;
    let prices = network.prices(column);
    let path_cost = prices[nodes[0]].map(|cost| cost.bytes);
    assert_eq!(path_cost, Some(-7 + 4 - 1));
}

#[test]
fn costs_compare_lexicographically() {
    let over = Cost { over: 1, ..Cost::default() };
    let copies = Cost { copies: 1, ..Cost::default() };
    let ring = Cost { ring: 1, ..Cost::default() };
    let rehomes = Cost { rehomes: 1, ..Cost::default() };
    let walk = Cost { walk: 1_000, ..Cost::default() };
    assert!(over > copies && copies > ring && ring > bytes(u64::MAX));
    assert!(bytes(1) > rehomes && rehomes > walk);
    assert_eq!(over + bytes(2) - over, bytes(2));
    assert_eq!(-bytes(2), Cost::default() - bytes(2));
}
