//! A cluster with one account per node, and the means to stop a transfer between any two of its steps.
//!
//! Account `n` is in group `n`, which node `n` leads at first. A test delays a step by holding the writes of its group,
//! as a backup does, and watches the intents and commit records in the nodes' engines.

use std::collections::BTreeMap;
use std::sync::Arc;

use annulus_client::Client;
use annulus_engine::key::{self, Table};
use annulus_proto::convert::error_of;
use annulus_proto::v1;
use annulus_proto::v1::kv_client::KvClient;
use annulus_raft::Group;
use annulus_raft::cut::Hold;
use annulus_server::intents::{Attempt, Part};
use annulus_server::operation::{Finish, Op, Prepare};
use annulus_types::{Error, NodeId, Token, token_of};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};
use tonic::Request;
use tonic::transport::Channel;

use crate::network::cluster::{CLIENT, Cluster, addr};
use crate::network::ms;

/// Polls every simulated millisecond at first, so that it misses no step of a transaction.
pub async fn reach(what: &str, holds: impl Fn() -> bool) {
    let began = Instant::now();
    while !holds() {
        assert!(began.elapsed() < ms(30_000), "timed out waiting for: {what}");
        sleep(ms(if began.elapsed() < ms(500) { 1 } else { 20 })).await;
    }
}

pub fn within<T>(limit_ms: u64, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(ms(limit_ms));
    request
}

fn incr(key: &str, delta: i64) -> v1::TxnItem {
    let (key, kind) = (key.to_owned().into(), v1::TxnKind::Incr.into());
    v1::TxnItem { key, kind, delta, ..Default::default() }
}

async fn step(node: Channel, token: Token, op: Op) {
    let request =
        v1::TxnStepRequest { token: token.0, operation: op.encode(), ..Default::default() };
    KvClient::new(node).txn_step(request).await.unwrap();
}

fn abort(token: Token, attempt: u64) -> Op {
    Op::Finish(Finish { token: token.0, attempt, committed: 0 })
}

pub struct Bank {
    pub cluster: Cluster,
    /// Runs on the host of node 2.
    pub client: Client,
}

impl Bank {
    /// Every message takes 1 ms, and the nodes have already connected to each other for a transaction.
    pub async fn open(cluster: Cluster) -> Self {
        cluster.world.set_latency(ms(1)..=ms(1));
        let cluster = Box::pin(cluster.start()).await;
        let bank = Self { client: Box::pin(cluster.client(2)).await, cluster };
        let keys = bank.cluster.keys.iter().cloned();
        keys.fold(bank.client.txn(), |txn, key| txn.put(key, "0")).await.unwrap();
        bank.settle().await;
        bank
    }

    pub fn key(&self, account: u8) -> String {
        self.cluster.keys[usize::from(account) - 1].clone()
    }

    fn token(&self, account: u8) -> Token {
        token_of(self.key(account).as_bytes())
    }

    pub fn group(&self, account: u8, node: u8) -> Arc<Group> {
        let node = self.cluster.node(node);
        node.host().unwrap().group(node.shards().find(self.token(account)).unwrap().group).unwrap()
    }

    /// Keeps the writes of the account's group in the queue of its first leader, until the result is dropped.
    pub fn hold(&self, account: u8) -> Hold {
        let host = self.cluster.node(account).host().unwrap();
        host.cuts().hold(&[self.group(account, account).id()], ms(60_000)).unwrap()
    }

    pub async fn move_leader(&self, account: u8, from: u8, to: u8) {
        Box::pin(self.group(account, from).transfer(NodeId(to.into()), ms(1_000))).await.unwrap();
        reach("the new leader serves", || self.group(account, to).read_grant_now().is_some()).await;
    }

    /// Counts the rows of `table` at the most advanced replica of each shard, because followers apply entries late.
    pub fn rows(&self, table: Table) -> usize {
        let mut newest = BTreeMap::new();
        for (node, _) in self.cluster.nodes.lock().values() {
            for shard in node.shards().all() {
                let Some(group) = node.host().unwrap().group(shard.group) else { continue };
                let Some(head) = node.shards().head(&shard).unwrap() else { continue };
                let range = key::table_range(head.prefix, table, &[]);
                let count = node.engine().rows(range, 1 << 10).unwrap().len();
                let seen = (head.epoch, group.status().applied_index, count);
                let known = newest.entry(shard.id).or_insert(seen);
                *known = seen.max(*known);
            }
        }
        newest.values().map(|(.., count)| count).sum()
    }

    /// The attempts that share the lock of an account, as its first leader sees them.
    pub fn sharers(&self, account: u8) -> Vec<u64> {
        let (node, token) = (self.cluster.node(account), self.token(account));
        let head = node.shards().head(&node.shards().find(token).unwrap()).unwrap().unwrap();
        let range = key::table_range(head.prefix, Table::Intents, &token.0.to_be_bytes());
        let id_offset = range.start.len();
        let rows = node.engine().rows(range, 1 << 10).unwrap();
        let ids = rows.iter().filter_map(|(name, _)| <[u8; 8]>::try_from(&name[id_offset..]).ok());
        ids.map(u64::from_be_bytes).collect()
    }

    pub async fn reach_rows(&self, table: Table, count: usize) {
        reach(&format!("{count} {table:?}"), || self.rows(table) == count).await;
    }

    pub async fn settle(&self) {
        self.reach_rows(Table::Intents, 0).await;
        self.reach_rows(Table::CommitRecords, 0).await;
    }

    /// The balances once no transaction is in progress.
    pub async fn balances(&self) -> Vec<String> {
        self.settle().await;
        let found = self.client.multi_get(self.cluster.keys.clone()).await.unwrap();
        found.into_iter().map(|it| String::from_utf8(it.value.unwrap().into()).unwrap()).collect()
    }

    /// How many operations have waited for a lock at `node`.
    pub async fn waits(&self, node: u8) -> usize {
        self.cluster.metric(node, "annulus_txn_waits_total", "").await
    }

    /// How many attempts have given up because of a lock, or of a turn that did not come. All nodes must be running.
    pub async fn conflicts(&self) -> usize {
        let counts =
            [1, 2, 3].map(|node| self.cluster.metric(node, "annulus_txn_conflicts_total", ""));
        join_all(counts).await.into_iter().sum()
    }

    /// How many steps of transactions `node` has received from other hosts.
    pub async fn steps(&self, node: u8) -> usize {
        self.cluster.metric(node, "annulus_requests_total", "txn_step").await
    }

    pub async fn reach_waits(&self, node: u8, count: usize) {
        let deadline = Instant::now() + ms(1_000);
        while self.waits(node).await < count {
            assert!(Instant::now() < deadline, "{count} operations must wait at node {node}");
            sleep(ms(20)).await;
        }
    }

    pub async fn connect(&self, node: u8) -> Channel {
        annulus_peers::channel(&self.cluster.env(CLIENT), &addr(node)).await.unwrap()
    }

    /// Pays 1 from account 1 to each of the others. Sends one request to node 1, so no retry can hide a failure.
    pub async fn transfer_once(&self, limit_ms: u64) -> Result<(), Error> {
        let items = vec![incr(&self.key(1), -2), incr(&self.key(2), 1), incr(&self.key(3), 1)];
        let request = within(limit_ms, v1::TxnRequest { items, ..Default::default() });
        let reply = KvClient::new(self.connect(1).await).txn(request).await;
        assert!(reply.map_err(|status| error_of(&status))?.get_ref().committed);
        Ok(())
    }

    /// Makes the same transfer through the client, which retries it.
    pub async fn transfer(&self) {
        let txn = self.client.txn().incr(self.key(1), -2);
        txn.incr(self.key(2), 1).incr(self.key(3), 1).await.unwrap();
    }

    /// Locks a key of group 1 for an abandoned attempt with the lowest priority. The lock stays while group 3 is held.
    pub async fn lock(&self, key: &str) {
        self.abandon(Part { items: vec![incr(key, 100)], ..Part::default() }).await;
    }

    /// Like [`Self::lock`], for any guards and items on one token.
    pub async fn abandon(&self, part: Part) {
        let attempt = Attempt { retries: 0, id: 1, home: self.token(3).0 };
        let key = part.items.first().map_or_else(|| &part.guards[0].key, |item| &item.key);
        let token = token_of(key);
        let prepare = Op::Prepare(Prepare { attempt, part, holds_locks: false, marker: None });
        Box::pin(step(self.connect(1).await, token, prepare)).await;
    }

    /// Ends a [`Self::lock`].
    pub async fn unlock(&self, key: &str) {
        let token = token_of(key.as_bytes());
        Box::pin(step(self.connect(1).await, token, abort(token, 1))).await;
    }

    /// Shares the lock of an account without a gap: each intent is aborted only once the next is stored. Returns when
    /// the lock admits no further one, because an operation waits for it.
    pub async fn share_until_closed(&self, account: u8) {
        const FIRST: u64 = 200;
        let (node, token) = (self.connect(account).await, self.token(account));
        let send = |op| Box::pin(step(node.clone(), token, op));
        let share = |id| {
            let guard = v1::TxnGuard { key: self.key(account).into(), ..Default::default() };
            let part = Part { guards: vec![guard], ..Part::default() };
            let attempt = Attempt { retries: 0, id, home: token.0 };
            Op::Prepare(Prepare { attempt, part, holds_locks: true, marker: None })
        };
        send(share(FIRST)).await;
        // The priorities fall, so a closed lock refuses an attempt instead of making it wait.
        for id in (1..FIRST).rev() {
            send(share(id)).await;
            let sharers = self.sharers(account);
            assert!(sharers.contains(&(id + 1)), "the lock had a gap before attempt {id}");
            send(abort(token, id + 1)).await;
            if !sharers.contains(&id) {
                return;
            }
        }
        panic!("the lock still admits sharers");
    }

    /// Lets a starting transfer commit, and holds its `Finish` at account 2.
    pub async fn half_apply(&self) -> Hold {
        self.reach_rows(Table::Intents, 2).await;
        let hold = self.hold(2);
        self.reach_rows(Table::CommitRecords, 1).await;
        self.reach_rows(Table::Intents, 1).await;
        hold
    }
}
