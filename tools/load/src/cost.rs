//! Measures what operations cost the store, from counters that are read before and after a run.
//!
//! The counters come from each node's `/metrics` endpoint, or from `/proc` for local processes. A counter that any
//! source lacks is unknown, because a partial sum would be too small.

use std::collections::BTreeMap;
use std::time::Duration;

use annulus_runtime::Env;
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper::Request;
use hyper::body::Bytes;
use hyper_util::rt::TokioIo;
use serde::Serialize;

/// If a node does not serve its metrics within this time, its counters are treated as unknown.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_PAGE_BYTES: usize = 8 << 20;

/// A kind of counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Count {
    /// CPU time of the processes, in microseconds.
    CpuUs,
    /// `fdatasync` calls of the log.
    Syncs,
    /// Bytes written to the log.
    LogBytes,
    /// Raft log entries proposed.
    Entries,
    /// Client operations in the proposed log entries.
    EntryOperations,
    /// Rows written to the storage engines.
    EngineRows,
    /// Messages between nodes.
    Frames,
    /// The sum of the Raft terms, which grows with every election.
    Terms,
    /// Resident memory in bytes.
    ResidentBytes,
}

/// The metric names of the counters.
const METRICS: [(&str, Count); 10] = [
    ("annulus_process_cpu_us_total", Count::CpuUs),
    ("annulus_process_resident_bytes", Count::ResidentBytes),
    ("annulus_wal_syncs_total", Count::Syncs),
    ("annulus_wal_written_bytes_total", Count::LogBytes),
    ("annulus_raft_proposed_entries_total", Count::Entries),
    ("annulus_raft_proposed_operations_total", Count::EntryOperations),
    ("annulus_raft_written_rows_total", Count::EngineRows),
    ("annulus_link_sent_frames_total", Count::Frames),
    ("annulus_group_term", Count::Terms),
    ("etcd_disk_wal_fsync_duration_seconds_count", Count::Syncs),
];

impl Count {
    /// The label in reports.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::CpuUs => "CPU µs",
            Self::Syncs => "syncs",
            Self::LogBytes => "log bytes",
            Self::Entries => "entries",
            Self::EntryOperations => "operations in entries",
            Self::EngineRows => "engine rows",
            Self::Frames => "messages between nodes",
            Self::Terms => "elections",
            Self::ResidentBytes => "resident bytes",
        }
    }

    /// Whether the difference between two readings is a cost that can be divided among operations.
    #[must_use]
    pub fn is_cost(self) -> bool {
        !matches!(self, Self::Terms | Self::ResidentBytes)
    }
}

/// The sum of each counter that all sources reported.
pub type Reading = BTreeMap<Count, u64>;

/// The sources of a store's counters.
#[derive(Clone, Debug, Default)]
pub struct Meter {
    /// The HTTP addresses of the nodes, as `host:port`.
    pub pages: Vec<String>,
    /// The pids of local processes that do not export their CPU time as a metric.
    pub processes: Vec<u32>,
}

impl Meter {
    /// Reads all counters.
    pub async fn read(&self, env: &Env) -> Reading {
        let pages = self.pages.iter().map(|addr| async move {
            let page = tokio::time::timeout(SCRAPE_TIMEOUT, page(env, addr)).await;
            page.ok().flatten().map(|page| counts_of(&page)).unwrap_or_default()
        });
        let mut sum = sum_common(futures_util::future::join_all(pages).await);
        let processes = self.processes.iter().map(|id| read_process(&id.to_string()));
        for (count, value) in sum_common(processes.map(Option::unwrap_or_default).collect()) {
            sum.entry(count).or_insert(value);
        }
        sum
    }
}

/// Sums the counters that every source has.
fn sum_common(sources: Vec<Reading>) -> Reading {
    let mut sources = sources.into_iter();
    let Some(mut sum) = sources.next() else { return Reading::new() };
    for source in sources {
        sum.retain(|count, _| source.contains_key(count));
        for (count, value) in &mut sum {
            *value += source.get(count).copied().unwrap_or(0);
        }
    }
    sum
}

/// The increase of each counter that is in both readings.
#[must_use]
pub fn spent(before: &Reading, after: &Reading) -> Reading {
    let both = after.iter().filter_map(|(count, after)| {
        before.get(count).map(|before| (*count, after.saturating_sub(*before)))
    });
    both.collect()
}

/// The CPU time of this process in microseconds, if `/proc` is available.
#[must_use]
pub fn own_cpu_us() -> Option<u64> {
    read_process("self")?.get(&Count::CpuUs).copied()
}

/// Fetches a node's `/metrics` page.
pub async fn page(env: &Env, addr: &str) -> Option<String> {
    let stream = env.network.connect(addr).await.ok()?;
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.ok()?;
    let request = Request::get("/metrics").header("host", addr).body(Empty::<Bytes>::new()).ok()?;
    let response = async {
        let answer = sender.send_request(request).await.ok()?;
        let body = Limited::new(answer.into_body(), MAX_PAGE_BYTES).collect().await.ok()?;
        String::from_utf8(body.to_bytes().to_vec()).ok()
    };
    tokio::select! {
        body = response => body,
        // The connection must be polled to deliver the response. It finishes first only if it fails.
        _ = connection => None,
    }
}

/// Parses the Prometheus text format, and sums each counter over its labels.
fn counts_of(page: &str) -> Reading {
    let mut counts = Reading::new();
    for line in page.lines().filter(|line| !line.starts_with('#')) {
        let Some((series, value)) = line.rsplit_once(' ') else { continue };
        let name = series.split('{').next().unwrap_or(series);
        let known = METRICS.iter().find(|(metric, _)| *metric == name);
        if let (Some((_, count)), Ok(value)) = (known, value.parse::<u64>()) {
            *counts.entry(*count).or_default() += value;
        }
    }
    counts
}

/// Reads the CPU time and memory of a process. `id` is a pid or `self`.
fn read_process(id: &str) -> Option<Reading> {
    // Reading `/proc` does not block on a disk.
    let stat = std::fs::read_to_string(format!("/proc/{id}/stat")).ok()?;
    parse_stat(&stat)
}

fn parse_stat(stat: &str) -> Option<Reading> {
    // The process name may contain spaces, so count fields from its closing parenthesis.
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    let number = |index: usize| fields.get(index)?.parse::<u64>().ok();
    // Assumes the usual Linux values: 10 ms ticks and 4 KiB pages.
    let cpu_us = (number(11)? + number(12)?) * 10_000;
    Some(Reading::from([(Count::CpuUs, cpu_us), (Count::ResidentBytes, number(21)? * 4_096)]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_metrics_are_summed_over_labels_and_others_are_ignored() {
        let page = "# HELP annulus_group_term x\nannulus_group_term{group=\"1\"} 3\n\
                    annulus_group_term{group=\"2\"} 4\nannulus_group_terms 9\n\
                    annulus_wal_syncs_total 12\nannulus_wal_syncs_total_x 1\n";
        let expected = Reading::from([(Count::Terms, 7), (Count::Syncs, 12)]);
        assert_eq!(counts_of(page), expected);
    }

    #[test]
    fn counter_is_unknown_if_any_source_lacks_it() {
        let one = Reading::from([(Count::Syncs, 1), (Count::Terms, 5)]);
        let other = Reading::from([(Count::Syncs, 2)]);
        let both = Reading::from([(Count::Syncs, 3)]);
        assert_eq!(sum_common(vec![one.clone(), other]), both);
        assert_eq!(sum_common(vec![one.clone(), Reading::new()]), Reading::new());
        assert_eq!(spent(&both, &one), Reading::from([(Count::Syncs, 0)]));
    }

    #[test]
    fn cpu_time_and_memory_are_read_from_proc() {
        let stat = "7 (a) b) S 1 7 7 0 -1 4 0 0 0 0 30 12 0 0 20 0 1 0 9 1000 25 1 2";
        let expected = Reading::from([(Count::CpuUs, 420_000), (Count::ResidentBytes, 102_400)]);
        assert_eq!(parse_stat(stat), Some(expected));
        assert_eq!(parse_stat("nonsense"), None);
    }
}
