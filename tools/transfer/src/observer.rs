//! The callbacks through which a caller follows and cancels an operation.

use std::fmt::Debug;
use std::pin::Pin;
use std::sync::Arc;

/// Follows an operation. By default, it shows nothing and never cancels.
pub trait Observer: Debug + Send + Sync {
    /// Called when a stage starts. `_resumed` is the work that an earlier run did. The stage ends when its meter is
    /// dropped.
    fn start(&self, _stage: Stage, _resumed: u64) -> Arc<dyn Meter> {
        Arc::new(Silent)
    }

    /// Receives a line that explains why the operation is waiting.
    fn notice(&self, _line: &str) {}

    /// Resolves when the operation should stop. It is polled only while there is something to clean up or report: the
    /// files of a backup or an export, or the changes of a restore. At other times, drop the operation's future.
    fn cancelled(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        Box::pin(std::future::pending())
    }
}

/// Receives the progress of one [`Stage`], in the unit of that stage.
pub trait Meter: Send + Sync {
    fn set_total(&self, total: u64);
    fn set_position(&self, position: u64);
    fn advance(&self, amount: u64);
    /// Whether the total is worth an extra request to the cluster.
    fn needs_total(&self) -> bool;
}

/// A part of an operation that can take long.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Stage {
    /// Copies the cluster into a backup. Counts bytes.
    BackingUp,
    /// Compares the files of a backup with their checksums. Counts bytes.
    CheckingFiles,
    /// Reads all records of a backup. Counts bytes.
    Verifying,
    /// Reads the steps of the log. Counts steps.
    VerifyingLog,
    /// Writes a backup to the cluster. Counts bytes.
    Restoring,
    /// Writes the changes of the log to the cluster. Counts keys, and has no total.
    Replaying,
    /// Compares the restored cluster with the backup. Counts keys.
    CheckingKeys,
    /// Reads the input of an import. Counts keys, and has no total.
    Validating,
    /// Counts keys.
    Importing,
    /// Counts keys.
    Exporting,
}

impl Stage {
    pub fn label(self) -> &'static str {
        match self {
            Self::BackingUp => "backing up",
            Self::CheckingFiles | Self::CheckingKeys => "checking",
            Self::Verifying | Self::VerifyingLog => "verifying",
            Self::Restoring => "restoring",
            Self::Replaying => "replaying",
            Self::Validating => "validating",
            Self::Importing => "importing",
            Self::Exporting => "exporting",
        }
    }
}

/// An observer that shows nothing and never cancels.
#[derive(Clone, Copy, Debug)]
pub struct Silent;

impl Observer for Silent {}

impl Meter for Silent {
    fn set_total(&self, _: u64) {}
    fn set_position(&self, _: u64) {}
    fn advance(&self, _: u64) {}
    fn needs_total(&self) -> bool {
        false
    }
}
