//! Reads CSV files. The header is the first line that names the wanted columns, and it determines the delimiter. If
//! the columns have only numbers, the first row must have exactly one possible delimiter.
//!
//! The `csv` crate accepts any quoting, so one stray quote could silently swallow the rows after it, and it holds a
//! whole row in memory. It therefore only splits candidates for the header, and [`read_row`] reads the rows.
//!
//! A line above the header is never dropped in silence. It is an error if it looks like a row, and a note otherwise.
//!
//! Cells are data: they are neither trimmed nor converted.

use csv::{ReaderBuilder, StringRecord};

use super::columns::{CsvOptions, Delimiter, Mapping, column_name};
use super::failure::Failure;
use super::text::Text;
use super::title::{LineKind, RowForm, is_filled};
use crate::record::{Emit, FIELD_NAMES, Fields, Notes, TEXT_MARK, oversized, quoted};

const DELIMITERS: [u8; 4] = *b",;\t|";
/// The header must be within this many lines of the start.
const MAX_TITLE_LINES: u64 = 100;
/// Enough of a line above the header to see whether it has a key and a value.
const MAX_TITLE_BYTES: usize = 64 * 1024;
/// A possible title is compared with this many lines below the header.
const SAMPLE_LINES: u64 = 100;
const MAX_HEADER_BYTES: usize = 1024 * 1024;
/// Enough for the largest value as base64.
const MAX_CELL_BYTES: usize = 2 * 1024 * 1024;

pub fn read(
    mut text: Text,
    options: &CsvOptions,
    notes: &mut Notes,
    emit: Emit<'_>,
) -> Result<(), Failure> {
    skip_lines(&mut text, options)?;
    if options.skip_lines > 0 {
        notes.add(format!("lines left out by --skip-lines: {}", options.skip_lines));
    }
    let layout = if options.is_positional() {
        let Some(layout) = from_first_row(&mut text, options, notes)? else { return Ok(()) };
        layout
    } else {
        find_header(&mut text, options, notes)?
    };
    let mut may_be_title = options.no_header;
    while text.peek()?.is_some() {
        let line = text.line();
        let at_line = |why| format!("line {line}: {why}");
        let Some(fields) = layout.read_fields(&mut text, notes)? else { continue };
        if layout.is_name(fields.key.as_deref()) && layout.is_name(fields.value.as_deref()) {
            notes.count("rows that look like a header, imported as keys");
        }
        if fields.key.as_deref().is_some_and(|key| key.trim() != key) {
            notes.count("keys imported with the whitespace around them");
        }
        fields.note_base64(notes);
        let is_empty = fields.value.as_deref() == Some("") && fields.value_base64.is_none();
        if std::mem::take(&mut may_be_title) && is_empty {
            notes.add(format!("line {line} has no value and may be a title, but counts as a key"));
        }
        if fields.key.is_none() && fields.key_base64.is_none() {
            return Err(at_line("the key is empty".to_owned()).into());
        }
        fields.into_record().and_then(&mut *emit).map_err(at_line)?;
    }
    Ok(())
}

struct Layout {
    delimiter: Delimiter,
    mapping: Mapping,
    /// Cells after this many must be blank.
    columns: usize,
    /// The names in the header, if there is one.
    header: Option<Vec<String>>,
}

fn skip_lines(text: &mut Text, options: &CsvOptions) -> Result<(), Failure> {
    let (count, mut previous) = (options.skip_lines, 0);
    while let Some(byte) = text.peek()?
        && (text.line() <= count || [previous, byte] == *b"\r\n")
    {
        previous = byte;
        text.advance();
    }
    Ok(())
}

/// The cells of a single line, with any quoting.
fn split(line: &[u8], delimiter: u8) -> Option<StringRecord> {
    let mut builder = ReaderBuilder::new();
    builder.delimiter(delimiter).has_headers(false).from_reader(line).into_records().next()?.ok()
}

/// Consumes the text up to the end of the header.
fn find_header(
    text: &mut Text,
    options: &CsvOptions,
    notes: &mut Notes,
) -> Result<Layout, Failure> {
    let delimiters = options.delimiter.map_or(DELIMITERS.to_vec(), |chosen| vec![chosen.byte]);
    let (mut above, last) = (Vec::new(), options.skip_lines.saturating_add(MAX_TITLE_LINES));
    while let Some(start) = text.peek()?.filter(|_| text.line() <= last) {
        if matches!(start, b'\r' | b'\n') {
            text.advance();
            continue;
        }
        let (number, mut line) = (text.line(), read_line(text)?);
        for &delimiter in &delimiters {
            let layout = Layout::from_header(&line, delimiter, options, notes);
            if let Some(layout) = layout.map_err(|why| format!("line {number}: {why}"))? {
                if !above.is_empty() {
                    let sample = sample_rows(text.reopen(), number, delimiter)?;
                    layout.skip_title(&above, number, &sample, notes)?;
                }
                return Ok(layout);
            }
        }
        line.truncate(MAX_TITLE_BYTES);
        line.shrink_to_fit();
        above.push((number, String::from_utf8_lossy(&line).into_owned()));
    }
    let first = above.first().map(|(number, line)| (*number, quoted(line)));
    Err(no_header(options, first.unwrap_or((1, "no text".to_owned()))))
}

/// Splits the first lines below the header, which is in line `header`.
fn sample_rows(mut text: Text, header: u64, delimiter: u8) -> Result<Vec<StringRecord>, Failure> {
    let mut rows = Vec::new();
    while let Some(next) = text.peek()?
        && text.line() <= header + SAMPLE_LINES
    {
        if text.line() <= header || matches!(next, b'\r' | b'\n') {
            text.advance();
            continue;
        }
        let mut line = read_line(&mut text)?;
        line.truncate(MAX_TITLE_BYTES);
        rows.extend(split(&line, delimiter));
    }
    Ok(rows)
}

fn no_header(options: &CsvOptions, (line, found): (u64, String)) -> Failure {
    Failure::Invalid(format!(
        "line {line}: expected a header with the columns {}, found {found}; \
         see --key-column, --value-column and --no-header",
        options.required()
    ))
}

/// Consumes a line without its end, and returns its first [`MAX_HEADER_BYTES`].
fn read_line(text: &mut Text) -> Result<Vec<u8>, Failure> {
    let mut line = Vec::new();
    while let Some(byte) = text.peek()?.filter(|byte| !matches!(byte, b'\r' | b'\n')) {
        line.extend((line.len() < MAX_HEADER_BYTES).then_some(byte));
        text.advance();
    }
    Ok(line)
}

/// The layout of a file whose columns have only numbers, or `None` if it has no rows. Consumes the header, if any.
fn from_first_row(
    text: &mut Text,
    options: &CsvOptions,
    notes: &mut Notes,
) -> Result<Option<Layout>, Failure> {
    let reopen = |text: &Text| {
        let mut text = text.reopen();
        skip_lines(&mut text, options).map(|()| text)
    };
    let (mut chosen, mut ahead) = (options.delimiter, reopen(text)?);
    match read_line(&mut ahead)?[..] {
        // Excel's way to name the delimiter.
        [b's', b'e', b'p', b'=', byte] if DELIMITERS.contains(&byte) => {
            chosen = chosen.or(Some(Delimiter { byte, is_spaced: false }));
        }
        _ => ahead = reopen(text)?,
    }
    let Some(row) = FirstRow::read(&mut ahead, chosen)? else { return Ok(None) };
    let at_line = |why: String| format!("line {}: {why}", row.line);
    let (delimiter, cells) = row.delimiter(chosen, options).map_err(at_line)?;
    while text.peek()?.is_some_and(|next| text.line() < row.line || next == b'\n') {
        text.advance();
    }
    if !options.no_header {
        let line = read_line(text)?;
        let found = quoted(&String::from_utf8_lossy(&line));
        notes.add(format!("took line {} as the header (see --no-header): {found}", row.line));
        let layout = Layout::from_header(&line, delimiter.byte, options, notes).map_err(at_line)?;
        return layout.map(Some).ok_or_else(|| no_header(options, (row.line, found)));
    }
    let mapping = options.by_position(cells, notes).map_err(at_line)?;
    let needed = mapping.iter().map(|(_, index)| index.saturating_add(1)).max().unwrap_or(0);
    if cells < needed {
        return Err(
            at_line(format!("the row has {cells} cells, but column {needed} is chosen")).into()
        );
    }
    let columns = if options.has_columns() { cells } else { needed };
    for index in (0..columns.min(100)).filter(|index| mapping.iter().all(|it| it.1 != *index)) {
        notes.ignore_field(&format!("column {}", index + 1));
    }
    Ok(Some(Layout { delimiter, mapping, columns, header: None }))
}

/// The possible delimiters in the first row that is not blank.
struct FirstRow {
    line: u64,
    /// Each possible delimiter outside quotes, with its count and how often a space follows it.
    found: Vec<(u8, usize, usize)>,
}

impl FirstRow {
    fn read(text: &mut Text, chosen: Option<Delimiter>) -> Result<Option<Self>, Failure> {
        let delimiters = chosen.map_or(DELIMITERS.to_vec(), |chosen| vec![chosen.byte]);
        while text.peek()?.is_some() {
            let line = text.line();
            let mut found: Vec<_> = delimiters.iter().map(|&byte| (byte, 0, 0)).collect();
            let (mut is_blank, mut is_quoted, mut may_open) = (true, false, true);
            while let Some(byte) = text.peek()? {
                text.advance();
                if byte == b'"' && (is_quoted || may_open) {
                    (is_quoted, may_open) = (!is_quoted, true);
                } else if !is_quoted && matches!(byte, b'\r' | b'\n') {
                    break;
                } else if !is_quoted && let Some(it) = found.iter_mut().find(|it| it.0 == byte) {
                    it.1 += 1;
                    it.2 += usize::from(text.peek()? == Some(b' '));
                    may_open = true;
                } else {
                    is_blank &= byte.is_ascii_whitespace();
                    may_open &= byte == b' ';
                }
            }
            if !is_blank {
                found.retain(|it| it.1 > 0);
                return Ok(Some(Self { line, found }));
            }
        }
        Ok(None)
    }

    /// The delimiter and the number of cells.
    fn delimiter(
        &self,
        chosen: Option<Delimiter>,
        options: &CsvOptions,
    ) -> Result<(Delimiter, usize), String> {
        let is_export = |it: &&(u8, usize, usize)| {
            it.0 == b',' && it.1 + 1 == FIELD_NAMES.len() && !options.has_columns()
        };
        let only = self.found.first().filter(|_| self.found.len() == 1);
        match (chosen, self.found.iter().find(is_export).or(only)) {
            (Some(chosen), found) => Ok((chosen, found.map_or(0, |it| it.1) + 1)),
            (None, Some(&(byte, count, spaced))) if spaced == count && options.no_header => {
                let byte = char::from(byte);
                Err(format!(
                    "a space follows each delimiter; pass --delimiter '{byte} ' to ignore such spaces, \
                     or --delimiter '{byte}' to keep them"
                ))
            }
            (None, Some(&(byte, count, _))) => {
                Ok((Delimiter { byte, is_spaced: false }, count + 1))
            }
            (None, None) if self.found.is_empty() => {
                Err("the first row has no comma, semicolon, tab or vertical bar; \
                 pass --skip-lines if it is a title, or else --delimiter"
                    .to_owned())
            }
            (None, None) => {
                let found: Vec<char> = self.found.iter().map(|it| char::from(it.0)).collect();
                Err(format!("the delimiter could be any of {found:?}; pass --delimiter"))
            }
        }
    }
}

impl Layout {
    /// Returns `None` if `line` is not a header with this delimiter.
    fn from_header(
        line: &[u8],
        byte: u8,
        options: &CsvOptions,
        notes: &mut Notes,
    ) -> Result<Option<Self>, String> {
        let Some(cells) = split(line, byte) else { return Ok(None) };
        let mut names: Vec<String> = cells.iter().map(column_name).collect();
        let columns = names.iter().rposition(|name| !name.is_empty()).map_or(0, |last| last + 1);
        names.truncate(columns);
        let Some(mapping) = options.by_header(&names)? else { return Ok(None) };
        for (index, name) in names.iter().enumerate() {
            if mapping.iter().all(|it| it.1 != index) {
                notes.ignore_field(name);
            }
        }
        let mut is_spaced = options.delimiter.is_some_and(|chosen| chosen.is_spaced);
        if !is_spaced
            && columns > 1
            && cells.iter().take(columns).skip(1).all(|it| it.starts_with(' '))
        {
            notes.add("ignored spaces after the delimiter, as in the header; quotes keep them");
            is_spaced = true;
        }
        let delimiter = Delimiter { byte, is_spaced };
        Ok(Some(Self { delimiter, mapping, columns, header: Some(names) }))
    }

    /// Reports the numbered `lines` above the header in line `header`. Fails if one of them may be a row.
    fn skip_title(
        &self,
        lines: &[(u64, String)],
        header: u64,
        sample: &[StringRecord],
        notes: &mut Notes,
    ) -> Result<(), String> {
        let names = self.header.as_deref().unwrap_or_default();
        let form =
            RowForm { names, mapping: &self.mapping, is_spaced: self.delimiter.is_spaced, sample };
        let mut odd_rows = 0;
        for (number, line) in lines {
            let cells = split(line.as_bytes(), self.delimiter.byte).unwrap_or_default();
            if !cells.iter().any(is_filled)
                || line.as_bytes().strip_prefix(b"sep=") == Some(&[self.delimiter.byte])
            {
                continue;
            }
            let kind = form.classify(line, &cells);
            odd_rows += usize::from(kind == LineKind::OddRow);
            if kind == LineKind::Row || odd_rows > 1 {
                return Err(format!(
                    "line {number}: {} looks like a row, but is above the header in line {header}; \
                     move the header to the top, or pass --skip-lines {} if it is a title",
                    quoted(line),
                    header - 1
                ));
            }
            if line.bytes().any(|byte| byte == self.delimiter.byte || DELIMITERS.contains(&byte)) {
                notes.skip("skipped lines above the header", line.as_bytes());
            } else {
                notes.add(format!("took line {number} as a title: {}", quoted(line)));
            }
        }
        Ok(())
    }

    /// Whether `cell` could be part of a repeated header, as in files that were concatenated.
    fn is_name(&self, cell: Option<&str>) -> bool {
        let Some(cell) = cell.map(|it| it.trim_start_matches('\u{feff}').trim()) else {
            return false;
        };
        let names = self.header.iter().flatten().map(String::as_str);
        names.chain(["key", "value"]).any(|name| cell.eq_ignore_ascii_case(name))
    }

    /// Reads a row. Returns `None` if it is blank.
    fn read_fields(&self, text: &mut Text, notes: &mut Notes) -> Result<Option<Fields>, Failure> {
        let mut fields = Fields { value: Some(String::new()), ..Fields::default() };
        let (line, mut cells, mut filled) = (text.line(), 0, 0);
        let has_line_end = read_row(text, self.delimiter, |cell, is_quoted| {
            // Spreadsheets quote the cells of such files, but databases do not.
            if is_quoted && self.delimiter.byte == b'\t' {
                notes.count("tab-separated cells whose enclosing quotes were removed, as in CSV");
            }
            for (name, _) in self.mapping.iter().filter(|it| it.1 == cells && !cell.is_empty()) {
                let unmarked = cell.strip_prefix(TEXT_MARK).filter(|_| name.ends_with("_base64"));
                if let Some(field) = fields.field(name) {
                    *field = Some(unmarked.unwrap_or(cell).to_owned());
                }
            }
            cells += 1;
            if !cell.trim().is_empty() {
                filled = cells;
            }
        })?;
        let (columns, delimiter) = (self.columns, char::from(self.delimiter.byte));
        let has_value = self.mapping.iter().any(|it| it.0.starts_with("value") && it.1 < cells);
        let quote_it = || format!("put double quotes around a cell that contains {delimiter:?}");
        let why = match filled {
            0 => {
                if has_value && let Some(key) = &fields.key {
                    notes.skip("skipped rows that hold only whitespace", key.as_bytes());
                }
                return Ok(None);
            }
            _ if !has_value => {
                format!("the row has no value; separate the cells with {delimiter:?}")
            }
            // An export writes all cells of every row.
            _ if !has_line_end && cells < columns && self.mapping.len() == FIELD_NAMES.len() => {
                format!("the file is truncated: its last row has {cells} of {columns} cells")
            }
            _ if filled <= columns => return Ok(Some(fields)),
            _ if self.header.is_some() => {
                format!("the row has {cells} cells, but the header has {columns}; {}", quote_it())
            }
            _ => format!(
                "the row has {cells} cells instead of {columns}; {}, \
                 or choose the columns with --key-column, --value-column and --ttl-column",
                quote_it()
            ),
        };
        Err(format!("line {line}: {why}").into())
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    CellStart,
    Unquoted,
    Quoted,
    AfterQuote,
}

/// Consumes a row and the first byte of its line end. Passes each cell to `each`, a huge one as [`oversized`],
/// and whether it was quoted. Returns whether the row has a line end.
fn read_row(
    text: &mut Text,
    delimiter: Delimiter,
    mut each: impl FnMut(&str, bool),
) -> Result<bool, Failure> {
    let (line, mut state, mut cell) = (text.line(), State::CellStart, Vec::new());
    let invalid =
        |why| Err(format!("line {line}: {why}; write a quote inside a quoted cell as \"\"").into());
    loop {
        let next = text.peek()?;
        if next.is_some() {
            text.advance();
        }
        state = match (state, next) {
            (State::Quoted, None) => return invalid("a quote is never closed"),
            (State::Quoted, Some(b'"')) => State::AfterQuote,
            (State::CellStart, Some(b'"')) => State::Quoted,
            (State::Quoted, Some(byte)) | (State::AfterQuote, Some(byte @ b'"')) => {
                cell.extend((cell.len() <= MAX_CELL_BYTES).then_some(byte));
                State::Quoted
            }
            (_, Some(byte)) if byte != delimiter.byte && !matches!(byte, b'\r' | b'\n') => {
                match state {
                    State::CellStart if byte == b' ' && delimiter.is_spaced => continue,
                    State::AfterQuote => return invalid("text follows a closing quote"),
                    _ => cell.extend((cell.len() <= MAX_CELL_BYTES).then_some(byte)),
                }
                State::Unquoted
            }
            _ => {
                let is_quoted = state == State::AfterQuote;
                match str::from_utf8(&cell) {
                    Ok(cell) if cell.len() <= MAX_CELL_BYTES => each(cell, is_quoted),
                    // The text is UTF-8, so only a cell that was cut off can be invalid.
                    _ => each(&oversized(), is_quoted),
                }
                if next != Some(delimiter.byte) {
                    return Ok(next.is_some());
                }
                cell.clear();
                State::CellStart
            }
        };
    }
}
