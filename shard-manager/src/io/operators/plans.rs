//! Operators' requests to show and apply a plan.

use std::collections::BTreeSet;
use std::sync::Arc;

use annulus_proto::v1;
use annulus_proto::v1::growth_command::Command as Growth;
use annulus_proto::v1::manager_command::Command;
use annulus_runtime::blocking::in_place;
use annulus_types::features::{MERGE_VERSION, SPREAD_VERSION};
use annulus_types::{Error, MayHaveApplied};

use super::{check_plannable, growth_command};
use crate::io::manager::Manager;
use crate::policy::planner::{Priority, Step};
use crate::policy::planner_adapter::{
    WeightSource, has_unapplied_weights, is_coarse, plan_id, plan_where,
};
use crate::policy::what_if::{Observations, converge, missing_headroom};
use crate::policy::{balancing, growth, merging};
use crate::stored::command::splits::{counts_shards, spreads_leaders};
use crate::stored::command::spreading;
use crate::stored::state::StateExt;

struct Offer {
    planned: v1::RebalancePlan,
    table_version: u64,
    /// The sizes that the plan assumes, if they are not stored yet.
    shard_stats: Option<v1::SetShardStats>,
    /// Whether applying the plan must approve further work.
    needs_approval: bool,
}

impl Manager {
    /// The present plan. If splits come first, it has only repairs and drains, and an unmet goal names the splits and
    /// the plan id for clients that do not know about splits.
    async fn offer(&self) -> Result<Offer, Error> {
        let (term, mut state) = self.read().await?;
        check_plannable(&state)?;
        let (observed, now) = {
            let (leader_state, now) = self.leader_state(term)?;
            (leader_state.observations.clone(), now)
        };
        let seen = Observations::of(&state, &observed, now);
        // In all other cases the driver has already stored the sizes that a rebalance needs.
        let mut shard_stats = None;
        let is_held = state.settings().paused || has_unapplied_weights(&state);
        if is_held {
            shard_stats = in_place(|| {
                balancing::assume_sizes(Arc::make_mut(&mut state), &seen, now.group_ms)
            });
        }
        let Observations { corrupt, space, measured, .. } = &seen;
        let version = self.group.machine_version();
        let splits = in_place(|| growth::leading_splits(&state, &observed, now, version));
        let keep = |step: &Step| splits == 0 || step.priority != Priority::Rebalance;
        let mut planned = in_place(|| {
            plan_where(&state, corrupt, space, now.group_ms, WeightSource::Wanted, keep)
        });
        if shard_stats.is_some() {
            // The rules quote sizes that change with every write, and the id must last until the plan is applied.
            let bare = |step: &v1::Move| v1::Move { rule: String::new(), ..step.clone() };
            planned.plan =
                plan_id(state.table_version, &Vec::from_iter(planned.steps.iter().map(bare)));
        }
        if let Some(measured) = measured {
            balancing::add_figures(&mut planned, &state, measured, now.group_ms);
        }
        // A repair that already waits would show up in every prediction.
        if planned.shortages.iter().all(|shortage| shortage.priority > 0) {
            planned.missing_headroom = in_place(|| missing_headroom(&state, space, now.group_ms));
        }
        if splits > 0 {
            // `kvctl` recognizes this line by the text before the colon.
            planned.unmet.push(format!(
                "splits come first: {splits} due, followed by a rebalance; plan {} includes them",
                planned.plan
            ));
        }
        if splits > 0 && (is_held || state.settings().rebalance_manual) {
            planned.unmet.extend(in_place(|| balancing::forecast(&state, &seen, now.group_ms)));
        }
        if planned.steps.is_empty() && splits == 0 && has_unapplied_weights(&state) {
            // `kvctl` recognizes this line by the text before the colon.
            planned.unmet.push(format!(
                "weights or zones have changed: repairs and other automatic moves use the old ones until you run \
                    `kvctl rebalance apply {}`",
                planned.plan
            ));
        }
        let is_coarse = is_coarse(&state, now.group_ms, WeightSource::Wanted);
        let adopts_spread =
            version >= SPREAD_VERSION && growth::is_enabled(&state) && !spreads_leaders(&state);
        let mut offer = None;
        if is_coarse || adopts_spread {
            offer = in_place(|| finer_balance(&state, version, now.group_ms, planned.plan));
        }
        let has_offer = offer.is_some();
        planned.unmet.extend(offer);
        // The approval also tells the policy that the cluster no longer keeps its quotas.
        let is_manual = state.settings().rebalance_manual;
        let waits = is_manual || !counts_shards(&state);
        let has_merges = is_manual && in_place(|| merging::next(&state)).is_some();
        let needs_approval = is_coarse || ((splits > 0 || has_offer) && waits) || has_merges;
        Ok(Offer { planned, table_version: state.table_version, shard_stats, needs_approval })
    }

    /// Plans a rebalance without starting it. Groups with an unfinished move are skipped and counted.
    ///
    /// # Errors
    /// `NotReady` while every group has an unfinished move.
    pub async fn plan(&self) -> Result<v1::RebalancePlan, Error> {
        Ok(self.offer().await?.planned)
    }

    /// Starts the plan with this id, including the splits that it needs and the merges that are due.
    ///
    /// # Errors
    /// `BadRequest` if the plan is out of date; `NotReady` while every group has an unfinished move.
    pub async fn apply_plan(&self, plan: u64, dry_run: bool) -> Result<v1::ChangeReply, Error> {
        let Offer { planned, table_version, shard_stats, needs_approval } = self.offer().await?;
        if planned.plan != plan {
            let message = format!(
                "the cluster has changed since plan {plan} was shown; the current plan is {}",
                planned.plan
            );
            return Err(Error::bad_request("plan", message));
        }
        let moves = v1::AddMoves {
            plan,
            table_version,
            moves: planned.steps,
            why: "an operator applied the plan".to_owned(),
            applied: true,
            shard_stats,
        };
        let mut reply = self.change(Command::AddMoves(moves), dry_run).await?;
        if needs_approval {
            let approved = self.change(growth_command(Growth::Approve(true)), dry_run).await;
            // The moves are committed, even if the approval is not.
            let applied = |error| Error { may_have_applied: MayHaveApplied::Yes, ..error };
            let approved = if dry_run { approved } else { approved.map_err(applied) };
            reply.decisions.extend(approved?.decisions);
        }
        Ok(reply)
    }
}

/// Offers this release's balance to an upgraded cluster, unless it would change nothing. It is an unmet goal rather than
/// steps, because `kvctl wait` of every release takes a plan with steps for an unbalanced cluster.
fn finer_balance(state: &v1::ManagerState, version: u16, now_ms: u64, plan: u64) -> Option<String> {
    let starts_merging = version >= MERGE_VERSION && !counts_shards(state);
    let without =
        counts_shards(state).then(|| converge(&mut state.clone(), &BTreeSet::new(), now_ms));
    let mut state = state.clone();
    state.growth.as_mut()?.counts_shards = true;
    if version >= SPREAD_VERSION {
        spreading::adopt(&mut state);
    }
    let work = converge(&mut state, &BTreeSet::new(), now_ms);
    if without.as_ref() == Some(&work) {
        return None;
    }
    let merges = if starts_merging { merging::planned(&state).len() } else { 0 };
    let later = if merges > 0 { format!(", and later {merges} merges") } else { String::new() };
    // `kvctl` recognizes this line by the text before the colon.
    (work.splits + work.moves > 0 || merges > 0).then(|| {
        format!(
            "finer balance comes first: the cluster keeps the balance of an earlier release until its nodes change or \
                you run `kvctl rebalance apply {plan}`, which starts {} splits and {} moves that copy {} bytes{later}",
            work.splits, work.moves, work.bytes
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stored::state::from_plan;
    use crate::testing::plan_of;

    #[test]
    fn finer_balance_offers_merges_if_the_version_has_them() {
        let mut state = from_plan(&v1::Plan { lanes: 2, growth: true, ..plan_of(3) }).unwrap();
        state.growth = Some(v1::Growth { enabled: true, ..Default::default() });
        let offer = finer_balance(&state, MERGE_VERSION, 0, 1).unwrap();
        assert!(offer.ends_with("0 moves that copy 0 bytes, and later 3 merges"), "{offer}");
        assert_eq!(finer_balance(&state, MERGE_VERSION - 1, 0, 1), None);
    }

    #[test]
    fn finer_balance_offers_two_groups_per_node_from_five_nodes_on() {
        let offer = |nodes, version| {
            let plan = v1::Plan { lanes: 1, growth: true, machine_version: 6, ..plan_of(nodes) };
            finer_balance(&from_plan(&plan).unwrap(), version, 0, 1)
        };
        let five = offer(5, SPREAD_VERSION).unwrap();
        assert!(five.ends_with("5 splits and 0 moves that copy 0 bytes"), "{five}");
        assert_eq!(offer(4, SPREAD_VERSION), None);
        assert_eq!(offer(5, SPREAD_VERSION - 1), None);
    }
}
