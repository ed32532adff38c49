//! Counts the records that repeat a key, because only one of them can be stored.
//!
//! It remembers hashes of a limited number of keys, so that memory stays bounded. A note says when that limit is hit.

use std::collections::HashSet;

use xxhash_rust::xxh3::xxh3_64;

use crate::record::{Notes, quoted};

/// Their hashes take 18 MiB.
const MAX_KEYS: usize = 1_000_000;

#[derive(Default)]
pub struct Repeats {
    seen: HashSet<u64>,
    is_partial: bool,
    count: u64,
    /// The first repeated key, quoted.
    example: Option<String>,
}

impl Repeats {
    pub fn observe(&mut self, key: &[u8]) {
        let hash = xxh3_64(key);
        if self.seen.contains(&hash) {
            self.count += 1;
            self.example.get_or_insert_with(|| quoted(&String::from_utf8_lossy(key)));
        } else if self.seen.len() < MAX_KEYS {
            self.seen.insert(hash);
        } else {
            self.is_partial = true;
        }
    }

    pub fn report(self, first_wins: bool, notes: &mut Notes) {
        let (count, winner) = (self.count, if first_wins { "first" } else { "last" });
        if let Some(key) = self.example {
            notes.add(format!(
                "records that repeat a key, such as {key}: {count}; the {winner} record wins"
            ));
        }
        if self.is_partial {
            notes.add(format!("only the first {MAX_KEYS} keys were checked for repeats"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn import_counts_repeated_keys_and_says_when_it_stops_looking() {
        let (mut repeats, mut notes) = (Repeats::default(), Notes::default());
        for key in [b"a", b"b", b"a"] {
            repeats.observe(key);
        }
        repeats.seen.extend(2..MAX_KEYS as u64);
        for key in [b"c", b"c", b"b"] {
            repeats.observe(key);
        }
        repeats.report(false, &mut notes);
        let expected = [
            "only the first 1000000 keys were checked for repeats",
            "records that repeat a key, such as \"a\": 2; the last record wins",
        ];
        assert_eq!(notes.lines(), expected);
    }
}
