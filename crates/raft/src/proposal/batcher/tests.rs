//! Tests of log entry timestamps and parked operations.

use std::sync::Arc;
use std::time::Duration;

use annulus_runtime::Clock;
use annulus_types::limits::GROUP_QUEUE_OPERATIONS;
use annulus_types::{GroupId, Limit, MayHaveApplied, ReplicaId, ShardId};
use annulus_wal::Vote;
use bytes::Bytes;

use crate::entry::Operation;
use crate::lease::{LeaderLease, LeaseState, LeaseTiming};
use crate::proposal::Answer;
use crate::proposal::batcher::Batcher;
use crate::proposal::batcher::queue::{Queue, QueueBudget, QueuedOperation};
use crate::replica::ReplicaState;
use crate::weaken::Weakened;

const ME: ReplicaId = ReplicaId(1);

fn batcher() -> Batcher {
    let clock = Clock::simulated(1000, 0);
    let span = Duration::from_millis(600);
    let timing = LeaseTiming { promise: span, silence: span };
    let lease = LeaderLease::new(LeaseState::new(ME, timing, Weakened::default()));
    let replica = ReplicaState::new(GroupId(1), ME, clock, lease, span, false);
    let budget = Arc::new(QueueBudget::new(3));
    Batcher::new(Arc::new(replica), budget, Arc::default(), Weakened::default())
}

fn queued(body: &'static str) -> QueuedOperation {
    let operation = Operation { shard: ShardId(1), body: body.into() };
    QueuedOperation {
        operation,
        queued_us: 0,
        deadline_us: u64::MAX,
        is_sheddable: false,
        answer: Answer::to_caller().0,
    }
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
    batcher.queue.lock().push(queued("x"));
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

#[test]
fn released_operations_go_first_in_the_order_of_their_replies_and_arrival() {
    let mut queue = Queue::new(Arc::new(QueueBudget::new(usize::MAX)));
    queue.push(queued("new"));
    let blocked = [("2", "prepare"), ("1", "put"), ("locked", "other"), ("1", "delete")];
    queue.park(blocked.map(|(reply, body)| (Bytes::from(reply), queued(body))).into());
    queue.release(|_, reply| reply == "locked");
    let entry: Vec<Bytes> = queue.take_entry(0).into_iter().map(|it| it.operation.body).collect();
    assert_eq!(entry, ["put", "delete", "prepare", "new"]);
    assert_eq!(queue.take_all().len(), 1, "a deposed leader also fails its parked operations");
}

#[tokio::test(start_paused = true)]
async fn parked_operation_fails_as_not_applied_before_its_deadline() {
    let (batcher, (answer, mut answered)) = (batcher(), Answer::to_caller());
    let queued_us = batcher.replica.clock.monotonic_us();
    let parked =
        QueuedOperation { queued_us, deadline_us: queued_us + 800_000, answer, ..queued("x") };
    batcher.queue.lock().park(vec![(Bytes::new(), parked)]);
    batcher.queue.lock().push(queued("y"));
    batcher.queue.lock().take_entry(queued_us);
    let wait = Duration::from_millis(700);
    assert_eq!(batcher.until_next_deadline(u64::MAX), Some(wait), "an empty queue keeps the timer");
    tokio::time::advance(wait).await;
    batcher.reject_expired();
    let error = answered.try_recv().unwrap().err().unwrap();
    assert_eq!(
        (error.limit(), error.may_have_applied),
        (Some(Limit::LockedKey), MayHaveApplied::No)
    );
    assert_eq!(batcher.until_next_deadline(u64::MAX), None);
}

#[test]
fn only_sheddable_operations_expire_early() {
    let mut queue = Queue::new(Arc::new(QueueBudget::new(usize::MAX)));
    for (body, is_sheddable, deadline_us) in
        [("finish", false, 200), ("put", true, 200), ("later", true, 400)]
    {
        queue.push(QueuedOperation { is_sheddable, deadline_us, ..queued(body) });
    }
    let (late, _) = queue.take_expired(100, 200);
    let late: Vec<Bytes> = late.into_iter().map(|next| next.operation.body).collect();
    assert_eq!(late, ["put"]);
}

#[test]
fn parked_operations_leave_room_in_every_group_and_return_their_budget() {
    let size = queued("x").size();
    for max_bytes in [1_000 * size, usize::MAX] {
        let budget = Arc::new(QueueBudget::new(max_bytes));
        let mut queues = [(); 12].map(|()| Queue::new(Arc::clone(&budget)));
        for queue in &mut queues {
            let blocked = (0..=GROUP_QUEUE_OPERATIONS / 4).map(|_| (Bytes::new(), queued("x")));
            assert!(!queue.park(blocked.collect()).is_empty());
            queue.push(queued("x"));
            assert!(!queue.is_full(100 * size));
        }
        queues[0].take_expired(u64::MAX, 0);
        queues[1].release(|_, _| false);
        drop(queues);
        assert_eq!(budget.left(), max_bytes);
    }
}
