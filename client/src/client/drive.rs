//! The loop that takes a call from attempt to attempt.
//!
//! Routes are fetched by the calls that need them, at most one at a time: who holds a table goes on
//! with it while another call fetches a newer one (H7: old routes only cost redirects); who holds
//! none waits. A fetch that fails is an attempt that changed nothing.

use std::time::Duration;

use annulus_proto::convert::Header;
use annulus_proto::v1;
use annulus_types::{Error, ErrorKind, TableVersion, Token};

use super::Inner;
use super::named::Name;
use crate::calls::{Call, Prepared};
use crate::channels::{Deadline, Letter, Limits, late};
use crate::retry::{Access, Failure, Retry, Shares, Step};
use crate::routes::{Target, Want};

const DETOUR_RECHECK: Duration = Duration::from_secs(1);

/// How far a call has come.
pub(super) struct Course {
    pub(super) token: Token,
    pub(super) want: Want,
    pub(super) deadline: Deadline,
    /// How the time of a call with an operation id is divided.
    pub(super) shares: Option<Shares>,
    pub(super) retry: Retry,
    /// The node that was asked last, and did not serve.
    pub(super) last: Option<Target>,
    /// How often a node was asked.
    pub(super) asked: u32,
    pub(super) is_counted: bool,
}

impl Course {
    /// How long an attempt may take that begins now; `None` when it is too late for one.
    pub(super) fn limit(&self, access: Access) -> Option<Limits> {
        let left = self.deadline.left()?;
        let work = self
            .shares
            .map_or_else(|| Some(access.attempt_limit(left)), |shares| shares.attempt(left))?;
        Some(Limits::new(work, left))
    }
}

/// Why the attempts of a call ended without an answer.
pub(super) enum End {
    /// Its writer is gone and nothing is in doubt: another name may be taken.
    Renamed,
    /// The call ends, unless it is in doubt and the question helps.
    Failed(Error),
}

impl Inner {
    /// Takes a call that has no operation id from attempt to attempt. `is_counted`: it is a caller's call.
    pub(super) async fn drive<C: Call>(
        &self,
        call: &Prepared<'_, C>,
        want: Want,
        deadline: &Deadline,
        is_counted: bool,
    ) -> Result<C::Output, Error> {
        let mut course = Course {
            token: call.message.token(),
            want,
            deadline: deadline.clone(),
            shares: None,
            retry: Retry::new(call.access, matches!(want, Want::Node(_))),
            last: None,
            asked: 0,
            is_counted,
        };
        self.attempt(call, None, &mut course).await.map_err(|end| match end {
            End::Failed(error) => error,
            End::Renamed => course.retry.give_up(),
        })
    }

    /// Sends a call, under its name if it has one, until it is judged.
    pub(super) async fn attempt<C: Call>(
        &self,
        call: &Prepared<'_, C>,
        mut name: Option<&mut Name<'_>>,
        course: &mut Course,
    ) -> Result<C::Output, End> {
        while course.limit(call.access).is_some() {
            let (failure, repaired) = match self.aim_on(course).await {
                // The rest of the time is for the question whether the call was applied.
                Err(_) if course.shares.is_some() && course.limit(call.access).is_none() => break,
                Err(failure) => (failure, false),
                Ok(target) => {
                    let Some(limit) = course.limit(call.access) else { break };
                    let attempts = course.retry.attempts() + 1;
                    if course.is_counted {
                        self.counters.attempt(&mut course.asked);
                    }
                    let name = name.as_mut().map(|name| name.op_id());
                    match self.ask(call, name, &target, limit, attempts).await {
                        Ok(output) => return Ok(output),
                        Err(failure) => {
                            let (failure, repaired) =
                                self.learn(&target, course.want, failure, limit.work);
                            let repaired = repaired || moves_on(course.want, &failure);
                            course.last = Some(target);
                            (failure, repaired)
                        }
                    }
                }
            };
            self.go_on(failure, repaired, course).await?;
        }
        Err(End::Failed(course.retry.give_up()))
    }

    /// The node to ask next.
    pub(super) async fn aim_on(&self, course: &Course) -> Result<Target, Failure> {
        self.aim(course.token, course.want, course.last.as_ref(), &course.deadline).await
    }

    /// Judges a failed attempt: pauses if need be, or ends all attempts under this name.
    pub(super) async fn go_on(
        &self,
        failure: Failure,
        repaired: bool,
        course: &mut Course,
    ) -> Result<(), End> {
        let (pause, is_renamed) = match course.retry.after(failure, repaired, self.env.random.u64())
        {
            Step::Fail(error) => return Err(End::Failed(error)),
            Step::AtOnce => return Ok(()),
            Step::After(pause) => (pause, false),
            Step::Renamed(pause) => (pause, true),
        };
        self.pause(pause, &course.retry, course.last.as_mut(), &course.deadline).await;
        if is_renamed {
            // The node was right to refuse, and is asked again.
            course.last = None;
            return Err(End::Renamed);
        }
        Ok(())
    }

    /// Waits before the attempt that follows the one at `last`. The pause ends early when a newly elected leader
    /// of the group answers any call: those that wait for an election need not each find out that it is over.
    /// Each election ends one pause of a call, and none that a node asked for.
    pub(super) async fn pause(
        &self,
        pause: Duration,
        retry: &Retry,
        last: Option<&mut Target>,
        deadline: &Deadline,
    ) {
        let elected = async {
            let Some(last) = last.filter(|_| !retry.is_told_to_wait()) else {
                return std::future::pending().await;
            };
            loop {
                // Before the look, so that no election after it is missed.
                let elected = self.elected.notified();
                let term = self.cache.lock().term(last.group);
                if term > last.term {
                    last.term = term;
                    return;
                }
                elected.await;
            }
        };
        let pause = pause.min(deadline.left().unwrap_or_default());
        // Either will do.
        let _ = tokio::time::timeout(pause, elected).await;
    }

    pub(super) fn now_us(&self) -> u64 {
        self.env.clock.monotonic_us()
    }

    pub(super) fn header(&self) -> Header {
        let cache = self.cache.lock();
        Header { cluster: cache.cluster(), table_version: cache.version(), ..Header::default() }
    }

    /// The header of a call that goes to `target`. Nodes pass on only what comes without a table.
    pub(super) fn header_for(&self, target: &Target) -> Header {
        let header = self.header();
        if target.is_detour {
            return Header { table_version: TableVersion(0), ..header };
        }
        Header { table_version: header.table_version.max(TableVersion(1)), ..header }
    }

    /// Where to send the next attempt, by the routes that are known now.
    pub(super) fn target(&self, token: Token, want: Want, last: Option<&Target>) -> Option<Target> {
        let (cache, now_us) = (self.cache.lock(), self.now_us());
        let target = cache.target(token, want, last.map(|last| last.node), now_us)?;
        if !cache.is_bypassed(target.node, now_us) {
            return Some(target);
        }
        if let Want::Node(node) = want {
            // No other node may answer, but an endpoint may lead to this one.
            let addr = self.channels.connected(cache.cluster(), Some(node)).pop();
            return Some(Target { addr: addr.unwrap_or(target.addr), ..target });
        }
        let failed = last.filter(|last| last.is_detour).map(|last| last.addr.as_str());
        // An older release would forward to the same advertised address, so it is the last choice.
        let mut connected = self.channels.connected(cache.cluster(), None);
        let is_current = |addr: &String| !self.channels.is_legacy(addr);
        if connected.iter().any(is_current) {
            connected.retain(is_current);
        }
        Some(cache.detour(target, &connected, failed, now_us))
    }

    /// The node to ask after `last` did not serve, with routes fetched if they must be.
    pub(super) async fn aim(
        &self,
        token: Token,
        want: Want,
        last: Option<&Target>,
        deadline: &Deadline,
    ) -> Result<Target, Failure> {
        self.ensure_routes(deadline.left().unwrap_or_default()).await?;
        let target = self.target(token, want, last);
        if let Some(target) = target {
            return Ok(target);
        }
        // The table names nobody: it is too old, or no table will.
        self.refresh(deadline.left().unwrap_or_default()).await?;
        let target = self.target(token, want, last);
        target.ok_or_else(|| {
            Failure::Said(match want {
                Want::Node(node) => {
                    Error::bad_request("node", format!("node {node} is not in the routing table"))
                }
                Want::Leader | Want::Anyone { .. } | Want::Replica { .. } => {
                    Error::refused(ErrorKind::NotReady {
                        reason: "the routing table names no node for this key".to_owned(),
                    })
                }
            })
        })
    }

    /// One attempt of a call, under a name if it has one.
    pub(super) async fn ask<C: Call>(
        &self,
        call: &Prepared<'_, C>,
        name: Option<v1::OpId>,
        target: &Target,
        limit: Limits,
        attempt: u32,
    ) -> Result<C::Output, Failure> {
        let letter = Letter {
            header: v1::RequestHeader::from(&call.call.header(self.header_for(target))),
            op: name.or_else(|| call.call.op()),
            call: call.message.clone(),
            repeatable: call.access != Access::Write || name.is_some(),
        };
        let to = self.cache.lock().destination(target);
        let answer = if target.is_detour {
            tokio::select! {
                biased;
                answer = self.channels.carry_alone(to, &letter, limit) => answer?,
                () = self.detour_obsolete(target), if letter.repeatable => {
                    return Err(Failure::Silent(late(&target.addr)));
                }
            }
        } else {
            self.channels.carry(to, &letter, limit).await?
        };
        let output = call.call.open(answer, attempt).map_err(|problem| {
            let id = format!("the answer of node {}: {problem}", target.node);
            Failure::Said(Error {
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

    /// Resolves when a detour through an older release can be replaced by a direct call. Such a node forwards over
    /// client addresses, and may spend the whole deadline failing to.
    async fn detour_obsolete(&self, target: &Target) {
        loop {
            tokio::time::sleep(DETOUR_RECHECK).await;
            let is_bypassed = self.cache.lock().is_bypassed(target.node, self.now_us());
            if !is_bypassed && self.channels.is_legacy(&target.addr) {
                return;
            }
        }
    }

    /// Repairs the routes by what a failure tells. Returns whether it told whom to ask instead.
    pub(super) fn learn(
        &self,
        target: &Target,
        want: Want,
        failure: Failure,
        limit: Duration,
    ) -> (Failure, bool) {
        let now_us = self.now_us();
        let mut cache = self.cache.lock();
        if target.is_detour {
            // A member that the client does reach may know better.
            cache.not_leading(target);
            return (failure, false);
        }
        let repaired = match &failure {
            Failure::Unreachable(_) | Failure::Delayed(_) | Failure::Stalled(_) => {
                drop(cache);
                return (self.unreachable(target, want, failure), false);
            }
            Failure::Silent(error) => {
                if matches!(error.kind, ErrorKind::DeadlineExceeded { .. }) {
                    let waited_us = u64::try_from(limit.as_micros()).unwrap_or(u64::MAX);
                    cache.late(target, waited_us, now_us);
                } else {
                    cache.broken(target, now_us);
                }
                false
            }
            Failure::Said(error) => {
                cache.alive(target.node, now_us);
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

    /// The address of `target` did not lead to its node in time. Returns what that means for the call.
    fn unreachable(&self, target: &Target, want: Want, failure: Failure) -> Failure {
        let (mut cache, now_us) = (self.cache.lock(), self.now_us());
        let unprobed = cache.unreachable(target.node, now_us);
        let has_detour = cache.is_bypassed(target.node, now_us) && !matches!(want, Want::Node(_));
        // A node that is only slow to connect probably still leads.
        if !(has_detour && matches!(failure, Failure::Delayed(_))) {
            cache.gone(target, now_us);
        }
        let is_forwarder = cache.is_forwarder();
        drop(cache);
        unprobed.into_iter().for_each(|node| self.await_node(node));
        match failure {
            // The forwarding node will tell whether the group has a quorum.
            Failure::Unreachable(why) if has_detour => Failure::Delayed(why),
            Failure::Delayed(why) if is_forwarder => Failure::Unreachable(why),
            other => other,
        }
    }
}

/// Whether the next replica is asked at once: this one has no state that is new enough, or cannot tell, and
/// another one may have.
pub(super) fn moves_on(want: Want, failure: &Failure) -> bool {
    let Failure::Said(error) = failure else { return false };
    let is_behind = matches!(
        error.kind,
        ErrorKind::TooStale { .. } | ErrorKind::NotReady { .. } | ErrorKind::NotLeader { .. }
    );
    is_behind && matches!(want, Want::Replica { .. })
}
