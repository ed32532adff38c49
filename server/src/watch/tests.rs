//! Tests of cursors, of how a feed wakes its listeners, of broadcasts, and of slow readers.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use annulus_engine::Batch;
use annulus_engine::key::Prefix;
use annulus_proto::v1;
use annulus_types::{Epoch, Revision, token_of};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use prometheus::IntCounter;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use prost::Message as _;
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::audience::{Audience, Member};
use super::cursor::{BLOCK_SLICES, Cursor, Filter};
use super::listeners::{Interest, Listeners, Signal};
use super::mailbox::{Body, Mailbox, Queued};
use super::memory::Memory;
use super::outlet::Outlet;
use super::sender::send_all;
use crate::history::{Change, Commit, Event, History, HistorySummary};
use crate::shards::HistoryRead;
use crate::stored::ShardHead;

fn commit(revision: u64, keys: &[impl AsRef<str>]) -> Commit {
    let key = |key: &str| Bytes::copy_from_slice(key.as_bytes());
    let events = keys.iter().map(|it| Event { key: key(it.as_ref()), change: Change::Delete });
    Commit { revision: Revision(revision), time_ms: 0, events: events.collect() }
}

fn prefix(prefix: &str) -> Filter {
    Filter::new(prefix.as_bytes(), true).unwrap()
}

fn all_events(cursor: v1::WatchCursor, filter: &Filter, commit: &Commit) -> Vec<v1::WatchEvent> {
    let (mut cursor, mut room) = (Cursor::new(cursor, filter, Revision(0)).unwrap(), usize::MAX);
    cursor.advance(filter, [commit].into_iter(), commit.revision, 1_000, &mut room)
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn cursor_that_stops_anywhere_delivers_each_event_once(
        keys in vec(vec("[ab][0-9]", 1..6), 0..12),
        room in 1_usize..200,
    ) {
        let commits: Vec<_> = keys.iter().zip(1..).map(|(keys, n)| commit(3 * n, keys)).collect();
        let (filter, end) = (prefix("a"), Revision(40));
        let mut expected = Vec::new();
        for commit in &commits {
            let keys: Vec<_> = commit.events.iter().filter(|it| it.key[0] == b'a').collect();
            let event = |(n, it): (usize, &&Event)| (commit.revision.0, it.key.clone(), n + 1 < keys.len());
            expected.extend(keys.iter().enumerate().map(event));
        }
        let (mut saved, mut delivered) = (v1::WatchCursor::default(), Vec::new());
        while saved.revision != Some(end.0) {
            let mut cursor = Cursor::new(saved, &filter, Revision(0)).unwrap();
            let events = cursor.advance(&filter, commits.iter(), end, 0, &mut { room });
            delivered.extend(events.into_iter().map(|it| (it.version, it.key, it.more)));
            saved = cursor.to_wire();
        }
        prop_assert_eq!(delivered, expected);
    }
}

#[test]
fn listing_selects_only_the_keys_that_were_listed() {
    let block = u32::from(token_of(b"t").micro_slice() / BLOCK_SLICES);
    let commit = commit(1, &["{t}1", "{t}2", "{t}3"]);
    for (block, after, expected) in [(block, "", 0), (block, "{t}2", 2), (block + 1, "", 3)] {
        let listing = Some(v1::WatchListing { block, after: after.into() });
        let cursor = v1::WatchCursor { listing, ..Default::default() };
        assert_eq!(all_events(cursor, &prefix("{"), &commit).len(), expected, "{after:?}");
    }
    let listing = Some(v1::WatchListing { block, after: "other".into() });
    let foreign = v1::WatchCursor { listing, ..Default::default() };
    assert!(Cursor::new(foreign, &prefix("{"), Revision(0)).is_err());
}

#[test]
fn key_watch_ignores_longer_keys_and_reports_the_remaining_ttl() {
    let put = |key: &'static str, deadline_ms| Event {
        key: key.into(),
        change: Change::Put { value: Bytes::new(), crc: 0, deadline_ms, has_lease: false },
    };
    let filter = Filter::new(b"k", false).unwrap();
    for (deadline_ms, expected) in [(0, (0, 0)), (1_500, (500, 1_499)), (900, (1, 899))] {
        let events = vec![put("k", deadline_ms), put("k2", 0)];
        let commit = Commit { revision: Revision(1), time_ms: 0, events };
        let events = all_events(v1::WatchCursor::default(), &filter, &commit);
        let events: Vec<_> =
            events.iter().map(|it| ((it.expires_in_ms, it.deadline_ms), it.more)).collect();
        assert_eq!(events, [(expected, false)]);
    }
    assert!(filter.range().contains(b"k") && !filter.range().contains(b"k\0"));
}

/// A read without any subscription.
fn read(through: u64, commits: Vec<Commit>) -> HistoryRead {
    let head = ShardHead {
        prefix: Prefix(1),
        first: 0,
        count: 8,
        revision: Revision(through),
        epoch: Epoch(1),
        time_offset_ms: 0,
        keys: 0,
        bytes: 0,
    };
    HistoryRead {
        head,
        shard_time_ms: 0,
        trimmed: Revision(0),
        subscriptions: Arc::default(),
        commits: commits.into_iter().map(Arc::new).collect(),
        through: Revision(through),
    }
}

#[test]
fn feed_skips_a_listener_only_past_history_that_certainly_does_not_concern_it() {
    let (mut state, signal) = (Listeners::default(), Arc::<Signal>::default());
    for (index, (watched, at)) in [("a", 5), ("b", 5), ("b", 2)].into_iter().enumerate() {
        let slot = state.insert(Interest::new(&prefix(watched), &signal, index));
        state.reached(slot, Revision(at));
    }
    let quiet = |state: &Listeners| [0, 1, 2].map(|slot| state.quiet_until(slot).0);
    state.dispatch(Revision(5), &read(7, vec![commit(6, &["a1"])]), true);
    state.dispatch(Revision(7), &read(9, vec![commit(8, &["a2"])]), true);
    assert_eq!(*signal.woken.lock(), [0, 2], "a match and a lagging cursor wake once each");
    assert_eq!(quiet(&state), [5, 9, 2]);

    state.dispatch(Revision(9), &read(12, Vec::new()), false);
    assert_eq!(*signal.woken.lock(), [0, 2, 1], "the subscription is gone");
    assert_eq!(quiet(&state), [5, 9, 2]);
}

#[test]
fn history_is_needed_from_the_slowest_cursor_that_can_still_read_it() {
    let mut listeners = Listeners::default();
    let mut history = HistorySummary::default();
    assert_eq!(listeners.unneeded_through(&history, false).0, u64::MAX);
    for (watched, cursor) in [("a", 2), ("b", 5), ("c", 9)] {
        let slot = listeners.insert(Interest::new(&prefix(watched), &Arc::default(), 0));
        listeners.reached(slot, Revision(cursor));
    }
    assert_eq!(listeners.unneeded_through(&history, false).0, 2);
    history.head.trimmed = Revision(5);
    assert_eq!(listeners.unneeded_through(&history, false).0, 5, "the first cursor is lost");
    listeners.set_muted(1, true);
    assert_eq!(listeners.unneeded_through(&history, false).0, 9, "the second is in a broadcast");
    let unread = listeners.insert(Interest::new(&prefix("d"), &Arc::default(), 0));
    assert_eq!(listeners.unneeded_through(&history, false).0, 0, "a cursor is still unknown");
    listeners.remove(unread);
    history.records_all_keys = true;
    assert_eq!(listeners.unneeded_through(&history, true).0, 0, "a logger may return");
    let logger = listeners.insert(Interest::new(&prefix(""), &Arc::default(), 0));
    listeners.reached(logger, Revision(12));
    assert_eq!(listeners.unneeded_through(&history, false).0, 0, "a logger may restart");
    assert_eq!(listeners.unneeded_through(&history, true).0, 9, "a slower watcher keeps its place");
}

#[test]
fn commit_touches_only_the_listeners_that_it_concerns() {
    let (mut listeners, signal) = (Listeners::default(), Arc::<Signal>::default());
    let keys = (0..1_000).map(|n| Filter::new(format!("t/{n}").as_bytes(), false).unwrap());
    let prefixes = ["", "t/", "t/77", "t/8", "t/77/more"].map(prefix);
    for (index, filter) in keys.chain(prefixes).enumerate() {
        let slot = listeners.insert(Interest::new(&filter, &signal, index));
        listeners.reached(slot, Revision(5));
    }
    listeners.dispatch(Revision(5), &read(6, Vec::new()), true);
    listeners.remove(1_001);

    let change = read(8, vec![commit(7, &["t/77"])]);
    assert_eq!(listeners.candidates(&change), [77, 1_000, 1_002]);
    listeners.dispatch(Revision(6), &change, true);
    assert_eq!(*signal.woken.lock(), [77, 1_000, 1_002]);
    assert_eq!([77, 7].map(|slot| listeners.quiet_until(slot).0), [6, 8]);

    // A listener that has not read its event yet is not moved past it.
    listeners.rearm(77);
    listeners.dispatch(Revision(8), &read(9, Vec::new()), true);
    assert_eq!((signal.woken.lock().back(), listeners.quiet_until(77).0), (Some(&77), 6));
}

#[test]
fn key_shares_the_nearest_subscription_within_its_tag() {
    let (mut history, head) = (History::default(), read(0, Vec::new()).head);
    for watched in ["", "a/", "{job}", "{job}/waiters/"] {
        history.subscribe(&head, watched.as_bytes(), 0, &mut Batch::default());
    }
    for (key, is_prefix, expected) in [
        ("{job}/waiters/7", false, "{job}/waiters/"),
        ("{job}/waiters/7", true, "{job}/waiters/7"),
        ("a/{b}", false, "a/{b}"),
    ] {
        let filter = Filter::new(key.as_bytes(), is_prefix).unwrap();
        assert_eq!(filter.subscription(history.subscriptions()), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn slow_reader_gets_a_large_event_while_others_wait_for_memory() {
    const MIB: usize = 1 << 20;
    for (bytes_per_second, is_served) in [(10_000, true), (4_000, false)] {
        let (memory, (chunks, mut transport)) = (Memory::new(0), mpsc::channel::<Bytes>(16));
        let _all = memory.reserve(&memory.local, 4 * MIB).await.unwrap();
        // The shortage comes and goes, so it also begins in the middle of a burst.
        let others = async {
            loop {
                sleep(Duration::from_secs(2)).await;
                memory.reserve(&memory.local, 1).await.unwrap_err();
            }
        };
        let reader = async {
            let mut received = 0;
            while received < MIB {
                let chunk = transport.recv().await.unwrap();
                sleep(Duration::from_secs(chunk.len() as u64) / bytes_per_second).await;
                received += chunk.len();
            }
        };
        let messages = stream::iter([Ok([vec![0; MIB].into()].into())]).chain(stream::pending());
        tokio::select! {
            () = reader => assert!(is_served),
            Err(error) = send_all(&memory, messages.boxed(), &chunks) => assert!(!is_served, "{error}"),
            () = others => {}
        }
    }
}

fn mailbox(session: u64, memory: &Arc<Memory>) -> (Arc<Mailbox>, mpsc::Receiver<Queued>) {
    Mailbox::new(session, Arc::clone(memory), IntCounter::new("events", "Events.").unwrap())
}

/// Takes the updates that a broadcast has queued.
fn published(queue: &mut mpsc::Receiver<Queued>) -> Vec<v1::WatchUpdate> {
    let mut pieces = Vec::new();
    while let Ok(Queued::Shared(copies)) = queue.try_recv() {
        pieces.extend(copies.flatten());
    }
    v1::WatchShardsReply::decode(&pieces.concat()[..]).unwrap().updates
}

fn cursor_at(revision: u64) -> Cursor {
    Cursor::new(v1::WatchCursor::default(), &prefix("a"), Revision(revision)).unwrap()
}

/// The next update of a watch of the prefix `a`, in a shard at revision 20.
fn next_update(cursor: &mut Cursor, commits: &[Commit], mut room: usize) -> v1::WatchUpdate {
    let events = cursor.advance(&prefix("a"), commits.iter(), Revision(20), 0, &mut room);
    let batches = vec![v1::WatchBatch { index: 0, events, cursor: Some(cursor.to_wire()) }];
    v1::WatchUpdate { batches, ..Default::default() }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn part_that_joins_and_leaves_a_broadcast_anywhere_gets_each_event_once(
        keys in vec(vec("[ab][0-9]", 1..6), 0..10),
        (room, start) in (1_usize..200, 0_u64..20),
        (before, during) in (0..4, 0..8),
    ) {
        let commits: Vec<_> = keys.iter().zip(1..).map(|(keys, n)| commit(2 * n, keys)).collect();
        let (mailbox, mut queue) = mailbox(0, &Arc::new(Memory::new(0)));
        let (mut audience, mut shared) = (Audience::new(vec![Revision(0)]), cursor_at(0));
        for _ in 0..before {
            audience.publish(&next_update(&mut shared, &commits, room), |()| true);
        }
        let seat = audience.admit(Member::new(&Outlet::new(1, mailbox), ()), vec![Revision(start)]);
        prop_assert!(seat.is_some() || start <= shared.revision.0);
        for _ in 0..during {
            audience.publish(&next_update(&mut shared, &commits, room), |()| true);
        }
        drop(audience);
        let (mut own, mut updates) = (cursor_at(start), published(&mut queue));
        if let Some(seat) = seat {
            own.catch_up(seat.end.get().unwrap()[0]);
        }
        updates.push(next_update(&mut own, &commits, usize::MAX));
        let batches = updates.into_iter().flat_map(|update| update.batches);
        prop_assert!(batches.clone().all(|batch| batch.cursor.unwrap().revision() >= start));
        let events: Vec<_> = batches.flat_map(|batch| batch.events).collect();
        let alone = next_update(&mut cursor_at(start), &commits, usize::MAX);
        prop_assert_eq!(&events, &alone.batches[0].events);
    }
}

#[test]
fn broadcast_addresses_each_session_and_dismisses_members_without_window_access_or_memory() {
    let memory = Arc::new(Memory::new(0));
    let budget = memory.local.available_permits();
    let [(old, mut old_queue), (new, mut new_queue)] = [0, 1].map(|id| mailbox(id, &memory));
    new.shares_updates.store(true, Relaxed);
    let mut audience = Audience::new(vec![Revision(0)]);
    let (unread, revoked) = (4, 5);
    let seats = [0, 1, 2, 3, unread, revoked].map(|part| {
        let outlet = Outlet::new(part, Arc::clone(if part % 2 == 0 { &old } else { &new }));
        outlet.control.spend(if part == unread { 1 << 20 } else { 0 });
        audience.admit(Member::new(&outlet, part), vec![Revision(0)]).unwrap()
    });
    let (commits, mut cursor) = ([commit(1, &["a"]), commit(2, &["a"])], cursor_at(0));
    let first = next_update(&mut cursor, &commits, 1);
    audience.publish(&first, |caller| *caller != revoked);
    assert!(memory.local.available_permits() < budget);
    let to = |part, other_parts| v1::WatchUpdate { part, other_parts, ..first.clone() };
    assert_eq!(published(&mut old_queue), [to(0, vec![]), to(2, vec![])]);
    assert_eq!(published(&mut new_queue), [to(1, vec![3])]);
    assert_eq!([old.events.get(), new.events.get()], [2, 2]);

    let _all = memory.local.try_acquire_many(budget as u32).unwrap();
    audience.publish(&next_update(&mut cursor, &commits, 1), |_| true);
    assert!(old_queue.is_empty() && new_queue.is_empty());
    assert_eq!(seats.map(|seat| seat.end.get().unwrap()[0].0), [1, 1, 1, 1, 0, 0].map(Revision));
}

#[test]
fn former_member_that_reads_without_room_stays_current_unless_it_missed_an_event() {
    for (key, expected) in [("b", 30), ("a", 7)] {
        let (mut listeners, signal) = (Listeners::default(), Arc::<Signal>::default());
        let slot = listeners.insert(Interest::new(&prefix("a"), &signal, 0));
        listeners.set_muted(slot, true);
        listeners.dispatch(Revision(5), &read(20, vec![commit(8, &[key])]), true);
        listeners.set_muted(slot, false);

        assert_eq!(signal.woken.lock().pop_front(), Some(0));
        listeners.rearm(slot);
        let mut cursor = cursor_at(5);
        assert!(next_update(&mut cursor, &[commit(8, &[key])], 0).batches[0].events.is_empty());
        listeners.reached(slot, cursor.revision);
        listeners.dispatch(Revision(20), &read(30, Vec::new()), true);
        assert_eq!(listeners.quiet_until(slot), Revision(expected));
        assert_eq!(signal.woken.lock().is_empty(), key == "b");
    }
}

#[test]
fn broadcasts_use_at_most_an_eighth_of_the_memory_for_one_session() {
    let memory = Arc::new(Memory::new(32 << 20));
    let [(slow, mut queue), (other, _other_queue)] = [0, 1].map(|id| mailbox(id, &memory));
    let mut update = next_update(&mut cursor_at(0), &[commit(1, &["a"])], 1);
    update.batches[0].events[0].value = vec![0; 1 << 20].into();
    let body = Body::new(&update);
    assert!(!slow.offer(&body, (0..30).collect()));
    assert_eq!(
        [0, 1, 2, 3].map(|part| slow.offer(&body, [part].into())),
        [true, true, true, false]
    );
    assert!(!slow.accepts_members() && memory.local.available_permits() >= 28 << 20);
    assert!(other.offer(&body, [0].into()));

    assert_eq!(published(&mut queue).len(), 3);
    assert!(slow.accepts_members() && slow.offer(&body, (0..3).collect()));
}

#[test]
fn malformed_request_is_final_and_a_broken_stream_is_not() {
    let malformed = annulus_proto::codec::decode_request::<v1::WatchRequest>(&[0xff][..]);
    assert!(!super::unreadable(&malformed.unwrap_err()).is_retryable());
    assert!(super::unreadable(&tonic::Status::unknown("connection reset")).is_retryable());
}
