//! Measures a three-node Annulus cluster through one shared client, and with direct and forwarded unary gRPC calls.

use std::path::Path;
use std::sync::Arc;

use annulus_client::Client;
use annulus_harness::cluster::Cluster as Nodes;
use annulus_load::{Cluster, Meter, Space};
use annulus_types::limits::{DEFAULT_DEADLINE, MAX_DEADLINE};
use anyhow::Result;

use crate::round::{Round, Subject};
use crate::routes::Routes;
use crate::unary::Unary;

/// Three nodes with default settings, which run until they are dropped.
pub struct Annulus {
    client: Client,
    pub nodes: Nodes,
}

impl Annulus {
    /// Starts a cluster, and waits until every group has its preferred leader.
    pub async fn start(program: &Path) -> Result<Self> {
        let nodes = Nodes::start(program, 3, "bench").await?;
        let client = nodes.client().await?;
        Routes::to_leaders(&nodes, &client).await?;
        Ok(Self { client, nodes })
    }

    /// Returns a target with the longest deadline, so that one stall of the machine does not abort a preload.
    pub fn patient(&self) -> Cluster {
        Cluster { client: self.client.clone(), deadline: MAX_DEADLINE }
    }

    /// Measures the shared client as `subject`. The old build has no rows for unary calls.
    pub async fn measure(
        &self,
        subject: Subject,
        round: &mut Round<'_>,
        space: &Arc<Space>,
    ) -> Result<()> {
        let meter = meter(&self.nodes);
        let cluster = Cluster { client: self.client.clone(), deadline: DEFAULT_DEADLINE };
        round.measure_all(subject, &cluster, space, &meter).await?;
        if subject == Subject::AnnulusOld {
            return Ok(());
        }
        if round.args.includes(Subject::AnnulusUnary)
            || round.args.includes(Subject::AnnulusForwarded)
        {
            let routes = Routes::to_leaders(&self.nodes, &self.client).await?;
            let unary: Unary<true> = Unary::open(&routes).await?;
            round.measure_all(Subject::AnnulusUnary, &unary, space, &meter).await?;
            round.measure_all(Subject::AnnulusForwarded, &unary.forwarded(), space, &meter).await?;
        }
        Ok(())
    }
}

/// Returns a meter that reads the nodes' `/metrics` endpoints.
pub fn meter(nodes: &Nodes) -> Meter {
    Meter { pages: nodes.nodes().map(|node| nodes.http(node)).collect(), processes: Vec::new() }
}
