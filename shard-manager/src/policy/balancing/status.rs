//! Describes the nodes' sizes and loads to operators, and says why an imbalance remains. Pure.

#[cfg(test)]
mod tests;

use annulus_proto::v1;
use annulus_proto::v1::BalanceMode;
use annulus_text::units::human_bytes;

use super::gain::{displaced_leader, needs_repair};
use crate::policy::executor::Now;
use crate::policy::observed::ObservedState;
use crate::policy::observed::meter::Measurements;
use crate::policy::outlook::Observations;
use crate::policy::pacing::next_change_ms;
use crate::policy::schedule::is_manual;
use crate::policy::shares::{Owners, Portion};
use crate::stored::command::balance::{after_ms, loads, mode, name_of, sizes};
use crate::stored::command::merges::is_pinned;
use crate::stored::command::splits::spreads_leaders;
use crate::stored::state::StateExt;

/// Builds the balance for a reply whose other fields are set. `futile` is the balancer's last result.
pub(crate) fn status(
    state: &v1::ManagerState,
    observed: &ObservedState,
    now: Now,
    growth: &v1::GrowthStatus,
    futile: &[BalanceMode],
) -> v1::BalanceStatus {
    let age_ms = |stats: &v1::ShardStats| now.group_ms.saturating_sub(stats.stored_ms);
    let mut status = v1::BalanceStatus {
        mode: mode(state).into(),
        after_ms: after_ms(state),
        sizes_age_ms: sizes(state).map(age_ms),
        loads_age_ms: loads(state).map(age_ms),
        ..Default::default()
    };
    let Some(Measurements { bytes, rates, requests_per_second: requests, .. }) =
        observed.meter.measurements(now.mono_ms)
    else {
        return status;
    };
    let replicas = Owners::replicas(state, now.group_ms);
    let mut leaders = Owners::leaders(state, now.group_ms);
    let actual = observed.leaders(state, now.mono_ms);
    for (shard, owners) in state.shards.iter().zip(&mut leaders.by_shard) {
        if let Some(leader) = actual.get(&shard.group) {
            *owners = vec![leader.node];
        }
    }
    let load_portions = leaders.divide(&rates);
    let request_portions = leaders.divide(&requests);
    for Portion { node, amount, share } in replicas.divide(&bytes) {
        status.nodes.push(v1::NodeBalance {
            node,
            bytes: amount,
            share_bytes: share,
            requests_per_second: leaders.amount(node, &requests),
            share_requests_per_second: share_of(node, &request_portions),
            load_per_second: Some(leaders.amount(node, &rates)),
            share_load_per_second: Some(share_of(node, &load_portions)),
        });
    }
    status.nodes.sort_by_key(|node| node.node);
    for (kind, owners, figures, worst) in [
        (BalanceMode::Size, &replicas, &bytes, replicas.uneven_size(state, &bytes)),
        (BalanceMode::Load, &leaders, &rates, leaders.uneven_load(state, &rates)),
    ] {
        let Some(worst) = worst else { continue };
        let case = Case { state, observed, now, growth, kind, owners, figures, worst };
        status.imbalances.push(case.describe(futile.contains(&kind)));
    }
    v1::BalanceStatus {
        shard_bytes: bytes,
        shard_requests_per_second: requests,
        shard_load_per_second: rates,
        ..status
    }
}

/// The node's share, or 0 if it has none.
fn share_of(node: u32, portions: &[Portion]) -> u64 {
    portions.iter().find(|portion| portion.node == node).map_or(0, |portion| portion.share)
}

/// One imbalance with its circumstances.
struct Case<'a> {
    state: &'a v1::ManagerState,
    observed: &'a ObservedState,
    now: Now,
    growth: &'a v1::GrowthStatus,
    kind: BalanceMode,
    owners: &'a Owners,
    /// Each shard's size or load.
    figures: &'a [u64],
    worst: Portion,
}

/// A cause and its remedy.
type Explanation = (String, String);

fn explain(cause: impl Into<String>, remedy: impl Into<String>) -> Explanation {
    (cause.into(), remedy.into())
}

impl Case<'_> {
    fn is_load(&self) -> bool {
        self.kind == BalanceMode::Load
    }

    fn format(&self, amount: u64) -> String {
        if self.is_load() { format!("{amount} load units/s") } else { human_bytes(amount) }
    }

    fn describe(&self, is_futile: bool) -> v1::Imbalance {
        let Portion { node, amount, share } = self.worst;
        let (subject, verb) = if self.is_load() { ("load", "serves") } else { ("data", "holds") };
        let measured = format!(
            "The {subject} is uneven: node {node} {verb} {}, which is {} % of its share of {}.",
            self.format(amount),
            self.worst.percent(),
            self.format(share)
        );
        let is_moving = self.state.unfinished().next().is_some()
            || (!self.growth.planned.is_empty() && self.growth.blocked.is_empty());
        let obstacle = match self.single_shard().or_else(|| self.suspension()) {
            None if !is_moving => self.obstacle(is_futile),
            found => found,
        };
        let is_pending = obstacle.is_none();
        let (cause, remedy) = obstacle.unwrap_or_else(|| self.progress(is_moving));
        let reasons = vec![measured, cause];
        v1::Imbalance { kind: self.kind.into(), node, is_pending, reasons, remedy }
    }

    /// Explains an imbalance that one shard would cause on any node.
    fn single_shard(&self) -> Option<Explanation> {
        let Self { owners, figures, .. } = *self;
        let own = owners.shards_of(self.worst.node, figures);
        let (shard, amount) = own.max_by_key(|(_, figure)| *figure)?;
        let share = owners.divide(figures).iter().map(|portion| portion.share).max()?;
        let alone = Portion { amount, share, ..self.worst };
        if !alone.is_above() || 5 * amount < 4 * self.worst.amount {
            return None;
        }
        let cause = format!(
            "Shard {shard} alone has {}. A shard cannot be divided, so neither moves nor more nodes would help.",
            self.format(amount)
        );
        let mean = figures.iter().sum::<u64>() / figures.len() as u64;
        let is_exceptional = Portion { share: mean, ..alone }.is_above();
        if is_exceptional {
            return Some(explain(cause, self.spread_keys()));
        }
        let remedy = "The shards are too few for the nodes. Accept that, or restore a backup into a new cluster with \
            more shards.";
        Some(explain(cause, remedy))
    }

    /// Explains an imbalance that is due more to the number of the node's shards than to their sizes or loads.
    fn uneven_shard_count(&self) -> Option<Explanation> {
        let Portion { node, amount, share } = self.worst;
        let shards = self.figures.len();
        let count = self.owners.shards_of(node, self.figures).count();
        // The node's amount if all shards were alike.
        let even_amount = self.figures.iter().sum::<u64>() * count as u64 / shards as u64;
        if amount.abs_diff(even_amount) >= even_amount.abs_diff(share) {
            return None;
        }
        let verb = if self.is_load() { "leads" } else { "holds" };
        let cause = format!(
            "The placement is the main cause, not the keys: node {node} {verb} {count} of the {shards} shards, and \
                the manager finds no clearly better choice."
        );
        let remedy = if self.is_load()
            && sizes(self.state).is_some()
            && !spreads_leaders(self.state)
        {
            "Balancing by size can leave other nodes too few replicas to lead. Run `kvctl rebalance plan`, and apply \
                the plan. If that does not help, `kvctl settings set balance shards` spreads the shards evenly, \
                whatever their sizes."
        } else {
            "Run `kvctl rebalance plan`, and apply the plan. If it is empty, the zones, the weights or the shard \
                count allow nothing better."
        };
        Some(explain(cause, remedy))
    }

    fn spread_keys(&self) -> &'static str {
        if self.is_load() {
            "Find the hot keys with `kvctl hot`. Keys with the same `{tag}` share a shard, so use more distinct tags, \
                or let followers serve the reads with a weaker read mode."
        } else {
            "Find the large shards with `kvctl shards`. Keys with the same `{tag}` share a shard, so use more distinct \
                tags, or size every disk for the largest node."
        }
    }

    /// A reason that stops balancing even if moves are due.
    fn suspension(&self) -> Option<Explanation> {
        if self.state.settings().paused {
            return Some(explain("Moves are paused.", "Run `kvctl rebalance resume`."));
        }
        needs_repair(self.state, &self.observed.corrupt(self.state)).then(|| {
            explain(
                "Balancing waits while a replica is down or corrupt.",
                "Start or replace its node. `kvctl moves` shows the repairs.",
            )
        })
    }

    fn obstacle(&self, is_futile: bool) -> Option<Explanation> {
        let Self { state, kind, .. } = *self;
        let has_pin = |group: &v1::GroupRecord| is_pinned(group) && group.pinned == self.worst.node;
        let displaced = displaced_leader(state, self.observed, self.now).filter(|_| self.is_load());
        Some(if !self.is_load() && !self.growth.shortages.is_empty() {
            explain("Moves wait for disk space.", "Enlarge the disks, or add a node.")
        } else if self.is_load() && !state.leader_zones.is_empty() {
            explain(
                "Leaders do not follow load while `leader_zones` is set.",
                "Move the busy groups with `kvctl leader move`, or clear that setting.",
            )
        } else if mode(state) < kind {
            explain(
                format!("The manager ignores this, because `balance` is {}.", name_of(mode(state))),
                format!("Run `kvctl settings set balance {}`.", name_of(kind)),
            )
        } else if let Some(node) = displaced {
            explain(
                format!("Leaders do not follow load while node {node} is not leading its groups."),
                "If this lasts, check that node's disk and links, or drain it.",
            )
        } else if is_manual(state) && !is_futile {
            explain(
                "Rebalancing is manual.",
                "Run `kvctl rebalance plan`, and apply the plan. It is empty until this has lasted for `balance_after`.",
            )
        } else if !is_futile {
            return None;
        } else if self.is_load() && state.groups.iter().any(has_pin) {
            explain("An operator has pinned leaders to that node.", "Run `kvctl leader balance`.")
        } else if !self.growth.enabled {
            explain(
                "The groups cannot split, because growth is off.",
                "Run `kvctl settings set growth on`.",
            )
        } else if let Some(node) =
            Observations::of(state, self.observed, self.now).split_blocker(state)
        {
            explain(
                format!("The storage engine of node {node} cannot split groups."),
                "Replace it with a node that uses fjall.",
            )
        } else if let Some(explanation) = self.uneven_shard_count() {
            explanation
        } else if self.is_load() {
            explain(
                "The manager finds no clearly better choice of leaders. The hot shards are too few, change too \
                    quickly, or have their replicas on the same nodes, and load never copies data.",
                self.spread_keys(),
            )
        } else {
            explain(
                "The manager finds no clearly better placement for shards of these sizes.",
                self.spread_keys(),
            )
        })
    }

    fn progress(&self, is_moving: bool) -> Explanation {
        if is_moving {
            return explain(
                "Splits or moves are running.",
                "Wait for them with `kvctl moves --wait`.",
            );
        }
        let stats = if self.is_load() { loads(self.state) } else { sizes(self.state) };
        let cause = match next_change_ms(self.state, stats).saturating_sub(self.now.group_ms) {
            0 => format!(
                "The manager looks for a better placement once this has lasted for {} s.",
                after_ms(self.state).div_ceil(1_000)
            ),
            wait_ms => format!(
                "The manager has balanced by {} recently, and waits another {} s so that it does not oscillate.",
                name_of(self.kind),
                wait_ms.div_ceil(1_000)
            ),
        };
        explain(cause, "Wait, or lower the setting `balance_after`.")
    }
}

/// Adds each node's size and load, before and after the steps, to a plan for `state`.
pub(crate) fn add_figures(
    plan: &mut v1::RebalancePlan,
    state: &v1::ManagerState,
    measured: &Measurements,
    now_ms: u64,
) {
    let mut after = state.clone();
    for group in &mut after.groups {
        for step in plan.steps.iter().filter(|step| step.group == group.id) {
            match (step.kind(), step.to) {
                (v1::MoveKind::Reseat, to) => {
                    group.members.retain(|member| Some(*member) != step.from);
                    group.members.extend(to);
                }
                (v1::MoveKind::Rehome, Some(to)) => (group.home, group.pinned) = (to.node, 0),
                _ => {}
            }
        }
    }
    for (state, nodes) in [(state, &mut plan.before), (&after, &mut plan.after)] {
        let replicas = Owners::replicas(state, now_ms);
        let leaders = Owners::leaders(state, now_ms);
        for node in nodes {
            node.bytes = Some(replicas.amount(node.node, &measured.bytes));
            node.requests_per_second =
                Some(leaders.amount(node.node, &measured.requests_per_second));
        }
    }
}
