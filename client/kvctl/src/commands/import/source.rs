//! The input of an import: selects the reader, adds the prefix, checks the size limits and computes the fingerprint.

use std::path::PathBuf;

use annulus_types::limits::{KEY_BYTES, VALUE_BYTES};
use bytes::Bytes;
use clap::ValueEnum;
use encoding_rs::Encoding;
use xxhash_rust::xxh3::Xxh3;

use super::json_file::Dialect;
use super::record::{Emit, Notes, Record};
use super::text::Text;
use super::{csv_file, directory, json_file};

/// Values of `--format`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum InputFormat {
    Jsonl,
    Csv,
    Etcd,
    Consul,
}

/// A path, and the options that determine its records.
#[derive(Debug, Default)]
pub struct Source {
    pub path: PathBuf,
    pub prefix: Bytes,
    pub format: Option<InputFormat>,
    pub encoding: Option<&'static Encoding>,
    pub files_from: Option<PathBuf>,
    pub skip_large: bool,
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
    /// Resolves the path, and checks that the input can be read twice and suits the options.
    pub fn canonical_path(&self) -> Result<PathBuf, String> {
        const PIPE: &str =
            "a pipe or device cannot be read twice; save its content to a file first";
        let is_stream = |path: &PathBuf| {
            path.as_os_str() == "-" || (path.exists() && !path.is_file() && !path.is_dir())
        };
        if is_stream(&self.path) {
            return Err(PIPE.to_owned());
        }
        if self.files_from.as_ref().is_some_and(is_stream) {
            return Err(format!("--files-from: {PIPE}"));
        }
        let path = self.path.canonicalize().map_err(|error| error.to_string())?;
        if path.is_dir() && (self.format.is_some() || self.encoding.is_some()) {
            return Err("--format and --encoding do not apply to a directory".to_owned());
        }
        if !path.is_dir() && self.files_from.is_some() {
            return Err("--files-from applies only to a directory".to_owned());
        }
        Ok(path)
    }

    /// Passes every record to `each`, with its number, counted from 0.
    pub fn read(
        &self,
        mut each: impl FnMut(u64, Record) -> Result<(), String>,
    ) -> Result<Summary, String> {
        let (mut summary, mut hash, mut notes) =
            (Summary::default(), Xxh3::new(), Notes::default());
        let (mut skipped, mut repeats_prefix) = (0, !self.prefix.is_empty());
        self.parse(&mut notes, &mut |mut record| {
            if record.value.len() > VALUE_BYTES && self.skip_large {
                skipped += 1;
                return Ok(());
            }
            if !self.prefix.is_empty() {
                repeats_prefix &= record.key.starts_with(&self.prefix);
                record.key = [&self.prefix[..], &record.key].concat().into();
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
        if skipped > 0 {
            notes.add(format!("skipped values larger than 1 MiB: {skipped}"));
        }
        if summary.records == 0 {
            notes.add("the input has no keys");
        } else if repeats_prefix {
            notes.add("all keys already started with the prefix, and now have it twice");
        }
        Ok(Summary { fingerprint: hash.digest128(), notes, ..summary })
    }

    fn parse(&self, notes: &mut Notes, emit: Emit<'_>) -> Result<(), String> {
        if self.path.is_dir() {
            return directory::read(&self.path, self.files_from.as_deref(), notes, emit);
        }
        let mut text = Text::open(&self.path, self.encoding, notes)?;
        let extension = self.path.extension().unwrap_or_default().to_ascii_lowercase();
        let dialect = match (self.format, extension.to_str()) {
            (Some(InputFormat::Jsonl), _) => Some(Dialect::Plain),
            (Some(InputFormat::Etcd), _) => Some(Dialect::Etcd),
            (Some(InputFormat::Consul), _) => Some(Dialect::Consul),
            (None, Some("jsonl" | "ndjson" | "json")) => None,
            (Some(InputFormat::Csv), _) | (None, Some("csv" | "tsv")) => {
                return csv_file::read(text, notes, emit);
            }
            (None, _) => match text.skip_whitespace()? {
                Some(b'{' | b'[') => None,
                _ => return csv_file::read(text, notes, emit),
            },
        };
        json_file::read(text, dialect, notes, emit)
    }
}

fn check_limits(record: &Record) -> Result<(), String> {
    match record.key.len() {
        0 => Err("the key is empty; an export without its prefix needs --prefix here".to_owned()),
        bytes if bytes > KEY_BYTES => {
            Err(format!("the key has {bytes} bytes, and the limit is {KEY_BYTES}"))
        }
        _ if record.value.len() > VALUE_BYTES => Err(format!(
            "the value exceeds the limit of {VALUE_BYTES} bytes; pass --skip-large to skip such values"
        )),
        _ => Ok(()),
    }
}
