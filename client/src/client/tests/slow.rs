//! Tests that calls avoid a slow node.

use annulus_types::KeyRange;
use tokio::time::{Instant, sleep};

use super::*;

const PAUSE: Action = Action::Delay(Duration::from_millis(250));

#[derive(Clone, Copy, Debug)]
enum Read {
    Get,
    MultiGet,
    Count,
}

/// Reads 400 times in 20 s, and returns how much longer that took.
async fn time_lost(client: &Client, read: Read) -> Duration {
    let mut lost = Duration::ZERO;
    for _ in 0..400 {
        let start = Instant::now();
        match read {
            Read::Get => {
                client.get("k").consistency(Consistency::Session).await.unwrap();
            }
            Read::MultiGet => {
                client.multi_get(["k"]).consistency(Consistency::Any).await.unwrap();
            }
            Read::Count => {
                client.count(KeyRange::prefix("{k}")).consistency(Consistency::Any).await.unwrap();
            }
        }
        lost += start.elapsed();
        sleep(Duration::from_millis(50)).await;
    }
    lost
}

#[tokio::test(start_paused = true)]
async fn reads_avoid_a_slow_replica_until_it_recovers() {
    for (read, fault) in [(Read::Get, PAUSE), (Read::MultiGet, Action::Hang), (Read::Count, PAUSE)]
    {
        let (cluster, client) = started().await;
        // Every other read is fast, as if its key were cached.
        cluster.script(3, [Action::Delay(Duration::ZERO), fault].into_iter().cycle().take(400));
        let lost = time_lost(&client, read).await;
        let tried = cluster.received()[2];
        assert!(tried <= 8, "{read:?}: {tried} reads at the slow node lost {lost:?}");

        cluster.clear_scripts();
        sleep(Duration::from_secs(30)).await;
        time_lost(&client, read).await;
        let regained = cluster.received()[2] - tried;
        assert!(regained > 40, "{read:?}: the node got {regained} reads after its recovery");
    }
}

#[tokio::test(start_paused = true)]
async fn slow_replica_serves_a_read_that_no_other_can() {
    let (cluster, client) = started().await;
    cluster.script(3, std::iter::repeat_n(Action::Delay(Duration::from_secs(1)), 400));
    time_lost(&client, Read::Get).await;
    assert!(cluster.received()[2] <= 2, "node 3 must be excluded: {:?}", cluster.received());
    cluster.node(1).cut_off();
    cluster.node(2).cut_off();
    let bounded = Consistency::Bounded(Duration::from_secs(1));
    let found = client.get("k").consistency(bounded).await.unwrap();
    assert_eq!(found.receipt.node, NodeId(3));
    assert!(found.attempts > 1, "only a retry may go to the slow node");
}
