//! The latest assessment of the cluster's health, and the samples behind it.

use std::sync::Arc;

use annulus_health::{Evidence, Report, Sample};
use annulus_runtime::BootTime;
use tokio::sync::{Mutex, Notify, watch};

#[derive(Default)]
pub(crate) struct Monitor {
    /// Locked during an assessment, so that concurrent callers wait for it instead of starting their own.
    pub(crate) evidence: Mutex<Evidence>,
    pub(crate) latest: watch::Sender<Option<Arc<Assessment>>>,
    pub(crate) scraped: Notify,
}

/// The cluster's health at one moment.
pub(crate) struct Assessment {
    pub(crate) report: Report,
    /// The latest sample, and its nodes and groups as the model sees them.
    pub(crate) sample: Sample,
    pub(crate) nodes: Vec<annulus_health::NodeView>,
    pub(crate) groups: Vec<annulus_health::GroupView>,
    pub(crate) at: BootTime,
}
