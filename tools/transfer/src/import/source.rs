//! The input of an import: selects the reader, adds the prefix, checks the size limits and computes the fingerprint.

use std::path::{Path, PathBuf};

use annulus_types::limits::{KEY_BYTES, VALUE_BYTES};
use annulus_types::reserved::RESTORE_MARKER;
use bytes::Bytes;
use encoding_rs::Encoding;
use xxhash_rust::xxh3::Xxh3;

use super::columns::CsvOptions;
use super::content::{Content, Spool, is_stdin};
use super::dialect::Dialect;
use super::failure::Failure;
use super::text::Text;
use super::{csv_file, directory, json_file};
use crate::mirror::is_local;
use crate::observer::Observer;
use crate::record::{Emit, Notes, Record};

const CSV_ONLY: &str = "the column options, --no-header, --skip-lines and --delimiter apply only to CSV; \
    pass --format csv if the input is CSV";
/// A mirror's marker, for example, would let an old mirror overwrite the cluster after a failover.
const OWN_KEYS: &str = "skipped keys that hold a cluster's own state, such as a mirror's marker";

/// The format of an input file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum InputFormat {
    Jsonl,
    Csv,
    Etcd,
    Consul,
}

/// A path, and the options that determine its records.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Source {
    /// A directory, a file, a pipe, or `-` for standard input.
    pub path: PathBuf,
    /// Added to every key.
    pub prefix: Bytes,
    /// Detected from the name and content by default.
    pub format: Option<InputFormat>,
    /// By default UTF-8, UTF-16 or Windows-1252, whichever fits.
    pub encoding: Option<&'static Encoding>,
    /// A list of the files to read from a directory: relative paths, separated by newlines or NULs.
    pub files_from: Option<PathBuf>,
    /// Skips oversized keys and values instead of failing.
    pub skip_large: bool,
    pub csv: CsvOptions,
    /// The copy of `files_from`, or else of `path`, if that is a pipe.
    pub(crate) spool: Option<Spool>,
}

/// The result of one pass over the input.
#[derive(Debug, Default)]
pub struct Summary {
    pub records: u64,
    pub value_bytes: u64,
    /// A hash of all records in order. It covers every option that affects them.
    pub fingerprint: u128,
    pub notes: Notes,
}

impl Source {
    pub fn is_stdin(&self) -> bool {
        is_stdin(&self.path)
    }

    /// Checks that the paths suit the options, and copies a pipe, so that the input can be read twice.
    pub(crate) fn prepare(&mut self, observer: &dyn Observer) -> Result<(), Failure> {
        let is_dir = !self.is_stdin() && self.path.is_dir();
        if is_dir && (self.format.is_some() || self.encoding.is_some() || self.csv.is_used()) {
            return Err(
                "--format, --encoding and the CSV options do not apply to a directory".into()
            );
        }
        if self.csv.is_used() && self.format.is_some_and(|format| format != InputFormat::Csv) {
            return Err(CSV_ONLY.into());
        }
        self.spool = Spool::if_needed("path", &self.path, observer)?;
        match &self.files_from {
            Some(list) if is_dir => self.spool = Spool::if_needed("files-from", list, observer)?,
            Some(_) => return Err("--files-from applies only to a directory".into()),
            None => {}
        }
        Ok(())
    }

    /// Identifies the input among the user's imports. A pipe has no lasting name, so its content stands in.
    pub(crate) fn identity(&self) -> PathBuf {
        match &self.spool {
            Some(spool) if self.files_from.is_none() => format!("{:032x}", spool.hash).into(),
            _ => self.path.canonicalize().unwrap_or_else(|_| self.path.clone()),
        }
    }

    /// Passes every record to `each`, with its number, counted from 0.
    pub(crate) fn read(
        &self,
        mut each: impl FnMut(u64, Record) -> Result<(), String>,
    ) -> Result<Summary, Failure> {
        let (mut summary, mut hash, mut notes) =
            (Summary::default(), Xxh3::new(), Notes::default());
        let (mut skipped, mut repeats_prefix) = (Notes::default(), !self.prefix.is_empty());
        self.parse(&mut notes, &mut |mut record| {
            if !self.prefix.is_empty() {
                repeats_prefix &= record.key.starts_with(&self.prefix);
                record.key = [&self.prefix[..], &record.key].concat().into();
            }
            if record.key == RESTORE_MARKER {
                skipped.add("the input was copied during a restore, so it may lack keys");
                skipped.skip("skipped restore markers", &record.key);
                return Ok(());
            }
            if is_local(&record.key) {
                skipped.skip(OWN_KEYS, &record.key);
                return Ok(());
            }
            if self.skip_large && record.key.len() > KEY_BYTES {
                skipped.skip("skipped keys larger than 4 KiB", &record.key);
                return Ok(());
            }
            if self.skip_large && record.value.len() > VALUE_BYTES {
                skipped.skip("skipped values larger than 1 MiB", &record.key);
                return Ok(());
            }
            check_limits(&record)?;
            for part in [&record.key, &record.value] {
                hash.update(&part.len().to_le_bytes());
                hash.update(part);
            }
            hash.update(&record.ttl.unwrap_or_default().as_millis().to_le_bytes());
            summary.records += 1;
            summary.value_bytes += record.value.len() as u64;
            each(summary.records - 1, record)
        })?;
        notes.merge(skipped);
        if summary.records == 0 {
            notes.add(if notes.skipped == 0 {
                "the input has no keys"
            } else {
                "all keys were skipped"
            });
        } else if repeats_prefix {
            notes.add("all keys already started with the prefix, and now have it twice");
        }
        Ok(Summary { fingerprint: hash.digest128(), notes, ..summary })
    }

    fn parse(&self, notes: &mut Notes, emit: Emit<'_>) -> Result<(), Failure> {
        let open = |path| Content::open(path, self.spool.as_ref());
        if !self.is_stdin() && self.path.is_dir() {
            let list = self.files_from.as_deref().map(open).transpose()?;
            return directory::read(&self.path, list.as_ref(), notes, emit);
        }
        let text = Text::open(open(&self.path)?, self.encoding, notes)?;
        let dialect = match (self.format, extension(&self.path).as_str()) {
            (Some(InputFormat::Jsonl), _) => Some(Dialect::Plain),
            (Some(InputFormat::Etcd), _) => Some(Dialect::Etcd),
            (Some(InputFormat::Consul), _) => Some(Dialect::Consul),
            (None, "jsonl" | "ndjson" | "json") => None,
            (Some(InputFormat::Csv), _) | (None, "csv" | "tsv") => {
                return csv_file::read(text, &self.csv, notes, emit);
            }
            (None, _) => match first_bytes(text.reopen())? {
                [Some(b'{'), Some(b'"')] | [Some(b'['), _] => None,
                // Without a header, CSV can start with a key such as `{tag}a`.
                [Some(b'{'), _] if !self.csv.is_used() => None,
                // The export of an empty range.
                [None, _] if self.spool.is_some() => return Ok(()),
                _ => return csv_file::read(text, &self.csv, notes, emit),
            },
        };
        if self.csv.is_used() {
            return Err(CSV_ONLY.into());
        }
        json_file::read(text, dialect, notes, emit)
    }
}

/// The first two bytes that are not whitespace.
fn first_bytes(mut text: Text) -> Result<[Option<u8>; 2], Failure> {
    let first = text.skip_whitespace()?.inspect(|_| text.advance());
    Ok([first, text.skip_whitespace()?])
}

/// The extension in lower case, or the one before `.gz`.
fn extension(path: &Path) -> String {
    let name = path.file_name().unwrap_or_default().to_string_lossy().to_ascii_lowercase();
    let name = name.strip_suffix(".gz").unwrap_or(&name);
    name.rsplit_once('.').unwrap_or_default().1.to_owned()
}

fn check_limits(record: &Record) -> Result<(), String> {
    match record.key.len() {
        0 => Err("the key is empty; an export without its prefix needs --prefix here".to_owned()),
        bytes if bytes > KEY_BYTES => Err(format!(
            "the key exceeds the limit of {KEY_BYTES} bytes; pass --skip-large to skip such keys"
        )),
        _ if record.value.len() > VALUE_BYTES => Err(format!(
            "the value exceeds the limit of {VALUE_BYTES} bytes; pass --skip-large to skip such values"
        )),
        _ => Ok(()),
    }
}
