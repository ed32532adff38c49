//! The resources that a running node holds, as the kernel and its own metrics tell them.

use std::path::PathBuf;

use annulus_runtime::{Disk as _, RealDisk};
use anyhow::{Context as _, Result};

use super::Cluster;
use crate::load;

/// See the module.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Gauges {
    pub(crate) resident_mib: u64,
    /// The most that was resident since the process began.
    pub(crate) peak_mib: u64,
    /// To files and sockets, since the process began.
    pub(crate) written_mib: u64,
    pub(crate) open_files: usize,
}

impl Cluster {
    pub(crate) fn gauges(&self, node: u16) -> Result<Gauges> {
        let id = self.process_id(node).with_context(|| format!("node {node} does not run"))?;
        let dir = PathBuf::from(format!("/proc/{id}"));
        let number = |file: &str, name: &str| -> Result<u64> {
            let text = std::fs::read_to_string(dir.join(file)).context("reading /proc")?;
            let line = text.lines().find_map(|line| line.strip_prefix(name));
            let number = line.and_then(|line| line.split_whitespace().next());
            Ok(number.with_context(|| format!("node {node} has ended"))?.parse()?)
        };
        Ok(Gauges {
            resident_mib: number("status", "VmRSS:")? >> 10,
            peak_mib: number("status", "VmHWM:")? >> 10,
            written_mib: number("io", "wchar:")? >> 20,
            open_files: RealDisk.list(&dir.join("fd"))?.len(),
        })
    }

    /// The peak resident memory of a node, in MiB.
    ///
    /// # Errors
    /// When the node is not running, or the system is not Linux.
    pub fn peak_mib(&self, node: u16) -> Result<u64> {
        Ok(self.gauges(node)?.peak_mib)
    }

    /// Whether `/readyz` of a node answers 200.
    pub async fn is_ready(&self, node: u16) -> bool {
        let response = load::http_get(&self.http(node), "/readyz").await;
        response.is_ok_and(|response| response.starts_with("HTTP/1.1 200"))
    }

    /// A metric of a node, summed over its labels.
    ///
    /// # Errors
    /// When the node does not answer.
    pub async fn metric(&self, node: u16, name: &str) -> Result<u64> {
        Ok(load::sum(&load::metrics(&self.http(node)).await?, name))
    }
}
