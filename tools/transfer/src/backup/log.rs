//! The log of changes beside the backups of a destination. `docs/backup-format.md` specifies its files.
//!
//! A [`Mark`] is a cut without a copy, and a [`Step`] holds the changes between two marks. A step applies to any state
//! between its marks, so every backup that is taken meanwhile is a base, and the steps of two loggers may overlap.
//!
//! The names of the files say how the steps connect, so `listing` and `timeline` read no step. [`Log`] finds the way to
//! any moment, and [`steps_after`] looks only at the end of the log.
//!
//! Invariants:
//! - Places decide the order of states. Wall times only select and describe them.
//! - A step exists once its manifest does, which is written last and deleted first.
//! - A hole before a step that does not begin a run is damage. Any other hole is a gap.

mod choice;
mod lineage;
mod listing;
mod mark;
mod names;
mod prune;
mod step;
mod survey;
#[cfg(test)]
mod tests;
mod timeline;

pub use self::choice::{Path, When};
pub(crate) use self::lineage::Lineage;
pub use self::listing::{Ahead, newest_backup, steps_after};
pub(crate) use self::listing::{folder_for, folders, leads_to, newest_step};
pub use self::mark::{History, Mark, Moment, time_text};
pub use self::names::StepId;
pub(crate) use self::names::{Folder, data_name, rollback_name};
pub(crate) use self::prune::Floors;
pub use self::step::{Change, Step, StepFile};
pub use self::survey::{Pause, Span, Survey};
pub use self::timeline::Log;
