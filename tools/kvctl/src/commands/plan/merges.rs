//! JSON and table output for merges.

use annulus_proto::v1;
use annulus_text::names::GroupNames;
use annulus_text::table::{Table, numbers, words};
use serde::Serialize;

use super::{MERGE, MoveView};

/// A merge in a rebalance plan.
#[derive(Debug, PartialEq, Serialize)]
pub struct PlannedMergeView {
    /// Null if an earlier merge of the plan creates the group. So is `second`.
    pub group: Option<u64>,
    pub second: Option<u64>,
    /// The preferred leader of the new group.
    pub home: u32,
    /// The numbers of shards of the two groups.
    pub shards: [usize; 2],
    pub rule: String,
}

/// The id and the number of shards of both groups.
fn sources(merge: &v1::Merge) -> [(u64, usize); 2] {
    let command = merge.command.as_ref();
    [command.and_then(|it| it.first.as_ref()), command.and_then(|it| it.second.as_ref())]
        .map(|source| source.map_or((0, 0), |it| (it.group, it.shards.len())))
}

impl From<&v1::Merge> for PlannedMergeView {
    fn from(merge: &v1::Merge) -> Self {
        let [group, second] = sources(merge).map(|(id, _)| (id != 0).then_some(id));
        let shards = sources(merge).map(|(_, shards)| shards);
        Self { group, second, home: merge.home, shards, rule: merge.rule.clone() }
    }
}

impl From<&v1::Merge> for MoveView {
    fn from(merge: &v1::Merge) -> Self {
        let [(group, _), (second, _)] = sources(merge);
        let name = |lane: u32| format!("{}/{lane}", merge.home);
        Self {
            id: merge.id,
            plan: 0,
            kind: MERGE,
            group,
            from: None,
            to: None,
            second: Some(second),
            source_names: Some([merge.first_lane, merge.second_lane].map(name)),
            child: merge.command.as_ref().map(|command| command.child),
            child_name: Some(name(merge.child_lane)),
            state: match merge.state() {
                v1::MergeState::Planned => "planned",
                v1::MergeState::Running => "running",
                v1::MergeState::Done => "done",
                v1::MergeState::Failed => "failed",
                v1::MergeState::Aborted => "aborted",
            },
            bytes_done: 0,
            bytes: 0,
            rule: merge.rule.clone(),
            waiting: String::new(),
        }
    }
}

pub(super) fn merges_table(merges: &[PlannedMergeView], names: &GroupNames) -> Table<4> {
    let mut table =
        Table::new([words("merge group"), words("with"), numbers("home"), words("shards")]);
    let name = |group: Option<u64>| group.map_or_else(|| "new".to_owned(), |id| names.name(id));
    for &PlannedMergeView { group, second, home, shards: [own, other], .. } in merges {
        let shards = format!("{own} + {other} -> {}", own + other);
        table.row([name(group), name(second), home.to_string(), shards]);
    }
    table
}
