//! Writes the initial keys of a store as fast as it accepts them.
//!
//! Many tasks each write one chunk of consecutive keys at a time. Keys are recorded without their versions, which is
//! enough to validate reads, because no write to a key precedes its preload.

use std::ops::Range;
use std::sync::Arc;

use annulus_load::{Cluster, Failure, Space, Target};
use annulus_runtime::{OnEnd, Tasks};
use anyhow::{Context as _, Result};
use bytes::Bytes;
use futures_util::future::try_join_all;
use tokio::sync::mpsc;
use tokio::time::Instant;

const CHUNKS_IN_FLIGHT: usize = 32;
/// By default, etcd accepts 128 operations in a transaction.
pub const MAX_CHUNK_KEYS: usize = 128;
/// A larger value gets a chunk of its own.
const MAX_CHUNK_BYTES: usize = 256 << 10;

/// A store that can be preloaded.
pub trait Preload: Target + Clone {
    /// Writes keys with their values. By default, it sends concurrent puts.
    fn write_chunk(
        &self,
        rows: Vec<(Bytes, Bytes)>,
    ) -> impl Future<Output = Result<(), Failure>> + Send {
        let writes: Vec<_> = rows.into_iter().map(|(key, value)| self.write(key, value)).collect();
        async { try_join_all(writes).await.map(drop) }
    }
}

/// Annulus gets single puts, because the keys of a batch must share a `{tag}`.
impl Preload for Cluster {}

/// Writes the keys of `space` from number `first` on, and stops at the first failure.
pub async fn preload<T: Preload>(
    name: &str,
    target: &T,
    space: &Arc<Space>,
    first: u64,
) -> Result<()> {
    let (started, end) = (Instant::now(), space.keys());
    eprintln!("{name}: preloading {} keys", end - first);
    let chunk_keys = (MAX_CHUNK_BYTES / space.value_bytes()).clamp(1, MAX_CHUNK_KEYS);
    // Dropping `tasks` on return cancels the remaining writes.
    let tasks = Tasks::new();
    let (failed, mut failures) = mpsc::channel(CHUNKS_IN_FLIGHT);
    for worker in 0..CHUNKS_IN_FLIGHT {
        let (target, space, failed) = (target.clone(), Arc::clone(space), failed.clone());
        tasks.spawn("bench preload", OnEnd::Ignore, async move {
            for start in (first..end).step_by(chunk_keys).skip(worker).step_by(CHUNKS_IN_FLIGHT) {
                let numbers = start..end.min(start + chunk_keys as u64);
                if let Err(failure) = write(&target, &space, numbers).await {
                    // Sending fails only if the preload was cancelled.
                    let _ = failed.send(failure).await;
                    return;
                }
            }
        });
    }
    drop(failed);
    if let Some(failure) = failures.recv().await {
        return Err(failure).with_context(|| format!("cannot preload {name}"));
    }
    let seconds = started.elapsed().as_secs_f64();
    eprintln!("{name}: preloaded in {seconds:.1} s, {:.0} keys/s", (end - first) as f64 / seconds);
    Ok(())
}

async fn write<T: Preload>(target: &T, space: &Space, numbers: Range<u64>) -> Result<(), Failure> {
    let (mut stamps, mut rows) = (Vec::new(), Vec::new());
    for number in numbers.clone() {
        let (stamp, value) = space.begin_write(number);
        stamps.push(stamp);
        rows.push((space.key(number), value));
    }
    target.write_chunk(rows).await?;
    numbers.zip(stamps).for_each(|(number, stamp)| space.acknowledged(number, stamp, None));
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use annulus_client::MayHaveApplied;
    use annulus_load::{Found, Violation};
    use annulus_runtime::Random;
    use parking_lot::Mutex;

    use super::*;

    /// A store that rejects a second write to a key.
    #[derive(Clone, Default)]
    struct WriteOnce(Arc<Mutex<HashMap<Bytes, Bytes>>>);

    impl Target for WriteOnce {
        async fn read(&self, key: Bytes) -> Result<Found, Failure> {
            Ok(Found { value: self.0.lock().get(&key).cloned(), version: Some(7) })
        }

        async fn write(&self, key: Bytes, value: Bytes) -> Result<Option<u64>, Failure> {
            if self.0.lock().insert(key, value).is_none() {
                return Ok(Some(7));
            }
            let text = "written twice".to_owned();
            Err(Failure { kind: "Exists", may_have_applied: MayHaveApplied::Yes, text })
        }
    }

    impl Preload for WriteOnce {}

    #[tokio::test]
    async fn preload_writes_each_new_key_once_and_reports_failures() {
        let store = WriteOnce::default();
        let space = Arc::new(Space::new("k", 300, 100, &Random::seeded(1)));
        preload("store", &store, &space, 0).await.unwrap();
        space.grow(5_000);
        preload("store", &store, &space, 300).await.unwrap();

        assert_eq!(store.0.lock().len(), 5_000);
        for number in 0..5_000 {
            let (known, found) = (space.known(number), store.read(space.key(number)).await);
            assert_eq!(space.check(number, &known, &found.unwrap()), Ok(()));
            assert_eq!(space.check(number, &known, &Found::default()), Err(Violation::Lost));
        }
        let error = preload("store", &store, &space, 4_999).await.unwrap_err();
        assert_eq!(format!("{error:#}"), "cannot preload store: written twice");
    }
}
