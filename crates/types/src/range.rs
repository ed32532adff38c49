//! Ranges of keys in byte order.

use bytes::Bytes;

use crate::error::Error;
use crate::limits::KEY_BYTES;
use crate::token::{Token, routing_key, token_of};

/// A bound may be one byte longer than a key, so that it can lie directly after any key.
const MAX_BOUND_BYTES: usize = KEY_BYTES + 1;
/// Sorts after every key and every valid bound.
const UNBOUNDED: Bytes = Bytes::from_static(&[0xff; MAX_BOUND_BYTES + 1]);

/// A set of keys with a common prefix and optional bounds. Keys are compared byte by byte.
///
/// ```
/// use annulus_types::KeyRange;
///
/// let march = KeyRange::prefix("log/").from("log/03").to("log/04");
/// assert!(march.contains(b"log/03-17") && !march.contains(b"log/04"));
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyRange {
    prefix: Bytes,
    start: Bytes,
    end: Bytes,
}

impl KeyRange {
    /// All keys.
    #[must_use]
    pub fn all() -> Self {
        Self::prefix(Bytes::new())
    }

    /// The keys that start with `prefix`.
    #[must_use]
    pub fn prefix(prefix: impl Into<Bytes>) -> Self {
        let prefix = prefix.into();
        Self { start: prefix.clone(), end: end_of(&prefix, true), prefix }
    }

    /// Excludes the keys before `start`.
    #[must_use]
    pub fn from(self, start: impl Into<Bytes>) -> Self {
        Self { start: self.start.max(start.into()), ..self }
    }

    /// Excludes `end` and the keys after it.
    #[must_use]
    pub fn to(self, end: impl Into<Bytes>) -> Self {
        Self { end: self.end.min(end.into()), ..self }
    }

    /// The prefix that the range was created with.
    #[must_use]
    pub fn key_prefix(&self) -> &Bytes {
        &self.prefix
    }

    /// The inclusive lower bound.
    #[must_use]
    pub fn start(&self) -> &Bytes {
        &self.start
    }

    /// The exclusive upper bound, if there is one.
    #[must_use]
    pub fn end(&self) -> Option<&Bytes> {
        (self.end != UNBOUNDED).then_some(&self.end)
    }

    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        *self.start <= *key && *key < *self.end
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.start >= self.end
    }

    #[must_use]
    pub fn is_all(&self) -> bool {
        self.start.is_empty() && self.end().is_none()
    }

    /// The token of every key in the range, if they all start with the same complete `{tag}`.
    #[must_use]
    pub fn token(&self) -> Option<Token> {
        let shared = self.start.iter().zip(&self.end).take_while(|(a, b)| a == b).count();
        let mut prefixes = [&self.prefix[..], &self.start[..shared]].into_iter();
        prefixes.find(|prefix| routing_key(prefix).len() < prefix.len()).map(token_of)
    }

    /// Rejects a prefix or bound that is longer than any key.
    pub fn check(&self) -> Result<(), Error> {
        let end = self.end().map_or(0, Bytes::len);
        let lengths = [
            ("prefix", self.prefix.len(), KEY_BYTES),
            ("from", self.start.len(), MAX_BOUND_BYTES),
            ("to", end, MAX_BOUND_BYTES),
        ];
        match lengths.into_iter().find(|(_, length, max)| length > max) {
            Some((field, length, max)) => {
                Err(Error::bad_request(field, format!("must be at most {max} bytes, got {length}")))
            }
            None => Ok(()),
        }
    }

    /// The rest of the range for a scan that has passed `key`, or all keys that start with it if `is_prefix`.
    #[doc(hidden)]
    #[must_use]
    pub fn after(self, key: &Bytes, is_prefix: bool, reverse: bool) -> Self {
        if reverse { self.to(key.clone()) } else { self.from(end_of(key, is_prefix)) }
    }

    /// Like [`Self::after`], for a scan that has stopped just before `key`.
    #[doc(hidden)]
    #[must_use]
    pub fn starting_at(self, key: &Bytes, is_prefix: bool, reverse: bool) -> Self {
        if reverse { self.to(end_of(key, is_prefix)) } else { self.from(key.clone()) }
    }
}

/// The lowest bound above `key`, or above all keys that start with it if `is_prefix`.
fn end_of(key: &[u8], is_prefix: bool) -> Bytes {
    if !is_prefix {
        return [key, &[0]].concat().into();
    }
    match key.iter().rposition(|byte| *byte != 0xff) {
        Some(last) => [&key[..last], &[key[last] + 1]].concat().into(),
        None => UNBOUNDED,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_range_contains_exactly_the_keys_with_that_prefix() {
        let bytes = [0, 1, 0xfe, 0xff];
        let mut keys = vec![vec![]];
        for index in 0..21 {
            keys.extend(bytes.map(|byte| [&keys[index][..], &[byte]].concat()));
        }
        for prefix in &keys {
            let range = KeyRange::prefix(prefix.clone());
            for key in keys.iter().chain([&vec![0xff; KEY_BYTES]]) {
                assert_eq!(range.contains(key), key.starts_with(prefix), "{prefix:?} {key:?}");
            }
        }
    }

    #[test]
    fn range_has_a_token_only_if_all_its_keys_share_a_complete_tag() {
        let (all, prefix) = (KeyRange::all, KeyRange::prefix);
        for range in [prefix("{a}"), prefix("x{a}/{b"), all().from("{a}1").to("{a}7")] {
            assert_eq!(range.token(), Some(token_of(b"a")), "{range:?}");
        }
        for range in [prefix("{a"), prefix("{}{a}"), all().from("{a}"), all().from("{a}").to("{b}")]
        {
            assert_eq!(range.token(), None, "{range:?}");
        }
    }

    #[test]
    fn empty_upper_bound_matches_no_key() {
        assert!(KeyRange::all().to("").is_empty() && KeyRange::all().from("").is_all());
    }
}
