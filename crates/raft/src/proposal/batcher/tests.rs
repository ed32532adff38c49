//! Tests of log entry timestamps.

use std::sync::Arc;
use std::time::Duration;

use annulus_runtime::Clock;
use annulus_types::{GroupId, ReplicaId, ShardId};
use annulus_wal::Vote;
use bytes::Bytes;

use crate::entry::Operation;
use crate::lease::{LeaderLease, LeaseState, LeaseTiming};
use crate::proposal::Answer;
use crate::proposal::batcher::Batcher;
use crate::proposal::batcher::queue::{QueueBudget, QueuedOperation};
use crate::replica::ReplicaState;
use crate::weaken::Weakened;

const ME: ReplicaId = ReplicaId(1);

fn batcher() -> Batcher {
    let clock = Clock::simulated(1000, 0);
    let span = Duration::from_millis(600);
    let timing = LeaseTiming { promise: span, silence: span };
    let lease = LeaderLease::new(LeaseState::new(ME, timing, Weakened::default()));
    let replica = ReplicaState::new(GroupId(1), ME, clock, lease, span, false);
    Batcher::new(Arc::new(replica), Arc::new(QueueBudget::new(3)), Weakened::default())
}

fn queue(batcher: &Batcher) {
    let operation = Operation { shard: ShardId(1), body: Bytes::from_static(b"x") };
    let (answer, _) = Answer::to_caller();
    batcher.queue.lock().push(QueuedOperation {
        operation,
        queued_us: 0,
        deadline_us: u64::MAX,
        answer,
    });
}

#[tokio::test(start_paused = true)]
async fn log_entry_is_timestamped_after_its_operations_are_dequeued() {
    let batcher = batcher();
    let vote = Vote { term: 1, leader: ME, committed: true };
    assert_eq!(
        batcher.group_time(vote),
        0,
        "the clock starts at the time of the last applied entry"
    );
    tokio::time::advance(Duration::from_millis(7)).await;
    queue(&batcher);
    let (taken, time_ms) = batcher.take_timed(vote);
    assert_eq!((taken.len(), time_ms), (1, 7));
    assert_eq!(batcher.group_time(vote), 7);
}

#[tokio::test(start_paused = true)]
async fn new_leader_adds_the_age_of_the_applied_time_up_to_a_limit() {
    let batcher = batcher();
    for (term, age_ms, expected_ms) in [(1, 3_000, 3_000), (2, 3_600_000, 10_000)] {
        batcher.replica.note_group_time(0);
        tokio::time::advance(Duration::from_millis(age_ms)).await;
        assert_eq!(batcher.group_time(Vote { term, leader: ME, committed: true }), expected_ms);
    }
}
