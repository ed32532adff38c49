//! Describes the log for `backup list`, and checks it for `backup verify`.
//!
//! A logger continues only from a stored step. So a step that does not begin a run has a predecessor, unless that was
//! pruned with all earlier backups. If it is missing, it was lost.

use std::collections::BTreeSet;

use annulus_client::Error;
use annulus_runtime::Clock;
use futures_util::{StreamExt, stream};
use serde::Serialize;

use super::choice::DISTANT_MS;
use super::mark::{Moment, time_text};
use super::names::StepId;
use super::step::Step;
use super::timeline::{Log, Point, Timeline, rollback_warning};
use crate::backup::dest::{Content, Dest, damage};
use crate::backup::manifest::MAX_FILE_BYTES;
use crate::backup::verify::Check;
use crate::observer::Stage;

/// Each holds a data file and its changes in memory.
const CONCURRENT_CHECKS: usize = 4;
const MAX_LISTED_PROBLEMS: usize = 20;

/// A period that can be restored, or one that cannot. Its fields are part of the JSON output of `kvctl`.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Span {
    /// `restorable` or `gap`.
    pub state: &'static str,
    pub from: String,
    pub to: String,
    /// The number of restorable steps.
    pub steps: usize,
    pub cluster: String,
    pub pauses: Vec<Pause>,
}

/// A part of a restorable span in which the logger did not run, or could take no mark. A later step has its writes, but
/// its moments cannot be restored one by one.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Pause {
    pub from: String,
    pub to: String,
}

impl Span {
    fn new(from: Moment, to: Moment, steps: usize) -> Self {
        let state = if steps > 0 { "restorable" } else { "gap" };
        let cluster = to.history.cluster.to_string();
        Self {
            state,
            from: time_text(from.time_ms),
            to: time_text(to.time_ms),
            steps,
            cluster,
            pauses: Vec::new(),
        }
    }
}

/// The state of a log.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Survey {
    /// In the order of time within each cluster.
    pub spans: Vec<Span>,
    pub steps: usize,
    /// The size of the data files that were verified.
    pub verified_bytes: u64,
    /// The number of damaged steps and of holes that lost steps have left.
    pub damaged: usize,
    /// Describes the first of them.
    pub problems: Vec<String>,
    pub notes: Vec<String>,
}

impl Survey {
    fn add_problem(&mut self, problem: String) {
        self.damaged += 1;
        if self.damaged <= MAX_LISTED_PROBLEMS {
            self.problems.push(problem);
        }
    }
}

impl Log {
    /// Describes the log as far as the listing shows it.
    pub fn survey(&self) -> Survey {
        let mut survey = Survey::default();
        for step in self.steps.iter().filter(|step| step.is_damaged) {
            survey.add_problem(format!("{step} lacks a file, or failed its last verification"));
        }
        self.complete(survey)
    }

    /// Reads every step. A damaged one is marked in the destination until it passes again, and is not an error.
    pub async fn verify(mut self, dest: &Dest, check: &Check) -> Result<Survey, Error> {
        let mut survey = Survey::default();
        let progress = dest.meter(Stage::VerifyingLog, self.steps.len() as u64);
        let checks = stream::iter(&mut self.steps).map(|id| Box::pin(verify(dest, id, check)));
        let mut checks = checks.buffered(CONCURRENT_CHECKS);
        while let Some(checked) = checks.next().await {
            match checked? {
                Ok(bytes) => survey.verified_bytes += bytes,
                Err(problem) => survey.add_problem(problem),
            }
            progress.advance(1);
        }
        drop(checks);
        Ok(self.complete(survey))
    }

    fn complete(&self, mut survey: Survey) -> Survey {
        let is_anchor = |step: &&StepId| step.from < step.to || step.is_first;
        let anchors: Vec<&StepId> = self.steps.iter().filter(is_anchor).collect();
        let mut holes = BTreeSet::new();
        for step in self.steps.iter().filter(|step| !step.is_first) {
            let start = (step.folder.history, step.from);
            let earlier =
                &self.backups[..self.backups.partition_point(|it| it.moment.state() < start)];
            if earlier.last().is_some_and(|backup| backup.moment.history == start.0)
                && anchors.binary_search_by_key(&start, |it| it.moment().state()).is_err()
                && holes.insert(start)
            {
                let time = time_text(step.time_ms);
                survey
                    .add_problem(format!("a step is missing before {step}, which ends at {time}"));
            }
        }
        let note = |(_, file): &(_, String)| {
            let cause = "its logger is running or was interrupted, or its manifest is lost";
            format!("{file} belongs to an unfinished step: {cause}")
        };
        survey.notes.extend(self.unfinished.iter().take(MAX_LISTED_PROBLEMS).map(note));
        survey.notes.extend(self.rolled_back.iter().map(rollback_warning));
        let spans = self.spans(&mut survey.notes);
        Survey { spans, steps: self.steps.len(), ..survey }
    }

    /// Adds a note for each cluster whose logger has stopped.
    fn spans(&self, notes: &mut Vec<String>) -> Vec<Span> {
        let cluster = |step: &StepId| step.folder.history.cluster;
        let mut spans = Vec::new();
        for steps in self.steps.chunk_by(|a, b| cluster(a) == cluster(b)) {
            let is_own = |moment: Moment| moment.history.cluster == cluster(&steps[0]);
            let backups = self.backups.iter().filter(|it| !it.is_damaged && is_own(it.moment));
            let timeline = Timeline::new(backups, steps.iter().filter(|step| !step.is_damaged));
            let max_wait_ms = max_wait_ms(steps);
            let mut end: Option<Moment> = None;
            for range in timeline.ranges() {
                let count = range.iter().filter_map(Point::step).count();
                let moments = || range.iter().map(Point::moment);
                // `backup list` shows the backups that no step connects to.
                if let (1.., Some(first), Some(last)) = (count, moments().min(), moments().max()) {
                    spans.extend(end.map(|end| Span::new(end, first, 0)));
                    let pauses = self.pauses(range, max_wait_ms);
                    spans.push(Span { pauses, ..Span::new(first, last, count) });
                    end = Some(last);
                }
            }
            let newest = steps[steps.len() - 1].moment();
            if end.is_none_or(|end| end.state() < newest.state()) {
                spans.push(Span::new(end.unwrap_or(steps[0].moment()), newest, 0));
            }
            if Clock::real().wall_ms() > newest.time_ms + max_wait_ms {
                let time = time_text(newest.time_ms);
                let cluster = newest.history.cluster;
                notes.push(format!(
                    "the logger of cluster {cluster} has stored nothing since {time}"
                ));
            }
        }
        spans
    }

    fn pauses(&self, range: &[Point<'_>], max_wait_ms: u64) -> Vec<Pause> {
        let mut points = range.to_vec();
        points.sort_by_key(Point::moment);
        let mut pauses = Vec::new();
        let mut last_ms = points[0].moment().time_ms;
        for step in points.iter().filter_map(Point::step) {
            let wait_ms = step.time_ms.saturating_sub(last_ms);
            let is_start = step.is_first || self.resumed.contains(&(step.from, step.token));
            if wait_ms > max_wait_ms || (is_start && wait_ms > 0) {
                pauses.push(Pause { from: time_text(last_ms), to: time_text(step.time_ms) });
            }
            last_ms = step.time_ms;
        }
        pauses
    }
}

/// The longest time between two marks of a working logger. The steps do not record its interval, so the median stands
/// for it.
fn max_wait_ms(steps: &[StepId]) -> u64 {
    let wait_ms = |pair: &[StepId]| pair[1].time_ms.saturating_sub(pair[0].time_ms);
    let mut waits_ms: Vec<u64> = steps.windows(2).map(wait_ms).chain([0]).collect();
    waits_ms.sort_unstable();
    DISTANT_MS.max(2 * waits_ms[(waits_ms.len() - 1) / 2])
}

/// Checks one step, and updates its damage mark. Returns its size, or its problem.
async fn verify(dest: &Dest, id: &mut StepId, check: &Check) -> Result<Result<u64, String>, Error> {
    let checked = async {
        let step = Step::load(dest, id).await?;
        step.check(dest, check).await.map(|()| step.stored_bytes())
    };
    let checked = checked.await;
    let mark = id.folder.dir(dest).join(&id.damage_name());
    let error = match checked {
        Ok(_)
            if id.is_damaged && matches!(check, Check::Checksums) && has_mark(dest, id).await? =>
        {
            // The mark may stand for damage that no checksum shows.
            return Ok(Err(format!(
                "{id} failed its last verification; verify it without --checksums-only"
            )));
        }
        Ok(bytes) => {
            if std::mem::take(&mut id.is_damaged) {
                // In a read-only destination the mark stays, which errs on the safe side.
                let _ = mark.remove().await;
            }
            return Ok(Ok(bytes));
        }
        Err(error) => error,
    };
    if let Some(problem) = damage(&error) {
        if matches!(id.manifest(dest).read(MAX_FILE_BYTES).await?, Content::Missing) {
            // A prune has deleted the step since the listing.
            return Ok(Ok(0));
        }
        id.is_damaged = true;
        // The caller reports the damage, also if the destination is read-only.
        let _ = mark.write(format!("{problem}\n").into()).await;
        return Ok(Err(problem.to_owned()));
    }
    let Some(problem) = dest.obstacle(&error) else { return Err(error) };
    dest.check_access().await?;
    id.is_damaged = true;
    Ok(Err(problem.to_owned()))
}

async fn has_mark(dest: &Dest, id: &StepId) -> Result<bool, Error> {
    let mark = id.folder.dir(dest).join(&id.damage_name());
    Ok(!matches!(mark.read(0).await?, Content::Missing))
}
