//! Tests of rebuilding the manager's state from node reports.

use annulus_types::{Epoch, TableVersion};

use super::*;
use crate::stored::state::{StateExt, from_plan};
use crate::testing::{node_of, plan_of};

/// The report that node `id` sends for an adoption. All of its replicas report membership index 9.
fn survey_of(state: &v1::ManagerState, id: u32) -> NodeSurvey {
    let report = |group: &v1::GroupRecord| v1::GroupReport {
        group: group.id,
        replica: group.members.iter().find(|member| member.node == id).unwrap().replica,
        membership_index: 9,
        membership_committed: true,
        seats: group.members.iter().map(member_report).collect(),
        bytes: 500,
        ..Default::default()
    };
    let here = |group: &&v1::GroupRecord| group.members.iter().any(|member| member.node == id);
    let heartbeat = v1::HeartbeatRequest {
        cluster_id: state.cluster_id.clone(),
        info: Some(node_of(id)),
        incarnation: 7,
        era: 3,
        groups: state.groups.iter().filter(here).map(report).collect(),
        ..Default::default()
    };
    let incarnations =
        state.admitted().into_iter().map(|entry| (entry.node, entry.incarnation)).collect();
    NodeSurvey { heartbeat, table: Some(state.table()), incarnations, policy: None }
}

fn member_report(member: &v1::MemberRoute) -> v1::SeatReport {
    let v1::MemberRoute { node, replica, learner } = *member;
    v1::SeatReport { node, replica, voter: !learner, matched: 0 }
}

/// The sorted ids of a node's replicas in data groups.
fn members_on(state: &v1::ManagerState, node: u32) -> Vec<u64> {
    let members = state.groups.iter().flat_map(|group| &group.members);
    let mut replicas: Vec<u64> =
        members.filter(|member| member.node == node).map(|it| it.replica).collect();
    replicas.sort_unstable();
    replicas
}

/// Admits node 3 with the given data directory id and replicas.
fn admit(state: &mut v1::ManagerState, incarnation: u64, held: Vec<u64>) {
    let info = Some(node_of(3));
    let admit = v1::AdmitNode { info, incarnation, held, ..Default::default() };
    crate::testing::put(state, v1::manager_command::Command::Admit(admit), 5).unwrap();
}

fn nodes_of(members: &[v1::MemberRoute]) -> Vec<u32> {
    members.iter().map(|member| member.node).collect()
}

#[test]
fn rebuilt_manager_has_the_same_table_but_a_new_era_and_new_ids() {
    let before = from_plan(&plan_of(4)).unwrap();
    let all: Vec<NodeSurvey> = (1..=4).map(|id| survey_of(&before, id)).collect();
    let after = adopt(&all, None, next_era(&all, None), 6).unwrap();
    assert_eq!((after.era, after.incarnation), (4, 6));
    assert_eq!((after.lanes, after.replication, after.shards_total), (4, 3, 128));
    assert_eq!(after.shards, before.shards);
    assert!(after.table_version > before.table_version);
    for (new, old) in after.groups.iter().zip(&before.groups) {
        assert_eq!((new.id, new.home, new.lane, new.bytes), (old.id, old.home, old.lane, 500));
        let mut members = old.members.clone();
        order_members(&mut members, old.home);
        assert_eq!((&new.members, new.membership_index), (&members, 9));
    }
    // The manager's group gets three replicas with newly allocated ids.
    let own = after.group(0).unwrap();
    assert_eq!(nodes_of(&own.members), [1, 2, 3]);
    assert!(own.members.iter().all(|member| after.allocated(member.replica)));
    assert!(after.nodes.iter().all(|node| node.state() == v1::NodeState::Up));
}

#[test]
fn newest_membership_and_highest_shard_epoch_take_precedence() {
    let before = from_plan(&plan_of(4)).unwrap();
    let mut all: Vec<NodeSurvey> = (1..=4).map(|id| survey_of(&before, id)).collect();
    // One report is newer, one is newest but uncommitted, and one table has a stale shard.
    let group = before.groups[0].id;
    let reports = all.iter_mut().flat_map(|survey| &mut survey.heartbeat.groups);
    let mut reports: Vec<&mut v1::GroupReport> =
        reports.filter(|report| report.group == group).collect();
    reports[0].membership_index = 12;
    reports[0].seats.truncate(2);
    reports[1].membership_index = 15;
    reports[1].seats.clear();
    reports[1].membership_committed = false;
    let kept = reports[0].seats.len();
    let table = all[0].table.as_mut().unwrap();
    table.version = TableVersion(40);
    table.shards[3].epoch = Epoch(0);
    table.shards[3].group = before.groups[1].id.into();
    let after = adopt(&all, None, next_era(&all, None), 6).unwrap();
    assert_eq!(after.group(group).unwrap().members.len(), kept);
    assert_eq!(after.shards[3], before.shards[3]);
    assert_eq!(after.table_version, 40 + VERSION_GAP);
}

#[test]
fn unresponsive_node_is_marked_down_and_can_return_with_its_replicas() {
    let before = from_plan(&plan_of(4)).unwrap();
    let mut some: Vec<NodeSurvey> = [1, 2, 4].map(|id| survey_of(&before, id)).into();
    let remembered = adopt(&some, None, 4, 6).unwrap();
    assert_eq!(
        remembered.node(3).unwrap().incarnation,
        7,
        "the other nodes must supply the node's data directory id"
    );
    // Now no other node remembers node 3's data directory id.
    some.iter_mut().for_each(|survey| survey.incarnations.clear());
    let mut after = adopt(&some, None, 4, 6).unwrap();
    let absent = after.node(3).unwrap();
    assert_eq!((absent.state(), absent.incarnation), (v1::NodeState::Down, 0));
    // The first data directory to connect is admitted. It may have been wiped, so missing replicas are lost.
    let mut held = members_on(&after, 3);
    let gone = held.remove(0);
    admit(&mut after, 7, held);
    let back = after.node(3).unwrap();
    assert_eq!((back.state(), back.incarnation), (v1::NodeState::Up, 7));
    assert_eq!((&back.lost, back.former.is_empty()), (&vec![gone], true));
}

#[test]
fn exported_state_supplies_the_directory_id_of_an_unresponsive_node() {
    let before = from_plan(&plan_of(4)).unwrap();
    let mut some: Vec<NodeSurvey> = [1, 2, 4].map(|id| survey_of(&before, id)).into();
    some.iter_mut().for_each(|survey| survey.incarnations.clear());
    let mut after = adopt(&some, Some(&before), 4, 6).unwrap();
    assert_eq!(after.node(3).unwrap().incarnation, 7);
    let held = members_on(&after, 3);
    admit(&mut after, 8, held.clone());
    let back = after.node(3).unwrap();
    assert_eq!(
        (back.incarnation, &back.lost),
        (8, &held),
        "a node with a new data directory must lose all of its replicas"
    );
    // If the nodes and the exported state disagree, the one with the newer routing table wins.
    for survey in &mut some {
        survey.table.as_mut().unwrap().version = TableVersion(5);
        survey.incarnations.insert(3, 9);
    }
    let after = adopt(&some, Some(&before), 4, 6).unwrap();
    assert_eq!(after.node(3).unwrap().incarnation, 9);
}

#[test]
fn adoption_fails_if_a_node_runs_on_a_replaced_data_directory() {
    let before = from_plan(&plan_of(4)).unwrap();
    let mut all: Vec<NodeSurvey> = (1..=4).map(|id| survey_of(&before, id)).collect();
    let refused = Err(AdoptError::ReplacedDirectory(3));
    for at in [0, 1, 3] {
        all[at].incarnations.insert(3, 8);
    }
    assert_eq!(adopt(&all, None, 4, 6), refused);
    // A node that was offline still remembers the old data directory id.
    for at in [0, 1] {
        all[at].table.as_mut().unwrap().version = TableVersion(5);
    }
    all[3].incarnations.insert(3, 7);
    assert_eq!(adopt(&all, None, 4, 6), refused);
    // Node 3 has a newer table than the nodes that disagree, so it was admitted later.
    all[2].table.as_mut().unwrap().version = TableVersion(6);
    assert_eq!(adopt(&all, None, 4, 6).unwrap().node(3).unwrap().incarnation, 7);

    let all: Vec<NodeSurvey> = (1..=4).map(|id| survey_of(&before, id)).collect();
    let mut exported = before;
    (exported.nodes[2].incarnation, exported.nodes[2].former) = (8, vec![7]);
    assert_eq!(adopt(&all, Some(&exported), 4, 6), refused);
}

#[test]
fn empty_data_directory_is_admitted_in_place_of_a_lost_one() {
    let before = from_plan(&plan_of(4)).unwrap();
    let mut all: Vec<NodeSurvey> = (1..=4).map(|id| survey_of(&before, id)).collect();
    all[2].table = None;
    all[2].heartbeat.incarnation = 8;
    all[2].heartbeat.groups.clear();
    let after = adopt(&all, None, 4, 6).unwrap();
    let node = after.node(3).unwrap();
    assert_eq!((node.incarnation, &node.lost), (8, &members_on(&after, 3)));

    // The first adoption got far enough to create a manager replica on the node.
    let replica = after.manager.unwrap().members[2].replica;
    all[2].heartbeat.groups.push(v1::GroupReport { replica, ..Default::default() });
    assert_eq!(adopt(&all, None, 5, 7).unwrap().node(3).unwrap().incarnation, 8);
    all[2].heartbeat.groups[0].group = before.groups[0].id;
    assert_eq!(adopt(&all, None, 5, 7), Err(AdoptError::ReplacedDirectory(3)));
}

#[test]
fn tables_that_omit_lost_replicas_do_not_shrink_the_group() {
    let before = from_plan(&plan_of(4)).unwrap();
    let mut all: Vec<NodeSurvey> = (1..=4).map(|id| survey_of(&before, id)).collect();
    let group = before.groups[0].clone();
    for survey in &mut all {
        survey.heartbeat.groups.retain(|report| report.group != group.id);
        let own = survey.heartbeat.info.as_ref().unwrap().id;
        let routes = &mut survey.table.as_mut().unwrap().groups;
        let route = routes.iter_mut().find(|route| route.id.0 == group.id).unwrap();
        route.members.retain(|member| member.node.0 != own);
    }
    let node = (1..=4).find(|id| group.members.iter().all(|it| it.node != *id)).unwrap();
    let after = adopt(&all, None, 4, 6).unwrap();
    let members = &after.group(group.id).unwrap().members;
    assert_eq!(members.len(), 3, "the table of node {node} must list all members");
}

#[test]
fn unresponsive_node_that_returns_with_a_new_directory_loses_its_replicas() {
    let before = from_plan(&plan_of(4)).unwrap();
    let some: Vec<NodeSurvey> = [1, 2, 4].map(|id| survey_of(&before, id)).into();
    let mut after = adopt(&some, None, 4, 6).unwrap();
    admit(&mut after, 8, Vec::new());
    let back = after.node(3).unwrap();
    assert_eq!((back.incarnation, &back.former), (8, &vec![7]));
    assert!(members_on(&after, 3).iter().all(|replica| after.is_lost(*replica)));
    assert!(members_on(&after, 4).iter().all(|replica| !after.is_lost(*replica)));
}

#[test]
fn replica_that_its_node_does_not_report_is_marked_lost() {
    let before = from_plan(&plan_of(4)).unwrap();
    let mut all: Vec<NodeSurvey> = (1..=4).map(|id| survey_of(&before, id)).collect();
    let gone = all[1].heartbeat.groups.remove(0).replica;
    // A replica that its node holds but has not opened is not lost.
    let closed = all[1].heartbeat.groups.remove(0);
    all[1].heartbeat.absent.push(closed.clone());
    let after = adopt(&all, None, 4, 6).unwrap();
    assert!(after.is_lost(gone) && !after.is_lost(closed.replica));
    assert_eq!(after.node(2).unwrap().lost, [gone]);
}

#[test]
fn groups_that_a_recovery_has_rebuilt_do_not_lower_the_replication_factor() {
    let mut before = from_plan(&v1::Plan { replication: 1, ..plan_of(4) }).unwrap();
    for (epoch, replication) in [(1, 1), (RECOVERY_EPOCH_GAP, 3)] {
        before.shards[0].epoch = epoch;
        let all: Vec<NodeSurvey> = (1..=4).map(|id| survey_of(&before, id)).collect();
        assert_eq!(adopt(&all, None, 4, 6).unwrap().replication, replication);
    }
}

#[test]
fn learner_does_not_count_towards_the_inferred_replication_factor() {
    let before = from_plan(&plan_of(4)).unwrap();
    let mut all: Vec<NodeSurvey> = (1..=4).map(|id| survey_of(&before, id)).collect();
    let group = &before.groups[0];
    let node = (1..=4).find(|id| group.members.iter().all(|it| it.node != *id)).unwrap();
    let learner = v1::SeatReport { node, replica: 77, voter: false, matched: 0 };
    let reports = all.iter_mut().flat_map(|survey| &mut survey.heartbeat.groups);
    for report in reports.filter(|report| report.group == group.id) {
        report.seats.push(learner);
    }
    let after = adopt(&all, None, 4, 6).unwrap();
    assert_eq!((after.group(group.id).unwrap().members.len(), after.replication), (4, 3));
}

#[test]
fn report_lists_the_changes_made_since_the_state_was_exported() {
    let exported = from_plan(&plan_of(4)).unwrap();
    let mut now = exported.clone();
    now.table_version += 5;
    now.nodes[1].info.as_mut().unwrap().weight = 250;
    now.nodes[3].set_state(v1::NodeState::Removed);
    for group in &mut now.groups {
        group.members.retain(|member| member.node != 4);
        if group.home == 4 {
            group.home = group.members[0].node;
        }
    }
    let mut some: Vec<NodeSurvey> = (1..=3).map(|id| survey_of(&now, id)).collect();
    let group = now.groups[0].id;
    let orphan = v1::GroupReport { group, replica: 99, ..Default::default() };
    some[0].heartbeat.groups.push(orphan);
    let after = adopt(&some, Some(&exported), 4, 6).unwrap();
    assert_eq!(after.node(4).unwrap().state(), v1::NodeState::Removed);
    assert_eq!(after.node(2).unwrap().info.as_ref().unwrap().weight, 250);
    let report = report(&some, Some(&exported), &after);
    assert_eq!(report.orphans, [Orphan { group, replica: 99, node: 1 }]);
    assert!(report.taken[0].starts_with("settings: down_after_ms 300000, rebalance auto"));
    let overruled = report.overruled.join("\n");
    assert!(overruled.contains("node 2: weight is 250 hundredths, not 100"), "{overruled}");
    assert!(
        overruled.contains("node 4: removed, because it is missing from a newer table"),
        "{overruled}"
    );
    assert!(overruled.contains("the export has replicas"), "{overruled}");
    let without = super::report(&some, None, &after);
    assert!(without.taken.is_empty() && without.overruled.is_empty());
}

#[test]
fn exported_state_restores_settings_drains_and_node_removals() {
    let mut before = from_plan(&plan_of(4)).unwrap();
    before.era = 8;
    before.settings = Some(v1::ClusterSettings { down_after_ms: 9_000, ..DEFAULT_SETTINGS });
    before.nodes[1].draining = true;
    before.nodes[3].set_state(v1::NodeState::Removed);
    let some: Vec<NodeSurvey> = [1, 2].map(|id| survey_of(&before, id)).into();
    let after = adopt(&some, Some(&before), next_era(&some, Some(&before)), 6).unwrap();
    assert_eq!(after.era, 9);
    assert_eq!(after.settings().down_after_ms, 9_000);
    assert!(after.node(2).unwrap().draining);
    assert_eq!(after.node(3).unwrap().state(), v1::NodeState::Down);
    assert_eq!(after.node(4).unwrap().state(), v1::NodeState::Removed);
}

#[test]
fn inconsistent_input_is_rejected() {
    let state = from_plan(&plan_of(3)).unwrap();
    let good: Vec<NodeSurvey> = (1..=3).map(|id| survey_of(&state, id)).collect();
    assert_eq!(adopt(&[], None, 4, 6), Err(AdoptError::NoResponse));
    assert_eq!(adopt(&good, None, 4, 5), Err(AdoptError::Incarnation(5)));
    let mut foreign = good.clone();
    foreign[1].heartbeat.cluster_id = vec![9; 16].into();
    assert_eq!(adopt(&foreign, None, 4, 6), Err(AdoptError::OtherCluster(2)));
    let mut workers = good.clone();
    for survey in &mut workers {
        survey.heartbeat.info.as_mut().unwrap().manager = false;
    }
    assert_eq!(adopt(&workers, None, 4, 6), Err(AdoptError::NoManager));
    let mut bare = good.clone();
    for survey in &mut bare {
        survey.table = None;
    }
    assert_eq!(adopt(&bare, None, 4, 6), Err(AdoptError::NoTable));
    let mut holes = good;
    for survey in &mut holes {
        survey.table.as_mut().unwrap().shards.remove(5);
    }
    assert_eq!(adopt(&holes, None, 4, 6), Err(AdoptError::Slice(5)));
}

#[test]
fn older_export_supplies_the_leader_zones_but_does_not_lower_the_factor() {
    let before = from_plan(&plan_of(4)).unwrap();
    let all: Vec<NodeSurvey> = (1..=4).map(|id| survey_of(&before, id)).collect();
    for (replication, expected) in [(1, 3), (4, 4)] {
        let export =
            v1::ManagerState { replication, leader_zones: vec!["a".into()], ..before.clone() };
        let after = adopt(&all, Some(&export), 4, 6).unwrap();
        assert_eq!((after.replication, &after.leader_zones), (expected, &export.leader_zones));
    }
}

#[test]
fn replication_factor_is_inferred_from_the_most_common_voter_count() {
    let groups = |voters: &[usize]| -> Vec<v1::GroupRecord> {
        let member = |at: usize| v1::MemberRoute { node: at as u32, ..Default::default() };
        let group = |voters: &usize| v1::GroupRecord {
            members: (1..=*voters).map(member).collect(),
            ..Default::default()
        };
        voters.iter().map(group).collect()
    };
    for (voters, nodes, expected) in [
        (vec![3, 4, 3], 4, 3),
        (vec![5, 5, 4], 9, 5),
        (vec![4, 3], 4, 3),
        (vec![2, 2], 2, 3),
        (vec![1], 1, 3),
        // There are enough nodes for more voters, so the operator chose 2.
        (vec![2, 2], 5, 2),
        (vec![5, 5], 5, 5),
    ] {
        let inferred = replication_of(&groups(&voters), &[], nodes);
        assert_eq!(inferred, expected, "{voters:?} on {nodes}");
    }

    // Extra voters overrule an exported factor of 3 only if moves do not explain them.
    for (voters, expected) in
        [(&[4][..], 3), (&[4, 4], 3), (&[4, 4, 3], 3), (&[4, 4, 4], 4), (&[5], 5), (&[2, 2, 2], 3)]
    {
        assert_eq!(raised_replication(&groups(voters), 3), expected, "{voters:?}");
    }

    // A past recovery raises the factor only until its repair has finished.
    let rebuilt = [v1::ShardRoute { epoch: RECOVERY_EPOCH_GAP, ..Default::default() }];
    for (voters, expected) in [([2, 2, 2], 2), ([2, 2, 1], 3), ([2, 2, 3], 3)] {
        assert_eq!(replication_of(&groups(&voters), &rebuilt, 5), expected, "{voters:?}");
    }
    let mut growing = groups(&[2, 2, 3]);
    growing[2].members[2].learner = true;
    assert_eq!(replication_of(&growing, &rebuilt, 5), 3);
}

#[test]
fn child_in_no_table_is_adopted_and_a_lagging_parent_keeps_its_replica_from_being_lost() {
    let before = from_plan(&plan_of(3)).unwrap();
    let mut all: Vec<NodeSurvey> = (1..=3).map(|id| survey_of(&before, id)).collect();
    let shard = before.shards[0];
    let parent = before.group(shard.group).unwrap();
    let voter =
        |node| v1::SeatReport { node, replica: 90 + u64::from(node), voter: true, matched: 0 };
    // Node 1 has applied the split, node 2 has not, and the parent on node 3 never will.
    all[0].heartbeat.groups.push(v1::GroupReport {
        group: 90,
        replica: 91,
        membership_index: 1,
        membership_committed: true,
        seats: (1..=3).map(voter).collect(),
        shards: vec![v1::ShardEpoch { shard: shard.id, epoch: 2 }],
        ..Default::default()
    });
    for (survey, halted) in all[1..].iter_mut().zip(["", "corrupt"]) {
        let report = survey.heartbeat.groups.iter_mut().find(|it| it.group == parent.id).unwrap();
        report.shards = vec![v1::ShardEpoch { shard: shard.id, epoch: 1 }];
        report.halted = halted.to_owned();
    }
    let after = adopt(&all, None, 4, 6).unwrap();
    assert_eq!(after.shards[0], v1::ShardRoute { group: 90, epoch: 2, ..shard });
    let child = after.group(90).unwrap();
    assert_eq!((child.home, child.lane, child.members.len()), (parent.home, 4, 3));
    assert_eq!([91, 92, 93].map(|replica| after.is_lost(replica)), [false, false, true]);
}

#[test]
fn growth_is_inferred_from_a_raised_epoch_if_all_nodes_support_it() {
    for (epoch, version, expected) in [(1, 3, false), (2, 2, false), (2, 3, true)] {
        let mut before = from_plan(&plan_of(1)).unwrap();
        before.shards[0].epoch = epoch;
        let mut survey = survey_of(&before, 1);
        (survey.heartbeat.machine_version, survey.heartbeat.can_split) = (version, true);
        let after = adopt(&[survey], None, 4, 6).unwrap();
        assert_eq!(
            crate::policy::growth::is_enabled(&after),
            expected,
            "epoch {epoch}, version {version}"
        );
    }
}

#[test]
fn exported_recovery_is_kept_but_never_abandons_a_group_with_shards() {
    let mut export = from_plan(&plan_of(1)).unwrap();
    let surveys = [survey_of(&export, 1)];
    for (abandoned, kept) in [(vec![9], vec![9]), (vec![9, export.groups[0].id], Vec::new())] {
        let idle = v1::Recovery { lost: vec![2], abandoned: kept, ..Default::default() };
        let phase = v1::RecoveryPhase::Freeze.into();
        export.recovery = Some(v1::Recovery { abandoned, phase, table_version: 5, ..idle.clone() });
        assert_eq!(adopt(&surveys, Some(&export), 4, 6).unwrap().recovery, Some(idle));
    }
}

#[test]
fn adoption_takes_the_newest_access_policy() {
    let mut state = crate::stored::state::from_plan(&crate::testing::plan_of(3)).unwrap();
    let policy = |era, version| Some(v1::AuthPolicy { era, version, ..Default::default() });
    let mut surveys: Vec<NodeSurvey> = (1..=3).map(|id| survey_of(&state, id)).collect();
    surveys[0].policy = policy(0, 0);
    assert_eq!(adopt(&surveys, None, 3, 6).unwrap().auth, None);

    // The second node was silent during an earlier adoption, which discarded its last change.
    (surveys[1].policy, surveys[2].policy) = (policy(1, 9), policy(2, 8));
    state.auth = policy(2, 7);
    assert_eq!(adopt(&surveys, Some(&state), 3, 6).unwrap().auth, policy(3, 8));
    state.auth = policy(2, 10);
    assert_eq!(adopt(&surveys, Some(&state), 3, 6).unwrap().auth, policy(3, 10));
}

#[test]
fn adoption_during_a_merge_keeps_the_sources_until_a_node_reports_the_child() {
    let mut before = from_plan(&v1::Plan { lanes: 2, growth: true, ..plan_of(3) }).unwrap();
    let growth = before.growth.as_mut().unwrap();
    (growth.merges, growth.merge_after_ms) = (vec![v1::Merge::default()], Some(0));
    let sources = [before.groups[0].id, before.groups[1].id];
    let epochs = |groups: &[u64], epoch| -> Vec<v1::ShardEpoch> {
        let hosted = before.shards.iter().filter(|it| groups.contains(&it.group));
        hosted.map(|it| v1::ShardEpoch { shard: it.id, epoch }).collect()
    };
    let mut all: Vec<NodeSurvey> = (1..=3).map(|id| survey_of(&before, id)).collect();
    let reports = all.iter_mut().flat_map(|survey| &mut survey.heartbeat.groups);
    for report in reports.filter(|it| sources.contains(&it.group)) {
        (report.seal, report.part) = (Some(v1::AppliedSeal::default()), epochs(&[report.group], 1));
    }
    let sealed = adopt(&all, Some(&before), 4, 6).unwrap();
    assert_eq!(sealed.shards, before.shards);
    assert!(sealed.growth.is_some_and(|it| it.merges.is_empty() && it.merge_after_ms == Some(0)));

    // Node 2 can still build its replica of the child, but node 3 has lost both sources.
    let voter = |node: u32| v1::SeatReport { node, replica: node.into(), voter: true, matched: 0 };
    all[0].heartbeat.groups.push(v1::GroupReport {
        group: 9,
        replica: 1,
        membership_index: 1,
        membership_committed: true,
        seats: (1..=3).map(voter).collect(),
        shards: epochs(&sources, 2),
        ..Default::default()
    });
    all[2].heartbeat.groups.retain(|it| !sources.contains(&it.group));
    let built = adopt(&all, None, 4, 6).unwrap();
    assert!(built.group(9).is_some() && sources.iter().all(|id| built.group(*id).is_none()));
    let lost: Vec<&[u64]> = built.nodes.iter().map(|node| &node.lost[..]).collect();
    assert_eq!(lost, [&[][..], &[], &[3]]);
}
