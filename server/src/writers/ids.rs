//! Issues writer ids that no other shard issues, so that a writer used in the wrong shard is unknown there.
//!
//! The low ten bits of an id are the shard's first micro-slice. Ids thus rise faster than revisions, and the last one
//! is stored in a row of its own:
//!
//! ```text
//! last writer   version u8 = 1 | id u64
//! ```
//!
//! Before state machine version 7, a writer's id is the revision at which it was opened, and there is no such row.

use annulus_engine::key::{self, Prefix, Table};
use annulus_engine::{Batch, Engine, EngineError};
use annulus_types::Revision;
use annulus_types::token::MICRO_SLICES;
use bytes::{Buf as _, Bytes};

use crate::stored::{ShardHead, unreadable};

const ROW_VERSION: u8 = 1;

#[derive(Debug, Default)]
pub(crate) struct WriterIds {
    last: u64,
}

fn row_key(prefix: Prefix) -> Bytes {
    key::table_row(prefix, Table::LastWriter, &[])
}

impl WriterIds {
    pub(crate) fn load(engine: &dyn Engine, prefix: Prefix) -> Result<Self, EngineError> {
        let Some(mut row) = engine.get(&[&row_key(prefix)])?.pop().flatten() else {
            return Ok(Self::default());
        };
        if row.len() != 9 || row.get_u8() != ROW_VERSION {
            return Err(unreadable("invalid last writer id"));
        }
        Ok(Self { last: row.get_u64() })
    }

    /// No id so far is above this, and every later one is.
    pub(crate) fn highest(&self, shard: &ShardHead) -> Revision {
        Revision(self.last).max(shard.revision)
    }

    pub(crate) fn issue(&mut self, shard: &ShardHead, batch: &mut Batch) -> Revision {
        let (highest, step) = (self.highest(shard).0, u64::from(MICRO_SLICES));
        let own = highest - highest % step + u64::from(shard.first);
        self.set(shard.prefix, if own > highest { own } else { own + step }, batch);
        Revision(self.last)
    }

    /// Skips the ids that lost replicas may have issued (H8). Without a stored id, the revision's jump does that.
    pub(crate) fn skip(&mut self, prefix: Prefix, jump: u64, batch: &mut Batch) {
        if self.last > 0 {
            self.set(prefix, self.last.saturating_add(jump), batch);
        }
    }

    fn set(&mut self, prefix: Prefix, last: u64, batch: &mut Batch) {
        self.last = last;
        batch.put(row_key(prefix), [&[ROW_VERSION][..], &last.to_be_bytes()].concat());
    }
}
