//! The steps of the tour and their narration. The other steps are in `transfer` and `reading`.
//!
//! After a failed check the tour continues where possible, because later steps may reveal the cause.
//!
//! The import and the join depend on the speed of the machine. Both have a time limit, so that the tour stays within
//! two minutes. The join's limit shrinks if reads were slow. A step that is cut short skips its check, which fails the
//! demo.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use annulus_client::{Client, NodeId, Session};
use annulus_runtime::{Env, Random};
use annulus_text::names::GroupNames;
use annulus_text::units::human_bytes;
use anyhow::Context as _;

use super::failover::{Outcome, Target, kill_leader, restart_node, target};
use super::files::{Selection, SourceFile};
use super::load::{Load, run_load};
use super::moves::{Join, Joined, before_and_after, shares};
use super::report::Report;
use super::text::{grouped, grouped_count, millis, seconds};
use super::verify::compare_all;
use crate::cluster::{LocalCluster, Port, connect, wait_ready};
use crate::init::{self, STARTUP_TIMEOUT, Settings};

/// Bounds on the time for rebalancing after the join.
const MAX_JOIN_TIME: Duration = Duration::from_secs(60);
const MIN_JOIN_TIME: Duration = Duration::from_secs(10);
/// Time reserved for the steps after the join, excluding file reads.
const RESERVED_TIME: Duration = Duration::from_secs(30);
/// How many times all files are read after the join, plus one as a margin.
const PASSES_LEFT: u64 = 5;
/// Several writers per group make it likely that both halves of a split group are under load.
const WRITERS_PER_GROUP: u32 = 4;

pub(super) struct Tour<'a> {
    pub(super) env: &'a Env,
    pub(super) cluster: &'a mut LocalCluster,
    pub(super) picked: &'a Selection,
    pub(super) seed: u64,
    /// The deadline of the tour on the monotonic clock.
    pub(super) end_us: u64,
    pub(super) report: &'a mut Report,
}

/// The state that the steps share once the cluster is running.
pub(super) struct TourState {
    pub(super) client: Client,
    /// A session that has seen the imported files.
    pub(super) session: Session,
    /// The expected contents of the cluster.
    pub(super) files: Vec<SourceFile>,
    /// When the import finished, on the monotonic clock.
    pub(super) imported_us: u64,
    /// The time to read all files once.
    pub(super) reading_us: u64,
}

impl Tour<'_> {
    pub(super) async fn run(&mut self) -> anyhow::Result<()> {
        let mut state = Box::pin(self.start()).await?;
        Box::pin(self.import(&mut state)).await?;
        let count = state.files.len() as u64;
        let place = Random::seeded(self.seed).below(count);
        let chosen = usize::try_from(place).ok().and_then(|place| state.files.get(place));
        let chosen = chosen.context("no file was imported")?.key.clone();
        Box::pin(self.read_in_every_mode(&mut state)).await;
        Box::pin(self.join(&mut state)).await?;
        Box::pin(self.read_after_the_join(&state)).await?;
        let target = Box::pin(self.kill_leader(&state, &chosen)).await?;
        Box::pin(self.restart_node(&state, &target, &chosen)).await?;
        Box::pin(self.verify(&state)).await?;
        Box::pin(self.back_up(&state)).await
    }

    async fn start(&mut self) -> anyhow::Result<TourState> {
        let layout = self.cluster.layout().clone();
        self.report.step(&format!("1. Start {} nodes, one process each", layout.nodes));
        let began_us = self.env.clock.monotonic_us();
        for id in layout.ids() {
            self.cluster.spawn(id)?;
        }
        let founder = [layout.addr(1, Port::Client).to_string()];
        // With 0 lanes, the cluster starts with one group per node and splits them as it grows.
        let settings = Settings { shards: 128, lanes: 0, replication: 3, auth: false };
        let env = self.env;
        let endpoints = layout.endpoints();
        let becoming = async {
            let created = init::create(env, &founder, settings, STARTUP_TIMEOUT, |_| ()).await;
            let created = created.context("cannot bootstrap the cluster")?;
            let client =
                connect(env, &endpoints, STARTUP_TIMEOUT).await.context("cannot connect")?;
            let ready = wait_ready(env, &client, STARTUP_TIMEOUT)
                .await
                .context("not every shard got a leader")?;
            anyhow::Ok((created, client, ready))
        };
        let (created, client, ready) = tokio::select! {
            became = Box::pin(becoming) => became?,
            failure = self.cluster.first_exit() => return Err(failure),
        };
        let (shards, groups) = (ready.table.shards.len(), ready.table.groups.len());
        let first_us = ready.first_us.saturating_sub(began_us);
        let all_us = ready.all_us.saturating_sub(began_us);
        self.report
            .note(&format!("cluster {}: {shards} shards in {groups} groups", created.cluster));
        self.report.note(&format!(
            "the first shard was writable after {}, all shards after {}",
            seconds(first_us),
            seconds(all_us)
        ));
        self.report.note("you can run the commands marked with $ in another terminal, after:");
        self.report.note(&format!("export ANNULUS_ENDPOINTS={}", endpoints.join(",")));
        self.report.command("status");
        self.report.add_summary(
            "started",
            format!("{} nodes, bootstrapped and ready in {}", layout.nodes, seconds(all_us)),
        );
        let session = client.session();
        Ok(TourState { client, session, files: Vec::new(), imported_us: 0, reading_us: 0 })
    }

    /// How much of the remaining time rebalancing may use.
    fn join_limit(&self, state: &TourState) -> Duration {
        let left_us = self.end_us.saturating_sub(self.env.clock.monotonic_us());
        let reading = Duration::from_micros(state.reading_us.saturating_mul(PASSES_LEFT));
        let spare =
            Duration::from_micros(left_us).saturating_sub(RESERVED_TIME.saturating_add(reading));
        spare.clamp(MIN_JOIN_TIME, MAX_JOIN_TIME)
    }

    async fn join(&mut self, state: &mut TourState) -> anyhow::Result<()> {
        self.report.step("4. Add a node while clients write and read");
        let limit = self.join_limit(state);
        let (env, client) = (self.env, &state.client);
        let report: &Report = self.report;
        let cluster: &mut LocalCluster = self.cluster;
        let before = client.routes().await?;
        let writers = (0..WRITERS_PER_GROUP)
            .flat_map(|writer| before.groups.iter().map(move |group| (group.id, writer)));
        let keys = writers.filter_map(|(group, writer)| {
            before.key_in(&format!("demo-load-{group}-{writer}"), |shard| shard.group == group)
        });
        let keys: Vec<String> = keys.collect();
        let nodes = cluster.layout().nodes + 1;
        let watch = Join { env, client, report, nodes, limit };
        let former = watch.listed().await.context("cannot list the moves")?;
        let id = cluster.grow()?;
        report.note(&format!("starting node {id}, with {} writers running throughout", keys.len()));
        report.command("moves --wait");
        report.command(&format!("explain node {id}"));
        let is_over = AtomicBool::new(false);
        let following = async {
            let followed = tokio::select! {
                followed = Box::pin(watch.follow(&former)) => followed,
                failure = cluster.first_exit() => Err(failure),
            };
            // Stop the load even if the join failed.
            is_over.store(true, Ordering::Relaxed);
            followed
        };
        let (load, followed) = tokio::join!(run_load(env, client, &keys, &is_over), following);
        let joined = followed?;
        let after = client.routes().await?;
        for line in before_and_after(&shares(&before), &shares(&after)) {
            report.note(&line);
        }
        state.files.extend(load.left.iter().cloned());
        report_join(self.report, id, &joined, &load);
        Ok(())
    }

    /// Returns the group whose leader was killed.
    async fn kill_leader(&mut self, state: &TourState, chosen: &str) -> anyhow::Result<Target> {
        let client = &state.client;
        let table = client.routes().await?;
        let target = target(client, &table, chosen).await?;
        let Target { shard, group, leader, term } = &target;
        let group = GroupNames::of(&table).name(group.0);
        self.report.step("6. Kill a leader under write load");
        self.report.note(&format!("{chosen} is in shard {shard} of group {group}"));
        self.report.command(&format!("explain group {group}"));
        self.report.note(&format!(
            "node {leader} leads that group in term {term}; killing it with SIGKILL"
        ));
        let lost = kill_leader(self.env, client, self.cluster, &table, &target).await?;
        let Outcome {
            acknowledged, acknowledged_after, unknown, unknown_applied, rejected, ..
        } = &lost;
        let pause = match (lost.pause_us, lost.leader) {
            (Some(pause_us), Some((node, term))) => {
                let pause = format!("no write was acknowledged for {}", millis(pause_us));
                self.report
                    .note(&format!("{pause}; node {node} took over as leader in term {term}"));
                self.report.check("writes resume without the killed node", &[]);
                millis(pause_us)
            }
            _ => {
                let problem = "no write was acknowledged after the kill".to_owned();
                self.report.check("writes resume without the killed node", &[problem]);
                "no recovery".to_owned()
            }
        };
        let counts = format!(
            "{} acknowledged ({} after the kill), {} with unknown outcome ({} of them applied), {} rejected",
            grouped(*acknowledged),
            grouped(*acknowledged_after),
            grouped(*unknown),
            grouped(*unknown_applied),
            grouped(*rejected)
        );
        self.report.note(&format!("counters written during the failover: {counts}"));
        let guarantee = "every acknowledged counter is present, and every rejected one is absent";
        self.report.check(guarantee, &lost.problems);
        self.report.add_summary("killed", format!("leader on node {leader}; write pause: {pause}"));
        self.report.add_summary("counters", counts);
        Ok(target)
    }

    async fn restart_node(
        &mut self,
        state: &TourState,
        target: &Target,
        chosen: &str,
    ) -> anyhow::Result<()> {
        let node: NodeId = target.leader;
        self.report.step("7. Restart the node and check that nothing is missing");
        let client = &state.client;
        let back_us = restart_node(self.env, client, self.cluster, node, chosen).await?;
        self.report.note(&format!("node {node} served reads again after {}", seconds(back_us)));
        let all_match = self.read_newest_and_from(state, node).await?;
        if all_match {
            let back = format!("node {node} in {}, with all its files", seconds(back_us));
            self.report.add_summary("restarted", back);
        }
        Ok(())
    }

    async fn verify(&mut self, state: &TourState) -> anyhow::Result<()> {
        self.report.step("8. Verify that all replicas are identical");
        self.report
            .note("the replicas of each group compute a digest of their stored data at the same log entry");
        self.report.command("verify --timeout 1m");
        let table = state.client.routes().await?;
        let compared = compare_all(self.env, &state.client, &table).await;
        let counts = format!(
            "{} in {} match their leaders, checked in {}",
            grouped_count(compared.equal, "replica"),
            grouped_count(compared.groups, "group"),
            seconds(compared.us)
        );
        self.report.note(&counts);
        let guarantee = "all replicas are identical in every group, including the manager group";
        self.report.check(guarantee, &compared.problems);
        self.report.add_summary("verified", counts);
        Ok(())
    }
}

fn report_join(report: &mut Report, id: u32, joined: &Joined, load: &Load) {
    let Joined { up_us, moving_us, splits, moves, finished, rolled_back, bytes, timed_out } =
        joined;
    let cost = format!(
        "{}, {} of {}, {} copied, in {}",
        grouped_count(*splits, "split"),
        grouped(*finished),
        grouped_count(*moves, "move"),
        human_bytes(*bytes),
        seconds(*moving_us)
    );
    report.note(&format!("node {id} was up after {}; {cost}", seconds(*up_us)));
    if *rolled_back > 0 {
        let rolled_back = grouped_count(*rolled_back, "move");
        report.note(&format!("{rolled_back} rolled back and planned again"));
    }
    let found = if *splits == 0 { vec!["no group was split".to_owned()] } else { Vec::new() };
    report.check(&format!("a group is split, so that node {id} can lead one"), &found);
    let guarantee = format!("node {id} gets its share of shard copies and homes");
    if *timed_out && *finished > 0 {
        // Slow rebalancing neither violates nor proves the guarantee, so skip the check.
        let left = grouped_count(moves.saturating_sub(*finished), "move");
        report.skip(&guarantee, &format!("rebalancing ran out of time with {left} left"));
        report.note("rebalancing is now paused, as with:");
        report.command("rebalance pause --yes");
    } else {
        let none = format!("no move finished within {}", seconds(*moving_us));
        let found = if *timed_out { vec![none] } else { Vec::new() };
        report.check(&guarantee, &found);
    }
    let Load { writes, reads, write_us_max, read_us_max, problems, .. } = load;
    let meanwhile =
        format!("{} and {}", grouped_count(*writes, "write"), grouped_count(*reads, "read"));
    let longest =
        format!("slowest write {}, slowest read {}", millis(*write_us_max), millis(*read_us_max));
    report.note(&format!("during the join: {meanwhile}; {longest}"));
    let guarantee = "no write or read failed, and every read saw the preceding write";
    if *writes == 0 {
        report.skip(guarantee, "nothing was written during the join");
    } else {
        report.check(guarantee, problems);
    }
    let suffix = if *timed_out { "; CUT SHORT" } else { "" };
    report.add_summary("joined", format!("node {id}: {cost}{suffix}"));
    let failed = match problems.len() as u64 {
        0 => "none failed".to_owned(),
        failed => format!("{} FAILED", grouped(failed)),
    };
    report.add_summary("load", format!("{meanwhile}, {failed}; {longest}"));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skipped_check_of_the_join_fails_the_demo_and_is_named_with_its_reason() {
        let run = |finished, writes| {
            let timed_out = finished < 3;
            let joined = Joined { splits: 1, moves: 3, finished, timed_out, ..Joined::default() };
            let mut report = Report::default();
            report_join(&mut report, 4, &joined, &Load { writes, ..Load::default() });
            (report.is_success(), report.verdict())
        };
        assert_eq!(run(3, 1), (true, "3 checks passed, none failed".to_owned()));
        let verdict = "2 checks passed, none failed, 1 SKIPPED\n  skipped    node 4 gets its share of \
                       shard copies and homes: rebalancing ran out of time with 2 moves left";
        assert_eq!(run(1, 1), (false, verdict.to_owned()));
        let (is_success, verdict) = run(3, 0);
        assert!(
            !is_success && verdict.ends_with("nothing was written during the join"),
            "{verdict}"
        );
    }
}
