//! Tells comments and titles above the header of a CSV file from rows, which sorting or concatenation can put there.
//!
//! A line that has both a key and a value is a row, unless its form shows otherwise. A comment marker alone does not,
//! because keys such as `#fff` and `--verbose` start with one. Signs such as spacing count only if the rows below the
//! header lack them.

use csv::StringRecord;

use super::columns::{Mapping, column_name};
use crate::record::{Fields, TEXT_MARK};

const COMMENT_MARKERS: [&str; 9] = ["#", "//", "--", ";", "%", "!", "/*", "*", "<!--"];
const MIN_SENTENCE_WORDS: usize = 4;

/// The kind of a line above the header.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum LineKind {
    Title,
    /// It differs from a row only slightly, like `Prices, May`. One such line is a title, but several are rows.
    OddRow,
    Row,
}

/// The form of the rows, according to their header.
pub struct RowForm<'a> {
    pub names: &'a [String],
    pub mapping: &'a Mapping,
    /// A space follows each delimiter.
    pub is_spaced: bool,
    /// The first lines below the header.
    pub sample: &'a [StringRecord],
}

impl RowForm<'_> {
    pub fn classify(&self, line: &str, cells: &StringRecord) -> LineKind {
        let first = cells.get(0).unwrap_or_default().trim();
        let is_prose = self.stands_out(cells, |cells| self.has_prose_spacing(cells));
        let is_sentence = is_prose
            && first.contains(' ')
            && line.split_whitespace().count() >= MIN_SENTENCE_WORDS;
        let is_rule = first.len() > 2 && cells.as_slice().chars().all(|c| "-=_* ".contains(c));
        let is_title = !self.has_key_and_value(cells)
            || self.is_comment(line, first, is_prose)
            || is_sentence
            || is_rule
            || self.stands_out(cells, has_label)
            || self.stands_out(cells, |cells| self.lacks_columns(cells));
        if is_title {
            LineKind::Title
        } else if self.has_prose_spacing(cells) || !self.is_valid(cells) {
            LineKind::OddRow
        } else {
            LineKind::Row
        }
    }

    /// Whether `cells` have a sign that the sampled rows lack. An empty sample proves nothing.
    fn stands_out(&self, cells: &StringRecord, has_sign: impl Fn(&StringRecord) -> bool) -> bool {
        let mut rows = self.sample.iter().filter(|row| self.has_key_and_value(row)).peekable();
        has_sign(cells) && rows.peek().is_some() && !rows.any(has_sign)
    }

    fn has_key_and_value(&self, cells: &StringRecord) -> bool {
        let has = |field: &str| {
            let mut columns = self.mapping.iter().filter(|(name, _)| name.starts_with(field));
            columns.any(|(_, index)| cells.get(*index).is_some_and(is_filled))
        };
        has("key") && has("value")
    }

    fn has_prose_spacing(&self, cells: &StringRecord) -> bool {
        !self.is_spaced && cells.iter().skip(1).all(|cell| cell.is_empty() || cell.starts_with(' '))
    }

    /// Only the columns that the import ignores count, because rows often omit optional fields such as the TTL.
    fn lacks_columns(&self, cells: &StringRecord) -> bool {
        (cells.len()..self.names.len())
            .any(|column| self.mapping.iter().all(|(_, index)| *index != column))
    }

    fn is_comment(&self, line: &str, first_cell: &str, is_prose: bool) -> bool {
        // A spreadsheet may have quoted the first cell.
        let line = line.trim_start().trim_start_matches('"');
        let Some(marker) = COMMENT_MARKERS.iter().find(|marker| first_cell.starts_with(**marker))
        else {
            return false;
        };
        let is_marker = |c: char| marker.contains(c);
        let text = first_cell.trim_start_matches(is_marker);
        let is_phrase = matches!(*marker, "#" | "//")
            && text.starts_with(char::is_alphabetic)
            && text.contains(' ');
        let is_property = *marker == "#" && text.contains('=');
        let is_header = self.names.contains(&column_name(text));
        let is_set_apart =
            line.trim_start_matches(is_marker).starts_with(' ') || line.starts_with("#\t");
        is_set_apart || line.starts_with("##") || is_prose || is_phrase || is_property || is_header
    }

    /// Whether the cells could be imported if they stood below the header.
    fn is_valid(&self, cells: &StringRecord) -> bool {
        let mut fields = Fields::default();
        for (name, index) in self.mapping {
            if let Some(cell) = cells.get(*index).filter(|cell| !cell.is_empty())
                && let Some(field) = fields.field(name)
            {
                *field = Some(cell.trim_start_matches(TEXT_MARK).to_owned());
            }
        }
        !cells.iter().skip(self.names.len()).any(is_filled) && fields.into_record().is_ok()
    }
}

fn has_label(cells: &StringRecord) -> bool {
    cells.get(0).is_some_and(|cell| cell.trim_end().ends_with(':'))
}

pub fn is_filled(cell: &str) -> bool {
    !cell.trim().is_empty()
}
