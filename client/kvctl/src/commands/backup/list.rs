//! The output of `backup list` and `backup verify --all`.

use annulus_text::table::{Table, numbers, words};
use annulus_text::units::human_bytes;
use annulus_transfer::backup::{BackupId, Entry, Summary};
use serde::Serialize;

use crate::output::{Answer, Format};
use crate::transfer::lines;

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
