//! Decides whether JSON records are plain, or are the base64 records of an etcd or Consul dump.
//!
//! Many texts are valid base64 by chance, so decoding alone proves nothing. Records with exactly the fields and types
//! of a dump are decoded. If they have other fields too, or plain records are among them, at least one must confirm the
//! dump: by a second field that is typical of it, or by base64 that clearly encodes text.
//!
//! An unconfirmed dump is an error at the end of its records. That is early enough, because an import reads the whole
//! file before its first write.

use base64::prelude::{BASE64_STANDARD, Engine as _};

use crate::record::{Fields, quoted};

/// Base64 without padding must encode this much text, because a short word can decode to text by chance.
const MIN_UNPADDED_TEXT_BYTES: usize = 6;
const KVS_REMEDY: &str =
    "pass --format etcd if the values are base64, or else import only the array \"kvs\"";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dialect {
    Plain,
    /// The key and the value are base64, and an empty value is omitted.
    Etcd,
    /// The value is base64.
    Consul,
}

impl Dialect {
    /// How the user can settle whether the records are in this dialect.
    fn remedy(self) -> String {
        let name = if self == Self::Etcd { "etcd" } else { "consul" };
        format!("pass --format {name} if the values are base64, or else --format jsonl")
    }
}

/// Where an object appears in the file.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Place {
    TopLevel,
    Array,
    /// In the `kvs` array of an etcd dump.
    Kvs,
}

/// The fields of one object.
#[derive(Default)]
#[expect(clippy::struct_excessive_bools, reason = "each one records an independent field")]
pub struct Object {
    pub fields: Fields,
    /// The fields of the outer object of an etcd dump. An empty dump has no `kvs`.
    pub has_kvs: bool,
    pub has_header: bool,
    pub has_etcd_header: bool,
    pub has_mod_revision: bool,
    /// The field `modRevision`, as the JSON mapping of protobuf spells it. Plain records use that name too.
    pub has_camel_case_revision: bool,
    /// The field `create_revision` of etcd in either spelling, or `ModifyIndex` of Consul.
    pub has_second_sign: bool,
    pub has_lease: bool,
    /// The field `lease` is `true`, as `kvctl scan` prints it.
    pub is_leased: bool,
    /// The field `expires_in_ms`, as a TTL.
    pub expires_in: Option<String>,
    /// Consul's `flags` field, if present as a number, and whether it is not zero.
    pub flags: Option<bool>,
    /// That number is written as Consul never does, such as `"0"` or `0.0`.
    pub has_odd_flags: bool,
    /// The key or the value is neither a string nor null, so it cannot be base64.
    pub has_literal_key: bool,
    pub has_literal_value: bool,
    /// The first field that no dump has.
    pub foreign_field: Option<String>,
    /// Such a field holds an array or an object.
    pub has_foreign_data: bool,
}

impl Object {
    /// The dump that the fields indicate, and the field that does so.
    fn sign(&self, place: Place) -> Option<(Dialect, &'static str)> {
        // The name `value_base64` states the encoding.
        let is_explicit = self.fields.value.is_none() && self.fields.value_base64.is_some();
        if place == Place::Kvs {
            Some((Dialect::Etcd, "\"kvs\" suggests an etcd dump"))
        } else if self.has_mod_revision {
            Some((Dialect::Etcd, "\"mod_revision\" suggests an etcd dump"))
        } else if self.flags.is_some() && !is_explicit {
            Some((Dialect::Consul, "\"flags\" suggests a Consul dump"))
        } else {
            None
        }
    }

    fn confirms(&self, dump: Dialect, place: Place) -> bool {
        let has_revision = self.has_mod_revision || self.has_camel_case_revision;
        let has_two_signs = self.has_second_sign || (place == Place::Kvs && has_revision);
        // A script that adds fields may also have decoded the record.
        let encoded = if dump == Dialect::Etcd { &self.fields.key } else { &self.fields.value };
        (has_two_signs && encoded.as_deref().and_then(decoded_text).is_some())
            || (dump == Dialect::Etcd && self.fields.key.as_deref().is_some_and(encodes_text))
            || self.fields.value.as_deref().is_some_and(encodes_text)
    }

    /// Whether this plain record would be valid in `dump` too, but with another meaning.
    pub fn fits(&self, dump: Dialect) -> bool {
        let Fields { key, value, .. } = &self.fields;
        if self.has_literal_key || self.has_literal_value {
            return false;
        }
        match dump {
            Dialect::Etcd => {
                key.as_deref().is_some_and(is_base64) && value.as_deref().is_none_or(is_base64)
            }
            _ => value.as_deref().is_some_and(|value| !value.is_empty() && is_base64(value)),
        }
    }
}

fn is_base64(text: &str) -> bool {
    BASE64_STANDARD.decode(text.trim()).is_ok()
}

fn decoded_text(base64: &str) -> Option<String> {
    let bytes = BASE64_STANDARD.decode(base64).ok()?;
    String::from_utf8(bytes).ok().filter(|text| !text.is_empty())
}

fn encodes_text(base64: &str) -> bool {
    let Some(text) = decoded_text(base64) else { return false };
    let is_readable = text.chars().all(|c| !c.is_control() || c.is_ascii_whitespace());
    is_readable && (base64.ends_with('=') || text.len() >= MIN_UNPADDED_TEXT_BYTES)
}

/// The evidence from the records of one array, or from consecutive records outside arrays.
#[derive(Default)]
pub struct Detector {
    /// The dialect of the first record.
    first: Option<Dialect>,
    /// The latest dialect other than `Plain`.
    dump: Option<Dialect>,
    /// The dumps next to which one of the plain records would be ambiguous.
    excluded: Vec<Dialect>,
    /// The error to report unless a record confirms the dump.
    doubt: Option<String>,
    is_confirmed: bool,
}

impl Detector {
    /// The dialect of the record that starts in `line`. It is provisional until [`Self::finish`] succeeds.
    pub fn detect(&mut self, object: &Object, place: Place, line: u64) -> Result<Dialect, String> {
        let has_literal = object.has_literal_key || object.has_literal_value;
        let dialect = match object.sign(place) {
            Some((dump, sign)) if place == Place::Kvs || !has_literal => {
                self.add_dump_record(object, place, line, dump, sign)?;
                dump
            }
            sign => {
                for dump in [Dialect::Etcd, Dialect::Consul] {
                    // A plain record with the field of a dump shows that the field means something else here.
                    if !self.excluded.contains(&dump) && (sign.is_some() || object.fits(dump)) {
                        self.excluded.push(dump);
                    }
                }
                Dialect::Plain
            }
        };
        let first = *self.first.get_or_insert(dialect);
        let Some(dump) = self.dump else { return Ok(dialect) };
        let mixed = || format!("only some records have the fields of a dump; {}", dump.remedy());
        if self.excluded.contains(&dump) {
            return Err(mixed());
        }
        if dialect != first {
            self.doubt.get_or_insert_with(|| format!("line {line}: {}", mixed()));
        }
        Ok(dialect)
    }

    fn add_dump_record(
        &mut self,
        object: &Object,
        place: Place,
        line: u64,
        dump: Dialect,
        sign: &str,
    ) -> Result<(), String> {
        if dump == Dialect::Consul && place != Place::Array {
            return Err(format!("{sign}, but the record is not in an array; {}", dump.remedy()));
        }
        self.dump = Some(dump);
        self.is_confirmed = self.is_confirmed || object.confirms(dump, place);
        let has_base64 = dump == Dialect::Etcd
            || object.fields.value.as_deref().is_some_and(|value| !value.is_empty());
        if self.is_confirmed || self.doubt.is_some() || !has_base64 {
            return Ok(());
        }
        let objection = match &object.foreign_field {
            Some(name) => format!("{} does not", quoted(name)),
            None if dump == Dialect::Consul && object.has_odd_flags => {
                "it is not an unsigned integer".to_owned()
            }
            None => return Ok(()),
        };
        let remedy = if place == Place::Kvs { KVS_REMEDY.to_owned() } else { dump.remedy() };
        self.doubt = Some(format!("line {line}: {sign}, but {objection}; {remedy}"));
        Ok(())
    }

    /// Fails if the records so far are ambiguous, and starts afresh.
    pub fn finish(&mut self) -> Result<(), String> {
        match std::mem::take(self) {
            Self { doubt: Some(doubt), is_confirmed: false, .. } => Err(doubt),
            _ => Ok(()),
        }
    }
}
