//! Stateless helpers shared by all engines: batch deduplication, size-limited reads, ranges and error handling.
//!
//! Key and value lengths are validated here, before an engine sees the batch, so that all engines reject the same
//! batches and none applies a part of one.

use std::any::Any;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::panic::{self, AssertUnwindSafe};
use std::path::Path;

use bytes::Bytes;

use crate::{Batch, Change, EngineError, Row, View};

/// fjall stores key lengths in 16 bits.
const MAX_KEY_BYTES: usize = u16::MAX as usize;
/// fjall stores value lengths in 32 bits.
const MAX_VALUE_BYTES: usize = u32::MAX as usize;

pub(crate) const APPLY: &str = "apply a batch";
pub(crate) const READ: &str = "read";
pub(crate) const OPEN: &str = "open its directory";

/// The last change of every key of a batch; `None` deletes.
pub(crate) type LastChanges = BTreeMap<Bytes, Option<Bytes>>;

/// Reduces a batch to the last change of each key. fjall gives all changes in a batch the same sequence number, so the
/// order of two changes to one key would be undefined.
pub(crate) fn last_changes(batch: Batch) -> Result<LastChanges, EngineError> {
    let mut last = LastChanges::new();
    last.extend(validated(batch)?);
    Ok(last)
}

/// Checks the lengths of all keys and values, then returns the changes in their original order; `None` deletes.
pub(crate) fn validated(
    batch: Batch,
) -> Result<impl Iterator<Item = (Bytes, Option<Bytes>)>, EngineError> {
    for change in &batch.changes {
        let (Change::Put(key, _) | Change::Delete(key)) = change;
        if key.is_empty() || key.len() > MAX_KEY_BYTES {
            let reason =
                format!("key length must be 1 to {MAX_KEY_BYTES} bytes, got {}", key.len());
            return Err(EngineError::failed(APPLY, reason));
        }
        if matches!(change, Change::Put(_, value) if value.len() > MAX_VALUE_BYTES) {
            let reason = format!("value length exceeds {MAX_VALUE_BYTES} bytes");
            return Err(EngineError::failed(APPLY, reason));
        }
    }
    Ok(batch.changes.into_iter().map(|change| match change {
        Change::Put(key, value) => (key, Some(value)),
        Change::Delete(key) => (key, None),
    }))
}

/// Reads all of `always`, then reads `keys` until their values total at least `max_bytes`.
pub(crate) fn read_within<E>(
    always: &[&[u8]],
    keys: &[&[u8]],
    max_bytes: usize,
    mut read: impl FnMut(&[u8]) -> Result<Option<Bytes>, E>,
) -> Result<Vec<Option<Bytes>>, E> {
    let mut values = Vec::with_capacity(always.len() + keys.len());
    for &key in always {
        values.push(read(key)?);
    }
    let mut bytes = 0;
    for &key in keys {
        let value = read(key)?;
        bytes += value.as_ref().map_or(0, Bytes::len);
        values.push(value);
        if bytes >= max_bytes {
            break;
        }
    }
    Ok(values)
}

/// Turns a range that ends before it starts (an inverted range) into an empty one, because some maps panic on it.
pub(crate) fn ordered(range: Range<Bytes>) -> Range<Bytes> {
    if range.is_empty() { range.start.clone()..range.start } else { range }
}

/// Reverses an iterator if `reverse` is set.
pub(crate) fn directed<I: DoubleEndedIterator>(
    mut items: I,
    reverse: bool,
) -> impl Iterator<Item = I::Item> {
    std::iter::from_fn(move || if reverse { items.next_back() } else { items.next() })
}

pub(crate) fn intersect(range: Range<Bytes>, within: &Range<Bytes>) -> Range<Bytes> {
    ordered(range.start.max(within.start.clone())..range.end.min(within.end.clone()))
}

impl EngineError {
    pub(crate) fn failed(action: &'static str, reason: impl Display) -> Self {
        Self::Failed { action, reason: reason.to_string() }
    }

    /// The engine did not open because the process has reached its thread limit.
    pub(crate) fn thread_refused() -> Self {
        Self::failed(OPEN, annulus_runtime::threads::refused(&ErrorKind::QuotaExceeded.into()))
    }

    pub(crate) fn does_not_open(dir: &Path, reason: impl Display) -> Self {
        Self::DoesNotOpen { dir: dir.display().to_string(), reason: reason.to_string() }
    }
}

/// Whether the error comes from the environment (a full disk, say), not from corrupt data that calls for a quarantine.
pub(crate) fn is_environment_error(error: &io::Error) -> bool {
    // Too many open files, system-wide and per process. `ErrorKind` has no variant for these.
    const ENFILE: i32 = 23;
    const EMFILE: i32 = 24;
    let by_kind = matches!(
        error.kind(),
        ErrorKind::StorageFull
            | ErrorKind::QuotaExceeded
            | ErrorKind::ReadOnlyFilesystem
            | ErrorKind::PermissionDenied
            | ErrorKind::OutOfMemory
            | ErrorKind::Interrupted
            // A thread was refused.
            | ErrorKind::WouldBlock
    );
    by_kind || matches!(error.raw_os_error(), Some(ENFILE | EMFILE))
}

/// Runs `open` and converts a panic into `DoesNotOpen`, because both disk engines panic on some kinds of corruption. No
/// state from a failed open is used afterwards, so unwind safety is not a concern. A hang, or a second panic during
/// unwinding (which aborts), is not caught.
pub(crate) fn catch_open_panic<T>(
    dir: &Path,
    open: impl FnOnce() -> Result<T, EngineError>,
) -> Result<T, EngineError> {
    match panic::catch_unwind(AssertUnwindSafe(open)) {
        Ok(outcome) => outcome,
        Err(payload) => {
            let text = panic_text(&*payload);
            // sled unwraps the error of a refused thread, which leaves only its text.
            if text.contains("kind: WouldBlock") {
                return Err(EngineError::thread_refused());
            }
            Err(EngineError::does_not_open(dir, format!("panicked: {text}")))
        }
    }
}

fn panic_text(payload: &(dyn Any + Send)) -> &str {
    if let Some(text) = payload.downcast_ref::<&'static str>() {
        text
    } else if let Some(text) = payload.downcast_ref::<String>() {
        text
    } else {
        "no panic message"
    }
}

/// The maximum number of rows per page: bounds memory for large values and amortizes reads of small ones.
const PAGE_ROWS: usize = 32;
/// The row limit of the first page. The sizes of those rows determine the limit of the next one.
const FIRST_PAGE_ROWS: usize = 4;

/// Implements [`View::chunk`] for a view that can limit a read only by its number of rows.
pub(crate) fn chunk_by_pages(
    view: &(impl View + ?Sized),
    mut range: Range<Bytes>,
    bytes: usize,
) -> Result<(Vec<Row>, bool), EngineError> {
    let mut chunk = Vec::new();
    let mut chunk_bytes = 0;
    let mut limit = FIRST_PAGE_ROWS;
    loop {
        let page = view.rows(range.clone(), limit)?;
        let is_exhausted = page.len() < limit;
        let longest = page.iter().map(|(_, value)| value.len()).fold(1, usize::max);
        limit = (bytes / longest).clamp(1, PAGE_ROWS);
        if let Some((last, _)) = page.last() {
            range.start = crate::key::after(last);
        }
        chunk_bytes += page.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>();
        chunk.extend(page);
        if is_exhausted || chunk_bytes >= bytes {
            return Ok((chunk, is_exhausted));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes(text: &'static str) -> Bytes {
        Bytes::from_static(text.as_bytes())
    }

    #[test]
    fn panic_during_open_becomes_an_error_with_the_panic_message() {
        let dir = Path::new("somewhere");
        let page = String::from("page");
        let plain: Result<(), _> = catch_open_panic(dir, || panic!("broken page"));
        let created: Result<(), _> = catch_open_panic(dir, || panic!("broken {page}"));
        for outcome in [plain, created] {
            let error = outcome.unwrap_err();
            assert!(matches!(error, EngineError::DoesNotOpen { .. }), "{error:?}");
            let text = "cannot open the engine in somewhere: panicked: broken page";
            assert_eq!(error.to_string(), text);
        }
        assert_eq!(catch_open_panic(dir, || Ok(7)).unwrap(), 7);
    }

    #[test]
    fn refused_thread_is_not_corruption() {
        assert!(is_environment_error(&ErrorKind::WouldBlock.into()));
        let open = || panic!("on an `Err` value: Os {{ code: 11, kind: WouldBlock }}");
        let outcome: Result<(), _> = catch_open_panic(Path::new("somewhere"), open);
        assert!(matches!(outcome, Err(EngineError::Failed { .. })), "{outcome:?}");
    }

    #[test]
    fn last_change_to_a_key_in_a_batch_wins() {
        let mut batch = Batch::default();
        batch.put("a", "1");
        batch.delete("b");
        batch.delete("a");
        batch.put("b", "2");
        let last: Vec<_> = last_changes(batch).unwrap().into_iter().collect();
        assert_eq!(last, vec![(bytes("a"), None), (bytes("b"), Some(bytes("2")))]);
    }

    #[test]
    fn range_intersection_never_ends_before_it_starts() {
        let within = bytes("c")..bytes("f");
        assert_eq!(intersect(bytes("a")..bytes("d"), &within), bytes("c")..bytes("d"));
        assert_eq!(intersect(bytes("d")..bytes("z"), &within), bytes("d")..bytes("f"));
        for outside in [bytes("a")..bytes("b"), bytes("x")..bytes("z"), bytes("e")..bytes("d")] {
            let range = intersect(outside, &within);
            assert_eq!(range.start, range.end);
        }
    }

    #[test]
    fn full_disk_is_not_treated_as_corruption() {
        assert!(is_environment_error(&ErrorKind::StorageFull.into()));
        assert!(is_environment_error(&io::Error::from_raw_os_error(24)));
        assert!(!is_environment_error(&ErrorKind::InvalidData.into()));
        assert!(!is_environment_error(&ErrorKind::UnexpectedEof.into()));
    }
}
