//! The part of leases that lives in a leader's memory. The replicated part is [`crate::lease_table`].
//!
//! A lease is stored in one shard, its *home*. The home's leader renews it in memory (`timers`), and proposes its end
//! when it is due. Its keys can be in any shard. The leaders of those shards ask the home how long the lease has left
//! (`polls`), and purge the keys once it has ended. `driver` does the I/O for both.
//!
//! # Invariants
//!
//! - Every answer is given under a read grant, and "ended" is only ever answered from applied state.
//! - A leadership gives each lease a full TTL from the moment it first sees it. That moment follows every keep-alive
//!   that an earlier leader confirmed, so a leader change never shortens a lease.
//! - A leadership never renews a lease whose end it has proposed, and the proposal is void in any other leadership.
//! - No promise reaches beyond the lease's stored limit, which ends a lease that leader changes would keep alive.
//!
//! While a home has no majority, its leases do not end and their keys stay.

mod driver;
mod polls;
mod timers;

use std::collections::{BTreeMap, BTreeSet};

use annulus_proto::v1;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_proto::v1::pipeline_call::Call;
use annulus_raft::{Group, ReadGrant};
use annulus_types::features::LEASE_VERSION;
use annulus_types::{
    Error, ErrorKind, GroupId, LeaseId, MayHaveApplied, Mode, NamespaceId, Owner, Receipt,
    Revision, Role, ShardId,
};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;

pub use self::driver::run;
use self::timers::{Now, Timers, Verdict};
use crate::lease_table::{Lease, LeaseKey, ShardLeases};
use crate::operation::{EndLease, ExtendLease, Op};
use crate::serving::{Serving, stale_route};
use crate::shards::{ReadFrom, ReadResult, Shard};

/// A call needs at most one proposal, unless the leadership or the lease changes meanwhile.
const MAX_ROUNDS: usize = 3;

/// The lease timers of the shards that this node leads.
#[derive(Debug, Default)]
pub struct Leases {
    homes: Mutex<BTreeMap<(GroupId, ShardId), Leadership>>,
}

/// The latest leadership of this node over one shard.
#[derive(Debug, Default)]
struct Leadership {
    term: u64,
    /// `None` once the leadership is over. The term is kept, so that a delayed call cannot start it afresh.
    timers: Option<Timers>,
}

impl Leadership {
    /// The timers of `term`, or `None` if that leadership is over.
    fn timers(&mut self, term: u64, now_ms: u64) -> Option<&mut Timers> {
        if term > self.term {
            *self = Self { term, timers: Some(Timers::new(now_ms)) };
        }
        let timers = self.timers.as_mut().filter(|_| term == self.term)?;
        timers.confirm_leadership(now_ms);
        Some(timers)
    }
}

/// Ends the leaderships that are not in `current`, and forgets those of the groups that are not `present` on this node.
/// A delayed call cannot start one of the latter afresh, because its lease table is gone.
fn end_leaderships(
    homes: &mut BTreeMap<(GroupId, ShardId), Leadership>,
    current: &BTreeSet<(GroupId, ShardId)>,
    present: &BTreeSet<GroupId>,
) {
    homes.retain(|id, leadership| {
        if !current.contains(id) {
            leadership.timers = None;
        }
        present.contains(&id.0)
    });
}

/// The rights of the caller of a lease call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Requester {
    /// `None` while authentication is off, and for a node that acts for itself.
    pub owner: Option<Owner>,
    /// Whether the caller may inspect the leases of others.
    pub is_admin: bool,
    /// Whether the caller may see the reply fields that are meant for nodes.
    pub is_node: bool,
}

/// A lease call that is served from memory.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Query {
    KeepAlive(LeaseId),
    Inspect { lease: LeaseId, list_revoked: bool },
}

impl Query {
    pub(crate) fn lease(self) -> LeaseId {
        let (Self::KeepAlive(lease) | Self::Inspect { lease, .. }) = self;
        lease
    }
}

enum Step {
    Reply(Box<v1::LeaseReply>),
    /// The operation must be applied before the call can be answered.
    Propose(Op),
}

/// Serves `KeepAlive` or `InspectLease`. Every error reports "not applied", because both calls are safe to repeat.
pub(crate) async fn serve(
    serving: &Serving,
    query: Query,
    requester: Requester,
    deadline: Instant,
) -> Result<v1::LeaseReply, Error> {
    let remaining = || deadline.saturating_duration_since(Instant::now());
    let unsettled = || Error::not_ready("the lease is being extended or ended");
    for _ in 0..MAX_ROUNDS {
        let (shard, group) = serving.locate(query.lease().token())?;
        serving.check_version(&group, LEASE_VERSION)?;
        let grant = match group.read_grant_now() {
            Some(grant) => grant,
            None => Box::pin(group.read_grant(false, remaining())).await?,
        };
        let op = match evaluate(serving, &shard, &group, grant, query, requester)? {
            Step::Reply(reply) => return Ok(*reply),
            Step::Propose(op) => op.encode(),
        };
        Box::pin(group.propose(shard.id, op, remaining())).await.map_err(|error| {
            if error.may_have_applied == MayHaveApplied::No { error } else { unsettled() }
        })?;
    }
    Err(unsettled())
}

fn evaluate(
    serving: &Serving,
    shard: &Shard,
    group: &Group,
    grant: ReadGrant,
    query: Query,
    requester: Requester,
) -> Result<Step, Error> {
    let (id, cluster) = (query.lease(), serving.host.options().own.cluster);
    let (lease, renews) = (LeaseKey::from(id), matches!(query, Query::KeepAlive(_)));
    let (table, shard_ms) = table_of(serving, shard, group)?;
    let mut reply = v1::LeaseReply {
        receipt: Some((&receipt(serving, shard, group, grant, shard_ms)).into()),
        lease: id.to_string(),
        ..Default::default()
    };

    // The table is read under the lock, so that the driver cannot miss the removal of a lease that gets a timer here.
    let mut homes = serving.leases.homes.lock();
    let now = Now { local_ms: local_ms(serving), shard_ms };
    let leadership = homes.entry((shard.group, shard.id)).or_default();
    let timers = leadership.timers(grant.term, now.local_ms).ok_or_else(deposed)?;
    let stored = table.get(lease).ok_or_else(stale_route)?;
    if requester.is_node && matches!(query, Query::Inspect { list_revoked: true, .. }) {
        let revoked = timers.revoked(now.local_ms);
        reply.revoked = revoked.map(|lease| lease.id(cluster).to_string()).collect();
    }
    let Some(stored) = stored.filter(|_| id.belongs_to(cluster)) else {
        return Ok(Step::Reply(Box::new(reply)));
    };
    if renews || !requester.is_admin {
        check_owner(stored.owner, requester.owner)?;
    }
    let verdict =
        if renews { timers.renew(lease, stored, now) } else { timers.inspect(lease, stored, now) };
    Ok(match verdict {
        Verdict::Alive { remaining_ms } => {
            let owner = stored.owner.filter(|_| requester.is_node);
            let owner = owner.map(|owner| Bytes::copy_from_slice(&owner.0)).unwrap_or_default();
            let ttl_ms = stored.ttl_ms;
            Step::Reply(Box::new(v1::LeaseReply {
                alive: true,
                ttl_ms,
                remaining_ms,
                owner,
                ..reply
            }))
        }
        Verdict::NeedsExtension => Step::Propose(Op::ExtendLease(ExtendLease { lease })),
        Verdict::Due => Step::Propose(Op::EndLease(EndLease {
            lease,
            term: grant.term,
            leader: group.replica(),
        })),
    })
}

/// A stored lease with the time that it has left.
pub(crate) struct Listed {
    pub lease: LeaseKey,
    pub stored: Lease,
    /// 0 if the lease is due, but its end has not been applied yet.
    pub remaining_ms: u64,
}

/// Adds the remaining times to the leases that `select` reads from the shard's table. Needs a read grant of `term`.
pub(crate) fn list(
    serving: &Serving,
    shard: &Shard,
    term: u64,
    shard_ms: u64,
    select: impl FnOnce() -> Option<Vec<(LeaseKey, Lease)>>,
) -> Result<Vec<Listed>, Error> {
    // The table is read under the lock, as in `evaluate`.
    let mut homes = serving.leases.homes.lock();
    let now = Now { local_ms: local_ms(serving), shard_ms };
    let leadership = homes.entry((shard.group, shard.id)).or_default();
    let timers = leadership.timers(term, now.local_ms).ok_or_else(deposed)?;
    let listed = |(lease, stored)| match timers.inspect(lease, stored, now) {
        Verdict::Alive { remaining_ms } => Listed { lease, stored, remaining_ms },
        Verdict::NeedsExtension | Verdict::Due => Listed { lease, stored, remaining_ms: 0 },
    };
    Ok(select().ok_or_else(stale_route)?.into_iter().map(listed).collect())
}

/// The leases of a shard that this node leads, and the shard's time.
pub(crate) fn table_of(
    serving: &Serving,
    shard: &Shard,
    group: &Group,
) -> Result<(ShardLeases, u64), Error> {
    let table = serving.shards.leases(shard).ok_or_else(stale_route)?;
    let shard_ms = table.shard_time_ms(group.clock_ms().ok_or_else(deposed)?);
    Ok((table, shard_ms))
}

fn deposed() -> Error {
    Error::refused(ErrorKind::NotLeader { leader: None })
}

pub(crate) fn receipt(
    serving: &Serving,
    shard: &Shard,
    group: &Group,
    grant: ReadGrant,
    shard_time_ms: u64,
) -> Receipt {
    // The answer does not depend on the revision, so it is not worth a disk read.
    let revision = match serving.shards.read_keys(shard, NamespaceId(0), &[], 0, ReadFrom::Memory) {
        Ok(ReadResult::Found(read)) => read.head.revision,
        _ => Revision(0),
    };
    Receipt {
        mode: Mode::Linearizable,
        shard: shard.id,
        epoch: shard.epoch,
        node: serving.node,
        replica: group.replica(),
        role: grant.role,
        served_by: grant.served_by,
        term: grant.term,
        revision,
        staleness_bound_us: grant.staleness_bound_us,
        shard_time_ms,
        table_version: serving.tables.version(),
    }
}

/// Checks that `owner` may attach a key to `lease`, and that the lease is alive. If it ends before the write is applied,
/// the key is purged like any other.
pub(crate) async fn check_put(
    serving: &Serving,
    lease: LeaseId,
    owner: Option<Owner>,
    deadline: Instant,
) -> Result<(), Error> {
    let reply = ask_home(serving, lease, false, deadline).await.map_err(|error| {
        // The home's routing errors would mislead the caller about the key's shard.
        Error::not_ready(format!("the shard that stores the lease is unavailable: {error}"))
    })?;
    if !reply.alive {
        return Err(Error::lease_ended());
    }
    check_owner(reply.owner.as_ref().try_into().ok().map(Owner), owner)
}

/// Inspects a lease with the rights of this node, wherever its home is.
async fn ask_home(
    serving: &Serving,
    lease: LeaseId,
    list_revoked: bool,
    deadline: Instant,
) -> Result<v1::LeaseReply, Error> {
    if serving.find(lease.token()).is_some_and(|(_, group)| group.role().0 == Role::Leader) {
        let node = Requester { owner: None, is_admin: true, is_node: true };
        return serve(serving, Query::Inspect { lease, list_revoked }, node, deadline).await;
    }
    let request = v1::InspectLeaseRequest { header: None, lease: lease.to_string(), list_revoked };
    let limit = deadline.saturating_duration_since(Instant::now());
    match serving.forward.forward(Call::InspectLease(request), limit).await? {
        Answer::Lease(reply) => Ok(reply),
        _ => Err(Error::not_ready("unexpected reply to InspectLease")),
    }
}

fn check_owner(stored: Option<Owner>, caller: Option<Owner>) -> Result<(), Error> {
    match (stored, caller) {
        (Some(stored), Some(caller)) if stored != caller => {
            Err(Error::refused(ErrorKind::Forbidden))
        }
        _ => Ok(()),
    }
}

/// Timers use the monotonic clock. It stops during a suspend, which can only make a lease longer.
fn local_ms(serving: &Serving) -> u64 {
    serving.env.clock.monotonic_us() / 1_000
}

#[cfg(test)]
mod tests;
