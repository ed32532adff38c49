//! Writes records as JSON lines or CSV rows.
//!
//! No CSV cell can run as a formula. Such text is written as base64, so import never has to guess whether an apostrophe
//! in a key or value is an escape.

use std::fs::File;
use std::io::{self, BufWriter, Write as _};

use annulus_text::json::json_forms;
use base64::prelude::{BASE64_STANDARD, Engine as _};

use crate::record::{FIELD_NAMES, Fields, Record, TEXT_MARK, ttl_text};

const BUFFER_BYTES: usize = 256 * 1024;
/// A spreadsheet evaluates a cell that starts with one of these. Some also accept the full-width forms.
const FORMULA_STARTS: [char; 8] = ['=', '+', '-', '@', '＝', '＋', '－', '＠'];
/// A spreadsheet that expects another delimiter ignores our quotes, and starts a cell after each of these.
const CELL_BREAKS: [char; 4] = [';', '\t', '\r', '\n'];

/// The format of an exported file or stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum FileFormat {
    Jsonl,
    Csv,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Layout {
    pub format: FileFormat,
    /// Whether a CSV file starts with the names of its columns.
    pub has_header: bool,
}

pub enum Rows {
    Jsonl(BufWriter<File>),
    Csv(Box<csv::Writer<File>>),
}

impl Rows {
    pub fn new(file: File, layout: Layout) -> io::Result<Self> {
        if layout.format == FileFormat::Jsonl {
            return Ok(Self::Jsonl(BufWriter::with_capacity(BUFFER_BYTES, file)));
        }
        let mut writer = csv::WriterBuilder::new().buffer_capacity(BUFFER_BYTES).from_writer(file);
        if layout.has_header {
            writer.write_record(FIELD_NAMES).map_err(io_cause)?;
        }
        Ok(Self::Csv(Box::new(writer)))
    }

    pub fn write(&mut self, record: &Record) -> io::Result<()> {
        match self {
            Self::Jsonl(writer) => {
                let (value, value_base64) = json_forms(&record.value);
                let fields = Fields { value, value_base64, ..Fields::metadata(record) };
                serde_json::to_writer(&mut *writer, &fields)?;
                writer.write_all(b"\n")
            }
            Self::Csv(writer) => writer.write_record(csv_row(record)).map_err(io_cause),
        }
    }

    /// Writes the buffered rows, and returns the file.
    pub fn flush(&mut self) -> io::Result<&File> {
        match self {
            Self::Jsonl(writer) => writer.flush().map(|()| writer.get_ref()),
            Self::Csv(writer) => writer.flush().map(|()| writer.get_ref()),
        }
    }
}

/// The `csv` crate's own conversion hides the kind of an I/O error, which determines the exit code.
fn io_cause(error: csv::Error) -> io::Error {
    match error.into_kind() {
        csv::ErrorKind::Io(error) => error,
        other => io::Error::other(format!("{other:?}")),
    }
}

/// The cells of `record`, in the order of [`FIELD_NAMES`].
fn csv_row(record: &Record) -> [String; 5] {
    let (key, key_base64) = match csv_cells(&record.key) {
        // Import skips a blank row, and a byte order mark at the start of a file without a header.
        (text, base64)
            if base64.is_empty() && (text.trim().is_empty() || text.starts_with('\u{feff}')) =>
        {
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
