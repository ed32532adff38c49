//! Decides which column of a CSV file holds which field: by the options, the header, or else the position.

use std::num::NonZeroUsize;

use crate::record::{FIELD_NAMES, Notes, quoted};

/// The layout of a CSV file. By default, the header names the columns `key`, `value` and optionally `ttl`.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct CsvOptions {
    pub key_column: Option<Column>,
    pub value_column: Option<Column>,
    pub ttl_column: Option<Column>,
    /// The first row is data.
    pub no_header: bool,
    /// Detected by default.
    pub delimiter: Option<Delimiter>,
    /// The number of lines at the start that are neither the header nor data.
    pub skip_lines: u64,
}

/// A column of a CSV file, from [`parse_column`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Column {
    /// The argument in the form of [`column_name`].
    name: String,
    /// The position from 0, if the argument is a number.
    index: Option<usize>,
}

/// The character between cells, from [`parse_delimiter`].
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Delimiter {
    pub(crate) byte: u8,
    /// Spaces after it are not part of the cell.
    pub(crate) is_spaced: bool,
}

/// Parses a name, or a number from 1.
pub fn parse_column(text: &str) -> Result<Column, String> {
    let name = column_name(text);
    if name.is_empty() {
        return Err("expected a name, or a number from 1".to_owned());
    }
    Ok(Column { index: name.parse::<NonZeroUsize>().ok().map(|it| it.get() - 1), name })
}

/// Parses `tab` or one ASCII character. A space after the character makes the reader skip such spaces.
pub fn parse_delimiter(text: &str) -> Result<Delimiter, String> {
    match text.as_bytes() {
        b"tab" | b"\\t" => Ok(Delimiter { byte: b'\t', is_spaced: false }),
        &[byte] | &[byte, b' '] if !matches!(byte, b'"' | b'\r' | b'\n') => {
            Ok(Delimiter { byte, is_spaced: text.len() == 2 })
        }
        _ => Err("expected one ASCII character other than a quote, or `tab`".to_owned()),
    }
}

/// The form in which names are compared.
pub fn column_name(cell: &str) -> String {
    cell.trim().trim_matches('"').to_lowercase()
}

/// The fields of a record, each with the position of its column.
pub type Mapping = Vec<(&'static str, usize)>;

impl CsvOptions {
    fn choices(&self) -> [(&'static str, Option<&Column>); 3] {
        [
            ("key", self.key_column.as_ref()),
            ("value", self.value_column.as_ref()),
            ("ttl", self.ttl_column.as_ref()),
        ]
    }

    pub(crate) fn has_columns(&self) -> bool {
        self.choices().iter().any(|(_, column)| column.is_some())
    }

    pub(crate) fn is_used(&self) -> bool {
        self.has_columns() || self.no_header || self.delimiter.is_some() || self.skip_lines > 0
    }

    /// Whether no name identifies the header, so that it can only be the first row.
    pub(crate) fn is_positional(&self) -> bool {
        let is_number = |column: &Column| column.index.is_some();
        self.no_header
            || ([&self.key_column, &self.value_column].iter().all(|it| it.iter().any(is_number))
                && self.ttl_column.iter().all(is_number))
    }

    /// The columns that a header must have, for a message.
    pub(crate) fn required(&self) -> String {
        let names = self.choices().into_iter().filter_map(|(field, column)| match column {
            Some(column) if column.index.is_some() => Some(column.name.clone()),
            Some(column) => Some(quoted(&column.name)),
            None => (field != "ttl").then(|| field.to_owned()),
        });
        names.collect::<Vec<_>>().join(" and ")
    }

    /// Finds the columns in a header. Returns `None` if one is missing.
    pub(crate) fn by_header(&self, names: &[String]) -> Result<Option<Mapping>, String> {
        let (mut mapping, mut problem) = (Mapping::new(), None);
        let find = |name: &str| names.iter().position(|it| it == name);
        for (field, column) in self.choices() {
            let name = column.map_or(field, |column| &column.name);
            let numbered = column.and_then(|it| it.index).filter(|index| *index < names.len());
            if numbered.zip(find(name)).is_some_and(|(numbered, named)| numbered != named) {
                problem = Some(format!(
                    "--{field}-column {name} is both a name and a number in this header; \
                     give the name of the one column, or the number of the other"
                ));
            }
            let name = numbered.map_or(name, |index| &names[index]);
            // An export spreads keys and values over two columns each, which belong together.
            let stem = name.strip_suffix("_base64").unwrap_or(name);
            let columns = match (field, stem) {
                ("key" | "value", "key" | "value") => {
                    let binary = if field == "key" { "key_base64" } else { "value_base64" };
                    vec![(field, find(stem)), (binary, find(&format!("{stem}_base64")))]
                }
                _ => vec![(field, numbered.or_else(|| find(name)))],
            };
            let columns = columns.into_iter().filter_map(|(field, index)| Some((field, index?)));
            let count = mapping.len();
            for (field, index) in columns {
                let numbered = numbered.filter(|numbered| names[*numbered] == names[index]);
                if numbered.is_none() && names[index + 1..].contains(&names[index]) {
                    let name = names[index].escape_debug();
                    problem = Some(format!("the header has two columns named {name}; remove one"));
                }
                mapping.push((field, numbered.unwrap_or(index)));
            }
            if mapping.len() == count && (field != "ttl" || column.is_some()) {
                return Ok(None);
            }
        }
        problem.map_or_else(|| self.without_overlap(mapping).map(Some), Err)
    }

    /// Assigns the columns of a file without a header, whose first row has `cells` cells.
    pub(crate) fn by_position(&self, cells: usize, notes: &mut Notes) -> Result<Mapping, String> {
        if !self.has_columns() && cells == FIELD_NAMES.len() {
            notes.add(format!("read the columns as in an export: {}", FIELD_NAMES.join(", ")));
            return Ok(FIELD_NAMES.into_iter().zip(0..).collect());
        }
        let mut mapping = Mapping::new();
        for ((field, column), default) in self.choices().into_iter().zip([Some(0), Some(1), None]) {
            let index = column.map_or(default, |column| column.index);
            if column.is_some() && index.is_none() {
                return Err(format!("with --no-header, --{field}-column needs a number from 1"));
            }
            mapping.extend(index.map(|index| (field, index)));
        }
        self.without_overlap(mapping)
    }

    /// A column holds two fields only if the user chose it for both.
    fn without_overlap(&self, mut mapping: Mapping) -> Result<Mapping, String> {
        for (field, _) in self.choices().into_iter().filter(|(_, column)| column.is_none()) {
            let index = mapping.iter().find(|it| it.0 == field).map(|it| it.1);
            if !mapping.iter().any(|it| it.0 != field && Some(it.1) == index) {
                continue;
            }
            if field != "ttl" {
                return Err(format!("the default {field} column is taken; pass --{field}-column"));
            }
            mapping.retain(|it| it.0 != field);
        }
        Ok(mapping)
    }
}
