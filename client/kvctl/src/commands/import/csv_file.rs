//! Reads CSV files. The header is the first line that names a key and a value column, and it determines the delimiter.
//!
//! The `csv` crate accepts any quoting, so one stray quote could silently swallow the rows after it, and it counts only
//! LF as a line end. [`Rows`] therefore checks the quotes and tracks the line before the crate splits a row.
//!
//! Cells are data: they are neither trimmed nor converted.

use std::io::{self, Read};

use csv::{ReaderBuilder, StringRecord};

use super::record::{Emit, FIELD_NAMES, Fields, Notes, Record, TEXT_MARK, quoted};
use super::text::Text;

const DELIMITERS: [u8; 4] = [b',', b';', b'\t', b'|'];
/// The header must be within this many lines of the start.
const MAX_TITLE_LINES: u64 = 100;
/// Enough for the largest value as both quoted text and base64.
const MAX_ROW_BYTES: usize = 4 * 1024 * 1024;

pub fn read(mut text: Text, notes: &mut Notes, emit: Emit<'_>) -> Result<(), String> {
    let header = find_header(&mut text, notes)?;
    let rows = Rows { text, header: &header, state: State::CellStart, line: 0, row_bytes: 0 };
    let mut reader = builder(header.delimiter).from_reader(rows);
    let mut row = StringRecord::new();
    while reader.read_record(&mut row).map_err(|error| error.to_string())? {
        if row.iter().any(|cell| !cell.trim().is_empty()) {
            let emitted = header.record(&row).and_then(&mut *emit);
            emitted.map_err(|why| format!("line {}: {why}", reader.get_ref().line))?;
        }
    }
    Ok(())
}

fn builder(delimiter: u8) -> ReaderBuilder {
    let mut builder = ReaderBuilder::new();
    builder.delimiter(delimiter).has_headers(false).flexible(true);
    builder
}

/// Consumes the text up to the end of the header. Leaves the line end, because `csv` would remove a byte order mark
/// from the start of its input.
fn find_header(text: &mut Text, notes: &mut Notes) -> Result<Header, String> {
    let mut first = None;
    while let Some(start) = text.peek()?.filter(|_| text.line() <= MAX_TITLE_LINES) {
        if matches!(start, b'\r' | b'\n') {
            text.advance();
            continue;
        }
        let (number, mut line) = (text.line(), Vec::new());
        while let Some(byte) = text.peek()?.filter(|byte| !matches!(byte, b'\r' | b'\n')) {
            line.extend((line.len() < MAX_ROW_BYTES).then_some(byte));
            text.advance();
        }
        if let Some(header) = DELIMITERS.iter().find_map(|&it| Header::parse(&line, it)) {
            header.check(notes).map_err(|why| format!("line {number}: {why}"))?;
            if first.is_some() {
                notes.add(format!("skipped the text above the header in line {number}"));
            }
            return Ok(header);
        }
        first.get_or_insert_with(|| (number, quoted(&String::from_utf8_lossy(&line))));
    }
    let (number, found) = first.unwrap_or((1, "no text".to_owned()));
    Err(format!("line {number}: expected a header with the columns key and value, found {found}"))
}

struct Header {
    delimiter: u8,
    /// The column names in lower case, without unnamed columns at the end.
    names: Vec<String>,
    /// The file has a space after each delimiter.
    is_spaced: bool,
    /// A row needs this many cells to have a value.
    min_cells: usize,
}

impl Header {
    fn parse(line: &[u8], delimiter: u8) -> Option<Self> {
        let cells = builder(delimiter).from_reader(line).into_records().next()?.ok()?;
        let name = |cell: &str| cell.trim().trim_matches('"').to_lowercase();
        let mut names: Vec<String> = cells.iter().map(name).collect();
        names.truncate(names.iter().rposition(|name| !name.is_empty())? + 1);
        let column = |field| names.iter().position(|it| it.trim_end_matches("_base64") == field);
        let min_cells = column("key").and(column("value"))? + 1;
        let is_spaced = cells.iter().take(names.len()).skip(1).all(|cell| cell.starts_with(' '));
        Some(Self { delimiter, names, is_spaced, min_cells })
    }

    fn check(&self, notes: &mut Notes) -> Result<(), String> {
        for (index, name) in self.names.iter().enumerate() {
            if !FIELD_NAMES.contains(&name.as_str()) {
                notes.ignore_field(name);
            } else if self.names[..index].contains(name) {
                return Err(format!("the header has two columns named {name}; remove one"));
            }
        }
        Ok(())
    }

    fn record(&self, row: &StringRecord) -> Result<Record, String> {
        let (cells, columns, delimiter) = (row.len(), self.names.len(), char::from(self.delimiter));
        if cells < self.min_cells {
            return Err(format!("the row has no value; separate the cells with {delimiter:?}"));
        }
        if row.iter().skip(columns).any(|cell| !cell.trim().is_empty()) {
            return Err(format!(
                "the row has {cells} cells, but the header has {columns}; \
                 put double quotes around a cell that contains {delimiter:?}"
            ));
        }
        let mut fields = Fields { value: Some(String::new()), ..Fields::default() };
        for (name, cell) in self.names.iter().zip(row).filter(|(_, cell)| !cell.is_empty()) {
            let unmarked = cell.strip_prefix(TEXT_MARK).filter(|_| name.ends_with("_base64"));
            if let Some(field) = fields.field(name) {
                *field = Some(unmarked.unwrap_or(cell).to_owned());
            }
        }
        if fields.key.is_none() && fields.key_base64.is_none() {
            return Err("the key is empty".to_owned());
        }
        fields.into_record()
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    CellStart,
    Unquoted,
    Quoted,
    AfterQuote,
}

/// Passes the text to `csv`, never more than one row at a time.
struct Rows<'a> {
    text: Text,
    header: &'a Header,
    state: State,
    /// The line on which the latest row starts.
    line: u64,
    row_bytes: usize,
}

impl Rows<'_> {
    fn next_byte(&mut self) -> Result<Option<u8>, String> {
        const ESCAPE_HINT: &str = "write a quote inside a quoted cell as \"\"";
        loop {
            let line = if self.row_bytes == 0 { self.text.line() } else { self.line };
            let Some(byte) = self.text.peek()? else {
                if self.state == State::Quoted {
                    return Err(format!("line {line}: a quote is never closed; {ESCAPE_HINT}"));
                }
                return Ok(None);
            };
            self.text.advance();
            self.line = line;
            self.row_bytes += 1;
            if self.row_bytes > MAX_ROW_BYTES {
                return Err(format!(
                    "line {line}: the row exceeds {MAX_ROW_BYTES} bytes; \
                     check for an unclosed quote or a value above 1 MiB"
                ));
            }
            self.state = match (self.state, byte) {
                (State::Quoted, b'"') => State::AfterQuote,
                (State::Quoted, _) | (State::CellStart | State::AfterQuote, b'"') => State::Quoted,
                (_, b'\r' | b'\n') => {
                    self.row_bytes = 0;
                    State::CellStart
                }
                _ if byte == self.header.delimiter => State::CellStart,
                (State::CellStart, b' ') if self.header.is_spaced => continue,
                (State::AfterQuote, _) => {
                    return Err(format!(
                        "line {line}: text follows a closing quote; {ESCAPE_HINT}"
                    ));
                }
                _ => State::Unquoted,
            };
            return Ok(Some(byte));
        }
    }
}

impl Read for Rows<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut length = 0;
        while length < buffer.len() && (length == 0 || self.row_bytes > 0) {
            let Some(byte) = self.next_byte().map_err(io::Error::other)? else { break };
            buffer[length] = byte;
            length += 1;
        }
        Ok(length)
    }
}
