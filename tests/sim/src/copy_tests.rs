//! Scripted runs that break one copy at each of its steps, for a new node and for a member that lags.
//!
//! The steps are read from the nodes' snapshot directories. A client writes throughout, so no two exports are equal.
//! Each run ends with a comparison of all digests, and with the checks of a seed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use annulus_raft::Verdict;
use annulus_runtime::Disk as _;
use annulus_simulated::Cut;
use annulus_types::{GroupId, NodeId};
use tokio::time::{Instant, sleep};

use crate::clients::find_cluster;
use crate::directed::{self, TIMEOUT};
use crate::growth_tests::simulate;
use crate::plan::{Fault, Growth, MIN_SEGMENT_BYTES, Plan, Span};
use crate::process::Process;
use crate::routes::Size;
use crate::scans::Scans;
use crate::world::World;
use crate::{faults, final_checks, idle, operator};

/// A shard's file takes a quarter of a second to send, and all of them exceed the log's budget.
const VALUE_BYTES: usize = 16 << 10;
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Longer than an election.
const OUTAGE_MS: u64 = 3_000;
const LAGGING: NodeId = NodeId(3);
const NEW: NodeId = NodeId(4);

#[derive(Clone, Copy, Debug)]
enum Step {
    Export,
    Transfer,
    Installation,
    /// The receiver replays the log, and a new replica is then compared.
    CatchUp,
}

const STEPS: [Step; 4] = [Step::Export, Step::Transfer, Step::Installation, Step::CatchUp];

/// Makes a fault from the group's leader and the receiver.
type Disturbance = fn(NodeId, NodeId) -> Fault;

/// The snapshot directories of a node whose names start with `prefix`, each with its number of shard files and whether
/// it has a manifest.
fn dirs(world: &World, process: &Process, prefix: &str) -> Vec<(String, usize, bool)> {
    let (disk, root) = (&world.machine(process.id).disk, process.data_dir().join("snapshots"));
    let mut found = Vec::new();
    for name in disk.list(&root).unwrap_or_default() {
        if name.starts_with(prefix) {
            let files = disk.list(&root.join(&name)).unwrap_or_default();
            let shard_files = files.iter().filter(|file| file.ends_with(".rows")).count();
            found.push((name, shard_files, files.len() > shard_files));
        }
    }
    found
}

/// Follows the copies of data groups to one node.
struct Tracker<'a> {
    world: &'a World,
    receiver: NodeId,
    /// The group to disturb, and its number of shards.
    chosen: Option<(GroupId, usize)>,
    /// The group, term and last split of each finished export, by its node and directory.
    exports: BTreeMap<(NodeId, String), (GroupId, u64, u64)>,
    /// The receiver's directories that have held a complete file.
    partials: BTreeSet<String>,
}

impl Tracker<'_> {
    fn observe(&mut self) {
        for process in self.world.processes() {
            let groups = process.host().map(|host| host.groups()).unwrap_or_default();
            for group in groups.iter().filter(|group| group.id() != GroupId::MANAGER) {
                let id = group.id();
                for (name, _, is_finished) in dirs(self.world, &process, &format!("{id}-")) {
                    if is_finished {
                        let origin = (id, group.role().1, group.last_split());
                        self.exports.entry((process.id, name)).or_insert(origin);
                    } else if self.chosen.is_none() {
                        // A smaller group would pass through a step between two polls.
                        let shards = process.shards_of(id).len();
                        self.chosen = (shards >= 3).then_some((id, shards));
                    }
                }
                let partials = dirs(self.world, &process, &format!("partial-{id}-")).into_iter();
                self.partials.extend(partials.filter(|dir| dir.1 > 1).map(|dir| dir.0));
            }
        }
    }

    /// The chosen group's leader, if the copy has reached `step`.
    fn leader_at(&self, step: Step) -> Option<NodeId> {
        let (group, shards) = self.chosen?;
        let receiver = self.world.machine(self.receiver).process()?;
        let partials = dirs(self.world, &receiver, &format!("partial-{group}-"));
        let is_installed = !dirs(self.world, &receiver, &format!("kept-{group}-")).is_empty();
        let is_reached = match step {
            Step::Export => true,
            Step::Transfer => partials.iter().any(|(_, files, _)| *files > 1),
            Step::Installation => partials.iter().any(|(_, files, _)| *files == shards),
            Step::CatchUp => is_installed,
        };
        let leads = |process: &Arc<Process>| {
            process.group(group).is_some_and(|group| group.status().lease_valid)
        };
        let leader = self.world.processes().into_iter().find(leads)?;
        // The installation can end while the group elects a leader.
        (is_reached || is_installed).then_some(leader.id)
    }

    async fn until(&mut self, step: Step) -> NodeId {
        let deadline = Instant::now() + 2 * TIMEOUT;
        loop {
            sleep(POLL_INTERVAL).await;
            self.observe();
            if let Some(leader) = self.leader_at(step) {
                return leader;
            }
            assert!(Instant::now() < deadline, "{:?} does not reach {step:?}", self.chosen);
        }
    }

    /// Asserts that no leader has exported the chosen group twice, and that no export was received from its start
    /// twice.
    fn assert_resumed(&self, may_lose_files: bool) {
        let (group, _) = self.chosen.expect("a copy was disturbed");
        let origins = Vec::from_iter(self.exports.values().filter(|origin| origin.0 == group));
        assert_eq!(BTreeSet::from_iter(&origins).len(), origins.len(), "{:?}", self.exports);
        // The names differ only in their last number if the same export was received again.
        let snapshots = self.partials.iter().filter_map(|name| Some(name.rsplit_once('-')?.0));
        let is_unique = BTreeSet::from_iter(snapshots).len() == self.partials.len();
        assert!(is_unique || may_lose_files, "{:?}", self.partials);
    }
}

fn plan(segment_bytes: u64) -> Plan {
    let mut plan = Plan::quiet(Size { voters: 3, initial_nodes: 3, nodes: 4 }, Growth::FromStart);
    plan.machines.iter_mut().for_each(|machine| machine.segment_bytes = segment_bytes);
    Plan { shards: 32, clients: 1, keys: 20, think_ms: Span { min: 100, max: 400 }, ..plan }
}

/// Fills every shard, and waits until no running node has its whole log.
async fn fill(world: &Arc<World>) {
    let library = find_cluster(world).await;
    let keys = library.routes().await.unwrap().key_in_each_shard("copied");
    for key in keys.iter().chain(&keys) {
        library.put(key.clone(), vec![0; VALUE_BYTES]).deadline(TIMEOUT).await.unwrap();
    }
    let is_purged = |process: &Arc<Process>| {
        let budget = world.machine(process.id).plan.log_budget();
        process.host().is_some_and(|host| host.wal().stats().bytes_on_disk <= 2 * budget)
    };
    assert!(world.wait_until(TIMEOUT, || world.processes().iter().all(is_purged)).await);
}

async fn digests_agree(world: &World) {
    for id in idle::leaders(&world.processes()).into_keys() {
        directed::until_solved(world, async || {
            let groups = world.processes().into_iter().filter_map(|process| process.group(id));
            let Some(leader) = groups.into_iter().find(|group| group.is_leader()) else {
                return Some(format!("group {id} has no leader"));
            };
            let voters = match Box::pin(leader.verify_voters(TIMEOUT)).await {
                Ok(comparison) => comparison.others,
                Err(error) => return Some(error.to_string()),
            };
            assert!(voters.iter().all(|voter| voter.verdict != Verdict::Different), "{voters:?}");
            let unknown = voters.into_iter().find(|voter| voter.verdict == Verdict::Unknown);
            unknown.map(|voter| voter.reason)
        })
        .await;
    }
    // The manager would roll back a copy that differs, and the next one would hide that.
    let state = idle::manager(world).expect("the cluster is idle").1.state().unwrap();
    assert!(!state.history.iter().any(|decision| decision.why.contains("digest differs")));
}

fn run(plan: Plan, receiver: NodeId, steps: &'static [Step], disturb: Disturbance) {
    simulate(plan, move |world| async move {
        let scans = Scans::prepare(&world).await.unwrap();
        if receiver == LAGGING {
            directed::lose(&world, &[LAGGING.0]);
        }
        Box::pin(fill(&world)).await;
        let script = async {
            operator::join(&world, receiver).await;
            let (exports, partials) = Default::default();
            let mut tracker = Tracker { world: &world, receiver, chosen: None, exports, partials };
            for step in steps {
                let leader = tracker.until(*step).await;
                faults::start(&world, disturb(leader, receiver));
            }
            tracker.until(Step::CatchUp).await;
            tracker.assert_resumed(matches!(disturb(receiver, receiver), Fault::PowerCut { .. }));
            sleep(Duration::from_millis(OUTAGE_MS)).await;
        };
        Box::pin(world.run_fault_phase(scans, Box::pin(script))).await;
        Box::pin(final_checks::check(&world)).await;
        Box::pin(digests_agree(&world)).await;
    });
}

fn break_every_step(disturb: Disturbance) {
    for receiver in [NEW, LAGGING] {
        run(plan(MIN_SEGMENT_BYTES), receiver, &STEPS, disturb);
    }
}

#[test]
fn copy_continues_after_a_cut_connection() {
    break_every_step(|from, to| Fault::Cut { from, to, both: true, how: Cut::Reset, for_ms: 100 });
}

#[test]
fn copy_continues_after_a_pause_of_its_receiver() {
    break_every_step(|_, node| Fault::Pause { node, for_ms: OUTAGE_MS });
}

#[test]
fn copy_continues_after_a_restart_of_its_receiver() {
    break_every_step(|_, node| Fault::Kill { node, down_ms: OUTAGE_MS });
}

#[test]
fn copy_survives_a_power_cut_at_its_receiver() {
    break_every_step(|_, node| Fault::PowerCut { node, after_changes: None, down_ms: OUTAGE_MS });
}

#[test]
fn copy_survives_a_restart_of_its_leader() {
    break_every_step(|node, _| Fault::Kill { node, down_ms: OUTAGE_MS });
}

#[test]
fn copy_survives_a_change_of_leader() {
    break_every_step(|node, _| Fault::Isolate { node, how: Cut::Reset, for_ms: OUTAGE_MS });
}

#[test]
fn copy_continues_after_its_move_was_rolled_back() {
    // The log must be able to retain the writes of the whole outage.
    let plan = plan(8 * MIN_SEGMENT_BYTES);
    run(plan, NEW, &[Step::Transfer], |_, node| Fault::Kill { node, down_ms: 80_000 });
}
