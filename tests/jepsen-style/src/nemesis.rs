//! Nemeses inject faults. Each step injects one fault, heals it, and waits for the cluster to recover.
//!
//! - This file: SIGKILL of one node or all nodes, SIGTERM and SIGSTOP.
//! - `nemesis/partition.rs`: network partitions and delays at the proxy.
//! - `nemesis/moves.rs`: operator commands that move replicas and leadership.
//! - `nemesis/split.rs`, `nemesis/merge.rs` and `nemesis/backup.rs`: splits, merges and backups, which pause writes.
//! - `nemesis/corrupt.rs`: flipped bits in the tables of running nodes.
//! - `nemesis/overload.rs`: a flood of writes to nodes that are short of CPU time.
//!
//! Invariants:
//! - A step reports *installed* only after it has confirmed the fault: the process exited or was signalled, the
//!   partition is set and no connection bypasses it, or the manager accepted the command and its first effect is
//!   visible.
//! - A step that does not apply to this cluster reports *skipped* with a reason, and does not count as a pass
//!   ([`Step`]).
//! - After each step the fault is healed and every shard exists on a leader. Recovery is under test too, so the run
//!   fails if it takes too long.
//!
//! Clients keep running throughout, and each step first waits for their operations to succeed again.

mod backup;
mod corrupt;
mod merge;
mod moves;
mod overload;
mod partition;
pub(crate) mod split;

use std::time::Duration;

use annulus_runtime::Random;
use anyhow::{Context as _, Result};
use futures_util::FutureExt as _;
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::faults::nodes::{self, Outage};
use crate::process::wait_until;
use crate::workloads::Run;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Nemesis {
    None,
    /// SIGKILL of one node, which restarts shortly afterwards.
    Kill,
    /// SIGKILL of all nodes, which restart immediately.
    KillAll,
    /// SIGTERM of one node, which restarts shortly afterwards.
    Stop,
    /// SIGSTOP of one node for a few seconds.
    Pause,
    /// Partitions the nodes into two halves.
    Halves,
    /// Partitions one node from all others in both directions.
    Isolate,
    /// Blocks either all outgoing or all incoming peer traffic of one node.
    OneWay,
    /// Delays the peer traffic of one node, or of all.
    Delay,
    /// Drains a node, then undoes the drain.
    Drain,
    AddNode,
    /// Changes a node's weight and rebalances, then reverts both.
    Weight,
    /// Makes the manager split a group.
    Split,
    /// Makes the manager split a group, and then merge two.
    Merge,
    /// Takes and checks backups.
    Backup,
    /// Flips bits in the engine tables of several running nodes.
    Corrupt,
    /// Starves all nodes, and floods them until they refuse writes.
    Overload,
}

impl Nemesis {
    /// Every nemesis with its command-line name.
    pub const NAMES: [(&'static str, Self); 17] = [
        ("none", Self::None),
        ("kill", Self::Kill),
        ("kill-all", Self::KillAll),
        ("stop", Self::Stop),
        ("pause", Self::Pause),
        ("halves", Self::Halves),
        ("isolate", Self::Isolate),
        ("one-way", Self::OneWay),
        ("delay", Self::Delay),
        ("drain", Self::Drain),
        ("add-node", Self::AddNode),
        ("weight", Self::Weight),
        ("split", Self::Split),
        ("merge", Self::Merge),
        ("backup", Self::Backup),
        ("corrupt", Self::Corrupt),
        ("overload", Self::Overload),
    ];

    /// Command-line aliases for several nemeses.
    const GROUPS: [(&'static str, [Self; 3]); 2] = [
        ("partition", [Self::Halves, Self::Isolate, Self::OneWay]),
        ("moves", [Self::Drain, Self::Weight, Self::AddNode]),
    ];

    /// Parses a comma-separated list of names and aliases, preserving its order.
    #[must_use]
    pub fn parse_list(list: &str) -> Option<Vec<Self>> {
        let mut all = Vec::new();
        for word in list.split(',') {
            match Self::GROUPS.iter().find(|(name, _)| *name == word) {
                Some((_, several)) => all.extend(several),
                None => all.push(Self::NAMES.iter().find(|(name, _)| *name == word)?.1),
            }
        }
        Some(all)
    }

    #[must_use]
    pub fn name(self) -> &'static str {
        Self::NAMES.iter().find(|(_, known)| *known == self).map_or("?", |(name, _)| name)
    }

    /// Returns whether this nemesis needs a proxy between the nodes.
    #[must_use]
    pub fn needs_proxy(self) -> bool {
        matches!(self, Self::Halves | Self::Isolate | Self::OneWay | Self::Delay)
    }
}

/// The result of a nemesis step, with a description.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// The fault was confirmed to be in effect.
    Installed(String),
    /// The fault does not apply to this cluster.
    Skipped(String),
}

pub struct StepContext<'a> {
    pub cluster: &'a mut Cluster,
    /// The running workload, used to check that clients make progress.
    pub run: &'a Run,
    /// Chooses the target nodes and the fault durations.
    pub random: &'a Random,
    /// How long a step waits for client operations to succeed.
    pub progress_timeout: Duration,
}

impl<'a> StepContext<'a> {
    /// Waits until `more` additional operations have succeeded, which proves that the cluster is serving.
    /// Counting starts when the future is first polled.
    pub(crate) fn wait_for_ops(&self, more: u64) -> impl Future<Output = Result<()>> + use<'a> {
        let (run, limit) = (self.run, self.progress_timeout);
        async move {
            let wanted = run.counts().succeeded + more;
            let is_reached = || async { run.counts().succeeded >= wanted };
            wait_until("client operations succeed", limit, is_reached).await
        }
    }

    /// Waits until a few hundred more operations have succeeded.
    pub(crate) fn wait_for_progress(&self) -> impl Future<Output = Result<()>> + use<'a> {
        self.wait_for_ops(200 + self.random.below(300))
    }

    pub(crate) async fn wait_for_recovery(&self, nemesis: Nemesis) -> Result<()> {
        let ready = self.cluster.wait_ready().await;
        ready.with_context(|| format!("the cluster did not recover after {}", nemesis.name()))
    }

    fn random_duration(&self) -> Duration {
        Duration::from_millis(500 + self.random.below(2500))
    }
}

/// Runs one nemesis step, starting and ending with a healthy cluster. Fails if the fault cannot be injected or
/// confirmed, or if the cluster does not recover.
pub async fn run_step(nemesis: Nemesis, context: &mut StepContext<'_>) -> Result<Step> {
    context.wait_for_progress().await?;
    let step = Box::pin(inject(nemesis, context, Duration::ZERO)).await?;
    context.wait_for_recovery(nemesis).await?;
    Ok(step)
}

/// Injects one fault and heals it. A single node that is killed or stopped stays down for at least `downtime`.
pub(crate) async fn inject(
    nemesis: Nemesis,
    context: &mut StepContext<'_>,
    downtime: Duration,
) -> Result<Step> {
    Ok(match nemesis {
        Nemesis::None => Step::Installed("nothing".to_owned()),
        Nemesis::Kill | Nemesis::Stop => {
            let outage = if nemesis == Nemesis::Kill { Outage::Kill } else { Outage::Stop };
            let victim = nodes::pick(context.cluster, context.random);
            let progress = context.wait_for_progress();
            let meanwhile = async { tokio::join!(progress, sleep(downtime)).0 };
            outage.during(context.cluster, victim, meanwhile).await?;
            Step::Installed(format!("node {victim}"))
        }
        Nemesis::KillAll => {
            context.cluster.kill_all()?;
            // Keep the ports, because clients only know the addresses that they were created with.
            nodes::start_all(context.cluster)?;
            Step::Installed("all nodes".to_owned())
        }
        Nemesis::Pause => {
            let victim = nodes::pick(context.cluster, context.random);
            let duration = context.random_duration();
            Outage::Pause.during(context.cluster, victim, sleep(duration).map(Ok)).await?;
            Step::Installed(format!("node {victim} for {duration:?}"))
        }
        Nemesis::Halves | Nemesis::Isolate | Nemesis::OneWay | Nemesis::Delay => {
            Box::pin(partition::step(nemesis, context)).await?
        }
        Nemesis::Drain => Box::pin(moves::drain(context)).await?,
        Nemesis::AddNode => Box::pin(moves::add_node(context)).await?,
        Nemesis::Weight => Box::pin(moves::weight(context)).await?,
        Nemesis::Split => Box::pin(split::step(context)).await?,
        Nemesis::Merge => Box::pin(merge::step(context)).await?,
        Nemesis::Backup => Box::pin(backup::step(context)).await?,
        Nemesis::Corrupt => Box::pin(corrupt::step(context)).await?,
        Nemesis::Overload => Box::pin(overload::step(context)).await?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nemesis_list_is_parsed_from_comma_separated_names() {
        let all = Nemesis::parse_list("kill,partition,pause").unwrap();
        let expected =
            [Nemesis::Kill, Nemesis::Halves, Nemesis::Isolate, Nemesis::OneWay, Nemesis::Pause];
        assert_eq!(all, expected);
        for (name, nemesis) in Nemesis::NAMES {
            assert_eq!(Nemesis::parse_list(name), Some(vec![nemesis]));
            assert_eq!(nemesis.name(), name);
        }
        for bad in ["", "kill,", "flood"] {
            assert_eq!(Nemesis::parse_list(bad), None, "{bad:?}");
        }
    }
}
