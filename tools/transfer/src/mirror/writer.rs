//! Collects writes, and commits them to the target in one transaction with the marker.
//!
//! A full prefix or an overloaded node of the target refuses the whole transaction, so the writer waits and skips
//! nothing.

use std::collections::BTreeMap;

use annulus_client::{Error, Position, Revision};
use annulus_types::limits::VALUE_BYTES;
use bytes::Bytes;

use super::marker::{self, Marker};
use super::{Failure, Mirror, RETRY_DELAY, at_target};
use crate::errors::{is_overload, retry_after};
use crate::fenced::{FencedWriter, Write, fits};
use crate::quotas;

/// A longer position is not saved, so a restart repeats the copy. During a copy, a position holds a key per shard.
const MAX_POSITION_BYTES: usize = VALUE_BYTES - 128 * 1024;

pub struct Writer<'a> {
    mirror: &'a Mirror,
    pub marker: Marker,
    fenced: FencedWriter<'a>,
    /// The last write of each key.
    writes: BTreeMap<Bytes, Write>,
    changes: u64,
    bytes: usize,
}

impl<'a> Writer<'a> {
    /// Stores `marker` in place of `version`, which fences off all earlier writes.
    pub async fn claim(
        mirror: &'a Mirror,
        marker: Marker,
        version: Revision,
    ) -> Result<Self, Failure> {
        let fenced = FencedWriter::new(&mirror.target, marker::key(&mirror.prefix), version);
        let mut writer =
            Self { mirror, marker, fenced, writes: BTreeMap::new(), changes: 0, bytes: 0 };
        writer.commit(None).await?;
        Ok(writer)
    }

    pub fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }

    /// Adds writes that must take effect together. If they do not fit, it first commits the others with the position
    /// `before` them.
    pub async fn add(&mut self, unit: Vec<Write>, before: &Position) -> Result<(), Failure> {
        let bytes: usize = unit.iter().map(Write::size_bytes).sum();
        if !fits(self.writes.len() + unit.len(), self.bytes + bytes) {
            self.commit(Some(before)).await?;
        }
        self.changes += unit.len() as u64;
        if !fits(unit.len(), bytes) {
            // Only a batch of the source can be this large. A restart may repeat it, but nothing before it.
            let mut wait = RefusalWait::new(self.mirror);
            while wait.must_repeat(self.fenced.write_batch(unit.clone()).await).await? {}
            return Ok(());
        }
        self.bytes += bytes;
        self.writes.extend(unit.into_iter().map(|write| (write.key.clone(), write)));
        Ok(())
    }

    /// Commits the writes, which must be all those before `position`.
    pub async fn commit(&mut self, position: Option<&Position>) -> Result<(), Failure> {
        let Mirror { status, upstream, findings, .. } = self.mirror;
        if let Some(position) = position {
            let text = position.clone().before_partial_revisions().to_string();
            self.marker.position = Some(text).filter(|text| text.len() <= MAX_POSITION_BYTES);
        }
        self.marker.upstream = upstream.borrow().clusters.clone();
        self.marker.is_source_copying |= upstream.borrow().is_copying;
        self.marker.source_boots.clone_from(&findings.borrow().source_boots);
        self.marker.may_differ |= findings.borrow().may_differ;
        let is_whole = self.marker.is_whole();
        self.marker.as_of_ms = self.marker.as_of_ms.filter(|_| is_whole);
        let writes: Vec<Write> = std::mem::take(&mut self.writes).into_values().collect();
        let mut wait = RefusalWait::new(self.mirror);
        while wait.must_repeat(self.fenced.commit(self.marker.encode(), &writes, &[]).await).await?
        {
        }
        status.send_modify(|status| {
            status.changes += self.changes;
            status.is_copying = Some(!is_whole);
            status.as_of = status.as_of.filter(|_| is_whole);
        });
        (self.changes, self.bytes) = (0, 0);
        Ok(())
    }
}

/// Repeats one write while the target refuses it for a quota or overload, and reports that as the mirror's problem.
struct RefusalWait<'a> {
    mirror: &'a Mirror,
    has_waited: bool,
}

impl<'a> RefusalWait<'a> {
    fn new(mirror: &'a Mirror) -> Self {
        Self { mirror, has_waited: false }
    }

    async fn must_repeat(&mut self, result: Result<(), Error>) -> Result<bool, Failure> {
        match result {
            Err(error) if quotas::is_refusal(&error) || is_overload(&error) => {
                let problem = Some(format!("the target refuses writes: {error}"));
                self.mirror.status.send_modify(|status| status.problem = problem);
                self.has_waited = true;
                tokio::time::sleep(retry_after(&error).max(RETRY_DELAY)).await;
                Ok(true)
            }
            Err(error) => Err(at_target(error)),
            Ok(()) => {
                if self.has_waited {
                    self.mirror.status.send_modify(|status| status.problem = None);
                }
                Ok(false)
            }
        }
    }
}
