//! The options of a host.

use std::time::Duration;

/// See the module.
#[derive(Clone, Debug)]
pub struct Options {
    /// Who this node is, and the times that its cluster shares. The folder `snapshots` in its data folder is the
    /// host's.
    pub own: annulus_peers::Options,
    /// Every batch of entries that a leader of this node applies is delayed at random by less than this.
    /// Usually zero; anything else is for tests of reads while followers are ahead of their leader.
    pub slow_apply: Duration,
    /// The state machine version to which the manager's leader lets the cluster go over (W8). Usually
    /// [`annulus_peers::MACHINE_PROPOSED`]; anything else is for trying it.
    pub machine_goal: u16,
    /// The log is cut when it is longer, bytes; `u64::MAX`: never.
    pub log_budget: u64,
    /// The speed limit of snapshots, bytes a second; 0 for none.
    pub snapshot_rate: u64,
    /// No entry is applied while the engine has more than this in memory, bytes.
    pub backlog_bytes: usize,
    /// Of the operations that wait for all groups together.
    pub queue_bytes: usize,
}
