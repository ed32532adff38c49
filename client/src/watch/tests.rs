//! Tests of positions, and of the flow control of a link.

use std::sync::Arc;

use annulus_proto::v1;
use annulus_proto::v1::watch_command::Command;
use annulus_runtime::Random;
use annulus_types::ClusterId;
use tokio::sync::watch;

use super::Position;
use crate::retry::Failure;
use crate::watch_link::Link;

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
    let mut slow = Arc::clone(&link).open(v1::WatchPart::default(), requested.clone());
    let mut fast = Arc::clone(&link).open(v1::WatchPart::default(), requested);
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
        assert_eq!(slow.next().await, Ok(update(1)));
    }
    assert_eq!(slow.next().await, Err(failure));
}
