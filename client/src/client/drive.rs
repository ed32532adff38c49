//! The retry loop of a single call.
//!
//! Calls fetch routes on demand, one fetch at a time. Meanwhile other calls use the cached table, because stale routes
//! only cost redirects (H7), or wait if there is none. A failed fetch counts as an attempt that changed nothing.

use std::time::Duration;

use annulus_proto::calls::KvRequest as _;
use annulus_proto::convert::Header;
use annulus_proto::v1;
use annulus_types::{Error, ErrorKind, TableVersion, Token};

use super::Inner;
use super::exactly_once::OpIdGuard;
use super::measure::Measurement;
use crate::calls::{Call, Prepared};
use crate::channels::{CallRequest, Deadline, Limits, late};
use crate::explain::wire_header;
use crate::retry::{Access, Failure, Retry, RetryBudget, Step, TimeBudget};
use crate::routes::{Selector, Target};

const DETOUR_RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The state of a call across its attempts.
pub(super) struct CallState {
    pub(super) token: Token,
    pub(super) selector: Selector,
    pub(super) deadline: Deadline,
    /// The split of the deadline between attempts and a final status request. Set for mutations with an operation id.
    pub(super) budget: Option<TimeBudget>,
    pub(super) retry: Retry,
    /// The target of the last failed attempt.
    pub(super) last: Option<Target>,
    /// The number of requests sent, for statistics.
    pub(super) sent: u32,
    pub(super) is_counted: bool,
}

impl CallState {
    /// The limits of an attempt that starts now, or `None` if it is too late for one.
    pub(super) fn limit(&self, access: Access) -> Option<Limits> {
        let left = self.deadline.left()?;
        let work = self
            .budget
            .map_or_else(|| Some(access.attempt_limit(left)), |budget| budget.attempt(left))?;
        Some(Limits::new(work, left))
    }
}

/// Why the retry loop stopped without a result.
pub(super) enum Stop {
    /// The writer (client session) expired and no attempt can have been applied, so the call may use a new id.
    NewWriter,
    /// No attempt can have been applied, and the node asks for a long wait. The call must give up its id first, or
    /// the writer's window would hold up all later writes to the shard.
    Refused(Error),
    /// The call failed. If the outcome is unknown, a status request may still resolve it.
    Failed(Error),
}

impl Inner {
    /// Runs a call without assigning it an operation id. `is_counted` is false for internal calls, which the statistics
    /// omit.
    pub(super) async fn drive<C: Call>(
        &self,
        call: &Prepared<'_, C>,
        selector: Selector,
        deadline: &Deadline,
        is_counted: bool,
    ) -> Result<C::Output, Error> {
        let mut state = CallState {
            token: call.message.token(),
            selector,
            deadline: deadline.clone(),
            budget: None,
            retry: Retry::new(call.access, matches!(selector, Selector::Node(_))),
            last: None,
            sent: 0,
            is_counted,
        };
        self.attempt(call, None, &mut state).await.map_err(|end| match end {
            Stop::Failed(error) | Stop::Refused(error) => error,
            Stop::NewWriter => state.retry.give_up(),
        })
    }

    /// Sends a call, with its operation id if it has one, until it succeeds, fails permanently or times out.
    pub(super) async fn attempt<C: Call>(
        &self,
        call: &Prepared<'_, C>,
        mut guard: Option<&mut OpIdGuard<'_>>,
        state: &mut CallState,
    ) -> Result<C::Output, Stop> {
        while state.limit(call.access).is_some() {
            let (failure, repaired) = match self.next_target(state).await {
                // The remaining time is reserved for the status request.
                Err(_) if state.budget.is_some() && state.limit(call.access).is_none() => break,
                Err(failure) => (failure, false),
                Ok(target) => {
                    let Some(mut limit) = state.limit(call.access) else { break };
                    let attempts = state.retry.attempts() + 1;
                    if matches!(call.message, v1::pipeline_call::Call::OpenSnapshot(_)) {
                        // The call waits in the node's queue, and a retry would lose its place.
                        limit = Limits::new(limit.total, limit.total);
                    } else if call.may_be_slow() {
                        let work = limit.work.saturating_mul(attempts.saturating_pow(2));
                        let usable = state.budget.map_or(work, |it| it.usable(limit.total));
                        limit = Limits::new(work.min(usable), limit.total);
                    }
                    if state.is_counted {
                        self.counters.attempt(&mut state.sent);
                    }
                    let op = guard.as_mut().map(|guard| guard.op_id());
                    let measurement = Measurement::start(self, &target, state.selector);
                    let result = self.send_throttled(call, op, &target, limit, state).await;
                    measurement.finish(&result);
                    match result {
                        Ok(output) => return Ok(output),
                        Err(failure) => {
                            let failure = refuse_if_too_old(failure, call);
                            let (failure, repaired) =
                                self.update_routes(&target, state.selector, failure, limit.work);
                            let repaired =
                                repaired || should_try_next_replica(state.selector, &failure);
                            state.last = Some(target);
                            (failure, repaired)
                        }
                    }
                }
            };
            if let Failure::Reported(error) = &failure
                && error.asks_for_less()
                && !state.retry.in_doubt()
            {
                if C::IS_FORWARDED && self.cache.lock().is_forwarder() {
                    // Retries inside a node would add to the load, and hide it from the caller.
                    return Err(Stop::Failed(error.clone()));
                }
                if guard.is_some() {
                    return Err(Stop::Refused(error.clone()));
                }
            }
            self.handle_failure(failure, repaired, state).await?;
        }
        Err(Stop::Failed(state.retry.give_up()))
    }

    /// Picks the target of the next attempt.
    pub(super) async fn next_target(&self, state: &CallState) -> Result<Target, Failure> {
        self.resolve_target(state.token, state.selector, state.last.as_ref(), &state.deadline).await
    }

    /// Handles a failed attempt: backs off if needed, or stops the retry loop.
    pub(super) async fn handle_failure(
        &self,
        failure: Failure,
        repaired: bool,
        state: &mut CallState,
    ) -> Result<(), Stop> {
        if state.selector == Selector::Leader && failure.is_from_busy_leader() {
            // The next node would only redirect the call, and is probably busy too.
            let cache = self.cache.lock();
            state.last.take_if(|last| cache.leader_of(last.group) == Some(last.node));
        }
        let (pause, needs_new_writer) =
            match state.retry.after(failure, repaired, self.env.random.u64()) {
                Step::Fail(error) => return Err(Stop::Failed(error)),
                Step::AtOnce => return Ok(()),
                Step::After(pause) => (pause, false),
                Step::NewWriter(pause) => (pause, true),
            };
        let latest = match (state.budget, state.deadline.left()) {
            // The status request needs its share of the time.
            (Some(budget), Some(left)) if state.retry.in_doubt() => {
                Deadline::after(&self.env.clock, budget.spare(left))
            }
            _ => state.deadline.clone(),
        };
        self.pause(pause, &state.retry, state.last.as_mut(), &latest).await;
        if needs_new_writer {
            // The attempt failed because the writer expired, not because of the node, so try the same node again.
            state.last = None;
            return Err(Stop::NewWriter);
        }
        Ok(())
    }

    /// Backs off after a failed attempt at `last`.
    ///
    /// The pause ends early when a newly elected leader of the group replies to any call, so that waiting calls need
    /// not each discover the new leader. An election shortens at most one pause per call, and never a pause that a node
    /// requested.
    pub(super) async fn pause(
        &self,
        pause: Duration,
        retry: &Retry,
        last: Option<&mut Target>,
        deadline: &Deadline,
    ) {
        let elected = async {
            let Some(last) = last.filter(|_| !retry.has_retry_after()) else {
                return std::future::pending().await;
            };
            loop {
                // Subscribe before reading the term, so that no election is missed.
                let elected = self.elected.notified();
                let term = self.cache.lock().term(last.group);
                if term > last.term {
                    last.term = term;
                    return;
                }
                elected.await;
            }
        };
        let left = deadline.left().unwrap_or_default();
        let is_affordable = !retry.is_charged() || self.retry_budget.withdraw(self.now_us());
        let pause = if is_affordable {
            pause
        } else {
            pause.max(RetryBudget::backoff(left, self.env.random.u64()))
        };
        let pause = pause.min(left);
        // Continue on either the timeout or an election.
        let _ = tokio::time::timeout(pause, elected).await;
    }

    pub(super) fn now_us(&self) -> u64 {
        self.env.clock.monotonic_us()
    }

    pub(super) fn header(&self) -> Header {
        let cluster = self.channels.cluster.get().copied();
        Header { cluster, table_version: self.cache.lock().version(), ..Header::default() }
    }

    /// The header for a request to `target`. Nodes forward a request only if its table version is 0.
    pub(super) fn header_for(&self, target: &Target) -> Header {
        let header = self.header();
        if target.is_detour {
            return Header { table_version: TableVersion(0), ..header };
        }
        Header { table_version: header.table_version.max(TableVersion(1)), ..header }
    }

    /// Picks the next target from the cached routes.
    pub(super) fn target(
        &self,
        token: Token,
        selector: Selector,
        last: Option<&Target>,
    ) -> Option<Target> {
        let (cache, now_us) = (self.cache.lock(), self.now_us());
        let target = cache.target(token, selector, last.map(|last| last.node), now_us)?;
        if target.is_detour || !cache.is_bypassed(target.node, now_us) {
            return Some(target);
        }
        if let Selector::Node(node) = selector {
            // A call to a chosen node cannot be forwarded, but an endpoint may connect to that node directly.
            let addr = self.channels.connected(cache.cluster(), Some(node)).pop();
            return Some(Target { addr: addr.unwrap_or(target.addr), ..target });
        }
        let failed = last.filter(|last| last.is_detour).map(|last| last.addr.as_str());
        // A node of an older release would forward to the same unreachable address, so such a node is the last resort.
        let mut connected = self.channels.connected(cache.cluster(), None);
        let is_current = |addr: &String| !self.channels.is_legacy(addr);
        if connected.iter().any(is_current) {
            connected.retain(is_current);
        }
        Some(cache.detour(target, &connected, failed, now_us))
    }

    /// Picks the next target after `last` failed, fetching routes if necessary.
    pub(super) async fn resolve_target(
        &self,
        token: Token,
        selector: Selector,
        last: Option<&Target>,
        deadline: &Deadline,
    ) -> Result<Target, Failure> {
        self.ensure_routes(deadline.left().unwrap_or_default()).await?;
        let target = self.target(token, selector, last);
        if let Some(target) = target {
            return Ok(target);
        }
        // The cached table has no suitable node and may be stale.
        self.refresh(deadline.left().unwrap_or_default()).await?;
        let target = self.target(token, selector, last);
        target.ok_or_else(|| {
            Failure::Reported(match selector {
                Selector::Node(node) | Selector::Keeper(node) => {
                    Error::bad_request("node", format!("node {node} is not in the routing table"))
                }
                Selector::Leader | Selector::Any { .. } | Selector::Replica { .. } => {
                    Error::refused(ErrorKind::NotReady {
                        reason: "the routing table has no node for this key".to_owned(),
                    })
                }
            })
        })
    }

    /// Like [`Self::send_attempt`], but refuses a mutation itself if its group has asked for less.
    async fn send_throttled<C: Call>(
        &self,
        call: &Prepared<'_, C>,
        op: Option<v1::OpId>,
        target: &Target,
        limit: Limits,
        state: &CallState,
    ) -> Result<C::Output, Failure> {
        let is_mutation = call.message.spec().effect.is_mutation();
        let flow = (target.group, matches!(call.message, v1::pipeline_call::Call::Txn(_)));
        if is_mutation {
            let is_short = state.budget.is_some_and(|budget| budget.is_short(limit.total));
            let roll = || self.env.random.u64();
            let admitted = self.throttle.admit(flow, is_short, self.now_us(), roll);
            admitted.map_err(Failure::Reported)?;
        }
        let result = self.send_attempt(call, op, target, limit, state.retry.attempts() + 1).await;
        match &result {
            Ok(_) if is_mutation => self.throttle.record(flow, None, self.now_us()),
            Err(Failure::Reported(error)) if is_mutation => {
                self.throttle.record(flow, Some(error), self.now_us());
            }
            _ => {}
        }
        result
    }

    /// Sends one attempt and decodes its reply.
    pub(super) async fn send_attempt<C: Call>(
        &self,
        call: &Prepared<'_, C>,
        op: Option<v1::OpId>,
        target: &Target,
        limit: Limits,
        attempt: u32,
    ) -> Result<C::Output, Failure> {
        let header = call.call.header(self.header_for(target));
        let request = CallRequest {
            header: wire_header(header, call.observation.as_deref()),
            op: op.or_else(|| call.call.op()),
            call: call.message.clone(),
            retryable: call.access != Access::Write || op.is_some(),
            is_urgent: call.is_urgent,
        };
        let to = self.cache.lock().destination(target);
        let answer = if target.is_detour {
            tokio::select! {
                biased;
                answer = self.channels.send_unary(to, &request, limit.for_any_node()) => answer?,
                () = self.detour_obsolete(target), if request.retryable => {
                    return Err(Failure::NoReply(late(&target.addr)));
                }
            }
        } else {
            self.channels.send(to, &request, limit).await?
        };
        if let Some(observation) = &call.observation {
            observation.receive(answer.receipt());
        }
        let output = call.call.decode(answer, attempt).map_err(|problem| {
            let id = format!("invalid reply from node {}: {problem}", target.node);
            Failure::Reported(Error {
                kind: ErrorKind::Internal { id },
                may_have_applied: call.access.after_answer(),
                retry_after_ms: 0,
            })
        })?;
        let is_elected = self.cache.lock().answered(target, C::receipt(&output), self.now_us());
        if is_elected {
            self.elected.notify_waiters();
        }
        Ok(output)
    }

    /// Resolves when a call that is forwarded by a node of an older release can be sent directly instead. Such a node
    /// forwards to advertised client addresses, and may spend the whole deadline failing to reach them.
    async fn detour_obsolete(&self, target: &Target) {
        if self.cache.lock().is_forwarding() {
            return std::future::pending().await;
        }
        loop {
            tokio::time::sleep(DETOUR_RECHECK_INTERVAL).await;
            let is_bypassed = self.cache.lock().is_bypassed(target.node, self.now_us());
            if !is_bypassed && self.channels.is_legacy(&target.addr) {
                return;
            }
        }
    }

    /// Updates the route cache after a failure. Also returns whether the failure pointed to a better target.
    pub(super) fn update_routes(
        &self,
        target: &Target,
        selector: Selector,
        failure: Failure,
        limit: Duration,
    ) -> (Failure, bool) {
        let now_us = self.now_us();
        let mut cache = self.cache.lock();
        if target.is_detour {
            // Forget the cached leader, because a directly reachable member may know the current one.
            cache.not_leading(target);
            cache.endpoint_failed(&target.addr, &failure);
            return (failure, false);
        }
        let repaired = match &failure {
            Failure::Unreachable(_) | Failure::Delayed(_) | Failure::Stalled(_) => {
                drop(cache);
                return (self.unreachable(target, selector, failure), false);
            }
            Failure::NoReply(error) => {
                if matches!(error.kind, ErrorKind::DeadlineExceeded { .. }) {
                    let waited_us = u64::try_from(limit.as_micros()).unwrap_or(u64::MAX);
                    cache.timed_out(target, waited_us, now_us);
                } else {
                    cache.broken(target, now_us);
                }
                false
            }
            Failure::Reported(error) => {
                cache.mark_alive(target.node, now_us);
                match &error.kind {
                    ErrorKind::NotLeader { leader } => cache.redirected(target, *leader, now_us),
                    ErrorKind::StaleRoute { routes } => cache.rerouted(routes.as_deref()),
                    ErrorKind::Moving { .. } => cache.rerouted(None),
                    _ => false,
                }
            }
        };
        (failure, repaired)
    }

    /// Records that `target` was not reachable at its address, and reclassifies the failure for the retry policy.
    fn unreachable(&self, target: &Target, selector: Selector, failure: Failure) -> Failure {
        let (mut cache, now_us) = (self.cache.lock(), self.now_us());
        let unprobed = cache.unreachable(target.node, now_us);
        let has_detour =
            cache.is_bypassed(target.node, now_us) && !matches!(selector, Selector::Node(_));
        // A node that is only slow to connect is probably still the leader, so do not mark it down if forwarding works.
        if !(has_detour && matches!(failure, Failure::Delayed(_))) {
            cache.mark_down(target, now_us);
        }
        let is_forwarder = cache.is_forwarder();
        drop(cache);
        unprobed.into_iter().for_each(|node| self.await_node(node));
        match failure {
            // The forwarding node will report whether the group has a quorum.
            Failure::Unreachable(why) if has_detour => Failure::Delayed(why),
            Failure::Delayed(why) if is_forwarder => Failure::Unreachable(why),
            other => other,
        }
    }
}

/// Turns gRPC's own rejection of a newer call into a final error. It comes from a node of an older release, and the
/// cluster cannot have the call's state machine version while that node serves it.
///
/// Such a node also rejects a fence with another tag. A malformed fence is reported for `fence.key` or `fence.token`.
/// It rejects range guards and transactions without changes too, and takes a request id for an invalid writer.
fn refuse_if_too_old(failure: Failure, call: &Prepared<'_, impl Call>) -> Failure {
    let lacks_call = failure.is_unimplemented() && call.message.spec().min_machine_version > 1;
    let lacks_feature = match &failure {
        Failure::Reported(Error { kind: ErrorKind::BadRequest { field, .. }, .. }) => {
            (field == "fence" && call.call.fence().is_some())
                || (field == "op.writer"
                    && call.call.op().is_some_and(|op| op.request_id().is_some()))
                || crate::calls::needs_newer_node(&call.message, field)
        }
        _ => false,
    };
    if lacks_call || lacks_feature {
        return Failure::Reported(Error::refused(ErrorKind::Unimplemented));
    }
    failure
}

/// Whether to try the next replica without a backoff, because this one is too stale or cannot prove its freshness.
pub(super) fn should_try_next_replica(selector: Selector, failure: &Failure) -> bool {
    let Failure::Reported(error) = failure else { return false };
    let is_behind = matches!(
        error.kind,
        ErrorKind::TooStale { .. } | ErrorKind::NotReady { .. } | ErrorKind::NotLeader { .. }
    );
    is_behind && matches!(selector, Selector::Replica { .. })
}
