//! `kvctl node can-stop`: checks that every group keeps an up-to-date majority without a node.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::time::Duration;

use annulus_client::{Client, Error};
use annulus_health::{Blocker, HUNG_SYNC_US, SlowNodes, has_hung_reads};
use annulus_proto::v1;
use annulus_text::table::commas;
use clap::Args;
use serde::Serialize;
use tokio::time::{Instant, sleep, timeout};

use crate::commands::observe::{Depth, Observer};
use crate::consent;
use crate::context::Context;
use crate::errors::exit_code;
use crate::exit;
use crate::output::{Answer, Format};

#[derive(Debug, Args)]
pub struct NodeCanStop {
    /// Node id
    #[arg(value_name = "ID")]
    pub id: u32,
    /// Wait until the node can be stopped; --timeout then applies to each request
    #[arg(long)]
    pub wait: bool,
}

const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// A sync that has been pending for this long is watched. A node waits twice as long for its probe.
const SUSPECT_SYNC_US: u64 = 250_000;

#[derive(Debug, Serialize)]
struct CanStopView {
    node: u32,
    can_stop: bool,
    blockers: Vec<Blocker>,
    skipped: Vec<String>,
    warnings: Vec<String>,
}

/// Runs `kvctl node can-stop`. Fails with `BadRequest` for an unknown node.
pub async fn can_stop(context: &Context, args: &NodeCanStop) -> Result<Answer, Error> {
    let client = context.connect().await?;
    let mut shown = String::new();
    loop {
        let limit = if args.wait { context.limit } else { context.budget() };
        let progress = match check(&client, args.id, limit).await {
            Ok(view)
                if !args.wait || view.can_stop || view.blockers.iter().any(|it| it.permanent) =>
            {
                let code = if view.can_stop { exit::DONE } else { exit::NO };
                let err = consent::warn(&view.warnings);
                return Ok(Answer { err, code, ..Answer::one(context.format, &view, text) });
            }
            Ok(view) => reasons(&view.blockers).join("; "),
            Err(error) if !args.wait || exit_code(&error) == exit::USAGE => return Err(error),
            Err(error) => error.to_string(),
        };
        if context.format == Format::Table && progress != shown {
            // A closed stderr is no reason to stop waiting.
            let _ = writeln!(std::io::stderr(), "waiting: {progress}");
            shown = progress;
        }
        sleep(RETRY_INTERVAL).await;
    }
}

async fn check(client: &Client, node: u32, limit: Duration) -> Result<CanStopView, Error> {
    let observer = Observer::new(client, Depth::Replicas, limit);
    let mut probed = BTreeMap::new();
    let probing = timeout(limit, Box::pin(probe_disks(client, &mut probed)));
    let (evidence, probing) = tokio::join!(observer.until_conclusive(), probing);
    let evidence = evidence?;
    // A disk that could not be watched to the end gets no benefit of the doubt.
    let hung_us = if matches!(probing, Ok(Ok(()))) { HUNG_SYNC_US } else { SUSPECT_SYNC_US };
    let (mut hung, mut unprobed, mut skipped) = (Vec::new(), Vec::new(), Vec::new());
    if let Some(sample) = evidence.samples.last() {
        skipped.extend(sample.unchecked_disks(node));
        for (id, _) in sample.all_reported().filter(|(id, _)| *id != node) {
            match probed.get(&id) {
                Some(other) if pending_us(other) >= hung_us || has_hung_reads(other) => {
                    hung.push(id);
                }
                Some(_) => {}
                None => unprobed.push(id),
            }
        }
    }
    if !unprobed.is_empty() {
        skipped.push(format!(
            "hung disks and slow nodes (no measurements from nodes {})",
            commas(unprobed)
        ));
    }
    let cluster = evidence.cluster()?;
    let blockers = cluster.blockers(node, &hung)?;
    let warnings =
        Vec::from_iter(SlowNodes::of(probed.values()).majority_warning(&cluster, &[node]));
    Ok(CanStopView { node, can_stop: blockers.is_empty(), blockers, skipped, warnings })
}

/// The age of the node's unfinished sync.
fn pending_us(node: &v1::NodeDiagnostics) -> u64 {
    node.sync.map_or(0, |sync| sync.pending_us)
}

/// Records each node's measurements, until it is clear which unfinished syncs hang. The replicas of an idle group
/// are up to date even if their node can no longer write, so only a probe shows that.
async fn probe_disks(
    client: &Client,
    probed: &mut BTreeMap<u32, v1::NodeDiagnostics>,
) -> Result<(), Error> {
    let began = Instant::now();
    loop {
        let is_last = began.elapsed() >= Duration::from_micros(HUNG_SYNC_US);
        for node in client.admin().diagnostics(true).await?.nodes {
            probed.insert(node.info.as_ref().map_or(0, |info| info.id), node);
        }
        let suspect_us = SUSPECT_SYNC_US..HUNG_SYNC_US;
        if is_last || !probed.values().any(|node| suspect_us.contains(&pending_us(node))) {
            return Ok(());
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Each distinct reason, with the number of groups it affects.
fn reasons(blockers: &[Blocker]) -> Vec<String> {
    let mut groups: BTreeMap<(bool, &str), usize> = BTreeMap::new();
    for blocker in blockers {
        *groups.entry((blocker.group == 0, &blocker.reason)).or_default() += 1;
    }
    let lines = groups.into_iter().map(|((is_manager, reason), count)| match count {
        _ if is_manager => format!("manager: {reason}"),
        1 => format!("1 group: {reason}"),
        _ => format!("{count} groups: {reason}"),
    });
    lines.collect()
}

fn text(view: &CanStopView) -> String {
    let node = view.node;
    if view.can_stop {
        let skipped: Vec<_> =
            view.skipped.iter().map(|it| format!("Not checked: {it}\n")).collect();
        return format!(
            "Node {node} can be stopped: each of its groups keeps an up-to-date majority.\n{}",
            skipped.concat()
        );
    }
    format!("Node {node} cannot be stopped safely.\n  {}\n", reasons(&view.blockers).join("\n  "))
}
