//! The metrics page. Request metrics accumulate in a registry; everything else is sampled at each scrape.

use annulus_raft::Host;
use annulus_types::Role;
use prometheus::{
    IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Opts, Registry, Result, TextEncoder,
};

use crate::{Node, process};

/// Renders the metrics in `registry` and the node's current state in the Prometheus text format.
pub(super) fn render(node: &Node, registry: &Registry) -> Result<String> {
    let samples = Samples(Registry::new());
    samples.node(node)?;
    samples.security(node)?;
    if let Some(host) = node.opening_host() {
        samples.replication(&host)?;
        samples.groups(&host)?;
    }
    TextEncoder::new().encode_to_string(&[samples.0.gather(), registry.gather()].concat())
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

    fn node(&self, node: &Node) -> Result<()> {
        let status = node.own_status();
        self.gauge("annulus_engine_bytes", "Size of the storage engine.", status.engine_bytes)?;
        self.gauge("annulus_disk_free_bytes", "Free disk space.", status.disk_free_bytes)?;
        self.gauge("annulus_wal_bytes", "Size of the write-ahead log.", status.wal_bytes)?;
        if let Some(bytes) = process::resident_bytes() {
            self.gauge("annulus_process_resident_bytes", "Resident memory.", bytes)?;
        }
        let cpu = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
        let cpu_us = cpu.tv_sec.unsigned_abs() * 1_000_000 + cpu.tv_nsec.unsigned_abs() / 1_000;
        self.counter("annulus_process_cpu_us_total", "CPU time in microseconds.", cpu_us)?;
        let help = "Log lines dropped because stderr was blocked or closed.";
        self.counter("annulus_log_dropped_lines_total", help, process::dropped_log_lines())
    }

    fn security(&self, node: &Node) -> Result<()> {
        let Some(tls) = &node.options.tls else { return Ok(()) };
        let help = "When the node's certificate expires, in seconds since the Unix epoch.";
        self.gauge("annulus_tls_certificate_expiry_seconds", help, tls.expires_at_ms() / 1_000)?;
        let help = "1 if the certificate files are invalid and the previous ones are in use.";
        self.gauge("annulus_tls_reload_failed", help, tls.has_reload_error().into())?;
        let authority = &node.authority;
        let help = "1 if access control is enabled.";
        self.gauge("annulus_auth_enabled", help, authority.is_enabled().into())?;
        let version = authority.policy_version().unwrap_or_default();
        self.gauge("annulus_auth_policy_version", "Version of the access policy.", version)?;
        let refusals = Opts::new("annulus_auth_refusals_total", "Calls that were refused.");
        let refusals = IntCounterVec::new(refusals, &["reason"])?;
        for (reason, total) in authority.refusals() {
            refusals.with_label_values(&[reason]).inc_by(total);
        }
        self.0.register(Box::new(refusals))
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
        Ok(())
    }

    fn groups(&self, host: &Host) -> Result<()> {
        let family = |name: &str, help: &str| {
            let gauges = IntGaugeVec::new(Opts::new(name, help), &["group", "replica"])?;
            self.0.register(Box::new(gauges.clone())).map(|()| gauges)
        };
        let term = family("annulus_group_term", "Raft term.")?;
        let version = family("annulus_group_machine_version", "State machine version.")?;
        let applied = family("annulus_group_applied_index", "Last applied log index.")?;
        let last = family("annulus_group_last_index", "Index of the last log entry.")?;
        let leads = family("annulus_group_leads", "1 if this replica is the leader.")?;
        let lease = family("annulus_group_gate_open", "1 if the leader lease is valid.")?;
        for group in host.groups() {
            let status = group.status();
            let labels = [status.group.to_string(), status.replica.to_string()];
            for (gauges, value) in [
                (&term, status.term),
                (&version, group.machine_version().into()),
                (&applied, status.applied_index),
                (&last, status.last_index),
                (&leads, u64::from(status.role == Role::Leader)),
                (&lease, u64::from(status.lease_valid)),
            ] {
                gauges.with_label_values(&labels).set(value.try_into().unwrap_or(i64::MAX));
            }
        }
        Ok(())
    }
}
