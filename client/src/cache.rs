//! The near cache: values of one prefix in the client's memory, kept coherent by a watch.
//!
//! A miss is a linearizable read, so the value is current as of the moment that the read was sent. The watch then keeps
//! proving that it still is (`coherence`). The *age* of an answer is the time since the latest proof, on a clock that
//! includes suspend. Without proofs, entries grow older until they are read again.

mod coherence;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use annulus_runtime::{BootTime, OnEnd};
use annulus_types::{ErrorKind, Revision};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::sync::{broadcast, oneshot};

use self::coherence::{Coherence, Proof};
use crate::cached::{Entries, Entry};
use crate::client::Client;
use crate::error::Error;

const DEFAULT_MAX_BYTES: u64 = 64 * 1024 * 1024;
const DEFAULT_MAX_AGE: Duration = Duration::from_secs(1);
const MIN_MAX_AGE: Duration = Duration::from_millis(100);
const MAX_PROOF_INTERVAL: Duration = Duration::from_secs(10);
/// The deadline of a read while a stale value could be returned instead.
const STALE_READ_DEADLINE: Duration = Duration::from_secs(1);
/// A caller that misses more of them waits for the next read of its key.
const MAX_OVERTAKEN_READS: usize = 32;

impl Client {
    /// Creates a near cache for the keys that start with `prefix`. It needs read access to the whole prefix.
    ///
    /// Only [`Cache::get`] uses the cache. [`Client::get`] always asks the cluster, so a linearizable read is never
    /// answered from memory.
    ///
    /// ```no_run
    /// # async fn example(client: annulus_client::Client) -> Result<(), annulus_client::Error> {
    /// let cache = client.cache("flags/").stale_if_error(std::time::Duration::from_secs(60)).await?;
    /// let flag = cache.get("flags/dark-mode").await?;
    /// println!("{:?} from {:?}, at most {:?} old", flag.value, flag.source, flag.age);
    /// # Ok(())
    /// # }
    /// ```
    pub fn cache(&self, prefix: impl Into<Bytes>) -> CacheBuilder {
        CacheBuilder {
            client: self.without_probes(),
            prefix: prefix.into(),
            max_bytes: DEFAULT_MAX_BYTES,
            max_age: DEFAULT_MAX_AGE,
            max_stale_age: Duration::ZERO,
        }
    }
}

/// Configures a [`Cache`]. Created by [`Client::cache`]; awaiting it starts the watch.
#[derive(Clone, Debug)]
#[must_use = "a cache is created when this is awaited"]
pub struct CacheBuilder {
    client: Client,
    prefix: Bytes,
    max_bytes: u64,
    max_age: Duration,
    max_stale_age: Duration,
}

impl CacheBuilder {
    /// Limits the memory for keys and values. Defaults to 64 MiB.
    pub fn max_bytes(mut self, max_bytes: u64) -> Self {
        self.max_bytes = max_bytes;
        self
    }

    /// Limits the age of a cached answer. Defaults to 1 s, and must be at least 100 ms. The cache asks the cluster for
    /// a proof of freshness four times in this period, and at least every 10 s.
    pub fn max_age(mut self, max_age: Duration) -> Self {
        self.max_age = max_age;
        self
    }

    /// Returns a value up to this age if the cluster cannot answer within a second. By default that is an error.
    pub fn stale_if_error(mut self, max_age: Duration) -> Self {
        self.max_stale_age = max_age;
        self
    }
}

impl IntoFuture for CacheBuilder {
    type Output = Result<Cache, Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            if self.max_age < MIN_MAX_AGE {
                let message = format!("must be at least {MIN_MAX_AGE:?}, got {:?}", self.max_age);
                return Err(Error::bad_request("max_age", message));
            }
            let watcher = self.client.watch_prefix(self.prefix.clone()).await?;
            let coherence = Coherence {
                client: self.client.clone(),
                prefix: self.prefix.clone(),
                entries: self.client.caches().add(self.max_bytes),
                proof: Arc::default(),
                interval: (self.max_age / 4).min(MAX_PROOF_INTERVAL),
            };
            let (entries, proof) = (Arc::clone(&coherence.entries), Arc::clone(&coherence.proof));
            let (_stop, stopped) = oneshot::channel();
            self.client.env().tasks.spawn(
                "near cache",
                OnEnd::Ignore,
                coherence.run(watcher, stopped),
            );
            let (loading, counts) = (quick_cache::sync::Cache::new(64), Default::default());
            let overtaken = broadcast::Sender::new(MAX_OVERTAKEN_READS);
            Ok(Cache(Arc::new(Shared {
                options: self,
                entries,
                proof,
                loading,
                overtaken,
                counts,
                _stop,
            })))
        })
    }
}

/// A near cache, created by [`Client::cache`]. Cheap to clone. Its watch ends when the last clone is dropped.
///
/// It sees the writes of its client, and of that client's clones, as soon as they return. It sees other writes within
/// [`CacheBuilder::max_age`], and usually within milliseconds.
#[derive(Clone, Debug)]
pub struct Cache(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    options: CacheBuilder,
    entries: Arc<Entries>,
    proof: Arc<Proof>,
    /// A placeholder for each key that is being loaded, on which other callers wait. A value is removed at once.
    loading: quick_cache::sync::Cache<Bytes, ()>,
    /// The reads that a change has overtaken. They are not stored, but still answer the callers that preceded them.
    overtaken: broadcast::Sender<(Bytes, Entry)>,
    /// The number of answers from each [`Source`].
    counts: [AtomicU64; 4],
    _stop: oneshot::Sender<()>,
}

/// Where an answer of a [`Cache`] came from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Source {
    /// Memory, within [`CacheBuilder::max_age`].
    Cache,
    /// Memory, because the cluster did not answer. See [`CacheBuilder::stale_if_error`].
    Stale,
    /// A read from the cluster, which concurrent misses of the key share.
    Cluster,
    /// The loader of [`Cache::get_or_load`].
    Loader,
}

/// An answer of a [`Cache`].
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Cached {
    /// The value, or `None` if the key does not exist.
    pub value: Option<Bytes>,
    /// The key's version, or 0 if the key does not exist.
    pub version: Revision,
    /// Where the answer came from.
    pub source: Source,
    /// The answer includes every write that was acknowledged more than this long ago.
    pub age: Duration,
}

impl fmt::Debug for Cached {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cached")
            .field("version", &self.version)
            .field("source", &self.source)
            .field("age", &self.age)
            .finish_non_exhaustive()
    }
}

/// The counters of a [`Cache`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CacheStats {
    /// Answers from [`Source::Cache`].
    pub hits: u64,
    /// Answers from [`Source::Stale`].
    pub stale_hits: u64,
    /// Answers from [`Source::Cluster`].
    pub misses: u64,
    /// Answers from [`Source::Loader`].
    pub loads: u64,
    /// The number of cached keys, including those known to be absent.
    pub entries: u64,
    /// The size that counts against [`CacheBuilder::max_bytes`].
    pub bytes: u64,
}

impl Cache {
    /// Reads a key, from memory if possible. Concurrent misses of one key share a read.
    ///
    /// # Errors
    /// `BadRequest` for a key outside the prefix. Otherwise as [`Client::get`].
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Cached, Error> {
        self.lookup(key.as_ref()).await.inspect(|answer| self.count(answer))
    }

    /// Reads a key. If it does not exist, stores the result of `load` in the cluster, with an optional TTL.
    ///
    /// A cache runs one loader per key at a time, and the other callers get its value. If it fails, the next caller
    /// runs its own. If another process stores the key first, that value wins.
    ///
    /// # Errors
    /// The loader's error, or that of the read or write.
    pub async fn get_or_load<V: Into<Bytes>, E: From<Error>>(
        &self,
        key: impl AsRef<[u8]>,
        ttl: Option<Duration>,
        load: impl Future<Output = Result<V, E>>,
    ) -> Result<Cached, E> {
        let key = key.as_ref();
        let answer = loop {
            let answer = self.lookup(key).await?;
            if answer.value.is_some() {
                break answer;
            }
            let key = Bytes::copy_from_slice(key);
            if let Err(placeholder) = self.0.loading.get_value_or_guard_async(&key).await {
                let loaded = Box::pin(self.load_if_absent(&key, ttl, load)).await;
                // Wake all waiters, so that they read the key together and not one after the other.
                let _ = placeholder.insert(());
                self.0.loading.remove(&key);
                break loaded?;
            }
        };
        self.count(&answer);
        Ok(answer)
    }

    /// Empties the cache.
    pub fn clear(&self) {
        self.0.entries.clear();
    }

    /// Returns the counters of this cache and its clones.
    #[must_use]
    pub fn stats(&self) -> CacheStats {
        let [hits, stale_hits, misses, loads] = self.0.counts.each_ref().map(|it| it.load(Relaxed));
        let (entries, bytes) = (self.0.entries.len() as u64, self.0.entries.weight());
        CacheStats { hits, stale_hits, misses, loads, entries, bytes }
    }

    fn count(&self, answer: &Cached) {
        self.0.counts[answer.source as usize].fetch_add(1, Relaxed);
    }

    async fn lookup(&self, key: &[u8]) -> Result<Cached, Error> {
        let options = &self.0.options;
        if !key.starts_with(&options.prefix) {
            let prefix = String::from_utf8_lossy(&options.prefix);
            return Err(Error::bad_request(
                "key",
                format!("must start with the cache's prefix, {prefix:?}"),
            ));
        }
        // A loop of hits would otherwise never yield to the task that follows the watch.
        tokio::task::coop::consume_budget().await;
        match self.resident(key) {
            Some(answer) if answer.age <= options.max_age => Ok(answer),
            Some(answer) if answer.age <= options.max_stale_age => {
                Box::pin(self.refresh(key)).await
            }
            _ => Box::pin(self.fill(key)).await,
        }
    }

    /// The entry of `key` with its age, unless its TTL has passed.
    fn resident(&self, key: &[u8]) -> Option<Cached> {
        // Take the proof first: an entry that is still there afterwards has survived all the changes that it covers.
        let span = self.0.proof.get();
        let entry = self.0.entries.get(key)?;
        let now = self.0.options.client.env().clock.boot();
        let age = now.since(span.confirms(entry.read_at));
        entry.is_live(now).then_some(Cached {
            value: entry.value,
            version: entry.version,
            source: Source::Cache,
            age,
        })
    }

    /// Reads a key that has no usable entry, and stores the result.
    async fn fill(&self, key: &[u8]) -> Result<Cached, Error> {
        let Shared { options, entries, .. } = &*self.0;
        let (key, deadline) = (Bytes::copy_from_slice(key), options.client.default_deadline());
        let called_at = options.client.env().clock.boot();
        let is_usable = |entry: &Entry| {
            called_at.since(entry.read_at) <= options.max_age && entry.is_live(called_at)
        };
        let filled = async {
            // Each further round gets the result of a later read.
            loop {
                // This does not remove the placeholder of another caller.
                entries.remove_if(&key, |entry| !is_usable(entry));
                let joined = tokio::select! {
                    biased;
                    joined = entries.get_value_or_guard_async(&key) => joined,
                    entry = self.overtaken_read(&key, called_at) => return Ok(self.fresh(entry)),
                };
                match joined {
                    // A write of this client would have removed the placeholder before this call could join it.
                    Ok(entry) if is_usable(&entry) => return Ok(self.fresh(entry)),
                    Ok(_) => {}
                    Err(placeholder) => {
                        let entry = self.read(&key, deadline).await?;
                        if let Err(entry) = placeholder.insert(entry.clone()) {
                            let _ = self.0.overtaken.send((key.clone(), entry));
                        }
                        return Ok(self.fresh(entry));
                    }
                }
            }
        };
        // The margin lets the caller's own read report why it failed.
        tokio::time::timeout(deadline + deadline / 10, filled).await.unwrap_or_else(|_| {
            let stage = "waiting for another read of the key".to_owned();
            Err(Error::refused(ErrorKind::DeadlineExceeded { stage }))
        })
    }

    /// Waits for a read of `key` that was sent after `called_at`, but could not be stored. Without this, a key that
    /// changes faster than it is read would answer only one caller per change.
    async fn overtaken_read(&self, key: &Bytes, called_at: BootTime) -> Entry {
        let mut reads = self.0.overtaken.subscribe();
        loop {
            if let Ok((read_key, entry)) = reads.recv().await
                && read_key == key
                && entry.read_at > called_at
            {
                return entry;
            }
        }
    }

    /// Reads a key whose entry is too old, and falls back to that entry.
    async fn refresh(&self, key: &[u8]) -> Result<Cached, Error> {
        let Shared { options, entries, .. } = &*self.0;
        let deadline = options.client.default_deadline().min(STALE_READ_DEADLINE);
        match self.read(&Bytes::copy_from_slice(key), deadline).await {
            Ok(entry) => {
                entries.remove_if(key, |old| old.read_at < entry.read_at);
                Ok(self.fresh(entry))
            }
            Err(error) if is_outage(&error) => {
                match self.resident(key).filter(|answer| answer.age <= options.max_stale_age) {
                    Some(answer) => Ok(Cached { source: Source::Stale, ..answer }),
                    // There is nothing to fall back to any more, so the read gets its full deadline.
                    None => self.fill(key).await,
                }
            }
            Err(error) => Err(error),
        }
    }

    async fn read(&self, key: &Bytes, deadline: Duration) -> Result<Entry, Error> {
        let client = &self.0.options.client;
        let read_at = client.env().clock.boot();
        let found = client.get(key.clone()).deadline(deadline).await?;
        Ok(Entry {
            // Copy the value, or it would pin the whole message that it arrived in.
            value: found.value.as_deref().map(Bytes::copy_from_slice),
            version: found.version,
            revision: found.receipt.revision,
            read_at,
            expires_at: found.expires_in.map(|left| read_at.plus(left)),
        })
    }

    fn fresh(&self, entry: Entry) -> Cached {
        let age = self.0.options.client.env().clock.boot().since(entry.read_at);
        Cached { value: entry.value, version: entry.version, source: Source::Cluster, age }
    }

    /// Runs the loader, unless an earlier one has stored the key since the caller's lookup.
    async fn load_if_absent<V: Into<Bytes>, E: From<Error>>(
        &self,
        key: &Bytes,
        ttl: Option<Duration>,
        load: impl Future<Output = Result<V, E>>,
    ) -> Result<Cached, E> {
        let answer = self.lookup(key).await?;
        if answer.value.is_some() {
            return Ok(answer);
        }
        let value = load.await?.into();
        Ok(self.store(key, value, ttl).await?)
    }

    /// Creates a key with a loaded value, or reads it if it exists by now.
    async fn store(
        &self,
        key: &Bytes,
        value: Bytes,
        ttl: Option<Duration>,
    ) -> Result<Cached, Error> {
        let client = &self.0.options.client;
        loop {
            let sent_at = client.env().clock.boot();
            let create = client.cas(key.clone(), None, value.clone());
            match ttl.into_iter().fold(create, |create, ttl| create.ttl(ttl)).await {
                Ok(written) => {
                    let age = client.env().clock.boot().since(sent_at);
                    return Ok(Cached {
                        value: Some(value),
                        version: written.version,
                        source: Source::Loader,
                        age,
                    });
                }
                Err(Error { kind: ErrorKind::PreconditionFailed { .. }, .. }) => {}
                Err(error) => return Err(error),
            }
            let answer = self.lookup(key).await?;
            if answer.value.is_some() {
                return Ok(answer);
            }
        }
    }
}

/// Whether a read failed because the cluster is unavailable, and not because it refused the caller or the request.
fn is_outage(error: &Error) -> bool {
    error.is_retryable() || matches!(error.kind, ErrorKind::DeadlineExceeded { .. })
}
