//! `kvctl moves --wait`: shows the progress of splits, moves and merges until the cluster is balanced.
//!
//! The cluster is balanced when the manager has nothing left to start and a new plan would be empty. The command exits
//! with 1 if work remains that only an operator can start, or that a lasting fault prevents. Failed requests are
//! retried for [`PATIENCE`], so the manager may change its leader meanwhile. Merges are awaited only if they are due.
//! A repair or drain that waits for disk space is such a fault. Rebalancing that waits for space is only noted.
//! So are missing copies, and an uneven size or load, even if the manager will correct them later.

mod progress;

use std::time::Duration;

use annulus_client::{Admin, Error};
use annulus_health::{ADD_SPACE, Cluster, Purpose};
use annulus_proto::v1;
use annulus_text::names::GroupNames;
use serde::Serialize;
use tokio::time::Instant;

use self::progress::{Screen, Tally};
use crate::commands::growth;
use crate::commands::plan::MoveView;
use crate::context::Context;
use crate::errors::{exit_code, nothing_applied};
use crate::exit;
use crate::output::Answer;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long the manager may take to start work that is due.
const START_GRACE: Duration = Duration::from_secs(2);
/// The same while moves wait for disk space, which the manager checks again every 5 s.
const SPACE_GRACE: Duration = Duration::from_secs(8);
/// How long after a copy its receiver may take to delete the snapshot files, so that the next copy fits.
const RELEASE_GRACE: Duration = Duration::from_secs(35);
/// How long the manager may be unsettled without any step before the progress line says why.
const QUIET_GRACE: Duration = Duration::from_secs(10);
const QUIET: &str = "no step is running, but a failed move awaits its retry, a vote of the manager is about to \
    move to another zone, a node lacks the latest routing table, or a group lacks its preferred leader; \
    run `kvctl doctor`";
/// How long requests may keep failing, unless `--timeout` is longer.
const PATIENCE: Duration = Duration::from_secs(30);
/// The time between checks for an obstacle. Two in a row must find one, so that a quick restart is tolerated.
const OBSTACLE_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug, Serialize)]
struct WaitView {
    balanced: bool,
    /// The number of splits that completed during the wait.
    splits: usize,
    /// The number of moves that completed during the wait.
    moves: usize,
    /// The number of merges that completed during the wait.
    merges: usize,
    /// Why the remaining work does not start, and the goals that no plan meets.
    notes: Vec<String>,
}

/// The manager's replies to one poll.
#[derive(Debug, Default)]
struct Sample {
    settings: v1::ClusterSettings,
    growth: v1::GrowthStatus,
    /// Moves, splits and merges, including finished ones.
    listed: Vec<MoveView>,
    /// A new plan. It is requested only while the manager has nothing to run or start.
    plan: Option<v1::RebalancePlan>,
}

#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Working,
    Balanced,
    /// Work remains that does not start by itself, for this reason.
    Stuck(String),
}

impl Sample {
    async fn take(admin: &Admin) -> Result<Self, Error> {
        // An older manager does not report whether it has settled, so its moves and its plan decide.
        let older = v1::GrowthStatus { settled: true, ..Default::default() };
        let growth = growth::fetch(admin).await?.unwrap_or(older);
        let settings = admin.settings().await?;
        let listed = MoveView::list(&admin.moves(true).await?, &growth);
        let is_idle = growth.settled && listed.iter().all(MoveView::has_finished);
        let plan = if is_idle { Some(admin.plan_rebalance().await?) } else { None };
        Ok(Self { settings, growth, listed, plan })
    }

    /// The number of splits that have yet to start.
    fn planned_splits(&self) -> usize {
        if self.growth.enabled { self.growth.planned.len() } else { 0 }
    }

    /// The number of merges that are due and have yet to start.
    fn due_merges(&self) -> usize {
        if self.growth.merges_blocked.is_empty() { self.growth.planned_merges.len() } else { 0 }
    }

    /// Whether the manager has not settled, although it has no step to run or start.
    fn is_quiet(&self) -> bool {
        let has_steps = self.planned_splits() + self.due_merges() > 0
            || !self.listed.iter().all(MoveView::has_finished);
        !self.growth.settled && !has_steps
    }

    /// Describes the repairs or drains that wait for disk space, unless a step remains whose end may let them start.
    fn lack_of_space(&self) -> Option<String> {
        let shortages = match &self.plan {
            Some(plan) => &plan.shortages,
            None if self.is_quiet() => &self.growth.shortages,
            None => return None,
        };
        Purpose::Repair.describe(shortages).or_else(|| Purpose::Drain.describe(shortages))
    }

    fn start_grace(&self) -> Duration {
        if self.growth.shortages.is_empty() { START_GRACE } else { SPACE_GRACE }
    }

    fn verdict(&self) -> Verdict {
        if let Some(problem) = self.lack_of_space() {
            let remedy = if self.settings.paused {
                "Add space, and run `kvctl rebalance resume`."
            } else {
                ADD_SPACE
            };
            return Verdict::Stuck(format!("{problem} {remedy}"));
        }
        let v1::ClusterSettings { paused, rebalance_manual, .. } = self.settings;
        let is_running = |step: &MoveView| !step.has_finished() && step.state != "planned";
        let splits = self.planned_splits();
        let apply = "run `kvctl rebalance plan` and `kvctl rebalance apply`";
        Verdict::Stuck(match &self.plan {
            Some(plan) if plan.steps.is_empty() && splits == 0 => return Verdict::Balanced,
            _ if paused && !self.listed.iter().any(is_running) => {
                "moves are paused; run `kvctl rebalance resume`".to_owned()
            }
            None => return Verdict::Working,
            Some(_) if rebalance_manual => format!("rebalance is set to manual; {apply}"),
            Some(_) if splits > 0 => growth::blocked_note(splits, &self.growth.blocked),
            Some(_) => format!(
                "the remaining moves wait, for example after a weight or zone change; {apply}"
            ),
        })
    }

    /// The limits of the balance that was reached.
    fn notes(&self) -> Vec<String> {
        let unmet = self.plan.iter().flat_map(|plan| &plan.unmet);
        let mut notes: Vec<String> = unmet.map(|goal| format!("unmet goal: {goal}")).collect();
        if self.plan.as_ref().is_some_and(|plan| !plan.shortages.is_empty()) {
            notes.push(format!("Some moves still wait for disk space. {ADD_SPACE}"));
        }
        if !self.growth.blocked.is_empty() {
            notes.push(growth::blocked_note(self.growth.planned.len(), &self.growth.blocked));
        }
        for imbalance in self.growth.balance.iter().flat_map(|balance| &balance.imbalances) {
            notes.push(format!("{} {}", imbalance.reasons.join(" "), imbalance.remedy));
        }
        let (merges, why) = (self.growth.planned_merges.len(), &self.growth.merges_blocked);
        if merges > 0 && !why.is_empty() {
            notes.push(format!("planned merges: {merges}; they do not start yet: {why}"));
        }
        notes
    }
}

pub async fn until_balanced(context: &Context) -> Result<Answer, Error> {
    let client = context.connect_for_bulk().await?;
    let admin = client.admin();
    let (mut screen, mut tally, mut names) =
        (Screen::new(), Tally::default(), GroupNames::default());
    let (mut answered, mut stuck_since) = (Instant::now(), None);
    let (mut checked, mut last_obstacle) = (Instant::now(), None);
    let mut quiet_since = None;
    let mut moved_at = None;
    let (balanced, mut notes) = loop {
        match Sample::take(&admin).await.map_err(nothing_applied) {
            Ok(sample) => {
                answered = Instant::now();
                if let Ok(table) = client.routes().await {
                    names = GroupNames::of(&table);
                }
                tally.update(&sample.listed, sample.planned_splits(), sample.due_merges());
                if !sample.listed.iter().all(MoveView::has_finished) && !sample.settings.paused {
                    moved_at = Some(answered);
                }
                let may_gain_space = !sample.growth.shortages.is_empty()
                    && moved_at.is_some_and(|at| at.elapsed() < RELEASE_GRACE);
                match sample.verdict() {
                    Verdict::Balanced if may_gain_space => {}
                    Verdict::Balanced => break (true, sample.notes()),
                    Verdict::Working => stuck_since = None,
                    Verdict::Stuck(why) => {
                        if stuck_since.get_or_insert(answered).elapsed() >= sample.start_grace()
                            && !may_gain_space
                        {
                            break (false, vec![why]);
                        }
                    }
                }
                quiet_since = sample.is_quiet().then(|| quiet_since.unwrap_or(answered));
                if quiet_since.is_some_and(|since| since.elapsed() >= QUIET_GRACE) {
                    screen.show_status(QUIET.to_owned());
                } else {
                    screen.show(&tally, &sample.listed, &names);
                }
            }
            Err(error)
                if exit_code(&error) == exit::UNAVAILABLE
                    && answered.elapsed() < PATIENCE.max(context.limit) =>
            {
                screen.show_status(format!("waiting for the manager: {error}"));
            }
            Err(error) => return Err(error),
        }
        if checked.elapsed() >= OBSTACLE_INTERVAL {
            let is_quiet = quiet_since.is_some_and(|since| since.elapsed() >= QUIET_GRACE);
            // A failed request shows nothing.
            let found =
                client.status(false).await.ok().and_then(|reply| obstacle(&reply, is_quiet));
            if let Some(why) = found
                && found == last_obstacle
            {
                break (false, vec![why.to_owned()]);
            }
            (checked, last_obstacle) = (Instant::now(), found);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    if balanced && missing_copies(client.status(false).await).is_some() {
        // The status omits a node that answers late, so a second one must agree.
        tokio::time::sleep(START_GRACE).await;
        notes.extend(missing_copies(client.status(false).await));
    }
    let (splits, moves, merges) = (tally.splits.done, tally.moves.done, tally.merges.done);
    let view = WaitView { balanced, splits, moves, merges, notes };
    let code = if balanced { exit::DONE } else { exit::NO };
    Ok(Answer { code, ..Answer::one(context.format, &view, |view| names.shorten(&text(view))) })
}

/// Describes the copies that no move restores, because there are too few nodes or one has only just failed.
fn missing_copies(status: Result<v1::StatusReply, Error>) -> Option<String> {
    match status.and_then(|reply| Ok(Cluster::new(&reply)?.status().shards)) {
        Ok(shards) if shards.under_replicated == 0 => None,
        Ok(shards) => Some(format!(
            "{} of {} shards have too few working copies; run `kvctl doctor`",
            shards.under_replicated, shards.total
        )),
        Err(error) => Some(format!("could not check for missing copies: {error}")),
    }
}

/// Finds a fault that waiting does not cure. `is_quiet` says whether the manager has had no step for a while.
fn obstacle(reply: &v1::StatusReply, is_quiet: bool) -> Option<&'static str> {
    if Cluster::new(reply).is_ok_and(|cluster| cluster.lost_majority().is_some()) {
        return Some("a group has no majority within reach; run `kvctl status`");
    }
    let mut links = reply.nodes.iter().flat_map(|node| &node.peers);
    let is_link_down =
        links.any(|link| link.is_broken && link.is_heard && link.round_trip_us.is_none());
    (is_quiet && is_link_down)
        .then_some("leaders do not move to the nodes of a broken link; run `kvctl doctor`")
}

fn text(view: &WaitView) -> String {
    let head = match (view.balanced, view.notes.is_empty()) {
        (true, true) => "The cluster is balanced",
        (true, false) => "The cluster is as balanced as moves can make it",
        (false, _) => "The cluster is not balanced",
    };
    let notes: String = view.notes.iter().flat_map(|note| ["  ", note, "\n"]).collect();
    let merges = match view.merges {
        0 => String::new(),
        count => format!(", merges done: {count}"),
    };
    format!("{head} (splits done: {}, moves done: {}{merges}).\n{notes}", view.splits, view.moves)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A manager with nothing to run, whose next plan has `steps` steps.
    fn idle(steps: usize) -> Sample {
        let steps = vec![v1::Move::default(); steps];
        Sample {
            plan: Some(v1::RebalancePlan { steps, ..Default::default() }),
            ..Sample::default()
        }
    }

    fn with_move(state: v1::MoveState) -> Sample {
        let step = v1::Move { state: state.into(), ..Default::default() };
        Sample { listed: vec![MoveView::from(&step)], ..Sample::default() }
    }

    fn paused(mut sample: Sample) -> Sample {
        sample.settings.paused = true;
        sample
    }

    fn is_stuck(sample: &Sample, remedy: &str) -> bool {
        matches!(sample.verdict(), Verdict::Stuck(why) if why.contains(remedy))
    }

    #[test]
    fn imbalance_that_is_not_due_is_a_note() {
        let mut sample = idle(0);
        let imbalance = v1::Imbalance {
            is_pending: true,
            reasons: vec!["Node 1 is busy.".to_owned()],
            remedy: "Wait.".to_owned(),
            ..Default::default()
        };
        sample.growth.balance =
            Some(v1::BalanceStatus { imbalances: vec![imbalance], ..Default::default() });
        assert_eq!(sample.verdict(), Verdict::Balanced);
        assert_eq!(sample.notes(), ["Node 1 is busy. Wait."]);
    }

    #[test]
    fn wait_continues_until_the_manager_has_settled() {
        assert_eq!(Sample::default().verdict(), Verdict::Working);
        assert_eq!(with_move(v1::MoveState::Planned).verdict(), Verdict::Working);
        assert_eq!(idle(0).verdict(), Verdict::Balanced);
    }

    #[test]
    fn only_a_repair_or_drain_that_waits_for_space_fails_the_wait() {
        let waiting = |priority| {
            let mut sample = idle(0);
            let shortage = v1::SpaceShortage {
                priority,
                node: 2,
                missing_bytes: 1 << 30,
                ..Default::default()
            };
            sample.plan.as_mut().unwrap().shortages.push(shortage);
            sample
        };
        assert!(is_stuck(&waiting(0), "node 2 lacks 1.0 GiB"));
        assert!(is_stuck(&waiting(1), "The drain of"));
        assert_eq!(waiting(2).verdict(), Verdict::Balanced);
        assert!(waiting(2).notes()[0].contains("wait for disk space"));
    }

    #[test]
    fn waiting_repair_ends_the_wait_of_an_unsettled_manager_after_its_last_move() {
        let mut sample = with_move(v1::MoveState::Seed);
        sample.growth.shortages.push(v1::SpaceShortage::default());
        assert_eq!(sample.verdict(), Verdict::Working);
        sample.listed.clear();
        assert!(is_stuck(&sample, "waits for disk space"));
    }

    #[test]
    fn broken_link_ends_the_wait_once_no_step_is_left() {
        let peers = vec![v1::PeerLink { is_broken: true, is_heard: true, ..Default::default() }];
        let nodes = vec![v1::NodeStatus { peers, ..Default::default() }];
        let mut reply = v1::StatusReply { nodes, ..Default::default() };
        assert_eq!(obstacle(&reply, false), None);
        assert!(obstacle(&reply, true).unwrap().contains("broken link"));
        reply.nodes[0].peers[0].round_trip_us = Some(300);
        assert_eq!(obstacle(&reply, true), None);
    }

    #[test]
    fn merges_that_are_not_due_are_not_awaited() {
        let mut sample = idle(0);
        sample.growth.planned_merges = vec![v1::Merge::default()];
        sample.growth.merges_blocked = "the nodes must stay unchanged for another 9 s".to_owned();
        assert_eq!((sample.verdict(), sample.due_merges()), (Verdict::Balanced, 0));
        let why = &sample.growth.merges_blocked;
        assert_eq!(sample.notes(), [format!("planned merges: 1; they do not start yet: {why}")]);
    }

    #[test]
    fn pause_ends_the_wait_once_the_running_moves_have_finished() {
        assert_eq!(paused(with_move(v1::MoveState::Seed)).verdict(), Verdict::Working);
        assert!(is_stuck(&paused(with_move(v1::MoveState::Planned)), "rebalance resume"));
        assert!(is_stuck(&paused(idle(1)), "rebalance resume"));
        assert_eq!(paused(idle(0)).verdict(), Verdict::Balanced);
    }

    #[test]
    fn work_that_needs_an_operator_ends_the_wait() {
        assert!(is_stuck(&idle(1), "weight or zone"));
        let mut sample = idle(0);
        sample.growth.enabled = true;
        sample.growth.planned = vec![v1::Split::default()];
        sample.growth.blocked = "node 2 is down".to_owned();
        assert!(is_stuck(&sample, "node 2 is down"));
        sample.settings.rebalance_manual = true;
        assert!(is_stuck(&sample, "manual"));
    }

    #[test]
    fn cluster_without_growth_finishes_with_the_suggestion_to_turn_it_on() {
        let mut sample = idle(0);
        sample.growth.planned = vec![v1::Split::default(); 2];
        sample.growth.blocked = "growth is off".to_owned();
        assert_eq!(sample.verdict(), Verdict::Balanced);
        assert_eq!(
            text(&WaitView {
                balanced: true,
                splits: 0,
                moves: 3,
                merges: 0,
                notes: sample.notes()
            }),
            "The cluster is as balanced as moves can make it (splits done: 0, moves done: 3).\n  \
             2 splits are needed, but they do not start: growth is off\n"
        );
    }

    #[test]
    fn only_an_unsettled_manager_without_steps_is_quiet() {
        let mut sample = Sample::default();
        assert!(sample.is_quiet());
        sample.growth.planned_merges.push(v1::Merge::default());
        assert!(!sample.is_quiet());
        sample.growth = v1::GrowthStatus { settled: true, ..Default::default() };
        assert!(!sample.is_quiet());
    }
}
