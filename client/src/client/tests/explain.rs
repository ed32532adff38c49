//! Tests stage times and trace context.

use super::cluster::started;
use super::fake::{Action, PipelineMode, not_leader};
use super::*;
use crate::Explainer;

const TRACEPARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

#[tokio::test(start_paused = true)]
async fn only_the_calls_of_the_handle_are_explained_and_traced() {
    for mode in [PipelineMode::Served, PipelineMode::Unknown] {
        let (cluster, client) = started().await;
        cluster.node(2).state.lock().pipeline_mode = mode;
        let explainer = Explainer::default();
        let session = client.traced(TRACEPARENT).unwrap().session().explained(&explainer);
        let (probed, plain) = tokio::join!(session.put("a", "1"), client.put("b", "2"));
        assert!(probed.is_ok() && plain.is_ok());
        client.explained(&explainer).multi_get(["a", "b"]).await.unwrap();

        let received = cluster.node(2).state.lock().received.clone();
        let mut asked: Vec<_> = received.iter().map(|it| (it.explain, &*it.traceparent)).collect();
        asked.sort_unstable();
        assert_eq!(asked, [(false, ""), (true, ""), (true, TRACEPARENT)], "{mode:?}");
        let calls: Vec<_> = explainer.take().iter().map(|it| it.operation).collect();
        assert_eq!(calls, ["put", "multi_get"]);
    }
}

#[tokio::test(start_paused = true)]
async fn retries_count_as_the_clients_stage() {
    let (cluster, client) = started().await;
    let reported = v1::Explanation { node: 3, fetch_us: 7, other_us: 2, ..Default::default() };
    cluster.node(3).state.lock().explanation = Some(reported);
    cluster.script(2, [Action::Hang]);
    let explainer = Explainer::default();
    client.explained(&explainer).get("k").await.unwrap();
    let [call] = &explainer.take()[..] else { panic!("expected one call") };
    let stages: Vec<_> = call.stages.iter().map(|it| (it.name, it.node)).collect();
    let node = Some(NodeId(3));
    assert_eq!(stages, [("client", None), ("network", None), ("fetch", node), ("other", node)]);
    assert_eq!((call.attempts, call.missing), (2, None));
    assert!(call.stages[0].took > Duration::from_secs(1), "{call:?}");
    assert_eq!(call.stages[2].took, Duration::from_micros(7));
}

#[tokio::test(start_paused = true)]
async fn call_without_stage_times_says_why() {
    let (cluster, client) = started().await;
    let explainer = Explainer::default();
    let client = client.explained(&explainer);
    client.get("k").await.unwrap();
    for id in 1..=3 {
        cluster.script(id, std::iter::repeat_n(not_leader(None), 1_000));
    }
    client.get("k").await.unwrap_err();
    let missing: Vec<_> = explainer.take().iter().map(|it| it.missing.unwrap()).collect();
    assert!(missing[0].contains("older") && missing[1].contains("failed"), "{missing:?}");
}

#[tokio::test(start_paused = true)]
async fn calls_above_the_limit_are_counted() {
    let (_cluster, client) = started().await;
    let explainer = Explainer::default();
    for _ in 0..1_030 {
        client.explained(&explainer).get("k").await.unwrap();
    }
    assert_eq!((explainer.take().len(), explainer.dropped()), (1_024, 6));
}
