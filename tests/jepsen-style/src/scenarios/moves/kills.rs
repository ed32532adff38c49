//! Kills processes during and between the states of a move.
//!
//! The fourth node of the cluster is repeatedly drained and undrained, so moves never stop. Each kill waits for a
//! replica replacement in the target state, picks its victim from that move, and kills it immediately. The state is the
//! one that the manager last reported, so the kill may also land in the next one.
//!
//! The victim restarts once every group has acknowledged, on another node, a write sent after the kill. The next kill
//! waits until the cluster is ready, the manager marks the victim as up, and all of the victim's replicas are open. At
//! most one node is therefore down at a time.
//!
//! The target state rotates in the same order for every kind of victim, so seven kills cover each state once.
//!
//! If no move reaches the target state in time, or a move does not finish, the run fails with the manager's report.

use std::fmt::Write as _;
use std::time::Duration;

use annulus_client::{Client, Move, MoveKind, MoveState};
use annulus_runtime::Env;
use anyhow::{Result, ensure};

use super::load::Load;
use super::{MOVES_TIMEOUT, Options, load_summary, placement, verdict, violations_of_load};
use crate::cluster::{Cluster, READY};
use crate::process::wait_until;

/// Interval between two polls of the moves. The shortest states last about 100 ms.
const POLL_INTERVAL: Duration = Duration::from_millis(3);
/// The node that is drained and undrained.
const TOGGLED: u32 = 4;
/// The states of a replica move in which to kill a node, used in rotation.
const STATES: [MoveState; 7] = [
    MoveState::Create,
    MoveState::Seed,
    MoveState::CatchUp,
    MoveState::Verify,
    MoveState::Lead,
    MoveState::Swap,
    MoveState::Retire,
];

/// Number of kills per state, in the order of [`STATES`].
pub(super) type KillCounts = [u64; STATES.len()];

/// Returns the name of a move state without its `MOVE_STATE_` prefix.
fn name_of(state: MoveState) -> &'static str {
    state.as_str_name().trim_start_matches("MOVE_STATE_")
}

/// Formats a table of kills by victim kind and move state.
pub(super) fn table(kill_counts: &[(Kill, KillCounts)]) -> String {
    let mut text = format!("{:<18}", "kills by state");
    // Writing to a string cannot fail.
    for state in STATES {
        let _ = write!(text, "{:>10}", name_of(state));
    }
    for (kill, counts) in kill_counts {
        let _ = write!(text, "\n{:<18}", kill.name());
        for count in counts {
            let _ = write!(text, "{count:>10}");
        }
    }
    text
}

/// The kind of node to kill.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kill {
    /// The node that gives up the replica.
    Leaving,
    /// The node that receives the replica.
    Joining,
    /// The leader of the group being moved.
    GroupLeader,
    ManagerLeader,
}

impl Kill {
    /// Parses a comma-separated list of kinds, or `none` or `all`.
    #[must_use]
    pub fn parse(text: &str) -> Option<Vec<Self>> {
        match text {
            "none" => Some(Vec::new()),
            "all" => {
                Some(vec![Self::Leaving, Self::Joining, Self::GroupLeader, Self::ManagerLeader])
            }
            list => list.split(',').map(Self::parse_one).collect(),
        }
    }

    fn parse_one(text: &str) -> Option<Self> {
        match text {
            "leaving" => Some(Self::Leaving),
            "joining" => Some(Self::Joining),
            "group-leader" => Some(Self::GroupLeader),
            "manager-leader" => Some(Self::ManagerLeader),
            _ => None,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Leaving => "leaving node",
            Self::Joining => "joining node",
            Self::GroupLeader => "group leader",
            Self::ManagerLeader => "manager leader",
        }
    }
}

struct KillRun<'a> {
    cluster: &'a mut Cluster,
    load: Load,
    client: Client,
    env: &'a Env,
    kill: Kill,
    nodes: Vec<u32>,
    draining: bool,
}

/// Kills nodes of one kind `options.times` times and returns the number of kills per state. Fails if an acknowledged
/// write is lost or duplicated, a move does not finish, or orphan replicas remain.
pub(super) async fn run(
    env: &Env,
    cluster: &mut Cluster,
    options: &Options,
    kill: Kill,
) -> Result<KillCounts> {
    let mut nodes: Vec<u32> = vec![1, 2, 3];
    nodes.push(u32::from(cluster.add_node()?));
    placement::wait_even(&cluster.client().await?, &nodes).await?;
    let load = Box::pin(Load::begin(env, cluster, options.shape())).await?;
    let client = cluster.client().await?;
    let mut kill_run = KillRun { cluster, load, client, env, kill, nodes, draining: false };
    kill_run.load.start();
    let mut kill_counts = KillCounts::default();
    for turn in 0..options.times {
        let index = usize::try_from(turn)? % STATES.len();
        Box::pin(kill_run.kill_once(turn + 1, STATES[index])).await?;
        kill_counts[index] += 1;
    }
    Box::pin(kill_run.finish()).await?;
    Ok(kill_counts)
}

impl KillRun<'_> {
    /// Performs one kill and waits for the cluster to recover.
    async fn kill_once(&mut self, number: u64, state: MoveState) -> Result<()> {
        let (step, victim) = self.wait_for_state(state).await?;
        self.cluster.kill(victim)?;
        // Read the clock after the process has exited, so that it cannot have served any later request.
        let killed_at = self.env.clock.monotonic_us();
        let load = &self.load;
        wait_until("every group accepts writes without the killed node", READY, || async {
            load.is_served_since(killed_at, u32::from(victim))
        })
        .await?;
        let gap_ms = (self.env.clock.monotonic_us() - killed_at) / 1_000;
        self.cluster.start_node(victim)?;
        self.cluster.wait_ready().await?;
        placement::wait_back(&self.client, u32::from(victim)).await?;
        println!(
            "kill {number} of a {}: node {victim}, move {} of group {} in {}; every group accepted a write after \
                {gap_ms} ms",
            self.kill.name(),
            step.id,
            step.group,
            name_of(state),
        );
        Ok(())
    }

    /// Waits until a replica replacement is in `state`. Returns that move and the node to kill.
    async fn wait_for_state(&mut self, state: MoveState) -> Result<(Move, u16)> {
        let span_us = u64::try_from(MOVES_TIMEOUT.as_micros())?;
        let deadline_us = self.env.clock.monotonic_us() + span_us;
        loop {
            // If the manager or the victim cannot be determined right now, retry.
            let moves = self.client.admin().moves(false).await.ok();
            let caught = moves.iter().flatten().find(|step| {
                let is_data_replica = step.group != 0 && step.from.is_some() && step.to.is_some();
                step.kind() == MoveKind::Reseat && step.state() == state && is_data_replica
            });
            if let Some(step) = caught
                && let Some(victim) = self.victim(step).await
            {
                return Ok((step.clone(), u16::try_from(victim)?));
            }
            ensure!(
                self.env.clock.monotonic_us() < deadline_us,
                "no move was observed in {} within {MOVES_TIMEOUT:?}; the manager's moves: {moves:?}",
                state.as_str_name()
            );
            if moves.is_some_and(|moves| moves.is_empty()) {
                self.keep_moving().await?;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn victim(&self, step: &Move) -> Option<u32> {
        match self.kill {
            Kill::Leaving => step.from.map(|replica| replica.node),
            Kill::Joining => step.to.map(|replica| replica.node),
            Kill::GroupLeader => {
                let key = self.load.key_of(step.group)?;
                let found = self.client.get(key).await.ok()?;
                Some(found.receipt.node.0)
            }
            Kill::ManagerLeader => Some(self.client.admin().overview().await.ok()?.leader),
        }
    }

    /// Drains or undrains the node once the previous rebalance has finished, so that replicas keep moving.
    async fn keep_moving(&mut self) -> Result<()> {
        if placement::is_even(&self.client, &self.target_nodes()).await {
            self.draining = !self.draining;
            placement::drain(&self.client, TOGGLED, self.draining).await?;
        }
        Ok(())
    }

    /// The nodes that should hold replicas once all moves have finished.
    fn target_nodes(&self) -> Vec<u32> {
        let nodes = self.nodes.iter().copied();
        nodes.filter(|node| !self.draining || *node != TOGGLED).collect()
    }

    /// Undrains the node, waits for the cluster to settle, and checks the final state.
    async fn finish(mut self) -> Result<()> {
        if self.draining {
            self.draining = false;
            placement::drain(&self.client, TOGGLED, false).await?;
        }
        placement::wait_even(&self.cluster.client().await?, &self.nodes).await?;
        self.load.stop().await?;
        placement::wait_no_orphans(self.cluster, &self.nodes).await?;
        self.cluster.wait_ready().await?;
        Box::pin(self.load.check(self.cluster)).await?;
        let (moved, undone) = placement::move_counts(&self.client).await?;
        println!(
            "{}: {moved} recent moves completed, {undone} rolled back or abandoned; no orphans, homes and replicas \
                match the quotas",
            self.kill.name()
        );
        println!("  {}", load_summary(&self.load));
        verdict(&violations_of_load(&self.load))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kill_report_has_a_row_per_kind_of_node_and_a_column_per_move_state() {
        let text = table(&[(Kill::Leaving, [2, 2, 2, 1, 1, 1, 1]), (Kill::Joining, [0; 7])]);
        let rows: Vec<Vec<&str>> =
            text.lines().map(|line| line.split_whitespace().collect()).collect();
        assert_eq!(rows.len(), 3);
        assert_eq!(
            rows[0][3..],
            ["CREATE", "SEED", "CATCH_UP", "VERIFY", "LEAD", "SWAP", "RETIRE"]
        );
        assert_eq!(rows[1], ["leaving", "node", "2", "2", "2", "1", "1", "1", "1"]);
        assert_eq!(rows[2][2..], ["0"; 7]);
    }

    #[test]
    fn kill_targets_are_parsed_and_malformed_lists_are_rejected() {
        assert_eq!(Kill::parse("none"), Some(Vec::new()));
        assert_eq!(Kill::parse("all").map(|kinds| kinds.len()), Some(4));
        let two = vec![Kill::GroupLeader, Kill::Leaving];
        assert_eq!(Kill::parse("group-leader,leaving"), Some(two));
        for bad in ["", "everybody", "leaving,", "leaving,all"] {
            assert_eq!(Kill::parse(bad), None, "{bad:?}");
        }
    }
}
