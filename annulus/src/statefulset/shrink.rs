//! The two halves of a scale-down, which Helm runs before and after it changes the StatefulSet.
//!
//! A node is *surplus* if it advertises the name of a pod whose ordinal is at least the new number of replicas. It is
//! drained while its pod runs, and removed only once it is down: a removed node exits, and its restarted pod would join
//! again under a new id. Both halves are idempotent, and wait without a time limit while the manager responds.
//!
//! Both halves first cancel the drains that an earlier scale-down started on nodes that now stay, as after a rollback.
//! The manager records who started a drain, so an operator's drain continues. The job of the earlier scale-down may
//! still run. It stops when it sees a drain cancelled, and never starts that drain again.
//!
//! The hooks run on every upgrade, also on one that repairs a broken installation. An unreachable cluster is therefore
//! an error only if DNS does not rule out a surplus pod.

use std::collections::BTreeSet;
use std::time::Duration;

use annulus_client::{Admin, Client, Error, ErrorKind};
use annulus_proto::v1;
use annulus_proto::v1::node_change::Change;
use annulus_runtime::Env;
use annulus_text::units::count_in;
use anyhow::{Context as _, bail};
use clap::Args;
use tokio::time::Instant;

use crate::init::TlsArgs;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long requests may keep failing. This covers an election of the manager's leader.
const MAX_OUTAGE: Duration = Duration::from_secs(15);
/// A name that every Kubernetes cluster has. If it does not resolve, DNS proves nothing about pods.
const DNS_CANARY: &str = "kubernetes.default.svc";

#[derive(Debug, Args)]
pub struct ShrinkArgs {
    #[command(flatten)]
    pods: Pods,
    /// Client addresses of one or more nodes
    #[arg(long, env = "ANNULUS_ENDPOINTS", value_name = "HOST:PORT,…")]
    #[arg(value_delimiter = ',', required = true)]
    endpoints: Vec<String>,
    #[command(flatten)]
    tls: TlsArgs,
}

#[derive(Debug, Args)]
struct Pods {
    /// Name of the StatefulSet; its nodes advertise NAME-ORDINAL.DOMAIN
    #[arg(long)]
    name: String,
    /// DNS name of the headless Service
    #[arg(long)]
    domain: String,
    /// Number of pods that stay
    #[arg(long, value_name = "N", value_parser = count_in(1..=u32::MAX))]
    replicas: u32,
}

impl Pods {
    fn is_surplus(&self, node: &v1::NodeInfo) -> bool {
        self.ordinal(&node.peer_addr).is_some_and(|ordinal| ordinal >= self.replicas)
    }

    fn is_kept(&self, node: &v1::NodeInfo) -> bool {
        self.ordinal(&node.peer_addr).is_some_and(|ordinal| ordinal < self.replicas)
    }

    /// The ordinal of the pod that advertises `addr`, or `None` for a node outside this StatefulSet.
    fn ordinal(&self, addr: &str) -> Option<u32> {
        let (pod, domain) = addr.rsplit_once(':')?.0.split_once('.')?;
        let (name, ordinal) = pod.rsplit_once('-')?;
        ordinal.parse().ok().filter(|_| name == self.name && domain == self.domain)
    }

    /// Whether DNS works and has no record of a surplus pod. The headless Service also lists unready pods, but not
    /// those without an address, so a gap proves nothing.
    async fn has_no_surplus_pod(&self) -> bool {
        const MAX_GAP: u32 = 16;
        for ordinal in self.replicas..self.replicas.saturating_add(MAX_GAP) {
            if resolves(&format!("{}-{ordinal}.{}", self.name, self.domain)).await {
                return false;
            }
        }
        resolves(DNS_CANARY).await
    }

    /// The ids of the surplus nodes. Fails if the other nodes are too few to take their replicas.
    fn surplus_nodes(&self, table: &v1::RoutingTable) -> anyhow::Result<Vec<u32>> {
        let (surplus, kept): (Vec<_>, Vec<_>) =
            table.nodes.iter().partition(|node| self.is_surplus(node));
        let kept = kept.iter().filter(|node| node.storage).count();
        // A group with a move has an extra member, so the smallest group shows the replication factor.
        let needed = table.groups.iter().map(|group| group.members.len()).min().unwrap_or(0);
        if !surplus.is_empty() && kept < needed {
            bail!(
                "replicas: each group has {needed} replicas, but only {kept} nodes would remain; keep at least {needed}"
            );
        }
        Ok(surplus.iter().map(|node| node.id).collect())
    }
}

async fn resolves(host: &str) -> bool {
    tokio::net::lookup_host((host, 0)).await.is_ok()
}

/// The state that the surplus nodes are to reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Goal {
    Empty,
    Removed,
}

/// The steps that a job takes only once, so that it cannot undo the work of a later job.
#[derive(Default)]
struct Progress {
    has_undrained: bool,
    drained: BTreeSet<u32>,
}

/// Brings the surplus nodes to `goal`, and returns the exit code: 2 if a retry would not help, and 3 if it might.
pub async fn shrink(args: ShrinkArgs, goal: Goal) -> u8 {
    match Box::pin(run(args, goal)).await {
        Ok(()) => 0,
        Err(error) => {
            eprintln!("annulus statefulset: {error:#}");
            if error.is::<Error>() { 3 } else { 2 }
        }
    }
}

async fn run(args: ShrinkArgs, goal: Goal) -> anyhow::Result<()> {
    let ShrinkArgs { pods, endpoints, tls } = args;
    let env = tls.apply(Env::real()?)?;
    let (mut answered, mut shown) = (Instant::now(), Vec::new());
    let (mut has_seen_work, mut progress) = (false, Progress::default());
    // Every round connects anew, and must not drain the nodes of a cluster that has taken over an address.
    let builder = Client::builder().endpoints(endpoints).env(env).same_cluster();
    loop {
        let builder = builder.clone();
        let step = async { advance(&builder.connect().await?, &pods, goal, &mut progress).await };
        let pending = match step.await {
            Ok(pending) => {
                answered = Instant::now();
                has_seen_work |= !pending.is_empty();
                pending
            }
            Err(error) if !error.is::<Error>() => return Err(error),
            Err(error) if answered.elapsed() < MAX_OUTAGE => vec![error.to_string()],
            Err(error) if !has_seen_work && pods.has_no_surplus_pod().await => {
                eprintln!("skipped: no pod is surplus, and the cluster is unreachable: {error}");
                return Ok(());
            }
            Err(error) => return Err(error).context("cannot scale down without the manager"),
        };
        if pending.is_empty() {
            eprintln!("done: no data is on pods with an ordinal of {} or more", pods.replicas);
            return Ok(());
        }
        if pending != shown {
            eprintln!("waiting: {}", pending.join("; "));
            shown = pending;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Takes the steps towards `goal` that are possible now, and describes the remaining work.
async fn advance(
    client: &Client,
    pods: &Pods,
    goal: Goal,
    progress: &mut Progress,
) -> anyhow::Result<Vec<String>> {
    let admin = client.admin();
    let status = client.status(false).await?;
    let (Some(table), Some(overview)) = (status.table, status.overview) else {
        let reason = "the manager does not respond".to_owned();
        bail!(Error::refused(ErrorKind::NotReady { reason }));
    };
    if table.nodes.iter().all(|node| pods.ordinal(&node.peer_addr).is_none()) {
        let Pods { name, domain, .. } = pods;
        bail!("no node advertises {name}-N.{domain}; drain by hand and pass --no-hooks to helm");
    }
    let surplus = pods.surplus_nodes(&table)?;
    if !progress.has_undrained {
        let is_kept = |id| table.nodes.iter().any(|node| node.id == id && pods.is_kept(node));
        for node in overview.nodes.iter().filter(|node| node.draining && is_kept(node.node)) {
            undrain(&admin, node.node).await?;
        }
        progress.has_undrained = true;
    }
    let mut pending = Vec::new();
    for node in &overview.nodes {
        let id = node.node;
        if !surplus.contains(&id) || node.state() == v1::NodeState::Removed {
            continue;
        }
        let change = |change| v1::NodeChange { node: id, change: Some(change) };
        if !node.draining {
            if progress.drained.contains(&id) {
                bail!("the drain of node {id} was cancelled; upgrade again to scale down");
            }
            drain(&admin, id).await?;
        }
        progress.drained.insert(id);
        // The manager accepts a removal only for an empty node, so a dry run tests for that.
        let dry_run = goal == Goal::Empty || node.state() == v1::NodeState::Up;
        match admin.change_node(change(Change::Remove(v1::Plain {})), dry_run).await {
            Ok(_) if goal == Goal::Empty => {}
            Ok(_) if dry_run => pending.push(format!("node {id} is still up")),
            Ok(_) => eprintln!("removed node {id}"),
            Err(Error { kind: ErrorKind::BadRequest { .. }, .. }) => {
                pending.push(format!("node {id} is draining ({} data replicas left)", node.seats));
            }
            Err(error) => return Err(error.into()),
        }
    }
    if !pending.is_empty() {
        // The missing bytes change with every write, and each change would print a line.
        if status.nodes.iter().any(|node| !node.shortages.is_empty()) {
            pending.push("moves wait for disk space, and `kvctl moves` says how much".to_owned());
        }
        let settings = admin.settings().await?;
        if settings.paused {
            pending.push("moves are paused until `kvctl rebalance resume`".to_owned());
        } else if settings.rebalance_manual {
            pending.push("rebalance is manual, so moves need `kvctl rebalance apply`".to_owned());
        }
    }
    Ok(pending)
}

async fn drain(admin: &Admin, id: u32) -> Result<(), Error> {
    match admin.set_surplus(id, true).await {
        // Before state machine version 4, the manager cannot record who started a drain.
        Err(Error { kind: ErrorKind::BadRequest { field, .. }, .. }) if field != "node" => {
            eprintln!("a rollback will not undrain node {id}: `kvctl upgrade finish` has not run");
            let change = v1::NodeChange { node: id, change: Some(Change::Draining(true)) };
            admin.change_node(change, false).await.map(drop)
        }
        reply => reply.map(drop),
    }
}

async fn undrain(admin: &Admin, id: u32) -> Result<(), Error> {
    match admin.set_surplus(id, false).await {
        Ok(reply) if !reply.decisions.is_empty() => eprintln!("undrained node {id}"),
        Ok(_) | Err(Error { kind: ErrorKind::BadRequest { .. }, .. }) => eprintln!(
            "node {id} stays drained, because no scale-down is recorded as the cause; \
                `kvctl node undrain {id}` cancels the drain"
        ),
        Err(error) => return Err(error),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn surplus(replicas: u32, hosts: &[&str]) -> anyhow::Result<Vec<u32>> {
        let node = |(id, host)| v1::NodeInfo {
            id,
            peer_addr: format!("{host}:7401"),
            storage: true,
            ..Default::default()
        };
        let members = vec![v1::MemberRoute::default(); 3];
        let table = v1::RoutingTable {
            nodes: (1..).zip(hosts).map(node).collect(),
            groups: vec![v1::GroupRoute { members, ..Default::default() }],
            ..Default::default()
        };
        Pods { name: "my-db".to_owned(), domain: "peers.ns".to_owned(), replicas }
            .surplus_nodes(&table)
    }

    #[test]
    fn only_high_ordinals_of_this_statefulset_are_surplus() {
        let hosts = [
            "my-db-2.peers.ns",
            "my-db-3.peers.ns",
            "my-db-10.peers.ns",
            "db-3.peers.ns",
            "my-db-3.peers.other",
            "10.0.0.9",
        ];
        assert_eq!(surplus(3, &hosts).unwrap(), [2, 3]);
        assert!(surplus(11, &hosts).unwrap().is_empty());
    }

    #[test]
    fn scale_down_below_the_replication_factor_is_refused() {
        let hosts = ["my-db-0.peers.ns", "my-db-1.peers.ns", "my-db-2.peers.ns"];
        let message = surplus(2, &hosts).unwrap_err().to_string();
        assert!(message.contains("keep at least 3"), "{message}");
    }
}
