//! `kvctl node can-stop`: checks that every group keeps an up-to-date majority without a node.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::time::Duration;

use annulus_client::{Client, Error};
use annulus_health::Blocker;
use clap::Args;
use serde::Serialize;

use crate::commands::observe::{Depth, Observer};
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

#[derive(Debug, Serialize)]
struct CanStopView {
    node: u32,
    can_stop: bool,
    blockers: Vec<Blocker>,
    skipped: Vec<String>,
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
                return Ok(Answer { code, ..Answer::one(context.format, &view, text) });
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
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

async fn check(client: &Client, node: u32, limit: Duration) -> Result<CanStopView, Error> {
    let evidence = Observer::new(client, Depth::Replicas, limit).until_conclusive().await?;
    let blockers = evidence.cluster()?.blockers(node)?;
    let skipped = evidence.samples.last().and_then(|it| it.unchecked_disks(node));
    let skipped = skipped.into_iter().collect();
    Ok(CanStopView { node, can_stop: blockers.is_empty(), blockers, skipped })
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
