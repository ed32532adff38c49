//! `annulus dev scale`, which sets the number of nodes and serves as the hook of `kvctl autoscale`.
//!
//! It is idempotent, and stops only nodes that the manager would remove because they are empty. It leaves the removal
//! to its caller.

use std::path::Path;

use annulus_proto::v1;
use annulus_text::units::count_in;
use anyhow::Context as _;
use clap::Args;

use super::control::{add_node, ensure_supervised, open, started, stop_node};
use crate::cluster::{UsageError, connect};
use crate::init::STARTUP_TIMEOUT;

#[derive(Debug, Args)]
pub(super) struct ScaleArgs {
    /// Number of nodes that should run
    #[arg(value_name = "N", env = "AUTOSCALE_NODES")]
    #[arg(value_parser = count_in(1..=64_u32))]
    count: u32,
    /// The drained nodes to stop
    #[arg(long, env = "AUTOSCALE_REMOVE", value_name = "ID,…")]
    remove: Option<String>,
    /// The zone of each new node [default: round-robin]
    #[arg(long, env = "AUTOSCALE_ZONES", value_name = "ZONE,…")]
    add_zones: Option<String>,
}

/// The autoscaler passes an empty list as an empty variable.
fn items(list: Option<&str>) -> impl Iterator<Item = &str> {
    list.unwrap_or("").split(',').filter(|item| !item.is_empty())
}

pub(super) async fn scale(dir: &Path, args: ScaleArgs) -> anyhow::Result<()> {
    let leaving: Result<Vec<u32>, _> = items(args.remove.as_deref()).map(str::parse).collect();
    let leaving = leaving.map_err(|_| UsageError("--remove takes node ids, as in 4,5".into()))?;
    let (env, dev_dir) = open(dir)?;
    let state = started(&dev_dir).await?;
    ensure_supervised(&dev_dir, &state)?;
    let layout = state.layout(dev_dir.dir())?;
    let client = connect(&layout.admin_env(&env)?, &layout.endpoints(), STARTUP_TIMEOUT).await?;
    let admin = client.admin();
    let known = admin.overview().await?.nodes;
    let is_member =
        |id| known.iter().any(|it| it.node == id && it.state() != v1::NodeState::Removed);
    let staying = state.nodes.iter().filter(|node| {
        let has_left = leaving.contains(&node.id) || state.retired.contains(&node.id);
        !has_left && (is_member(node.id) || node.running().is_some())
    });
    let (staying, count) = (staying.count() as u32, args.count);
    if staying > count || (staying < count && !leaving.is_empty()) {
        let why = format!(
            "{staying} nodes would stay, not {count}; drain the surplus ones, and name exactly those in --remove"
        );
        return Err(UsageError(why).into());
    }
    for &node in &leaving {
        state.node(node)?;
        if is_member(node) {
            let change = Some(v1::node_change::Change::Remove(v1::Plain {}));
            let checked = admin.change_node(v1::NodeChange { node, change }, true).await;
            checked.with_context(|| format!("not stopping node {node}"))?;
        }
    }
    for id in leaving {
        dev_dir.update(|state| _ = state.retired.insert(id)).await?;
        Box::pin(stop_node(dir, id, false)).await?;
    }
    let mut zones = items(args.add_zones.as_deref());
    for _ in staying..count {
        Box::pin(add_node(dir, zones.next())).await?;
    }
    Ok(())
}
