//! The state of every backup in a destination, as far as it is known without reading data, and `backup list`.

use annulus_client::Error;
use futures_util::{StreamExt, TryStreamExt, future, stream};
use serde::Serialize;

use super::dest::{Dest, damage};
use super::manifest::{BackupId, Manifest};
use super::{Summary, catalog};
use crate::output::{Answer, Format, Table, numbers, words};
use crate::units::human_bytes;

pub const CONCURRENT_LOOKUPS: usize = 8;

#[derive(Debug)]
pub struct Entry {
    pub id: BackupId,
    /// `None` if the backup is incomplete or unreadable.
    pub manifest: Option<Manifest>,
    /// Why the backup cannot be restored, unless it is just incomplete.
    pub problem: Option<String>,
}

impl Entry {
    pub fn state(&self) -> &'static str {
        match (&self.manifest, &self.problem) {
            (Some(_), None) => "complete",
            (Some(_), Some(_)) => "damaged",
            (None, None) => "incomplete",
            (None, Some(_)) => "unreadable",
        }
    }

    /// The manifest, if neither the backup nor its bases have a known problem.
    pub fn complete(&self) -> Option<&Manifest> {
        self.manifest.as_ref().filter(|_| self.problem.is_none())
    }

    /// Records the damage that `checked` reports. Other errors are returned.
    pub fn note<T>(&mut self, checked: Result<T, Error>) -> Result<Option<T>, Error> {
        match checked.as_ref().err().and_then(damage) {
            Some(problem) => self.problem = Some(problem.to_owned()),
            None => return checked.map(Some),
        }
        Ok(None)
    }
}

/// Describes all backups, oldest first.
pub async fn survey(dest: &Dest) -> Result<Vec<Entry>, Error> {
    let entries = stream::iter(dest.ids().await?).map(|id| Box::pin(inspect(dest, id)));
    let entries = entries.buffered(CONCURRENT_LOOKUPS).try_filter_map(future::ok);
    let mut entries: Vec<Entry> = entries.try_collect().await?;
    for index in 0..entries.len() {
        let Some(manifest) = entries[index].complete() else { continue };
        let Some(base) = &manifest.base else { continue };
        match entries.binary_search_by_key(&base, |entry| &entry.id).map(|at| &entries[at]) {
            Ok(found) if found.complete().is_some() => {}
            Ok(found) => {
                entries[index].problem = Some(format!("its base {base} is {}", found.state()))
            }
            // The base of a single backup can be outside the destination.
            Err(_) => {
                let chain = catalog::Chain::of(dest, manifest.clone()).await;
                entries[index].note(chain)?;
            }
        }
    }
    Ok(entries)
}

async fn inspect(dest: &Dest, id: BackupId) -> Result<Option<Entry>, Error> {
    let loaded = catalog::load(dest, &id).await;
    if matches!(loaded, Ok(None)) && dest.is_unrelated(&id).await? {
        return Ok(None);
    }
    let mut entry = Entry { id, manifest: None, problem: None };
    let Some(manifest) = entry.note(loaded)?.flatten() else { return Ok(Some(entry)) };
    if entry.note(catalog::check_sizes(dest, &manifest).await)? == Some(true) {
        entry.problem = Some("it failed its last verification".to_owned());
    }
    Ok(Some(Entry { manifest: Some(manifest), ..entry }))
}

/// Formats `entries`, with a warning for each problem.
pub fn list(format: Format, entries: &[Entry]) -> Answer {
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
        let summary = entry.manifest.as_ref().map(Summary::of);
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
    Answer { err: super::lines("warning", rows.iter().filter_map(problem)), ..answer }
}
