//! JSON and table output for moves, splits, merges, rebalance plans and decisions.

mod merges;

use std::collections::BTreeMap;

use annulus_proto::v1;
use annulus_text::names::GroupNames;
use annulus_text::table::{Table, numbers, or_dash, words};
use annulus_text::units::human_bytes;
use serde::Serialize;

use self::merges::{PlannedMergeView, merges_table};
use crate::commands::growth::blocked_note;
use crate::commands::shortages::ShortageView;

/// Assumed copy rate of a replica replacement, for time estimates only. It leaves room for client traffic.
const ASSUMED_COPY_BYTES_PER_S: u64 = 16 << 20;

/// The start of the unmet goal that announces splits to clients that cannot list them.
const SPLITS_FIRST: &str = "splits come first:";
/// The start of the unmet goal that offers an upgraded cluster the balance by shards.
const FINER_FIRST: &str = "finer balance comes first:";
/// The start of the unmet goal of a plan that has no steps, but must be applied.
const UNAPPLIED: &str = "weights or zones have changed:";

/// The `kind` of a split among the moves.
pub const SPLIT: &str = "split";
/// The `kind` of a merge among the moves.
pub const MERGE: &str = "merge";

/// A move, or a split or merge that has started.
#[derive(Debug, PartialEq, Serialize)]
pub struct MoveView {
    pub id: u64,
    pub plan: u64,
    pub kind: &'static str,
    pub group: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub to: Option<u32>,
    /// The group that merges with `group`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub second: Option<u64>,
    /// The names that the two groups had when their merge started.
    #[serde(skip)]
    pub source_names: Option<[String; 2]>,
    /// The group that a split or merge creates.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub child: Option<u64>,
    /// The name that the child gets. Tables show it while the routing table lacks the child.
    #[serde(skip)]
    pub child_name: Option<String>,
    pub state: &'static str,
    pub bytes_done: u64,
    pub bytes: u64,
    pub rule: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub waiting: String,
}

/// A step of a rebalance plan.
#[derive(Debug, PartialEq, Serialize)]
pub struct StepView {
    pub kind: &'static str,
    pub group: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub to: Option<u32>,
    pub bytes: u64,
    pub estimated_s: u64,
    pub rule: String,
}

/// A split in a rebalance plan.
#[derive(Debug, PartialEq, Serialize)]
pub struct PlannedSplitView {
    /// Null if an earlier split of the plan creates the group.
    pub group: Option<u64>,
    pub name: String,
    pub child_name: String,
    /// The number of shards that stay.
    pub keep: usize,
    /// The number of shards that go to the child.
    pub give: usize,
    pub rule: String,
}

/// A node's number of preferred leaderships (`homes`), group replicas (`seats`) and shard copies.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
pub struct LoadView {
    pub homes: u32,
    pub seats: u32,
    pub copies: u32,
    /// The size of the copies, and the load of the shards that the node should lead. `None` unless they are measured.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub requests_per_second: Option<u64>,
}

/// A rebalance plan. Loads are keyed by node id.
#[derive(Debug, PartialEq, Serialize)]
pub struct PlanView {
    pub plan: u64,
    pub steps: Vec<StepView>,
    pub before: BTreeMap<u32, LoadView>,
    pub after: BTreeMap<u32, LoadView>,
    pub unmet: Vec<String>,
    /// The moves that are left out for lack of disk space. `unmet` describes them too.
    pub shortages: Vec<ShortageView>,
    /// Whether the manager splits groups.
    pub growth: bool,
    /// The splits that are needed, even if `growth` is off.
    pub splits: Vec<PlannedSplitView>,
    /// Why the splits do not start.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub splits_blocked: String,
    /// The merges that follow. There are none while a split or move is due.
    pub merges: Vec<PlannedMergeView>,
    /// Why the merges do not start.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub merges_blocked: String,
}

/// A decision that the manager recorded, with its reason.
#[derive(Debug, PartialEq, Serialize)]
pub struct DecisionView {
    pub at_ms: u64,
    pub what: String,
    pub why: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub move_id: Option<u64>,
}

fn kind(step: &v1::Move) -> &'static str {
    match step.kind() {
        v1::MoveKind::Reseat => "reseat",
        v1::MoveKind::Transfer => "transfer",
        v1::MoveKind::Rehome => "rehome",
    }
}

fn state(step: &v1::Move) -> &'static str {
    match step.state() {
        v1::MoveState::Planned => "planned",
        v1::MoveState::Create => "create",
        v1::MoveState::Seed => "seed",
        v1::MoveState::CatchUp => "catch_up",
        v1::MoveState::Verify => "verify",
        v1::MoveState::Lead => "lead",
        v1::MoveState::Swap => "swap",
        v1::MoveState::Retire => "retire",
        v1::MoveState::Done => "done",
        v1::MoveState::Undo => "undo",
        v1::MoveState::Cancelled => "cancelled",
    }
}

fn node_of(member: Option<&v1::MemberRoute>) -> Option<u32> {
    member.map(|member| member.node)
}

impl From<&v1::Move> for MoveView {
    fn from(step: &v1::Move) -> Self {
        Self {
            id: step.id,
            plan: step.plan,
            kind: kind(step),
            group: step.group,
            from: node_of(step.from.as_ref()),
            to: node_of(step.to.as_ref()),
            second: None,
            source_names: None,
            child: None,
            child_name: None,
            state: state(step),
            bytes_done: step.bytes_done,
            bytes: step.bytes,
            rule: step.rule.clone(),
            waiting: step.waiting.clone(),
        }
    }
}

impl From<&v1::Split> for MoveView {
    fn from(split: &v1::Split) -> Self {
        Self {
            id: split.id,
            plan: 0,
            kind: SPLIT,
            group: split.group,
            from: None,
            to: None,
            second: None,
            source_names: None,
            child: split.command.as_ref().map(|command| command.child),
            child_name: Some(format!("{}/{}", split.home, split.child_lane)),
            state: match split.state() {
                v1::SplitState::Planned => "planned",
                v1::SplitState::Running => "running",
                v1::SplitState::Done => "done",
                v1::SplitState::Failed => "failed",
            },
            bytes_done: 0,
            bytes: 0,
            rule: split.rule.clone(),
            waiting: String::new(),
        }
    }
}

impl MoveView {
    /// Lists moves, splits and merges in id order, which is the order in which the manager recorded them.
    pub fn list(moves: &[v1::Move], growth: &v1::GrowthStatus) -> Vec<Self> {
        let mut views: Vec<Self> = moves.iter().map(Self::from).collect();
        views.extend(growth.splits.iter().map(Self::from));
        views.extend(growth.merges.iter().map(Self::from));
        views.sort_by_key(|view| view.id);
        views
    }

    pub fn has_finished(&self) -> bool {
        matches!(self.state, "done" | "cancelled" | "failed" | "aborted")
    }

    /// Whether this is neither a split nor a merge.
    pub fn is_move(&self) -> bool {
        !matches!(self.kind, SPLIT | MERGE)
    }
}

impl From<&v1::Split> for PlannedSplitView {
    fn from(split: &v1::Split) -> Self {
        let command = split.command.as_ref();
        Self {
            group: (split.group != 0).then_some(split.group),
            name: format!("{}/{}", split.home, split.lane),
            child_name: format!("{}/{}", split.home, split.child_lane),
            keep: command.map_or(0, |command| command.keep.len()),
            give: command.map_or(0, |command| command.give.len()),
            rule: split.rule.clone(),
        }
    }
}

impl From<&v1::Move> for StepView {
    fn from(step: &v1::Move) -> Self {
        // Only a step that adds a replica copies data. Other steps take at most as long as an election.
        let copied =
            if step.kind() == v1::MoveKind::Reseat && step.to.is_some() { step.bytes } else { 0 };
        Self {
            kind: kind(step),
            group: step.group,
            from: node_of(step.from.as_ref()),
            to: node_of(step.to.as_ref()),
            bytes: step.bytes,
            estimated_s: 1 + copied / ASSUMED_COPY_BYTES_PER_S,
            rule: step.rule.clone(),
        }
    }
}

fn loads(loads: &[v1::NodeLoad]) -> BTreeMap<u32, LoadView> {
    let view = |load: &v1::NodeLoad| {
        let v1::NodeLoad { node, homes, seats, copies, bytes, requests_per_second } = *load;
        (node, LoadView { homes, seats, copies, bytes, requests_per_second })
    };
    loads.iter().map(view).collect()
}

impl PlanView {
    pub fn new(plan: &v1::RebalancePlan, growth: &v1::GrowthStatus) -> Self {
        let lists_splits = growth.enabled && !growth.planned.is_empty();
        let is_news = |goal: &&String| !(lists_splits && goal.starts_with(SPLITS_FIRST));
        Self {
            plan: plan.plan,
            steps: plan.steps.iter().map(StepView::from).collect(),
            before: loads(&plan.before),
            after: loads(&plan.after),
            unmet: plan.unmet.iter().filter(is_news).cloned().collect(),
            shortages: plan.shortages.iter().map(ShortageView::from).collect(),
            growth: growth.enabled,
            splits: growth.planned.iter().map(PlannedSplitView::from).collect(),
            splits_blocked: growth.blocked.clone(),
            merges: growth.planned_merges.iter().map(PlannedMergeView::from).collect(),
            merges_blocked: growth.merges_blocked.clone(),
        }
    }
}

impl From<&v1::Decision> for DecisionView {
    fn from(decision: &v1::Decision) -> Self {
        Self {
            at_ms: decision.at_ms,
            what: decision.what.clone(),
            why: decision.why.clone(),
            node: (decision.node != 0).then_some(decision.node),
            group: decision.group,
            move_id: (decision.move_id != 0).then_some(decision.move_id),
        }
    }
}

/// Formats moves, splits and merges. The columns `from` and `to` hold a move's nodes, or else a merge's second group
/// and the new group.
pub fn moves_table(moves: &[MoveView], names: &GroupNames) -> String {
    let mut table = Table::new([
        numbers("id"),
        numbers("plan"),
        words("kind"),
        words("group"),
        numbers("from"),
        numbers("to"),
        words("state"),
        numbers("done"),
        numbers("bytes"),
        words("waiting for"),
    ]);
    for step in moves {
        let child = step.child.and_then(|id| names.get(id)).or_else(|| step.child_name.clone());
        let of_move = |cell: String| or_dash(step.is_move().then_some(cell));
        let [group, from] = step
            .source_names
            .clone()
            .unwrap_or_else(|| [names.name(step.group), or_dash(step.from)]);
        table.row([
            step.id.to_string(),
            of_move(step.plan.to_string()),
            step.kind.to_owned(),
            group,
            from,
            child.unwrap_or_else(|| or_dash(step.to)),
            step.state.to_owned(),
            of_move(human_bytes(step.bytes_done)),
            of_move(human_bytes(step.bytes)),
            or_dash((!step.waiting.is_empty()).then(|| names.shorten(&step.waiting))),
        ]);
    }
    table.to_string()
}

fn splits_table(splits: &[PlannedSplitView]) -> Table<4> {
    Table::of(
        splits,
        [
            (words("split group"), |split| split.name.clone()),
            (words("new group"), |split| split.child_name.clone()),
            (words("shards"), |split| {
                format!("{} -> {} + {}", split.keep + split.give, split.keep, split.give)
            }),
            (words("rule"), |split| split.rule.clone()),
        ],
    )
}

fn steps_table(steps: &[StepView], names: &GroupNames) -> Table<7> {
    let mut table = Table::new([
        words("kind"),
        words("group"),
        numbers("from"),
        numbers("to"),
        numbers("bytes"),
        numbers("seconds"),
        words("rule"),
    ]);
    for step in steps {
        table.row([
            step.kind.to_owned(),
            names.name(step.group),
            or_dash(step.from),
            or_dash(step.to),
            human_bytes(step.bytes),
            step.estimated_s.to_string(),
            step.rule.clone(),
        ]);
    }
    table
}

fn measured_table(plan: &PlanView) -> Table<3> {
    let mut table = Table::new([numbers("node"), words("size"), words("requests/s")]);
    let size = |load: &LoadView| human_bytes(load.bytes.unwrap_or(0));
    let rate = |load: &LoadView| load.requests_per_second.unwrap_or(0);
    let none = LoadView::default();
    for (node, after) in &plan.after {
        let before = plan.before.get(node).unwrap_or(&none);
        table.row([
            node.to_string(),
            format!("{} -> {}", size(before), size(after)),
            format!("{} -> {}", rate(before), rate(after)),
        ]);
    }
    table
}

pub fn plan_table(plan: &PlanView, names: &GroupNames) -> String {
    let mut nodes = Table::new([numbers("node"), words("homes"), words("seats"), words("copies")]);
    let none = LoadView::default();
    for (node, after) in &plan.after {
        let before = plan.before.get(node).unwrap_or(&none);
        nodes.row([
            node.to_string(),
            format!("{} -> {}", before.homes, after.homes),
            format!("{} -> {}", before.seats, after.seats),
            format!("{} -> {}", before.copies, after.copies),
        ]);
    }
    let mut nodes = nodes.to_string();
    if plan.after.values().any(|load| load.bytes.is_some()) {
        nodes += &format!("\n{}", measured_table(plan));
    }
    let mut notes: String = plan.unmet.iter().map(|rule| format!("unmet goal: {rule}\n")).collect();
    if !plan.splits_blocked.is_empty() {
        notes += &(blocked_note(plan.splits.len(), &plan.splits_blocked) + "\n");
    }
    if !plan.merges_blocked.is_empty() {
        notes += &format!("the merges do not start yet: {}\n", plan.merges_blocked);
    }
    let (id, count) = (plan.plan, plan.steps.len());
    let steps = match count {
        0 => String::new(),
        _ => format!("\n{}", steps_table(&plan.steps, names)),
    };
    let head = match plan.splits.len() {
        splits if plan.growth && splits > 0 => format!(
            "plan {id}, {splits} splits and {count} steps; further steps are planned after the splits\n\n{}",
            splits_table(&plan.splits)
        ),
        _ if count > 0 => format!("plan {id}, {count} steps\n"),
        _ if plan.unmet.iter().any(|goal| goal.starts_with(FINER_FIRST)) => {
            format!(
                "plan {id}, which adopts this release's finer balance; its splits and moves are planned afterwards, so \
                    the figures below do not show their effect\n"
            )
        }
        0 if !plan.merges.is_empty() => {
            format!(
                "plan {id}, {} merges\n\n{}",
                plan.merges.len(),
                merges_table(&plan.merges, names)
            )
        }
        _ if plan.unmet.iter().any(|goal| goal.starts_with(UNAPPLIED)) => {
            format!("plan {id}, which applies the changed weights and zones\n")
        }
        _ if !plan.shortages.is_empty() => "the remaining moves wait for disk space\n".to_owned(),
        0 => "nothing to do\n".to_owned(),
        _ => "no move can improve the balance with the current groups\n".to_owned(),
    };
    names.shorten(&format!("{head}{steps}\n{nodes}{notes}"))
}

/// Formats decisions, one per line.
pub fn decisions_lines(decisions: &[DecisionView], names: &GroupNames) -> String {
    let line = |decision: &DecisionView| format!("{}: {}\n", decision.what, decision.why);
    names.shorten(&decisions.iter().map(line).collect::<String>())
}

#[cfg(test)]
mod tests;
