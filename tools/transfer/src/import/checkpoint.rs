//! Saves how many records an import has written, and decides whether the next run may skip them.
//!
//! The checkpoint is a small file in the user's state directory, because the input's directory may be read-only. Its
//! name identifies the cluster, the input, the prefix and `--if-absent`.
//!
//! Writing a record again is harmless, so any doubt restarts the import. A run resumes only if the input has the same
//! fingerprint, and a sample of the records to skip is still in the cluster.

use std::collections::HashMap;
use std::path::PathBuf;
use std::{env, fs};

use annulus_client::{Client, ClusterId, Error, ErrorKind};
use annulus_runtime::{RealDisk, disk};
use annulus_text::json::json_line;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use super::load::Progress;
use super::source::{Source, Summary};
use crate::files::create_private_dir;
use crate::record::Record;

/// The approximate number of records that are compared with the cluster before resuming.
const SAMPLES: u64 = 32;

#[derive(Clone, Debug)]
pub struct Checkpoint {
    /// The directories to use, in order of preference.
    dirs: Vec<PathBuf>,
    name: String,
    if_absent: bool,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Saved {
    fingerprint: u128,
    written: u64,
    /// See [`Progress::created`].
    #[serde(default)]
    created: u64,
    #[serde(default)]
    created_bytes: u64,
}

impl Checkpoint {
    pub fn new(
        state: Option<PathBuf>,
        cluster: ClusterId,
        source: &Source,
        if_absent: bool,
    ) -> Self {
        let variable = |name| env::var_os(name).map(PathBuf::from).filter(|dir| dir.is_absolute());
        let state = state
            .or_else(|| variable("XDG_STATE_HOME"))
            .or_else(|| Some(variable("HOME")?.join(".local/state")));
        let dirs = state.map(|dir| dir.join("annulus")).into_iter().chain([env::temp_dir()]);
        let job = [source.identity().as_os_str().as_encoded_bytes(), &[0], &source.prefix].concat();
        let mode = if if_absent { "-if-absent" } else { "" };
        let name = format!("kvctl-import-{cluster}-{:032x}{mode}", xxh3_128(&job));
        Self { dirs: dirs.collect(), name, if_absent }
    }

    /// Reads the checkpoint. A missing or damaged one counts as no progress.
    pub fn load(&self) -> Resume {
        let read = |dir: &PathBuf| disk::read_file(&RealDisk, &dir.join(&self.name), 1024).ok();
        let saved = self.dirs.iter().find_map(|dir| serde_json::from_slice(&read(dir)?).ok());
        Resume {
            saved: saved.unwrap_or_default(),
            samples: HashMap::new(),
            if_absent: self.if_absent,
        }
    }

    pub fn save(&self, fingerprint: u128, progress: Progress) -> Result<(), String> {
        let Progress { written, created, created_bytes } = progress;
        let content = json_line(&Saved { fingerprint, written, created, created_bytes });
        let mut problems = Vec::new();
        for dir in &self.dirs {
            let saved = (if dir.is_dir() { Ok(()) } else { create_private_dir(dir) })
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
    /// A key may have kept another value, so the samples only have to exist.
    if_absent: bool,
}

impl Resume {
    /// Must be called for every record of the input, in order.
    pub fn observe(&mut self, number: u64, record: &Record) {
        let written = self.saved.written;
        let is_sample = || {
            number.is_multiple_of(written.div_ceil(SAMPLES))
                || self.samples.contains_key(&record.key)
        };
        if number < written && is_sample() {
            self.samples.insert(record.key.clone(), xxh3_64(&record.value));
        } else if !self.samples.is_empty() && !self.if_absent {
            // A later record may have overwritten the sample.
            self.samples.remove(&record.key);
        }
    }

    /// The progress to continue from. Adds a note to `summary` if the earlier progress is discarded.
    pub async fn progress(self, client: &Client, summary: &mut Summary) -> Result<Progress, Error> {
        let Saved { fingerprint, written, created, created_bytes } = self.saved;
        if written == 0 {
            return Ok(Progress::default());
        }
        if self.if_absent {
            summary
                .notes
                .add("keys that the interrupted import wrote but did not record count as existing");
        }
        let mut start_over = |why: &str| {
            summary.notes.add(format!("started over: {why}"));
            Ok(Progress::default())
        };
        if fingerprint != summary.fingerprint {
            return start_over("the input has changed since the interrupted import");
        }
        if self.samples.is_empty() {
            return start_over("later records repeat the keys that were written");
        }
        for (key, hash) in self.samples {
            let found = match client.get(key).await {
                Err(Error { kind: ErrorKind::Forbidden, .. }) => {
                    return start_over("resuming an import needs read access");
                }
                found => found?,
            };
            if !found.value.is_some_and(|value| self.if_absent || xxh3_64(&value) == hash) {
                return start_over("keys have changed since the interrupted import");
            }
        }
        Ok(Progress { written, created, created_bytes })
    }
}
