//! The names of the log's folders and files.
//!
//! Invariant: a name is accepted only in the spelling that it is written in, so a parsed name leads back to its file.

use std::fmt;
use std::sync::Arc;

use super::mark::{History, Moment};
use crate::backup::dest::{Dest, Place};
use crate::backup::manifest::{DATA_SUFFIX, MAX_TIME_MS, is_number};

const DAMAGE_SUFFIX: &str = ".damaged";
const RESUMED_SUFFIX: &str = ".resumed";

/// A directory of steps that start at or after its place. The order of the fields is the order of the log.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Folder {
    pub history: History,
    pub place: u128,
    /// Separates the folders of an idle cluster.
    pub number: u64,
}

impl Folder {
    pub fn parse(name: &str) -> Option<Self> {
        let [number, cluster, epochs, place] = name.split('-').collect::<Vec<_>>()[..] else {
            return None;
        };
        let history = History { cluster: cluster.parse().ok()?, epochs: epochs.parse().ok()? };
        let folder = Self { history, place: place.parse().ok()?, number: number.parse().ok()? };
        (folder.to_string() == name).then_some(folder)
    }

    pub fn dir(&self, dest: &Dest) -> Place {
        dest.log().join(&self.to_string())
    }
}

impl fmt::Display for Folder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { history: History { cluster, epochs }, place, number } = self;
        write!(f, "{number:06}-{cluster}-{epochs}-{place:020}")
    }
}

/// A step, as far as the name of its manifest describes it. It is displayed as that file's path in the destination.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StepId {
    /// The places of its two marks.
    pub from: u128,
    pub to: u128,
    /// The Unix time of its second mark.
    pub time_ms: u64,
    pub(crate) folder: Arc<Folder>,
    /// A random number that keeps the files of concurrent loggers apart.
    pub(crate) token: u32,
    pub(crate) files: u32,
    /// Whether it begins a run, and so has no predecessor.
    pub(crate) is_first: bool,
    /// Whether the listing lacks one of its files, or shows that it failed its last verification.
    pub(crate) is_damaged: bool,
}

impl StepId {
    pub(crate) fn parse(folder: &Arc<Folder>, name: &str) -> Option<Self> {
        let (stem, suffix) = name.split_once('.')?;
        let [from, token, to, time_ms, files] = stem.split('-').collect::<Vec<_>>()[..] else {
            return None;
        };
        let id = Self {
            from: from.parse().ok()?,
            to: to.parse().ok()?,
            time_ms: time_ms.parse().ok()?,
            folder: Arc::clone(folder),
            token: u32::from_str_radix(token, 16).ok()?,
            files: files.parse().ok()?,
            is_first: suffix == "first",
            is_damaged: false,
        };
        (id.from <= id.to && id.time_ms <= MAX_TIME_MS && id.name() == name).then_some(id)
    }

    /// The end of the step.
    pub fn moment(&self) -> Moment {
        Moment { history: self.folder.history, place: self.to, time_ms: self.time_ms }
    }

    pub(crate) fn name(&self) -> String {
        let Self { from, token, to, time_ms, files, .. } = self;
        let suffix = if self.is_first { "first" } else { "step" };
        format!("{}-{to:020}-{time_ms}-{files}.{suffix}", stem(*from, *token))
    }

    pub(crate) fn manifest(&self, dest: &Dest) -> Place {
        self.folder.dir(dest).join(&self.name())
    }

    /// The file that a failed verification leaves.
    pub(crate) fn damage_name(&self) -> String {
        stem(self.from, self.token) + DAMAGE_SUFFIX
    }

    /// The empty file that a logger adds to its first step, if that continues a run.
    pub(crate) fn resumed_name(&self) -> String {
        stem(self.from, self.token) + RESUMED_SUFFIX
    }
}

impl fmt::Display for StepId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "log/{}/{}", self.folder, self.name())
    }
}

/// The file beside the folders that records a rollback of `history`.
pub fn rollback_name(history: History) -> String {
    format!("{}-{}.rolled-back", history.cluster, history.epochs)
}

pub fn parse_rollback(name: &str) -> Option<History> {
    let (cluster, epochs) = name.split_once('.')?.0.split_once('-')?;
    let history = History { cluster: cluster.parse().ok()?, epochs: epochs.parse().ok()? };
    (rollback_name(history) == name).then_some(history)
}

fn stem(from: u128, token: u32) -> String {
    format!("{from:020}-{token:08x}")
}

pub fn data_name(from: u128, token: u32, index: usize) -> String {
    format!("{}-{index}{DATA_SUFFIX}", stem(from, token))
}

/// Returns the first place and the token of the step that a file belongs to. That includes `NAME#NUMBER`, which an
/// interrupted write leaves.
pub fn owner(name: &str) -> Option<(u128, u32)> {
    let staged = name.split_once('#').filter(|(_, number)| is_number(number));
    let name = staged.map_or(name, |(name, _)| name);
    let mut fields = name.split(['-', '.']);
    let from = fields.next()?.parse().ok()?;
    let token = u32::from_str_radix(fields.next()?, 16).ok()?;
    let is_ours = [DATA_SUFFIX, DAMAGE_SUFFIX, RESUMED_SUFFIX, ".step", ".first"]
        .iter()
        .any(|it| name.ends_with(it));
    (is_ours && name.starts_with(&stem(from, token))).then_some((from, token))
}
