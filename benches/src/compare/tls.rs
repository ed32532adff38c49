//! Measures the cost of TLS and access control for one pipelining client.
//!
//! A plain-text cluster and a secured one take turns. The secured one has mutual TLS between its nodes, and its client
//! has the token of a user whose role covers only the benchmark's prefix.

use std::sync::Arc;
use std::time::Duration;

use annulus_harness::cluster::{Cluster as Nodes, Layout};
use annulus_harness::secure::{ADMIN, Certificates, Operator, authority};
use annulus_load::{Cluster, Distribution, Meter, Plan, Report, Space, Workload, drive};
use annulus_runtime::Env;
use annulus_types::limits::MAX_DEADLINE;
use anyhow::{Result, ensure};

use crate::annulus::Annulus;
use crate::args::Tls;
use crate::host::Host;
use crate::preload::preload;
use crate::round::{PREFIX, VALUE_BYTES, WARM_UP, verb};
use crate::table::{markdown, median, thousands};
use crate::usage::settle;

const KEYS: u64 = 10_000;

/// Measures and prints the table.
pub async fn run(args: &Tls) -> Result<()> {
    let env = Env::real()?;
    let plain = Annulus::start(&args.program).await?;
    let certificates = Certificates::new(&authority("benchmark CA")?)?;
    let (flags, client_tls) =
        (certificates.node_flags("require"), Some(certificates.client_tls(ADMIN)?));
    let layout = Layout { flags, client_tls, ..Layout::default() };
    let nodes = Nodes::start_with_layout(&args.program, "bench", &layout).await?;
    nodes.wait_homes(&nodes.client().await?).await?;
    let operator = Operator::new(&args.program, &nodes, certificates.admin_flags());
    let client = certificates.token_client(&nodes, &operator.create_users(PREFIX).await?).await?;
    operator.enable_auth(&client).await?;

    let space = || Arc::new(Space::new(PREFIX, KEYS, VALUE_BYTES, &env.random));
    let targets =
        [(plain.patient(), space()), (Cluster { client, deadline: MAX_DEADLINE }, space())];
    for (cluster, space) in &targets {
        preload("Annulus", cluster, space, 0).await?;
    }
    let processes = [&plain.nodes, &nodes].map(Nodes::process_ids).concat();
    let head = ["operation", "plain text/s", "TLS and access control/s", "cost %"];
    let mut rows = vec![head.map(str::to_owned).to_vec()];
    for workload in [Workload::Put, Workload::Get] {
        let mut rates = [Vec::new(), Vec::new()];
        for round in 0..args.rounds as usize {
            for index in [round % 2, 1 - round % 2] {
                settle(&env, "Annulus", &processes).await?;
                let (cluster, space) = &targets[index];
                rates[index]
                    .push(Box::pin(throughput(&env, cluster, space, workload, args)).await?);
            }
            eprintln!("{}: {:.0}/s and {:.0}/s", verb(workload), rates[0][round], rates[1][round]);
        }
        let [plain, secured] = rates.map(|rates| median(rates).unwrap_or_default());
        let cost = format!("{:.1}", 100.0 * (1.0 - secured / plain));
        rows.push(vec![verb(workload).to_owned(), thousands(plain), thousands(secured), cost]);
    }
    println!("\n{}", Host::read());
    println!("{} in flight, medians across rounds: {}\n", args.in_flight, args.rounds);
    println!("{}", markdown(&rows));
    Ok(())
}

async fn throughput(
    env: &Env,
    cluster: &Cluster,
    space: &Arc<Space>,
    workload: Workload,
    args: &Tls,
) -> Result<f64> {
    let plan = Plan {
        workload,
        distribution: Distribution::Uniform,
        in_flight: args.in_flight,
        rate: None,
        warm_up: WARM_UP,
        length: Duration::from_secs(args.seconds),
        seed: env.random.below(1 << 32),
    };
    let (meter, never) = (Meter::default(), std::future::pending());
    let outcome = drive(env, cluster.clone(), space, &plan, &meter, never, |_| {}).await?;
    let report = Report::new(&plan, &outcome);
    ensure!(report.violations == 0 && report.failed.is_empty(), "{}", report.examples.join("; "));
    Ok(report.throughput)
}
