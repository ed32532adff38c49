//! Formats the parts of findings.

use std::fmt::Display;

use annulus_text::units::counted;
use annulus_types::GroupId;

pub fn commas<T: Display>(items: impl IntoIterator<Item = T>) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(", ")
}

/// Formats items as "1", "1 and 2" or "1, 2 and 3".
pub fn join_with_and<T: Display>(items: &[T]) -> String {
    match items {
        [others @ .., last] if !others.is_empty() => format!("{} and {last}", commas(others)),
        _ => commas(items),
    }
}

/// Quotes a word of a suggested command, if necessary.
pub fn shell_quote(word: &str) -> String {
    if word.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte)) {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}

pub fn millis(us: u64) -> String {
    if us < 10_000 {
        format!("{}.{} ms", us / 1_000, us / 100 % 10)
    } else {
        format!("{} ms", us / 1_000)
    }
}

/// Formats an age as "12 s", "5 min" or "3 h".
pub fn age_text(age_ms: u64) -> String {
    match age_ms / 1_000 {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ ..7_200 => format!("{} min", seconds / 60),
        seconds => format!("{} h", seconds / 3_600),
    }
}

/// Formats ids as "node 1" or "nodes 1, 2".
pub fn name_nodes(ids: &[u32]) -> String {
    format!("{} {}", if ids.len() == 1 { "node" } else { "nodes" }, commas(ids))
}

/// Formats ids as "1 group", "the manager" or "2 groups and the manager".
pub fn name_groups(ids: &[u64]) -> String {
    let data = ids.iter().filter(|id| **id != GroupId::MANAGER.0).count() as u64;
    match (data, ids.contains(&GroupId::MANAGER.0)) {
        (0, true) => "the manager".to_owned(),
        (_, true) => format!("{} and the manager", counted(data, "group")),
        (_, false) => counted(data, "group"),
    }
}
