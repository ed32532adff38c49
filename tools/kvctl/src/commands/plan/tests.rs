//! Tests of the output for moves, splits, merges and plans.

use serde_json::{json, to_value};

use super::*;
use crate::testing::table;

fn names() -> GroupNames {
    GroupNames::of(&table())
}

/// A running split of group 11, named 1/1, that creates group 12.
fn split() -> v1::Split {
    let command =
        v1::SplitGroup { child: 12, keep: vec![1, 2], give: vec![3], ..Default::default() };
    v1::Split {
        id: 2,
        group: 11,
        command: Some(command),
        state: v1::SplitState::Running.into(),
        rule: "balance".to_owned(),
        home: 1,
        lane: 1,
        child_lane: 2,
        ..Default::default()
    }
}

fn step() -> v1::Move {
    v1::Move {
        id: 3,
        plan: 2,
        group: 10,
        from: Some(v1::MemberRoute { node: 1, replica: 101, learner: false }),
        to: Some(v1::MemberRoute { node: 4, replica: 0, learner: false }),
        state: v1::MoveState::CatchUp.into(),
        rule: "seats".to_owned(),
        bytes: 64 << 20,
        bytes_done: 1 << 20,
        ..Default::default()
    }
}

#[test]
fn move_json_is_stable() {
    assert_eq!(
        to_value(MoveView::from(&step())).unwrap(),
        json!({
            "id": 3, "plan": 2, "kind": "reseat", "group": 10, "from": 1, "to": 4,
            "state": "catch_up", "bytes_done": 1 << 20, "bytes": 64 << 20, "rule": "seats",
        })
    );
    let mut added = step();
    added.from = None;
    added.waiting = "a free slot".to_owned();
    let view = to_value(MoveView::from(&added)).unwrap();
    assert!(view.get("from").is_none());
    assert_eq!(view["waiting"], "a free slot");
}

#[test]
fn plan_output_is_stable() {
    let load = |node, seats| v1::NodeLoad {
        node,
        homes: 1,
        seats,
        copies: 2 * seats,
        ..Default::default()
    };
    let plan = v1::RebalancePlan {
        plan: 77,
        steps: vec![step()],
        before: vec![load(1, 2)],
        after: vec![load(1, 1), load(4, 1)],
        unmet: vec!["zones: only one".to_owned()],
        ..Default::default()
    };
    let plan = PlanView::new(&plan, &v1::GrowthStatus::default());
    assert_eq!(
        to_value(&plan).unwrap(),
        json!({
            "plan": 77,
            "steps": [{
                "kind": "reseat", "group": 10, "from": 1, "to": 4, "bytes": 64 << 20,
                "estimated_s": 5, "rule": "seats",
            }],
            "before": {"1": {"homes": 1, "seats": 2, "copies": 4}},
            "after": {
                "1": {"homes": 1, "seats": 1, "copies": 2},
                "4": {"homes": 1, "seats": 1, "copies": 2},
            },
            "unmet": ["zones: only one"],
            "shortages": [],
            "growth": false,
            "splits": [],
            "merges": [],
        })
    );
    let expected = "\
plan 77, 1 steps

kind    group  from  to     bytes  seconds  rule
reseat  1/0       1   4  64.0 MiB        5  seats

node  homes   seats   copies
   1  1 -> 1  2 -> 1  4 -> 2
   4  0 -> 1  0 -> 1  0 -> 2
unmet goal: zones: only one
";
    assert_eq!(plan_table(&plan, &names()), expected);
}

#[test]
fn plan_shows_measured_sizes_and_loads() {
    let load = |mib: u64, rate| v1::NodeLoad {
        node: 1,
        bytes: Some(mib << 20),
        requests_per_second: Some(rate),
        ..Default::default()
    };
    let plan = v1::RebalancePlan {
        before: vec![load(9, 3_000)],
        after: vec![load(6, 1_000)],
        ..Default::default()
    };
    let plan = PlanView::new(&plan, &v1::GrowthStatus::default());
    let text = plan_table(&plan, &names());
    assert!(text.ends_with("   1  9.0 MiB -> 6.0 MiB  3000 -> 1000\n"), "{text}");
    assert_eq!(to_value(&plan).unwrap()["after"]["1"]["requests_per_second"], 1_000);
}

#[test]
fn plan_whose_moves_do_not_fit_has_work_left() {
    let plan =
        v1::RebalancePlan { shortages: vec![v1::SpaceShortage::default()], ..Default::default() };
    let text = plan_table(&PlanView::new(&plan, &v1::GrowthStatus::default()), &names());
    assert!(text.starts_with("the remaining moves wait for disk space\n"), "{text}");
}

#[test]
fn splits_are_listed_among_the_moves() {
    let growth = v1::GrowthStatus { splits: vec![split()], ..Default::default() };
    let views = MoveView::list(&[step()], &growth);
    assert_eq!(
        to_value(&views[0]).unwrap(),
        json!({
            "id": 2, "plan": 0, "kind": "split", "group": 11, "child": 12, "state": "running",
            "bytes_done": 0, "bytes": 0, "rule": "balance",
        })
    );
    let expected = "\
id  plan  kind    group  from   to  state        done     bytes  waiting for
 2     -  split   1/1       -  1/2  running         -         -  -
 3     2  reseat  1/0       1    4  catch_up  1.0 MiB  64.0 MiB  -
";
    assert_eq!(moves_table(&views, &names()), expected);
}

#[test]
fn plan_lists_its_splits() {
    let of_child = v1::Split { group: 0, lane: 2, child_lane: 3, ..split() };
    let growth =
        v1::GrowthStatus { enabled: true, planned: vec![split(), of_child], ..Default::default() };
    let plan = PlanView::new(&v1::RebalancePlan { plan: 77, ..Default::default() }, &growth);
    assert_eq!(
        to_value(&plan).unwrap()["splits"][1],
        json!({
            "group": null, "name": "1/2", "child_name": "1/3", "keep": 2, "give": 1,
            "rule": "balance",
        })
    );
    let expected = "\
plan 77, 2 splits and 0 steps; further steps are planned after the splits

split group  new group  shards      rule
1/1          1/2        3 -> 2 + 1  balance
1/2          1/3        3 -> 2 + 1  balance

node  homes  seats  copies
";
    assert_eq!(plan_table(&plan, &names()), expected);
}

#[test]
fn plan_suggests_growth_if_the_group_count_prevents_balance() {
    let blocked = "run `kvctl settings set growth on`".to_owned();
    let growth = v1::GrowthStatus { planned: vec![split()], blocked, ..Default::default() };
    let plan = PlanView::new(&v1::RebalancePlan::default(), &growth);
    let expected = "\
no move can improve the balance with the current groups

node  homes  seats  copies
1 split is needed, but it does not start: run `kvctl settings set growth on`
";
    assert_eq!(plan_table(&plan, &names()), expected);
}

/// A merge of two groups with one and two shards.
fn merge(first: u64, second: u64) -> v1::Merge {
    let source = |group, shards| Some(v1::MergeSource { group, shards, ..Default::default() });
    let (first, second) = (source(first, vec![1]), source(second, vec![2, 3]));
    let command = Some(v1::MergeGroups { child: 12, first, second, ..Default::default() });
    v1::Merge { id: 4, command, home: 1, first_lane: 2, second_lane: 3, ..Default::default() }
}

#[test]
fn merge_is_listed_with_the_names_that_its_groups_had() {
    let aborted = v1::Merge { state: v1::MergeState::Aborted.into(), ..merge(7, 8) };
    let views =
        MoveView::list(&[], &v1::GrowthStatus { merges: vec![aborted], ..Default::default() });
    assert!(views[0].has_finished());
    assert_eq!(
        to_value(&views[0]).unwrap(),
        json!({
            "id": 4, "plan": 0, "kind": "merge", "group": 7, "second": 8, "child": 12,
            "state": "aborted", "bytes_done": 0, "bytes": 0, "rule": "",
        })
    );
    let expected = "\
id  plan  kind   group  from   to  state    done  bytes  waiting for
 4     -  merge  1/2     1/3  1/0  aborted     -      -  -
";
    assert_eq!(moves_table(&views, &names()), expected);
}

#[test]
fn plan_lists_its_merges_and_why_they_wait() {
    let (planned_merges, merges_blocked) =
        (vec![merge(10, 11), merge(0, 7)], "node 2 is down".to_owned());
    let growth = v1::GrowthStatus { planned_merges, merges_blocked, ..Default::default() };
    let plan = PlanView::new(&v1::RebalancePlan { plan: 77, ..Default::default() }, &growth);
    assert_eq!(
        to_value(&plan).unwrap()["merges"][1],
        json!({"group": null, "second": 7, "home": 1, "shards": [1, 2], "rule": ""})
    );
    let expected = "\
plan 77, 2 merges

merge group  with  home  shards
1/0          1/1      1  1 + 2 -> 3
new          7        1  1 + 2 -> 3

node  homes  seats  copies
the merges do not start yet: node 2 is down
";
    assert_eq!(plan_table(&plan, &names()), expected);
}

#[test]
fn offer_of_the_finer_balance_says_that_the_figures_omit_it() {
    let unmet = vec![format!("{FINER_FIRST} 5 splits")];
    let plan = v1::RebalancePlan { plan: 7, unmet, ..Default::default() };
    let text = plan_table(&PlanView::new(&plan, &v1::GrowthStatus::default()), &names());
    let head = text.lines().next().unwrap();
    assert!(head.starts_with("plan 7, which adopts") && head.ends_with("their effect"), "{text}");
}
