//! The undo log that keeps a view of a sled engine unchanged (E2).
//!
//! It stores the old values of keys changed since the view was taken: in memory up to a limit, then in a separate tree
//! under the view's number. Only the first saved value of a key is kept. The engine provides the synchronisation: it
//! calls `save` under its write lock and the read methods under its read lock.
//!
//! If `save` fails, saved values remain readable and the batch is not applied. Spilled values that cannot be removed
//! when the view is dropped are cleared on the next open.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use ::sled::{IVec, Result, Tree};
use bytes::Bytes;
use parking_lot::RwLock;

use super::owned;
use crate::Row;
use crate::common::directed;

/// Memory overhead per row: two `Bytes` handles and the map entry, rounded up.
const ROW_BYTES: usize = 96;

/// The first byte of a value spilled to disk says whether the key existed.
const ABSENT: u8 = 0;
const PRESENT: u8 = 1;

/// The memory budget for all undo logs together. It is shared because a group's snapshot opens a view per shard.
pub(super) struct ViewMemory {
    max_bytes: usize,
    used_bytes: AtomicUsize,
}

impl ViewMemory {
    pub(super) fn new(max_bytes: usize) -> Self {
        Self { max_bytes, used_bytes: AtomicUsize::new(0) }
    }

    /// Counts `bytes` as used, and returns whether the total is within the budget.
    fn charge(&self, bytes: usize) -> bool {
        self.used_bytes.fetch_add(bytes, Relaxed) + bytes <= self.max_bytes
    }

    fn release(&self, bytes: usize) {
        self.used_bytes.fetch_sub(bytes, Relaxed);
    }
}

pub(super) struct UndoLog {
    /// The view's id, which prefixes its spilled keys. Unique while the engine is open.
    number: u64,
    range: Range<Bytes>,
    memory: Arc<ViewMemory>,
    overflow: Tree,
    kept: RwLock<Saved>,
    spilled_bytes: AtomicUsize,
}

enum Saved {
    /// The old values are in memory. `None` means that the key did not exist.
    Memory {
        rows: BTreeMap<Bytes, Option<Bytes>>,
        bytes: usize,
    },
    Overflow,
}

impl UndoLog {
    /// Creates the undo log for a view of `range`, which must not be inverted.
    pub(super) fn new(
        number: u64,
        range: Range<Bytes>,
        memory: Arc<ViewMemory>,
        overflow: Tree,
    ) -> Self {
        let kept = RwLock::new(Saved::Memory { rows: BTreeMap::new(), bytes: 0 });
        Self { number, range, memory, overflow, kept, spilled_bytes: AtomicUsize::new(0) }
    }

    pub(super) fn spilled_bytes(&self) -> u64 {
        self.spilled_bytes.load(Relaxed) as u64
    }

    pub(super) fn range(&self) -> &Range<Bytes> {
        &self.range
    }

    pub(super) fn lacks(&self, key: &[u8]) -> Result<bool> {
        match &*self.kept.read() {
            Saved::Memory { rows, .. } => Ok(!rows.contains_key(key)),
            Saved::Overflow => Ok(!self.overflow.contains_key(self.stored_key(key))?),
        }
    }

    /// Saves the old value of a key that has not been saved yet.
    pub(super) fn save(&self, key: &[u8], value: Option<Bytes>) -> Result<()> {
        let mut kept = self.kept.write();
        match &mut *kept {
            Saved::Memory { rows, bytes } => {
                let added = ROW_BYTES + key.len() + value.as_ref().map_or(0, Bytes::len);
                *bytes += added;
                // Copy the key, which may be a slice of a large frame and would pin it.
                rows.insert(Bytes::copy_from_slice(key), value);
                if self.memory.charge(added) {
                    return Ok(());
                }
                for (key, value) in rows.iter() {
                    self.store(key, value.as_deref())?;
                }
                self.memory.release(*bytes);
            }
            Saved::Overflow => return self.store(key, value.as_deref()),
        }
        *kept = Saved::Overflow;
        Ok(())
    }

    /// Returns the saved value of `key`, if any. `Some(None)` means that the key did not exist.
    pub(super) fn get(&self, key: &[u8]) -> Result<Option<Option<Bytes>>> {
        match &*self.kept.read() {
            Saved::Memory { rows, .. } => Ok(rows.get(key).cloned()),
            Saved::Overflow => {
                let stored = self.overflow.get(self.stored_key(key))?;
                Ok(stored.map(|stored| decode(&stored)))
            }
        }
    }

    /// Returns up to `limit` rows of `range` as of the view: the rows of `tree`, overridden by the saved values.
    /// `range` must be within the view's range and not inverted.
    pub(super) fn page(&self, tree: &Tree, range: Range<Bytes>, limit: usize) -> Result<Vec<Row>> {
        let current = tree.range(range.clone()).map(|row| row.map(owned));
        match &*self.kept.read() {
            Saved::Memory { rows, .. } => {
                let saved = rows.range::<Bytes, _>(range);
                merge(current, saved.map(|(key, value)| Ok((key.clone(), value.clone()))), limit)
            }
            Saved::Overflow => {
                let stored = self.stored_key(&range.start)..self.stored_key(&range.end);
                let saved = self.overflow.range(stored).map(|row| row.map(saved_row));
                merge(current, saved, limit)
            }
        }
    }

    /// The first key of `range`, or the last if `reverse`, that exists now or did as of the view. The value is that of
    /// the view, so it is `None` for a key that was added later. `range` is as for [`Self::page`].
    pub(super) fn first(
        &self,
        tree: &Tree,
        range: Range<Bytes>,
        reverse: bool,
    ) -> Result<Option<(Bytes, Option<Bytes>)>> {
        let current = directed(tree.range(range.clone()), reverse).next().transpose()?;
        let current = current.map(owned).map(|(key, value)| (key, Some(value)));
        let saved = match &*self.kept.read() {
            Saved::Memory { rows, .. } => {
                let first = directed(rows.range::<Bytes, _>(range), reverse).next();
                first.map(|(key, value)| (key.clone(), value.clone()))
            }
            Saved::Overflow => {
                let stored = self.stored_key(&range.start)..self.stored_key(&range.end);
                directed(self.overflow.range(stored), reverse).next().transpose()?.map(saved_row)
            }
        };
        let is_current_first = match (&current, &saved) {
            (Some((current, _)), Some((saved, _))) if reverse => current > saved,
            (Some((current, _)), Some((saved, _))) => current < saved,
            (_, saved) => saved.is_none(),
        };
        Ok(if is_current_first { current } else { saved })
    }

    fn store(&self, key: &[u8], value: Option<&[u8]>) -> Result<()> {
        self.overflow.insert(self.stored_key(key), encode(value))?;
        self.spilled_bytes.fetch_add(ROW_BYTES + key.len() + value.map_or(0, <[u8]>::len), Relaxed);
        Ok(())
    }

    fn stored_key(&self, key: &[u8]) -> Vec<u8> {
        [&self.number.to_be_bytes()[..], key].concat()
    }
}

impl Drop for UndoLog {
    fn drop(&mut self) {
        if let Saved::Memory { bytes, .. } = self.kept.get_mut() {
            self.memory.release(*bytes);
            return;
        }
        for key in self.overflow.scan_prefix(self.number.to_be_bytes()).keys() {
            if let Err(error) = key.and_then(|key| self.overflow.remove(key)) {
                tracing::warn!(%error, "could not remove the spilled data of a dropped view");
                return;
            }
        }
    }
}

/// Decodes a row that was spilled to disk, and strips the view's id from its key.
fn saved_row(stored: (IVec, IVec)) -> (Bytes, Option<Bytes>) {
    let (key, value) = owned(stored);
    (key.slice(size_of::<u64>()..), decode(&value))
}

fn encode(value: Option<&[u8]>) -> Vec<u8> {
    match value {
        Some(value) => [&[PRESENT][..], value].concat(),
        None => vec![ABSENT],
    }
}

fn decode(stored: &[u8]) -> Option<Bytes> {
    match stored.split_first() {
        Some((&PRESENT, value)) => Some(Bytes::copy_from_slice(value)),
        _ => None,
    }
}

/// Merges two sorted inputs. A saved value overrides the current row, and a saved `None` hides it.
fn merge(
    mut current: impl Iterator<Item = Result<Row>>,
    mut saved: impl Iterator<Item = Result<(Bytes, Option<Bytes>)>>,
    limit: usize,
) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    let mut next_current = current.next().transpose()?;
    let mut next_saved = saved.next().transpose()?;
    while rows.len() < limit {
        let order = match (&next_current, &next_saved) {
            (None, None) => break,
            (Some(_), None) => Ordering::Less,
            (None, Some(_)) => Ordering::Greater,
            (Some((current, _)), Some((saved, _))) => current.cmp(saved),
        };
        if order.is_lt() {
            rows.extend(next_current.take());
            next_current = current.next().transpose()?;
            continue;
        }
        if order.is_eq() {
            next_current = current.next().transpose()?;
        }
        if let Some((key, Some(value))) = next_saved.take() {
            rows.push((key, value));
        }
        next_saved = saved.next().transpose()?;
    }
    Ok(rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes(text: &str) -> Bytes {
        Bytes::copy_from_slice(text.as_bytes())
    }

    fn merged(current: &[&str], saved: &[(&str, Option<&str>)], limit: usize) -> Vec<String> {
        let current = current.iter().map(|key| Ok((bytes(key), bytes("now"))));
        let saved = saved.iter().map(|(key, value)| Ok((bytes(key), value.map(bytes))));
        let rows = merge(current, saved, limit).unwrap();
        rows.iter().map(|(key, value)| format!("{key:?}={value:?}")).collect()
    }

    #[test]
    fn undo_log_restores_changed_and_deleted_rows_and_hides_new_rows() {
        let current = ["b", "d", "e"];
        let saved = [("a", Some("old")), ("c", None), ("d", Some("old")), ("e", None)];
        let all = [r#"b"a"=b"old""#, r#"b"b"=b"now""#, r#"b"d"=b"old""#];
        assert_eq!(merged(&current, &saved, 9), all);
        assert_eq!(merged(&current, &saved, 2), all[..2]);
        assert!(merged(&current, &saved, 0).is_empty());
        assert!(merged(&[], &[("a", None)], 9).is_empty());
    }

    #[test]
    fn views_share_one_memory_budget() {
        let dir = tempfile::tempdir().unwrap();
        let database = ::sled::open(dir.path()).unwrap();
        let memory = Arc::new(ViewMemory::new(1_000));
        let views = [0, 1].map(|number| {
            UndoLog::new(
                number,
                bytes("a")..bytes("z"),
                Arc::clone(&memory),
                Tree::clone(&database),
            )
        });
        for view in &views {
            view.save(b"k", Some(vec![0; 600].into())).unwrap();
        }
        assert_eq!(database.len(), 1, "the second view must spill to disk");
        drop(views);
        assert_eq!(memory.used_bytes.load(Relaxed), 0);
    }

    #[test]
    fn encoding_distinguishes_a_missing_key_from_an_empty_value() {
        assert_eq!(decode(&encode(None)), None);
        assert_eq!(decode(&encode(Some(b""))), Some(Bytes::new()));
        assert_eq!(decode(&encode(Some(b"v"))), Some(bytes("v")));
    }
}
