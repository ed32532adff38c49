//! A node's environment, settings and identity.
//!
//! Every component holds them, so the data directory stays locked until the last component is dropped.

use annulus_proto::v1;
use annulus_runtime::Env;
use annulus_types::NodeInfo;
use parking_lot::Mutex;

use crate::data_dir::crashes::Crashes;
use crate::{DataDir, Options};

pub(crate) struct Local {
    pub(crate) env: Env,
    pub(crate) options: Options,
    pub(crate) info: NodeInfo,
    pub(crate) data_dir: Mutex<DataDir>,
    /// The commit from which the binary was built.
    pub(crate) commit: &'static str,
    /// When the node started, on the monotonic clock.
    pub(crate) started_us: u64,
    pub(crate) crashes: Crashes,
    /// The latest measurement of the disk, so that a heartbeat never waits for one.
    pub(crate) space: Mutex<Option<v1::NodeSpace>>,
}

impl Local {
    pub(crate) fn uptime_ms(&self) -> u64 {
        self.env.clock.monotonic_us().saturating_sub(self.started_us) / 1_000
    }

    /// Marks the data directory as dead and stops the node, after a permanent rejection (N1). The marker keeps restarts
    /// from raising the boot count until peers accept the directory again.
    pub(crate) fn mark_dead_and_stop(&self, reason: &str) {
        let dir = self.options.data_dir.display();
        let marked = self.data_dir.lock().mark_dead(reason);
        match marked {
            Ok(()) => tracing::error!(
                folder = %dir, reason,
                "the data directory is dead: a peer has seen a newer state of this node; the node is stopping and \
                    must not be restarted with this directory"
            ),
            Err(error) => tracing::error!(
                folder = %dir, reason, %error,
                "the data directory is dead, but writing the marker file failed: never start it again, even though \
                    nothing on disk prevents that"
            ),
        }
        self.env.tasks.request_stop("a peer permanently rejected the data directory");
    }
}
