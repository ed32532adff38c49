//! The quotas on one identity's keys, as a node has last described them.
//!
//! The gateway asks only for `INFO`, after a refusal, and for batches with a key under a prefix that was full. If no
//! node answers, `INFO` uses the previous answer, and batches leave all refusals to the nodes.
//!
//! Invariant: a batch starts with a prefix as full only if a node said so within [`FRESH_TIME`].

use std::sync::Arc;
use std::time::Duration;

use annulus_client::{Client, Error, ErrorKind};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

use crate::job::Job;

const FRESH_TIME: Duration = Duration::from_millis(100);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause after a question without an answer, so that few commands wait for an unavailable cluster.
const FAILURE_PAUSE: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub struct Quota {
    pub prefix: Bytes,
    pub max_bytes: Option<u64>,
    pub max_keys: Option<u64>,
    pub evicts: bool,
    pub used_bytes: Option<u64>,
    /// The node's message, if the prefix is full.
    pub refusal: Option<String>,
}

/// One identity's view of the quotas.
#[derive(Debug)]
pub struct KnownQuotas {
    state: Mutex<State>,
    /// One question runs at a time, and the callers that have waited for it share its answer.
    asking: Semaphore,
}

#[derive(Debug, Default)]
struct State {
    quotas: Option<Arc<[Quota]>>,
    answered_at: Option<Instant>,
    failed_at: Option<Instant>,
}

impl KnownQuotas {
    pub fn new() -> Self {
        Self { state: Mutex::default(), asking: Semaphore::new(1) }
    }

    /// The current quotas, or else the last known ones.
    pub async fn latest(&self, client: &Client) -> Option<Arc<[Quota]>> {
        self.refresh(client, Duration::ZERO, true).await;
        self.state.lock().quotas.clone()
    }

    /// Finds out which prefixes are full, after a node has refused a batch.
    pub async fn learn(&self, client: &Client) {
        self.refresh(client, FRESH_TIME, false).await;
    }

    /// The quotas against which a batch checks its jobs. There are none, and no call is made, unless a job has a key
    /// under a prefix that was full.
    pub async fn for_batch(&self, client: &Client, jobs: &[Arc<Job>]) -> Arc<[Quota]> {
        let known = self.state.lock().quotas.clone().unwrap_or_default();
        let is_affected = known.iter().filter(|quota| quota.refusal.is_some()).any(|quota| {
            jobs.iter().flat_map(|job| &job.keys).any(|key| key.starts_with(&quota.prefix))
        });
        // The refusal of a single job delays no other, so its node decides.
        if !is_affected || jobs.len() == 1 {
            return Arc::default();
        }
        self.refresh(client, FRESH_TIME, false).await.unwrap_or_default()
    }

    /// Returns an answer that is at most `max_age` older than this call, if it can get one.
    async fn refresh(
        &self,
        client: &Client,
        max_age: Duration,
        may_ask_manager: bool,
    ) -> Option<Arc<[Quota]>> {
        let called_at = Instant::now();
        let _permit = self.asking.acquire().await;
        {
            let state = self.state.lock();
            if state.answered_at.is_some_and(|at| at + max_age > called_at) {
                return state.quotas.clone();
            }
            if state.failed_at.is_some_and(|at| at.elapsed() < FAILURE_PAUSE) {
                return None;
            }
        }
        let result = timeout(ANSWER_TIMEOUT, Box::pin(ask(client, may_ask_manager))).await;
        let mut state = self.state.lock();
        let Ok(Ok(answer)) = result else {
            state.failed_at = Some(Instant::now());
            return None;
        };
        state.quotas.clone_from(&answer);
        state.answered_at = Some(Instant::now());
        answer
    }
}

/// Returns `None` if the node does not describe the quotas.
async fn ask(client: &Client, may_ask_manager: bool) -> Result<Option<Arc<[Quota]>>, Error> {
    let caller = client.who_am_i().await?;
    let may_monitor =
        !caller.enabled || caller.roles.iter().any(|role| role == "admin" || role == "monitor");
    let described: Vec<_> = if caller.knows_quotas {
        caller.quotas.into_iter().map(|own| (own.quota, own.bytes, own.refusal)).collect()
    } else if may_monitor && may_ask_manager {
        // An older node tells only monitors, and does not include its message.
        let all = match client.admin().quotas().await {
            Ok(status) => status.quotas,
            Err(Error { kind: ErrorKind::Unimplemented, .. }) => Vec::new(),
            Err(error) => return Err(error),
        };
        all.into_iter().map(|usage| (usage.quota, Some(usage.bytes), None)).collect()
    } else {
        return Ok(None);
    };
    let quotas = described.into_iter().map(|(quota, used_bytes, refusal)| {
        quota.map(|quota| Quota {
            prefix: quota.prefix,
            max_bytes: quota.max_bytes,
            max_keys: quota.max_keys,
            evicts: quota.evict,
            used_bytes,
            refusal,
        })
    });
    Ok(quotas.collect())
}
