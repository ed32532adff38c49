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

use std::time::Duration;

use annulus_client::{Client, Move, MoveKind, MoveState, RoutingTable};
use anyhow::{Result, ensure};
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, READY};
use crate::faults::nodes::Outage;
use crate::faults::waits::MOVES_TIMEOUT;
use crate::faults::{admin, quotas, waits};
use crate::load::{Spec, Stats};
use crate::scenarios::resizing::Workload;

/// Interval between two polls of the moves. The shortest states last about 100 ms.
const POLL_INTERVAL: Duration = Duration::from_millis(3);
/// The node that is drained and undrained.
const TOGGLED: u16 = 4;
const NODES: [u16; 4] = [1, 2, 3, TOGGLED];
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
    fn name(self) -> &'static str {
        match self {
            Self::Leaving => "leaving node",
            Self::Joining => "joining node",
            Self::GroupLeader => "group leader",
            Self::ManagerLeader => "manager leader",
        }
    }
}

pub fn victims(list: &str) -> Result<Box<[Kill]>, &'static str> {
    let expected =
        "expected a list of leaving, joining, group-leader and manager-leader, or all, or none";
    let known = |name| match name {
        "leaving" => Ok(Kill::Leaving),
        "joining" => Ok(Kill::Joining),
        "group-leader" => Ok(Kill::GroupLeader),
        "manager-leader" => Ok(Kill::ManagerLeader),
        _ => Err(expected),
    };
    match list {
        "none" => Ok(Box::default()),
        "all" => Ok([Kill::Leaving, Kill::Joining, Kill::GroupLeader, Kill::ManagerLeader].into()),
        _ => list.split(',').map(known).collect(),
    }
}

/// Returns the name of a move state without its `MOVE_STATE_` prefix.
fn name_of(state: MoveState) -> &'static str {
    state.as_str_name().trim_start_matches("MOVE_STATE_")
}

/// The number and target state of each kill.
fn schedule(times: u64) -> impl Iterator<Item = (u64, MoveState)> {
    (1..=times).zip(STATES.into_iter().cycle())
}

/// Formats a table of kills by victim kind and move state.
pub fn table(kills: &[Kill], times: u64) -> String {
    let count = |state| schedule(times).filter(|(_, target)| *target == state).count();
    let names = STATES.map(|state| format!("{:>10}", name_of(state))).concat();
    let counts = STATES.map(|state| format!("{:>10}", count(state))).concat();
    let rows: Vec<_> = kills.iter().map(|kill| format!("{:<18}{counts}", kill.name())).collect();
    format!("{:<18}{names}\n{}", "kills by state", rows.join("\n"))
}

/// Kills nodes of one kind. There are no probes, which would measure failovers rather than moves.
pub async fn run(
    cluster: &mut Cluster,
    spec: &Spec,
    clients: u64,
    kill: Kill,
    times: u64,
) -> Result<()> {
    cluster.add_node()?;
    let client = cluster.client().await?;
    waits::even(&client, &NODES).await?;
    let (table, kind) = (client.routes().await?, kill.name());
    let mut work = Workload::preload(cluster, spec, clients).await?;
    work.resume();
    let all_groups_write = |stats: &Stats| {
        let written = || table.shards.iter().filter(|it| stats.span.written.contains(&it.id.0));
        table.groups.iter().all(|group| written().any(|shard| shard.group == group.id))
    };
    let mut is_draining = false;
    for (number, state) in schedule(times) {
        let (step, victim) = catch_move(&client, &table, kill, state, &mut is_draining).await?;
        let failover = async {
            // The process has exited, so it cannot serve any request of this span.
            work.load.begin_span();
            let (began, what) = (Instant::now(), "every group accepts writes again");
            work.load.wait(what, READY, all_groups_write).await.map(|()| began.elapsed())
        };
        let gap_ms = Outage::Kill.during(cluster, victim, failover).await?.as_millis();
        cluster.wait_ready().await?;
        waits::back(&client, victim).await?;
        let (Move { id, group, .. }, state) = (step, name_of(state));
        println!(
            "kill {number} of a {kind}: node {victim}, move {id} of group {group} in {state}; every group accepted a \
             write after {gap_ms} ms"
        );
    }
    if is_draining {
        admin::drain(&client, TOGGLED, false).await?;
    }
    waits::even(&client, &NODES).await?;
    work.end_step(cluster, &NODES).await?;
    let moved = admin::replacements(&client, MoveState::Done).await?.len();
    let undone = admin::replacements(&client, MoveState::Cancelled).await?.len();
    println!(
        "{kind}: {moved} recent moves completed, {undone} rolled back or abandoned; no orphans, homes and replicas \
         match the quotas\n  {work}"
    );
    work.verdict(Vec::new())
}

/// Keeps replicas moving until a replacement is in `state`. Returns that move and the node to kill.
async fn catch_move(
    client: &Client,
    table: &RoutingTable,
    kill: Kill,
    state: MoveState,
    is_draining: &mut bool,
) -> Result<(Move, u16)> {
    let deadline = Instant::now() + MOVES_TIMEOUT;
    loop {
        // If the manager or the victim cannot be determined right now, retry.
        let moves = client.admin().moves(false).await.ok();
        let caught = moves.iter().flatten().find(|step| {
            let is_data_replica = step.group != 0 && step.from.is_some() && step.to.is_some();
            step.kind() == MoveKind::Reseat && step.state() == state && is_data_replica
        });
        if let Some(step) = caught
            && let Some(victim) = victim(client, table, kill, step).await
        {
            return Ok((step.clone(), u16::try_from(victim)?));
        }
        ensure!(
            Instant::now() < deadline,
            "no move was observed in {} within {MOVES_TIMEOUT:?}; the manager's moves: {moves:?}",
            state.as_str_name()
        );
        let holders = &NODES[..NODES.len() - usize::from(*is_draining)];
        if moves.is_some_and(|moves| moves.is_empty())
            && client.status(false).await.is_ok_and(|it| quotas::check(&it, holders).is_ok())
        {
            *is_draining = !*is_draining;
            admin::drain(client, TOGGLED, *is_draining).await?;
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn victim(client: &Client, table: &RoutingTable, kill: Kill, step: &Move) -> Option<u32> {
    match kill {
        Kill::Leaving => step.from.map(|replica| replica.node),
        Kill::Joining => step.to.map(|replica| replica.node),
        Kill::GroupLeader => {
            let key = table.key_in("leader", |shard| shard.group.0 == step.group)?;
            Some(client.get(key).await.ok()?.receipt.node.0)
        }
        Kill::ManagerLeader => Some(client.admin().overview().await.ok()?.leader),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kill_report_has_a_row_per_kind_of_node_and_a_column_per_move_state() {
        let text = table(&[Kill::Leaving, Kill::Joining], 10);
        let rows: Vec<Vec<&str>> =
            text.lines().map(|line| line.split_whitespace().collect()).collect();
        assert_eq!(rows.len(), 3);
        assert_eq!(
            rows[0][3..],
            ["CREATE", "SEED", "CATCH_UP", "VERIFY", "LEAD", "SWAP", "RETIRE"]
        );
        assert_eq!(rows[1], ["leaving", "node", "2", "2", "2", "1", "1", "1", "1"]);
        assert_eq!(rows[2][2..], rows[1][2..]);
    }

    #[test]
    fn kill_targets_are_parsed_and_malformed_lists_are_rejected() {
        assert_eq!(victims("none").ok().map(Vec::from), Some(Vec::new()));
        assert_eq!(victims("all").ok().map(Vec::from).map(|kinds| kinds.len()), Some(4));
        let two = vec![Kill::GroupLeader, Kill::Leaving];
        assert_eq!(victims("group-leader,leaving").ok().map(Vec::from), Some(two));
        for bad in ["", "everybody", "leaving,", "leaving,all"] {
            assert_eq!(victims(bad).ok().map(Vec::from), None, "{bad:?}");
        }
    }
}
