//! Chooses the backup and the steps that restore a moment.
//!
//! Invariants:
//! - A time is served only by a range of connected states that contains it. Otherwise the error names the nearest
//!   times that work.
//! - `latest` is the newest state of which there is any step or backup, or it is refused.
//! - If the times of the marks contradict their order around the chosen one, there is a warning.

use std::collections::BTreeSet;

use annulus_client::Error;
use annulus_types::ClusterId;

use super::listing::{route, unfinished_warning};
use super::mark::{Moment, time_text};
use super::names::StepId;
use super::timeline::{Base, Log, Point, Timeline, rollback_warning};
use crate::backup::manifest::{BackupId, REVISION_JUMP};

/// The times of two machines, or of two replies, may be out of order by this much.
const CLOCK_TOLERANCE_MS: u64 = 1_000;
/// Twice the longest wait between two marks with the default interval.
pub(super) const DISTANT_MS: u64 = 120_000;

/// The moment that a restore should reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum When {
    Latest,
    /// A Unix time in milliseconds.
    At(u64),
}

/// The backup and steps that lead to a moment.
#[derive(Debug)]
#[non_exhaustive]
pub struct Path {
    /// The backup to start from, or `None` to go on from the given state.
    pub base: Option<BackupId>,
    pub steps: Vec<StepId>,
    pub moment: Moment,
    pub warnings: Vec<String>,
}

impl Log {
    /// Finds the last mark at or before `when`, and the newest backup that leads to it. `id` is the id or number of
    /// the backup to use instead.
    pub fn path(&self, when: When, id: Option<&str>) -> Result<Path, Error> {
        let Some(wanted) = id else { return self.choose(&self.backups, None, when, true) };
        let is_wanted = |id: &BackupId| id.to_string() == wanted || wanted.parse() == Ok(id.number);
        let named = self.backups.iter().filter(|backup| backup.id.as_ref().is_some_and(is_wanted));
        match &named.cloned().collect::<Vec<_>>()[..] {
            bases @ [base] => self.choose(bases, Some(base.moment.history.cluster), when, true),
            bases => {
                let count = if bases.is_empty() { "no" } else { "more than one" };
                let advice = "`kvctl backup list` shows the ids";
                Err(Error::bad_request(
                    "id",
                    format!("there is {count} finished backup {wanted:?}; {advice}"),
                ))
            }
        }
    }

    /// Like [`Self::path`], for a cluster that is at `state`. It tries intact steps, then intact steps after a backup,
    /// and damaged files last.
    pub fn path_from(&self, state: &Moment, when: When) -> Result<Path, Error> {
        let cluster = Some(state.history.cluster);
        let own = Base { id: None, moment: *state, is_damaged: false };
        self.choose(&[own], cluster, when, false)
            .or_else(|_| self.choose(&self.bases_from(state), cluster, when, true))
    }

    /// The last moment that intact files lead to from `state`, short of any restore or recovery of the source.
    pub(crate) fn end_from(&self, state: &Moment) -> Moment {
        let bases = self.bases_from(state);
        let timeline = Timeline::new(
            bases.iter().filter(|base| !base.is_damaged),
            self.steps.iter().filter(|step| !step.is_damaged),
        );
        let continues = |it: &Moment| {
            it.history == state.history
                && it.place.saturating_sub(state.place) < u128::from(REVISION_JUMP)
        };
        timeline.points.iter().map(Point::moment).filter(continues).max().unwrap_or(*state)
    }

    /// Records damage that only reading the steps has shown.
    pub(crate) fn note_damage(&mut self, damaged: &[StepId]) {
        for step in &mut self.steps {
            step.is_damaged = step.is_damaged || damaged.contains(step);
        }
    }

    /// `state` itself, and the backups of its cluster.
    fn bases_from(&self, state: &Moment) -> Vec<Base> {
        let is_other = |it: &&Base| {
            it.moment.history.cluster == state.history.cluster && it.moment.state() != state.state()
        };
        let mut bases = vec![Base { id: None, moment: *state, is_damaged: false }];
        bases.extend(self.backups.iter().filter(is_other).cloned());
        bases.sort_by_key(|base| base.moment);
        bases
    }

    /// Avoids applying steps to a backup that may follow a rollback. An earlier backup is right in either case.
    fn choose(
        &self,
        bases: &[Base],
        cluster: Option<ClusterId>,
        when: When,
        may_use_damaged: bool,
    ) -> Result<Path, Error> {
        let mut path = self.choose_among(bases, cluster, when, may_use_damaged)?;
        if let Some(id) = path.base.clone()
            && !path.steps.is_empty()
            && bases.iter().any(|base| base.id == path.base && self.is_doubtful(base))
        {
            let mut others = bases.to_vec();
            others.retain(|base| !self.is_doubtful(base));
            let doubt = format!(
                "backup {id} lacks writes that the log has from an earlier time, so either a clock was wrong or the \
                 source was rolled back"
            );
            match self.choose_among(&others, cluster, when, false) {
                Ok(other) => {
                    path = other;
                    path.warnings.push(format!("{doubt}; it is not used"));
                }
                // The operator has named this backup.
                Err(_) if cluster.is_some() && others.is_empty() => {
                    path.warnings
                        .push(format!("{doubt}; after a rollback, the result mixes two histories"));
                }
                Err(_) => {
                    let advice = format!(
                        "restore it without --at, or, if there was no rollback, with --at and --id {}",
                        id.number
                    );
                    return Err(Error::bad_request("at", format!("{doubt}; {advice}")));
                }
            }
        }
        if when == When::Latest {
            path.warnings.extend(self.rolled_back.get(&path.moment.history).map(rollback_warning));
        }
        Ok(path)
    }

    /// Whether an unchecked backup has a later time than the next step with more writes.
    fn is_doubtful(&self, base: &Base) -> bool {
        let next = self.steps.partition_point(|step| step.moment().state() <= base.moment.state());
        let (Some(id), Some(next)) = (&base.id, self.steps.get(next)) else { return false };
        self.unchecked.contains(id)
            && next.folder.history == base.moment.history
            && next.time_ms + CLOCK_TOLERANCE_MS < base.moment.time_ms
    }

    /// Prefers files without known damage. The others may have been repaired, and otherwise fail when they are read.
    fn choose_among(
        &self,
        bases: &[Base],
        cluster: Option<ClusterId>,
        when: When,
        may_use_damaged: bool,
    ) -> Result<Path, Error> {
        let among = |with_damaged: bool| {
            let timeline = Timeline::new(
                bases.iter().filter(|base| with_damaged || !base.is_damaged),
                self.steps.iter().filter(|step| with_damaged || !step.is_damaged),
            );
            let found = match when {
                When::Latest => self.latest(&timeline, cluster),
                When::At(time_ms) => at(&timeline, time_ms),
            };
            let time_ms = if let When::At(time_ms) = when { time_ms } else { u64::MAX };
            let path = found.map(|(target, warnings)| path_to(&timeline, target, warnings));
            (path, nearest(&timeline, time_ms))
        };
        let mut path = match among(false) {
            (Ok(path), _) => path,
            (Err(error), _) if !may_use_damaged => return Err(error),
            (Err(error), nearest) => {
                let mut path = among(true).0.map_err(|_| error)?;
                path.warnings.push(format!(
                    "this needs files that were found damaged; without them, {nearest}"
                ));
                path
            }
        };
        let unreadable = |id| format!("backup {id} is not considered, because it cannot be read");
        path.warnings.extend(self.unreadable.iter().map(unreadable));
        Ok(path)
    }

    fn latest<'a>(
        &self,
        timeline: &Timeline<'a>,
        cluster: Option<ClusterId>,
    ) -> Result<(Point<'a>, Vec<String>), Error> {
        let all =
            || self.steps.iter().map(StepId::moment).chain(self.backups.iter().map(|it| it.moment));
        let own = || all().filter(|it| cluster.is_none_or(|own| it.history.cluster == own));
        check_one_cluster(timeline, own(), "have backups or steps here")?;
        let newest = own().max();
        let last = timeline.points.iter().copied().max_by_key(Point::moment);
        let Some(last) =
            last.filter(|last| newest.is_none_or(|it| it.state() <= last.moment().state()))
        else {
            let problem = newest.map_or("there is nothing to restore".to_owned(), |newest| {
                format!(
                    "the state of {} cannot be reached, because steps or a backup are missing",
                    time_text(newest.time_ms)
                )
            });
            let advice = match last {
                Some(last) => format!(
                    "the nearest time that works is --at {}",
                    time_text(last.moment().time_ms)
                ),
                None => nearest(timeline, u64::MAX),
            };
            return Err(Error::bad_request("at", format!("{problem}; {advice}")));
        };
        let (history, place) = last.moment().state();
        let later =
            self.unfinished.iter().filter(|(start, _)| start.0 == history && start.1 >= place);
        Ok((last, later.take(1).map(|(_, file)| unfinished_warning(file)).collect()))
    }
}

fn at<'a>(timeline: &Timeline<'a>, time_ms: u64) -> Result<(Point<'a>, Vec<String>), Error> {
    let by_time = |point: &Point<'_>| (point.moment().time_ms, point.moment());
    let mut found = Vec::new();
    for range in timeline.ranges() {
        let earlier = range.iter().copied().filter(|point| point.moment().time_ms <= time_ms);
        let Some(point) = earlier.max_by_key(by_time) else { continue };
        let moment = point.moment();
        let next =
            range.iter().map(Point::moment).filter(|it| *it > moment && it.time_ms > time_ms).min();
        if moment.time_ms == time_ms || next.is_some() {
            found.push((point, next));
        }
    }
    let time = time_text(time_ms);
    let moments = found.iter().map(|(point, _)| point.moment());
    check_one_cluster(timeline, moments, &format!("can be restored to {time}"))?;
    let Some((point, next)) = found.into_iter().max_by_key(|(point, _)| by_time(point)) else {
        let has = |is: fn(&u64, &u64) -> bool| {
            timeline.points.iter().any(|it| is(&it.moment().time_ms, &time_ms))
        };
        let place = match (has(u64::lt), has(u64::gt)) {
            (true, true) => "lies in a gap of the log",
            (true, false) => "is after the last restorable moment",
            (false, _) => "is before the first restorable moment",
        };
        return Err(Error::bad_request(
            "at",
            format!("{time} {place}; {}", nearest(timeline, time_ms)),
        ));
    };
    let (moment, mut warnings) = (point.moment(), Vec::new());
    let contradicts = |other: &Moment| {
        other.history == moment.history
            && ((other.place < moment.place
                && other.time_ms > time_ms.saturating_add(CLOCK_TOLERANCE_MS))
                || (other.place > moment.place
                    && other.time_ms + CLOCK_TOLERANCE_MS < moment.time_ms))
    };
    if let Some(other) = timeline.points.iter().map(Point::moment).rfind(contradicts) {
        let order = if other.place < moment.place { "precedes" } else { "follows" };
        warnings.push(format!(
            "a clock has jumped: the mark of {} {order} that of {}, so the restored state may not be the one of \
             {time}, and may have later writes",
            time_text(other.time_ms),
            time_text(moment.time_ms),
        ));
    }
    if let Some(next) =
        next.filter(|next| next.place > moment.place && time_ms - moment.time_ms > DISTANT_MS)
    {
        let [before, after] = [moment.time_ms, next.time_ms].map(time_text);
        warnings.push(format!(
            "the log has no mark between {before} and {after}, so writes before {time} may be missing"
        ));
    }
    Ok((point, warnings))
}

/// Fails if `moments` belong to several clusters. `verb` says what they all do.
fn check_one_cluster(
    timeline: &Timeline<'_>,
    moments: impl Iterator<Item = Moment>,
    verb: &str,
) -> Result<(), Error> {
    // Unlike `collect`, this does not hold all moments in memory.
    let mut clusters = BTreeSet::new();
    clusters.extend(moments.map(|moment| moment.history.cluster));
    if clusters.len() <= 1 {
        return Ok(());
    }
    let describe = |cluster: &ClusterId| {
        let number = |point: &Point<'_>| match point {
            Point::Base(Base { id: Some(id), moment, .. })
                if moment.history.cluster == *cluster =>
            {
                Some(id.number)
            }
            _ => None,
        };
        match timeline.points.iter().rev().find_map(number) {
            Some(number) => format!("{cluster} (its newest backup is {number})"),
            None => format!("{cluster} (it has no backup)"),
        }
    };
    let clusters = clusters.iter().map(describe).collect::<Vec<_>>().join(" and ");
    let advice = "name the backup to start from with --id; `kvctl backup list` shows all";
    Err(Error::bad_request("id", format!("the clusters {clusters} {verb}; {advice}")))
}

/// Names the restorable times around `time_ms`.
fn nearest(timeline: &Timeline<'_>, time_ms: u64) -> String {
    let times = || timeline.points.iter().map(|point| point.moment().time_ms);
    let before = times().filter(|it| *it <= time_ms).max();
    let after = times().filter(|it| *it > time_ms).min();
    match &before.into_iter().chain(after).map(time_text).collect::<Vec<_>>()[..] {
        [] => "there is no complete backup to start from".to_owned(),
        [time] => format!("the nearest time that works is --at {time}"),
        times => format!("the nearest times that work are --at {}", times.join(" and --at ")),
    }
}

fn path_to(timeline: &Timeline<'_>, target: Point<'_>, warnings: Vec<String>) -> Path {
    let moment = target.moment();
    let last = match target {
        Point::Base(base) => {
            return Path { base: base.id.clone(), steps: Vec::new(), moment, warnings };
        }
        Point::Step(step) => step,
    };
    let base = timeline.points.iter().rev().find_map(|point| match point {
        Point::Base(base) if base.moment.state() <= moment.state() => Some(base),
        _ => None,
    });
    let base = base.expect("a restorable step follows a base");
    let steps = timeline.points.iter().filter_map(Point::step);
    let steps =
        route(steps.filter(|step| step.folder.history == moment.history), base.moment.place, last);
    Path { base: base.id.clone(), steps, moment, warnings }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::backup::log::{Folder, History};

    #[test]
    fn standby_takes_a_later_backup_before_a_damaged_step() {
        let history = History { cluster: ClusterId::default(), epochs: 0 };
        let moment = |place: u64| Moment { history, place: place.into(), time_ms: place };
        let step = |to: u64| StepId {
            from: (to - 10).into(),
            to: to.into(),
            time_ms: to,
            folder: Arc::new(Folder { history, place: 0, number: 1 }),
            token: 0,
            files: 1,
            is_first: false,
            is_damaged: false,
        };
        let id = Some(BackupId::new(1, 0, 0));
        let backups = vec![Base { id: id.clone(), moment: moment(25), is_damaged: false }];
        let mut log = Log { backups, steps: [20, 30, 40].map(step).into(), ..Log::default() };
        let path = |log: &Log| log.path_from(&moment(10), When::Latest).unwrap();
        assert_eq!(path(&log).base, None);
        log.note_damage(&[step(20)]);
        assert_eq!((path(&log).base, path(&log).steps), (id, vec![step(30), step(40)]));
        log.note_damage(&[step(40)]);
        assert!(path(&log).warnings[0].contains("found damaged"));
        assert_eq!(log.end_from(&moment(10)), moment(30));
    }
}
