//! The reasons for which a starting node is not ready yet.

use std::io;
use std::path::Path;

use annulus_runtime::Disk;
use parking_lot::Mutex;

use crate::data_dir::records;

/// Holds the number of missing replicas when it was written, as a `google.protobuf.UInt32Value`.
pub(crate) const FILE: &str = "rebuilding";
pub(crate) const OPENING: &str = "its replicas are opening";

pub(crate) struct Startup(pub(crate) Mutex<State>);

pub(crate) struct State {
    /// The number of replicas that the manager last reported as missing.
    pub(crate) missing: u32,
    /// Whether the manager has reported that none is missing.
    pub(crate) is_complete: bool,
    /// Whether the manager has refused the node before that.
    pub(crate) is_refused: bool,
    /// The reason why the node is not admitted, or why its replicas are not being rebuilt. May be empty.
    obstacle: String,
    /// The result of the last check of the node's own replicas.
    pub(crate) waiting_for: Option<String>,
}

impl Startup {
    /// Blocking.
    pub(crate) fn open(disk: &dyn Disk, dir: &Path) -> Self {
        let missing = match records::read(disk, dir, FILE) {
            Ok(missing) => missing,
            Err(error) => u32::from(error.kind() != io::ErrorKind::NotFound),
        };
        let (obstacle, waiting_for) = (String::new(), Some(OPENING.to_owned()));
        Self(Mutex::new(State {
            missing,
            is_complete: false,
            is_refused: false,
            obstacle,
            waiting_for,
        }))
    }

    /// Describes the replicas that the manager has reported as missing, if there are any.
    pub(crate) fn rebuilding(&self) -> Option<String> {
        let missing = self.0.lock().missing;
        (missing > 0)
            .then(|| self.explain(&format!("its replicas are not rebuilt yet ({missing} left)")))
    }

    /// Returns the reason why the replicas that the node has are not ready yet.
    pub(crate) fn waiting_for(&self) -> Option<String> {
        self.0.lock().waiting_for.clone()
    }

    /// Appends the current obstacle to `reason`.
    pub(crate) fn explain(&self, reason: &str) -> String {
        match self.0.lock().obstacle.as_str() {
            "" => reason.to_owned(),
            obstacle => format!("{reason}: {obstacle}"),
        }
    }

    pub(crate) fn record_refusal(&self, reason: &str) {
        self.set_obstacle(reason);
        let mut state = self.0.lock();
        state.is_refused = !state.is_complete;
    }

    pub(crate) fn set_obstacle(&self, obstacle: &str) {
        obstacle.clone_into(&mut self.0.lock().obstacle);
    }
}
