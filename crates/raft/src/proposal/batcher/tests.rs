//! Tests of the queue budget, log entry timestamps and the scheduling of empty entries that advance the clock.

use std::net::IpAddr;

use annulus_runtime::{Blocking, Clock, Random, Tasks};
use annulus_simulated::{SimDisk, SimWorld};
use annulus_types::{GroupId, ReplicaId};

use super::*;
use crate::lease::{LeaderLease, LeaseState, LeaseTiming};
use crate::weaken::Weakened;

const ME: ReplicaId = ReplicaId(1);

fn batcher() -> Batcher {
    let (clock, random) = (Clock::simulated(1000, 0), Random::seeded(1));
    let world = SimWorld::new(random.clone());
    let env = Env {
        clock: clock.clone(),
        random: random.clone(),
        network: Arc::new(world.network(IpAddr::from([10, 0, 0, 1]))),
        disk: Arc::new(SimDisk::new(random)),
        tasks: Tasks::new(),
        blocking: Blocking::Inline,
    };
    let span = Duration::from_millis(600);
    let timing = LeaseTiming { promise: span, silence: span };
    let lease = LeaderLease::new(LeaseState::new(ME, timing, Weakened::default()));
    let replica = ReplicaState::new(GroupId(1), ME, clock, lease, span, false);
    Batcher::new(env, Arc::new(replica), Arc::new(QueueBudget::new(3)), Weakened::default())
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

#[test]
fn queues_of_all_groups_share_one_byte_budget_and_release_their_part() {
    let queue_budget = Arc::new(QueueBudget::new(10 * (1 + OPERATION_OVERHEAD)));
    let waiting = || {
        let operation = Operation { shard: ShardId(1), body: Bytes::from_static(b"x") };
        QueuedOperation {
            operation,
            queued_us: 0,
            deadline_us: u64::MAX,
            answer: Answer::to_caller().0,
        }
    };
    let size = waiting().size();
    let (mut busy, mut other) =
        (Queue::new(Arc::clone(&queue_budget)), Queue::new(Arc::clone(&queue_budget)));
    let fill = |queue: &mut Queue| {
        while !queue.is_full(size) {
            queue.push(waiting());
        }
        queue.waiting.len()
    };
    assert_eq!((fill(&mut busy), fill(&mut other)), (5, 3));
    busy.pop();
    drop(busy);
    assert_eq!(queue_budget.taken.load(Ordering::Relaxed), 3 * size);
    other.take_expired(u64::MAX);
    assert_eq!(queue_budget.taken.load(Ordering::Relaxed), 0);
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

#[test]
fn empty_entry_is_scheduled_at_the_next_expiry_and_periodically_before_it() {
    let at = |group_time_ms, next_expiry_ms| AppliedAt {
        next_expiry_ms,
        group_time_ms,
        ..AppliedAt::default()
    };
    // The wall clock equals the group's replicated clock here.
    let wait = |applied, now_ms| until_time_entry(applied, now_ms, now_ms, TIME_ENTRY_INTERVAL_MS);
    let ms = |span| Some(Duration::from_millis(span));
    assert_eq!(wait(at(5_000, None), 99_000), None, "nothing expires, so no entry is needed");
    assert_eq!(wait(at(5_000, Some(7_500)), 6_000), ms(1_500));
    assert_eq!(wait(at(5_000, Some(7_500)), 7_500), ms(0));
    assert_eq!(wait(at(5_000, Some(90_000)), 6_000), ms(2_000), "the periodic entry");
    assert_eq!(wait(at(8_001, Some(90_000)), 8_002), ms(7_998), "the next periodic entry");
    assert_eq!(
        wait(at(6_001, Some(90_000)), 6_002),
        ms(9_998),
        "a periodic entry is skipped right after another entry"
    );
    assert_eq!(wait(at(5_000, Some(90_000)), 16_000), ms(0));
    // Expired keys are left over from the last log entry, so the next one is due immediately.
    assert_eq!(wait(at(5_000, Some(4_000)), 5_000), ms(0));
    assert_eq!(until_time_entry(at(5_000, Some(90_000)), 6_000, 6_000, u64::MAX), ms(84_000));
}
