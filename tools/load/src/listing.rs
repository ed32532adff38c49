//! Runs and validates short scans.
//!
//! Keys have an unpadded number, so a scan returns them in the order of their digits: 1, 10, 100, 11. The keys that a
//! scan must return are determined before it is sent. Keys that are inserted meanwhile may appear between them.

use std::collections::BTreeMap;
use std::iter::successors;

use bytes::Bytes;

use crate::space::{KeyState, Space, Violation};
use crate::target::{Failure, Found, Target};

/// Scans up to `limit` keys from the key `first`. The inner error holds the number of an incorrect key.
pub(crate) async fn list<T: Target>(
    target: &T,
    space: &Space,
    first: u64,
    limit: u64,
) -> Result<Result<(), (u64, Violation)>, Failure> {
    let keys = space.keys();
    let numbers = successors(Some(first), |number| next_in_key_order(*number, keys));
    let states = numbers.map(|number| (number, space.known(number)));
    let expected = states.filter(|(_, state)| state.exists()).take(limit as usize).collect();
    let entries = target.scan(space.range().from(space.key(first)), limit).await?;
    Ok(check(space, first, limit, expected, &entries))
}

/// The number below `keys` whose digits sort directly after those of `number`.
fn next_in_key_order(number: u64, keys: u64) -> Option<u64> {
    if number != 0 && number * 10 < keys {
        return Some(number * 10);
    }
    let mut ancestors = successors(Some(number), |number| (*number >= 10).then_some(number / 10));
    ancestors.find(|number| number % 10 != 9 && number + 1 < keys).map(|number| number + 1)
}

fn check(
    space: &Space,
    first: u64,
    limit: u64,
    mut expected: BTreeMap<u64, KeyState>,
    entries: &[(Bytes, Found)],
) -> Result<(), (u64, Violation)> {
    let (start, mut last) = (space.key(first), None);
    for ((key, found), position) in entries.iter().zip(0..) {
        let number = space.number_of(key).ok_or((first, Violation::Misplaced))?;
        if *key < start || last >= Some(key) || position >= limit {
            return Err((number, Violation::Misplaced));
        }
        let before = expected.remove(&number).unwrap_or_default();
        space.check(number, &before, found).map_err(|violation| (number, violation))?;
        last = Some(key);
    }
    // In a full result, new keys may have pushed the last expected ones beyond the limit.
    let is_full = entries.len() as u64 == limit;
    let lost = expected.into_keys().find(|number| !is_full || Some(&space.key(*number)) < last);
    lost.map_or(Ok(()), |number| Err((number, Violation::Lost)))
}

#[cfg(test)]
mod tests {
    use annulus_runtime::Random;

    use super::*;

    #[test]
    fn numbers_are_visited_in_the_order_of_their_digits() {
        for keys in 1..=210 {
            let mut sorted: Vec<u64> = (0..keys).collect();
            sorted.sort_by_key(u64::to_string);
            let visited = successors(Some(0), |number| next_in_key_order(*number, keys));
            assert_eq!(visited.collect::<Vec<_>>(), sorted);
        }
    }

    #[test]
    fn scan_must_return_the_expected_keys_in_order_and_may_return_new_ones() {
        let space = Space::new("k", 5, 20, &Random::seeded(1));
        let entry = |number: &u64| {
            let value = Some(space.begin_write(*number).1);
            (space.key(*number), Found { value, version: None })
        };
        for (numbers, verdict) in [
            (&[1, 2, 3][..], Ok(())),
            (&[1, 10, 2], Ok(())),
            (&[1, 3, 4], Err((2, Violation::Lost))),
            (&[1, 2], Err((3, Violation::Lost))),
            (&[1, 2, 2], Err((2, Violation::Misplaced))),
            (&[2, 1, 3], Err((1, Violation::Misplaced))),
            (&[0, 1, 2], Err((0, Violation::Misplaced))),
            (&[1, 2, 3, 4], Err((4, Violation::Misplaced))),
        ] {
            let expected = (1..=3).map(|number| (number, space.known(number))).collect();
            let entries: Vec<_> = numbers.iter().map(entry).collect();
            assert_eq!(check(&space, 1, 3, expected, &entries), verdict, "{numbers:?}");
        }
        let swapped = [(space.key(1), entry(&2).1)];
        assert_eq!(check(&space, 1, 1, BTreeMap::new(), &swapped), Err((1, Violation::Foreign)));
    }
}
