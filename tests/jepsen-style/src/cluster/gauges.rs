//! Resource usage and versions of running nodes, read from `/proc` and from their metrics.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use annulus_runtime::{Disk as _, RealDisk};
use anyhow::{Context as _, Result};

use super::Cluster;
use crate::metrics;

/// The resident code of a release build. A debug build has twice as much, which says nothing about a node's needs.
const RELEASE_CODE_MIB: u64 = 32;
/// A paused node accepts connections, but never responds.
const SERVING_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug)]
pub(crate) struct Gauges {
    pub(crate) cpu_us: u64,
    pub(crate) resident_mib: u64,
    /// Peak resident memory since the process started, with no more code than a release build has.
    pub(crate) peak_mib: u64,
    /// Data written to files and sockets since the process started.
    pub(crate) written_mib: u64,
    pub(crate) open_files: usize,
}

impl Cluster {
    pub(crate) fn gauges(&self, node: u16) -> Result<Gauges> {
        let id = self.process_id(node).with_context(|| format!("node {node} is not running"))?;
        let dir = PathBuf::from(format!("/proc/{id}"));
        let number = |file: &str, name: &str| -> Result<u64> {
            let text = std::fs::read_to_string(dir.join(file)).context("reading /proc")?;
            let line = text.lines().find_map(|line| line.strip_prefix(name));
            let number = line.and_then(|line| line.split_whitespace().next());
            Ok(number.with_context(|| format!("node {node} has exited"))?.parse()?)
        };
        let stat = std::fs::read_to_string(dir.join("stat")).context("reading /proc")?;
        // The process name may contain spaces, so count fields from its closing parenthesis.
        let fields = stat.rsplit_once(')').context("/proc/stat")?.1.split_whitespace();
        let ticks: Result<u64, _> = fields.skip(11).take(2).map(str::parse::<u64>).sum();
        let debug_code_mib = (number("status", "RssFile:")? >> 10).saturating_sub(RELEASE_CODE_MIB);
        Ok(Gauges {
            // A tick is 10 ms on every Linux that Rust supports.
            cpu_us: ticks? * 10_000,
            resident_mib: number("status", "VmRSS:")? >> 10,
            peak_mib: (number("status", "VmHWM:")? >> 10).saturating_sub(debug_code_mib),
            written_mib: number("io", "wchar:")? >> 20,
            open_files: RealDisk.list(&dir.join("fd"))?.len(),
        })
    }

    /// The ports on which a node listens, and those from which it has dialed.
    pub(crate) fn local_ports(&self, node: u16) -> Result<BTreeSet<u16>> {
        self.owners.local_ports(node).context("reading /proc/net/tcp")
    }

    /// The peak resident memory of a running node, in MiB, without the extra code of a debug build. Linux only.
    pub fn peak_mib(&self, node: u16) -> Result<u64> {
        Ok(self.gauges(node)?.peak_mib)
    }

    /// Returns whether the node's `/readyz` responds with 200.
    pub async fn is_ready(&self, node: u16) -> bool {
        let response = metrics::http_get(&self.http(node), "/readyz").await;
        response.is_ok_and(|response| response.starts_with("HTTP/1.1 200"))
    }

    /// Returns whether the node's `/readyz?serving` responds with 200 in time.
    pub async fn is_serving(&self, node: u16) -> bool {
        let addr = self.http(node);
        let request = metrics::http_get(&addr, "/readyz?serving");
        let response = tokio::time::timeout(SERVING_TIMEOUT, request).await;
        matches!(response, Ok(Ok(response)) if response.starts_with("HTTP/1.1 200"))
    }

    /// Returns the whole response of the node's `/readyz`, or an empty string if there is none.
    pub async fn readiness(&self, node: u16) -> String {
        metrics::http_get(&self.http(node), "/readyz").await.unwrap_or_default()
    }

    /// Returns a node's metric, summed over all labels.
    pub async fn metric(&self, node: u16, name: &str) -> Result<u64> {
        Ok(metrics::sum(&metrics::fetch(&self.http(node)).await?, name))
    }

    /// The state machine versions of all replicas. Nodes of release 0.1.1 do not report any.
    pub(crate) async fn machine_versions(&self) -> Result<BTreeSet<u64>> {
        let mut found = BTreeSet::new();
        for node in self.nodes() {
            let page = metrics::fetch(&self.http(node)).await?;
            found.extend(metrics::values(&page, "annulus_group_machine_version"));
        }
        Ok(found)
    }

    /// The highest state machine version of any replica.
    pub(crate) async fn machine_version(&self) -> Result<u64> {
        Ok(self.machine_versions().await?.last().copied().unwrap_or(1))
    }
}
