//! Tests of the output of `get`, using fixed responses.

use annulus_types::{Mode, ServedBy};
use serde_json::json;

use super::*;
use crate::testing::{document, receipt, receipt_json, text, write_receipt};

/// The output of a linearizable read, with or without `--receipt`.
fn answer(
    format: Format,
    encoding: Encoding,
    key: &'static [u8],
    value: Option<&'static [u8]>,
    with_receipt: bool,
) -> Answer {
    let receipt = receipt(Mode::Linearizable, ServedBy::Lease);
    let (key, value) = (Bytes::from_static(key), value.map(Bytes::from_static));
    let read = Read {
        key: &key,
        value: value.as_ref(),
        version: Revision(12),
        expires_in: None,
        receipt: &receipt,
    };
    get_answer(format, encoding, &read, with_receipt)
}

#[test]
fn get_json_is_stable() {
    let found = answer(Format::Json, Encoding::Text, b"k", Some(b"Ada"), false);
    assert_eq!(
        document(&found),
        json!({
            "key": "k",
            "found": true,
            "value": "Ada",
            "version": 12,
            "receipt": receipt_json("linearizable", "lease"),
        })
    );
    assert_eq!((found.err.as_str(), found.code), ("", 0));
}

#[test]
fn get_shows_the_remaining_ttl() {
    let receipt = receipt(Mode::Any, ServedBy::Local);
    let (key, value) = (Bytes::from_static(b"k"), Bytes::from_static(b"Ada"));
    for (left_ms, line) in [(29_500, "expires in       29500 ms"), (0, "expires in       0 ms")] {
        let read = Read {
            key: &key,
            value: Some(&value),
            version: Revision(12),
            expires_in: Some(Duration::from_millis(left_ms)),
            receipt: &receipt,
        };
        let found = get_answer(Format::Json, Encoding::Text, &read, false);
        assert_eq!(
            document(&found)["expires_in_ms"],
            json!(left_ms),
            "a zero TTL must be shown too"
        );
        assert_eq!(found.code, 0);
        let found = get_answer(Format::Table, Encoding::Text, &read, true);
        assert_eq!(text(&found).lines().nth(2), Some(line));
        assert!(raw_answer(&read, true).err.contains(line));
    }
}

#[test]
fn missing_key_is_not_an_error_but_exits_with_1() {
    let absent = answer(Format::Json, Encoding::Text, b"k", None, false);
    assert_eq!(
        document(&absent),
        json!({
            "key": "k",
            "found": false,
            "receipt": receipt_json("linearizable", "lease"),
        })
    );
    assert_eq!((absent.err.as_str(), absent.code), ("", 1));

    let absent = answer(Format::Table, Encoding::Text, b"k", None, false);
    assert_eq!((text(&absent), absent.err.as_str()), ("", "the key is absent\n"));
    assert_eq!(absent.code, 1);
}

#[test]
fn json_uses_base64_for_non_utf8_bytes_whatever_the_encoding_flag() {
    for encoding in [Encoding::Text, Encoding::Hex] {
        let found = document(&answer(Format::Json, encoding, b"\xff", Some(b"\xfe"), false));
        assert_eq!(
            (&found["key_base64"], &found["value_base64"]),
            (&json!("/w=="), &json!("/g=="))
        );
        assert!(found.get("key").is_none() && found.get("value").is_none());
    }
}

#[test]
fn unknown_staleness_bound_is_omitted() {
    let mut receipt = receipt(Mode::Any, ServedBy::Local);
    receipt.staleness_bound_us = None;
    let view = serde_json::to_value(ReceiptView::from(&receipt)).unwrap();
    assert!(view.get("staleness_bound_us").is_none());
    assert_eq!((&view["mode"], &view["served_by"]), (&json!("any"), &json!("local")));
}

#[test]
fn table_output_is_only_the_value_unless_a_receipt_is_requested() {
    let found = answer(Format::Table, Encoding::Text, b"k", Some(b"Ada"), false);
    assert_eq!((text(&found), found.err.as_str()), ("Ada\n", ""));
    let found = answer(Format::Table, Encoding::Hex, b"k", Some(b"Ada"), false);
    assert_eq!(text(&found), "416461\n");
    let found = answer(Format::Table, Encoding::Text, b"k", Some(b"\x1b[2J"), false);
    assert_eq!(text(&found), "G1sySg==\n");
    assert!(found.err.contains("--raw"), "{}", found.err);
    let found = answer(Format::Table, Encoding::Text, b"k", Some(b"Ada"), true);
    let mut lines = text(&found).lines();
    assert_eq!(lines.next(), Some("Ada"));
    assert_eq!(lines.next(), Some("version          12"));
    assert_eq!(lines.nth(2), Some("node             2 (replica 77, leader)"));
}

#[test]
fn raw_flag_prints_the_value_to_stdout_and_the_receipt_to_stderr() {
    let receipt = receipt(Mode::Linearizable, ServedBy::Lease);
    let (key, value) = (Bytes::from_static(b"k"), Bytes::from_static(b"\xff\n\x00"));
    let read = Read {
        key: &key,
        value: Some(&value),
        version: Revision(12),
        expires_in: None,
        receipt: &receipt,
    };
    let plain = raw_answer(&read, false);
    assert_eq!((plain.out.as_slice(), plain.err.as_str(), plain.code), (&value[..], "", 0));
    let with_receipt = raw_answer(&read, true);
    assert_eq!(with_receipt.out, value);
    assert!(with_receipt.err.contains("lease"), "{}", with_receipt.err);
    let absent = raw_answer(&Read { value: None, ..read }, false);
    assert_eq!((absent.out.len(), absent.code), (0, 1));
}

fn shown(format: Format, values: [Option<&str>; 3]) -> Answer {
    let receipt = write_receipt();
    let keys = ["a", "b\r", "long"].map(|key| Bytes::from_static(key.as_bytes()));
    let values = values.map(|value| value.map(|text| Bytes::from(text.to_owned())));
    let reads: Vec<Read<'_>> = keys
        .iter()
        .zip(&values)
        .map(|(key, value)| Read {
            key,
            value: value.as_ref(),
            version: Revision(3),
            expires_in: None,
            receipt: &receipt,
        })
        .collect();
    multi_answer(format, Encoding::Text, &reads)
}

#[test]
fn get_reports_every_key_and_exits_with_1_if_one_is_missing() {
    let some = [Some("one"), None, Some("three")];
    let json = shown(Format::Json, some);
    let found: Vec<_> = document(&json).as_array().unwrap().clone();
    assert_eq!(
        (found.len(), &found[1]["found"], &found[2]["value"]),
        (3, &json!(false), &json!("three"))
    );
    assert_eq!((json.err.as_str(), json.code), ("", 1));

    let table = shown(Format::Table, some);
    assert_eq!(text(&table), "key   value\na     one\nlong  three\n");
    assert!(table.err.contains("carriage return"), "{}", table.err);
    let value = shown(Format::Value, some);
    assert_eq!((text(&value), value.code), ("one\n\nthree\n", 1));
    assert_eq!(shown(Format::Jsonl, [Some("1"), Some("2"), Some("3")]).code, 0);
}

#[test]
fn table_prints_large_and_multi_line_values_unchanged() {
    let large = "x".repeat(70_000);
    let table = shown(Format::Table, [Some("1\n2"), None, Some(&large)]);
    assert_eq!(text(&table), format!("key   value\na     1\n2\nlong  {large}\n"));
}
