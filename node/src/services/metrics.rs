//! The metrics page. Request metrics accumulate in a registry; everything else is sampled at each scrape.

use std::sync::Arc;

use annulus_auth::Authority;
use annulus_health::{Verdict, days_until_full};
use annulus_ports::Connections;
use annulus_proto::v1;
use annulus_raft::Host;
use annulus_runtime::Env;
use annulus_runtime::blocking::in_place;
use annulus_types::{NodeInfo, Role};
use prometheus::{
    Counter, GaugeVec, IntCounter, IntCounterVec, IntGauge, Opts, Registry, Result, TextEncoder,
};

use crate::local::Local;
use crate::report::diagnostics::Diagnostics;
use crate::report::health::Readiness;
use crate::report::monitor::{Assessment, Monitor};
use crate::store::Store;
use crate::view::{ClusterView, ManagerLeader};
use crate::{Options, process};

/// The sources of the metrics page.
pub(crate) struct Metrics {
    pub(crate) local: Arc<Local>,
    pub(crate) view: Arc<ClusterView>,
    pub(crate) store: Store,
    pub(crate) authority: Arc<Authority>,
    pub(crate) readiness: Arc<Readiness>,
    pub(crate) diagnostics: Arc<Diagnostics>,
    pub(crate) monitor: Arc<Monitor>,
    pub(crate) peer_connections: Connections,
    pub(crate) registry: Registry,
}

impl Metrics {
    /// Renders the metrics in the registry and the node's current state in the Prometheus text format.
    pub(super) async fn render(&self) -> Result<String> {
        let Self { local, view, .. } = self;
        let assessment = self.monitor.recent_assessment().await;
        let samples = Samples(Registry::new());
        let own = in_place(|| self.diagnostics.own());
        samples.node(&local.info, &self.readiness, &self.peer_connections, &own)?;
        samples.storage(view, &own)?;
        samples.slowness(own.slowness)?;
        samples.engine(&self.store)?;
        // A starting node has not loaded all of its shards yet.
        if view.host().is_some() {
            in_place(|| samples.shards(&self.store))?;
        }
        own.forecast.map_or(Ok(()), |forecast| samples.forecast(&forecast))?;
        samples.process(&own)?;
        samples.security(&local.options, &self.authority)?;
        samples.manager(view)?;
        samples.transactions(view)?;
        samples.snapshots(view)?;
        samples.quotas(view)?;
        assessment.map_or(Ok(()), |assessment| samples.health(&local.env, &assessment))?;
        if let Some(host) = view.opening_host() {
            samples.replication(&host)?;
            samples.groups(&host)?;
        }
        TextEncoder::new().encode_to_string(&[samples.0.gather(), self.registry.gather()].concat())
    }
}

struct Samples(Registry);

impl Samples {
    fn counter(&self, name: &str, help: &str, value: u64) -> Result<()> {
        let counter = IntCounter::new(name, help)?;
        counter.inc_by(value);
        self.0.register(Box::new(counter))
    }

    fn gauge(&self, name: &str, help: &str, value: u64) -> Result<()> {
        let gauge = IntGauge::new(name, help)?;
        gauge.set(value.try_into().unwrap_or(i64::MAX));
        self.0.register(Box::new(gauge))
    }

    /// Registers a gauge with labels. It is omitted from the page unless a series is set.
    fn family(&self, name: &str, help: &str, labels: &[&str]) -> Result<GaugeVec> {
        let gauges = GaugeVec::new(Opts::new(name, help), labels)?;
        self.0.register(Box::new(gauges.clone())).map(|()| gauges)
    }

    /// Like [`Samples::family`], for a counter.
    fn counters(&self, name: &str, help: &str, labels: &[&str]) -> Result<IntCounterVec> {
        let counters = IntCounterVec::new(Opts::new(name, help), labels)?;
        self.0.register(Box::new(counters.clone())).map(|()| counters)
    }

    fn seconds(&self, name: &str, help: &str, value_us: u64) -> Result<()> {
        self.float(name, help, seconds(value_us))
    }

    fn total_seconds(&self, name: &str, help: &str, value_us: u64) -> Result<()> {
        let counter = Counter::new(name, help)?;
        counter.inc_by(seconds(value_us));
        self.0.register(Box::new(counter))
    }

    fn float(&self, name: &str, help: &str, value: f64) -> Result<()> {
        self.family(name, help, &[])?.with_label_values::<&str>(&[]).set(value);
        Ok(())
    }

    fn node(
        &self,
        info: &NodeInfo,
        readiness: &Readiness,
        peer_connections: &Connections,
        own: &v1::NodeDiagnostics,
    ) -> Result<()> {
        let labels = ["node", "zone", "release", "commit"];
        self.family("annulus_node_info", "Always 1.", &labels)?
            .with_label_values(&[&info.id.to_string(), &info.zone, &own.release, &own.commit])
            .set(1.0);
        let is_ready = readiness.not_ready().is_none();
        self.gauge("annulus_node_ready", "1 if the node can serve requests.", is_ready.into())?;
        let open = self.family("annulus_connections", "Open incoming connections.", &["port"])?;
        open.with_label_values(&["client"]).set(own.client_connections as f64);
        open.with_label_values(&["peer"]).set(peer_connections.count() as f64);
        let help = "Client connections that the limit on open files allows.";
        self.gauge("annulus_max_client_connections", help, own.max_client_connections)?;
        let up = self.family("annulus_link_up", "1 if the link to a peer is up.", &["peer"])?;
        let help = "Smoothed round-trip time to a peer.";
        let round_trip = self.family("annulus_link_round_trip_seconds", help, &["peer"])?;
        let broken = own.peers.iter().filter(|link| link.is_broken).count();
        let help = "Broken links to running peers. Leaders move to nodes with fewer.";
        self.gauge("annulus_peer_broken_links", help, broken as u64)?;
        for link in &own.peers {
            let peer = [link.node.to_string()];
            up.with_label_values(&peer).set(link.round_trip_us.is_some().into());
            if let Some(round_trip_us) = link.round_trip_us {
                round_trip.with_label_values(&peer).set(seconds(round_trip_us));
            }
        }
        Ok(())
    }

    fn slowness(&self, slowness: Option<v1::Slowness>) -> Result<()> {
        let family = |name, help| self.family(name, help, &["cause"]);
        let slow = family("annulus_node_slow", "1 if the node asks not to lead for this cause.")?;
        let help = "The reply delay or read time of a slow node, or else 0.";
        let own = family("annulus_node_slow_seconds", help)?;
        let help = "The median reply delay or read time of a slow node's peers, or else 0.";
        let peers = family("annulus_node_slow_peer_seconds", help)?;
        for (cause, label) in [
            (v1::SlowCause::Replies, ["replies"]),
            (v1::SlowCause::Reads, ["reads"]),
            (v1::SlowCause::HungReads, ["hung_reads"]),
        ] {
            let found = slowness.filter(|slowness| slowness.cause() == cause);
            let figures = found.unwrap_or_default();
            slow.with_label_values(&label).set(found.is_some().into());
            own.with_label_values(&label).set(seconds(figures.own_us));
            peers.with_label_values(&label).set(seconds(figures.peer_us));
        }
        Ok(())
    }

    fn health(&self, env: &Env, Assessment { report, at, .. }: &Assessment) -> Result<()> {
        let help = "Problems in the cluster, by the name of the check and the affected node.";
        let findings =
            self.family("annulus_health_findings", help, &["check", "severity", "node"])?;
        for finding in &report.findings {
            let id = finding.node.map(|id| id.to_string()).unwrap_or_default();
            findings.with_label_values(&[finding.check, finding.severity.name(), &id]).inc();
        }
        let verdicts =
            self.family("annulus_health_verdict", "1 for the current verdict.", &["verdict"])?;
        for verdict in Verdict::ALL {
            verdicts.with_label_values(&[verdict.name()]).set((verdict == report.verdict).into());
        }
        let help = "Health checks that could not run.";
        self.gauge("annulus_health_skipped_checks", help, report.skipped.len() as u64)?;
        let age_us = env.clock.boot().since(*at).as_micros() as u64;
        self.seconds("annulus_health_age_seconds", "Age of the findings.", age_us)
    }

    /// Covers nodes that cannot be scraped, and needs no reply from any of them.
    fn manager(&self, view: &ClusterView) -> Result<()> {
        let ManagerLeader::Here(manager) = view.manager_leader() else { return Ok(()) };
        let Ok(state) = manager.state() else { return Ok(()) };
        let help = "1 if the manager gets no heartbeats from a node. Only on the manager's leader.";
        let down = self.family("annulus_manager_node_down", help, &["node"])?;
        for record in state.nodes.iter().filter(|it| it.state() != v1::NodeState::Removed) {
            let id = record.info.as_ref().map_or(0, |info| info.id).to_string();
            down.with_label_values(&[id]).set((record.state() == v1::NodeState::Down).into());
        }
        Ok(())
    }

    fn snapshots(&self, view: &ClusterView) -> Result<()> {
        let Some(serving) = view.serving.peek() else { return Ok(()) };
        let stats = serving.snapshots.stats();
        let help = "Cuts that the node keeps for clients' snapshots.";
        self.gauge("annulus_snapshot_cuts", help, stats.cuts)?;
        let help = "Memory and disk space that clients' snapshots keep from being freed.";
        let retained = self.family("annulus_snapshot_retained_bytes", help, &["kind"])?;
        retained.with_label_values(&["memory"]).set(stats.memory_bytes as f64);
        retained.with_label_values(&["disk"]).set(stats.disk_bytes as f64);
        let help =
            "Time for which the snapshots that this node took have paused transactions or writes.";
        self.total_seconds("annulus_snapshot_pause_seconds_total", help, stats.pause_us)?;
        let help =
            "Snapshots that the node has ended for lack of disk space, or because of corruption.";
        self.counter("annulus_snapshot_early_ends_total", help, stats.early_ends)
    }

    fn transactions(&self, view: &ClusterView) -> Result<()> {
        let Some(serving) = view.serving.peek() else { return Ok(()) };
        let stats = serving.transactions.stats();
        for (name, help, value) in [
            ("annulus_txn_commits_total", "Transactions that committed.", stats.commits),
            (
                "annulus_txn_failures_total",
                "Transactions whose guard or increment failed.",
                stats.failures,
            ),
            (
                "annulus_txn_conflicts_total",
                "Attempts aborted by a lock conflict.",
                stats.conflicts,
            ),
            ("annulus_txn_waits_total", "Operations that waited for a locked key.", stats.waits),
            (
                "annulus_txn_resolved_total",
                "Locks and commit records that were finished in the background.",
                stats.resolved,
            ),
        ] {
            self.counter(name, help, value)?;
        }
        let help = "Locks of transactions in the shards that this node leads.";
        self.gauge("annulus_txn_locks", help, stats.locks as u64)?;
        let help = "Age of the oldest unfinished transaction in the shards that this node leads.";
        let age_us = stats.oldest.map_or(0, |oldest| oldest.age.as_micros() as u64);
        self.seconds("annulus_txn_oldest_age_seconds", help, age_us)
    }

    /// The gauges describe the whole cluster, and the counters this node.
    fn quotas(&self, view: &ClusterView) -> Result<()> {
        let Some(serving) = view.serving.peek() else { return Ok(()) };
        let family = |name, help| self.family(name, help, &["prefix"]);
        let bytes = family("annulus_quota_used_bytes", "Size of the prefix's keys and values.")?;
        let keys = family("annulus_quota_used_keys", "Keys under the prefix.")?;
        let max_bytes = family("annulus_quota_limit_bytes", "The prefix's limit on bytes.")?;
        let max_keys = family("annulus_quota_limit_keys", "The prefix's limit on keys.")?;
        let full = family("annulus_quota_full", "1 if writes under the prefix are refused.")?;
        let complete = family("annulus_quota_complete", "1 if the usage covers every shard.")?;
        let cache = family("annulus_quota_cache", "1 if the prefix evicts keys at its limit.")?;
        let counters = |name, help| self.counters(name, help, &["prefix"]);
        let evicted = counters("annulus_quota_evicted_keys_total", "Keys that this node evicted.")?;
        let refused =
            counters("annulus_quota_refused_writes_total", "Writes that this node refused.")?;
        for prefix in serving.quotas.usage() {
            let (quota, total) = (&prefix.quota, prefix.total.as_ref());
            let label = [quota.label()];
            for (gauges, value) in [
                (&bytes, total.map(|total| total.bytes)),
                (&keys, total.map(|total| total.keys)),
                (&max_bytes, quota.max_bytes),
                (&max_keys, quota.max_keys),
                (&full, Some(prefix.is_full.into())),
                (&complete, Some(total.is_some_and(|total| total.is_complete).into())),
                (&cache, Some(quota.evict.into())),
            ] {
                if let Some(value) = value {
                    gauges.with_label_values(&label).set(value as f64);
                }
            }
            if quota.evict {
                evicted.with_label_values(&label).inc_by(prefix.evicted_keys);
            }
            refused.with_label_values(&label).inc_by(prefix.refused_writes);
        }
        Ok(())
    }

    fn storage(&self, view: &ClusterView, own: &v1::NodeDiagnostics) -> Result<()> {
        let wal_bytes = view.opening_host().map_or(0, |host| host.wal().stats().bytes_on_disk);
        for (name, help, value) in [
            ("annulus_disk_free_bytes", "Free disk space.", own.disk_free_bytes),
            ("annulus_disk_size_bytes", "Size of the data disk.", own.disk_total_bytes),
            (
                "annulus_disk_reserve_bytes",
                "Free space below which the node accepts only deletions.",
                own.disk_reserve_bytes,
            ),
            (
                "annulus_node_slow_disk",
                "1 if the node asks not to lead because its log syncs are slow.",
                own.has_slow_disk.into(),
            ),
            ("annulus_wal_bytes", "Size of the write-ahead log.", wal_bytes),
            (
                "annulus_corrupt_data_findings",
                "Files and replicas in which the node has found corruption in the last week.",
                own.corruptions.len() as u64,
            ),
            (
                "annulus_damaged_copy_bytes",
                "Size of the corrupt files that the node has set aside.",
                own.damaged_copies.iter().map(|copy| copy.bytes).sum(),
            ),
            (
                "annulus_backup_last_success_timestamp_seconds",
                "When the last backup with data from this node was stored, in seconds since the Unix epoch.",
                own.last_backup_at_ms() / 1_000,
            ),
        ] {
            self.gauge(name, help, value)?;
        }
        let pending_us = own.sync.map_or(0, |sync| sync.pending_us);
        self.seconds("annulus_wal_sync_pending_seconds", "Age of the unfinished sync.", pending_us)
    }

    fn engine(&self, store: &Store) -> Result<()> {
        let engine = store.engine.stats();
        for (name, help, value) in [
            ("annulus_engine_bytes", "Size of the storage engine.", engine.bytes),
            (
                "annulus_engine_write_buffer_bytes",
                "Applied changes that the engine has yet to write.",
                store.engine.backlog() as u64,
            ),
            (
                "annulus_engine_compaction_backlog_runs",
                "Sorted runs in level 0 that wait for compaction.",
                engine.uncompacted_runs,
            ),
            (
                "annulus_engine_compaction_deferred",
                "1 if a compaction is due but does not fit in the free space.",
                engine.is_compaction_deferred.into(),
            ),
        ] {
            self.gauge(name, help, value)?;
        }
        if let Some(dead_bytes) = engine.dead_bytes {
            let help = "Estimated size of the deleted and overwritten rows in the engine.";
            self.gauge("annulus_engine_dead_bytes", help, dead_bytes)?;
        }
        let help = "Sweeps that have dropped tables to free their dead bytes.";
        self.counter("annulus_engine_sweeps_total", help, engine.sweeps)
    }

    /// Blocking.
    fn shards(&self, store: &Store) -> Result<()> {
        let shards = store.shards.all();
        let heads = shards.iter().filter_map(|shard| store.head(shard));
        let help = "Size of the live keys and values of this node's replicas.";
        self.gauge("annulus_live_bytes", help, heads.map(|head| head.bytes).sum())?;
        let history_bytes = shards.iter().map(|shard| store.shards.history_bytes(shard)).sum();
        let help = "Size of the watch history and request ids of this node's replicas.";
        self.gauge("annulus_history_bytes", help, history_bytes)
    }

    fn forecast(&self, forecast: &v1::DiskForecast) -> Result<()> {
        const DAY_S: f64 = 86_400.0;
        let help = "Least time until the history is long enough for a disk forecast.";
        self.gauge("annulus_disk_forecast_wait_seconds", help, forecast.missing_hours * 3_600)?;
        let Some(days) = days_until_full(forecast) else { return Ok(()) };
        let help = "Typical growth of the disk space that this node's shards take.";
        let growth = forecast.disk_bytes_per_day as f64 / DAY_S;
        self.float("annulus_disk_growth_bytes_per_second", help, growth)?;
        let help = "Time until this node rejects writes, at the typical growth.";
        self.float("annulus_disk_time_to_full_seconds", help, days * DAY_S)
    }

    fn process(&self, own: &v1::NodeDiagnostics) -> Result<()> {
        for (name, help, value) in [
            ("annulus_process_resident_bytes", "Resident memory.", own.resident_bytes),
            ("annulus_process_open_files", "Open file descriptors.", own.open_files),
            (
                "annulus_process_max_open_files",
                "Limit on open file descriptors.",
                own.max_open_files,
            ),
        ] {
            value.map_or(Ok(()), |value| self.gauge(name, help, value))?;
        }
        self.seconds(
            "annulus_process_uptime_seconds",
            "Time since the node started.",
            own.uptime_ms * 1_000,
        )?;
        self.total_seconds("annulus_process_cpu_seconds_total", "CPU time.", own.cpu_us)?;
        self.counter("annulus_process_cpu_us_total", "CPU time in microseconds.", own.cpu_us)?;
        let help = "Log lines dropped because stderr was blocked or closed.";
        self.counter("annulus_log_dropped_lines_total", help, process::dropped_log_lines())
    }

    fn security(&self, options: &Options, authority: &Authority) -> Result<()> {
        let help = "Audit records that went to the node's log because the audit log failed.";
        self.counter("annulus_audit_lost_records_total", help, authority.lost_audit_records())?;
        let Some(tls) = &options.tls else { return Ok(()) };
        let help =
            "The first expiry in the node's certificate chain, in seconds since the Unix epoch.";
        self.gauge("annulus_tls_certificate_expiry_seconds", help, tls.expires_at_ms() / 1_000)?;
        let help = "1 if the certificate files are invalid and the previous ones are in use.";
        self.gauge("annulus_tls_reload_failed", help, tls.has_reload_error().into())?;
        let help = "1 if access control is enabled.";
        self.gauge("annulus_auth_enabled", help, authority.is_enabled().into())?;
        let version = authority.policy_version().unwrap_or_default();
        self.gauge("annulus_auth_policy_version", "Version of the access policy.", version)?;
        let refusals =
            self.counters("annulus_auth_refusals_total", "Calls that were refused.", &["reason"])?;
        for (reason, total) in authority.refusals() {
            refusals.with_label_values(&[reason]).inc_by(total);
        }
        Ok(())
    }

    fn replication(&self, host: &Host) -> Result<()> {
        let (wal, work, moves) = (host.wal().stats(), host.write_stats(), host.move_traffic());
        for (name, help, value) in [
            ("annulus_wal_syncs_total", "fdatasync calls on the log.", wal.syncs),
            ("annulus_wal_batches_total", "Batches written to the log.", wal.batches),
            ("annulus_wal_records_total", "Records written to the log.", wal.records),
            ("annulus_wal_written_bytes_total", "Bytes written to the log.", wal.bytes_written),
            ("annulus_raft_proposed_entries_total", "Raft entries proposed.", work.entries),
            ("annulus_raft_proposed_operations_total", "Operations proposed.", work.operations),
            ("annulus_raft_written_rows_total", "Rows written to the engine.", work.rows),
            ("annulus_raft_elections_total", "New terms that replicas entered.", work.elections),
            (
                "annulus_raft_link_handovers_total",
                "Leaderships handed over because of broken links.",
                host.link_handovers(),
            ),
            ("annulus_link_sent_frames_total", "Frames sent to other nodes.", work.frames),
            ("annulus_move_state_sent_bytes_total", "Snapshot bytes sent.", moves.state_sent),
            ("annulus_move_log_sent_bytes_total", "Log bytes sent to learners.", moves.log_sent),
            (
                "annulus_move_state_needed_bytes_total",
                "Snapshot bytes that local replicas installed before they became voters.",
                moves.state_needed,
            ),
            (
                "annulus_move_log_needed_bytes_total",
                "Log bytes that local replicas received before they became voters.",
                moves.log_needed,
            ),
        ] {
            self.counter(name, help, value)?;
        }
        let help = "Time during which writes waited for compaction.";
        let waited_us = host.overload().compaction.total_us();
        self.total_seconds("annulus_engine_compaction_wait_seconds_total", help, waited_us)?;
        host.histograms().into_iter().try_for_each(|histogram| self.0.register(histogram))
    }

    fn groups(&self, host: &Host) -> Result<()> {
        let family = |name, help| self.family(name, help, &["group", "replica"]);
        let term = family("annulus_group_term", "Raft term.")?;
        let version = family("annulus_group_machine_version", "State machine version.")?;
        let applied = family("annulus_group_applied_index", "Last applied log index.")?;
        let last = family("annulus_group_last_index", "Index of the last log entry.")?;
        let leads = family("annulus_group_leads", "1 if this replica is the leader.")?;
        let lease = family("annulus_group_gate_open", "1 if the leader lease is valid.")?;
        let has_leader = family("annulus_group_has_leader", "1 if this replica knows a leader.")?;
        let voters = family("annulus_group_voters", "Voters that this replica knows of.")?;
        let is_voter = family("annulus_group_is_voter", "1 if this replica is a voter.")?;
        let halted = family("annulus_group_halted", "1 if this replica is out of service.")?;
        let lag = family("annulus_group_lag_seconds", "Staleness bound of this replica.")?;
        let queued = family("annulus_group_queued_operations", "Writes that wait to be proposed.")?;
        let queued_bytes = family("annulus_group_queued_bytes", "Size of the queued writes.")?;
        for group in host.groups() {
            let (status, queue) = (group.status(), group.queued());
            let labels = [status.group.to_string(), status.replica.to_string()];
            let mut voting = status.members.iter().filter(|member| member.voter);
            for (gauges, value) in [
                (&term, status.term),
                (&version, group.machine_version().into()),
                (&applied, status.applied_index),
                (&last, status.last_index),
                (&leads, u64::from(status.role == Role::Leader)),
                (&lease, u64::from(status.lease_valid)),
                (&has_leader, u64::from(status.leader.is_some())),
                (&voters, voting.clone().count() as u64),
                (&is_voter, u64::from(voting.any(|member| member.replica == status.replica))),
                (&halted, u64::from(status.halted.is_some())),
                (&queued, queue.0 as u64),
                (&queued_bytes, queue.1 as u64),
            ] {
                gauges.with_label_values(&labels).set(value as f64);
            }
            if let Some(staleness_us) = group.staleness_bound_us() {
                lag.with_label_values(&labels).set(seconds(staleness_us));
            }
        }
        for (group, replica, _) in host.absent() {
            if !host.recovery().is_frozen(group, replica) {
                halted.with_label_values(&[group.to_string(), replica.to_string()]).set(1.0);
            }
        }
        Ok(())
    }
}

fn seconds(span_us: u64) -> f64 {
    span_us as f64 / 1e6
}
