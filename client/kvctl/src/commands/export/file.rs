//! Exports to a JSON lines or CSV file.
//!
//! The rows go to `PATH.kvctl/partial`, which is renamed to `PATH` at the end. A checkpoint records the synced length
//! of that file, and a resumed export truncates it to that length.
//!
//! No CSV cell can run as a formula. Such text is written as base64, so import never has to guess whether an apostrophe
//! in a key or value is an escape.

use std::fs::{self, File};
use std::io::{self, BufWriter, Seek as _, SeekFrom, Write as _};
use std::path::{Path, PathBuf};

use base64::prelude::{BASE64_STANDARD, Engine as _};

use super::checkpoint::{Progress, Target, WorkDir, recreate};
use crate::commands::import::directory::WORK_DIR;
use crate::commands::import::record::{FIELD_NAMES, Fields, Record, TEXT_MARK, ttl_text};
use crate::values::json_forms;

const PARTIAL_FILE: &str = "partial";
const BUFFER_BYTES: usize = 256 * 1024;
/// A spreadsheet evaluates a cell that starts with one of these. Some also accept the full-width forms.
const FORMULA_STARTS: [char; 8] = ['=', '+', '-', '@', '＝', '＋', '－', '＠'];
/// A spreadsheet that expects another delimiter ignores our quotes, and starts a cell after each of these.
const CELL_BREAKS: [char; 4] = [';', '\t', '\r', '\n'];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileFormat {
    Jsonl,
    Csv,
}

enum Rows {
    Jsonl(BufWriter<File>),
    Csv(Box<csv::Writer<File>>),
}

pub struct FileTarget {
    path: PathBuf,
    force: bool,
    work: WorkDir,
    rows: Rows,
}

impl FileTarget {
    pub fn open(
        path: &Path,
        format: FileFormat,
        job: &str,
        force: bool,
    ) -> io::Result<(Box<dyn Target>, Progress)> {
        check_replaceable(path, force)?;
        let mut work = path.as_os_str().to_owned();
        work.push(WORK_DIR);
        let work = WorkDir::lock(work.into())?;
        let partial = work.join(PARTIAL_FILE);
        let length =
            fs::symlink_metadata(&partial).ok().filter(|it| it.is_file()).map(|it| it.len());
        let saved = work.load(job).filter(|it| it.file_bytes > 0 && Some(it.file_bytes) <= length);
        let progress = saved.unwrap_or_else(|| Progress::new(job));
        // Replace another job's checkpoint before its rows.
        work.save(&progress)?;
        let mut file = match progress.file_bytes {
            0 => recreate(&partial)?,
            _ => File::options().write(true).open(&partial)?,
        };
        file.set_len(progress.file_bytes)?;
        file.seek(SeekFrom::End(0))?;
        if let Ok(replaced) = fs::metadata(path) {
            // Keep a private file private. Some file systems have no permissions.
            let _ = file.set_permissions(replaced.permissions());
        }
        let rows = match format {
            FileFormat::Jsonl => Rows::Jsonl(BufWriter::with_capacity(BUFFER_BYTES, file)),
            FileFormat::Csv => {
                let mut writer =
                    csv::WriterBuilder::new().buffer_capacity(BUFFER_BYTES).from_writer(file);
                if progress.file_bytes == 0 {
                    writer.write_record(FIELD_NAMES)?;
                }
                Rows::Csv(Box::new(writer))
            }
        };
        Ok((Box::new(Self { path: path.to_owned(), force, work, rows }), progress))
    }

    /// Makes the rows durable, and returns the length of the file.
    fn sync(&mut self) -> io::Result<u64> {
        let file = match &mut self.rows {
            Rows::Jsonl(writer) => writer.flush().map(|()| writer.get_ref())?,
            Rows::Csv(writer) => writer.flush().map(|()| writer.get_ref())?,
        };
        file.sync_data()?;
        Ok(file.metadata()?.len())
    }
}

impl Target for FileTarget {
    fn write(&mut self, record: &Record) -> io::Result<()> {
        match &mut self.rows {
            Rows::Jsonl(writer) => {
                let (value, value_base64) = json_forms(&record.value);
                let fields = Fields { value, value_base64, ..Fields::metadata(record) };
                serde_json::to_writer(&mut *writer, &fields)?;
                writer.write_all(b"\n")
            }
            Rows::Csv(writer) => Ok(writer.write_record(csv_row(record))?),
        }
    }

    fn checkpoint(&mut self, progress: &Progress) -> io::Result<()> {
        let file_bytes = self.sync()?;
        self.work.save(&Progress { file_bytes, ..progress.clone() })
    }

    fn finish(mut self: Box<Self>) -> io::Result<()> {
        self.sync()?;
        check_replaceable(&self.path, self.force)?;
        fs::rename(self.work.join(PARTIAL_FILE), &self.path)?;
        self.work.remove()
    }
}

fn check_replaceable(path: &Path, force: bool) -> io::Result<()> {
    if !force && fs::symlink_metadata(path).is_ok() {
        return Err(io::Error::other("the file exists; pass --force to replace it"));
    }
    Ok(())
}

/// The cells of `record`, in the order of [`FIELD_NAMES`].
fn csv_row(record: &Record) -> [String; 5] {
    let (key, key_base64) = match csv_cells(&record.key) {
        // Import skips a blank row.
        (text, base64) if base64.is_empty() && text.trim().is_empty() => {
            (String::new(), base64_cell(&record.key))
        }
        cells => cells,
    };
    let (value, value_base64) = csv_cells(&record.value);
    [key, value, record.ttl.map(ttl_text).unwrap_or_default(), key_base64, value_base64]
}

/// The text cell and the base64 cell of a key or value. If an apostrophe makes a formula harmless, the text cell shows
/// it that way for human readers.
fn csv_cells(bytes: &[u8]) -> (String, String) {
    let is_formula = |cell: &str| {
        cell.trim_start_matches(|c: char| c.is_whitespace() || c == '"').starts_with(FORMULA_STARTS)
    };
    let is_displayable = |text: &&str| {
        !text.contains(|c: char| c.is_control() && !CELL_BREAKS.contains(&c))
            && !text.split(CELL_BREAKS).skip(1).any(is_formula)
    };
    match std::str::from_utf8(bytes).ok().filter(is_displayable) {
        Some(text) if is_formula(text) || text.starts_with(['\t', '\r']) => {
            (format!("{TEXT_MARK}{text}"), base64_cell(bytes))
        }
        Some(text) => (text.to_owned(), String::new()),
        None => (String::new(), base64_cell(bytes)),
    }
}

/// Base64 can itself start with `+`. The mark also keeps the cell of an empty key from being empty.
fn base64_cell(bytes: &[u8]) -> String {
    let base64 = BASE64_STANDARD.encode(bytes);
    if base64.is_empty() || base64.starts_with('+') {
        format!("{TEXT_MARK}{base64}")
    } else {
        base64
    }
}
