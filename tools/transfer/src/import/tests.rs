//! Tests of the readers, on real files.

mod fuzz;
mod guesses;
mod inputs;

use std::fs;

use annulus_runtime::Random;
use annulus_types::limits::VALUE_BYTES;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use serde_json::json;

use super::*;
use crate::record::Record;

/// The output of etcdctl 3.4 for a binary value, an empty value and a key with a lease.
const ETCD_DUMP: &str = r#"{"header":{"cluster_id":5504701352735447725,"member_id":10218001686876677239,"revision":5,"raft_term":2},"kvs":[{"key":"L2FwcC9iaW4=","create_revision":4,"mod_revision":4,"version":1,"value":"AP8K"},{"key":"L2FwcC9lbXB0eQ==","create_revision":3,"mod_revision":3,"version":1},{"key":"L2FwcC9sZWFzZWQ=","create_revision":5,"mod_revision":5,"version":1,"value":"eA==","lease":7239433799311301640}],"count":3}"#;

type Parsed = Result<(Vec<Record>, String), String>;

fn record(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Record {
    let bytes = Bytes::copy_from_slice;
    Record { key: bytes(key.as_ref()), value: bytes(value.as_ref()), ttl: None }
}

fn read(source: &Source) -> Parsed {
    let mut records = Vec::new();
    let summary = source.read(|_, record| {
        records.push(record);
        Ok(())
    })?;
    Ok((records, summary.notes.lines().join("\n")))
}

fn parse_with(name: &str, content: impl AsRef<[u8]>, options: Source) -> Parsed {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join(name), content).unwrap();
    read(&Source { path: dir.path().join(name), ..options })
}

fn parse(name: &str, content: impl AsRef<[u8]>) -> Parsed {
    parse_with(name, content, Source::default())
}

fn pick<T: Clone>(random: &Random, choices: &[T]) -> T {
    choices[random.below(choices.len() as u64) as usize].clone()
}

/// Random keys and values that are full of CSV and JSON syntax.
fn random_pairs(random: &Random) -> Vec<(String, String)> {
    let parts = ["a", "Zoë ", "1€ ", " ", "\"", ",", ";", "\t", "\n", "\r\n", "\\", "{", "]", "'="];
    let text = || (0..random.below(6)).map(|_| pick(random, &parts)).collect::<String>();
    (0..=random.below(5)).map(|n| (format!("{}{n}", text()), text())).collect()
}

fn in_any_encoding(random: &Random, text: &str) -> Vec<u8> {
    let marked = format!("{}{text}", pick(random, &["", "\u{feff}"]));
    match random.below(4) {
        0 => marked.into_bytes(),
        1 => marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        2 => marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        _ => encoding_rs::WINDOWS_1252.encode(text).0.into_owned(),
    }
}

#[test]
fn csv_records_do_not_depend_on_how_the_file_was_saved() {
    for seed in 0..400 {
        let random = &Random::seeded(seed);
        let (pairs, delimiter) = (random_pairs(random), pick(random, &[",", ";", "\t"]));
        let is_swapped = random.below(2) == 0;
        let mut text = pick(random, &["", "Export, \"final\n\n", "sep=;\r"]).to_owned();
        let header = (pick(random, &["key", "KEY", "Key "]).to_owned(), "Value".to_owned());
        for (key, value) in [&header].into_iter().chain(&pairs) {
            let cells = if is_swapped { [value, key] } else { [key, value] };
            let cells = cells.map(|cell| {
                let is_plain = !cell.contains(['"', ',', ';', '\t', '\r', '\n']);
                let quoted = format!("\"{}\"", cell.replace('"', "\"\""));
                if is_plain && random.below(2) == 0 { cell.clone() } else { quoted }
            });
            text += &cells.join(delimiter);
            text += &pick(random, &["\n", "\r\n", "\r", "\n\n", "\n \n", "|\n|\n"])
                .replace('|', delimiter);
        }
        let expected: Vec<Record> = pairs.iter().map(|(key, value)| record(key, value)).collect();
        let parsed = parse("in.csv", in_any_encoding(random, &text)).map(|parsed| parsed.0);
        assert_eq!(parsed, Ok(expected), "seed {seed}: {text:?}");
    }
}

#[test]
fn json_records_do_not_depend_on_dialect_or_layout_and_a_truncated_dump_is_rejected() {
    for seed in 0..400 {
        let random = &Random::seeded(seed);
        let (pairs, dialect) = (random_pairs(random), random.below(4));
        let base64 = |text: &String| BASE64_STANDARD.encode(text);
        let objects = pairs.iter().map(|(key, value)| match dialect {
            0 | 1 => json!({"key": key, "Value": value}),
            2 => json!({"key": key, "flags": 0, "value": base64(value)}),
            _ => json!({"key": base64(key), "version": 1, "value": base64(value)}),
        });
        let documents = match dialect {
            0 => objects.collect(),
            1 | 2 => vec![objects.collect()],
            _ => {
                vec![json!({"count": 1, "header": {"a": "}"}, "kvs": objects.collect::<Vec<_>>()})]
            }
        };
        let lines = documents.iter().map(|it| pick(random, &[format!("{it}"), format!("{it:#}")]));
        let text =
            lines.collect::<Vec<_>>().join("\n").replace('\n', pick(random, &["\n", "\r\n", "\r"]));
        let expected: Vec<Record> = pairs.iter().map(|(key, value)| record(key, value)).collect();
        let parsed = parse("dump", in_any_encoding(random, &text)).map(|parsed| parsed.0);
        assert_eq!(parsed, Ok(expected), "seed {seed}: {text:?}");

        let truncated = &text.as_bytes()[..=random.below(text.len() as u64 - 1) as usize];
        assert!(dialect == 0 || parse("dump", truncated).is_err(), "seed {seed}");
    }
}

#[test]
fn dumps_are_decoded_and_lost_attributes_are_reported() {
    let (records, notes) = parse("etcd.json", ETCD_DUMP).unwrap();
    let expected =
        [record("/app/bin", b"\0\xff\n"), record("/app/empty", ""), record("/app/leased", "x")];
    assert_eq!(records, expected);
    assert!(notes.contains("without their lease") && !notes.contains("ignored"), "{notes}");
    assert_eq!(parse("etcd.json", r#"{"header":{"revision":5}}"#).unwrap().0, []);
    let limited = ETCD_DUMP.replace("\"count\"", "\"more\":true,\"count\"");
    assert!(parse("etcd.json", limited).unwrap().1.contains("--limit"));

    let consul = r#"[{"key": "a/", "flags": 0, "value": ""}, {"value": "dGVzdA==", "key": "a/b", "flags": 7}]"#;
    let (records, notes) = parse("consul.json", consul).unwrap();
    assert_eq!(records, [record("a/", ""), record("a/b", "test")]);
    assert!(notes.contains("keys imported without their Consul flags: 1"), "{notes}");
    let plain = Source { format: Some(InputFormat::Jsonl), ..Source::default() };
    assert_eq!(parse_with("consul.json", consul, plain).unwrap().0[1], record("a/b", "dGVzdA=="));
}

#[test]
fn values_are_never_reinterpreted() {
    let values = ["007", "1.10", "1e3", "2024-02-01", " x ", "'=1+1", "\u{feff}x"];
    let rows: String = values.iter().map(|value| format!("{value},{value}\n")).collect();
    let (records, _) = parse("in.csv", format!("key,value\n{rows}")).unwrap();
    assert_eq!(records, values.map(|value| record(value, value)));
    assert_eq!(parse("in.csv", "key,value\n\u{feff}k,v").unwrap().0, [record("\u{feff}k", "v")]);
    assert_eq!(parse("in.csv", "key, value\nk, \"a, b\"").unwrap().0, [record("k", "a, b")]);

    let json = r#"{"key": 1.10, "value": {"b": 1e3, "a": [true]}, "ttl": "90s", "owner": null}"#;
    let (records, notes) = parse("in.jsonl", json).unwrap();
    let ttl = Some(Duration::from_secs(90));
    assert_eq!(records, [Record { ttl, ..record("1.10", r#"{"b": 1e3, "a": [true]}"#) }]);
    assert_eq!(notes, "ignored fields: \"owner\"");
    let scanned = r#"{"key": "k", "value": "v", "version": 3, "expires_in_ms": 90000}"#;
    assert_eq!(
        parse("in.jsonl", scanned),
        Ok((vec![Record { ttl, ..record("k", "v") }], "TTLs taken from expires_in_ms: 1".into()))
    );
}

#[test]
fn errors_name_the_line_and_the_cause() {
    let large = format!("key,value\nk,{}", "v".repeat(VALUE_BYTES + 1));
    let long = format!("key,value\n{},v", "k".repeat(4097));
    let cases: &[(&str, &[u8], &str)] = &[
        ("csv", b"", "line 1: expected a header"),
        (
            "csv",
            b"\nname,\x1b[2J\n",
            r#"line 2: expected a header with the columns key and value, found "name,\u{1b}[2J""#,
        ),
        ("csv", b"key,value,Key\n", "line 1: the header has two columns named key"),
        ("csv", b"key,value\ra,\"1\r2\"\r\rb,1,5\r", "line 5: the row has 3 cells"),
        ("csv", b"key,value\r\na,1\r\nb;2", "line 3: the row has no value"),
        ("csv", b"key,value\na,\"1\nb,2\n", "line 2: a quote is never closed"),
        ("csv", b"key,value\na,\"1\nb,\"2\"\n", "line 2: text follows a closing quote"),
        (
            "csv",
            b"key,value,ttl,key_base64,value_base64\na,1,,,\nb,ha",
            "line 3: the file is trunc",
        ),
        ("csv", b"key,value\n,1\n", "line 2: the key is empty"),
        ("csv", b"key,value,ttl\na,1,30\n", "line 2: ttl: missing unit"),
        ("csv", b"key,value,ttl\na,1,0s\n", "line 2: ttl: must be greater than zero"),
        ("csv", b"key,value,ttl\na,1,40000d\n", "line 2: ttl: \"40000d\" exceeds"),
        ("csv", b"key,value,value_base64\na,'=2,PTE=\n", "line 2: value and value_base64 differ"),
        ("csv", b"key,value\na,Zo\xc3\xab\nb,Zo\xeb\n", "line 3: the text is not valid UTF-8"),
        ("csv", b"\xff\xfek\0\n\0\x00\xd8a\0", "line 2: the text is not valid UTF-16LE"),
        ("csv", b"PK\x03\x04", "line 1: the file is a workbook"),
        ("csv", large.as_bytes(), "line 2: the value exceeds the limit of 1048576 bytes"),
        ("csv", long.as_bytes(), "line 2: the key exceeds the limit of 4096 bytes"),
        ("jsonl", b"\r\r{\"key\": \"a\"}", "line 3: \"value\" is missing"),
        ("jsonl", b"{\"key\": \"a\", \"key\": \"b\"}", "line 1: \"key\" occurs twice"),
        ("jsonl", b"{\"key\": \"a\n\"}", "line 1: a string, array or object is never closed"),
        ("jsonl", b"{\"key\": \"a\", \"value\": Ada}", "line 1: invalid JSON in \"value\""),
        ("jsonl", b"{\"key\": \"a\", \"value\": \"\\ud800\"}", "line 1: invalid JSON in \"value\""),
        ("jsonl", b"\n// keys\n", "line 2: expected an object"),
        (
            "jsonl",
            b"{\"key\": \"a\", \"flags\": 0, \"value\": \"test\"}",
            "line 1: \"flags\" suggests",
        ),
        (
            "json",
            b"[{\"key\": \"a\", \"flags\": 0, \"value\": \"?\"}]",
            "line 1, record 1: the value is not valid base64",
        ),
    ];
    for (extension, content, expected) in cases {
        let error = parse(&format!("in.{extension}"), content).unwrap_err();
        assert!(error.starts_with(expected), "{error}, expected {expected}");
    }
}

#[test]
fn other_legacy_encodings_need_the_encoding_option() {
    let (content, ..) = encoding_rs::WINDOWS_1251.encode("key,value\nk,Привет мир\n");
    assert!(parse("in.csv", &content).unwrap_err().contains("--encoding"));
    let options = Source { encoding: Some(encoding_rs::WINDOWS_1251), ..Source::default() };
    assert_eq!(parse_with("in.csv", content, options).unwrap().0, [record("k", "Привет мир")]);
}

#[test]
fn directory_keys_are_the_prefix_and_the_literal_relative_path() {
    let (dir, outside) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let list = outside.path().join("list");
    fs::create_dir(dir.path().join("a")).unwrap();
    fs::write(dir.path().join("a/100%25.txt"), b"\xff\r\n").unwrap();
    fs::write(dir.path().join("large"), vec![0; VALUE_BYTES + 1]).unwrap();
    std::os::unix::fs::symlink(outside.path(), dir.path().join("link")).unwrap();
    let source =
        || Source { path: dir.path().to_owned(), prefix: "p/".into(), ..Source::default() };
    let expected = [record("p/a/100%25.txt", b"\xff\r\n")];

    assert!(read(&source()).unwrap_err().starts_with("\"large\": the value exceeds"));
    let (records, notes) = read(&Source { skip_large: true, ..source() }).unwrap();
    assert_eq!(records, expected);
    assert!(notes.contains("1 MiB: 1") && notes.contains("special files: 1"), "{notes}");

    let listed = |names: &str| {
        fs::write(&list, names).unwrap();
        read(&Source { files_from: Some(list.clone()), ..source() })
    };
    assert_eq!(listed(".\r\n./a\r\n./a/100%25.txt\r\n").unwrap().0, expected);
    assert_eq!(listed("a/100%25.txt\0").unwrap().0, expected);
    assert!(listed("a\n../x").unwrap_err().starts_with("--files-from, line 2"));
}
