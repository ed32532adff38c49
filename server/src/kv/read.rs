//! Reads of shards of one group: what vouches for the state, one look at it, a receipt of exactly that.
//!
//! | mode | before the look | after it |
//! | --- | --- | --- |
//! | linearizable | the gate or a confirmation round (R1, R2) | |
//! | session | the state is whole | at least what the session has seen; else wait, ask the leader, look again (R5) |
//! | bounded | the state is whole | not older than the limit (R4) |
//! | any | the state is whole (E6) | |
//!
//! A look takes one or more shards of a message: each is read at one point, with its head and the group's
//! time, so that the receipt tells of that state and no other (R3). Data in memory is read in the task that
//! asks, the rest in one job on another thread.
//!
//! # The age of an answer (R4)
//!
//! The state is vouched for *before* the look: a look sees everything that was acknowledged before that
//! moment, and perhaps newer data. The age is counted from there to *after* the look, so it holds however
//! long the disk took. [`Voucher`] carries the moment from the one side to the other.
//!
//! # Invariants
//!
//! - A reader holds its [`Shard`] from check to last byte (E6), in the job too, which may outlive who asked.
//! - Looks of one message follow each other and share what the reply has room for: nothing that has no room
//!   is held.
//! - Nothing is answered that nobody vouches for. Refusals say NO: reading changes nothing.
//!
//! An engine that fails, or bytes that fail their check, are a defect: the replica answers no reads any more
//! (E6), and the caller is told an id.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use annulus_engine::EngineError;
use annulus_raft::{Group, ReadGrant};
use annulus_runtime::BootTime;
use annulus_types::{Consistency, Error, ErrorKind, Mode, Receipt, Role, ServedBy};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout_at};

use super::Serving;
use super::admit::Context;
use super::budget::Charge;
use super::decide::{self, Before, Position, Step};
use super::look::{Share, ShareReader};
use super::readers::Readers;
use crate::shards::{Looked, SeenAll};
use crate::stored::Value;
use crate::weaken::Weakened;

/// How long a session waits for entries that are on their way here, before the leader is asked. A
/// follower is behind by about a round trip and a sync; longer than this it is cut off or slow.
const SESSION_PATIENCE: Duration = Duration::from_millis(50);

/// What one shard answered: the values of the leading keys, for as many as there was room.
#[derive(Debug)]
pub(super) struct Answer {
    pub(super) receipt: Receipt,
    pub(super) values: Vec<Option<Value>>,
}

/// Who vouches for the state that is looked at next.
#[derive(Clone, Copy, Debug)]
pub(super) struct Voucher {
    served_by: ServedBy,
    role: Role,
    term: u64,
    /// Whatever was acknowledged before this is in it; `None`: nobody can tell.
    since: Option<BootTime>,
}

/// What the reads of one message share.
#[derive(Clone, Copy)]
pub(super) struct Message<'a> {
    pub(super) readers: &'a Readers,
    pub(super) serving: &'a Serving,
    pub(super) context: &'a Context,
    /// Bytes of values that the reply has room for. Held over a look, which may wait for the disk: the next
    /// look must know what this one leaves.
    pub(super) room: &'a Mutex<usize>,
    pub(super) charge: &'a Charge<'a>,
}

/// One message's reading from one group.
pub(super) struct Reading<'a> {
    pub(super) message: Message<'a>,
    pub(super) group: Arc<Group>,
}

/// Shares of one group, and who vouches for its state.
pub(super) struct Vouched {
    pub(super) group: Arc<Group>,
    pub(super) shares: Vec<Arc<Share>>,
    pub(super) voucher: Voucher,
}

/// A read came back without what was asked.
#[derive(Debug, thiserror::Error)]
#[error("a read of one key has no answer for it")]
pub(super) struct NoAnswer;

impl Reading<'_> {
    /// One answer for each share, in their order.
    pub(super) async fn answer(&self, shares: &[Arc<Share>]) -> Vec<Result<Answer, Error>> {
        let answers = match &self.message.context.header.consistency {
            Consistency::Linearizable => self.linearizable(shares).await,
            Consistency::Session => Ok(self.session(shares).await),
            Consistency::Bounded(limit) => self.bounded(shares, *limit).await,
            Consistency::Any => self.any(shares).await,
        };
        answers.unwrap_or_else(|error| all_failed(shares, &error))
    }

    async fn linearizable(
        &self,
        shares: &[Arc<Share>],
    ) -> Result<Vec<Result<Answer, Error>>, Error> {
        let voucher = self.granted(self.message.context.header.strict).await?;
        Ok(self.look(shares, Mode::Linearizable, voucher).await)
    }

    async fn any(&self, shares: &[Arc<Share>]) -> Result<Vec<Result<Answer, Error>>, Error> {
        let voucher = self.local()?;
        Ok(self.look(shares, Mode::Any, voucher).await)
    }

    async fn bounded(
        &self,
        shares: &[Arc<Share>],
        limit: Duration,
    ) -> Result<Vec<Result<Answer, Error>>, Error> {
        let limit_us = u64::try_from(limit.as_micros()).unwrap_or(u64::MAX);
        let judge = |age_us| decide::bounded(limit_us, age_us, Weakened::default());
        let voucher = self.local()?;
        // What is too old already only grows older.
        judge(voucher.age_us(&self.group))?;
        let mut answers = self.look(shares, Mode::Bounded, voucher).await;
        for answer in &mut answers {
            if let Ok(Answer { receipt, .. }) = answer
                && let Err(stale) = judge(receipt.staleness_bound_us)
            {
                *answer = Err(stale);
            }
        }
        Ok(answers)
    }

    async fn session(&self, shares: &[Arc<Share>]) -> Vec<Result<Answer, Error>> {
        let mut answers = BTreeMap::new();
        if let Err(error) = self.follow_session(shares, &mut answers).await {
            for place in 0..shares.len() {
                answers.entry(place).or_insert_with(|| Err(error.clone()));
            }
        }
        answers.into_values().collect()
    }

    /// Looks until every share has its answer; they come by the places of the shares.
    ///
    /// # Errors
    /// Why those that have none will get none.
    async fn follow_session(
        &self,
        shares: &[Arc<Share>],
        answers: &mut BTreeMap<usize, Result<Answer, Error>>,
    ) -> Result<(), Error> {
        let patience = self.message.context.deadline.min(Instant::now() + SESSION_PATIENCE);
        let (mut waited, mut confirmed) = (false, None);
        let mut open: Vec<(usize, Arc<Share>)> = shares.iter().cloned().enumerate().collect();
        loop {
            // Taken before the look: what is applied during it ends the wait at once.
            let applied = self.group.applied_index();
            let voucher = match confirmed {
                Some(voucher) => voucher,
                None => self.local()?,
            };
            let asked: Vec<Arc<Share>> = open.iter().map(|(_, share)| Arc::clone(share)).collect();
            let looked = self.look(&asked, Mode::Session, voucher).await;
            let (mut behind, mut before) = (Vec::new(), None);
            for ((place, share), answer) in open.into_iter().zip(looked) {
                let step = match &answer {
                    Ok(Answer { receipt, .. }) => {
                        let (head, seen) = (receipt.revision, share.seen);
                        let at = Position { head, seen, waited, confirmed: confirmed.is_some() };
                        decide::session(at, Weakened::default())
                    }
                    // Looking again would not mend it.
                    Err(_) => Step::Answer,
                };
                match step {
                    Step::Answer => {
                        answers.insert(place, answer);
                    }
                    Step::HistoryLost => {
                        answers.insert(place, Err(Error::refused(ErrorKind::HistoryLost)));
                    }
                    Step::Again(what) => {
                        before = Some(what);
                        behind.push((place, share));
                    }
                }
            }
            open = behind;
            match before {
                None => return Ok(()),
                Some(Before::Wait) => {
                    let newer = timeout_at(patience, self.group.wait_applied_beyond(applied)).await;
                    // In a busy group there is always something newer.
                    waited = newer.is_err() || Instant::now() >= patience;
                }
                Some(Before::Confirm) => confirmed = Some(self.granted(true).await?),
            }
        }
    }

    /// Vouched for by what this replica knows about itself.
    fn local(&self) -> Result<Voucher, Error> {
        self.group.check_whole()?;
        let since = self.group.vouched();
        let (role, term) = self.group.role();
        Ok(Voucher { served_by: ServedBy::Local, role, term, since })
    }

    /// Vouched for by a linearizable point.
    async fn granted(&self, strict: bool) -> Result<Voucher, Error> {
        let asked = self.message.serving.env.clock.boot();
        let left = self.message.context.remaining();
        Ok(Voucher::of(self.group.read_grant(strict, left).await?, asked))
    }

    /// Looks once at every share, and writes the receipts.
    async fn look(
        &self,
        shares: &[Arc<Share>],
        mode: Mode,
        voucher: Voucher,
    ) -> Vec<Result<Answer, Error>> {
        let shares = shares.to_vec();
        let lot = Vouched { group: Arc::clone(&self.group), shares, voucher };
        self.message.look(&[lot], mode).await
    }
}

impl Voucher {
    /// By a grant that was asked for at this moment.
    fn of(grant: ReadGrant, asked: BootTime) -> Self {
        let since = grant.staleness_bound_us.map(|age_us| match grant.served_by {
            // The round began after this, and saw everything acknowledged before.
            ServedBy::ReadIndex => asked,
            ServedBy::Lease | ServedBy::Local | ServedBy::Log => {
                BootTime(asked.0.saturating_sub(age_us))
            }
        });
        Self { served_by: grant.served_by, role: grant.role, term: grant.term, since }
    }

    /// By the gate of a group that grants a linearizable read at once.
    pub(super) fn at_once(serving: &Serving, group: &Group) -> Option<Self> {
        let asked = serving.env.clock.boot();
        Some(Self::of(group.read_grant_now()?, asked))
    }

    fn age_us(&self, group: &Group) -> Option<u64> {
        self.since.map(|since| group.age_us(since))
    }
}

impl Message<'_> {
    /// Looks once at every share, and writes the receipts: one answer for each share, in their order.
    pub(super) async fn look(&self, lots: &[Vouched], mode: Mode) -> Vec<Result<Answer, Error>> {
        let shares: Vec<Arc<Share>> = lots.iter().flat_map(|lot| lot.shares.clone()).collect();
        let looked = async {
            let mut room = self.room.lock().await;
            let Self { readers, serving, context, .. } = *self;
            let reader = ShareReader {
                readers,
                shards: &serving.shards,
                namespace: context.header.namespace,
                deadline: context.deadline,
            };
            self.charge.add(0)?;
            let looked = reader.look(shares, &mut room).await;
            let seen = looked.iter().map(|look| match look {
                Ok(Ok(Looked::Seen(seen))) => seen.bytes(),
                _ => 0,
            });
            self.charge.add(seen.sum()).map(|()| looked)
        };
        let looked = match looked.await {
            Ok(looked) => looked,
            Err(error) => {
                return lots.iter().flat_map(|lot| all_failed(&lot.shares, &error)).collect();
            }
        };
        let whose = lots.iter().flat_map(|lot| lot.shares.iter().map(move |share| (lot, share)));
        whose
            .zip(looked)
            .map(|((lot, share), looked)| self.told(lot, share, looked?, mode))
            .collect()
    }

    /// What was seen of a share, with its receipt.
    fn told(
        &self,
        lot: &Vouched,
        share: &Share,
        looked: Result<Looked, EngineError>,
        mode: Mode,
    ) -> Result<Answer, Error> {
        let Vouched { group, voucher, .. } = lot;
        let SeenAll { head, shard_time_ms, values } = match looked {
            Ok(Looked::Seen(seen)) => seen,
            Ok(Looked::Switched) => return Err(self.serving.stale_route()),
            Ok(Looked::OutOfReach) => return Err(self.serving.defect("a read", &NoAnswer)),
            Err(error) => {
                group.distrust(&error.to_string());
                return Err(self.serving.defect("a read failed", &error));
            }
        };
        let receipt = Receipt {
            mode,
            shard: share.shard.id,
            epoch: head.epoch,
            node: self.serving.node,
            replica: group.replica(),
            role: voucher.role,
            served_by: voucher.served_by,
            term: voucher.term,
            revision: head.revision,
            staleness_bound_us: voucher.age_us(group),
            shard_time_ms,
            table_version: self.serving.tables.version(),
        };
        Ok(Answer { receipt, values })
    }
}

fn all_failed(shares: &[Arc<Share>], error: &Error) -> Vec<Result<Answer, Error>> {
    shares.iter().map(|_| Err(error.clone())).collect()
}
