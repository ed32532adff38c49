//! Upgrades a cluster that the old binary has grown to four nodes, and then asks for the finer balance.
//!
//! Such a cluster misses [`Limits::Fine`], but an upgrade must not move data by itself. Before and after
//! `kvctl upgrade finish`, the manager starts no split and moves no data group, `kvctl moves --wait` of both binaries
//! succeeds, and the plan only offers the finer balance. Applying that plan reaches it. No operation may fail.

use std::path::Path;

use annulus_client::{Admin, ErrorKind, Move, MoveKind};
use anyhow::{Result, ensure};

use super::finish::FINISH;
use super::{DEADLINE, KEYS, OPS_PER_STEP, Options, wait_healthy};
use crate::cluster::{Cluster, READY};
use crate::faults::balance::Limits;
use crate::faults::{nodes, waits};
use crate::load::{Load, Spec};
use crate::process::wait_for;
use crate::secure::Operator;

/// The start of the unmet goal that offers the finer balance.
const OFFER: &str = "finer balance comes first:";

/// Runs the check on a new cluster of the old binary. `program` is the new binary.
pub(super) async fn check(cluster: &mut Cluster, options: &Options, program: &Path) -> Result<()> {
    let client = cluster.client().await?;
    let admin = &client.admin().deadline(READY);
    let has_growth = match admin.growth().await {
        Err(error) if error.kind == ErrorKind::Unimplemented => false,
        growth => growth?.enabled,
    };
    if !has_growth || Limits::of_new_cluster(cluster.machine_version().await?) == Limits::Fine {
        println!("the old binary grows no cluster to a coarser balance, so none is upgraded");
        return Ok(());
    }
    let spec = Spec::steady(options.clients * KEYS, options.seed.get()).every_ms(10).must_succeed();
    let mut load = Load::start(spec, cluster.clients(options.clients).await?);
    cluster.add_node()?;
    let all = Vec::from_iter(cluster.nodes());
    println!("grown by the old binary: {}", waits::grown(&client, &all).await?);
    let last_change = newest_change(admin).await?;

    let [old, new] = [&*options.from, program].map(|it| Operator::new(it, cluster, Vec::new()));
    for &node in &all {
        new.json(DEADLINE, &format!("node can-stop {node} --wait")).await?;
        nodes::restart_as(cluster, node, program, &[]).await?;
        wait_healthy(&new).await?;
        load.wait_for_ops(OPS_PER_STEP).await?;
    }
    waits::grown(&client, &all).await?.check(Limits::Coarse)?;
    ensure_only_offered(admin, [&old, &new], last_change).await?;
    new.json(DEADLINE, FINISH).await?;
    waits::grown(&client, &all).await?.check(Limits::Coarse)?;
    ensure_only_offered(admin, [&old, &new], last_change).await?;
    println!("the upgrade started no split and moved no data group");

    // A plan is refused if its inputs have changed meanwhile.
    wait_for("the manager accepts the plan", READY, || async {
        let plan = admin.plan_rebalance().await?.plan;
        new.run(&format!("rebalance apply {plan} --yes")).await
    })
    .await?;
    let balance = waits::grown(&client, &all).await?;
    println!("after kvctl rebalance apply: {balance}");
    balance.check(Limits::Fine)?;
    load.finish(&client).await
}

/// Checks that the cluster counts as balanced, that its plan only offers the finer balance, and that no data group has
/// been split or moved after `last_change`.
async fn ensure_only_offered(
    admin: &Admin,
    kvctls: [&Operator; 2],
    last_change: u64,
) -> Result<()> {
    for kvctl in kvctls {
        kvctl.run("moves --wait").await?;
    }
    let plan = admin.plan_rebalance().await?;
    let is_offered = plan.unmet.iter().any(|goal| goal.starts_with(OFFER));
    ensure!(is_offered && plan.steps.is_empty(), "expected no steps and {OFFER:?}, got {plan:?}");
    let newest = newest_change(admin).await?;
    ensure!(newest <= last_change, "the upgrade started the split or move {newest}");
    Ok(())
}

/// The highest id of a split, or of a move that changes a data group's members or home. They share one sequence of ids.
async fn newest_change(admin: &Admin) -> Result<u64> {
    let (moves, splits) = (admin.moves(true).await?, admin.growth().await?.splits);
    let is_change = |it: &&Move| it.group != 0 && it.kind() != MoveKind::Transfer;
    let ids = moves.iter().filter(is_change).map(|it| it.id);
    Ok(ids.chain(splits.iter().map(|it| it.id)).max().unwrap_or(0))
}
