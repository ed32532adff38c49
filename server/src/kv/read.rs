//! Executes reads: proves that the replica is fresh enough, fetches the keys, and builds the receipts.
//!
//! | mode | check before the fetch | check after the fetch |
//! | --- | --- | --- |
//! | linearizable | leader lease or heartbeat round (R1, R2); pending writes (T4) | |
//! | session | replica is caught up | state includes the session's revision; otherwise catch up and retry (R5) |
//! | bounded | replica is caught up | staleness is within the limit (R4) |
//! | any | replica is caught up (E6) | |
//!
//! The keys of a shard are read from one state together with its revision, so the receipt describes exactly that state
//! (R3). Only the receipt's time runs on after the last entry, so that remaining TTLs keep falling in an idle shard.
//!
//! # Staleness (R4)
//!
//! Freshness is proven *before* the fetch, so the fetch sees every write that was acknowledged before the time in the
//! [`Proof`]. Staleness is measured from that time until *after* the fetch, so the bound holds however slow the disk
//! is.
//!
//! # Invariants
//!
//! - A read pins its [`Shard`](crate::shards::Shard) until it finishes (E6). So does its disk job, which may outlive
//!   the caller.
//! - The fetches of one request run one at a time and share the room in the reply, so they stop reading once it is
//!   full.
//! - Every result has a proof. Every rejection reports "not applied", because reads change nothing.
//!
//! After an engine error or a checksum mismatch, the replica stops serving reads (E6) and the caller gets an internal
//! error.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use annulus_engine::EngineError;
use annulus_proto::v1;
use annulus_raft::{Group, ReadGrant};
use annulus_runtime::BootTime;
use annulus_types::{Consistency, Error, ErrorKind, Mode, Receipt, Role, ServedBy};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout_at};

use super::admit::Context;
use super::budget::Charge;
use super::explain::stage_us;
use super::fetch::{Fetcher, ShardKeys};
use super::freshness::{self, CatchUp, SessionState, Step};
use super::readers::Readers;
use crate::operation::get;
use crate::serving::{Serving, stale_route};
use crate::shards::{KeysRead, ReadResult};
use crate::stored::Value;
use crate::weaken::Weakened;

/// How long a session read waits for new log entries before it asks the leader. A healthy follower lags by about one
/// round trip and one disk sync.
const SESSION_WAIT_TIMEOUT: Duration = Duration::from_millis(50);

/// The result of reading one shard. `values` may cover only the first keys if the reply is full.
#[derive(Debug)]
pub(super) struct ShardValues {
    pub(super) receipt: Receipt,
    pub(super) values: Vec<Option<Value>>,
    /// Set if the caller asks for the stage times.
    pub(super) stages: Option<ReadStages>,
}

/// The stages of a read.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReadStages {
    confirm_us: u32,
    fetch_us: u32,
}

pub(super) fn get_reply(
    receipt: &Receipt,
    value: Option<Value>,
    stages: Option<ReadStages>,
) -> v1::GetReply {
    let mut reply = get::reply(receipt, value);
    if let (Some(ReadStages { confirm_us, fetch_us }), Some(receipt)) = (stages, &mut reply.receipt)
    {
        receipt.explanation = Some(v1::Explanation { confirm_us, fetch_us, ..Default::default() });
    }
    reply
}

/// Evidence of how fresh a replica's state is, obtained before reading it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Proof {
    served_by: ServedBy,
    role: Role,
    term: u64,
    /// The state includes every write that was acknowledged before this time. `None` if no such time is known.
    since: Option<BootTime>,
    /// How long the replica waited for this proof, or 0 if it had one.
    confirm_us: u32,
}

/// The state that all reads of one request share.
#[derive(Clone, Copy)]
pub(super) struct ReadScope<'a> {
    pub(super) readers: &'a Readers,
    pub(super) serving: &'a Serving,
    pub(super) context: &'a Context,
    /// The remaining bytes for values in the reply. The lock is held during a fetch, even across disk I/O, because the
    /// next fetch needs to know how much is left.
    pub(super) room: &'a Mutex<usize>,
    pub(super) charge: &'a Charge<'a>,
}

/// The reads of one request from one group.
pub(super) struct GroupRead<'a> {
    pub(super) scope: ReadScope<'a>,
    pub(super) group: Arc<Group>,
}

/// The requested keys of one group, with the group's proof of freshness.
pub(super) struct ProvenKeys {
    pub(super) group: Arc<Group>,
    pub(super) requests: Vec<Arc<ShardKeys>>,
    pub(super) proof: Proof,
}

#[derive(Debug, thiserror::Error)]
#[error("the read returned no result for its key")]
pub(super) struct MissingResult;

/// Keeps the first bounded read from failing because the replica has polled at its idle rate. Most of the deadline is
/// left for another replica.
pub(super) async fn refresh_if_idle(group: &Group, context: &Context) {
    if let Consistency::Bounded(limit) = context.header.consistency
        && group.needs_refresh(limit)
    {
        Box::pin(group.refresh_staleness(context.remaining() / 4)).await;
    }
}

impl GroupRead<'_> {
    /// Returns one result per shard, in order.
    pub(super) async fn run(&self, requests: &[Arc<ShardKeys>]) -> Vec<Result<ShardValues, Error>> {
        let results = match &self.scope.context.header.consistency {
            Consistency::Linearizable => self.linearizable(requests).await,
            Consistency::Session => Ok(Box::pin(self.session(requests)).await),
            Consistency::Bounded(limit) => self.bounded(requests, *limit).await,
            Consistency::Any => self.any(requests).await,
        };
        results.unwrap_or_else(|error| all_failed(requests, &error))
    }

    async fn linearizable(
        &self,
        requests: &[Arc<ShardKeys>],
    ) -> Result<Vec<Result<ShardValues, Error>>, Error> {
        let proof = self.linearizable_proof(self.scope.context.header.strict).await?;
        let ReadScope { serving, context, .. } = self.scope;
        let mut locked = Vec::new();
        for (position, request) in requests.iter().enumerate() {
            let waited =
                serving.wait_for_keys(&request.shard, &request.keys, context.deadline).await;
            locked.extend(waited.err().map(|error| (position, error)));
        }
        let mut results = self.fetch(requests, Mode::Linearizable, proof).await;
        for (position, error) in locked {
            results[position] = Err(error);
        }
        Ok(results)
    }

    async fn any(
        &self,
        requests: &[Arc<ShardKeys>],
    ) -> Result<Vec<Result<ShardValues, Error>>, Error> {
        let proof = self.local_proof()?;
        Ok(self.fetch(requests, Mode::Any, proof).await)
    }

    async fn bounded(
        &self,
        requests: &[Arc<ShardKeys>],
        limit: Duration,
    ) -> Result<Vec<Result<ShardValues, Error>>, Error> {
        let limit_us = u64::try_from(limit.as_micros()).unwrap_or(u64::MAX);
        let check_age = |age_us| freshness::bounded(limit_us, age_us, Weakened::default());
        refresh_if_idle(&self.group, self.scope.context).await;
        let proof = self.local_proof()?;
        // Check the staleness before the fetch too, because it can only grow in the meantime.
        check_age(proof.age_us(&self.group))?;
        let mut results = self.fetch(requests, Mode::Bounded, proof).await;
        for result in &mut results {
            if let Ok(ShardValues { receipt, .. }) = result
                && let Err(stale) = check_age(receipt.staleness_bound_us)
            {
                *result = Err(stale);
            }
        }
        Ok(results)
    }

    async fn session(&self, requests: &[Arc<ShardKeys>]) -> Vec<Result<ShardValues, Error>> {
        let mut results = BTreeMap::new();
        if let Err(error) = self.retry_session(requests, &mut results).await {
            for position in 0..requests.len() {
                results.entry(position).or_insert_with(|| Err(error.clone()));
            }
        }
        results.into_values().collect()
    }

    /// Retries until every shard has a result in `results`, keyed by the shard's position. An error applies to all
    /// shards that have no result yet.
    async fn retry_session(
        &self,
        requests: &[Arc<ShardKeys>],
        results: &mut BTreeMap<usize, Result<ShardValues, Error>>,
    ) -> Result<(), Error> {
        let wait_until = self.scope.context.deadline.min(Instant::now() + SESSION_WAIT_TIMEOUT);
        let (mut waited, mut confirmed) = (false, None);
        let mut open: Vec<(usize, Arc<ShardKeys>)> = requests.iter().cloned().enumerate().collect();
        loop {
            // Read the applied index first, so that a log entry applied during the fetch ends the wait at once.
            let applied = self.group.applied_index();
            let proof = match confirmed {
                Some(proof) => proof,
                None => self.local_proof()?,
            };
            let requests: Vec<Arc<ShardKeys>> =
                open.iter().map(|(_, shard_keys)| Arc::clone(shard_keys)).collect();
            let fetched = self.fetch(&requests, Mode::Session, proof).await;
            let (mut behind, mut catch_up) = (Vec::new(), None);
            for ((position, shard_keys), result) in open.into_iter().zip(fetched) {
                let step = match &result {
                    Ok(ShardValues { receipt, .. }) => {
                        let (head, seen) = (receipt.revision, shard_keys.seen);
                        let at =
                            SessionState { head, seen, waited, confirmed: confirmed.is_some() };
                        freshness::session(at, Weakened::default())
                    }
                    // Retrying would not fix the error.
                    Err(_) => Step::Answer,
                };
                match step {
                    Step::Answer => {
                        results.insert(position, result);
                    }
                    Step::HistoryLost => {
                        results.insert(position, Err(Error::refused(ErrorKind::HistoryLost)));
                    }
                    Step::Retry(how) => {
                        catch_up = Some(how);
                        behind.push((position, shard_keys));
                    }
                }
            }
            open = behind;
            match catch_up {
                None => return Ok(()),
                Some(CatchUp::Wait) => {
                    let newer =
                        timeout_at(wait_until, self.group.wait_applied_beyond(applied)).await;
                    // Check the clock too, because in a busy group the wait never times out.
                    waited = newer.is_err() || Instant::now() >= wait_until;
                }
                Some(CatchUp::Confirm) => confirmed = Some(self.linearizable_proof(true).await?),
            }
        }
    }

    /// Derives the replica's freshness from its own state, without contacting the leader.
    fn local_proof(&self) -> Result<Proof, Error> {
        self.group.check_caught_up()?;
        self.group.demand_freshness();
        let since = self.group.current_as_of();
        let (role, term) = self.group.role();
        Ok(Proof { served_by: ServedBy::Local, role, term, since, confirm_us: 0 })
    }

    /// Confirms that the replica is fresh enough for a linearizable read.
    async fn linearizable_proof(&self, strict: bool) -> Result<Proof, Error> {
        if !strict && let Some(proof) = Proof::from_lease(self.scope.serving, &self.group) {
            return Ok(proof);
        }
        let requested_at = self.scope.serving.env.clock.boot();
        let (left, started) = (self.scope.context.remaining(), Instant::now());
        let grant = Box::pin(self.group.read_grant(strict, left)).await?;
        let confirm_us = stage_us(started.elapsed());
        Ok(Proof { confirm_us, ..Proof::from_grant(grant, requested_at) })
    }

    /// Fetches the keys of this group once and builds the receipts.
    async fn fetch(
        &self,
        requests: &[Arc<ShardKeys>],
        mode: Mode,
        proof: Proof,
    ) -> Vec<Result<ShardValues, Error>> {
        let requests = requests.to_vec();
        let proven = ProvenKeys { group: Arc::clone(&self.group), requests, proof };
        self.scope.fetch(&[proven], mode).await
    }
}

impl Proof {
    /// Derives the replica's freshness from a read permission (lease or read index) requested at `requested_at`.
    fn from_grant(grant: ReadGrant, requested_at: BootTime) -> Self {
        let since = grant.staleness_bound_us.map(|age_us| match grant.served_by {
            // The heartbeat round started after the request, so it covers all earlier writes.
            ServedBy::ReadIndex => requested_at,
            ServedBy::Lease | ServedBy::Local | ServedBy::Log => {
                BootTime(requested_at.0.saturating_sub(age_us))
            }
        });
        Self {
            served_by: grant.served_by,
            role: grant.role,
            term: grant.term,
            since,
            confirm_us: 0,
        }
    }

    /// Returns a proof of freshness if the group's leader lease allows a linearizable read without waiting.
    pub(super) fn from_lease(serving: &Serving, group: &Group) -> Option<Self> {
        let requested_at = serving.env.clock.boot();
        Some(Self::from_grant(group.read_grant_now()?, requested_at))
    }

    fn age_us(&self, group: &Group) -> Option<u64> {
        self.since.map(|since| group.age_us(since))
    }
}

impl ReadScope<'_> {
    /// Fetches the keys once and builds the receipts. Returns one result per shard, in order.
    pub(super) async fn fetch(
        &self,
        groups: &[ProvenKeys],
        mode: Mode,
    ) -> Vec<Result<ShardValues, Error>> {
        let requests: Vec<Arc<ShardKeys>> =
            groups.iter().flat_map(|proven| proven.requests.clone()).collect();
        self.serving.quotas.touch(requests.iter().flat_map(|request| &request.keys));
        let started = self.context.header.explain.then(Instant::now);
        let fetched = async {
            let mut room = self.room.lock().await;
            let Self { readers, serving, context, .. } = *self;
            let reader = Fetcher {
                readers,
                shards: &serving.shards,
                namespace: context.header.namespace,
                deadline: context.deadline,
            };
            self.charge.add(0)?;
            let fetched = reader.fetch(requests, &mut room).await;
            let seen = fetched.iter().map(|result| match result {
                Ok(Ok(ReadResult::Found(seen))) => seen.bytes(),
                _ => 0,
            });
            self.charge.add(seen.sum()).map(|()| fetched)
        };
        let fetched = match fetched.await {
            Ok(fetched) => fetched,
            Err(error) => {
                return groups
                    .iter()
                    .flat_map(|proven| all_failed(&proven.requests, &error))
                    .collect();
            }
        };
        let fetch_us = started.map(|started| stage_us(started.elapsed()));
        let owners = groups
            .iter()
            .flat_map(|proven| proven.requests.iter().map(move |shard_keys| (proven, shard_keys)));
        owners
            .zip(fetched)
            .map(|((proven, shard_keys), fetched)| {
                self.with_receipt(proven, shard_keys, fetched?, mode, fetch_us)
            })
            .collect()
    }

    /// Adds the receipt to a shard's values, or converts its failure to an error.
    fn with_receipt(
        &self,
        proven: &ProvenKeys,
        shard_keys: &ShardKeys,
        fetched: Result<ReadResult, EngineError>,
        mode: Mode,
        fetch_us: Option<u32>,
    ) -> Result<ShardValues, Error> {
        let ProvenKeys { group, proof, .. } = proven;
        let KeysRead { head, shard_time_ms, values } = match fetched {
            Ok(ReadResult::Found(seen)) => seen,
            Ok(ReadResult::Replaced) => return Err(stale_route()),
            Ok(ReadResult::NotCached) => {
                return Err(self.serving.internal_error("disk read failed", &MissingResult));
            }
            Err(error) => {
                group.distrust(&error.to_string());
                return Err(self.serving.internal_error("read failed", &error));
            }
        };
        let receipt = Receipt {
            mode,
            shard: shard_keys.shard.id,
            epoch: head.epoch,
            node: self.serving.node,
            replica: group.replica(),
            role: proof.role,
            served_by: proof.served_by,
            term: proof.term,
            revision: head.revision,
            staleness_bound_us: proof.age_us(group),
            shard_time_ms: shard_time_ms.max(head.shard_time_ms(group.estimated_time_ms())),
            table_version: self.serving.tables.version(),
        };
        if mode == Mode::Linearizable {
            let is_overdue =
                |value: &Value| (1..=receipt.shard_time_ms).contains(&value.deadline_ms);
            let read = shard_keys.keys.iter().zip(&values);
            let overdue = read.filter(|(_, value)| value.as_ref().is_some_and(is_overdue));
            self.serving.check_overdue(overdue.map(|(key, _)| key))?;
            if proof.role == Role::Leader {
                // A scan begins with a read of no keys.
                let requests = if shard_keys.keys.is_empty() { 1 } else { values.len() };
                let bytes = values.iter().flatten().map(|value| value.value.len()).sum();
                let token = shard_keys.shard.first_token();
                self.serving.shards.leader_requests.add(token, requests);
                self.serving.shards.leader_requests.add_read_bytes(token, bytes);
            }
        }
        let stages = fetch_us.map(|fetch_us| ReadStages { confirm_us: proof.confirm_us, fetch_us });
        Ok(ShardValues { receipt, values, stages })
    }
}

fn all_failed(requests: &[Arc<ShardKeys>], error: &Error) -> Vec<Result<ShardValues, Error>> {
    requests.iter().map(|_| Err(error.clone())).collect()
}
