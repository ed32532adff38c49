//! Saves how many records an import has written, and decides whether the next run may skip them.
//!
//! The checkpoint is a small file in the user's state directory, because the input's directory may be read-only. Its
//! name identifies the cluster, the path and the prefix.
//!
//! Writing a record again is harmless, so any doubt restarts the import. A run resumes only if the input has the same
//! fingerprint, and a sample of the records to skip is still in the cluster.

use std::collections::HashMap;
use std::env;
use std::fs;
use std::path::{Path, PathBuf};

use annulus_client::{Client, ClusterId, Error, ErrorKind};
use annulus_runtime::{RealDisk, disk};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use super::record::Record;
use super::source::Summary;
use crate::output::json_line;

/// The approximate number of records that are compared with the cluster before resuming.
const SAMPLES: u64 = 32;

#[derive(Clone, Debug)]
pub struct Checkpoint {
    /// The directories to use, in order of preference.
    dirs: Vec<PathBuf>,
    name: String,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Saved {
    fingerprint: u128,
    written: u64,
}

impl Checkpoint {
    pub fn new(cluster: ClusterId, input: &Path, prefix: &[u8]) -> Self {
        let variable = |name| env::var_os(name).map(PathBuf::from).filter(|dir| dir.is_absolute());
        let state =
            variable("XDG_STATE_HOME").or_else(|| Some(variable("HOME")?.join(".local/state")));
        let dirs = state.map(|dir| dir.join("annulus")).into_iter().chain([env::temp_dir()]);
        let job = [input.as_os_str().as_encoded_bytes(), &[0], prefix].concat();
        let name = format!("kvctl-import-{cluster}-{:032x}", xxh3_128(&job));
        Self { dirs: dirs.collect(), name }
    }

    /// Reads the checkpoint. A missing or damaged one counts as no progress.
    pub fn load(&self) -> Resume {
        let read = |dir: &PathBuf| disk::read_file(&RealDisk, &dir.join(&self.name), 1024).ok();
        let saved = self.dirs.iter().find_map(|dir| serde_json::from_slice(&read(dir)?).ok());
        Resume { saved: saved.unwrap_or_default(), samples: HashMap::new() }
    }

    pub fn save(&self, fingerprint: u128, written: u64) -> Result<(), String> {
        let content = json_line(&Saved { fingerprint, written });
        let mut problems = Vec::new();
        for dir in &self.dirs {
            let saved = fs::create_dir_all(dir)
                .and_then(|()| disk::replace_file(&RealDisk, dir, &self.name, content.as_bytes()));
            match saved {
                Ok(()) => return Ok(()),
                Err(error) => problems.push(format!("{}: {error}", dir.display())),
            }
        }
        Err(problems.join(", "))
    }

    pub fn remove(&self) {
        for dir in &self.dirs {
            // Most of these files do not exist.
            let _ = fs::remove_file(dir.join(&self.name));
        }
    }
}

/// The progress of an earlier run, and the evidence for trusting it.
#[derive(Debug)]
pub struct Resume {
    saved: Saved,
    /// The keys of some written records, with the hashes of their values.
    samples: HashMap<Bytes, u64>,
}

impl Resume {
    /// Must be called for every record of the input, in order.
    pub fn observe(&mut self, number: u64, record: &Record) {
        let written = self.saved.written;
        if number < written && number.is_multiple_of(written.div_ceil(SAMPLES)) {
            self.samples.insert(record.key.clone(), xxh3_64(&record.value));
        } else if !self.samples.is_empty() {
            // A later record may have overwritten the sample.
            self.samples.remove(&record.key);
        }
    }

    /// The number of records to skip. Adds a note to `summary` if the earlier progress is discarded.
    pub async fn position(self, client: &Client, summary: &mut Summary) -> Result<u64, Error> {
        if self.saved.written > 0 && self.saved.fingerprint != summary.fingerprint {
            summary.notes.add("started over: the input has changed since the interrupted import");
            return Ok(0);
        }
        for (key, hash) in self.samples {
            let found = match client.get(key).await {
                Err(Error { kind: ErrorKind::Forbidden, .. }) => {
                    summary.notes.add("started over: resuming an import needs read access");
                    return Ok(0);
                }
                found => found?,
            };
            if found.value.as_deref().map(xxh3_64) != Some(hash) {
                summary.notes.add("started over: keys have changed since the interrupted import");
                return Ok(0);
            }
        }
        Ok(self.saved.written)
    }
}
