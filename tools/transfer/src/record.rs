//! The record that import reads and export writes, its text fields, and notes about the input.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use annulus_text::json::json_forms;
use annulus_text::units::{self, parse_duration};
use annulus_types::limits::{MAX_TTL_MS, VALUE_BYTES};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The fields of a record, in the order of an exported CSV file.
pub const FIELD_NAMES: [&str; 5] = ["key", "value", "ttl", "key_base64", "value_base64"];
/// Makes a spreadsheet treat a CSV cell as text.
pub const TEXT_MARK: char = '\'';
/// Messages quote at most this many characters of the input.
const MAX_QUOTED_CHARS: usize = 200;
/// A note lists at most this many ignored fields.
const MAX_IGNORED_FIELDS: usize = 10;
/// The notes name at most this many skipped records.
const MAX_SKIPPED_NAMES: u64 = 10;

/// A key with its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    pub key: Bytes,
    pub value: Bytes,
    pub ttl: Option<Duration>,
}

/// Receives the records of an input. The reader adds its position to an error.
pub type Emit<'a> = &'a mut dyn FnMut(Record) -> Result<(), String>;

/// A record as text.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Fields {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl: Option<String>,
}

impl Fields {
    /// The key and TTL of `record`, without its value.
    pub fn metadata(record: &Record) -> Self {
        let (key, key_base64) = json_forms(&record.key);
        Self { key, key_base64, ttl: record.ttl.map(ttl_text), ..Self::default() }
    }

    /// The field with one of the [`FIELD_NAMES`].
    pub fn field(&mut self, name: &str) -> Option<&mut Option<String>> {
        match name {
            "key" => Some(&mut self.key),
            "key_base64" => Some(&mut self.key_base64),
            "value" => Some(&mut self.value),
            "value_base64" => Some(&mut self.value_base64),
            "ttl" => Some(&mut self.ttl),
            _ => None,
        }
    }

    /// Counts the fields that [`Self::into_record`] will decode.
    pub fn note_base64(&self, notes: &mut Notes) {
        if self.key_base64.is_some() {
            notes.count("keys decoded from key_base64");
        }
        if self.value_base64.is_some() {
            notes.count("values decoded from value_base64");
        }
    }

    pub fn into_record(self) -> Result<Record, String> {
        let key = decode("key", self.key, self.key_base64)?;
        let value = decode("value", self.value, self.value_base64)?;
        let ttl = self.ttl.as_deref().map(str::trim).filter(|ttl| !ttl.is_empty());
        let ttl = ttl.map(parse_ttl).transpose().map_err(|why| format!("ttl: {why}"))?;
        Ok(Record { key, value, ttl })
    }
}

/// Stands for a field that is too large to hold in memory. It exceeds every limit, both as text and as base64.
pub fn oversized() -> String {
    "AAAA".repeat(VALUE_BYTES / 3 + 1)
}

/// Decodes a key or value. Both forms may be present if they agree, as in an exported CSV file.
fn decode(name: &str, text: Option<String>, base64: Option<String>) -> Result<Bytes, String> {
    let Some(base64) = base64 else {
        return text.map(Bytes::from).ok_or_else(|| format!("{name:?} is missing or null"));
    };
    let bytes = BASE64_STANDARD
        .decode(base64.trim())
        .map_err(|error| format!("the {name} is not valid base64: {error}"))?;
    let text = text.unwrap_or_default();
    let forms = [Some(text.as_str()), text.strip_prefix(TEXT_MARK)];
    let agrees = forms.into_iter().flatten().any(|form| form.as_bytes() == bytes);
    if text.is_empty() || agrees || bytes.len() > VALUE_BYTES {
        Ok(bytes.into())
    } else {
        Err(format!("{name} and {name}_base64 differ; clear one of them"))
    }
}

fn parse_ttl(text: &str) -> Result<Duration, String> {
    let ttl = parse_duration(&text.chars().take(MAX_QUOTED_CHARS).collect::<String>())?;
    if ttl > Duration::from_millis(MAX_TTL_MS) {
        return Err(format!("{} exceeds the limit of 100 years", quoted(text)));
    }
    Ok(ttl)
}

pub fn ttl_text(ttl: Duration) -> String {
    let millis = u64::try_from(ttl.as_millis()).unwrap_or(MAX_TTL_MS);
    units::Duration::from_millis(millis.clamp(1, MAX_TTL_MS)).to_string()
}

/// Quotes text from the input for a message, with control characters escaped.
pub fn quoted(text: &str) -> String {
    match text.char_indices().nth(MAX_QUOTED_CHARS) {
        Some((end, _)) => format!("{:?}…", &text[..end]),
        None => format!("{text:?}"),
    }
}

/// Tells the user about everything that the import guessed or left out. Its size does not grow with the input.
#[derive(Debug, Default)]
pub struct Notes {
    messages: BTreeSet<String>,
    counts: BTreeMap<&'static str, u64>,
    ignored_fields: BTreeSet<String>,
    /// The number of records and files that were left out.
    pub skipped: u64,
}

impl Notes {
    pub fn add(&mut self, message: impl Into<String>) {
        self.messages.insert(message.into());
    }

    pub fn count(&mut self, label: &'static str) {
        *self.counts.entry(label).or_default() += 1;
    }

    /// Counts a record or file that is left out, and names the first few.
    pub fn skip(&mut self, label: &'static str, name: &[u8]) {
        self.count(label);
        self.skipped += 1;
        if self.skipped <= MAX_SKIPPED_NAMES {
            self.add(format!("skipped {}", quoted(&String::from_utf8_lossy(name))));
        }
    }

    /// Adds the notes of another stage.
    pub fn merge(&mut self, other: Self) {
        self.messages.extend(other.messages);
        self.counts.extend(other.counts);
        self.ignored_fields.extend(other.ignored_fields);
        self.skipped += other.skipped;
    }

    pub fn ignore_field(&mut self, name: &str) {
        if self.ignored_fields.len() < MAX_IGNORED_FIELDS {
            self.ignored_fields.insert(quoted(name));
        }
    }

    pub fn lines(&self) -> Vec<String> {
        let mut lines: Vec<String> = self.messages.iter().cloned().collect();
        lines.extend(self.counts.iter().map(|(label, count)| format!("{label}: {count}")));
        if !self.ignored_fields.is_empty() {
            let names: Vec<&str> = self.ignored_fields.iter().map(String::as_str).collect();
            let more = if names.len() < MAX_IGNORED_FIELDS { "" } else { ", and possibly more" };
            lines.push(format!("ignored fields: {}{more}", names.join(", ")));
        }
        lines
    }
}
