//! The options of a run.

use std::path::PathBuf;
use std::time::Duration;

use super::via::{Credentials, Via};
use crate::nemesis::Nemesis;
use crate::workloads::{Kind, Shape};

#[derive(Clone, Debug)]
pub struct Options {
    pub target: Target,
    pub via: Via,
    pub workloads: Vec<Kind>,
    pub shape: Shape,
    /// `bank` is inconclusive if it has checked fewer snapshots.
    pub min_snapshots: u64,
    /// Whether `bank` uses plain scans instead of snapshots, which its checker must detect.
    pub has_plain_scans: bool,
    /// The longest pause between two operations of the workloads that [`Shape::max_pause`] does not cover.
    pub think: Duration,
    /// Minimum duration of the workload.
    pub length: Duration,
    /// Time allowed for the cluster to accept writes at the end, and to recover from each injected fault.
    pub recovery: Duration,
    /// Random seed for keys, operations and fault targets. Timing is not reproducible.
    pub seed: u64,
    /// The parent of the run's directory.
    pub out: PathBuf,
}

#[derive(Clone, Debug)]
pub enum Target {
    Local(Local),
    External(Box<External>),
}

#[derive(Clone, Debug)]
pub struct Local {
    pub program: PathBuf,
    pub engine: String,
    /// The faults to inject in rotation, each at least once.
    pub nemeses: Vec<Nemesis>,
    /// The least time between two faults, and that a stopped node stays down.
    pub interval: Duration,
}

#[derive(Clone, Debug)]
pub struct External {
    pub credentials: Credentials,
    pub endpoints: Vec<String>,
    /// The run's own prefix is this one, followed by the name of the run.
    pub prefix: String,
    pub keeps_keys: bool,
}
