//! A local copy of some keys, against which commands run without I/O.
//!
//! A key that was not fetched reads as absent and is noted as *wanted*. The caller then discards the run, fetches the
//! wanted keys and starts again. A command that only overwrites therefore needs no read.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use annulus_client::{Found, Revision};
use annulus_types::limits::{MAX_TTL_MS, TXN_BYTES, VALUE_BYTES};
use bytes::Bytes;

use crate::reply::Outcome;

/// Bounds the time for which `APPEND` and `SETRANGE` can occupy a thread.
const MAX_COPIED_BYTES: usize = 64 * VALUE_BYTES;
pub const ALL_DATABASES: &str = "redis/";

/// The key under which the cluster stores `key` of database `db`.
pub fn stored_key(db: u8, key: &[u8]) -> Bytes {
    let digits = [b'0' + db / 10, b'0' + db % 10, b'/'];
    [ALL_DATABASES.as_bytes(), &digits[usize::from(db < 10)..], key].concat().into()
}

#[derive(Clone, Debug, Default)]
pub struct Entry {
    pub value: Option<Bytes>,
    pub ttl_ms: Option<u64>,
    /// Whether the stored key's expiry time still applies. Writing `ttl_ms` instead would extend it.
    pub keeps_ttl: bool,
}

/// Fetched keys, by their stored names.
pub type Reads = Arc<BTreeMap<Bytes, Found>>;

#[derive(Clone, Debug, Default)]
pub struct View {
    pub db: u8,
    pub wall_ms: i64,
    pub reads: Reads,
    pub writes: BTreeMap<Bytes, Entry>,
    /// The keys that the running job has written.
    pub own_writes: BTreeSet<Bytes>,
    written_bytes: usize,
    copied_bytes: usize,
    /// Whether the last job was undone because it reached a limit.
    pub was_undone: bool,
    pub wanted: BTreeSet<Bytes>,
    /// A limit that was reached. It fails the whole job, because Redis would not have skipped the command.
    pub exceeded: Option<String>,
}

impl View {
    pub fn new(reads: Reads) -> Self {
        Self { reads, ..Self::default() }
    }

    pub fn get(&mut self, key: &[u8]) -> Entry {
        let key = stored_key(self.db, key);
        if let Some(written) = self.writes.get(&key) {
            // Only a fetch proves that the token may read what another job of the batch has written.
            if !self.own_writes.contains(&key) && !self.reads.contains_key(&key) {
                self.wanted.insert(key);
            }
            return written.clone();
        }
        let Some(found) = self.reads.get(&key) else {
            self.wanted.insert(key);
            return Entry::default();
        };
        let ttl_ms = found.expires_in.map(|ttl| ttl.as_millis() as u64);
        Entry { value: found.value.clone(), ttl_ms, keeps_ttl: found.value.is_some() }
    }

    pub fn exists(&mut self, key: &[u8]) -> bool {
        self.get(key).value.is_some()
    }

    /// Whether a fetched key is still at `version`.
    pub fn is_unchanged(&self, stored_key: &Bytes, version: Revision) -> bool {
        let is_current = self.reads.get(stored_key).is_some_and(|found| found.version == version);
        is_current && !self.writes.contains_key(stored_key)
    }

    /// Sets a key, or deletes it if the TTL is not positive.
    pub fn set(&mut self, key: &[u8], value: Bytes, ttl_ms: Option<i64>) -> Outcome<()> {
        if ttl_ms.is_some_and(|ttl_ms| ttl_ms <= 0) {
            return self.delete(key);
        }
        self.write(
            key,
            Entry { value: Some(value), ttl_ms: ttl_ms.map(i64::cast_unsigned), keeps_ttl: false },
        )
    }

    pub fn set_keeping_ttl(&mut self, key: &[u8], value: Bytes) -> Outcome<()> {
        let entry = Entry { value: Some(value), ..self.get(key) };
        self.write(key, entry)
    }

    pub fn delete(&mut self, key: &[u8]) -> Outcome<()> {
        self.write(key, Entry::default())
    }

    /// Returns to the state `before` a job. Its keys stay wanted, because it may end differently once they are fetched.
    pub fn roll_back(&mut self, before: Self) {
        self.wanted = std::mem::replace(self, before).wanted;
    }

    /// Fails the job.
    pub fn exceed<T>(&mut self, problem: String) -> Outcome<T> {
        Err(self.exceeded.get_or_insert(format!("ERR {problem}")).clone())
    }

    /// Counts a value that a command has rebuilt.
    pub fn count_copy(&mut self, bytes: usize) -> Outcome<()> {
        self.copied_bytes += bytes;
        if self.copied_bytes > MAX_COPIED_BYTES {
            return self.exceed(format!(
                "the values that APPEND and SETRANGE rewrite may total at most {MAX_COPIED_BYTES} bytes in one \
                 transaction; split it"
            ));
        }
        Ok(())
    }

    /// Fails the job if a value of this size cannot be stored.
    pub fn check_value_size(&mut self, bytes: usize) -> Outcome<()> {
        if bytes > VALUE_BYTES {
            return self.exceed(format!(
                "a value may have at most {VALUE_BYTES} bytes, got {bytes}; compress or split it"
            ));
        }
        Ok(())
    }

    fn write(&mut self, key: &[u8], entry: Entry) -> Outcome<()> {
        let size = |entry: &Entry| entry.value.as_ref().map_or(0, Bytes::len);
        let bytes = size(&entry);
        self.check_value_size(bytes)?;
        if entry.ttl_ms > Some(MAX_TTL_MS) && !entry.keeps_ttl {
            return self.exceed(
                "a TTL may be at most 100 years; omit it to keep the key forever".to_owned(),
            );
        }
        let key = stored_key(self.db, key);
        self.own_writes.insert(key.clone());
        let replaced = self.writes.insert(key, entry);
        self.written_bytes = self.written_bytes + bytes - replaced.as_ref().map_or(0, size);
        if self.written_bytes > TXN_BYTES {
            return self.exceed(format!(
                "a command or transaction may write at most {TXN_BYTES} bytes; split it"
            ));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reading_the_write_of_another_job_needs_a_fetch() {
        let mut view = View::default();
        view.set(b"k", "secret".into(), None).unwrap();
        assert!(view.exists(b"k") && view.wanted.is_empty());
        view.own_writes.clear();
        assert!(view.exists(b"k") && view.wanted.contains(&stored_key(0, b"k")));
    }
}
