//! The essential cases of a merge, and TTLs in groups whose clocks differ.

use tokio::time::Instant;

use super::*;
use crate::growth_tests;

#[test]
fn essential_cases_pass() {
    for (number, acts) in essential().into_iter().enumerate() {
        // The workloads cost more than the rest of a case, so only the first two have them.
        if let Err(error) = run(acts, number < 2, false) {
            panic!("{error:#}\nreplay: cargo xtask sim --merge-cases {number}");
        }
    }
}

/// A group without deadlines logs no time, so a restart sets its clock back. A write keeps the clock of the other.
async fn put_one_source_ahead(world: &Arc<World>, is_spare_ahead: bool, by: Duration) {
    let library = find_cluster(world).await;
    sleep(by).await;
    let (table, initial) = (library.routes().await.unwrap(), world.initial_table.get().unwrap());
    let mut shards = table.shards.iter().zip(&initial.shards);
    let (now, before) = shards.find(|(now, before)| now.group != before.group).unwrap();
    let ahead = if is_spare_ahead { now.group } else { before.group };
    let key = table.key_in("ahead", |shard| shard.group == ahead).unwrap();
    library.put(key, "").await.unwrap();
    directed::lose(world, &[1, 2, 3]);
    directed::join_and_settle(world, &[1, 2, 3]).await;
}

#[test]
fn keys_expire_on_time_whichever_source_has_the_later_clock() {
    const TTL: Duration = Duration::from_secs(8);
    const SKEW: Duration = Duration::from_secs(20);
    const MARGIN: Duration = Duration::from_secs(1);
    for is_spare_ahead in [false, true] {
        growth_tests::simulate(plan(), async move |world| {
            assert!(Box::pin(merges::split_spare_groups(&world)).await);
            Box::pin(put_one_source_ahead(&world, is_spare_ahead, SKEW)).await;
            let (library, began) = (find_cluster(&world).await, Instant::now());
            let keys = library.routes().await.unwrap().key_in_each_shard("expiring");
            for key in &keys {
                library.put(key.clone(), "").ttl(TTL).await.unwrap();
            }
            let written = Instant::now();
            operator::enable_growth(&world, Some(MERGE_AFTER)).await;
            let target = until("a merge", || Target::running(&world)).await.unwrap();
            let leader = world.machine(target.nodes[0]).process().unwrap();
            let [first, second] =
                target.sources.map(|it| leader.group(it).unwrap().group_time_ms());
            assert!(Duration::from_millis(first.abs_diff(second)) > TTL, "{first}, {second}");
            perform(&world, &library, &target, Act::IsAborted(false)).await.unwrap();
            assert!(began.elapsed() < TTL - MARGIN, "the merge came too late");

            for (at, exists) in [(began + TTL - MARGIN, true), (written + TTL + MARGIN, false)] {
                tokio::time::sleep_until(at).await;
                for key in &keys {
                    let found = library.get(key.clone()).await.unwrap();
                    assert_eq!(found.value.is_some(), exists, "{key}");
                }
            }
        });
    }
}
