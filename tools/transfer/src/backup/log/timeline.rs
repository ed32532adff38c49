//! Works out which states can be restored, from the backups' manifests and the names of the steps.
//!
//! A state is restorable if it is a backup, or the end of a step that starts at or before a restorable state and does
//! not end before it. One pass in the order of places finds them all. It needs about 100 bytes per step.

use std::collections::BTreeSet;

use annulus_client::Error;
use futures_util::TryStreamExt;

use super::listing::{folders, listings, sort};
use super::mark::{History, Mark, Moment};
use super::names::{StepId, parse_rollback};
use crate::backup::dest::Dest;
use crate::backup::manifest::BackupId;
use crate::backup::survey::{Entry, list};

/// A state that steps can be applied to.
#[derive(Clone, Debug)]
pub struct Base {
    /// `None` for the state of a standby.
    pub id: Option<BackupId>,
    pub moment: Moment,
    pub is_damaged: bool,
}

/// All steps and backups of a destination.
#[derive(Debug, Default)]
pub struct Log {
    /// In the order of their moments.
    pub(super) backups: Vec<Base>,
    /// The backups whose manifest cannot be read.
    pub(super) unreadable: Vec<BackupId>,
    /// In the order of their ends.
    pub(super) steps: Vec<StepId>,
    /// The starts of the steps without a manifest that no other step replaces, each with the path of one file.
    pub(super) unfinished: Vec<((History, u128), String)>,
    /// The first place and the token of each step with which a logger has resumed.
    pub(super) resumed: BTreeSet<(u128, u32)>,
    /// The histories that end with a rollback of their cluster.
    pub(super) rolled_back: BTreeSet<History>,
    /// The backups without boots, whose writer may not have checked that they continue the log.
    pub(super) unchecked: BTreeSet<BackupId>,
}

impl Log {
    pub async fn load(dest: &Dest) -> Result<Self, Error> {
        // The steps come first, so that the holes of a concurrent prune precede every listed backup.
        let log = Self::load_steps(dest).await?;
        Ok(log.with_backups(&list(dest).await?))
    }

    /// Like [`Self::load`], but returns `None` if the destination has no log.
    pub async fn load_if_present(dest: &Dest) -> Result<Option<Self>, Error> {
        match folders(dest).await?.is_empty() {
            true => Ok(None),
            false => Self::load(dest).await.map(Some),
        }
    }

    /// Returns the result of [`list`], and beside it that of [`Self::load_if_present`]. It reads the backups once.
    pub async fn load_beside_backups(
        dest: &Dest,
    ) -> Result<(Vec<Entry>, Result<Option<Self>, Error>), Error> {
        let log = match folders(dest).await {
            Ok(folders) if folders.is_empty() => Ok(None),
            Ok(_) => Self::load_steps(dest).await.map(Some),
            Err(error) => Err(error),
        };
        let entries = list(dest).await?;
        let log = log.map(|log| log.map(|log| log.with_backups(&entries)));
        Ok((entries, log))
    }

    async fn load_steps(dest: &Dest) -> Result<Self, Error> {
        let (mut steps, mut unfinished) = (Vec::new(), Vec::new());
        let mut resumed = BTreeSet::new();
        let entries = dest.log().list().await?;
        let rolled_back = entries.iter().filter_map(|entry| parse_rollback(&entry.name)).collect();
        let mut listings = listings(dest, folders(dest).await?);
        while let Some(listing) = listings.try_next().await? {
            let folder = &listing.folder;
            unfinished.extend(listing.unfinished().map(|(from, files)| {
                ((folder.history, from), folder.dir(dest).join(&files[0].name).name)
            }));
            for step in &listing.steps {
                let owner = (step.from, step.token);
                let name = step.resumed_name();
                if listing.files[&owner].iter().any(|file| file.name == name) {
                    resumed.insert(owner);
                }
            }
            steps.extend(listing.steps);
        }
        steps.shrink_to_fit();
        sort(&mut steps);
        unfinished.retain(|((history, from), _)| {
            // The files of a pruned or repeated step are followed by other steps.
            let later = steps.partition_point(|step| step.moment().state() <= (*history, *from));
            !steps.get(later).is_some_and(|step| step.folder.history == *history && !step.is_first)
        });
        Ok(Self { steps, unfinished, resumed, rolled_back, ..Self::default() })
    }

    fn with_backups(mut self, entries: &[Entry]) -> Self {
        for entry in entries {
            let (id, is_damaged) = (entry.id.clone(), entry.problem.is_some());
            if entry.manifest.as_ref().is_some_and(|manifest| manifest.boots.is_empty()) {
                self.unchecked.insert(id.clone());
            }
            match entry.manifest.as_ref().map(|manifest| Mark::of(manifest).moment()) {
                Some(moment) => self.backups.push(Base { id: Some(id), moment, is_damaged }),
                None if is_damaged => self.unreadable.push(id),
                None => {}
            }
        }
        self.backups.sort_by_key(|backup| backup.moment);
        self
    }
}

pub fn rollback_warning(history: &History) -> String {
    format!(
        "cluster {} was rolled back, and its writes since then are not in this log",
        history.cluster
    )
}

/// A restorable state.
#[derive(Clone, Copy, Debug)]
pub enum Point<'a> {
    Base(&'a Base),
    Step(&'a StepId),
}

impl<'a> Point<'a> {
    pub fn moment(&self) -> Moment {
        match self {
            Self::Base(base) => base.moment,
            Self::Step(step) => step.moment(),
        }
    }

    pub fn step(&self) -> Option<&'a StepId> {
        match *self {
            Self::Base(_) => None,
            Self::Step(step) => Some(step),
        }
    }

    fn reaches(&self, step: &StepId) -> bool {
        self.moment().state() >= (step.folder.history, step.from)
    }
}

/// The restorable states, in the order of their places.
#[derive(Debug, Default)]
pub struct Timeline<'a> {
    pub points: Vec<Point<'a>>,
    /// The index of the first point of each range. Steps connect the points of a range.
    starts: Vec<usize>,
}

impl<'a> Timeline<'a> {
    /// Both arguments must be in the order in which [`Log`] has them.
    pub fn new(
        bases: impl Iterator<Item = &'a Base>,
        steps: impl Iterator<Item = &'a StepId>,
    ) -> Self {
        let (mut timeline, mut bases) = (Self::default(), bases.peekable());
        for step in steps {
            let end = step.moment().state();
            while let Some(base) = bases.next_if(|base| base.moment.state() <= end) {
                timeline.add_base(base);
            }
            timeline.add_step(step);
        }
        bases.for_each(|base| timeline.add_base(base));
        timeline
    }

    fn add_base(&mut self, base: &'a Base) {
        if self.points.last().is_none_or(|last| last.moment().state() != base.moment.state()) {
            self.starts.push(self.points.len());
        }
        self.points.push(Point::Base(base));
    }

    fn add_step(&mut self, step: &'a StepId) {
        if self.points.last().is_some_and(|last| last.reaches(step)) {
            // The step joins the ranges of the backups that were taken during it.
            let points = &self.points;
            while self
                .starts
                .pop_if(|start| *start > 0 && points[*start - 1].reaches(step))
                .is_some()
            {}
            self.points.push(Point::Step(step));
        }
    }

    /// No range is empty.
    pub fn ranges(&self) -> impl Iterator<Item = &[Point<'a>]> {
        let ends = self.starts.iter().skip(1).copied().chain([self.points.len()]);
        self.starts.iter().zip(ends).map(|(start, end)| &self.points[*start..end])
    }
}
