//! The keys and values of a run, and the state needed to validate reads.
//!
//! A value starts with the run id, the key's number and the write's sequence number (its *stamp*). The rest is random
//! bytes that the stamp determines. A read can therefore be validated on its own, and against the latest acknowledged
//! version and the set of rejected writes.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};

use annulus_client::KeyRange;
use annulus_runtime::Random;
use annulus_types::limits::VALUE_BYTES;
use bytes::{BufMut as _, Bytes, BytesMut};
use parking_lot::Mutex;

use crate::tags::Tags;
use crate::target::Found;

/// The minimum value size, which is the size of the header.
pub const MIN_VALUE_BYTES: usize = 20;
/// The maximum value size.
pub const MAX_VALUE_BYTES: usize = VALUE_BYTES;

/// The number of positions in the shared random buffer at which a value's padding can start.
const PADDING_OFFSETS: usize = 4_096;
/// The number of separately locked partitions of the key states.
const PARTITIONS: u64 = 64;

/// The acknowledged state of one key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyState {
    /// The latest acknowledged version, or 0 if there is none.
    version: u64,
    /// The sequence number of the write that produced `version`.
    stamp: u64,
    /// Whether a write to the key was sent.
    is_touched: bool,
}

impl KeyState {
    /// Whether a write to the key was acknowledged.
    pub(crate) fn exists(&self) -> bool {
        self.version > 0
    }
}

/// The reason why a read result is incorrect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Violation {
    /// The key is missing although a write was acknowledged.
    Lost,
    /// The value is corrupt, or this run did not write it to this key.
    Foreign,
    /// The value is older than one that was acknowledged before the read started.
    Stale,
    /// The version is the acknowledged one, but the value comes from another write.
    Mixed,
    /// The value comes from a write that was rejected as not applied.
    Rejected,
    /// A scan returned a key twice, out of order, or beyond its range or limit.
    Misplaced,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Lost => "missing although a write was acknowledged",
            Self::Foreign => "the value was never written to this key",
            Self::Stale => "older than an acknowledged version",
            Self::Mixed => "the value does not belong to the returned version",
            Self::Rejected => "the value comes from a write that was rejected as not applied",
            Self::Misplaced => "a scan returned a repeated, unordered or unexpected key",
        })
    }
}

/// Tracks keys that are inserted while others are read.
#[derive(Debug, Default)]
struct Inserts {
    next: u64,
    /// Inserts below `next` that are still in flight.
    pending: BTreeSet<u64>,
}

/// Generates the keys and values of a run, and validates reads against its writes.
#[derive(Debug)]
pub struct Space {
    prefix: String,
    tags: Tags,
    run: u32,
    text: Bytes,
    value_bytes: usize,
    stamps: AtomicU64,
    states: Vec<Mutex<Vec<KeyState>>>,
    inserts: Mutex<Inserts>,
    /// All keys below this number exist, except those whose insert failed.
    keys: AtomicU64,
    /// A bit set of the sequence numbers of rejected writes.
    rejected: Mutex<Vec<u64>>,
}

impl Space {
    /// Creates `keys` unwritten keys named `<prefix><number>`. Values have at least [`MIN_VALUE_BYTES`] bytes.
    #[must_use]
    pub fn new(prefix: &str, keys: u64, value_bytes: usize, random: &Random) -> Self {
        let value_bytes = value_bytes.clamp(MIN_VALUE_BYTES, MAX_VALUE_BYTES);
        let mut text = BytesMut::with_capacity(PADDING_OFFSETS + value_bytes);
        while text.len() < PADDING_OFFSETS + value_bytes {
            text.put_u64(random.u64());
        }
        Self {
            prefix: prefix.to_owned(),
            tags: Tags::default(),
            run: random.u64() as u32,
            text: text.freeze(),
            value_bytes,
            stamps: AtomicU64::new(1),
            states: (0..PARTITIONS).map(|_| Mutex::default()).collect(),
            inserts: Mutex::new(Inserts { next: keys, pending: BTreeSet::new() }),
            keys: AtomicU64::new(keys),
            rejected: Mutex::default(),
        }
    }

    /// Names the keys `<prefix><number>/{<tag>}`. Call it before any key is written.
    #[must_use]
    pub fn with_tags(self, tags: Tags) -> Self {
        Self { tags, ..self }
    }

    /// The key with this number.
    #[must_use]
    pub fn key(&self, number: u64) -> Bytes {
        match self.tags.of(number) {
            // A slash sorts before every digit, so tags do not change the order that scans expect.
            Some(tag) => Bytes::from(format!("{}{number}/{{{tag}}}", self.prefix)),
            None => Bytes::from(format!("{}{number}", self.prefix)),
        }
    }

    /// The inverse of [`Space::key`]. `None` if `key` is not one of this run's keys.
    pub(crate) fn number_of(&self, key: &[u8]) -> Option<u64> {
        let name = str::from_utf8(key).ok()?.strip_prefix(&self.prefix)?;
        let (digits, tag) = match name.split_once("/{") {
            Some((digits, rest)) => (digits, Some(rest.strip_suffix('}')?)),
            None => (name, None),
        };
        let number = digits.parse().ok()?;
        (tag == self.tags.of(number)).then_some(number)
    }

    /// The range that contains all keys.
    pub(crate) fn range(&self) -> KeyRange {
        KeyRange::prefix(self.prefix.clone())
    }

    /// The number of keys to choose from.
    #[must_use]
    pub fn keys(&self) -> u64 {
        self.keys.load(Ordering::Relaxed)
    }

    /// The size of every value.
    #[must_use]
    pub fn value_bytes(&self) -> usize {
        self.value_bytes
    }

    /// Adds unwritten keys until there are at least `keys`. Call it only between runs.
    pub fn grow(&self, keys: u64) {
        let mut inserts = self.inserts.lock();
        inserts.next = inserts.next.max(keys);
        self.keys.store(inserts.next, Ordering::Relaxed);
    }

    /// Allocates the number of a new key. The caller must call [`Space::inserted`] afterwards.
    pub(crate) fn insert(&self) -> u64 {
        let mut inserts = self.inserts.lock();
        let number = inserts.next;
        inserts.next += 1;
        inserts.pending.insert(number);
        number
    }

    /// Records that an insert has finished, successfully or not.
    pub(crate) fn inserted(&self, number: u64) {
        let mut inserts = self.inserts.lock();
        inserts.pending.remove(&number);
        let keys = inserts.pending.first().copied().unwrap_or(inserts.next);
        self.keys.store(keys, Ordering::Relaxed);
    }

    fn with_state<T>(&self, number: u64, with: impl FnOnce(&mut KeyState) -> T) -> T {
        let mut part = self.states[(number % PARTITIONS) as usize].lock();
        let index = (number / PARTITIONS) as usize;
        if part.len() <= index {
            part.resize(index + 1, KeyState::default());
        }
        with(&mut part[index])
    }

    /// Returns the acknowledged state of a key. Call it before sending a read.
    #[must_use]
    pub fn known(&self, number: u64) -> KeyState {
        self.with_state(number, |known| *known)
    }

    /// Returns the sequence number (stamp) and value for a new write.
    #[must_use]
    pub fn begin_write(&self, number: u64) -> (u64, Bytes) {
        self.with_state(number, |known| known.is_touched = true);
        let stamp = self.stamps.fetch_add(1, Ordering::Relaxed);
        let mut value = BytesMut::with_capacity(self.value_bytes);
        value.put_u32(self.run);
        value.put_u64(number);
        value.put_u64(stamp);
        value.put_slice(self.text_of(stamp));
        (stamp, value.freeze())
    }

    fn text_of(&self, stamp: u64) -> &[u8] {
        let from = stamp as usize % PADDING_OFFSETS;
        &self.text[from..from + self.value_bytes - MIN_VALUE_BYTES]
    }

    /// Records an acknowledged write.
    pub fn acknowledged(&self, number: u64, stamp: u64, version: Option<u64>) {
        // Without versions, writes cannot be ordered. Only record that the key exists.
        let version = version.unwrap_or(1);
        self.with_state(number, |known| {
            if version > known.version {
                (known.version, known.stamp) = (version, stamp);
            }
        });
    }

    /// Records a write that was rejected as not applied.
    pub fn rejected(&self, stamp: u64) {
        let mut rejected = self.rejected.lock();
        let index = (stamp / 64) as usize;
        if rejected.len() <= index {
            rejected.resize(index + 1, 0);
        }
        rejected[index] |= 1 << (stamp % 64);
    }

    fn is_rejected(&self, stamp: u64) -> bool {
        let rejected = self.rejected.lock();
        rejected.get((stamp / 64) as usize).is_some_and(|bits| bits & (1 << (stamp % 64)) != 0)
    }

    /// Validates a read result. `before` is the key's state when the read was sent.
    pub fn check(&self, number: u64, before: &KeyState, found: &Found) -> Result<(), Violation> {
        let Some(value) = &found.value else {
            return if before.exists() { Err(Violation::Lost) } else { Ok(()) };
        };
        let stamp = self.stamp_of(number, value).ok_or(Violation::Foreign)?;
        if self.is_rejected(stamp) {
            return Err(Violation::Rejected);
        }
        match found.version {
            Some(version) if version < before.version => Err(Violation::Stale),
            Some(version) if version == before.version && stamp != before.stamp => {
                Err(Violation::Mixed)
            }
            _ => Ok(()),
        }
    }

    /// The sequence number of the write that produced `value`, or `None` if this run never wrote it to this key.
    fn stamp_of(&self, number: u64, value: &[u8]) -> Option<u64> {
        let (head, text) = value.split_at_checked(MIN_VALUE_BYTES)?;
        let (run, head) = head.split_at(4);
        let (key, stamp) = head.split_at(8);
        let stamp = u64::from_be_bytes(stamp.try_into().ok()?);
        let is_ours = *run == self.run.to_be_bytes()
            && *key == number.to_be_bytes()
            && stamp < self.stamps.load(Ordering::Relaxed)
            && text == self.text_of(stamp);
        is_ours.then_some(stamp)
    }

    /// The numbers of all keys for which a write was sent.
    #[must_use]
    pub fn touched(&self) -> Vec<u64> {
        let mut touched = Vec::new();
        for (part, known) in self.states.iter().enumerate() {
            for (index, known) in known.lock().iter().enumerate() {
                if known.is_touched {
                    touched.push(index as u64 * PARTITIONS + part as u64);
                }
            }
        }
        touched
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn space() -> Space {
        Space::new("run:", 10, 100, &Random::seeded(5))
    }

    fn found(value: &Bytes, version: u64) -> Found {
        Found { value: Some(value.clone()), version: Some(version) }
    }

    #[test]
    fn check_accepts_valid_reads_and_classifies_violations() {
        let space = space();
        let (first, old) = space.begin_write(3);
        let (second, new) = space.begin_write(3);
        let before = space.known(3);
        assert_eq!((old.len(), before.version), (100, 0));
        assert_eq!(
            space.check(3, &before, &Found::default()),
            Ok(()),
            "no write is acknowledged yet"
        );
        space.acknowledged(3, second, Some(9));
        space.acknowledged(3, first, Some(8));
        let known = space.known(3);
        for (answer, verdict) in [
            (found(&new, 9), Ok(())),
            (found(&old, 10), Ok(())),
            (found(&old, 8), Err(Violation::Stale)),
            (found(&old, 9), Err(Violation::Mixed)),
            (Found::default(), Err(Violation::Lost)),
            (found(&new.slice(..99), 9), Err(Violation::Foreign)),
            (found(&Bytes::from_static(b"x"), 9), Err(Violation::Foreign)),
        ] {
            assert_eq!(space.check(3, &known, &answer), verdict, "{answer:?}");
        }
        assert_eq!(space.check(4, &space.known(4), &found(&new, 9)), Err(Violation::Foreign));
        assert_eq!(
            space.check(3, &before, &found(&old, 8)),
            Ok(()),
            "the read started before the acknowledgement"
        );
        let other = Space::new("run:", 10, 100, &Random::seeded(6));
        assert_eq!(other.check(3, &before, &found(&new, 9)), Err(Violation::Foreign));
        assert_eq!(space.touched(), [3]);
    }

    #[test]
    fn reading_a_rejected_write_is_a_violation() {
        let space = space();
        let (stamp, value) = space.begin_write(70);
        let before = space.known(70);
        assert_eq!(space.check(70, &before, &found(&value, 1)), Ok(()));
        space.rejected(stamp);
        assert_eq!(space.check(70, &before, &found(&value, 1)), Err(Violation::Rejected));
    }

    #[test]
    fn store_without_versions_is_checked_by_value_only() {
        let space = space();
        let (stamp, value) = space.begin_write(1);
        space.acknowledged(1, stamp, None);
        let (_, newer) = space.begin_write(1);
        let known = space.known(1);
        for value in [value, newer] {
            let answer = Found { value: Some(value), version: None };
            assert_eq!(space.check(1, &known, &answer), Ok(()));
        }
        assert_eq!(space.check(1, &known, &Found::default()), Err(Violation::Lost));
    }

    #[test]
    fn inserted_key_can_be_chosen_only_after_earlier_inserts_finish() {
        let space = space();
        let (first, second) = (space.insert(), space.insert());
        assert_eq!((first, second, space.keys()), (10, 11, 10));
        space.inserted(second);
        assert_eq!(space.keys(), 10);
        space.inserted(first);
        assert_eq!(space.keys(), 12);
    }
}
