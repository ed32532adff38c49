//! The background task of quotas: for each group that the node leads, it counts new prefixes and evicts from caches.
//!
//! A tick starts one job per group for counting, and one per group and cache for eviction. A job repeats, with a pause,
//! until it is done or fails. A failed job is started again by a later tick, because its cause remains. The task sleeps
//! while there are no quotas and no rows to remove.
//!
//! Invariant (W15): a purge names only sampled keys without a lease, and spares those that changed after the sample.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use annulus_engine::EngineError;
use annulus_raft::{Group, Host};
use annulus_runtime::Env;
use annulus_types::limits::PURGE_KEYS;
use annulus_types::{GroupId, NamespaceId, Revision, ShardId, Token};
use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use tokio::sync::Semaphore;
use tokio::time::sleep;

use super::eviction::{Amount, Candidate, Chooser, Need, Progress, Share};
use super::read_times::ReadTimes;
use super::{Quotas, counters_of};
use crate::operation::{Meter, Op, Operation as _, Purge};
use crate::outcome::Outcome;
use crate::shards::{Sample, Shard, Shards};
use crate::tables::Tables;
use crate::usage::ShardUsage;

const TICK: Duration = Duration::from_millis(100);
const COUNTING_PAUSE: Duration = Duration::from_millis(5);
const EVICTION_PAUSE: Duration = Duration::from_millis(10);
/// The pause doubles up to this while fewer than one sampled key in [`SCARCE_DIVISOR`] can be evicted.
const MAX_EVICTION_PAUSE: Duration = Duration::from_secs(1);
const SCARCE_DIVISOR: usize = 16;
const TIMEOUT: Duration = Duration::from_secs(1);
/// The operations of one entry share a budget for counting, which would not reach more shards.
const MAX_METERS: usize = 32;
/// The most that one sample reads, and the most samples that a node takes at once.
const SAMPLE_WORK_BYTES: usize = 8 * 1024 * 1024;
const MAX_SAMPLES: usize = 2;

/// A group, with the prefix of a cache or `None` for counting.
type JobId = (GroupId, Option<Bytes>);
type Counters = [(Arc<Shard>, ShardUsage)];

/// The state of a group's eviction from one cache, which outlasts its jobs.
#[derive(Default)]
struct Sweep {
    /// The first token of the shard in which the next sample starts, and the position in that shard.
    cursor: (u32, Bytes),
    chooser: Chooser,
    pause: Duration,
}

/// The handles that the task of quotas needs.
pub struct Driver {
    pub env: Env,
    pub host: Arc<Host>,
    pub shards: Arc<Shards>,
    pub tables: Arc<Tables>,
    pub quotas: Arc<Quotas>,
    /// The size of the table of read times.
    pub read_times_bytes: usize,
}

impl Driver {
    /// Runs until it is dropped.
    pub async fn run(self) {
        let (this, samplers) = (&self, &Semaphore::new(MAX_SAMPLES));
        let mut ticks = self.env.clock.interval(TICK);
        let (mut jobs, mut running) = (FuturesUnordered::new(), BTreeSet::<JobId>::new());
        let (mut sweeps, mut is_active) = (BTreeMap::<JobId, Sweep>::new(), false);
        loop {
            tokio::select! {
                biased;
                Some((id, sweep)) = jobs.next() => {
                    running.remove(&id);
                    sweeps.insert(id, sweep);
                    continue;
                }
                () = self.quotas.wake_driver.notified() => {}
                _ = ticks.tick(), if is_active => {}
            }
            self.allocate_read_times().await;
            self.quotas.observe_revisions(&self.shards);
            let (_, prefixes) = self.quotas.verdicts.read().prefixes();
            sweeps.retain(|(group, prefix), _| {
                prefix.as_ref().is_some_and(|it| prefixes.contains(it))
                    && self.host.group(*group).is_some()
            });
            for (id, group) in self.due_jobs(&prefixes) {
                if running.insert(id.clone()) {
                    let mut sweep = sweeps.remove(&id).unwrap_or_default();
                    let job = async move {
                        match &id.1 {
                            None => this.count(&group).await,
                            Some(prefix) => this.evict(&group, prefix, &mut sweep, samplers).await,
                        }
                        (id, sweep)
                    };
                    jobs.push(job.boxed());
                }
            }
            is_active = !prefixes.is_empty() || !running.is_empty();
        }
    }

    async fn allocate_read_times(&self) {
        if self.quotas.read_times.get().is_none() && self.quotas.verdicts.read().has_cache() {
            let (bytes, now_ms) = (self.read_times_bytes, self.quotas.now_ms());
            if let Ok(table) = self.env.blocking.run(move || ReadTimes::new(bytes, now_ms)).await {
                self.quotas.read_times.get_or_init(|| table);
            }
        }
    }

    /// Finds the work of this node's leaders, and forgets the progress of caches that have no excess.
    fn due_jobs(&self, prefixes: &[Bytes]) -> BTreeMap<JobId, Arc<Group>> {
        let mut due = BTreeMap::new();
        for group in self.host.groups().into_iter().filter(|group| group.is_leader()) {
            let (id, counters) = (group.id(), counters_of(&self.shards, group.id()));
            if !self.meters(&group, &counters).is_empty() {
                due.insert((id, None), Arc::clone(&group));
            }
            for prefix in prefixes.iter().filter(|it| self.need(id, it, &counters).is_some()) {
                due.insert((id, Some(prefix.clone())), Arc::clone(&group));
            }
        }
        let mut progress = self.quotas.progress.lock();
        progress.retain(|(group, prefix), _| due.contains_key(&(*group, Some(prefix.clone()))));
        due
    }

    /// The operations that bring the first shards that need it closer to the policy.
    fn meters(&self, group: &Group, counters: &Counters) -> Vec<(ShardId, Op)> {
        if group.machine_version() < Meter::MIN_VERSION {
            return Vec::new();
        }
        let (policy, prefixes) = self.quotas.verdicts.read().prefixes();
        let meter = Meter { token: Token(0), policy, prefixes };
        let due = counters.iter().filter(|(_, usage)| meter.changes(usage)).take(MAX_METERS);
        let meter_for = |shard: &Shard| Meter { token: shard.first_token(), ..meter.clone() };
        due.map(|(shard, _)| (shard.id, Op::Meter(meter_for(shard)))).collect()
    }

    async fn count(&self, group: &Group) {
        loop {
            let meters = self.meters(group, &counters_of(&self.shards, group.id()));
            let outcomes =
                join_all(meters.iter().map(|(shard, op)| propose(group, *shard, op))).await;
            if !outcomes.iter().any(|it| matches!(it, Some(Outcome::Done { .. }))) {
                return;
            }
            sleep(COUNTING_PAUSE).await;
        }
    }

    /// Returns what a group must evict from a cache now, and records it as progress.
    fn need(&self, group: GroupId, prefix: &Bytes, counters: &Counters) -> Option<Need> {
        let table = self.tables.current()?;
        let before = table.shards.iter().filter(|it| it.group < group).count() as u64;
        let own = table.shards.iter().filter(|it| it.group == group).count() as u64;
        let share = Share { own: before..before + own, all: table.shards.len() as u64 };
        let now_ms = self.quotas.now_ms();
        let allowance = self.quotas.verdicts.read().allowance(prefix, group, &share, now_ms)?;
        let (mut used, mut is_counted) = (Amount::default(), true);
        for row in counters.iter().map(|(_, usage)| usage.get(prefix)) {
            used.keys += row.map_or(0, |row| row.keys);
            used.bytes += row.map_or(0, |row| row.bytes);
            is_counted &= row.is_some_and(|row| row.is_complete());
        }
        let need = Need::of(used, allowance)?;
        let (mut all, fresh) = (self.quotas.progress.lock(), Progress::new(need, now_ms));
        let progress = all.entry((group, prefix.clone())).or_insert(fresh);
        if is_counted {
            progress.observe(need, now_ms);
        } else {
            // Counting makes the cache appear to grow faster than any eviction.
            *progress = fresh;
        }
        Some(need)
    }

    async fn evict(&self, group: &Group, prefix: &Bytes, sweep: &mut Sweep, samplers: &Semaphore) {
        while self.evict_once(group, prefix, sweep, samplers).await.is_some() {
            sleep(sweep.pause).await;
        }
    }

    /// Evicts the victims of one sample. Returns `None` if there is no excess, or the replica cannot act.
    async fn evict_once(
        &self,
        group: &Group,
        prefix: &Bytes,
        sweep: &mut Sweep,
        samplers: &Semaphore,
    ) -> Option<()> {
        // The counters of a new leader may not include its predecessor's evictions yet.
        Box::pin(group.read_grant(false, TIMEOUT)).await.ok()?;
        let permit = samplers.acquire().await.ok()?;
        let samples = self.take_samples(group, prefix, sweep).await?;
        drop(permit);
        // The policy may have changed during a slow sample.
        let need = self.need(group.id(), prefix, &counters_of(&self.shards, group.id()))?;
        let (now_ms, mut sampled, mut candidates) = (self.quotas.now_ms(), 0, Vec::new());
        for (shard, Sample { revision, keys, .. }) in samples {
            sampled += keys.len();
            let free = keys.into_iter().filter(|it| !it.has_lease && !it.is_locked);
            candidates.extend(free.map(|it| Candidate {
                age_ms: self.quotas.age_ms(shard, &it.key, it.version, now_ms),
                age_revisions: revision.0.saturating_sub(it.version.0),
                bytes: it.bytes,
                key: (shard, revision, it.key),
            }));
        }
        let is_scarce = candidates.len() * SCARCE_DIVISOR <= sampled;
        let pause = if is_scarce { 2 * sweep.pause } else { Duration::ZERO };
        sweep.pause = pause.clamp(EVICTION_PAUSE, MAX_EVICTION_PAUSE);

        let mut by_shard: BTreeMap<_, Vec<(Bytes, u64)>> = BTreeMap::new();
        for Candidate { key: (shard, revision, key), bytes, .. } in
            sweep.chooser.choose(candidates, need)
        {
            by_shard.entry((shard, revision)).or_default().push((key, bytes));
        }
        let mut purges = Vec::new();
        for (at, keys) in &by_shard {
            purges.extend(keys.chunks(PURGE_KEYS).map(|keys| self.purge(group, prefix, *at, keys)));
        }
        join_all(purges).await.into_iter().collect()
    }

    /// Samples the shards that have keys of a cache, and moves the sweep's cursor on.
    async fn take_samples(
        &self,
        group: &Group,
        prefix: &Bytes,
        sweep: &mut Sweep,
    ) -> Option<Vec<(ShardId, Sample)>> {
        let counters = counters_of(&self.shards, group.id());
        let max_keys = self.need(group.id(), prefix, &counters)?.sample_keys();
        let used = counters.into_iter().filter(|it| it.1.get(prefix).is_some_and(|it| it.keys > 0));
        let used: Vec<_> = used.map(|(shard, _)| shard).collect();
        let (shards, prefix, mut cursor) =
            (Arc::clone(&self.shards), prefix.clone(), sweep.cursor.clone());
        let read = move || (sample(&shards, used, &prefix, max_keys, &mut cursor), cursor);
        let (samples, cursor) = self.env.blocking.run(read).await.ok()?;
        sweep.cursor = cursor;
        samples.inspect_err(|error| group.distrust(&error.to_string())).ok()
    }

    /// Deletes keys of the given sizes, unless they have changed since the revision.
    async fn purge(
        &self,
        group: &Group,
        prefix: &Bytes,
        (shard, max_version): (ShardId, Revision),
        victims: &[(Bytes, u64)],
    ) -> Option<()> {
        let keys = victims.iter().map(|(key, _)| key.clone()).collect();
        let op = Op::Purge(Purge { namespace: NamespaceId::default(), max_version, keys });
        let Outcome::Counted { number, .. } = propose(group, shard, &op).await? else {
            return None;
        };
        let keys = number.unsigned_abs();
        let bytes = victims.iter().map(|(_, bytes)| bytes).sum::<u64>() * keys;
        self.quotas.verdicts.read().count_evicted(prefix, keys);
        if let Some(progress) = self.quotas.progress.lock().get_mut(&(group.id(), prefix.clone())) {
            progress.record_evicted(Amount { keys, bytes: bytes / victims.len() as u64 });
        }
        Some(())
    }
}

/// Reads up to `max_keys` keys from `cursor` on, and each shard at most once. Blocks on the disk.
fn sample(
    shards: &Shards,
    mut used: Vec<Arc<Shard>>,
    prefix: &Bytes,
    mut max_keys: usize,
    cursor: &mut (u32, Bytes),
) -> Result<Vec<(ShardId, Sample)>, EngineError> {
    let passed = used.partition_point(|shard| shard.first_token().0 < cursor.0);
    used.rotate_left(passed);
    let (mut samples, mut work_left) = (Vec::new(), SAMPLE_WORK_BYTES);
    for shard in used {
        let token = shard.first_token().0;
        let from: &[u8] = if token == cursor.0 { &cursor.1 } else { &[] };
        let Some(mut sample) = shards.sample(&shard, prefix, from, max_keys, &mut work_left)?
        else {
            // A position belongs to the shard's data, which a snapshot has replaced.
            *cursor = (token, Bytes::new());
            break;
        };
        *cursor = sample.next.take().map_or((token + 1, Bytes::new()), |next| (token, next));
        max_keys = max_keys.saturating_sub(sample.keys.len());
        samples.push((shard.id, sample));
        if max_keys == 0 || work_left == 0 {
            break;
        }
    }
    Ok(samples)
}

async fn propose(group: &Group, shard: ShardId, op: &Op) -> Option<Outcome> {
    match group.propose(shard, op.encode(), TIMEOUT).await {
        Ok(applied) => Outcome::decode(applied.reply).ok(),
        Err(error) => {
            tracing::debug!(%shard, %error, "a quota operation failed and will be repeated");
            None
        }
    }
}
