//! The steps of a transaction travel as one call per group.

use annulus_engine::key::Table::Intents;
use annulus_proto::v1;
use annulus_proto::v1::kv_client::KvClient;
use annulus_server::operation::{Finish, Op};
use annulus_types::token_of;

use super::bank::Bank;
use crate::network::cluster::Cluster;

/// Keys with different tokens in the group of `account`.
fn keys_of(bank: &Bank, account: u8, count: usize) -> Vec<String> {
    let (node, group) = (bank.cluster.node(account), bank.group(account, account).id());
    let is_in_group =
        |key: &String| node.shards().find(token_of(key.as_bytes())).unwrap().group == group;
    (0..1_000).map(|number| format!("step{number}")).filter(is_in_group).take(count).collect()
}

#[tokio::test(start_paused = true)]
async fn large_transaction_makes_one_call_per_group_and_phase() {
    let bank = Bank::open(Cluster::default()).await;
    let keys = [1, 2, 3].map(|account| keys_of(&bank, account, 20)).concat();
    let before = bank.steps(3).await;
    keys.iter().fold(bank.client.txn(), |txn, key| txn.put(key.clone(), "new")).await.unwrap();
    assert_eq!(bank.rows(Intents), 0, "every intent must be finished before the reply");
    assert_eq!(bank.steps(3).await - before, 2, "one call prepares, and one finishes");
    for found in bank.client.multi_get(keys).await.unwrap() {
        assert_eq!(found.value.unwrap(), "new");
    }
}

#[tokio::test(start_paused = true)]
async fn step_for_another_group_is_left_unanswered_and_the_others_succeed() {
    let bank = Bank::open(Cluster::default()).await;
    let [own, foreign] = [1, 2].map(|account| token_of(bank.key(account).as_bytes()).0);
    let abort = |token| Op::Finish(Finish { token, attempt: 1, committed: 0 }).encode();
    let further = [foreign, own].map(|token| v1::FurtherTxnStep { token, operation: abort(token) });
    let request = v1::TxnStepRequest {
        header: None,
        token: own,
        operation: abort(own),
        further: further.into(),
    };
    let reply = KvClient::new(bank.connect(1).await).txn_step(request).await.unwrap().into_inner();
    let answered: Vec<bool> = reply.steps.iter().map(|step| step.receipt.is_some()).collect();
    assert_eq!(answered, [true, false, true], "only the second step belongs to another group");
}
