//! Measures a three-node Annulus cluster through one shared client, and with direct and forwarded unary gRPC calls.

use std::path::Path;

use annulus_benches::{Cluster, Meter, Workload};
use annulus_harness::cluster::Cluster as Nodes;
use annulus_types::limits::DEFAULT_DEADLINE;
use anyhow::Result;

use crate::bench::{Round, Subject};
use crate::routes::Routes;
use crate::unary::Unary;

pub async fn run(round: &mut Round<'_>, program: &Path) -> Result<()> {
    let nodes = Nodes::start(program, 3, "bench").await?;
    let meter = meter(&nodes);
    let client = nodes.client().await?;
    let routes = Routes::to_leaders(&nodes, &client).await?;
    let space = round.space();
    let cluster = Cluster { client: client.clone(), deadline: DEFAULT_DEADLINE };
    round.fill(&cluster, &space).await?;
    round.measure(Subject::Annulus, Workload::Put, &cluster, &space, &meter).await?;
    round.measure(Subject::Annulus, Workload::Get, &cluster, &space, &meter).await?;
    let unary: Unary<true> = Unary::open(&routes).await?;
    round.measure(Subject::AnnulusUnary, Workload::Put, &unary, &space, &meter).await?;
    round.measure(Subject::AnnulusUnary, Workload::Get, &unary, &space, &meter).await?;
    let forwarded = unary.forwarded();
    round.measure(Subject::AnnulusForwarded, Workload::Put, &forwarded, &space, &meter).await?;
    round.measure(Subject::AnnulusForwarded, Workload::Get, &forwarded, &space, &meter).await
}

/// Returns a meter that reads the nodes' `/metrics` endpoints.
pub fn meter(nodes: &Nodes) -> Meter {
    Meter { pages: nodes.nodes().map(|node| nodes.http(node)).collect(), processes: Vec::new() }
}
