//! Parses the files of batches and transactions: JSON objects one after another, usually one per line, or arrays of
//! them.
//!
//! serde_json parses each object. This module walks the text between the objects, so that every operation keeps the
//! line on which it starts. Unknown and duplicate fields are errors, because ignoring one could drop a condition.
//!
//! Invariant: nodes parse what clients send, so no input may take many times its size in memory.

use std::fmt;
use std::time::Duration;

use annulus_types::limits::TXN_KEYS;
use annulus_types::{Error, Revision};
use bytes::Bytes;
use serde::de::{IntoDeserializer as _, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json};

use crate::decode::{decode_text, with_lf};
use crate::encoding::Encoding;
use crate::units::parse_duration;

const FORMAT_HINT: &str = r#"; write one JSON object per line, such as {"op": "delete", "key": "k"}, or an array of them"#;
const QUOTES_HINT: &str = "; replace the typographic quotes with straight ones (\")";
/// Ends the parsing early. It is well above the limits, so that their errors can usually say how many steps there are.
const MAX_STEPS: usize = 10 * TXN_KEYS;
/// How much an error keeps of a message that may quote the input.
const MAX_QUOTE_BYTES: usize = 512;

/// One change or condition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    Put(Bytes, Bytes, Option<Duration>),
    PutKeepTtl(Bytes, Bytes),
    Delete(Bytes),
    Incr { key: Bytes, by: i64, min: Option<i64>, max: Option<i64> },
    ExpectAbsent(Bytes),
    ExpectPresent(Bytes),
    ExpectVersion(Bytes, Revision),
}

impl Step {
    pub fn key(&self) -> &Bytes {
        match self {
            Self::Put(key, ..)
            | Self::PutKeepTtl(key, _)
            | Self::Delete(key)
            | Self::Incr { key, .. }
            | Self::ExpectAbsent(key)
            | Self::ExpectPresent(key)
            | Self::ExpectVersion(key, _) => key,
        }
    }

    /// Names the key in a message.
    pub fn name(&self, encoding: Encoding) -> String {
        format!("the key \"{}\"", encoding.cell(self.key()).0)
    }

    pub fn is_change(&self) -> bool {
        !matches!(self, Self::ExpectAbsent(_) | Self::ExpectPresent(_) | Self::ExpectVersion(..))
    }
}

/// One JSON object in the file.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Record {
    #[serde(deserialize_with = "op_in_any_case")]
    op: RecordOp,
    key: String,
    value: Option<String>,
    ttl: Option<String>,
    keep_ttl: Option<Scalar>,
    version: Option<Scalar>,
    by: Option<Scalar>,
    min: Option<Scalar>,
    max: Option<Scalar>,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum RecordOp {
    Put,
    Delete,
    Incr,
    ExpectAbsent,
    ExpectPresent,
    ExpectVersion,
}

/// A JSON value other than an array or an object. Its type is checked later, because serde's error would quote a
/// string at up to six times its size.
struct Scalar(Value);

impl<'de> Deserialize<'de> for Scalar {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        input.deserialize_any(ScalarVisitor).map(Self)
    }
}

struct ScalarVisitor;

impl Visitor<'_> for ScalarVisitor {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a single value")
    }

    fn visit_bool<E>(self, flag: bool) -> Result<Value, E> {
        Ok(flag.into())
    }

    fn visit_i64<E>(self, number: i64) -> Result<Value, E> {
        Ok(number.into())
    }

    fn visit_u64<E>(self, number: u64) -> Result<Value, E> {
        Ok(number.into())
    }

    fn visit_f64<E>(self, number: f64) -> Result<Value, E> {
        Ok(number.into())
    }

    fn visit_str<E>(self, text: &str) -> Result<Value, E> {
        Ok(text.into())
    }
}

fn op_in_any_case<'de, D: Deserializer<'de>>(input: D) -> Result<RecordOp, D::Error> {
    RecordOp::deserialize(String::deserialize(input)?.to_ascii_lowercase().into_deserializer())
}

fn integer(field: &str, number: Option<Scalar>) -> Result<Option<i64>, Error> {
    let invalid =
        || Error::bad_request(field, "must be a 64-bit integer without quotes or decimals");
    number.map(|number| number.0.as_i64().ok_or_else(invalid)).transpose()
}

fn ttl_of(text: &str) -> Result<Duration, Error> {
    if text.len() > MAX_QUOTE_BYTES {
        return Err(Error::bad_request("ttl", "is too long; use a duration such as 30s"));
    }
    parse_duration(text).map_err(|why| Error::bad_request("ttl", why))
}

impl Record {
    fn into_step(mut self, encoding: Encoding) -> Result<Step, Error> {
        let missing = |field| Error::bad_request(field, "is required for this \"op\"");
        let key = encoding.decode_key(&self.key)?;
        let step = match self.op {
            RecordOp::Put => {
                let value = self.value.take().ok_or_else(|| missing("value"))?;
                let ttl = self.ttl.take().as_deref().map(ttl_of).transpose()?;
                let value = encoding.decode("value", &value)?;
                let not_a_flag = || Error::bad_request("keep_ttl", "must be true or false");
                let keeps = self.keep_ttl.take().map(|it| it.0.as_bool().ok_or_else(not_a_flag));
                match (keeps.transpose()?, ttl) {
                    (Some(true), None) => Step::PutKeepTtl(key, value),
                    (Some(true), Some(_)) => {
                        return Err(Error::bad_request("keep_ttl", "cannot be combined with ttl"));
                    }
                    _ => Step::Put(key, value, ttl),
                }
            }
            RecordOp::Incr => Step::Incr {
                key,
                by: integer("by", self.by.take())?.ok_or_else(|| missing("by"))?,
                min: integer("min", self.min.take())?,
                max: integer("max", self.max.take())?,
            },
            RecordOp::Delete => Step::Delete(key),
            RecordOp::ExpectAbsent => Step::ExpectAbsent(key),
            RecordOp::ExpectPresent => Step::ExpectPresent(key),
            RecordOp::ExpectVersion => {
                let version = self.version.take().ok_or_else(|| missing("version"))?;
                let why = "must be a whole number of at least 0, without quotes";
                let version =
                    version.0.as_u64().ok_or_else(|| Error::bad_request("version", why))?;
                Step::ExpectVersion(key, Revision(version))
            }
        };
        let (unused, op) = match self {
            Self { value: Some(_), .. } => ("value", "put"),
            Self { ttl: Some(_), .. } => ("ttl", "put"),
            Self { version: Some(_), .. } => ("version", "expect_version"),
            Self { keep_ttl: Some(_), .. } => ("keep_ttl", "put"),
            Self { by: Some(_), .. } => ("by", "incr"),
            Self { min: Some(_), .. } => ("min", "incr"),
            Self { max: Some(_), .. } => ("max", "incr"),
            _ => return Ok(step),
        };
        Err(Error::bad_request(unused, format!("is allowed only with \"op\": \"{op}\"")))
    }
}

/// Parses a file into steps, each with the line on which it starts.
pub fn parse(file: &[u8], encoding: Encoding) -> Result<Vec<(usize, Step)>, Error> {
    let text = decode_text(file).map_err(|error| Error::bad_request("file", error.to_string()))?;
    let text = with_lf(&text);
    let mut parser = Parser { rest: &text, line: 1, column: 1, encoding, steps: Vec::new() };
    while let Some(next) = parser.peek() {
        if next == '[' { parser.array()? } else { parser.object()? }
    }
    Ok(parser.steps)
}

/// Parses an operation in the array form `["delete", "k"]`, which older releases accept. Also returns its length.
fn positional(text: &str) -> Option<(Record, usize)> {
    #[derive(Deserialize)]
    struct Fields(
        String,
        String,
        #[serde(default)] Option<Scalar>,
        #[serde(default)] Option<String>,
    );

    let mut arrays = serde_json::Deserializer::from_str(text).into_iter();
    let Fields(op, key, third, ttl) = arrays.next()?.ok()?;
    let name = if op == "expect_version" { "version" } else { "value" };
    let object = json!({"op": op, "key": key, name: third.map(|it| it.0), "ttl": ttl});
    Some((serde_json::from_value(object).ok()?, arrays.byte_offset()))
}

pub fn error_at(line: usize, why: &str) -> Error {
    Error::bad_request("file", format!("line {line}: {why}"))
}

struct Parser<'a> {
    rest: &'a str,
    /// The 1-based line and column at which `rest` starts. Columns count bytes, as in serde_json.
    line: usize,
    column: usize,
    encoding: Encoding,
    steps: Vec<(usize, Step)>,
}

impl Parser<'_> {
    fn advance(&mut self, bytes: usize) {
        let (passed, rest) = self.rest.split_at(bytes);
        self.line += passed.matches('\n').count();
        self.column = passed.rfind('\n').map_or(self.column + bytes, |end| bytes - end);
        self.rest = rest;
    }

    /// Skips whitespace and the byte order marks of concatenated files, and returns the next character.
    fn peek(&mut self) -> Option<char> {
        let rest = self.rest.trim_start_matches(|c: char| c.is_whitespace() || c == '\u{feff}');
        self.advance(self.rest.len() - rest.len());
        rest.chars().next()
    }

    fn array(&mut self) -> Result<(), Error> {
        if let Some((record, bytes)) = positional(self.rest) {
            return self.push(record, bytes);
        }
        let first_line = self.line;
        self.advance(1);
        if self.peek() != Some(']') {
            self.object()?;
        }
        while self.peek() == Some(',') {
            self.advance(1);
            self.object()?;
        }
        match self.peek() {
            Some(']') => self.advance(1),
            Some(_) => return Err(self.expected("`,` or `]`")),
            None => return Err(error_at(first_line, "the array is never closed with `]`")),
        }
        Ok(())
    }

    fn object(&mut self) -> Result<(), Error> {
        if self.peek() != Some('{') {
            return Err(self.expected("an object"));
        }
        let mut records = serde_json::Deserializer::from_str(self.rest).into_iter::<Record>();
        let record = records.next().expect("the text is not empty");
        self.push(record.map_err(|error| self.explain(&error))?, records.byte_offset())
    }

    fn push(&mut self, record: Record, bytes: usize) -> Result<(), Error> {
        if self.steps.len() == MAX_STEPS {
            let why = format!(
                "there are over {MAX_STEPS} operations, but the limit is {TXN_KEYS} changes and {TXN_KEYS} conditions"
            );
            return Err(error_at(self.line, &why));
        }
        let step = record.into_step(self.encoding);
        // A whole array may be on one line, so the line alone does not identify the operation.
        let number = self.steps.len() + 1;
        let step =
            step.map_err(|why| error_at(self.line, &format!("operation {number}: {why}")))?;
        self.steps.push((self.line, step));
        self.advance(bytes);
        Ok(())
    }

    fn expected(&self, what: &str) -> Error {
        error_at(self.line, &format!("expected {what} at column {}{FORMAT_HINT}", self.column))
    }

    /// Translates the position of an error from the current object to the file, and adds the likely cause.
    fn explain(&self, error: &serde_json::Error) -> Error {
        let message = error.to_string();
        let what = message.rsplit_once(" at line ").map_or(message.as_str(), |(what, _)| what);
        let what = &what[..what.floor_char_boundary(MAX_QUOTE_BYTES)];
        let lines_below = error.line().saturating_sub(1);
        let position = match (lines_below, error.column()) {
            (0, column) => format!("column {}", self.column - 1 + column),
            (_, 0) => format!("the end of line {}", self.line + lines_below - 1),
            (_, column) => format!("line {}, column {column}", self.line + lines_below),
        };
        let line = self.rest.lines().nth(lines_below).unwrap_or_default();
        let hint = if error.is_syntax() && line.contains(['“', '”', '„']) {
            QUOTES_HINT
        } else if error.is_eof() {
            FORMAT_HINT
        } else {
            ""
        };
        error_at(self.line, &format!("{what} at {position}{hint}"))
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use fastrand::Rng;

    use super::*;

    /// A generator that several closures can share.
    struct Random(RefCell<Rng>);

    impl Random {
        fn seeded(seed: u64) -> Self {
            Self(RefCell::new(Rng::with_seed(seed)))
        }

        fn below(&self, limit: u64) -> u64 {
            self.0.borrow_mut().u64(..limit)
        }
    }

    fn pick<T: Clone>(random: &Random, choices: &[T]) -> T {
        choices[random.below(choices.len() as u64) as usize].clone()
    }

    /// Generates a random step and its JSON object, with strings that are full of JSON syntax characters.
    fn random_step(random: &Random) -> (Step, Value) {
        let letters: Vec<char> = "aZ \r\n\"\\[]{},“ë🦀\u{feff}\u{2028}".chars().collect();
        let text = || (0..=random.below(6)).map(|_| pick(random, &letters)).collect::<String>();
        let (key, value, version) = (text(), text(), random.below(u64::MAX));
        let bytes = || Bytes::from(key.clone());
        let put = |ttl| Step::Put(bytes(), value.clone().into(), ttl);
        let number =
            || pick(random, &[i64::MIN, 0, i64::MAX, random.below(u64::MAX).cast_signed()]);
        let bound = || pick(random, &[None, Some(number())]);
        let (by, min, max) = (number(), bound(), bound());
        let incr = |min, max| Step::Incr { key: bytes(), by, min, max };
        let keep = Step::PutKeepTtl(bytes(), value.clone().into());
        let choices = [
            ("incr", incr(None, None), json!({"by": by})),
            ("incr", incr(min, max), json!({"by": by, "min": min, "max": max})),
            ("put", keep, json!({"value": value, "keep_ttl": true})),
            ("put", put(None), json!({"value": value, "keep_ttl": false})),
            ("put", put(None), json!({"value": value})),
            ("put", put(Some(Duration::from_secs(3))), json!({"value": value, "ttl": "3s"})),
            ("delete", Step::Delete(bytes()), json!({})),
            ("expect_absent", Step::ExpectAbsent(bytes()), json!({})),
            ("expect_present", Step::ExpectPresent(bytes()), json!({})),
            (
                "expect_version",
                Step::ExpectVersion(bytes(), Revision(version)),
                json!({"version": version}),
            ),
        ];
        let (op, step, mut object) = pick(random, &choices);
        let op: String = op.chars().map(|c| pick(random, &[c, c.to_ascii_uppercase()])).collect();
        (object["op"], object["key"]) = (op.into(), key.into());
        (step, object)
    }

    #[test]
    fn no_field_is_ignored() {
        let fields = json!({"value": "?", "ttl": "9s", "keep_ttl": true, "version": 9, "by": 9, "min": 9, "max": 9});
        for seed in 0..100 {
            let (step, object) = random_step(&Random::seeded(seed));
            for (name, value) in fields.as_object().unwrap() {
                let mut changed = object.clone();
                changed[name] = value.clone();
                let parsed = parse(changed.to_string().as_bytes(), Encoding::Text);
                assert_eq!(parsed == Ok(vec![(1, step.clone())]), changed == object, "{changed}");
            }
        }
    }

    #[test]
    fn input_that_would_take_much_memory_is_refused_early() {
        let zeros = format!("[{}", "0,".repeat(100));
        for (file, expected) in [
            (r#"["delete","k"]"#.repeat(MAX_STEPS + 1), "over 10000 operations"),
            (format!(r#"{{"op": "incr", "key": "k", "by": {zeros}"#), "expected a single value"),
            (
                format!(r#"{{"op": "expect_version", "key": "k", "version": "{zeros}"}}"#),
                "version: must",
            ),
            (
                format!(r#"{{"op": "put", "key": "k", "value": "", "keep_ttl": "{zeros}"}}"#),
                "true or false",
            ),
            (format!(r#"{{"{}": 1}}"#, zeros.repeat(100)), "unknown field"),
            (format!(r#"["put", "k", {zeros}"#), "expected an object at column 2"),
        ] {
            let error = parse(file.as_bytes(), Encoding::Text).unwrap_err().to_string();
            assert!(error.contains(expected) && error.len() < 2 * MAX_QUOTE_BYTES, "{error}");
        }
    }

    #[test]
    fn operations_written_as_json_arrays_are_accepted_for_compatibility() {
        let file = br#"["put", "k", "v", null] ["expect_version", "k", 7]"#;
        let steps = parse(file, Encoding::from_flags(false, false).unwrap()).unwrap();
        let put = Step::Put("k".into(), "v".into(), None);
        assert_eq!(steps, [(1, put), (1, Step::ExpectVersion("k".into(), Revision(7)))]);
    }

    #[test]
    fn parsing_ignores_layout_line_endings_case_and_encoding() {
        for seed in 0..500 {
            let random = &Random::seeded(seed);
            let (open, separator, close) = pick(random, &[("", "\n", ""), ("[", ",", "]")]);
            let (mut text, mut expected) = (open.to_owned(), Vec::new());
            for index in 0..random.below(6) {
                text += if index == 0 { "" } else { separator };
                text += pick(random, &["", " \t", "\n", "\n\n  "]);
                let (step, object) = random_step(random);
                expected.push((1 + text.matches('\n').count(), step));
                text += &pick(random, &[format!("{object}"), format!("{object:#}")]);
            }
            let text = (text + close).replace('\n', pick(random, &["\n", "\r\n", "\r"]));
            let utf16 =
                format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect();
            let file = pick(random, &[text.clone().into_bytes(), utf16]);
            assert_eq!(parse(&file, Encoding::Text), Ok(expected), "seed {seed}: {text:?}");

            if open == "[" {
                let truncated = &text.as_bytes()[..=random.below(text.len() as u64 - 1) as usize];
                assert!(parse(truncated, Encoding::Text).is_err(), "seed {seed}");
            }
        }
    }
}
