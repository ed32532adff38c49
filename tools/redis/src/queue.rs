//! Decides which jobs commit together, and when. It does no I/O and reads no clock.
//!
//! Jobs that share a key would only make each other fail. A job therefore stands in one *line* per key, oldest first.
//! A job that leads all its lines starts a *batch*, which takes along the jobs that stand directly behind it.
//!
//! The jobs of a slow batch, and those with a *suspect* key that seems to be stuck, are *isolated*: they leave the lines
//! of their keys, and queue only with jobs that have exactly the same keys. Isolated jobs conflict with each other, so
//! mere slowness never makes a key suspect.
//!
//! Invariants:
//! - Guards make a commit safe, so the lines that connections share affect only the speed.
//! - A job also stands in its connection's own line for each key, and stays there until it is removed. It runs after
//!   the jobs ahead of it there, either in their batch or in a later one.
//! - A job waits only for older jobs, so there is no deadlock.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

use annulus_types::limits::TXN_BYTES;
use bytes::Bytes;
use tokio::time::Instant;

/// The most jobs that commit together. The jobs of a batch that is split get a lower limit.
const MAX_BATCH_JOBS: usize = 128;
/// A batch takes a job with further keys only within these two limits.
const MAX_BATCH_KEYS: usize = 500;
const MAX_BATCH_BYTES: usize = TXN_BYTES / 2;
const SUSPECT_TIME: Duration = Duration::from_secs(10);

/// Identifies a job. An older job has a lower id.
pub type JobId = u64;
/// The hash of a key, of a connection and a key, or of all keys of an isolated job.
type Line = u64;

#[derive(Debug)]
pub struct Queue<T> {
    hasher: RandomState,
    next_id: JobId,
    jobs: HashMap<JobId, Queued<T>>,
    lines: BTreeSet<(Line, JobId)>,
    /// The jobs that may have reached the front of their lines.
    candidates: BTreeSet<JobId>,
    /// The time until which each key or connection is suspect.
    suspects: HashMap<Line, Instant>,
    next_sweep: Option<Instant>,
}

#[derive(Debug)]
struct Queued<T> {
    item: T,
    keys: Vec<Line>,
    /// Stands for the connection among the suspects.
    connection: Line,
    /// The connection's own line for each key.
    own_lines: Vec<Line>,
    bytes: usize,
    /// The size of the largest batch that this job may start.
    max_batch_jobs: usize,
    is_running: bool,
    /// Whether the job is isolated even if none of its keys is suspect.
    is_apart: bool,
    /// The line that replaces those of the keys, and the end of the suspicion that caused it.
    isolation: Option<(Line, Instant)>,
}

impl<T> Queued<T> {
    fn isolated_line(&self) -> Option<Line> {
        self.isolation.map(|(line, _)| line)
    }

    fn lines(&self) -> impl Iterator<Item = Line> {
        let shared = match &self.isolation {
            Some((line, _)) => std::slice::from_ref(line),
            None => self.keys.as_slice(),
        };
        shared.iter().chain(&self.own_lines).copied()
    }
}

impl<T> Queue<T> {
    pub fn new() -> Self {
        Self {
            hasher: RandomState::new(),
            next_id: 0,
            jobs: HashMap::new(),
            lines: BTreeSet::new(),
            candidates: BTreeSet::new(),
            suspects: HashMap::new(),
            next_sweep: None,
        }
    }

    /// Adds a job whose `keys` are sorted and distinct.
    pub fn push(&mut self, item: T, connection: i64, keys: &[Bytes], bytes: usize, now: Instant) {
        if self.next_sweep.is_none_or(|at| at <= now) {
            self.suspects.retain(|_, until| now < *until);
            self.next_sweep = Some(now + SUSPECT_TIME);
        }
        let id = self.next_id;
        self.next_id += 1;
        let job = Queued {
            item,
            keys: keys.iter().map(|key| self.hasher.hash_one((0_u8, key))).collect(),
            own_lines: keys
                .iter()
                .map(|key| self.hasher.hash_one((1_u8, connection, key)))
                .collect(),
            connection: self.hasher.hash_one((4_u8, connection)),
            bytes,
            max_batch_jobs: MAX_BATCH_JOBS,
            is_running: false,
            is_apart: false,
            isolation: None,
        };
        self.insert(id, job, now);
    }

    pub fn item(&mut self, id: JobId) -> Option<&mut T> {
        self.jobs.get_mut(&id).map(|job| &mut job.item)
    }

    /// Returns the jobs that start a batch now. Call this after every change.
    pub fn take_ready(&mut self) -> Vec<JobId> {
        let mut ready = Vec::new();
        while let Some(id) = self.candidates.pop_first() {
            if self.may_run(id, &[]) {
                self.set_running(id, true);
                ready.push(id);
            }
        }
        ready
    }

    /// Appends the waiting jobs that can join a running batch, in the order in which they must run.
    pub fn gather(&mut self, batch: &mut Vec<JobId>) {
        let first = &self.jobs[&batch[0]];
        let (max_jobs, isolated_line) = (first.max_batch_jobs, first.isolated_line());
        let (mut keys, mut bytes, mut next) = (HashSet::<Line>::new(), 0, BTreeSet::<JobId>::new());
        for id in batch.iter() {
            keys.extend(&self.jobs[id].keys);
            bytes += self.jobs[id].bytes;
            next.extend(self.followers(*id));
        }
        while let Some(id) = next.pop_first().filter(|_| batch.len() < max_jobs) {
            let job = &self.jobs[&id];
            let new_keys = job.keys.iter().filter(|key| !keys.contains(*key)).count();
            let fits = new_keys == 0
                || (keys.len() + new_keys <= MAX_BATCH_KEYS
                    && bytes + job.bytes <= MAX_BATCH_BYTES);
            if fits && job.isolated_line() == isolated_line && self.may_run(id, batch) {
                keys.extend(&job.keys);
                bytes += job.bytes;
                next.extend(self.followers(id));
                self.set_running(id, true);
                batch.push(id);
            }
        }
    }

    /// Whether an earlier job of the same connection and key has yet to finish.
    pub fn has_predecessor(&self, id: JobId) -> bool {
        self.jobs[&id].own_lines.iter().any(|line| self.ahead(*line, id).is_some())
    }

    /// The next job of the same connection on each key of a job.
    pub fn successors(&self, id: JobId) -> Vec<JobId> {
        self.jobs[&id].own_lines.iter().filter_map(|line| self.behind(*line, id)).collect()
    }

    /// Removes a job that has its reply.
    pub fn remove(&mut self, id: JobId) -> Option<T> {
        self.take(id).map(|job| job.item)
    }

    /// Lets running jobs wait again, in their old places.
    pub fn put_back(&mut self, batch: &[JobId]) {
        batch.iter().for_each(|id| self.set_running(*id, false));
        self.candidates.extend(batch);
    }

    /// Puts back a batch that was refused as a whole. Its jobs then start batches of half the size.
    pub fn split(&mut self, batch: &[JobId]) {
        for id in batch {
            if let Some(job) = self.jobs.get_mut(id) {
                job.max_batch_jobs = batch.len().div_ceil(2);
            }
        }
        self.put_back(batch);
    }

    /// Isolates the jobs of a batch, which keeps running, or ends that.
    pub fn set_apart(&mut self, batch: &[JobId], is_apart: bool, now: Instant) {
        for id in batch {
            if let Some(job) = self.jobs.get_mut(id) {
                job.is_apart = is_apart;
            }
        }
        self.review(batch.iter().copied().collect(), now);
    }

    /// Isolates all jobs with these keys of `batch`, until one of them succeeds or the suspicion ends. Also isolates
    /// the connections that have sent them, whose next jobs may have other keys of the same unavailable shards.
    pub fn suspect(&mut self, batch: &[JobId], keys: &BTreeSet<Bytes>, now: Instant) {
        let lines: HashSet<Line> =
            keys.iter().map(|key| self.hasher.hash_one((0_u8, key))).collect();
        let jobs = batch.iter().map(|id| &self.jobs[id]);
        let senders = jobs.filter(|job| job.keys.iter().any(|key| lines.contains(key)));
        let suspects = senders.map(|job| job.connection).chain(lines.iter().copied());
        self.suspects.extend(suspects.map(|line| (line, now + SUSPECT_TIME)));
        let waiting = lines.iter().flat_map(|it| self.lines.range((*it, 0)..=(*it, JobId::MAX)));
        let affected = waiting.map(|(_, id)| *id).collect();
        self.review(affected, now);
    }

    /// Ends the suspicion of the keys of a job that has succeeded.
    pub fn trust(&mut self, id: JobId) {
        if !self.suspects.is_empty() {
            for key in &self.jobs[&id].keys {
                self.suspects.remove(key);
            }
        }
    }

    /// Decides again whether jobs are isolated, and then those behind the ones that change.
    fn review(&mut self, mut affected: BTreeSet<JobId>, now: Instant) {
        while let Some(id) = affected.pop_first() {
            let (followers, old_line) = (self.followers(id), self.jobs[&id].isolated_line());
            let Some(job) = self.take(id) else { continue };
            self.insert(id, job, now);
            if self.jobs[&id].isolated_line() != old_line {
                affected.extend(followers);
            }
        }
    }

    fn insert(&mut self, id: JobId, mut job: Queued<T>, now: Instant) {
        job.isolation = self.isolation(id, &job, now);
        self.lines.extend(job.lines().map(|line| (line, id)));
        self.jobs.insert(id, job);
        self.candidates.insert(id);
    }

    fn take(&mut self, id: JobId) -> Option<Queued<T>> {
        let followers = self.followers(id);
        self.candidates.extend(followers);
        let job = self.jobs.remove(&id)?;
        for line in job.lines() {
            self.lines.remove(&(line, id));
        }
        Some(job)
    }

    fn isolation(&self, id: JobId, job: &Queued<T>, now: Instant) -> Option<(Line, Instant)> {
        let earlier: Vec<(Line, Instant)> = job
            .own_lines
            .iter()
            .filter_map(|line| self.jobs[&self.ahead(*line, id)?].isolation)
            .filter(|(_, until)| now < *until)
            .collect();
        let of_keys =
            job.keys.iter().chain([&job.connection]).filter_map(|key| self.suspects.get(key));
        let own = job.is_apart.then(|| now + SUSPECT_TIME);
        let until = *of_keys.chain(earlier.iter().map(|(_, until)| until)).chain(&own).max()?;
        let (shared, private) =
            (self.hasher.hash_one((2_u8, &job.keys)), self.hasher.hash_one((3_u8, &job.own_lines)));
        // A job that waits for a stuck job of its own connection must not make other connections wait too.
        let line = if earlier.iter().all(|(line, _)| *line == shared) { shared } else { private };
        (now < until).then_some((line, until))
    }

    /// Whether a job waits, and stands only behind jobs of `batch`.
    fn may_run(&self, id: JobId, batch: &[JobId]) -> bool {
        let is_free = |line: Line| self.ahead(line, id).is_none_or(|other| batch.contains(&other));
        self.jobs.get(&id).is_some_and(|job| !job.is_running && job.lines().all(is_free))
    }

    fn ahead(&self, line: Line, id: JobId) -> Option<JobId> {
        self.lines.range((line, 0)..(line, id)).next_back().map(|(_, other)| *other)
    }

    /// The next job in each line of a job.
    fn followers(&self, id: JobId) -> Vec<JobId> {
        let Some(job) = self.jobs.get(&id) else { return Vec::new() };
        job.lines().filter_map(|line| self.behind(line, id)).collect()
    }

    fn behind(&self, line: Line, id: JobId) -> Option<JobId> {
        self.lines.range((line, id + 1)..=(line, JobId::MAX)).next().map(|(_, other)| *other)
    }

    fn set_running(&mut self, id: JobId, is_running: bool) {
        if let Some(job) = self.jobs.get_mut(&id) {
            job.is_running = is_running;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Pushes jobs, each given by its connection and one letter per key.
    fn push(queue: &mut Queue<()>, jobs: &[(i64, &str)], now: Instant) {
        for (connection, keys) in jobs {
            let keys = Vec::from_iter(keys.bytes().map(|key| Bytes::from(vec![key])));
            queue.push((), *connection, &keys, 0, now);
        }
    }

    fn start(queue: &mut Queue<()>) -> Vec<Vec<JobId>> {
        let mut batches = Vec::from_iter(queue.take_ready().into_iter().map(|id| vec![id]));
        batches.iter_mut().for_each(|batch| queue.gather(batch));
        batches
    }

    fn finish(queue: &mut Queue<()>, batch: &[JobId]) {
        batch.iter().for_each(|id| queue.remove(*id).unwrap());
    }

    #[test]
    fn overlapping_jobs_share_a_batch_and_never_pass_each_other() {
        let (mut queue, now) = (Queue::new(), Instant::now());
        push(&mut queue, &[(1, "x")], now);
        assert_eq!(start(&mut queue), [[0]]);
        push(&mut queue, &[(2, "at"), (3, "bt"), (4, "bc"), (5, "tx"), (6, "t")], now);
        assert_eq!(start(&mut queue), [[1, 2, 3]]);
        finish(&mut queue, &[1, 2, 3]);
        assert!(start(&mut queue).is_empty());
        finish(&mut queue, &[0]);
        assert_eq!(start(&mut queue), [[4, 5]]);
        finish(&mut queue, &[4, 5]);
        assert!(queue.jobs.is_empty() && queue.lines.is_empty());
    }

    #[test]
    fn batches_are_bounded_and_halve_when_refused() {
        let (mut queue, now) = (Queue::new(), Instant::now());
        push(&mut queue, &[(1, "a"); 200], now);
        let batch = start(&mut queue).remove(0);
        assert_eq!(batch.len(), MAX_BATCH_JOBS);
        queue.split(&batch);
        assert_eq!(start(&mut queue), [&batch[..MAX_BATCH_JOBS / 2]]);

        for (own_keys, bytes) in [(200, 0), (1, MAX_BATCH_BYTES / 2)] {
            let mut queue = Queue::new();
            for job in 0..3 {
                let own = (0..own_keys).map(|key| Bytes::from(format!("{job}/{key:03}")));
                let keys = Vec::from_iter(own.chain([Bytes::from("total")]));
                queue.push((), job, &keys, bytes, now);
            }
            assert_eq!(start(&mut queue), [[0, 1]]);
        }
    }

    #[test]
    fn a_stuck_key_holds_up_only_its_own_jobs_and_their_connections() {
        let (mut queue, now) = (Queue::new(), Instant::now());
        push(&mut queue, &[(1, "as")], now);
        assert_eq!(start(&mut queue), [[0]]);
        push(&mut queue, &[(1, "ab"), (1, "b"), (2, "ab"), (3, "b"), (4, "as")], now);
        assert!(start(&mut queue).is_empty());
        queue.set_apart(&[0], true, now);
        queue.suspect(&[0], &[Bytes::from("s")].into(), now);
        assert_eq!(start(&mut queue), [[3, 4]]);
        finish(&mut queue, &[3, 4, 0]);
        assert_eq!(start(&mut queue), [[1], [5]]);
        queue.trust(5);
        finish(&mut queue, &[1, 5]);
        assert_eq!(start(&mut queue), [[2]]);
        finish(&mut queue, &[2]);

        push(&mut queue, &[(1, "ax"), (2, "as"), (3, "ab")], now);
        assert_eq!(start(&mut queue), [vec![6], vec![7, 8]]);
    }

    #[test]
    fn jobs_merge_again_after_a_batch_that_was_only_slow() {
        let (mut queue, now) = (Queue::new(), Instant::now());
        push(&mut queue, &[(1, "at"), (2, "bt")], now);
        assert_eq!(start(&mut queue), [[0, 1]]);
        queue.set_apart(&[0, 1], true, now);
        push(&mut queue, &[(3, "ct"), (4, "dt")], now);
        assert_eq!(start(&mut queue), [[2, 3]]);
        finish(&mut queue, &[2, 3]);
        queue.set_apart(&[0, 1], false, now);
        queue.put_back(&[0, 1]);
        assert_eq!(start(&mut queue), [[0, 1]]);
    }

    #[test]
    fn every_job_finishes_in_the_order_of_its_connection() {
        for seed in 0..100 {
            let mut random = fastrand::Rng::with_seed(seed);
            let (mut queue, mut now) = (Queue::new(), Instant::now());
            let (mut jobs, mut running) = (Vec::<(i64, &str)>::new(), Vec::<Vec<JobId>>::new());
            let mut finished = Vec::<JobId>::new();
            while finished.len() < 40 {
                now += Duration::from_millis(random.u64(..1_000));
                if jobs.len() < 40 && (running.is_empty() || random.bool()) {
                    let keys = ["a", "b", "ab", "bc", "cd", "d"][random.usize(..6)];
                    jobs.push((random.i64(0..3), keys));
                    push(&mut queue, &jobs[jobs.len() - 1..], now);
                } else {
                    assert!(!running.is_empty(), "seed {seed}: the queue is stuck");
                    let index = random.usize(..running.len());
                    match random.u8(..7) {
                        0 => queue.set_apart(&running[index], random.bool(), now),
                        3 => {
                            let key = Bytes::from(vec![random.u8(b'a'..=b'd')]);
                            queue.suspect(&running[index], &[key].into(), now);
                        }
                        1 => queue.gather(&mut running[index]),
                        2 => queue.split(&running.swap_remove(index)),
                        _ => {
                            finish(&mut queue, &running[index]);
                            finished.extend(running.swap_remove(index));
                        }
                    }
                }
                running.extend(start(&mut queue));
            }
            for (position, first) in finished.iter().enumerate() {
                for passed in finished[position..].iter().filter(|other| *other < first) {
                    let (one, other) = (jobs[*first as usize], jobs[*passed as usize]);
                    let overlaps = one.1.chars().any(|key| other.1.contains(key));
                    assert!(one.0 != other.0 || !overlaps, "seed {seed}: {first} passed {passed}");
                }
            }
        }
    }
}
