//! The cost of a lock's queue, and its recovery from changes to its keys.

use std::cell::Cell;
use std::future::poll_fn;
use std::rc::Rc;

use annulus_client::{Client, KeyRange, LeaseLoss, Lock};
use annulus_harness::cluster::{Cluster, READY};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use tokio::time::{Instant, timeout};

use super::{HOUR, SECOND, wait_for_count};
use crate::support::{connect, program};

#[tokio::test]
async fn queue_wakes_one_waiter_and_survives_changes_to_its_keys() {
    let cluster = Cluster::start(program(), 1, "lock-queue").await.unwrap();
    let client = connect(&cluster).await;
    Box::pin(handovers_do_not_wake_the_last_waiter(&client)).await;
    Box::pin(changed_key_ends_the_lock_and_frees_its_ticket(&client)).await;
    Box::pin(waiter_without_a_ticket_starts_over(&client)).await;
}

/// A waiter that counts how often it is polled.
fn waiter(client: &Client, key: &str, polls: Rc<Cell<u64>>) -> impl Future<Output = Lock> + use<> {
    let mut acquire = client.lock(key.to_owned()).ttl(HOUR).into_future();
    poll_fn(move |context| {
        polls.set(polls.get() + 1);
        acquire.poll_unpin(context).map(Result::unwrap)
    })
}

/// Drives `waiters`, none of which may get the lock `key`, until it has this many tickets.
async fn queue_up(client: &Client, key: &str, tickets: usize, waiters: impl Future) {
    let prefix = format!("{key}/waiters/");
    tokio::select! {
        _ = waiters => panic!("the lock is taken"),
        () = wait_for_count(client, &prefix, tickets, READY) => {}
    }
}

async fn handovers_do_not_wake_the_last_waiter(client: &Client) {
    const HANDOVERS: usize = 50;
    let (key, polls) = ("{herd}", Rc::new(Cell::new(0)));
    let mut holder = client.lock(key).ttl(HOUR).await.unwrap();
    let mut line: FuturesUnordered<_> =
        (0..=HANDOVERS).map(|_| waiter(client, key, Rc::default())).collect();
    queue_up(client, key, HANDOVERS + 1, line.next()).await;
    line.push(waiter(client, key, Rc::clone(&polls)));
    queue_up(client, key, HANDOVERS + 2, line.next()).await;
    let started = Instant::now();
    // Handovers with a wake-up are counted instead of polls, so that a slow run cannot exceed the limit's cap.
    let mut wakes = 0;
    for _ in 0..HANDOVERS {
        polls.set(0);
        holder = pass_on(holder, &mut line).await;
        wakes += polls.get().min(1);
    }
    // The waiter may still have been starting its watches. It also wakes for its lease and for idle replies.
    let limit = (15 + 2 * started.elapsed().as_secs()).min(HANDOVERS as u64 * 4 / 5);
    assert!(wakes <= limit, "woken at {wakes} handovers, expected at most {limit}");
}

async fn pass_on(holder: Lock, line: &mut FuturesUnordered<impl Future<Output = Lock>>) -> Lock {
    let (released, next) = tokio::join!(holder.release(), timeout(READY, line.next()));
    released.unwrap();
    next.unwrap().unwrap()
}

async fn changed_key_ends_the_lock_and_frees_its_ticket(client: &Client) {
    let key = "{changed}";
    let first = client.lock(key).ttl(4 * SECOND).await.unwrap();
    let mut second = client.lock(key).ttl(4 * SECOND).into_future();
    queue_up(client, key, 1, &mut second).await;
    client.put(key, "updated").lease(first.lease()).await.unwrap();
    assert!(client.holds_lock(first.key(), first.token(), first.lease(), READY).await.unwrap());
    client.put(key, "overwritten").await.unwrap();
    assert_eq!(timeout(READY, first.lost()).await, Ok(LeaseLoss::Ended));
    client.delete(key).await.unwrap();
    let second = timeout(READY, second).await.unwrap().unwrap();

    // This holder has a ticket, and keeps its handle after the loss.
    client.delete(key).await.unwrap();
    let third = client.lock(key).acquire_within(READY).await.unwrap().unwrap();
    assert!(second.is_lost() && third.token() > second.token());
}

async fn waiter_without_a_ticket_starts_over(client: &Client) {
    let key = "{ticket}";
    let holder = client.lock(key).ttl(HOUR).await.unwrap();
    let mut first = Box::pin(waiter(client, key, Rc::default()));
    queue_up(client, key, 1, &mut first).await;
    let mut second = Box::pin(waiter(client, key, Rc::default()));
    queue_up(client, key, 2, &mut second).await;
    let tickets = client.scan(KeyRange::prefix("{ticket}/waiters/")).stream();
    let tickets: Vec<_> = tickets.try_collect().await.unwrap();
    let last = tickets.into_iter().max_by_key(|ticket| ticket.version).unwrap();
    client.delete(last.key).await.unwrap();
    drop(first);
    wait_for_count(client, "{ticket}/waiters/", 0, READY).await;
    queue_up(client, key, 1, &mut second).await;
    holder.release().await.unwrap();
    timeout(READY, second).await.unwrap().release().await.unwrap();
}
