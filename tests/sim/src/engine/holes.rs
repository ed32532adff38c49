//! The bad blocks of a simulated engine, and the checks that make reads in them fail (E7).
//!
//! The model is harsher than a real table: a read in a hole fails even if its key was written again later.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use annulus_engine::{Damage, EngineError, Reader, Row, Rows, View, key};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The holes of one machine's engine. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Holes(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    holes: Vec<Damage>,
    /// How many of the first holes the engine knows of. It verifies all tables at once, so it finds all that exist.
    known: usize,
    /// Numbers the corrupt tables.
    created: u64,
    last_failed_read: Option<Instant>,
}

impl Holes {
    pub(super) fn add(&self, hole: Range<Bytes>) {
        let state = &mut *self.0.lock();
        state.created += 1;
        let file = format!("table-{}", state.created).into();
        state.holes.push(Damage { file, hole, is_mended: false });
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.lock().holes.is_empty()
    }

    /// Whether the engine has found a hole that is not mended yet.
    pub(crate) fn await_restart(&self) -> bool {
        self.known().iter().any(|it| !it.is_mended)
    }

    pub(crate) fn failed_a_read_within(&self, span: Duration) -> bool {
        self.0.lock().last_failed_read.is_some_and(|at| at.elapsed() <= span)
    }

    pub(super) fn known(&self) -> Vec<Damage> {
        let state = self.0.lock();
        state.holes[..state.known].to_vec()
    }

    pub(super) fn find_all(&self) {
        let state = &mut *self.0.lock();
        state.known = state.holes.len();
    }

    /// Makes all holes readable and returns them, unless the engine has no reason to verify its tables.
    pub(super) fn mend(&self) -> Vec<Range<Bytes>> {
        let state = &mut *self.0.lock();
        if state.known == 0 {
            return Vec::new();
        }
        state.known = state.holes.len();
        let bad = state.holes.iter_mut().filter(|it| !it.is_mended);
        bad.map(|damage| {
            damage.is_mended = true;
            damage.hole.clone()
        })
        .collect()
    }

    pub(super) fn forget_mended(&self) {
        let state = &mut *self.0.lock();
        state.known -= state.holes.extract_if(.., |it| it.is_mended).count();
    }

    /// Fails if a read of `range` meets a hole.
    fn check(&self, range: impl Fn() -> Range<Bytes>) -> Result<(), EngineError> {
        let state = &mut *self.0.lock();
        let meets = |damage: &Damage| !range().is_empty() && damage.overlaps(&range());
        if !state.holes.iter().any(|it| !it.is_mended && meets(it)) {
            return Ok(());
        }
        (state.known, state.last_failed_read) = (state.holes.len(), Some(Instant::now()));
        Err(EngineError::Failed { action: "read", reason: "a block is corrupt".to_owned() })
    }

    pub(super) fn check_keys(&self, keys: &[&[u8]]) -> Result<(), EngineError> {
        keys.iter().try_for_each(|row| self.check(|| Bytes::copy_from_slice(row)..key::after(row)))
    }

    /// Passes on a page of `range`, unless the part of the range that it covers has a hole.
    pub(super) fn check_page(
        &self,
        range: &Range<Bytes>,
        limit: usize,
        page: Vec<Row>,
    ) -> Result<Vec<Row>, EngineError> {
        let last = page.last().filter(|_| page.len() == limit);
        let end = || last.map_or_else(|| range.end.clone(), |(row, _)| key::after(row));
        self.check(|| range.start.clone()..end())?;
        Ok(page)
    }
}

/// A reader or view whose reads fail in holes.
#[derive(Debug)]
pub(super) struct Checked<T>(pub(super) T, pub(super) Holes);

impl Reader for Checked<Box<dyn Reader + '_>> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.1.check_keys(&[key])?;
        self.0.get(key)
    }

    /// Yields the rows before the first hole, and then only errors.
    fn rows(&self, range: Range<Bytes>, reverse: bool) -> Rows<'_> {
        let mut rows = self.0.rows(range.clone(), reverse);
        Box::new(std::iter::from_fn(move || {
            let next = rows.next();
            let passed = || match &next {
                Some(Ok((row, _))) if reverse => row.clone()..range.end.clone(),
                Some(Ok((row, _))) => range.start.clone()..key::after(row),
                _ => range.clone(),
            };
            self.1.check(passed).err().map(Err).or(next)
        }))
    }
}

/// The view's range is needed to clamp reads to it.
impl View for Checked<(Arc<dyn View>, Range<Bytes>)> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.1.check_keys(&[key])?;
        self.0.0.get(key)
    }

    fn rows(&self, range: Range<Bytes>, limit: usize) -> Result<Vec<Row>, EngineError> {
        let (view, bounds) = &self.0;
        let range = range.start.max(bounds.start.clone())..range.end.min(bounds.end.clone());
        self.1.check_page(&range, limit, view.rows(range.clone(), limit)?)
    }

    fn scan(&self, range: Range<Bytes>, reverse: bool) -> Rows<'_> {
        match self.1.check(|| range.clone()) {
            Ok(()) => self.0.0.scan(range, reverse),
            Err(error) => Box::new(std::iter::once(Err(error))),
        }
    }
}
