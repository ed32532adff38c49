//! Tests that the clock of an idle group neither falls behind nor runs ahead when a child takes its shards (W5).

use super::*;

const IDLE_TIME: Duration = Duration::from_secs(7);

fn clock_ms(sources: &Sources, group: GroupId) -> u64 {
    sources.group(1, group).clock_ms().expect("node 1 leads")
}

/// The time at which a replica's clock would start if it became the leader now.
fn resumed_ms(group: &Group) -> u64 {
    group.group_time_ms() + group.replica.group_time_age_ms()
}

#[tokio::test(start_paused = true)]
async fn both_seals_carry_the_running_clock_of_their_group() {
    let sources = Sources::new(3, Weakened::default()).await;
    pass(IDLE_TIME).await;
    let before = [FIRST, SECOND].map(|group| (group, clock_ms(&sources, group)));
    sources.merge().await.unwrap();
    sources.open_children(&[1, 2, 3]).await;
    for node in 1..=3 {
        let [first_ms, second_ms] = before.map(|(group, before_ms)| {
            let (source, now_ms) = (sources.group(node, group), clock_ms(&sources, group));
            let sealed_ms = source.seal().unwrap().group_time_ms;
            assert!((before_ms..=now_ms).contains(&sealed_ms), "{sealed_ms} at {now_ms}");
            assert!(resumed_ms(&source) <= now_ms, "the idle time counts only once");
            sealed_ms
        });
        assert_eq!(sources.group(node, CHILD).group_time_ms(), first_ms.max(second_ms));
    }
}

#[tokio::test(start_paused = true)]
async fn rejected_seal_does_not_advance_the_clock() {
    let sources = Sources::new(1, Weakened::default()).await;
    let first = sources.group(1, FIRST);
    let applied_ms = first.group_time_ms();
    pass(IDLE_TIME).await;
    sources.seal_first(1).await;
    assert_eq!((first.seal(), first.group_time_ms()), (None, applied_ms));
}

#[tokio::test(start_paused = true)]
async fn split_carries_the_running_clock_from_version_5_on() {
    for version in [4, 5] {
        let sources = Box::pin(Sources::at_version(3, version, Weakened::default())).await;
        let parent = sources.group(1, FIRST);
        set(&parent, 3, 1).await;
        pass(IDLE_TIME).await;
        let (applied_ms, before_ms) = (parent.group_time_ms(), clock_ms(&sources, FIRST));
        let split = v1::SplitGroup {
            child: CHILD.0,
            membership_index: parent.membership().index,
            replicas: sources.pairs(FIRST, CHILD),
            keep: vec![1],
            give: vec![3],
        };
        sources.0.host(1).split(parent, split).await.unwrap();
        sources.open_children(&[1, 2, 3]).await;
        let now_ms = clock_ms(&sources, FIRST);
        let expected = if version == 4 { applied_ms..=applied_ms } else { before_ms..=now_ms };
        for node in 1..=3 {
            let child_ms = sources.group(node, CHILD).group_time_ms();
            assert!(expected.contains(&child_ms), "{child_ms} is not in {expected:?}");
            let parent_ms = resumed_ms(&sources.group(node, FIRST));
            assert!((now_ms - 1_000..=now_ms).contains(&parent_ms), "{parent_ms} at {now_ms}");
        }
    }
}
