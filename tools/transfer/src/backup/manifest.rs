//! The manifest of a backup: a header line with the format version and a checksum, followed by JSON.
//!
//! `docs/backup-format.md` specifies it. A manifest is untrusted input. [`Manifest::decode`] validates every field that
//! becomes a path, an allocation or a revision.

use std::time::{Duration, UNIX_EPOCH};

use annulus_text::json::json_line;
use serde::{Deserialize, Serialize};

use super::boots::NodeBoots;
use super::packing::Packing;
use super::record::{Contents, Hash};

pub const MANIFEST: &str = "manifest";
/// A file that exists while a backup is being written. It distinguishes an interrupted backup from a complete
/// one that has lost its manifest.
pub const MARKER: &str = "incomplete";
/// A file that a failed verification leaves in a backup, with the reason.
pub const DAMAGE_MARK: &str = "damaged";
/// The file with users, roles and settings.
pub const CONFIGURATION: &str = "configuration";
pub const DATA_SUFFIX: &str = ".data";
/// The files of a backup other than its data files.
pub const NAMED_FILES: [&str; 4] = [MANIFEST, CONFIGURATION, DAMAGE_MARK, MARKER];
pub const MAX_MANIFEST_BYTES: u64 = 256 << 20;
/// A restore lifts revisions by at least this much, which is more than writes can add between two backups.
pub const REVISION_JUMP: u64 = 1 << 40;

/// The limit on a file other than the manifest, both stored and unpacked.
pub const MAX_FILE_BYTES: u64 = 16 << 20;
/// The end of the error for a manifest of a later release.
pub const NEWER_FORMAT: &str = "use a newer kvctl";

/// The start of every manifest.
pub const MAGIC: &str = "annulus-backup ";
/// Version 2 adds [`Packing`], and is written only for a backup that uses it.
const MAX_FORMAT_VERSION: u32 = 2;
pub const MAX_REVISION: u64 = 1 << 62;
/// The end of the year 9999.
pub const MAX_TIME_MS: u64 = 253_402_300_799_999;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    pub id: BackupId,
    /// The backup that holds the omitted values, or `None` for a full backup.
    pub base: Option<BackupId>,
    pub cluster: String,
    /// The Unix time of the cut.
    pub created_ms: u64,
    #[serde(flatten)]
    pub contents: Contents,
    pub shards: Vec<Shard>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub boots: Vec<NodeBoots>,
    /// How often the cluster was rolled back between the destination's backups up to this one.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub rollbacks: u16,
    /// The data files, in record order.
    pub files: Vec<DataFile>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub configuration: Option<DataFile>,
    #[serde(flatten)]
    pub packing: Packing,
}

/// A shard's revision at the cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shard {
    pub id: u64,
    pub first_token: u32,
    pub last_token: u32,
    pub revision: u64,
    /// Changes with every recovery of the shard. `None` if it was not known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery_epoch: Option<u64>,
    /// The shard's own clock at the cut, from which the TTLs of its records count. `None` if it was not known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time_ms: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataFile {
    pub name: String,
    pub bytes: u64,
    pub xxh3: Hash,
}

impl Manifest {
    pub fn encode(&self) -> Vec<u8> {
        let body = json_line(self);
        let version = if self.packing == Packing::default() { 1 } else { MAX_FORMAT_VERSION };
        format!("{MAGIC}{version} {}\n{body}", Hash::of(body.as_bytes())).into_bytes()
    }

    /// Decodes the manifest of backup `id`. An error continues a sentence whose subject is the file.
    pub fn decode(id: &BackupId, bytes: &[u8]) -> Result<Self, String> {
        let (version, body) = checked_body(MAGIC, MAX_FORMAT_VERSION, bytes)?;
        let manifest: Self =
            serde_json::from_slice(body).map_err(|error| format!("is invalid: {error}"))?;
        if version != 1 + u32::from(manifest.packing != Packing::default()) {
            return Err(format!("is corrupt: its fields do not fit format version {version}"));
        }
        manifest.validate(id).map_err(|problem| format!("is invalid: {problem}"))?;
        Ok(manifest)
    }

    fn validate(&self, id: &BackupId) -> Result<(), String> {
        if self.id != *id {
            return Err(format!("it belongs to backup {}", self.id));
        }
        if self.base.as_ref().is_some_and(|base| base.number >= id.number) {
            return Err("its base is not an earlier backup".to_owned());
        }
        self.cluster.parse::<annulus_types::ClusterId>().map_err(|error| error.to_string())?;
        if self.created_ms > MAX_TIME_MS {
            return Err(format!("created_ms exceeds {MAX_TIME_MS}"));
        }
        if self.highest_revision() > MAX_REVISION {
            return Err(format!("a revision exceeds {MAX_REVISION}"));
        }
        if self.configuration.as_ref().is_some_and(|file| file.name != CONFIGURATION) {
            return Err(format!("its configuration is not in the file {CONFIGURATION:?}"));
        }
        for DataFile { name, .. } in &self.files {
            if !is_data_file(name) || name.len() > 20 + DATA_SUFFIX.len() {
                return Err(format!("{name:?} is not the name of a data file"));
            }
        }
        for DataFile { name, bytes, .. } in self.all_files() {
            if !(1..=MAX_FILE_BYTES).contains(bytes) {
                return Err(format!("{name} has {bytes} bytes, not 1 to {MAX_FILE_BYTES}"));
            }
        }
        Ok(())
    }

    /// The data files and the configuration.
    pub fn all_files(&self) -> impl Iterator<Item = &DataFile> {
        self.files.iter().chain(&self.configuration)
    }

    pub fn highest_revision(&self) -> u64 {
        self.shards.iter().map(|shard| shard.revision).max().unwrap_or(0)
    }

    /// The total size of this backup's own data files.
    pub fn stored_bytes(&self) -> u64 {
        self.files.iter().map(|file| file.bytes).sum()
    }
}

/// Describes a complete backup. Its serialized fields are part of the JSON output of `kvctl`.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Summary {
    #[serde(skip)]
    pub id: BackupId,
    /// The backup that an incremental one builds on.
    pub base: Option<BackupId>,
    pub cluster: String,
    /// The time of the cut, in the format of RFC 3339.
    pub created: String,
    #[serde(flatten)]
    pub contents: Contents,
    /// The size of the backup's own data files.
    pub stored_bytes: u64,
    #[serde(flatten)]
    pub packing: Packing,
}

impl Summary {
    pub(crate) fn of(manifest: &Manifest) -> Self {
        Self {
            id: manifest.id.clone(),
            base: manifest.base.clone(),
            cluster: manifest.cluster.clone(),
            created: time_text(manifest.created_ms),
            contents: manifest.contents,
            stored_bytes: manifest.stored_bytes(),
            packing: manifest.packing.clone(),
        }
    }
}

fn is_zero(count: &u16) -> bool {
    *count == 0
}

pub fn is_number(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

pub fn is_data_file(name: &str) -> bool {
    name.strip_suffix(DATA_SUFFIX).is_some_and(is_number)
}

pub fn is_backup_file(name: &str) -> bool {
    NAMED_FILES.contains(&name) || is_data_file(name)
}

/// Checks the header line of a manifest that starts with `magic`. Returns the format version and the JSON.
pub fn checked_body<'a>(
    magic: &str,
    max_version: u32,
    bytes: &'a [u8],
) -> Result<(u32, &'a [u8]), String> {
    let (version, checksum, body) =
        split_header(magic, bytes).ok_or("is truncated or corrupt: it has no valid header")?;
    if version > max_version {
        return Err(format!(
            "has format version {version}, but this kvctl reads only versions up to \
             {max_version}; {NEWER_FORMAT}"
        ));
    }
    if checksum != Hash::of(body).to_string() {
        return Err("is truncated or corrupt: its checksum does not match".to_owned());
    }
    Ok((version, body))
}

fn split_header<'a>(magic: &str, bytes: &'a [u8]) -> Option<(u32, &'a str, &'a [u8])> {
    let (header, rest) = bytes.split_at(bytes.iter().position(|&byte| byte == b'\n')?);
    let fields = std::str::from_utf8(header).ok()?.strip_prefix(magic)?;
    let (version, checksum) = fields.split_once(' ')?;
    Some((version.parse().ok()?, checksum, &rest[1..]))
}

/// Formats a Unix time as `2027-01-31T02:00:00Z`.
pub fn time_text(unix_ms: u64) -> String {
    let time = UNIX_EPOCH + Duration::from_millis(unix_ms.min(MAX_TIME_MS));
    humantime::format_rfc3339_seconds(time).to_string()
}

/// The name of a backup and of its directory, such as `000007-20270131T020000Z-5f0c1a9e`. The sequence number orders
/// backups even if a clock is wrong, and the random suffix keeps concurrent backups apart.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
#[non_exhaustive]
pub struct BackupId {
    pub number: u64,
    text: String,
}

impl BackupId {
    pub(crate) fn new(number: u64, unix_ms: u64, random: u32) -> Self {
        let time = time_text(unix_ms).replace(['-', ':'], "");
        Self { number, text: format!("{number:06}-{time}-{random:08x}") }
    }
}

impl TryFrom<String> for BackupId {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let is_plain = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
        let number = match text.split('-').collect::<Vec<_>>()[..] {
            [number, time, random] if is_plain && time.len() == 16 && random.len() == 8 => {
                number.parse().ok().filter(|_| number.len() <= 18)
            }
            _ => None,
        };
        match number {
            Some(number) => Ok(Self { number, text }),
            None => Err(format!("{text:?} is not a backup id")),
        }
    }
}

impl From<BackupId> for String {
    fn from(id: BackupId) -> Self {
        id.text
    }
}

impl std::fmt::Display for BackupId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.text)
    }
}
