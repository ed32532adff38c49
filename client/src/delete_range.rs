//! Deletes the keys of a range.
//!
//! A range delete first reads its *position*: the revision of every shard, linearizably. It then scans the range and
//! purges the keys whose version is at most their shard's position. The shard checks that version again when it applies
//! the purge, so no retry and no delayed request deletes a key that was written after the position.
//!
//! Nodes see only the purges, so the client declares the range to the audit log first.
//!
//! # Failure
//!
//! The delete is not atomic. An error reports "not applied" only if no key can have been deleted.

use std::collections::BTreeMap;
use std::time::Duration;

use annulus_proto::convert::ConvertError;
use annulus_proto::v1;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_proto::v1::pipeline_call::Call as Message;
use annulus_types::limits::PURGE_KEYS;
use annulus_types::{
    Consistency, KeyRange, MayHaveApplied, Receipt, Revision, RoutingTable, ShardId, token_of,
};
use bytes::Bytes;
use futures_util::TryStreamExt as _;
use futures_util::future::{BoxFuture, join_all};

use crate::calls::{Call, receipt, unexpected_answer};
use crate::client::Client;
use crate::error::Error;
use crate::scan::{KeyCount, ScanEntry};
use crate::session::Session;

/// Limits how long other writes queue behind a range delete.
const MAX_CONCURRENT_PURGES: usize = 16;

/// The revision of each shard, up to which keys are deleted.
pub(crate) type Position = BTreeMap<ShardId, Revision>;

impl Client {
    /// Deletes the keys of a range. All keys that were last written before the call are deleted. A key that is written
    /// during the call may survive.
    ///
    /// The delete is not atomic: readers can see it half done, and an error can leave it so. Call it again to delete the
    /// rest, with [`DeleteRange::as_of`] if keys written in between must survive.
    ///
    /// Fails with `Unimplemented` if there are keys to delete and `kvctl upgrade finish` has not been run.
    pub fn delete_range(&self, range: KeyRange) -> DeleteRange {
        DeleteRange {
            client: self.clone(),
            range,
            position: None,
            deadline: None,
            is_audited: false,
        }
    }
}

impl Session {
    /// See [`Client::delete_range`].
    pub fn delete_range(&self, range: KeyRange) -> DeleteRange {
        self.client.delete_range(range)
    }
}

/// The result of a [`DeleteRange`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RangeDeleted {
    /// The number of keys that this call deleted.
    pub deleted: u64,
}

/// A range delete, created by [`Client::delete_range`].
#[derive(Clone, Debug)]
#[must_use = "a call does nothing until it is awaited"]
#[non_exhaustive]
pub struct DeleteRange {
    pub(crate) client: Client,
    pub(crate) range: KeyRange,
    pub(crate) position: Option<Position>,
    pub(crate) deadline: Option<Duration>,
    /// Whether the node that runs the delete for another caller records it.
    pub(crate) is_audited: bool,
}

impl DeleteRange {
    /// Spares the keys that were written after `count`, which must be a count of the same range. Repeating the call with
    /// the same `count` is then always safe.
    pub fn as_of(self, count: &KeyCount) -> Self {
        Self { position: Some(position_of(count)), ..self }
    }

    /// Sets the deadline of each request, including retries. The delete as a whole has none. Capped at 60 s.
    pub fn deadline(self, deadline: Duration) -> Self {
        Self { deadline: Some(deadline), ..self }
    }

    async fn declare(&self, deadline: Duration) -> Result<bool, Error> {
        let end = self.range.end().map(|end| format!(" to '{}'", end.escape_ascii()));
        let (start, end) = (self.range.start().escape_ascii(), end.unwrap_or_default());
        let detail = format!("all keys from '{start}'{end}");
        self.client.admin().deadline(deadline).declare("delete_range", &detail).await
    }

    async fn run(&self, deleted: &mut u64) -> Result<(), Error> {
        let (client, range) = (&self.client, &self.range);
        let deadline = self.deadline.unwrap_or(client.default_deadline());
        let position = match &self.position {
            Some(position) => position.clone(),
            None => {
                let count = client.count(range.clone()).consistency(Consistency::Linearizable);
                position_of(&count.deadline(deadline).run(true).await?)
            }
        };
        let table = client.cached_routes(self.deadline).await?;
        let declared = self.is_audited || self.declare(deadline).await?;
        let scan = client.scan(range.clone()).unordered().keys_only();
        let mut pages = scan.consistency(Consistency::Linearizable).deadline(deadline).pages();
        while let Some(page) = pages.try_next().await? {
            let purges = plan(page.entries, &table, &position, declared)?;
            for purges in purges.chunks(MAX_CONCURRENT_PURGES) {
                // Wait for all of them even if one fails, so that the error is accurate.
                let results = join_all(purges.iter().map(|it| client.run(it, self.deadline))).await;
                *deleted += results.iter().flatten().map(|(deleted, _)| deleted).sum::<u64>();
                let errors = results.into_iter().filter_map(Result::err);
                errors
                    .max_by_key(|it| it.may_have_applied != MayHaveApplied::No)
                    .map_or(Ok(()), Err)?;
            }
        }
        Ok(())
    }
}

impl IntoFuture for DeleteRange {
    type Output = Result<RangeDeleted, Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    /// Dropping the future stops the delete, which may then be incomplete.
    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let mut deleted = 0;
            match self.run(&mut deleted).await {
                Ok(()) => Ok(RangeDeleted { deleted }),
                Err(error) if deleted == 0 && error.may_have_applied == MayHaveApplied::No => {
                    Err(error)
                }
                // The operation id of one purge would say nothing about the others.
                Err(error) => {
                    Err(Error { may_have_applied: MayHaveApplied::Unknown, op: None, ..error })
                }
            }
        })
    }
}

fn position_of(count: &KeyCount) -> Position {
    count.receipts.iter().map(|receipt| (receipt.shard, receipt.revision)).collect()
}

/// Divides the entries that are not newer than the position into purges.
fn plan(
    entries: Vec<ScanEntry>,
    table: &RoutingTable,
    position: &Position,
    declared: bool,
) -> Result<Vec<Purge>, Error> {
    let mut by_shard: BTreeMap<(ShardId, Revision), Vec<Bytes>> = BTreeMap::new();
    for ScanEntry { key, version, .. } in entries {
        let shard = table.shard_of(token_of(&key));
        let Some((shard, revision)) = shard.and_then(|shard| position.get_key_value(&shard.id))
        else {
            let message = "does not cover every shard of the range; count the same range first";
            return Err(Error::bad_request("as_of", message));
        };
        if version <= *revision {
            by_shard.entry((*shard, *revision)).or_default().push(key);
        }
    }
    let purges = by_shard.iter().flat_map(|(&(_, max_version), keys)| {
        keys.chunks(PURGE_KEYS).map(move |keys| Purge {
            keys: keys.to_vec(),
            max_version,
            declared,
        })
    });
    Ok(purges.collect())
}

/// Deletes keys of one shard, unless their version is above `max_version`.
struct Purge {
    keys: Vec<Bytes>,
    max_version: Revision,
    declared: bool,
}

impl Call for Purge {
    /// The number of deleted keys, and the receipt.
    type Output = (u64, Receipt);

    fn message(&self) -> Message {
        let (keys, max_version, declared) = (self.keys.clone(), self.max_version.0, self.declared);
        Message::Purge(v1::PurgeRequest { header: None, keys, max_version, declared })
    }

    fn decode(&self, answer: Answer, _attempts: u32) -> Result<Self::Output, ConvertError> {
        let Answer::Purged(reply) = answer else { return Err(unexpected_answer(&answer)) };
        Ok((reply.deleted, receipt(reply.receipt)?))
    }

    fn receipt((_, receipt): &Self::Output) -> &Receipt {
        receipt
    }
}
