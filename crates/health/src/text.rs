//! Formats the parts of findings.

use std::fmt::Display;

pub fn commas<T: Display>(items: impl IntoIterator<Item = T>) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(", ")
}

/// Formats ids as "node 1" or "nodes 1, 2".
pub fn name_nodes(ids: &[u32]) -> String {
    format!("{} {}", if ids.len() == 1 { "node" } else { "nodes" }, commas(ids))
}
