//! The write buffer: applied changes that are not yet in the tree, merged by key.
//!
//! The *open* generation accepts changes. The *closing* generation is immutable and is being written to the tree. A
//! lookup checks the open generation, then the closing one, then the tree.

use std::cmp::Ordering;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use crate::Row;
use crate::common::LastChanges;

/// Memory overhead per change: `Bytes` handles, the map entry and allocator overhead.
pub(super) const CHANGE_OVERHEAD_BYTES: usize = 150;

/// Changes that are written to the tree as one batch.
#[derive(Debug, Default)]
pub(super) struct Generation {
    changes: LastChanges,
    bytes: usize,
}

impl Generation {
    pub(super) fn changes(&self) -> &LastChanges {
        &self.changes
    }

    /// Approximate memory usage, which is more than the changes add to a memtable.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    fn merge(&mut self, changes: impl IntoIterator<Item = (Bytes, Option<Bytes>)>) {
        let len = |value: &Option<Bytes>| value.as_ref().map_or(0, Bytes::len);
        for (key, value) in changes {
            let key_bytes = key.len() + CHANGE_OVERHEAD_BYTES;
            self.bytes += key_bytes + len(&value);
            if let Some(previous) = self.changes.insert(key, value) {
                self.bytes -= key_bytes + len(&previous);
            }
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Buffer {
    open: Generation,
    closing: Option<Arc<Generation>>,
    /// Number of generations (sets of buffered changes) handed to the writer thread so far.
    closed: u64,
}

#[derive(Debug)]
pub(super) struct Overlay {
    pub(super) changes: LastChanges,
    /// The exclusive end of the key range for which `changes` holds every buffered change.
    pub(super) until: Bytes,
}

impl Buffer {
    /// Approximate memory usage.
    pub(super) fn bytes(&self) -> usize {
        self.open.bytes + self.closing.as_ref().map_or(0, |closing| closing.bytes)
    }

    pub(super) fn open_bytes(&self) -> usize {
        self.open.bytes
    }

    /// The number of the newest generation (set of buffered changes) that is not empty, counted from 1.
    pub(super) fn newest(&self) -> u64 {
        self.closed + u64::from(!self.open.changes.is_empty())
    }

    pub(super) fn merge(&mut self, changes: impl IntoIterator<Item = (Bytes, Option<Bytes>)>) {
        self.open.merge(changes);
    }

    /// The newest buffered change of a key, if there is one.
    pub(super) fn get(&self, key: &[u8]) -> Option<&Option<Bytes>> {
        self.open.changes.get(key).or_else(|| self.closing.as_ref()?.changes.get(key))
    }

    /// Whether this key is among the changes that are being written to the LSM tree.
    pub(super) fn is_closing(&self, key: &[u8]) -> bool {
        self.closing.as_ref().is_some_and(|closing| closing.changes.contains_key(key))
    }

    /// Freezes the open changes for writing, or returns `None` if there are none. The previous set must be written.
    pub(super) fn close(&mut self) -> Option<Arc<Generation>> {
        if self.open.changes.is_empty() {
            return None;
        }
        self.closed += 1;
        self.closing = Some(Arc::new(std::mem::take(&mut self.open)));
        self.closing.clone()
    }

    /// Drops the frozen changes once they have been written to the LSM tree.
    pub(super) fn mark_written(&mut self) {
        self.closing = None;
    }

    /// Copies the first `max_changes` changes in `range` from each of the two buffers. `range` must not be inverted.
    pub(super) fn overlay(&self, range: &Range<Bytes>, max_changes: usize) -> Overlay {
        let closing = self.closing.as_ref().map(|closing| &closing.changes);
        let layers = || closing.into_iter().chain([&self.open.changes]);
        let mut until = range.end.clone();
        for changes in layers() {
            let beyond = changes.range(range.start.clone()..until.clone()).nth(max_changes);
            if let Some((key, _)) = beyond {
                until = key.clone();
            }
        }
        let mut all = LastChanges::new();
        for changes in layers() {
            let part = changes.range(range.start.clone()..until.clone());
            all.extend(part.map(|(key, value)| (key.clone(), value.clone())));
        }
        Overlay { changes: all, until }
    }
}

/// Merges tree rows with the buffered changes that override them, up to `limit` rows. Both inputs are in key order.
pub(super) fn merged<E>(
    tree: impl Iterator<Item = Result<Row, E>>,
    changes: impl Iterator<Item = (Bytes, Option<Bytes>)>,
    limit: usize,
) -> Result<Vec<Row>, E> {
    merge(tree, changes, false).take(limit).collect()
}

/// Like [`merged`], but lazy. Both inputs are in descending order if `reverse` is set.
pub(super) fn merge<E>(
    tree: impl Iterator<Item = Result<Row, E>>,
    changes: impl Iterator<Item = (Bytes, Option<Bytes>)>,
    reverse: bool,
) -> impl Iterator<Item = Result<Row, E>> {
    let (mut tree, mut changes) = (tree.peekable(), changes.peekable());
    std::iter::from_fn(move || {
        loop {
            let order = match (tree.peek(), changes.peek()) {
                (None, None) => return None,
                (None, Some(_)) => Ordering::Greater,
                (Some(Err(_)), _) | (Some(_), None) => Ordering::Less,
                (Some(Ok((key, _))), Some((changed, _))) if reverse => changed.cmp(key),
                (Some(Ok((key, _))), Some((changed, _))) => key.cmp(changed),
            };
            match order {
                Ordering::Less => return tree.next(),
                Ordering::Equal => drop(tree.next()),
                Ordering::Greater => {
                    if let Some((key, Some(value))) = changes.next() {
                        return Some(Ok((key, value)));
                    }
                }
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use super::*;

    fn changes(rows: &[(&'static str, Option<&'static str>)]) -> LastChanges {
        let bytes = |text: &'static str| Bytes::from_static(text.as_bytes());
        rows.iter().map(|(key, value)| (bytes(key), value.map(bytes))).collect()
    }

    #[test]
    fn lookup_returns_the_newest_buffered_change_to_a_key() {
        let mut buffer = Buffer::default();
        assert!(buffer.close().is_none());
        buffer.merge(changes(&[("a", Some("1")), ("b", Some("1"))]));
        assert_eq!(buffer.newest(), 1);
        let closing = buffer.close().unwrap();
        assert_eq!((closing.changes().len(), buffer.newest()), (2, 1));
        buffer.merge(changes(&[("b", None), ("c", Some("2"))]));
        assert_eq!(buffer.newest(), 2);
        assert_eq!(buffer.get(b"a"), Some(&Some(Bytes::from_static(b"1"))));
        assert_eq!((buffer.get(b"b"), buffer.get(b"d")), (Some(&None), None));
        assert!(buffer.is_closing(b"b") && !buffer.is_closing(b"c"));
        buffer.mark_written();
        assert_eq!((buffer.get(b"a"), buffer.get(b"b")), (None, Some(&None)));
    }

    #[test]
    fn byte_count_matches_the_buffered_changes() {
        let mut buffer = Buffer::default();
        for value in ["1", "a longer one", "2"] {
            buffer.merge(changes(&[("key", Some(value))]));
            assert_eq!(buffer.bytes(), CHANGE_OVERHEAD_BYTES + 3 + value.len());
        }
        buffer.close();
        assert_eq!((buffer.bytes(), buffer.open_bytes()), (CHANGE_OVERHEAD_BYTES + 4, 0));
        buffer.mark_written();
        assert_eq!(buffer.bytes(), 0);
    }

    #[test]
    fn limited_range_read_has_every_change_below_the_end_key_it_reports() {
        let mut buffer = Buffer::default();
        buffer.merge(changes(&[("a", None), ("c", None), ("e", None), ("g", None)]));
        buffer.close();
        buffer.merge(changes(&[("b", None), ("c", Some("2")), ("d", None)]));
        let all = Bytes::from_static(b"a")..Bytes::from_static(b"f");
        let whole = buffer.overlay(&all, 10);
        assert_eq!((whole.changes.len(), whole.until), (5, all.end.clone()));
        let part = buffer.overlay(&all, 1);
        assert_eq!(part.until, Bytes::from_static(b"c"));
        assert_eq!(part.changes, changes(&[("a", None), ("b", None)]));
    }

    #[test]
    fn deleted_rows_do_not_count_towards_the_row_limit() {
        let row = |key: &'static str| {
            Ok::<Row, Infallible>((Bytes::from_static(key.as_bytes()), Bytes::from_static(b"1")))
        };
        let hidden = changes(&[("a", None), ("b", Some("2")), ("c", None), ("x", None)]);
        let rows = merged(["a", "c", "d", "e"].map(row).into_iter(), hidden.into_iter(), 2);
        let rows: Vec<Bytes> = rows.unwrap().into_iter().map(|(key, _)| key).collect();
        assert_eq!(rows, [&b"b"[..], b"d"]);
    }
}
