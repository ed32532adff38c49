//! The output of a command: an [`Answer`] made in full before any of it is written, JSON documents,
//! and a small printer of aligned columns.
//!
//! Data go to standard output, messages to standard error. There is no colour anywhere, so there
//! is nothing for `NO_COLOR` to turn off. A reader that closes the pipe early has seen enough and
//! is no error.

use std::fmt;
use std::io::{ErrorKind, Write};

use clap::ValueEnum;
use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;
use tabled::builder::Builder;
use tabled::settings::object::Columns;
use tabled::settings::{Alignment, Padding, Style};

use crate::errors::exit;

/// How answers are printed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// Aligned columns, for people
    Table,
    /// One JSON document on one line
    Json,
    /// One JSON document per line: lists are printed item by item
    Jsonl,
    /// Only the value, as in NAME=$(kvctl get user:1 -o value)
    Value,
}

/// Everything that a command has to say, and its exit code.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Answer {
    /// For standard output.
    pub out: Vec<u8>,
    /// For standard error.
    pub err: String,
    /// The exit code.
    pub code: u8,
}

impl Answer {
    /// Text for people on standard output.
    #[must_use]
    pub fn text(out: String) -> Self {
        Self { out: out.into_bytes(), ..Self::default() }
    }

    /// One thing.
    pub fn one<T: Serialize>(format: Format, view: &T, table: impl FnOnce(&T) -> String) -> Self {
        Self::text(match format {
            Format::Table | Format::Value => table(view),
            Format::Json | Format::Jsonl => json_line(view),
        })
    }

    /// A list of things.
    pub fn list<T: Serialize>(
        format: Format,
        views: &[T],
        table: impl FnOnce(&[T]) -> String,
    ) -> Self {
        Self::text(match format {
            Format::Table | Format::Value => table(views),
            Format::Json => json_line(views),
            Format::Jsonl => views.iter().map(json_line).collect(),
        })
    }

    /// Writes the answer and returns the exit code.
    #[must_use]
    pub fn deliver(self) -> u8 {
        let mut out = std::io::stdout().lock();
        let written = out.write_all(&self.out).and_then(|()| out.flush());
        let mut err = std::io::stderr().lock();
        // Where even standard error is gone, nobody is left to be told.
        let _ = err.write_all(self.err.as_bytes());
        match written {
            Ok(()) => self.code,
            Err(error) if error.kind() == ErrorKind::BrokenPipe => self.code,
            Err(error) => {
                let _ = writeln!(err, "error: the answer could not be written: {error}");
                // The command ran, but its caller cannot know how it went.
                exit::UNKNOWN
            }
        }
    }
}

/// `view` as one line of JSON with its line end.
///
/// # Panics
/// Never for views: they are made of strings, numbers, lists and objects with string keys, and
/// writing those to memory cannot fail.
pub fn json_line<T: Serialize + ?Sized>(view: &T) -> String {
    let mut line = serde_json::to_string(view).expect("a view is plain data");
    line.push('\n');
    line
}

/// Creates a progress line from an `indicatif` template. The line is drawn on stderr if that is a
/// terminal, and is cleared on drop.
///
/// # Panics
/// If `template` is invalid.
#[must_use]
pub fn progress_line(template: &str) -> ProgressBar {
    let style = ProgressStyle::with_template(template).expect("the template is valid");
    ProgressBar::no_length().with_style(style)
}

/// A column: its heading and the side on which its cells are aligned.
#[derive(Clone, Copy, Debug)]
pub struct Column {
    name: &'static str,
    alignment: Alignment,
}

/// A column of words.
#[must_use]
pub const fn words(name: &'static str) -> Column {
    Column { name, alignment: Alignment::left() }
}

/// A column of numbers.
#[must_use]
pub const fn numbers(name: &'static str) -> Column {
    Column { name, alignment: Alignment::right() }
}

/// A column, and what it shows of an item.
pub type Shown<T> = (Column, fn(&T) -> String);

/// Rows under headings, each column as wide as its widest cell.
#[derive(Clone, Debug)]
pub struct Table<const N: usize> {
    columns: [Column; N],
    rows: Vec<[String; N]>,
}

impl<const N: usize> Table<N> {
    /// A table without rows.
    #[must_use]
    pub fn new(columns: [Column; N]) -> Self {
        Self { columns, rows: Vec::new() }
    }

    /// A table with a row for each item; beside each column stands what it shows.
    pub fn of<T>(items: &[T], columns: [Shown<T>; N]) -> Self {
        let rows = items.iter().map(|item| columns.map(|(_, shown)| shown(item))).collect();
        Self { columns: columns.map(|(column, _)| column), rows }
    }

    /// Adds a row.
    pub fn row(&mut self, cells: [String; N]) {
        self.rows.push(cells);
    }
}

impl<const N: usize> fmt::Display for Table<N> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut builder = Builder::from_iter(&self.rows);
        builder.insert_record(0, self.columns.map(|column| column.name));
        let mut table = builder.build();
        table.with(Style::empty()).with(Padding::new(0, 2, 0, 0));
        for (index, column) in self.columns.iter().enumerate() {
            table.modify(Columns::one(index), column.alignment);
        }
        table.to_string().lines().try_for_each(|line| writeln!(f, "{}", line.trim_end()))
    }
}

/// Lines of a name and what belongs to it, aligned.
#[must_use]
pub fn pairs(lines: &[(&str, String)]) -> String {
    let width = lines.iter().map(|(name, _)| name.chars().count()).max().unwrap_or(0);
    lines.iter().map(|(name, text)| format!("{name:<width$}  {text}\n")).collect()
}

/// `-` for what is not known or not there.
#[must_use]
pub fn or_dash<T: fmt::Display>(value: Option<T>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

/// Items with commas between them, `-` for none.
pub fn commas<T: fmt::Display>(items: impl IntoIterator<Item = T>) -> String {
    let words: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    if words.is_empty() { "-".to_owned() } else { words.join(", ") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_as_wide_as_their_widest_cell() {
        let mut table = Table::new([words("zone"), numbers("bytes"), words("addr")]);
        table.row(["düsseldorf".to_owned(), "7".to_owned(), "a".to_owned()]);
        table.row([String::new(), "123456".to_owned(), "bb".to_owned()]);
        assert_eq!(
            table.to_string(),
            "zone         bytes  addr\n\
             düsseldorf       7  a\n\
             \x20           123456  bb\n"
        );
    }

    #[test]
    fn an_empty_table_still_has_headings() {
        assert_eq!(Table::new([numbers("id"), words("home")]).to_string(), "id  home\n");
    }

    #[test]
    fn pairs_align_what_belongs_to_the_names() {
        assert_eq!(
            pairs(&[("key", "a".to_owned()), ("routing key", "b".to_owned())]),
            "key          a\nrouting key  b\n"
        );
    }

    #[test]
    fn a_list_is_one_document_or_one_per_item() {
        let table = |items: &[u32]| format!("{} items\n", items.len());
        let printed = |format| Answer::list(format, &[1, 2], table).out;
        assert_eq!(printed(Format::Table), b"2 items\n");
        assert_eq!(printed(Format::Json), b"[1,2]\n");
        assert_eq!(printed(Format::Jsonl), b"1\n2\n");
    }

    #[test]
    fn nothing_is_a_dash() {
        assert_eq!(or_dash(None::<u32>), "-");
        assert_eq!(or_dash(Some(3)), "3");
        assert_eq!(commas(Vec::<u32>::new()), "-");
        assert_eq!(commas([1, 2]), "1, 2");
    }
}
