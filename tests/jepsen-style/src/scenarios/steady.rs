//! A steady load of puts and gets that verifies every read.
//!
//! Each client has its own keys and one operation in flight, and writes increasing numbers to each key. A read must
//! therefore return the *settled* number, the last one acknowledged or read, or a later one with an unknown outcome
//! (W4). Any other result makes [`Steady::check`] fail. Operations that return an error are only counted, and the
//! scenario decides whether they are acceptable.
//!
//! Once a number has been read, earlier ones may not reappear. This assumes that an unknown write never takes effect
//! after the client's next write, which holds when processes are killed rather than paused: no request outlives its
//! connection, and a log entry that outlives its leader precedes all entries of the next leader.
//!
//! The client tasks run until [`Steady::stop`], or until their environment's tasks are shut down.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use annulus_client::{Client, MayHaveApplied};
use annulus_runtime::{Env, Random};
use anyhow::{Result, ensure};
use futures_util::StreamExt as _;
use parking_lot::Mutex;
use tokio::time::MissedTickBehavior;

use crate::client_tasks::ClientTasks;
use crate::cluster::{Cluster, READY};
use crate::process::wait_until;

/// Number of concurrent reads in [`Steady::check`].
const READ_CONCURRENCY: usize = 32;
/// Maximum number of failures or wrong reads to include in an error.
const MAX_SHOWN: usize = 10;

#[derive(Clone, Copy, Debug)]
pub struct Shape {
    /// Number of clients, each running its own loop.
    pub clients: u64,
    /// Keys per client.
    pub keys: u64,
    /// Deadline of one operation.
    pub deadline: Duration,
    /// Interval between the starts of a client's operations, or `None` to run them back to back.
    pub pace: Option<Duration>,
    /// Random seed for keys and operations.
    pub seed: u64,
}

/// The values that one key may hold. Its writes have sequence numbers, starting at 1.
#[derive(Clone, Debug, Default)]
struct KeyModel {
    sent: u64,
    /// The last sequence number that was acknowledged or read, or 0 if there is none.
    settled: u64,
    /// Sequence numbers of later writes whose outcome is unknown.
    unknown: BTreeSet<u64>,
}

impl KeyModel {
    fn settle(&mut self, number: u64) {
        self.settled = number;
        self.unknown.retain(|later| *later > number);
    }

    /// Records the result of a read (`None` if it found no key). Returns whether the recorded writes allow that result.
    fn found(&mut self, found: Option<u64>) -> bool {
        match found {
            None | Some(0) => found.is_none() && self.settled == 0,
            Some(number) => {
                let is_allowed = number == self.settled || self.unknown.contains(&number);
                if is_allowed {
                    self.settle(number);
                }
                is_allowed
            }
        }
    }
}

#[derive(Debug, Default)]
struct Shared {
    stop: AtomicBool,
    succeeded: AtomicU64,
    failed: AtomicU64,
    keys: Mutex<BTreeMap<String, KeyModel>>,
    failures: Mutex<Vec<String>>,
    wrong: Mutex<Vec<String>>,
}

impl Shared {
    async fn put(&self, client: &Client, key: String, deadline: Duration) {
        let number = {
            let mut keys = self.keys.lock();
            let known = keys.entry(key.clone()).or_default();
            known.sent += 1;
            known.sent
        };
        let sent = client.put(key.clone(), number.to_string()).deadline(deadline).await;
        match sent {
            Ok(_) => {
                self.succeeded.fetch_add(1, Ordering::Relaxed);
                self.keys.lock().entry(key).or_default().settle(number);
            }
            Err(error) => {
                self.fail(format!("put of {number} to {key} failed: {error}"));
                if error.may_have_applied != MayHaveApplied::No {
                    self.keys.lock().entry(key).or_default().unknown.insert(number);
                }
            }
        }
    }

    async fn get(&self, client: &Client, key: String, deadline: Duration) {
        match client.get(key.clone()).deadline(deadline).await {
            Ok(found) => {
                self.succeeded.fetch_add(1, Ordering::Relaxed);
                self.check(&key, found.value.as_deref());
            }
            Err(error) => self.fail(format!("get of {key} failed: {error}")),
        }
    }

    fn fail(&self, failure: String) {
        self.failed.fetch_add(1, Ordering::Relaxed);
        let mut failures = self.failures.lock();
        if failures.len() < MAX_SHOWN {
            failures.push(failure);
        }
    }

    fn check(&self, key: &str, value: Option<&[u8]>) {
        // Map non-numeric values to 0, which is never written.
        let found = value.map(|value| {
            std::str::from_utf8(value).ok().and_then(|text| text.parse().ok()).unwrap_or(0)
        });
        let mut keys = self.keys.lock();
        // Do not add a never-written key to the model, because the final check reads back every key in it.
        let mut fresh = KeyModel::default();
        let known = keys.get_mut(key).unwrap_or(&mut fresh);
        if !known.found(found) {
            self.wrong.lock().push(format!("{key}: found {found:?}, which contradicts {known:?}"));
        }
    }
}

async fn work(client: Client, number: u64, shape: Shape, shared: Arc<Shared>) {
    let random = Random::seeded(shape.seed.wrapping_add(number));
    let mut pace = shape.pace.map(|every| {
        let mut pace = tokio::time::interval(every);
        pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
        pace
    });
    while !shared.stop.load(Ordering::Relaxed) {
        if let Some(pace) = &mut pace {
            pace.tick().await;
        }
        let key = format!("steady-{number}-{}", random.below(shape.keys));
        if random.below(2) == 0 {
            shared.put(&client, key, shape.deadline).await;
        } else {
            shared.get(&client, key, shape.deadline).await;
        }
    }
}

#[derive(Debug)]
pub struct Steady {
    shared: Arc<Shared>,
    /// `None` once the load has stopped.
    client_tasks: Option<ClientTasks>,
}

impl Steady {
    /// Connects the clients and spawns their loops as tasks of `env`.
    pub async fn start(env: &Env, cluster: &Cluster, shape: Shape) -> Result<Self> {
        let mut clients = Vec::new();
        for _ in 0..shape.clients {
            clients.push(cluster.client().await?);
        }
        Ok(Self::with_clients(env, clients, shape))
    }

    /// Like [`Steady::start`], with clients that are already connected.
    #[must_use]
    pub fn with_clients(env: &Env, clients: Vec<Client>, shape: Shape) -> Self {
        let shared = Arc::new(Shared::default());
        let mut client_tasks = ClientTasks::new(&env.tasks);
        for (number, client) in (0..).zip(clients) {
            client_tasks.add(work(client, number, shape, Arc::clone(&shared)));
        }
        Self { shared, client_tasks: Some(client_tasks) }
    }

    #[must_use]
    pub fn succeeded(&self) -> u64 {
        self.shared.succeeded.load(Ordering::Relaxed)
    }

    /// Number of operations that returned an error.
    #[must_use]
    pub fn failed(&self) -> u64 {
        self.shared.failed.load(Ordering::Relaxed)
    }

    /// Waits up to [`READY`] for `succeeded` additional successful operations.
    pub async fn wait_for_ops(&self, succeeded: u64) -> Result<()> {
        let before = self.succeeded();
        wait_until("more operations succeed", READY, || async {
            self.succeeded() >= before + succeeded
        })
        .await
    }

    /// Returns an error with the first failures if any operation has failed.
    pub fn ensure_no_failures(&self) -> Result<()> {
        let failed = self.failed();
        ensure!(
            failed == 0,
            "{failed} operations failed: {}",
            self.shared.failures.lock().join("; ")
        );
        Ok(())
    }

    /// Stops the clients after their current operations. Fails if a client did not run to completion.
    pub async fn stop(&mut self) -> Result<()> {
        self.shared.stop.store(true, Ordering::Relaxed);
        match self.client_tasks.take() {
            Some(client_tasks) => client_tasks.join().await,
            None => Ok(()),
        }
    }

    /// Reads back every written key and returns the number of keys. Fails if a read fails, or if any read of the whole
    /// run was wrong. Call it after [`Steady::stop`].
    pub async fn check(&self, client: &Client) -> Result<usize> {
        let keys: Vec<String> = self.shared.keys.lock().keys().cloned().collect();
        let count = keys.len();
        let reads = futures_util::stream::iter(keys).map(|key| async move {
            let found = client.get(key.clone()).deadline(READY).await;
            (key, found)
        });
        let mut reads = std::pin::pin!(reads.buffer_unordered(READ_CONCURRENCY));
        while let Some((key, found)) = reads.next().await {
            self.shared.check(&key, found?.value.as_deref());
        }
        let wrong = self.shared.wrong.lock();
        let shown: Vec<String> = wrong.iter().take(MAX_SHOWN).cloned().collect();
        ensure!(
            wrong.is_empty(),
            "{} reads returned a wrong value: {}",
            wrong.len(),
            shown.join("; ")
        );
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_may_return_the_last_confirmed_or_a_later_indeterminate_write() {
        let mut fresh = KeyModel::default();
        assert!(fresh.found(None) && !fresh.found(Some(0)) && !fresh.found(Some(1)));
        // Write 2 was rejected and write 4 was acknowledged. Writes 3, 5, 6 and 8 have unknown outcomes.
        let mut known = KeyModel { sent: 8, settled: 1, unknown: BTreeSet::from([3]) };
        known.settle(4);
        known.unknown.extend([5, 6, 8]);
        let may_find = |number: &u64| known.clone().found(Some(*number));
        assert_eq!((0..10).filter(may_find).collect::<Vec<u64>>(), [4, 5, 6, 8]);
        assert!(
            !known.clone().found(None),
            "a missing key means that an acknowledged write was lost"
        );
    }

    #[test]
    fn older_value_must_not_reappear_after_a_newer_one_was_read() {
        let mut known = KeyModel { sent: 6, settled: 1, unknown: BTreeSet::from([3, 4, 6]) };
        assert!(known.found(Some(1)) && known.found(Some(4)));
        for outdated in [None, Some(1), Some(3)] {
            assert!(!known.found(outdated), "{outdated:?} is older than the value read");
        }
        assert!(known.found(Some(4)) && known.found(Some(6)) && !known.found(Some(4)));
    }

    #[test]
    fn read_that_returns_a_wrong_value_is_recorded() {
        let shared = Shared::default();
        shared.keys.lock().entry("a".to_owned()).or_default().settle(7);
        shared.check("a", Some(b"7"));
        shared.check("b", None);
        assert_eq!(shared.wrong.lock().len(), 0);
        for wrong in [None, Some(&b"6"[..]), Some(&b"seven"[..])] {
            shared.check("a", wrong);
        }
        shared.check("b", Some(b"1"));
        assert_eq!(shared.wrong.lock().len(), 4);
    }
}
