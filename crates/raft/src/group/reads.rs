//! Decides when a replica may serve a read from its local state.
//!
//! A linearizable read needs a [`ReadGrant`], from the leader's lease or from a heartbeat round (R1, R2). A stale read
//! needs a replica that has caught up once (E6), and gets a bound on the age of its data (R3, R4).

use std::time::Duration;

use annulus_peers::{Route, Timing};
use annulus_proto::v1;
use annulus_proto::v1::envelope::Body;
use annulus_runtime::BootTime;
use annulus_types::{Error, ErrorKind, Role, ServedBy};
use annulus_wal::Vote;
use tokio::sync::watch;

use crate::group::Group;
use crate::lease::LeaseView;
use crate::weaken::Weaken;

/// Permission to read local state, which includes every write acknowledged before the request arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadGrant {
    /// How the replica established that its state is recent enough.
    pub served_by: ServedBy,
    /// This replica's role at the time of the grant.
    pub role: Role,
    pub term: u64,
    /// The maximum age of the data in microseconds; `None` if unknown.
    pub staleness_bound_us: Option<u64>,
}

impl Group {
    /// Waits up to `limit` until a linearizable read may use local state (R1, R2). Cancel-safe.
    ///
    /// A `strict` read requires a heartbeat round that starts after the call. Followers serve only strict reads, and
    /// ask the leader for that round. After a strict grant this replica has applied everything that the leader had
    /// applied when asked, so a revision that is still missing is lost (R5).
    ///
    /// # Errors
    /// `NotLeader` on a follower if the read is not strict or no leader responds. On timeout, `NoQuorum`, or
    /// `Overloaded` if the leader [has a quorum](Self::has_quorum).
    pub async fn read_grant(&self, strict: bool, limit: Duration) -> Result<ReadGrant, Error> {
        // Only a redirect makes clients leave a distrusted replica that has handed over its leadership.
        if self.distrusted().is_some() && !self.is_leader() {
            return Err(self.not_leader());
        }
        self.check_trusted()?;
        let Ok(granted) = tokio::time::timeout(limit, self.grant_unless_destroyed(strict)).await
        else {
            // With a lease, a read that is not strict waits only for the entry that is being applied.
            return Err(if strict {
                Error::refused(ErrorKind::NoQuorum)
            } else {
                self.batcher.late()
            });
        };
        // The replica may have been marked as corrupt during the wait.
        self.check_trusted()?;
        granted
    }

    /// The fast path of [`Group::read_grant`]: returns a grant only if no waiting is needed.
    #[must_use]
    pub fn read_grant_now(&self) -> Option<ReadGrant> {
        self.check_trusted().ok()?;
        let lease = &self.replica.lease;
        let vote = lease.view().leading?;
        // Check the lease before loading the commit index that was sent to followers (R2).
        let is_valid = lease.is_valid(self.env.clock.boot());
        let is_applied = lease.published() <= self.replica.progress.applied().id.index;
        (is_valid && is_applied).then(|| self.granted(ServedBy::Lease, vote.term))
    }

    /// Whether this replica has a valid lease, and has therefore applied everything that earlier leaders committed.
    #[must_use]
    pub fn can_grant_reads(&self) -> bool {
        self.check_trusted().is_ok() && self.replica.lease.is_valid(self.env.clock.boot())
    }

    /// Like `grant`, but fails as soon as the replica is being destroyed.
    async fn grant_unless_destroyed(&self, strict: bool) -> Result<ReadGrant, Error> {
        tokio::select! {
            // Poll the common case first.
            biased;
            granted = self.grant(strict) => granted,
            () = self.replica.health.until_ended() => {
                let reason = "the replica is being destroyed".to_owned();
                Err(Error::not_ready(reason))
            }
        }
    }

    async fn grant(&self, strict: bool) -> Result<ReadGrant, Error> {
        let lease = &self.replica.lease;
        let view = lease.view();
        let Some(vote) = view.leading else {
            return if strict { self.grant_from_leader().await } else { Err(self.not_leader()) };
        };
        if !strict && lease.is_valid(self.env.clock.boot()) {
            // R2: this index is loaded after the read arrived, so it covers every commit index sent to followers.
            self.replica.progress.wait_applied(lease.published()).await;
            return Ok(self.granted(ServedBy::Lease, vote.term));
        }
        self.strict_index(vote).await?;
        Ok(self.granted(ServedBy::ReadIndex, vote.term))
    }

    /// Serves a strict read on a follower: fetches the leader's read index and waits until it is applied.
    async fn grant_from_leader(&self) -> Result<ReadGrant, Error> {
        let requested_at = self.env.clock.boot();
        let Some(index) = self.fetch_read_index().await else { return Err(self.not_leader()) };
        if !self.weaken.is(Weaken::ReadBeforeApplied) {
            self.replica.progress.wait_applied(index).await;
        }
        let age = self.env.clock.boot().since(requested_at);
        let (role, term) = self.role();
        Ok(ReadGrant {
            served_by: ServedBy::ReadIndex,
            role,
            term,
            staleness_bound_us: Some(u64::try_from(age.as_micros()).unwrap_or(u64::MAX)),
        })
    }

    /// Gets a read index from the leader, confirmed by a heartbeat round that starts after the call. Returns `None` if
    /// no leader is known or the round fails. Cancel-safe.
    pub(crate) async fn fetch_read_index(&self) -> Option<u64> {
        if let Some(vote) = self.replica.lease.view().leading {
            return self.strict_index(vote).await.ok();
        }
        let (leader, node) = self.replica.presumed_leader()?;
        let route = Route { group: self.id(), from: self.replica(), to: leader };
        let request = Body::ReadIndex(v1::ReadIndexRequest {});
        match self.links.request(node, route, request).await {
            Ok(Body::ReadIndexReply(v1::ReadIndexReply { index })) => index,
            _ => None,
        }
    }

    /// Returns a read index for a strict read (R1 d): loads the index, waits until a quorum confirms later heartbeats
    /// in the term of `vote`, then waits until the index is applied.
    pub(crate) async fn strict_index(&self, vote: Vote) -> Result<u64, Error> {
        let lease = &self.replica.lease;
        let mut watch = lease.watch();
        // A new leader may not know the commit index until it has applied an entry of its own term.
        self.wait_as_leader(&mut watch, vote, |view| view.own_entry_applied).await?;
        let index = lease.published().max(self.replica.progress.applied().id.index);
        let loaded = self.env.clock.boot();
        if self.raft.trigger().heartbeat().await.is_err() {
            return Err(self.not_leader());
        }
        // Strictly later: a heartbeat sent in the same microsecond may predate the read index.
        let is_confirmed = |view: LeaseView| view.horizon.is_some_and(|horizon| horizon > loaded);
        self.wait_as_leader(&mut watch, vote, is_confirmed).await?;
        self.replica.progress.wait_applied(index).await;
        Ok(index)
    }

    /// Waits until `condition` holds. Fails once the leadership of `vote` has ended or its lease is revoked.
    async fn wait_as_leader(
        &self,
        watch: &mut watch::Receiver<LeaseView>,
        vote: Vote,
        condition: impl Fn(LeaseView) -> bool,
    ) -> Result<(), Error> {
        loop {
            let view = *watch.borrow_and_update();
            if view.leading != Some(vote) || view.revoked {
                return Err(self.not_leader());
            }
            if condition(view) {
                return Ok(());
            }
            if watch.changed().await.is_err() {
                return Err(self.not_leader());
            }
        }
    }

    fn granted(&self, served_by: ServedBy, term: u64) -> ReadGrant {
        // A leader deposed during the wait has no confirmed heartbeat, so its staleness is unknown, not zero.
        let horizon = self.replica.lease.view().horizon;
        let now = self.env.clock.boot();
        let staleness_bound_us = horizon.map(|horizon| now.0.saturating_sub(horizon.0));
        ReadGrant { served_by, role: Role::Leader, term, staleness_bound_us }
    }

    /// Checks that the replica may serve reads of consistency `any`: it has caught up once and is not corrupt (E6).
    pub fn check_caught_up(&self) -> Result<(), Error> {
        self.check_trusted()?;
        if self.replica.progress.is_caught_up() {
            return Ok(());
        }
        let reason = "the replica has not caught up since it was created".to_owned();
        Err(Error::not_ready(reason))
    }

    /// The local time before which every acknowledged write is applied here (R4); `None` if unknown.
    ///
    /// To bound the staleness of a read, call this, read the data, then pass the result to [`Group::age_us`]. The state
    /// only gets newer in between, so the bound holds for the data read (R3). Costs two atomic loads, plus a clock read
    /// on a leader.
    #[must_use]
    pub fn current_as_of(&self) -> Option<BootTime> {
        // A sole voter's lease reports an infinite time, so cap it at the present.
        let own = self.replica.lease.current_as_of().map(|since| since.min(self.env.clock.boot()));
        own.max(self.replica.progress.freshness.reached())
    }

    /// Has the leader polled at the full rate for a while. Call this for every stale read.
    pub fn demand_freshness(&self) {
        self.replica.progress.freshness.demand(self.env.clock.boot());
    }

    /// Demands freshness, and returns whether a read with this `limit` could fail only because polls have been at their
    /// idle rate. [`Group::refresh_staleness`] then helps.
    #[must_use]
    pub fn needs_refresh(&self, limit: Duration) -> bool {
        let (freshness, now) = (&self.replica.progress.freshness, self.env.clock.boot());
        freshness.demand(now);
        let Timing { poll, ping, .. } = self.links.options().timing;
        let is_close = |age: Duration| age > poll && age.abs_diff(limit) <= ping;
        freshness.demanded_for(now) <= ping
            && self.current_as_of().is_some_and(|at| is_close(now.since(at)))
    }

    /// Lowers the staleness bound by asking the leader now. Gives up after `patience`, or after one idle interval of
    /// the polls. Cancel-safe.
    pub async fn refresh_staleness(&self, patience: Duration) {
        let (progress, asked_at) = (&self.replica.progress, self.env.clock.boot());
        let refresh = async {
            let index = self.fetch_read_index().await?;
            progress.wait_applied(index).await;
            Some(index)
        };
        let patience = patience.min(self.links.options().timing.ping);
        if let Ok(Some(index)) = tokio::time::timeout(patience, refresh).await {
            progress.record_read_index(index, asked_at);
        }
    }

    /// The microseconds elapsed since a time returned by [`Group::current_as_of`].
    #[must_use]
    pub fn age_us(&self, as_of: BootTime) -> u64 {
        self.env.clock.boot().0.saturating_sub(as_of.0)
    }

    /// The replica's staleness bound in microseconds; `None` if unknown (R4). For status reports; reads must follow the
    /// steps in [`Group::current_as_of`].
    #[must_use]
    pub fn staleness_bound_us(&self) -> Option<u64> {
        self.current_as_of().map(|since| self.age_us(since))
    }

    /// Whether this replica holds a leader lease, or is in contact with a leader that does. It may lag nevertheless.
    #[must_use]
    pub fn has_working_leader(&self) -> bool {
        let now = self.env.clock.boot();
        if self.replica.lease.is_valid(now) {
            return true;
        }
        // Heartbeats also come from a leader that has lost its majority, or that this node cannot dial. Neither answers
        // polls. The second lease allows for the round trip.
        let timing = self.links.options().timing;
        let max_poll_age = timing.poll.max(timing.ping) + timing.lease * 2;
        let last_answered = self.replica.progress.freshness.last_answered();
        self.has_heard_leader(timing.lease)
            && last_answered.is_some_and(|sent_at| now.since(sent_at) <= max_poll_age)
    }
}
