//! Tests of positions, and of the flow control of a link.

use std::sync::Arc;

use annulus_proto::v1;
use annulus_proto::v1::watch_command::Command;
use annulus_runtime::Random;
use annulus_types::{ClusterId, Revision};
use futures_util::FutureExt as _;
use tokio::sync::{Semaphore, watch};

use super::Position;
use crate::retry::Failure;
use crate::watch_link::{Link, Meter, Reserve};

fn fresh(cluster: u8, key: &'static str, prefix: bool, initial: bool) -> Position {
    let request = v1::WatchRequest { key: key.into(), prefix, initial, ..Default::default() };
    Position::new(ClusterId([cluster; 16]), &request, 2)
}

#[test]
fn position_round_trips_as_text_and_rejects_any_damage() {
    let random = Random::seeded(1);
    for _ in 0..20 {
        let mut position = fresh(1, "a", true, random.below(2) == 0);
        for cursor in &mut position.0.cursors {
            cursor.revision = Some(random.u64() >> random.below(64));
            cursor.delivered = random.below(3) as u32;
        }
        let text = position.to_string();
        assert_eq!(format!("\u{feff}{text} \r\n").parse(), Ok(position));
        for index in 0..text.len() {
            assert!(text[..index].parse::<Position>().is_err(), "cut at {index}");
            let other = if &text[index..=index] == "A" { "B" } else { "A" };
            let changed = format!("{}{other}{}", &text[..index], &text[index + 1..]);
            assert!(changed.parse::<Position>().is_err(), "changed at {index}");
        }
    }
}

#[test]
fn position_fits_only_its_own_cluster_and_target() {
    let own = fresh(1, "a", true, true);
    assert_eq!(own.check(&fresh(1, "a", true, false)), Ok(()));
    for (cluster, key, prefix, initial) in
        [(2, "a", true, false), (1, "b", true, false), (1, "a", false, false), (1, "a", true, true)]
    {
        assert!(own.check(&fresh(cluster, key, prefix, initial)).is_err());
    }
}

#[test]
fn position_from_revisions_resumes_a_watch_of_all_keys() {
    let revisions = [Revision(0), Revision(7)];
    let position = Position::of_all_keys(ClusterId([1; 16]), revisions);
    assert_eq!(position.check(&fresh(1, "", true, false)), Ok(()));
    assert!(position.revisions().eq(revisions));
    assert_eq!(position.to_string().parse(), Ok(position));
}

#[test]
fn position_follows_each_event_of_a_listing_and_of_a_batch() {
    let mut position = fresh(1, "", true, true);
    let mut pass = |version, initial, more| {
        let event =
            v1::WatchEvent { key: "k".into(), version, initial, more, ..Default::default() };
        position.pass(1, &event);
        let cursor = position.0.cursors[1].clone();
        (cursor.revision, cursor.delivered, cursor.listing.unwrap().after.len())
    };
    assert_eq!(pass(7, false, true), (Some(6), 1, 0));
    assert_eq!(pass(7, false, true), (Some(6), 2, 0));
    assert_eq!(pass(7, false, false), (Some(7), 0, 0));
    assert_eq!(pass(3, true, false), (Some(7), 0, 1));

    position.0.cursors[0].listing = None;
    assert!(!position.take_synced());
    position.0.cursors[1].listing = None;
    assert!(position.take_synced() && !position.take_synced());
}

fn commands(link: &Link) -> Vec<(u64, Command)> {
    link.take_commands().unwrap().into_iter().map(|it| (it.part, it.command.unwrap())).collect()
}

#[tokio::test]
async fn part_reports_only_what_its_watcher_took_and_fails_after_its_queue() {
    let (link, (progress, requested)) = (Arc::<Link>::default(), watch::channel(0));
    let mut slow = Arc::clone(&link).open(v1::WatchPart::default(), requested.clone(), None);
    let mut fast = Arc::clone(&link).open(v1::WatchPart::default(), requested, None);
    assert!(matches!(commands(&link)[..], [(1, Command::Open(_)), (2, Command::Open(_))]));

    // These updates cost 258 bytes each, so 255 of them are a quarter of the window.
    let update = |part| v1::WatchUpdate { part, ..Default::default() };
    link.dispatch((0..255).flat_map(|_| [update(1), update(2)]).collect());
    progress.send_replace(4);
    for _ in 0..255 {
        fast.next().await.unwrap();
    }
    drop(fast);
    let expected = [Command::Consumed(255 * 258), Command::Progress(4), Command::Close(true)];
    assert_eq!(commands(&link), expected.map(|command| (2, command)));

    let failure = Failure::Unreachable("gone".to_owned());
    link.fail(failure.clone());
    for _ in 0..255 {
        assert_eq!(slow.next().await, Ok(update(1).into()));
    }
    assert_eq!(slow.next().await, Err(failure));
}

#[tokio::test]
async fn metered_part_drops_what_does_not_fit_and_reopens_with_the_memory_for_it() {
    const MIB: usize = 1 << 20;
    let budget = Arc::new(Semaphore::new(3 * MIB / 2));
    let shared = Arc::clone(&budget);
    let reserve: Reserve = Arc::new(move |bytes| {
        Arc::clone(&shared).acquire_many_owned(bytes as u32).map(Result::unwrap).boxed()
    });
    let cursor = |revision| v1::WatchCursor { revision: Some(revision), ..Default::default() };
    let request =
        |at| v1::WatchPart { tokens: vec![7], cursors: vec![cursor(at)], ..Default::default() };
    let update = |part, revision, bytes| {
        let (value_crc32, value) = (crc32fast::hash(&vec![0; bytes]), vec![0; bytes].into());
        let events = vec![v1::WatchEvent { value, value_crc32, ..Default::default() }];
        let batches = vec![v1::WatchBatch { index: 0, events, cursor: Some(cursor(revision)) }];
        v1::WatchUpdate { part, batches, ..Default::default() }
    };
    let (link, (_progress, requested)) = (Arc::<Link>::default(), watch::channel(0));
    let [unread, mut read] = [(); 2].map(|()| {
        let meter = Meter::new(Arc::clone(&reserve));
        Arc::clone(&link).open(request(0), requested.clone(), Some(meter))
    });
    commands(&link);
    link.dispatch(vec![update(1, 0, 0), update(2, 0, 0), update(1, 1, MIB)]);
    link.dispatch(vec![update(2, 1, 10), update(2, 2, MIB), update(2, 3, 10)]);
    assert_eq!(read.next().await, Ok(update(2, 0, 0).into()));
    assert_eq!(read.next().await, Ok(update(2, 1, 10).into()));
    assert!(read.next().now_or_never().is_none() && commands(&link).is_empty());

    drop(unread);
    assert!(read.next().now_or_never().is_none());
    let close = |part| (part, Command::Close(true));
    assert_eq!(commands(&link), [close(1), close(2), (3, Command::Open(request(1)))]);
    let _others = budget.try_acquire_many(budget.available_permits() as u32).unwrap();
    link.dispatch(vec![update(3, 1, 0), update(3, 2, MIB)]);
    assert_eq!(read.next().await, Ok(update(3, 1, 0).into()));
    assert_eq!(read.next().await, Ok(update(3, 2, MIB).into()));
    assert_eq!(budget.available_permits(), 0, "the update is in use until the next call");
    assert!(read.next().now_or_never().is_none() && budget.available_permits() > MIB);
}

#[tokio::test]
async fn shared_update_costs_each_part_as_much_as_its_own_copy() {
    let (link, (_progress, requested)) = (Arc::<Link>::default(), watch::channel(0));
    let open = |_| Arc::clone(&link).open(v1::WatchPart::default(), requested.clone(), None);
    let mut parts: Vec<_> = (0..128).map(open).collect();
    while !commands(&link).is_empty() {}

    // Part 500 does not exist, and the number 128 takes two bytes.
    let update = v1::WatchUpdate { part: 500, other_parts: vec![1, 128], ..Default::default() };
    link.dispatch(vec![update; 255]);
    for _ in 0..255 {
        assert_eq!(parts[0].next().await.unwrap(), parts[127].next().await.unwrap());
    }
    assert!(parts[1].next().now_or_never().is_none());
    assert_eq!(
        commands(&link),
        [(1, Command::Consumed(255 * 258)), (128, Command::Consumed(254 * 259))]
    );
}
