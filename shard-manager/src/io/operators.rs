//! Operator requests: the methods behind the `Admin` service.
//!
//! Each change is one command and is committed before the reply. A dry run applies the command to a copy of the state.
//! Reads are served by the leader after it confirms its leadership.
//!
//! Reads fail with `NotLeader`, with `NoQuorum`, or with `NotReady` before bootstrap. Changes fail with `BadRequest` if
//! they are invalid, and otherwise like any proposal.

mod placement;
mod plans;
mod prefix_quotas;
mod recovery;
mod what_if;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use annulus_proto::v1;
use annulus_proto::v1::explain_request::About;
use annulus_proto::v1::growth_command::Command as Growth;
use annulus_proto::v1::manager_command::Command;
use annulus_runtime::blocking::in_place;
use annulus_types::features::{
    BALANCE_VERSION, COUNTING_VERSION, MERGE_VERSION, SPLIT_VERSION, SURPLUS_VERSION,
};
use annulus_types::{Error, MayHaveApplied};
use bytes::Bytes;
use prost::Message as _;

use crate::io::manager::Manager;
use crate::policy::balancing;
use crate::policy::growth;
use crate::policy::merging;
use crate::policy::voters;
use crate::stored::command::apply;
use crate::stored::state::{StateExt, id_of, is_up, members_on};

/// Explains why a drain is blocked and what to do about it, if too few other nodes are up.
fn drain_blocker(state: &v1::ManagerState, node: u32) -> Option<v1::Decision> {
    let can_receive = |other: &&v1::NodeRecord| {
        let holds_data = other.info.as_ref().is_some_and(|info| info.storage);
        id_of(other) != node && is_up(other) && !other.draining && holds_data
    };
    let (others, copies) = (state.nodes.iter().filter(can_receive).count(), state.replication);
    (others < copies as usize).then(|| v1::Decision {
        what: format!("the drain is blocked: node {node} keeps its replicas for now"),
        why: format!(
            "{copies} copies need {copies} nodes, but only {others} others are up; start another node and the drain \
                resumes automatically, or cancel it with `kvctl node undrain {node}`"
        ),
        node,
        ..Default::default()
    })
}

/// How long a read waits for the leader to confirm its leadership.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

impl Manager {
    /// Reads the state linearizably.
    pub(crate) async fn read(&self) -> Result<(u64, Arc<v1::ManagerState>), Error> {
        let term = self.leading()?;
        self.group.read_grant(false, READ_TIMEOUT).await?;
        Ok((term, self.state()?))
    }

    pub(crate) async fn change(
        &self,
        command: Command,
        dry_run: bool,
    ) -> Result<v1::ChangeReply, Error> {
        let outcome = if dry_run {
            let (term, state) = self.read().await?;
            let now_ms = self.leader_state(term)?.1.group_ms;
            let command = v1::ManagerCommand { command: Some(command) };
            let applied = apply(Some(state.as_ref()), &command, now_ms);
            applied.map_err(|rejection| Error::from(&rejection))?.1
        } else {
            self.leading()?;
            self.propose(command).await?
        };
        Ok(v1::ChangeReply { id: outcome.id, decisions: outcome.decisions })
    }

    /// The status of all nodes and unfinished moves.
    pub async fn overview(&self) -> Result<v1::OverviewReply, Error> {
        let (term, state) = self.read().await?;
        let (leader_state, now) = self.leader_state(term)?;
        let node = |record: &v1::NodeRecord| {
            let id = id_of(record);
            let replicas =
                state.groups.iter().map(|group| members_on(group, id).count()).sum::<usize>();
            v1::NodeOverview {
                node: id,
                state: record.state,
                draining: record.draining,
                seats: u32::try_from(replicas).unwrap_or(u32::MAX),
                silent_ms: leader_state.observations.heartbeat_age_ms(record, now.mono_ms),
            }
        };
        let manager = state.manager.as_ref().map(|group| group.members.clone());
        Ok(v1::OverviewReply {
            leader: self.host.options().own.info.id.0,
            term,
            era: state.era,
            paused: state.settings().paused,
            table_version: state.table_version,
            nodes: state.nodes.iter().map(node).collect(),
            manager: manager.unwrap_or_default(),
            moves: state.unfinished().cloned().collect(),
        })
    }

    /// How many voters the groups should have. Needs no leader. `None` until this replica has the manager's state.
    pub fn wanted_voters(&self) -> Option<v1::WantedVoters> {
        let state = self.state().ok()?;
        Some(v1::WantedVoters {
            data: voters::wanted_in_data_groups(&state),
            manager: voters::wanted_in_manager_group(&state),
        })
    }

    /// The moves that wait for disk space. Empty unless this replica is the leader.
    pub fn shortages(&self) -> Vec<v1::SpaceShortage> {
        let leader_state = self.leading().and_then(|term| self.leader_state(term));
        leader_state.map(|(leader_state, _)| leader_state.shortages.clone()).unwrap_or_default()
    }

    /// Drains, undrains or removes a node, or changes its weight or zone.
    pub async fn change_node(
        &self,
        change: v1::NodeChange,
        dry_run: bool,
    ) -> Result<v1::ChangeReply, Error> {
        let drains = matches!(change.change, Some(v1::node_change::Change::Draining(true)));
        let node = change.node;
        let mut reply = self.change(Command::ChangeNode(change), dry_run).await?;
        if drains {
            // Add this hint outside the command, whose result must be identical on all replicas.
            reply.decisions.extend(drain_blocker(&*self.state()?, node));
        }
        Ok(reply)
    }

    /// Starts or cancels a drain on behalf of a scale-down.
    ///
    /// # Errors
    /// `BadRequest` if the upgrade to state machine version 4 is not finished.
    pub async fn set_surplus(
        &self,
        change: v1::SurplusChange,
        dry_run: bool,
    ) -> Result<v1::ChangeReply, Error> {
        self.read().await?;
        let version = self.group.machine_version();
        if version < SURPLUS_VERSION {
            let message = format!(
                "needs state machine version {SURPLUS_VERSION}, but the cluster uses {version}; upgrade all nodes \
                    and run `kvctl upgrade finish`"
            );
            return Err(Error::bad_request("surplus", message));
        }
        self.change(Command::Surplus(change), dry_run).await
    }

    pub async fn settings(&self) -> Result<v1::ClusterSettings, Error> {
        Ok(self.read().await?.1.settings())
    }

    /// Changes the cluster settings, including whether moves are paused.
    pub async fn change_settings(
        &self,
        settings: v1::SettingsChange,
        dry_run: bool,
    ) -> Result<v1::ChangeReply, Error> {
        self.change(Command::Settings(settings), dry_run).await
    }

    /// The growth settings, the finished, running and planned splits and merges, and whether the cluster is at rest.
    pub async fn growth(&self) -> Result<v1::GrowthStatus, Error> {
        let (term, state) = self.read().await?;
        let (observed, now, is_idle, shortages, futile) = {
            let (leader_state, now) = self.leader_state(term)?;
            let is_idle = leader_state.idle_in.as_ref().is_some_and(|it| Arc::ptr_eq(it, &state));
            (
                leader_state.observations.clone(),
                now,
                is_idle,
                leader_state.shortages.clone(),
                leader_state.futile.clone(),
            )
        };
        let version = self.group.machine_version();
        Ok(in_place(|| {
            let mut status = growth::status(&state, &observed, now, version, is_idle);
            merging::add_status(&mut status, &state, &observed, now, version);
            status.shortages = shortages;
            status.balance = Some(balancing::status(&state, &observed, now, &status, &futile));
            status
        }))
    }

    /// Changes whether the manager splits groups, or the size at which it does.
    ///
    /// # Errors
    /// `BadRequest` if the setting needs an upgrade that is not finished, or the size is too small.
    pub async fn change_growth(
        &self,
        settings: v1::GrowthChange,
        dry_run: bool,
    ) -> Result<v1::ChangeReply, Error> {
        let (_, state) = self.read().await?;
        let version = self.version_for("growth", "splits", SPLIT_VERSION)?;
        let starts = settings.enabled == Some(true) && !growth::is_enabled(&state);
        let reply = self.change(growth_command(Growth::Settings(settings)), dry_run).await?;
        // Turning growth on adopts the balance by shards, even if the groups meet their quotas.
        let can_store = version >= COUNTING_VERSION;
        if starts && !dry_run && (can_store || !state.settings().rebalance_manual) {
            let adopt = if can_store { Growth::CountShards(true) } else { Growth::Approve(true) };
            let applied = |error| Error { may_have_applied: MayHaveApplied::Yes, ..error };
            self.change(growth_command(adopt), false).await.map_err(applied)?;
        }
        Ok(reply)
    }

    /// Sets how long the nodes must have been unchanged before groups merge. Zero turns merging off.
    ///
    /// # Errors
    /// `BadRequest` if the setting needs an upgrade that is not finished.
    pub async fn set_merge_after(&self, ms: u64, dry_run: bool) -> Result<v1::ChangeReply, Error> {
        self.read().await?;
        self.version_for("merge_after", "merges", MERGE_VERSION)?;
        self.change(growth_command(Growth::MergeAfterMs(ms)), dry_run).await
    }

    /// Changes the settings `balance` and `balance_after`.
    ///
    /// # Errors
    /// `BadRequest` if a value is invalid, or if the settings need an upgrade that is not finished.
    pub async fn change_balance(
        &self,
        change: v1::BalanceChange,
        dry_run: bool,
    ) -> Result<v1::ChangeReply, Error> {
        self.read().await?;
        let field = if change.mode.is_some() { "balance" } else { "balance_after" };
        self.version_for(field, "sizes and loads", BALANCE_VERSION)?;
        self.change(growth_command(Growth::Balance(change)), dry_run).await
    }

    /// Returns the state machine version, or an error if it is too old for a feature.
    pub(crate) fn version_for(
        &self,
        field: &'static str,
        feature: &str,
        needed: u16,
    ) -> Result<u16, Error> {
        let version = self.group.machine_version();
        if version >= needed {
            return Ok(version);
        }
        let message = format!(
            "{feature} need state machine version {needed}, but the cluster uses {version}; upgrade all \
                nodes and run `kvctl upgrade finish`"
        );
        Err(Error::bad_request(field, message))
    }

    /// Lists the unfinished moves, plus the retained finished ones if `ended` is set.
    pub async fn moves(&self, ended: bool) -> Result<Vec<v1::Move>, Error> {
        let (_, state) = self.read().await?;
        if ended {
            return Ok(state.moves.clone());
        }
        Ok(state.unfinished().cloned().collect())
    }

    /// Cancels a move and rolls it back.
    ///
    /// # Errors
    /// `BadRequest` if the move has started to change the voters. It then completes or times out. A split or merge
    /// cannot be cancelled either.
    pub async fn cancel_move(&self, id: u64, dry_run: bool) -> Result<v1::ChangeReply, Error> {
        let has_id = |growth: &v1::Growth| {
            growth.splits.iter().any(|it| it.id == id) || growth.merges.iter().any(|it| it.id == id)
        };
        if self.state().is_ok_and(|state| state.growth.as_ref().is_some_and(has_id)) {
            let message = format!(
                "{id} is a split or merge, which cannot be cancelled; to stop further ones, run \
                    `kvctl rebalance pause`, or `kvctl settings set merge_after off` for merges only"
            );
            return Err(Error::bad_request("id", message));
        }
        self.change(Command::Cancel(v1::CancelMove { id }), dry_run).await
    }

    /// Transfers a group's leadership to a member and pins it there until [`Manager::balance_leaders`].
    pub async fn move_leader(
        &self,
        group: u64,
        node: u32,
        dry_run: bool,
    ) -> Result<v1::ChangeReply, Error> {
        self.change(Command::Transfer(v1::TransferTo { group, node }), dry_run).await
    }

    /// Clears the leaders that operators pinned, so that every group returns to its preferred leader.
    pub async fn balance_leaders(&self, dry_run: bool) -> Result<v1::ChangeReply, Error> {
        self.change(Command::BalanceLeaders(v1::Plain {}), dry_run).await
    }

    /// Adds a tool's decision to the history.
    pub async fn add_note(&self, what: String, why: String) -> Result<v1::ChangeReply, Error> {
        self.change(Command::Note(note(what, why)?), false).await
    }

    /// Exports the whole state as an encoded `ManagerState`.
    pub async fn export(&self) -> Result<Bytes, Error> {
        let (_, state) = self.read().await?;
        Ok(Bytes::from(state.encode_to_vec()))
    }

    /// The decisions and moves that concern one node, group, shard or move, or all of them.
    ///
    /// # Errors
    /// `BadRequest` if the shard does not exist.
    pub async fn explain(&self, about: Option<About>) -> Result<v1::ExplainReply, Error> {
        let (_, state) = self.read().await?;
        explain(&state, about)
    }
}

/// Checks the texts of a note. Every command rewrites the whole history, so they must be short.
fn note(what: String, why: String) -> Result<v1::Decision, Error> {
    const MAX_BYTES: usize = 500;
    for (field, text, min_bytes) in [("what", &what, 1), ("why", &why, 0)] {
        if !(min_bytes..=MAX_BYTES).contains(&text.len()) || text.contains(char::is_control) {
            let message =
                format!("must be {min_bytes} to {MAX_BYTES} bytes without control characters");
            return Err(Error::bad_request(field, message));
        }
    }
    Ok(v1::Decision { what, why, ..Default::default() })
}

fn growth_command(command: Growth) -> Command {
    Command::Growth(v1::GrowthCommand { command: Some(command) })
}

/// Rejects planning while every group has an unfinished move.
fn check_plannable(state: &v1::ManagerState) -> Result<(), Error> {
    let moving: BTreeSet<u64> = state.unfinished().map(|step| step.group).collect();
    if moving.is_empty() || state.groups.iter().any(|group| !moving.contains(&group.id)) {
        return Ok(());
    }
    let reason =
        "every group has an unfinished move; plan again when some have finished".to_owned();
    Err(Error::not_ready(reason))
}

/// Filters the history and the moves for [`Manager::explain`].
fn explain(state: &v1::ManagerState, about: Option<About>) -> Result<v1::ExplainReply, Error> {
    let about = match about {
        Some(About::Shard(id)) => {
            let shard = state.shards.iter().find(|shard| shard.id == id);
            let Some(shard) = shard else {
                return Err(Error::bad_request("shard", format!("there is no shard {id}")));
            };
            Some(About::Group(shard.group))
        }
        other => other,
    };
    let touches = |step: &&v1::Move| match about {
        None | Some(About::Shard(_)) => true,
        Some(About::Group(group)) => step.group == group,
        Some(About::MoveId(id)) => step.id == id,
        Some(About::Node(node)) => {
            [step.from, step.to].into_iter().flatten().any(|member| member.node == node)
        }
    };
    let moves: Vec<v1::Move> = state.moves.iter().filter(touches).cloned().collect();
    let of_node: BTreeSet<u64> = match about {
        Some(About::Node(_)) => moves.iter().map(|step| step.id).collect(),
        _ => BTreeSet::new(),
    };
    let concerns = |decision: &&v1::Decision| match about {
        None | Some(About::Shard(_)) => true,
        Some(About::Group(group)) => decision.group == Some(group),
        Some(About::MoveId(id)) => decision.move_id == id,
        Some(About::Node(node)) => decision.node == node || of_node.contains(&decision.move_id),
    };
    let decisions = state.history.iter().filter(concerns).cloned().collect();
    Ok(v1::ExplainReply { decisions, moves })
}

#[cfg(test)]
mod tests {
    use annulus_types::ErrorKind;

    use super::*;
    use crate::stored::state::from_plan;
    use crate::testing::plan_of;

    #[test]
    fn planning_is_rejected_only_while_every_group_has_a_move() {
        let mut state = from_plan(&plan_of(3)).unwrap();
        assert!(check_plannable(&state).is_ok());
        let step = |group: &v1::GroupRecord| v1::Move { group: group.id, ..Default::default() };
        let moves: Vec<v1::Move> = state.groups.iter().map(step).collect();
        state.moves = moves[1..].to_vec();
        assert!(check_plannable(&state).is_ok());
        state.moves = moves;
        let refused = check_plannable(&state).unwrap_err();
        assert!(matches!(refused.kind, ErrorKind::NotReady { .. }));
        state.moves[0].set_state(v1::MoveState::Cancelled);
        assert!(check_plannable(&state).is_ok());
    }

    #[test]
    fn note_is_one_short_line() {
        assert!(note("x".repeat(500), String::new()).is_ok());
        for (what, why) in [("", ""), ("a\nb", ""), ("a", "\u{1b}[2J"), ("a", &"x".repeat(501))] {
            assert!(note(what.to_owned(), why.to_owned()).is_err(), "{what:?} {why:?}");
        }
    }

    #[test]
    fn explain_lists_only_the_decisions_about_the_requested_subject() {
        let mut state = from_plan(&plan_of(3)).unwrap();
        let group = state.shards[5].group;
        let member = |node| Some(v1::MemberRoute { node, replica: 1, learner: false });
        state.moves.push(v1::Move {
            id: 77,
            group,
            from: member(1),
            to: member(2),
            ..Default::default()
        });
        let decision = |what: &str| v1::Decision { what: what.to_owned(), ..Default::default() };
        state.history = vec![
            v1::Decision { node: 2, ..decision("node 2 joins") },
            v1::Decision { node: 2, group: Some(group), move_id: 77, ..decision("begins") },
            v1::Decision { group: Some(0), ..decision("the manager's own") },
        ];
        let found = |about| {
            let reply = explain(&state, about).unwrap();
            let what = reply.decisions.into_iter().map(|decision| decision.what);
            (what.collect::<Vec<_>>().join("; "), reply.moves.len())
        };
        assert_eq!(found(Some(About::Shard(5))), ("begins".to_owned(), 1));
        assert_eq!(found(Some(About::Group(0))), ("the manager's own".to_owned(), 0));
        assert_eq!(found(Some(About::Node(2))), ("node 2 joins; begins".to_owned(), 1));
        // The move also concerns the outgoing node.
        assert_eq!(found(Some(About::Node(1))), ("begins".to_owned(), 1));
        assert_eq!(found(Some(About::MoveId(77))), ("begins".to_owned(), 1));
        assert_eq!(found(None).1, 1);
        assert!(explain(&state, Some(About::Shard(128))).is_err());
    }
}
