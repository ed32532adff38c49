//! Takes the cuts for clients' snapshots, one at a time, on the leader of token 0 (R7).
//!
//! # Invariants
//!
//! - A cut serves only calls that were waiting when its attempt began, so its instant lies within each of them.
//! - Attempts pause writes for at most 1 % of the time, plus [`MAX_CREDIT`] and one attempt.
//!
//! The calls of a failed attempt get `NotReady`, and their clients retry.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use annulus_proto::convert::SnapshotToken;
use annulus_proto::v1;
use annulus_runtime::OnEnd;
use annulus_types::limits::MAX_DEADLINE;
use annulus_types::{Error, ErrorKind, NodeId, Owner, SNAPSHOTS};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::coordinator::Coordinator;
use super::{BackupService, DRAIN_HOLDS, mark_hold, micros};
use crate::serving::Serving;
use crate::snapshots::{Claim, MAX_SNAPSHOTS};

/// Each pause must be followed or preceded by this many times its length without one.
const PAUSE_FACTOR: u32 = 100;
/// The pause time that a coordinator can save up.
const MAX_CREDIT: Duration = Duration::from_secs(2);
const MIN_GAP: Duration = Duration::from_millis(200);
/// While there is credit, a pause is followed by this many times its length, up to [`MAX_GAP`]. A loop of calls would
/// otherwise spend the credit so fast that a busy cluster lost a tenth of its writes.
const GAP_FACTOR: u32 = 50;
const MAX_GAP: Duration = Duration::from_secs(1);
/// A call waits for the next attempt only if it then has this much time left.
const ATTEMPT_TIME: Duration = Duration::from_millis(100);
const MAX_WAITING: usize = MAX_SNAPSHOTS / 2;

/// Spaces the attempts. Pure.
struct Pacer {
    /// When the pauses so far will have been earned back. The credit starts full, so that a new cluster is quick.
    repaid: Instant,
    next_attempt: Instant,
    /// Why the last attempt failed before it paused anything. It explains a refusal better than the short wait does.
    obstacle: Option<Error>,
}

impl Pacer {
    fn new(now: Instant) -> Self {
        Self { repaid: now, next_attempt: now, obstacle: None }
    }

    /// Records an attempt that has just failed in its first round.
    fn note_obstacle(&mut self, error: Error, now: Instant) {
        self.charge(Duration::ZERO, now);
        self.obstacle = Some(error);
    }

    /// Records an attempt that has just ended.
    fn charge(&mut self, pause: Duration, now: Instant) {
        self.obstacle = None;
        self.repaid = self.repaid.max(now) + pause * PAUSE_FACTOR;
        let overdrawn = (self.repaid - now).saturating_sub(MAX_CREDIT * PAUSE_FACTOR);
        let gap = (pause * GAP_FACTOR).clamp(MIN_GAP, MAX_GAP).max(2 * pause);
        self.next_attempt = now + overdrawn.max(gap);
    }

    /// Refuses a call that cannot wait for the next attempt.
    fn check(&self, deadline: Instant, now: Instant) -> Result<(), Error> {
        if self.next_attempt > now && self.next_attempt + ATTEMPT_TIME > deadline {
            return Err(self
                .obstacle
                .clone()
                .unwrap_or_else(|| overloaded(self.next_attempt - now)));
        }
        Ok(())
    }
}

fn overloaded(wait: Duration) -> Error {
    Error::overloaded_at(SNAPSHOTS, u32::try_from(wait.as_millis()).unwrap_or(u32::MAX))
}

struct Waiter {
    claim: Claim,
    deadline: Instant,
    done: oneshot::Sender<Result<SnapshotToken, Error>>,
}

impl Waiter {
    fn refuse(self, error: Error) {
        // The caller may have timed out.
        let _ = self.done.send(Err(error));
    }
}

/// The calls that wait for a cut.
pub(super) struct Queue(Mutex<State>);

struct State {
    waiting: Vec<Waiter>,
    /// Whether a task serves `waiting`.
    is_served: bool,
    pacer: Pacer,
}

impl Queue {
    pub(super) fn new() -> Self {
        let pacer = Pacer::new(Instant::now());
        Self(Mutex::new(State { waiting: Vec::new(), is_served: false, pacer }))
    }

    /// Refuses the calls that cannot wait, and returns the time of the next attempt if any are left.
    fn next_attempt(&self) -> Option<Instant> {
        let (state, now) = (&mut *self.0.lock(), Instant::now());
        for waiter in std::mem::take(&mut state.waiting) {
            match state.pacer.check(waiter.deadline, now) {
                Ok(()) => state.waiting.push(waiter),
                Err(error) => waiter.refuse(error),
            }
        }
        state.is_served = !state.waiting.is_empty();
        state.is_served.then_some(state.pacer.next_attempt)
    }
}

impl BackupService {
    /// Waits for the next cut, and opens a snapshot on it.
    pub(crate) async fn open_snapshot(
        &self,
        serving: &Arc<Serving>,
        owner: Option<Owner>,
        ttl_ms: u64,
        deadline: Instant,
    ) -> Result<SnapshotToken, Error> {
        let random = &serving.env.random;
        let id = (u128::from(random.u64()) << 64 | u128::from(random.u64())).to_be_bytes();
        let (done, opened) = oneshot::channel();
        {
            let mut state = self.snapshots.0.lock();
            state.pacer.check(deadline, Instant::now())?;
            let is_own = |waiter: &&Waiter| owner.is_some() && waiter.claim.owner == owner;
            let own_waiting = state.waiting.iter().filter(is_own).count();
            if state.waiting.len() >= MAX_WAITING || own_waiting >= MAX_WAITING / 2 {
                return Err(overloaded(MIN_GAP));
            }
            state.waiting.push(Waiter { claim: Claim { id, owner, ttl_ms }, deadline, done });
            if !std::mem::replace(&mut state.is_served, true) {
                let task = self.clone().serve_waiting(Arc::clone(serving));
                serving.env.tasks.spawn("snapshot coordinator", OnEnd::Ignore, task);
            }
        }
        match timeout_at(deadline, opened).await {
            Ok(opened) => opened.unwrap_or_else(|_| Err(Error::not_ready("the node is stopping"))),
            Err(_) => {
                let stage = "waiting for the leaders to capture the snapshot".to_owned();
                Err(Error::refused(ErrorKind::DeadlineExceeded { stage }))
            }
        }
    }

    async fn serve_waiting(self, serving: Arc<Serving>) {
        while let Some(next_attempt) = self.snapshots.next_attempt() {
            tokio::select! {
                biased;
                _ = serving.env.tasks.stop_requested() => {
                    let mut state = self.snapshots.0.lock();
                    state.waiting.clear();
                    state.is_served = false;
                    return;
                }
                () = sleep_until(next_attempt) => {}
            }
            let waiters = std::mem::take(&mut self.snapshots.0.lock().waiting);
            match Box::pin(self.attempt(&serving, waiters)).await {
                Ok(pause) => {
                    serving.snapshots.pause_us.fetch_add(micros(pause), Ordering::Relaxed);
                    self.snapshots.0.lock().pacer.charge(pause, Instant::now());
                }
                Err(error) => self.snapshots.0.lock().pacer.note_obstacle(error, Instant::now()),
            }
        }
    }

    /// Answers all of `waiters`, and returns for how long that has paused transactions or writes. Fails only in the
    /// first round, which pauses nothing.
    async fn attempt(
        &self,
        serving: &Arc<Serving>,
        mut waiters: Vec<Waiter>,
    ) -> Result<Duration, Error> {
        let hold = mark_hold(serving.host.round_trip());
        // Each round has a shorter limit of its own.
        let deadline = Instant::now() + MAX_DEADLINE;
        let coordinator = Coordinator::new(self, serving, hold, Vec::new(), deadline);
        let refused = match coordinator.prepare_snapshots(&claims_of(&waiters)).await {
            Ok(refused) => refused,
            Err(error) => {
                refuse_all(waiters, error.clone());
                return Err(error);
            }
        };
        for waiter in waiters.extract_if(.., |waiter| refused.contains(&waiter.claim.id[..])) {
            waiter.refuse(overloaded(MIN_GAP));
        }
        waiters.retain(|waiter| !waiter.done.is_closed());
        if waiters.is_empty() {
            return Ok(Duration::ZERO);
        }

        let started = Instant::now();
        let claims = claims_of(&waiters);
        let cut = coordinator.cut_snapshots(&claims).await;
        // Nodes resume when the next request reaches them, and at the latest when their drain lapses.
        let pause = started.elapsed().min(hold * (DRAIN_HOLDS + 1));
        let shards = match cut {
            Ok(v1::TakeBackupReply { shards, .. }) => shards,
            Err(error) => {
                tracing::info!(%error, ?pause, "failed to take a cut for snapshots");
                refuse_all(waiters, error);
                // Some leaders may have kept their part. The claims are the owners' own, so no close is refused.
                drop(self.close_snapshots(serving, &coordinator.leaders(), claims));
                coordinator.release().await;
                return Ok(pause);
            }
        };
        let nodes: Vec<NodeId> = shards.iter().map(|shard| NodeId(shard.node)).collect();
        let mut unwanted = Vec::new();
        for Waiter { claim, done, .. } in waiters {
            let token = SnapshotToken::new(serving.cluster(), claim.id, nodes.clone());
            if done.send(Ok(token)).is_err() {
                unwanted.push(claim);
            }
        }
        if !unwanted.is_empty() {
            drop(self.close_snapshots(serving, &nodes, unwanted));
        }
        Ok(pause)
    }
}

fn claims_of(waiters: &[Waiter]) -> Vec<Claim> {
    waiters.iter().map(|waiter| waiter.claim).collect()
}

/// Refuses the calls of a failed attempt. A round that was too slow invites a retry like any other failure.
fn refuse_all(waiters: Vec<Waiter>, error: Error) {
    let error = match error.kind {
        ErrorKind::DeadlineExceeded { stage } => {
            Error::not_ready(format!("the snapshot timed out {stage}"))
        }
        _ => error,
    };
    waiters.into_iter().for_each(|waiter| waiter.refuse(error.clone()));
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs attempts with this pause as often as the pacer allows for an hour, and returns their total pause.
    fn paused_in_an_hour(idle: Duration, pause: Duration) -> Duration {
        let mut pacer = Pacer::new(Instant::now());
        let start = pacer.next_attempt + idle;
        let (mut now, mut paused) = (start, Duration::ZERO);
        while now < start + Duration::from_secs(3_600) {
            paused += pause;
            pacer.charge(pause, now + pause);
            now = pacer.next_attempt;
        }
        paused
    }

    #[test]
    fn attempts_pause_writes_for_a_hundredth_of_the_time_plus_the_saved_credit() {
        let (share, year) = (Duration::from_secs(36), Duration::from_secs(365 * 86_400));
        for pause in [5, 250, 1_000].map(Duration::from_millis) {
            for idle in [Duration::ZERO, year] {
                let paused = paused_in_an_hour(idle, pause);
                let allowed = share..=share + MAX_CREDIT + pause;
                assert!(allowed.contains(&paused), "{pause:?} after {idle:?}: {paused:?}");
            }
        }
        let short = Duration::from_micros(100);
        assert!(paused_in_an_hour(year, short) <= short * 5 * 3_600, "at most five per second");
    }

    #[test]
    fn credit_is_spent_slowly_but_delays_no_call_for_long() {
        for (pause_ms, gap_ms) in [(1, 200), (15, 750), (250, 1_000), (750, 1_500)] {
            let now = Instant::now();
            let mut pacer = Pacer::new(now);
            pacer.charge(Duration::from_millis(pause_ms), now);
            assert_eq!(pacer.next_attempt - now, Duration::from_millis(gap_ms), "{pause_ms} ms");
        }
    }

    #[test]
    fn last_retry_learns_why_attempts_fail_until_one_gets_further() {
        let (now, full) = (Instant::now(), Error::not_ready("the disk is full"));
        let mut pacer = Pacer::new(now);
        pacer.note_obstacle(full.clone(), now);
        assert_eq!(pacer.check(now + MIN_GAP, now), Err(full));
        assert_eq!(pacer.check(now + 2 * MIN_GAP, now), Ok(()));
        pacer.charge(Duration::from_millis(1), now);
        assert_eq!(pacer.check(now + MIN_GAP, now), Err(overloaded(MIN_GAP)));
    }

    #[test]
    fn call_that_cannot_wait_learns_when_to_retry() {
        let (now, seconds) = (Instant::now(), Duration::from_secs);
        let mut pacer = Pacer::new(now);
        assert_eq!(pacer.check(now + Duration::from_millis(1), now), Ok(()));
        pacer.charge(seconds(1), now);
        pacer.charge(Duration::from_millis(1_100), now);
        assert_eq!(pacer.check(now + seconds(11), now), Ok(()));
        assert_eq!(pacer.check(now + seconds(5), now), Err(overloaded(seconds(10))));
    }
}
