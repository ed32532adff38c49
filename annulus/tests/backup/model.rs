//! A seeded model test: random sequences of writes, backups, prunes, damage, interruptions, recoveries and restores.
//!
//! The model remembers the keys at each backup. Every backup that is listed as complete must restore exactly those, or
//! be refused without a change, which is allowed only if the test has damaged its chain.
//!
//! `BACKUP_MODEL_SEEDS=FIRST..END` runs other seeds.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::time::Duration;

use annulus_client::{Client, KeyRange};
use annulus_harness::cluster::Cluster;
use annulus_harness::process::wait_until;
use bytes::Bytes;
use fastrand::Rng;
use futures_util::{TryStreamExt, future::try_join_all};
use serde_json::Value;

use super::packing::{IDENTITY, PUBLIC_KEY};
use super::{files, kvctl, spawn, start};
use crate::recover::{adopt, wait_for_three_copies};
use crate::support::connect;

/// For each key, its value and whether it has a TTL.
type State = BTreeMap<Bytes, (Bytes, bool)>;

#[derive(Clone, Copy, Debug)]
enum Step {
    Write,
    Full,
    Incremental,
    Prune,
    Damage,
    InterruptBackup,
    InterruptPrune,
    InterruptRestore,
    Restore,
    /// Stops node 1, so that a later recovery from it loses writes.
    Lag,
    Recover,
    Check,
}

/// The steps of one run, which are shuffled.
const STEPS: [(Step, usize); 12] = [
    (Step::Write, 10),
    (Step::Full, 2),
    (Step::Incremental, 12),
    (Step::Prune, 2),
    (Step::Damage, 3),
    (Step::InterruptBackup, 3),
    (Step::InterruptPrune, 1),
    (Step::InterruptRestore, 1),
    (Step::Restore, 1),
    (Step::Lag, 2),
    (Step::Recover, 1),
    (Step::Check, 1),
];

struct Model {
    random: Rng,
    source: Cluster,
    client: Client,
    /// The cluster that backups are restored into for checking.
    target: Cluster,
    dest: String,
    /// The flags of every backup in this run.
    packing: &'static [&'static str],
    state: State,
    at_cut: BTreeMap<String, State>,
    damaged: BTreeSet<String>,
    is_lagging: bool,
}

async fn scan(client: &Client) -> State {
    let entries = client.scan(KeyRange::all()).stream();
    entries.map_ok(|it| (it.key, (it.value, it.expires_in.is_some()))).try_collect().await.unwrap()
}

fn id_of(row: &Value) -> String {
    row["id"].as_str().unwrap().to_owned()
}

impl Model {
    async fn step(&mut self, step: Step) {
        let dest = &*self.dest.clone();
        let backup = [&["backup", dest][..], self.packing].concat();
        let incremental = [&backup[..], &["--incremental"]].concat();
        let keep = self.random.u8(1..5).to_string();
        let prune = ["backup", "prune", dest, "--yes", "--keep", &keep];
        match step {
            Step::Write => self.write().await,
            Step::Full | Step::Incremental => {
                self.write().await;
                let args = if matches!(step, Step::Full) { backup } else { incremental };
                let id = id_of(&kvctl(&self.source, &args).await.json());
                let verify = ["backup", "verify", dest, "--identity", IDENTITY];
                assert_eq!(id_of(&kvctl(&self.source, &verify).await.json()), id);
            }
            Step::Prune | Step::InterruptPrune => {
                let before = self.complete().await;
                if matches!(step, Step::Prune) {
                    let pruned = kvctl(&self.source, &prune).await;
                    let may_fail = !self.damaged.is_empty() || before.is_empty();
                    assert!(pruned.code == 0 || (pruned.code == 2 && may_fail), "{pruned:?}");
                } else {
                    self.interrupt(&prune).await;
                }
                let rows = self.list().await;
                for row in &rows {
                    let was_intact = before.contains(&id_of(row)) && !self.is_damaged(&rows, row);
                    assert!(!was_intact || row["state"] != "damaged", "{row}");
                }
                let newest = before.iter().rev().take(keep.parse().unwrap());
                newest.for_each(|id| assert!(rows.iter().any(|row| row["id"] == **id), "{id}"));
            }
            Step::Damage => self.damage().await,
            Step::InterruptBackup => self.interrupt(&incremental).await,
            Step::Restore | Step::InterruptRestore => self.restore_in_place(step, &backup).await,
            Step::Lag if self.is_lagging => {}
            Step::Lag => {
                self.source.stop(1).await.unwrap();
                self.is_lagging = true;
            }
            Step::Recover => self.recover().await,
            Step::Check => self.check().await,
        }
        self.list().await;
    }

    async fn write(&mut self) {
        let mut changes = BTreeMap::new();
        for _ in 0..self.random.usize(1..40) {
            let key = Bytes::from(format!("key-{}", self.random.u8(..100)));
            let value = Bytes::from(super::value(self.random.u64(..), self.random.usize(..200)));
            changes.insert(key, (self.random.u8(..4) > 0).then(|| (value, self.random.bool())));
        }
        let client = &self.client;
        let writes = changes.clone().into_iter().map(|(key, change)| async move {
            match change {
                Some((value, true)) => client.put(key, value).ttl(super::TTL).await.map(drop),
                Some((value, false)) => client.put(key, value).await.map(drop),
                None => client.delete(key).await.map(drop),
            }
        });
        try_join_all(writes).await.unwrap();
        self.state.retain(|key, _| !changes.contains_key(key));
        self.state.extend(changes.into_iter().filter_map(|(key, change)| Some((key, change?))));
    }

    /// Lists the backups. A new one has the current state, because steps do not overlap.
    async fn list(&mut self) -> Vec<Value> {
        let rows = kvctl(&self.source, &["backup", "list", &self.dest]).await.json();
        let rows = rows.as_array().unwrap().clone();
        for row in rows.iter().filter(|row| row["state"] == "complete") {
            self.at_cut.entry(id_of(row)).or_insert_with(|| self.state.clone());
        }
        rows
    }

    async fn complete(&mut self) -> Vec<String> {
        self.list().await.iter().filter(|row| row["state"] == "complete").map(id_of).collect()
    }

    fn is_damaged(&self, rows: &[Value], row: &Value) -> bool {
        let base = rows.iter().find(|base| base["id"] == row["base"]);
        self.damaged.contains(&id_of(row)) || base.is_some_and(|base| self.is_damaged(rows, base))
    }

    async fn damage(&mut self) {
        let complete = self.complete().await;
        let Some(id) = self.random.choice(complete) else { return };
        let file = self.random.choice(files::list(&Path::new(&self.dest).join(&id))).unwrap();
        let mut bytes = fs::read(&file).unwrap();
        let at = self.random.usize(..bytes.len());
        bytes[at] ^= 1;
        match self.random.u8(..4) {
            0 => fs::remove_file(file),
            1 => fs::write(file, &bytes[..at]),
            _ => fs::write(file, bytes),
        }
        .unwrap();
        self.damaged.insert(id);
    }

    /// Kills a command at a random moment, which may be after its end.
    async fn interrupt(&mut self, args: &[&str]) {
        let mut process = spawn(&self.source, "interrupted", args);
        tokio::time::sleep(Duration::from_millis(2_u64.pow(self.random.u32(3..9)))).await;
        if self.random.bool() {
            process.kill9().unwrap();
        } else {
            process.stop(super::TIMEOUT).await.unwrap();
        }
    }

    async fn restore_in_place(&mut self, step: Step, backup: &[&str]) {
        let rows = self.list().await;
        let is_intact = |row: &&Value| row["state"] == "complete" && !self.is_damaged(&rows, row);
        let intact: Vec<String> = rows.iter().filter(is_intact).map(id_of).collect();
        let Some(id) = self.random.choice(intact) else { return };
        let dest = &*self.dest.clone();
        let restore = ["restore", dest, "--id", &id, "--identity", IDENTITY, "--force", "--yes"];
        if matches!(step, Step::InterruptRestore) {
            self.interrupt(&restore).await;
            // The scheduled job fires. It may store the state before or after the restore, but nothing in between.
            let job = kvctl(&self.source, backup).await;
            if job.code == 0 {
                let now = scan(&self.client).await;
                let is_finished = now == self.at_cut[&id];
                let stored = if is_finished { now } else { self.state.clone() };
                self.at_cut.insert(id_of(&job.printed()), stored);
            } else {
                job.assert(3, "a restore is running or was interrupted");
            }
        }
        kvctl(&self.source, &restore).await.json();
        self.state = self.at_cut[&id].clone();
        assert_eq!(scan(&self.client).await, self.state);
    }

    /// Loses nodes 2 and 3, recovers from node 1, and replaces the lost nodes.
    async fn recover(&mut self) {
        for node in [2, 3] {
            self.source.kill(node).unwrap();
            fs::remove_dir_all(self.source.data_dir(node)).unwrap();
        }
        if std::mem::take(&mut self.is_lagging) {
            self.source.start_node(1).unwrap();
        }
        let responds = || async { self.client.status(false).await.is_ok() };
        wait_until("node 1 responds", super::TIMEOUT, responds).await.unwrap();
        adopt(&self.source);
        kvctl(&self.source, &["recover", "--lost", "2,3", "--yes"]).await.json();
        [2, 3].into_iter().for_each(|node| self.source.start_node(node).unwrap());
        self.client = connect(&self.source).await;
        wait_for_three_copies(&self.client).await;
        self.state = scan(&self.client).await;
    }

    async fn check(&mut self) {
        let (rows, client) = (self.list().await, connect(&self.target).await);
        for row in rows.iter().filter(|row| row["state"] == "complete") {
            let (id, before) = (id_of(row), scan(&client).await);
            let select = ["restore", &self.dest, "--id", &id, "--identity", IDENTITY];
            let restored =
                kvctl(&self.target, &[&select[..], &["--force", "--yes"]].concat()).await;
            let is_refused = restored.code == 2 && self.is_damaged(&rows, row);
            assert!(restored.code == 0 || is_refused, "{id}: {restored:?}");
            let expected = if is_refused { &before } else { &self.at_cut[&id] };
            assert_eq!(&scan(&client).await, expected, "{id}");
        }
    }
}

async fn run(seed: u64) {
    let (source, target) = (start(3, 16).await, start(1, 4).await);
    let dest = source.path().join("backups");
    fs::create_dir_all(&dest).unwrap();
    let packings: [&[&str]; 3] = [&[], &["--compress"], &["--encrypt-to", PUBLIC_KEY]];
    let mut model = Model {
        random: Rng::with_seed(seed),
        client: connect(&source).await,
        dest: dest.display().to_string(),
        packing: packings[seed as usize % packings.len()],
        source,
        target,
        state: State::new(),
        at_cut: BTreeMap::new(),
        damaged: BTreeSet::new(),
        is_lagging: false,
    };
    let mut steps: Vec<Step> = STEPS.iter().flat_map(|&(step, times)| vec![step; times]).collect();
    model.random.shuffle(&mut steps);
    for step in [&[Step::Full][..], &steps, &[Step::Incremental, Step::Check]].concat() {
        println!("seed {seed}: {step:?}");
        Box::pin(model.step(step)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_complete_backup_restores_its_cut_or_is_refused_without_a_change() {
    let seeds = std::env::var("BACKUP_MODEL_SEEDS").unwrap_or_else(|_| "0..1".to_owned());
    let (first, end) = seeds.split_once("..").unwrap();
    for seed in first.parse().unwrap()..end.parse().unwrap() {
        Box::pin(run(seed)).await;
    }
}
