//! The overload fault makes leaders refuse calls, and a healthy cluster serves a burst from callers that never retry.

use std::collections::BTreeMap;
use std::sync::Arc;

use annulus_proto::v1;
use annulus_proto::v1::kv_client::KvClient;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_proto::v1::pipeline_call::Call;
use annulus_types::NodeId;
use annulus_types::limits::VALUE_BYTES;
use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use tokio::time::sleep;

use super::*;
use crate::directed::settle;
use crate::growth_tests::simulate;
use crate::idle;
use crate::plan::Growth;
use crate::routes::{Size, client_addr};

const BURST_PUTS: usize = 10_000;
const BURST_TRANSACTIONS: usize = 100;
const BURST_LARGE_VALUES: usize = 4;
const CALLS_PER_MESSAGE: usize = 200;

fn plan() -> Plan {
    Plan { has_default_timing: true, ..Plan::quiet(Size::DEFAULT, Growth::Off) }
}

#[test]
fn overload_refuses_puts_and_transactions_and_hides_no_write() {
    let counts = simulate(Plan { forwards: [false, true], ..plan() }, async |world| {
        settle(&world).await;
        Box::pin(inject(&world, 400, Duration::from_secs(4))).await;
        Box::pin(check(&world)).await;
    });
    let flood = counts.flood;
    assert!(flood.refused_puts > 0 && flood.refused_transactions > 0, "{flood}");
    assert!(flood.acknowledged > 0, "{flood}");
}

#[test]
fn burst_is_served_across_a_long_sync() {
    simulate(plan(), async |world| {
        settle(&world).await;
        Box::pin(send_across_stall(&world, 1_000, burst())).await;
    });
}

#[test]
fn transactions_outlast_a_stall_that_times_out_their_first_attempts() {
    simulate(plan(), async |world| {
        settle(&world).await;
        // A quiet node measures a low rate, and so predicts a long wait for the burst.
        for _ in 0..3 {
            sleep(Duration::from_secs(1)).await;
            Box::pin(send(&world, transactions(10))).await;
        }
        Box::pin(send_across_stall(&world, 2_700, transactions(3 * BURST_TRANSACTIONS))).await;
    });
}

#[test]
fn burst_is_served_between_distant_regions() {
    simulate(plan(), async |world| {
        settle(&world).await;
        world.set_latency(Span { min: 75, max: 75 });
        Box::pin(send(&world, burst())).await;
    });
}

/// Calls, each with the key that routes it.
type Calls = Vec<(Bytes, Call)>;

fn burst() -> Calls {
    let put = |number| {
        let key = Bytes::from(format!("put-{number}"));
        let value = vec![0; if number < BURST_LARGE_VALUES { VALUE_BYTES } else { 10 }].into();
        (key.clone(), Call::Put(v1::PutRequest { key, value, ..Default::default() }))
    };
    (0..BURST_LARGE_VALUES + BURST_PUTS).map(put).chain(transactions(BURST_TRANSACTIONS)).collect()
}

fn transactions(count: usize) -> Calls {
    let transaction = |number| {
        let keys = ["a", "b"].map(|suffix| Bytes::from(format!("txn-{number}{suffix}")));
        let kind = v1::TxnKind::Put.into();
        let items = keys.clone().map(|key| v1::TxnItem { key, kind, ..Default::default() }).into();
        (keys[0].clone(), Call::Txn(v1::TxnRequest { items, ..Default::default() }))
    };
    (0..count).map(transaction).collect()
}

async fn send_across_stall(world: &Arc<World>, stall_ms: u64, calls: Calls) {
    let stall = |by_ms| world.machines().iter().for_each(|machine| machine.set_stall(by_ms));
    stall(stall_ms);
    tokio::join!(Box::pin(send(world, calls)), async {
        // The syncs that have begun by now take their full time.
        sleep(Duration::from_millis(100)).await;
        stall(0);
    });
}

/// Sends all calls at once to their leaders, with the default deadline, and asserts that each succeeds.
async fn send(world: &Arc<World>, all: Calls) {
    let leaders = idle::leaders(&world.processes());
    let mut calls: BTreeMap<NodeId, Vec<Call>> = BTreeMap::new();
    for (key, call) in all {
        let leader = leaders[&world.initial_route(&key).group].leader.unwrap();
        calls.entry(leader).or_default().push(call);
    }
    join_all(calls.into_iter().map(|(node, calls)| send_pipeline(world, node, calls))).await;
}

async fn send_pipeline(world: &World, node: NodeId, calls: Vec<Call>) {
    let mut unanswered = calls.len();
    let numbered = |(call, id)| v1::PipelineCall { id, call: Some(call), ..Default::default() };
    let calls: Vec<_> = calls.into_iter().zip(1..).map(numbered).collect();
    let message = |calls: &[v1::PipelineCall]| v1::PipelineRequest {
        sections: vec![v1::PipelineSection { header: None, calls: calls.to_vec() }],
    };
    let messages: Vec<_> = calls.chunks(CALLS_PER_MESSAGE).map(message).collect();
    let channel = annulus_peers::channel(&world.env(), &client_addr(node)).await.unwrap();
    let requests = stream::iter(messages).chain(stream::pending());
    let mut replies = KvClient::new(channel).pipeline(requests).await.unwrap().into_inner();
    while unanswered > 0 {
        for v1::PipelineAnswer { id, answer } in replies.message().await.unwrap().unwrap().answers {
            let is_served = matches!(answer, Some(Answer::Written(_) | Answer::Transacted(_)));
            assert!(is_served, "call {id} at node {node}: {answer:?}");
            unanswered -= 1;
        }
    }
}
