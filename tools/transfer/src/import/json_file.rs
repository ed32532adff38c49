//! Reads JSON lines, JSON arrays of records (including Consul dumps) and etcd dumps.
//!
//! A dump is one document of any size, and the fields that identify its dialect can come in any order. This module
//! therefore walks the outer arrays and objects itself, and gives each field's text to serde_json. A key or value that
//! is not a JSON string is stored as written, so `1.10` stays `1.10`.

use serde::de::{DeserializeOwned, IgnoredAny};

use super::dialect::{Detector, Dialect, Object, Place};
use super::failure::Failure;
use super::text::Text;
use crate::record::{Emit, Fields, Notes, oversized, quoted};

/// Enough for the largest value with every byte written as `\u0000`, even in base64.
const MAX_FIELD_BYTES: usize = 9 * 1024 * 1024;

const UNKNOWN_LEASES: &str = "the output of get and watch does not show leases, so a held lock in it \
    becomes permanent; copy keys with `kvctl export -`";

/// Fields that Consul writes for namespaces, or in the replies of its HTTP API.
const CONSUL_FIELDS: [&str; 6] =
    ["namespace", "partition", "createindex", "modifyindex", "lockindex", "session"];

/// Without `dialect`, each record's fields and place determine it.
pub fn read(
    text: Text,
    dialect: Option<Dialect>,
    notes: &mut Notes,
    emit: Emit<'_>,
) -> Result<(), Failure> {
    let mut parser = Parser {
        text,
        dialect,
        detector: Detector::default(),
        notes,
        emit,
        records: 0,
        token: Vec::new(),
    };
    while let Some(next) = parser.text.skip_whitespace()? {
        if next == b'[' { parser.array(Place::Array)? } else { parser.object(Place::TopLevel)? }
    }
    Ok(parser.detector.finish()?)
}

struct Parser<'a, 'e> {
    text: Text,
    dialect: Option<Dialect>,
    detector: Detector,
    notes: &'a mut Notes,
    emit: Emit<'e>,
    records: u64,
    /// The text of the latest name or field, cut off after [`MAX_FIELD_BYTES`].
    token: Vec<u8>,
}

impl Parser<'_, '_> {
    /// Consumes `byte` if it comes next.
    fn accept(&mut self, byte: u8) -> Result<bool, Failure> {
        let is_next = self.text.skip_whitespace()? == Some(byte);
        if is_next {
            self.text.advance();
        }
        Ok(is_next)
    }

    fn expect(&mut self, byte: u8, expected: &str) -> Result<(), Failure> {
        if self.accept(byte)? { Ok(()) } else { self.unexpected(expected) }
    }

    fn unexpected(&mut self, expected: &str) -> Result<(), Failure> {
        let (line, mut rest) = (self.text.line(), Vec::new());
        while let Some(byte) = self.text.peek()?.filter(|_| self.text.line() == line) {
            if byte.is_ascii() && rest.len() >= 20 {
                break;
            }
            rest.extend((rest.len() < 40).then_some(byte));
            self.text.advance();
        }
        let rest = String::from_utf8_lossy(&rest);
        let found = if rest.is_empty() {
            "the end of the file".to_owned()
        } else {
            quoted(rest.trim_end())
        };
        Err(format!("line {line}: expected {expected}, found {found}").into())
    }

    fn array(&mut self, place: Place) -> Result<(), Failure> {
        self.expect(b'[', "an array")?;
        if self.accept(b']')? {
            return Ok(());
        }
        self.detector.finish()?;
        self.object(place)?;
        while self.accept(b',')? {
            self.object(place)?;
        }
        self.detector.finish()?;
        self.expect(b']', "`,` or `]`")
    }

    fn object(&mut self, place: Place) -> Result<(), Failure> {
        self.expect(b'{', r#"an object such as {"key": "k", "value": "v"}"#)?;
        let (line, mut object) = (self.text.line(), Object::default());
        if !self.accept(b'}')? {
            self.field(&mut object, place)?;
            while self.accept(b',')? {
                self.field(&mut object, place)?;
            }
            if !self.accept(b'}')? {
                return self.unexpected(&format!("`,` or `}}` in the object from line {line}"));
            }
        }
        let Fields { key, key_base64, value, value_base64, .. } = &object.fields;
        // A header with unknown fields may introduce records, sum them up, or be an empty dump. Otherwise those fields
        // probably hold the data.
        let is_summary = !object.has_foreign_data && (self.records > 0 || object.has_etcd_header);
        let is_header = object.has_header
            && (object.foreign_field.is_none()
                || is_summary
                || self.text.skip_whitespace()?.is_some());
        let is_empty = [key, key_base64, value, value_base64].iter().all(|it| it.is_none());
        if is_empty && (object.has_kvs || is_header) {
            if !object.has_kvs && object.foreign_field.is_some() {
                self.notes.skip("skipped headers without a key", format!("line {line}").as_bytes());
            }
            return Ok(());
        }
        self.records += 1;
        self.record(object, place, line).map_err(|why| {
            Failure::Invalid(match place {
                Place::TopLevel => format!("line {line}: {why}"),
                // A whole dump can be on one line.
                Place::Array | Place::Kvs => format!("line {line}, record {}: {why}", self.records),
            })
        })
    }

    fn field(&mut self, object: &mut Object, place: Place) -> Result<(), Failure> {
        if self.text.skip_whitespace()? != Some(b'"') {
            return self.unexpected("a field name in straight double quotes");
        }
        self.read_token()?;
        let name = self.parse_token::<String>("a field name")?.to_ascii_lowercase();
        self.expect(b':', "`:`")?;
        let may_be_dump = place == Place::TopLevel && self.dialect != Some(Dialect::Plain);
        if may_be_dump && name == "kvs" {
            object.has_kvs = true;
            return self.array(Place::Kvs);
        }
        self.read_token()?;
        let text = if self.token.len() > MAX_FIELD_BYTES {
            Some(oversized())
        } else if self.token.starts_with(b"\"") {
            Some(self.parse_token::<String>(&name)?)
        } else {
            self.parse_token::<IgnoredAny>(&name)?;
            (self.token != b"null").then(|| String::from_utf8_lossy(&self.token).into_owned())
        };
        let name = name.as_str();
        let Some(field) = object.fields.field(name) else {
            self.other_field(object, name, text.as_deref(), may_be_dump);
            return Ok(());
        };
        if field.is_some() {
            return Err(format!("line {}: {name:?} occurs twice", self.text.line()).into());
        }
        *field = text;
        let is_literal = field.is_some() && !self.token.starts_with(b"\"");
        match name {
            "key" => object.has_literal_key = is_literal,
            "value" => object.has_literal_value = is_literal,
            _ => {
                object.foreign_field.get_or_insert_with(|| name.to_owned());
            }
        }
        Ok(())
    }

    /// Handles a field that is not part of the record. Its JSON is in `token`.
    fn other_field(
        &mut self,
        object: &mut Object,
        name: &str,
        text: Option<&str>,
        may_be_dump: bool,
    ) {
        let is_set = !matches!(text, None | Some("0" | "false"));
        object.has_header |= may_be_dump && name == "header";
        match name {
            // The TTL in the output of `kvctl scan`.
            "expires_in_ms" if is_set || self.token == b"0" => {
                let millis = text.filter(|_| is_set).unwrap_or("1");
                object.expires_in = Some(format!("{millis}ms"));
                object.foreign_field.get_or_insert_with(|| name.to_owned());
            }
            "lease" if self.token == b"true" => object.is_leased = true,
            "receipt" if self.token.starts_with(b"{") => self.notes.add(UNKNOWN_LEASES),
            "type" if self.token == b"\"put\"" => self.notes.add(UNKNOWN_LEASES),
            _ if self.dialect == Some(Dialect::Plain) => self.notes.ignore_field(name),
            "header" if may_be_dump && self.token.starts_with(b"{") => {
                object.has_etcd_header = text.is_some_and(|header| header.contains("\"revision\""));
            }
            "more" if may_be_dump && is_set => {
                self.notes.add("the etcd dump is incomplete because it was taken with --limit");
            }
            "count" | "more" if may_be_dump => {}
            "mod_revision" => object.has_mod_revision = true,
            "modrevision" => object.has_camel_case_revision = true,
            "create_revision" | "createrevision" => object.has_second_sign = true,
            "version" => {}
            "lease" => object.has_lease = is_set,
            "flags" if text.is_some_and(|it| it.parse::<f64>().is_ok_and(f64::is_finite)) => {
                object.flags = Some(is_set);
                object.has_odd_flags = !self.token.iter().all(u8::is_ascii_digit);
            }
            _ if CONSUL_FIELDS.contains(&name) => {
                self.notes.ignore_field(name);
                object.has_second_sign |= name == "modifyindex";
            }
            _ => {
                object.has_foreign_data |= matches!(self.token.first(), Some(b'[' | b'{'));
                self.notes.ignore_field(name);
                object.foreign_field.get_or_insert_with(|| name.to_owned());
            }
        }
    }

    fn record(&mut self, object: Object, place: Place, line: u64) -> Result<(), String> {
        let dialect = match self.dialect {
            Some(_) if place == Place::Kvs => Dialect::Etcd,
            Some(chosen) => chosen,
            None => self.detector.detect(&object, place, line)?,
        };
        if object.has_camel_case_revision && dialect != Dialect::Etcd {
            self.notes.ignore_field("modrevision");
            if object.fits(Dialect::Etcd) {
                self.notes
                    .count("records that may be base64, imported as written (see --format etcd)");
            }
        }
        let mut fields = object.fields;
        fields.note_base64(self.notes);
        if let Some(ttl) = object.expires_in {
            self.notes.count("TTLs taken from expires_in_ms");
            if fields.ttl.replace(ttl).is_some() {
                self.notes.ignore_field("ttl");
            }
        }
        if object.has_lease {
            self.notes.count("keys imported without their lease, which has no TTL in the dump");
        }
        if object.has_mod_revision && dialect != Dialect::Etcd {
            self.notes.ignore_field("mod_revision");
        }
        match object.flags {
            Some(_) if dialect != Dialect::Consul => self.notes.ignore_field("flags"),
            Some(true) => self.notes.count("keys imported without their Consul flags"),
            _ => {}
        }
        let remedy = match (dialect, place) {
            (Dialect::Plain, _) => "",
            (_, Place::Kvs) => "; if this is not an etcd dump, import only the array \"kvs\"",
            _ => "; if this is not a dump, pass --format jsonl",
        };
        if dialect != Dialect::Plain {
            if object.has_literal_value || (object.has_literal_key && dialect == Dialect::Etcd) {
                return Err(format!("base64 fields must be strings{remedy}"));
            }
            if fields.value.is_none() && fields.value_base64.is_none() {
                self.notes.count("keys without a value in the dump, imported as empty");
            }
            if dialect == Dialect::Etcd {
                fields.key_base64 = fields.key.take();
                self.notes.count("keys and values decoded from base64, as in an etcd dump");
            } else {
                self.notes.count("values decoded from base64, as in a Consul dump (see --format)");
            }
            fields.value_base64 =
                fields.value.take().or(fields.value_base64).or(Some(String::new()));
        }
        let record = fields.into_record().map_err(|why| why + remedy)?;
        if object.is_leased {
            // Without its lease, a lock would be held forever.
            self.notes.skip("skipped keys with a lease, such as locks", &record.key);
            return Ok(());
        }
        (self.emit)(record)
    }

    /// Reads the text of one JSON value into `token`, without validating it.
    fn read_token(&mut self) -> Result<(), Failure> {
        self.text.skip_whitespace()?;
        self.token.clear();
        let (line, mut depth, mut in_string, mut is_escaped) =
            (self.text.line(), 0u64, false, false);
        while let Some(byte) = self.text.peek()? {
            match byte {
                b'\r' | b'\n' if in_string => break,
                _ if is_escaped => is_escaped = false,
                b'\\' => is_escaped = in_string,
                b'"' => in_string = !in_string,
                _ if in_string => {}
                b'{' | b'[' => depth += 1,
                b'}' | b']' if depth > 0 => depth -= 1,
                b'}' | b']' | b',' | b':' | b' ' | b'\t' | b'\r' | b'\n' if depth == 0 => break,
                _ => {}
            }
            self.token.extend((self.token.len() <= MAX_FIELD_BYTES).then_some(byte));
            self.text.advance();
        }
        if in_string || depth > 0 {
            return Err(format!("line {line}: a string, array or object is never closed").into());
        }
        Ok(())
    }

    fn parse_token<T: DeserializeOwned>(&self, name: &str) -> Result<T, Failure> {
        serde_json::from_slice(&self.token).map_err(|error| {
            // The position in serde_json's message is relative to the token.
            let message = error.to_string();
            let why = message.rsplit_once(" at line ").map_or(message.as_str(), |(why, _)| why);
            let found = quoted(&String::from_utf8_lossy(&self.token));
            format!("line {}: invalid JSON in {}: {why} in {found}", self.text.line(), quoted(name))
                .into()
        })
    }
}
