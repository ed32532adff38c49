//! Aligned tables and name-value lists, and the formatting of their cells.

use std::fmt;

use tabled::builder::Builder;
use tabled::settings::object::Columns;
use tabled::settings::{Alignment, Padding, Style};

/// A column's header and alignment.
#[derive(Clone, Copy, Debug)]
pub struct Column {
    name: &'static str,
    alignment: Alignment,
}

/// A left-aligned text column.
#[must_use]
pub const fn words(name: &'static str) -> Column {
    Column { name, alignment: Alignment::left() }
}

/// A right-aligned numeric column.
#[must_use]
pub const fn numbers(name: &'static str) -> Column {
    Column { name, alignment: Alignment::right() }
}

/// A column and the function that renders its cell for an item.
pub type ColumnSpec<T> = (Column, fn(&T) -> String);

/// A table with headers. Each column is as wide as its widest cell.
#[derive(Clone, Debug)]
pub struct Table<const N: usize> {
    columns: [Column; N],
    rows: Vec<[String; N]>,
}

impl<const N: usize> Table<N> {
    #[must_use]
    pub fn new(columns: [Column; N]) -> Self {
        Self { columns, rows: Vec::new() }
    }

    /// Creates a table with one row per item.
    pub fn of<T>(items: &[T], columns: [ColumnSpec<T>; N]) -> Self {
        let rows = items.iter().map(|item| columns.map(|(_, shown)| shown(item))).collect();
        Self { columns: columns.map(|(column, _)| column), rows }
    }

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

/// Formats aligned name-value lines.
#[must_use]
pub fn pairs(lines: &[(&str, String)]) -> String {
    let width = lines.iter().map(|(name, _)| name.chars().count()).max().unwrap_or(0);
    lines.iter().map(|(name, text)| format!("{name:<width$}  {text}\n")).collect()
}

/// Formats `value`, or `-` for `None`.
#[must_use]
pub fn or_dash<T: fmt::Display>(value: Option<T>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

/// Joins items with commas, or returns `-` if there are none.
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
    fn empty_table_still_has_headers() {
        assert_eq!(Table::new([numbers("id"), words("home")]).to_string(), "id  home\n");
    }

    #[test]
    fn name_value_pairs_are_printed_with_aligned_values() {
        assert_eq!(
            pairs(&[("key", "a".to_owned()), ("routing key", "b".to_owned())]),
            "key          a\nrouting key  b\n"
        );
    }

    #[test]
    fn missing_values_print_as_a_dash() {
        assert_eq!(or_dash(None::<u32>), "-");
        assert_eq!(or_dash(Some(3)), "3");
        assert_eq!(commas(Vec::<u32>::new()), "-");
        assert_eq!(commas([1, 2]), "1, 2");
    }
}
