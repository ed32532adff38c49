//! The background task that finishes the intents and commit records of failed coordinators.
//!
//! A leader acts on whatever it sees on two ticks in a row. It asks the home about an intent, and finishes the
//! participants of a record. No timeout decides an outcome (T2), so acting early is safe, and a job that fails is
//! started again on the next tick.
//!
//! An intent is *slow* while its home does not answer. Nobody waits for it while holding a lock or a turn (T3).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use annulus_raft::Group;
use annulus_types::{ErrorKind, Role, ShardId, Token};
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use tokio::time::Instant;

use super::coordinator::STEP_TIMEOUT;
use crate::intents::{Attempt, CommitRecord, IntentFeed};
use crate::operation::{Finish, Forget, Op, Resolve};
use crate::outcome::Outcome;
use crate::serving::Serving;
use crate::shards::Shard;
use crate::transactions::Unfinished;

const TICK: Duration = Duration::from_millis(250);
const SLOW_AFTER: Duration = Duration::from_millis(500);
/// On an overloaded node, a live coordinator can need this long, and helping it would only add work.
const OVERLOAD_GRACE: Duration = Duration::from_secs(1);
/// Applies to each group that jobs wait for, so that an unavailable one does not delay the others.
const MAX_JOBS: usize = 4_096;

/// An attempt id, with the token of an intent or `None` for a commit record.
type LeftoverId = (u64, Option<Token>);

enum Leftover {
    Intent(Token, Attempt),
    Record(Arc<Shard>, Arc<Group>, CommitRecord),
}

struct Sighting {
    since: Instant,
    /// When a job last had an answer.
    answered: Instant,
    shard: ShardId,
    waits_for: Token,
}

/// Runs until it is dropped.
pub async fn resolve_transactions(serving: Arc<Serving>) {
    let mut ticks = serving.env.clock.interval(TICK);
    let mut seen: BTreeMap<LeftoverId, Sighting> = BTreeMap::new();
    let (mut jobs, mut running) = (FuturesUnordered::new(), BTreeSet::new());
    loop {
        tokio::select! {
            biased;
            Some((id, result)) = jobs.next() => {
                running.remove(&id);
                serving.transactions.stats.lock().resolved += u64::from(result == Ok(true));
                match (result, seen.get_mut(&id)) {
                    (Ok(_), Some(sighting)) => sighting.answered = Instant::now(),
                    (Err(token), Some(sighting)) => sighting.waits_for = token,
                    (_, None) => {}
                }
            }
            _ = ticks.tick() => {
                serving.transactions.tick();
                if let Some(table) = serving.tables.current() {
                    // No call waits for a group that a merge has ended, so none would remove it.
                    serving.transactions.unavailable.lock().retain(|id| table.group(*id).is_some());
                }
                let due = serving.survey(&mut seen).into_iter().filter(|(id, _)| running.insert(*id));
                jobs.extend(due.map(|(id, leftover)| serving.resolve(id, leftover)));
            }
        }
    }
}

impl Serving {
    /// Waits until this node is committing nothing, and the shards that it leads have no commit record. Cancel-safe.
    pub(crate) async fn drain_transactions(&self) {
        self.transactions.decided().await;
        for (.., mut feed) in self.led_shards() {
            // If the shard has left its group, the cut finds any record.
            let _ = feed.wait_for(|it| it.records.is_empty()).await;
        }
    }

    /// The shards with transactions in progress that this node leads.
    fn led_shards(&self) -> Vec<(Arc<Shard>, Arc<Group>, IntentFeed)> {
        let is_busy = |feed: &IntentFeed| {
            let in_progress = feed.borrow();
            !in_progress.intents.is_empty() || !in_progress.records.is_empty()
        };
        let led = |shard: Arc<Shard>| {
            let feed =
                self.shards.with_intents(&shard, |feed| is_busy(feed).then(|| feed.clone()))??;
            let group =
                self.host.group(shard.group).filter(|group| group.role().0 == Role::Leader)?;
            Some((shard, group, feed))
        };
        self.shards.all().into_iter().filter_map(led).collect()
    }

    /// Updates `seen` and the statistics, and returns what was also there on the last tick.
    fn survey(&self, seen: &mut BTreeMap<LeftoverId, Sighting>) -> Vec<(LeftoverId, Leftover)> {
        let (mut before, now) = (std::mem::take(seen), Instant::now());
        let (mut due, mut per_group) = (Vec::new(), BTreeMap::new());
        let (mut slow, mut stalled) = (BTreeSet::new(), BTreeMap::new());
        let grace = if self.is_overloaded() { OVERLOAD_GRACE } else { Duration::ZERO };
        let patience = SLOW_AFTER + self.host.round_trip() * 2 + grace;
        for (shard, group, feed) in self.led_shards() {
            let mut note = |id, waits_for, leftover: &dyn Fn() -> Leftover| {
                let known = before.remove(&id);
                if let Some(Sighting { waits_for, answered, .. }) = known
                    && now.saturating_duration_since(answered) >= grace
                {
                    let jobs = per_group.entry(self.group_of(waits_for)).or_insert(0);
                    *jobs += 1;
                    due.extend((*jobs <= MAX_JOBS).then(|| (id, leftover())));
                }
                let new = Sighting { since: now, answered: now, shard: shard.id, waits_for };
                now - seen.entry(id).or_insert(known.unwrap_or(new)).answered
            };
            let in_progress = feed.borrow();
            for (&(token, _), intent) in &in_progress.intents {
                let attempt = intent.attempt;
                let leftover = || Leftover::Intent(token, attempt);
                if note((attempt.id, Some(token)), Token(attempt.home), &leftover) >= patience {
                    slow.insert((token, intent.revision));
                    stalled.insert(group.id(), Arc::clone(&group));
                }
            }
            for (attempt, record) in &in_progress.records {
                let first = Token(record.intents.keys().next().copied().unwrap_or(0));
                note((*attempt, None), first, &|| {
                    Leftover::Record(Arc::clone(&shard), Arc::clone(&group), record.clone())
                });
            }
        }
        *self.shards.slow_intents.lock() = slow;
        stalled.values().for_each(|group| group.review_parked());
        let mut stats = self.transactions.stats.lock();
        stats.locks = seen.keys().filter(|(_, token)| token.is_some()).count();
        let oldest = seen.values().min_by_key(|sighting| sighting.since);
        stats.oldest = oldest.map(|it| Unfinished {
            age: now - it.since,
            shard: it.shard,
            waits_for: it.waits_for,
        });
        due
    }

    /// Returns whether this job removed the leftover, or the token that it waits for.
    async fn resolve(
        &self,
        id: LeftoverId,
        leftover: Leftover,
    ) -> (LeftoverId, Result<bool, Token>) {
        let result = match leftover {
            _ if self.transactions.is_active(id.0) => Ok(false),
            Leftover::Intent(token, attempt) => {
                self.resolve_intent(token, attempt).await.ok_or(Token(attempt.home))
            }
            Leftover::Record(shard, group, record) => {
                self.finish_record(&shard, &group, id.0, &record).await
            }
        };
        (id, result)
    }

    async fn resolve_intent(&self, token: Token, attempt: Attempt) -> Option<bool> {
        let resolve = Op::Resolve(Resolve { attempt, participant: token.0 });
        let resolved = self.step(Token(attempt.home), resolve, Instant::now() + STEP_TIMEOUT).await;
        let version = match resolved.map_err(|error| error.kind) {
            Ok((Outcome::Done { version, .. }, _)) => version,
            // The attempt is still active.
            Err(ErrorKind::PreconditionFailed { .. }) => return Some(false),
            _ => return None,
        };
        let finish = Finish { token: token.0, attempt: attempt.id, committed: version.0 };
        Some(self.finish(finish, Instant::now() + STEP_TIMEOUT).await.ok()?.0 != 0)
    }

    async fn finish_record(
        &self,
        shard: &Shard,
        group: &Group,
        attempt: u64,
        record: &CommitRecord,
    ) -> Result<bool, Token> {
        let deadline = Instant::now() + STEP_TIMEOUT;
        let steps = record.intents.iter().map(|(token, committed)| {
            self.finish(Finish { token: *token, attempt, committed: *committed }, deadline)
        });
        for (token, finished) in record.intents.keys().zip(join_all(steps).await) {
            finished.map_err(|_| Token(*token))?;
        }
        let forget = Op::Forget(Forget { token: shard.first_token().0, attempt });
        Ok(group.propose(shard.id, forget.encode(), STEP_TIMEOUT).await.is_ok())
    }
}
