//! The overload fault makes leaders refuse calls, and a healthy cluster serves a burst from callers that never retry.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use annulus_proto::v1;
use annulus_proto::v1::kv_client::KvClient;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_proto::v1::pipeline_call::Call;
use annulus_types::limits::VALUE_BYTES;
use annulus_types::{Error, Limit, NodeId};
use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use tokio::time::{advance, sleep};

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
        let ((), errors) = tokio::join!(stall(&world, 1_000), Box::pin(send(&world, burst())));
        assert_eq!(errors, []);
    });
}

#[test]
fn transactions_outlast_a_stall_that_times_out_their_first_attempts() {
    simulate(plan(), async |world| {
        assert_eq!(Box::pin(time_out_prepares(&world, Duration::ZERO)).await, []);
    });
}

#[test]
fn coordinator_that_is_short_of_cpu_time_refuses_transactions_once_they_time_out() {
    simulate(plan(), async |world| {
        let errors = Box::pin(time_out_prepares(&world, Duration::from_millis(100))).await;
        assert!(
            errors.iter().any(|error| error.limit() == Some(Limit::Transactions)),
            "{errors:?}"
        );
    });
}

/// Sends transactions for half a second into a stall. Timers fire up to `lag` late while their first steps time out.
async fn time_out_prepares(world: &Arc<World>, lag: Duration) -> Vec<Error> {
    settle(world).await;
    // A quiet node measures a low rate, and so predicts a long wait for a burst.
    for _ in 0..3 {
        sleep(Duration::from_secs(1)).await;
        assert_eq!(send(world, transactions(0..10)).await, []);
    }
    let batches = (0..16).map(|batch| async move {
        sleep(Duration::from_millis(30) * batch).await;
        let first = batch as usize * 40;
        send(world, transactions(first..first + 40)).await
    });
    let lagging = async {
        sleep(Duration::from_millis(2_300)).await;
        for _ in 0..6 {
            advance(lag).await;
            sleep(Duration::from_millis(1)).await;
        }
    };
    let ((), errors, ()) = tokio::join!(stall(world, 3_000), join_all(batches), lagging);
    errors.concat()
}

#[test]
fn burst_is_served_between_distant_regions() {
    simulate(plan(), async |world| {
        settle(&world).await;
        world.set_latency(Span { min: 75, max: 75 });
        assert_eq!(Box::pin(send(&world, burst())).await, []);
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
    (0..BURST_LARGE_VALUES + BURST_PUTS)
        .map(put)
        .chain(transactions(0..BURST_TRANSACTIONS))
        .collect()
}

fn transactions(numbers: Range<usize>) -> Calls {
    let transaction = |number| {
        let keys = ["a", "b"].map(|suffix| Bytes::from(format!("txn-{number}{suffix}")));
        let kind = v1::TxnKind::Put.into();
        let items = keys.clone().map(|key| v1::TxnItem { key, kind, ..Default::default() }).into();
        (keys[0].clone(), Call::Txn(v1::TxnRequest { items, ..Default::default() }))
    };
    numbers.map(transaction).collect()
}

/// Makes the syncs that begin in the next 100 ms take `stall_ms`.
async fn stall(world: &World, stall_ms: u64) {
    let set = |by_ms| world.machines().iter().for_each(|machine| machine.set_stall(by_ms));
    set(stall_ms);
    sleep(Duration::from_millis(100)).await;
    set(0);
}

/// Sends all calls at once to their leaders, with the default deadline, and returns their errors.
async fn send(world: &Arc<World>, all: Calls) -> Vec<Error> {
    let leaders = idle::leaders(&world.processes());
    let mut calls: BTreeMap<NodeId, Vec<Call>> = BTreeMap::new();
    for (key, call) in all {
        let leader = leaders[&world.initial_route(&key).group].leader.unwrap();
        calls.entry(leader).or_default().push(call);
    }
    join_all(calls.into_iter().map(|(node, calls)| send_pipeline(world, node, calls)))
        .await
        .concat()
}

async fn send_pipeline(world: &World, node: NodeId, calls: Vec<Call>) -> Vec<Error> {
    let mut errors = Vec::new();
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
            match answer {
                Some(Answer::Written(_) | Answer::Transacted(_)) => {}
                Some(Answer::Error(error)) => errors.push(Error::from(error)),
                _ => panic!("call {id} at node {node}: {answer:?}"),
            }
            unanswered -= 1;
        }
    }
    errors
}
