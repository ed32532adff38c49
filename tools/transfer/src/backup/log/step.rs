//! The manifest and the data files of a step.
//!
//! Both are untrusted input. A manifest must match its own name, and a data file must match its manifest before any
//! of its changes is returned.

use std::fmt::Display;

use annulus_client::Error;
use annulus_text::json::json_line;
use annulus_types::limits::{KEY_BYTES, VALUE_BYTES};
use bytes::Bytes;
use prost::Message;
use serde::{Deserialize, Serialize};

use super::mark::{Mark, place_of, precedes};
use super::names::{StepId, data_name};
use crate::backup::boots;
use crate::backup::dest::{Content, Dest, Place};
use crate::backup::manifest::{MAX_FILE_BYTES, MAX_REVISION, checked_body};
use crate::backup::packing::{Identities, Packing};
use crate::backup::record::Hash;
use crate::backup::verify::Check;
use crate::errors::internal;

const MAGIC: &str = "annulus-step ";
const FORMAT_VERSION: u32 = 1;

/// A change of one key. A data file is a sequence of length-delimited changes.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Change {
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    #[prost(uint64, tag = "2")]
    pub version: u64,
    /// When the key expires, by the clock of its shard, or 0 if it does not.
    #[prost(uint64, tag = "3")]
    pub deadline_ms: u64,
    /// `None` for a delete.
    #[prost(bytes = "bytes", optional, tag = "4")]
    pub value: Option<Bytes>,
}

/// The size and the hash of a stored data file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepFile {
    pub bytes: u64,
    pub xxh3: Hash,
}

/// The manifest of the changes between two marks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    pub id: StepId,
    /// The revisions of the first mark.
    pub from: Vec<u64>,
    pub to: Mark,
    pub changes: u64,
    pub files: Vec<StepFile>,
    pub packing: Packing,
}

#[derive(Serialize, Deserialize)]
struct Stored {
    name: String,
    from: Vec<u64>,
    to: Mark,
    changes: u64,
    files: Vec<StepFile>,
    #[serde(flatten)]
    packing: Packing,
}

impl Step {
    pub async fn load(dest: &Dest, id: &StepId) -> Result<Self, Error> {
        let file = id.manifest(dest);
        Self::decode(id, &read_whole(&file, MAX_FILE_BYTES).await?)
            .map_err(|why| damaged(&file, why))
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let Self { id, from, to, changes, files, packing } = self.clone();
        let body = json_line(&Stored { name: id.name(), from, to, changes, files, packing });
        format!("{MAGIC}{FORMAT_VERSION} {}\n{body}", Hash::of(body.as_bytes())).into_bytes()
    }

    /// An error continues a sentence whose subject is the file.
    pub(super) fn decode(id: &StepId, bytes: &[u8]) -> Result<Self, String> {
        let (version, body) = checked_body(MAGIC, FORMAT_VERSION, bytes)?;
        let Stored { name, from, to, changes, files, packing } =
            serde_json::from_slice(body).map_err(|error| format!("is invalid: {error}"))?;
        let problem = if version != FORMAT_VERSION {
            "its format version does not exist"
        } else if name != id.name()
            || (place_of(&from), to.moment(), files.len())
                != (id.from, id.moment(), id.files as usize)
        {
            "it belongs to another step"
        } else if from.is_empty() || to.shard_times_ms.len() != from.len() {
            "it lacks shards"
        } else if !precedes(&from, &to.revisions)
            || to.revisions.iter().any(|it| *it > MAX_REVISION)
        {
            "its revisions are out of order or out of range"
        } else if files.iter().any(|file| !(1..=MAX_FILE_BYTES).contains(&file.bytes)) {
            "a data file is empty or too large"
        } else {
            return Ok(Self { id: id.clone(), from, to, changes, files, packing });
        };
        Err(format!("is invalid: {problem}"))
    }

    pub fn stored_bytes(&self) -> u64 {
        self.files.iter().map(|file| file.bytes).sum()
    }

    /// Fails unless `state` lies between the two marks in every shard, and belongs to their history.
    pub fn check_applies(&self, dest: &Dest, state: &Mark) -> Result<(), Error> {
        // A state at the end of the step may be the later of the two cuts.
        let is_foreign = boots::contradict(&state.boots, &self.to.boots)
            && (state.place() < self.id.to || boots::contradict(&self.to.boots, &state.boots));
        if state.history == self.to.history
            && !is_foreign
            && precedes(&self.from, &state.revisions)
            && precedes(&state.revisions, &self.to.revisions)
        {
            return Ok(());
        }
        let problem = "does not continue the state before it; the source may have been rolled back";
        Err(damaged(&self.id.manifest(dest), problem))
    }

    /// Reads all data files.
    pub async fn check(&self, dest: &Dest, check: &Check) -> Result<(), Error> {
        let mut changes = 0;
        for index in 0..self.files.len() {
            match check {
                Check::Records(keys) => changes += self.read(dest, index, keys).await?.len() as u64,
                Check::Checksums => drop(self.read_stored(dest, index).await?),
            }
        }
        if matches!(check, Check::Records(_)) && changes != self.changes {
            let problem = format!("does not match its data files, which hold {changes} changes");
            return Err(damaged(&self.id.manifest(dest), problem));
        }
        Ok(())
    }

    /// Reads the data file with this index in [`Self::files`]. The changes of each key are in order.
    pub async fn read(
        &self,
        dest: &Dest,
        index: usize,
        identities: &Identities,
    ) -> Result<Vec<Change>, Error> {
        let (file, stored) = self.read_stored(dest, index).await?;
        let remedy = match identities.is_empty() {
            true => "is encrypted; pass --identity FILE",
            false => "is encrypted to another key; --identity may be repeated",
        };
        let (packing, keys) = (self.packing.clone(), identities.clone());
        let (from, to) = (self.from.clone(), self.to.clone());
        let decode = move || match packing.unpack(stored, &keys) {
            Ok(data) => data.map(|data| decode_changes(&data, &from, &to)).transpose(),
            Err(error) => Err(error.to_string()),
        };
        match tokio::task::spawn_blocking(decode).await.map_err(internal)? {
            Ok(Some(changes)) => Ok(changes),
            Ok(None) => Err(Error::bad_request("identity", format!("{} {remedy}", file.name))),
            Err(why) => Err(damaged(&file, format!("is corrupt: {why}"))),
        }
    }

    async fn read_stored(&self, dest: &Dest, index: usize) -> Result<(Place, Bytes), Error> {
        let file = self.id.folder.dir(dest).join(&data_name(self.id.from, self.id.token, index));
        let data = read_whole(&file, self.files[index].bytes).await?;
        if Hash::of(&data) != self.files[index].xxh3 {
            return Err(damaged(&file, "is corrupt: its checksum does not match the manifest"));
        }
        Ok((file, data))
    }
}

/// Decodes a data file of the step between `from` and `to`, which have the same shards.
pub(super) fn decode_changes(
    mut data: &[u8],
    from: &[u64],
    to: &Mark,
) -> Result<Vec<Change>, String> {
    let mut changes = Vec::new();
    while !data.is_empty() {
        let change =
            Change::decode_length_delimited(&mut data).map_err(|error| error.to_string())?;
        if change.key.is_empty() || change.key.len() > KEY_BYTES {
            return Err(format!("a key has {} bytes, not 1 to {KEY_BYTES}", change.key.len()));
        }
        if change.value.as_ref().is_some_and(|value| value.len() > VALUE_BYTES) {
            return Err(format!("a value exceeds {VALUE_BYTES} bytes"));
        }
        let shard = to.shard_of(&change.key);
        if change.version <= from[shard] || change.version > to.revisions[shard] {
            return Err("a change lies outside its step".to_owned());
        }
        changes.push(change);
    }
    Ok(changes)
}

async fn read_whole(file: &Place, max_bytes: u64) -> Result<Bytes, Error> {
    match file.read(max_bytes).await? {
        Content::Whole(data) => Ok(data),
        Content::Missing => Err(damaged(file, "is missing")),
        Content::TooLarge { bytes } => {
            Err(damaged(file, format!("is corrupt: it has {bytes} bytes, more than {max_bytes}")))
        }
    }
}

fn damaged(file: &Place, problem: impl Display) -> Error {
    Error::bad_request("file", format!("{} {problem}", file.name))
}
