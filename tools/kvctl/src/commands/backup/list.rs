//! `backup list`, whose output `backup verify --all` shares.
//!
//! Invariant: without --log, standard output has only backups, because scripts read it.

use annulus_client::Error;
use annulus_text::table::{Table, numbers, words};
use annulus_text::units::human_bytes;
use annulus_transfer::backup::log::{Log, Pause, Span, Survey};
use annulus_transfer::backup::{BackupId, Entry, Summary};
use clap::Args;
use serde::Serialize;

use crate::context::Context;
use crate::output::{Answer, Format};
use crate::transfer::{Location, lines};

pub const HELP: &str = "\
If DEST has a log, notes on standard error show the times that it can restore, and its gaps. In a `paused`
period, the logger did not run or could take no mark, so a time in it restores the last earlier mark or backup.

Examples:
  kvctl backup list backups
  kvctl backup list backups --log";

#[derive(Debug, Args)]
pub struct List {
    #[command(flatten)]
    location: Location,
    /// List the times that the log can restore, and its gaps, instead of the backups
    #[arg(long)]
    log: bool,
}

pub async fn list(context: &Context, args: &List) -> Result<Answer, Error> {
    let (dest, format) = (args.location.open(context).await?, context.format);
    if args.log {
        let Some(survey) = Log::load_if_present(&dest).await?.map(|log| log.survey()) else {
            let note = format!("{} has no log; `kvctl backup DEST --follow` keeps one", dest.name);
            return Ok(Answer { err: lines("note", [note]), ..spans(format, &[]) });
        };
        return Ok(Answer { err: findings(&survey), ..spans(format, &survey.spans) });
    }
    let (entries, log) = Log::load_beside_backups(&dest).await?;
    let mut answer = answer(format, &entries);
    match log.map(|log| log.map(|log| log.survey())) {
        Ok(None) => {}
        Ok(Some(survey)) if format == Format::Table => {
            answer.err += &(span_notes(&survey) + &findings(&survey))
        }
        Ok(Some(survey)) => answer.err += &findings(&survey),
        Err(error) => {
            answer.err += &lines("warning", [format!("the log is not shown: {}", error.kind)])
        }
    }
    Ok(answer)
}

fn spans(format: Format, spans: &[Span]) -> Answer {
    struct Row<'a> {
        state: &'a str,
        from: &'a str,
        to: &'a str,
        steps: usize,
        cluster: &'a str,
    }
    Answer::list(format, spans, |spans| {
        let mut rows = Vec::new();
        for Span { state, from, to, steps, cluster, pauses, .. } in spans {
            let cluster = &cluster[..8];
            rows.push(Row { state, from, to, steps: *steps, cluster });
            for Pause { from, to, .. } in pauses {
                rows.push(Row { state: "paused", from, to, steps: 0, cluster });
            }
        }
        let table = Table::of(
            &rows,
            [
                (words("STATE"), |row| row.state.to_owned()),
                (words("FROM"), |row| row.from.to_owned()),
                (words("TO"), |row| row.to.to_owned()),
                (numbers("STEPS"), |row| row.steps.to_string()),
                (words("CLUSTER"), |row| row.cluster.to_owned()),
            ],
        );
        table.to_string()
    })
}

/// A note for each range and each gap of the log.
pub fn span_notes(survey: &Survey) -> String {
    let is_shared = survey.spans.windows(2).any(|pair| pair[0].cluster != pair[1].cluster);
    let note = |Span { from, to, steps, cluster, pauses, .. }: &Span| {
        let owner =
            if is_shared { format!(" of cluster {}", &cluster[..8]) } else { String::new() };
        let verb = if *steps > 0 { "restores any time" } else { "has a gap" };
        let exception = match &pauses[..] {
            [] => String::new(),
            [Pause { from, to, .. }] => {
                format!(", except while its logger paused from {from} to {to}")
            }
            _ => format!(
                ", except in {} pauses of its logger, which `backup list --log` shows",
                pauses.len()
            ),
        };
        format!("the log{owner} {verb} from {from} to {to}{exception}")
    };
    lines("note", survey.spans.iter().map(note))
}

/// The unfinished steps and the damage of the log.
pub fn findings(survey: &Survey) -> String {
    let more = survey.damaged - survey.problems.len();
    let more = (more > 0).then(|| format!("the log has {more} more such problems"));
    lines("note", survey.notes.clone())
        + &lines("warning", survey.problems.iter().cloned().chain(more))
}

/// Formats `entries`, with a warning for each problem.
pub fn answer(format: Format, entries: &[Entry]) -> Answer {
    #[derive(Serialize)]
    struct Row<'a> {
        id: &'a BackupId,
        state: &'static str,
        #[serde(skip_serializing_if = "Option::is_none")]
        problem: Option<&'a str>,
        #[serde(flatten)]
        summary: Option<Summary>,
    }
    fn row(entry: &Entry) -> Row<'_> {
        let summary = entry.summary();
        Row { id: &entry.id, state: entry.state(), problem: entry.problem.as_deref(), summary }
    }
    fn cell(row: &Row<'_>, text: fn(&Summary) -> Option<String>) -> String {
        row.summary.as_ref().and_then(text).unwrap_or_else(|| "-".to_owned())
    }
    let rows: Vec<Row<'_>> = entries.iter().map(row).collect();
    let answer = Answer::list(format, &rows, |rows| {
        let table = Table::of(
            rows,
            [
                (words("ID"), |row| row.id.to_string()),
                (words("STATE"), |row| row.state.to_owned()),
                (numbers("BASE"), |row| cell(row, |s| Some(s.base.as_ref()?.number.to_string()))),
                (numbers("KEYS"), |row| cell(row, |s| Some(s.contents.keys.to_string()))),
                (numbers("SIZE"), |row| cell(row, |s| Some(human_bytes(s.stored_bytes)))),
                (words("DIGEST"), |row| cell(row, |s| Some(s.contents.digest.to_string()))),
                (words("CLUSTER"), |row| cell(row, |s| Some(s.cluster.get(..8)?.to_owned()))),
            ],
        );
        table.to_string()
    });
    let problem = |row: &Row<'_>| Some(format!("backup {}: {}", row.id.number, row.problem?));
    Answer { err: lines("warning", rows.iter().filter_map(problem)), ..answer }
}
