//! Fuzzes the CSV and JSON readers. These formats have no checksums, so a mutated file may be valid. If a reader
//! accepts it, the records must be those that the `csv` crate or serde_json finds.

use serde::de::IgnoredAny;
use serde_json::{Deserializer, Value};

use super::*;
use crate::fuzzing::{self, mutate};
use crate::record::{FIELD_NAMES, Fields, TEXT_MARK};

/// Rows with the first `columns` of [`FIELD_NAMES`].
fn random_rows(random: &Random, columns: usize) -> Vec<Vec<String>> {
    let row = |(key, value): (String, String)| {
        let (ttl, base64) = (pick(random, &["", "90s", "1h30m"]), BASE64_STANDARD.encode(&value));
        let value = if columns > 2 && random.below(2) == 0 { String::new() } else { value };
        let key_base64 = BASE64_STANDARD.encode(&key);
        [key, value, ttl.to_owned(), key_base64, base64][..columns].to_vec()
    };
    random_pairs(random).into_iter().map(row).collect()
}

fn record_of<'a>(named: impl Iterator<Item = (&'a str, &'a str)>) -> Record {
    let mut fields = Fields::default();
    for (name, text) in named {
        if let Some(field) = fields.field(&name.to_ascii_lowercase()) {
            *field = Some(text.to_owned());
        }
    }
    fields.into_record().unwrap()
}

/// Reads a file that is not UTF-8 as the import has announced.
fn decode(bytes: &[u8], notes: &str) -> String {
    match notes.contains("Windows-1252") {
        true => encoding_rs::WINDOWS_1252.decode(bytes).0.into_owned(),
        false => String::from_utf8(bytes.to_vec()).unwrap(),
    }
}

/// Mutates a whole file in any encoding. The reader then guesses its layout, so only the limits can be checked.
fn guessed_case(random: &Random, text: &str, options: Source) -> bool {
    let mut bytes = in_any_encoding(random, text);
    mutate(random, &mut bytes);
    let Ok((records, _)) = parse_with("input", &bytes, options) else { return false };
    let size: usize = records.iter().map(|it| it.key.len() + it.value.len()).sum();
    assert!(size <= 3 * bytes.len() && records.iter().all(|it| !it.key.is_empty()), "{records:?}");
    true
}

#[test]
fn csv() {
    fuzzing::run(400, |random| {
        let (names, delimiter) = (&FIELD_NAMES[..pick(random, &[2, 5])], pick(random, b",;\t"));
        let mut writer = csv::WriterBuilder::new().delimiter(delimiter).from_writer(Vec::new());
        random_rows(random, names.len()).iter().for_each(|row| writer.write_record(row).unwrap());
        let mut rows = writer.into_inner().unwrap();
        let header = names.join(&char::from(delimiter).to_string()) + "\n";
        if random.below(3) == 0 {
            let column = |text| Some(parse_column(text).unwrap());
            let mut csv = CsvOptions { no_header: random.below(3) == 0, ..CsvOptions::default() };
            if random.below(2) == 0 {
                (csv.key_column, csv.value_column) = (column("1"), column("2"));
            }
            let text = header + str::from_utf8(&rows).unwrap();
            return guessed_case(random, &text, Source { csv, ..Source::default() });
        }
        mutate(random, &mut rows);
        let bytes = [header.as_bytes(), &rows].concat();
        let Ok((records, notes)) = parse("in.csv", &bytes) else { return false };
        let (text, mut builder) = (decode(&bytes, &notes), csv::ReaderBuilder::new());
        let reader = builder.delimiter(delimiter).flexible(true).from_reader(text.as_bytes());
        let rows = reader.into_records().map(Result::unwrap);
        let expected = rows.filter(|row| row.iter().any(|it| !it.trim().is_empty())).map(|row| {
            assert!(row.iter().skip(names.len()).all(|it| it.trim().is_empty()), "{text:?}");
            let cells = names.iter().copied().zip(&row).filter(|(_, cell)| !cell.is_empty());
            let cells = cells.map(|(name, cell)| {
                let unmarked = cell.strip_prefix(TEXT_MARK).filter(|_| name.ends_with("_base64"));
                (name, unmarked.unwrap_or(cell))
            });
            record_of([("value", "")].into_iter().chain(cells))
        });
        assert_eq!(records, expected.collect::<Vec<_>>(), "{text:?}");
        true
    });
}

#[test]
fn json() {
    fuzzing::run(500, |random| {
        let object = |row: Vec<String>| Value::from_iter(FIELD_NAMES.into_iter().zip(row));
        let objects = random_rows(random, pick(random, &[2, 5])).into_iter().map(object);
        let (text, format) = match random.below(5) {
            0 => (ETCD_DUMP.to_owned(), None),
            1 => (json!([{"key": "k", "flags": 7, "value": "AP8K"}]).to_string(), None),
            2 => (format!("{:#}", Value::from_iter(objects)), Some(InputFormat::Jsonl)),
            _ => (objects.map(|it| it.to_string() + "\n").collect(), Some(InputFormat::Jsonl)),
        };
        if random.below(4) == 0 {
            return guessed_case(random, &text, Source::default());
        }
        let mut bytes = text.into_bytes();
        mutate(random, &mut bytes);
        let options = Source { format, ..Source::default() };
        let Ok((records, notes)) = parse_with("in.json", &bytes, options) else { return false };
        if bytes.contains(&0) {
            // Only UTF-16 can have this byte.
            return true;
        }
        // The reader also takes a form feed for whitespace.
        let text = decode(&bytes, &notes).replace('\x0c', " ");
        let mut documents = Deserializer::from_str(&text).into_iter::<IgnoredAny>();
        assert!(documents.all(|it| it.is_ok()), "invalid JSON was accepted: {text:?}");
        if let Some(expected) = format.and_then(|_| plain_records(&text)) {
            assert_eq!(records, expected, "{text:?}");
        }
        true
    });
}

/// Returns `None` unless all fields are strings, because serde_json does not keep the text of other values.
fn plain_records(text: &str) -> Option<Vec<Record>> {
    let mut records = Vec::new();
    for document in Deserializer::from_str(text).into_iter::<Value>() {
        let document = document.ok()?;
        for object in document.as_array().map_or(std::slice::from_ref(&document), Vec::as_slice) {
            let fields = object.as_object().unwrap().iter();
            let fields = fields.map(|(name, value)| Some((name.as_str(), value.as_str()?)));
            records.push(record_of(fields.collect::<Option<Vec<_>>>()?.into_iter()));
        }
    }
    Some(records)
}
