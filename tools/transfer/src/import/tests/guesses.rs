//! Each guess of the readers is certain, has a note, or is an error with a remedy.

use super::inputs::parse_csv;
use super::*;

const CONSUL_RECORD: &str = r#"{"key": "a", "value": "eA==", "flags": 0}"#;

#[test]
fn only_records_shaped_like_a_dump_are_decoded() {
    for (json, value, ignored) in [
        (r#"[{"key": "name", "value": 8080, "flags": 0}]"#, "8080", "flags"),
        (r#"[{"key": "name", "value": true, "flags": ["beta"]}]"#, "true", "flags"),
        (r#"[{"key": "name", "value": "test", "flags": "ro"}]"#, "test", "flags"),
        (r#"{"key": "name", "value": 8080, "mod_revision": 4}"#, "8080", "mod_revision"),
    ] {
        let expected = (vec![record("name", value)], format!("ignored fields: {ignored:?}"));
        assert_eq!(parse("in.json", json), Ok(expected));
    }
    let (dump, plain) =
        (r#"{"key": "a", "value": "test", "flags": 0}"#, r#"{"key": "b", "value": 1, "flags": 0}"#);
    for (json, remedy) in [
        (format!("[{dump}, {plain}]"), "pass --format consul"),
        (format!("[{plain}, {dump}]"), "pass --format consul"),
        (format!(r#"[{dump}, {{"key": "b", "value": "a b"}}]"#), "only some records"),
        (format!(r#"[{CONSUL_RECORD}, {{"key": "b", "value": "eQ=="}}]"#), "only some records"),
        (r#"[{"key": "a", "value": "test", "flags": 0, "by": 1}]"#.into(), "pass --format consul"),
        (r#"{"key": "name", "value": "test", "mod_revision": 4, "by": 1}"#.into(), "--format etcd"),
        (r#"[{"key": "a", "value": "test", "flags": "0"}]"#.into(), "pass --format consul"),
        (r#"{"kvs": [{"key": "name", "modRevision": 2, "by": 1}]}"#.into(), "--format etcd"),
        (r#"[{"key": "a", "value": "a b", "flags": 0}]"#.into(), "pass --format jsonl"),
        (r#"{"kvs": [{"key": "name", "value": 8080}]}"#.into(), "import only the array"),
        (r#"{"kvs": [{"key": "name", "value": "John", "by": 1}]}"#.into(), "but \"by\" does not"),
        (r#"{"header": {}, "rows": [{"key": "a", "value": 1}]}"#.into(), "\"key\" is missing"),
        (r#"{"header": "top", "footer": "bottom"}"#.into(), "\"key\" is missing"),
    ] {
        let error = parse("in.json", &json).unwrap_err();
        assert!(error.contains(remedy), "{json}: {error}");
    }
    let consul = Source { format: Some(InputFormat::Consul), ..Source::default() };
    assert!(parse_with("in.json", plain, consul).unwrap_err().contains("must be strings"));
}

#[test]
fn unambiguous_records_with_extra_fields_are_imported() {
    for (json, ttl_ms, ignored) in [
        (r#"{"key": "1", "value": "b", "ttl": "1h", "expires_in_ms": 5}"#, Some(5), "ttl"),
        (r#"{"key": "1", "value": "b", "expires_in_ms": 5, "ttl": "1h"}"#, Some(5), "ttl"),
        (r#"{"key": "1", "value": "b", "expires_in_ms": "0"}"#, None, "expires_in_ms"),
        (r#"[{"key": "1", "value_base64": "Yg==", "flags": 0}]"#, None, "flags"),
        (r#"{"header": "May"} {"key": "1", "value": "b"}"#, None, "header"),
        (r#"{"header": {}, "date": "May"} {"key": "1", "value": "b"}"#, None, "date"),
    ] {
        let (records, notes) = parse("in.json", json).unwrap();
        let ttl = ttl_ms.map(std::time::Duration::from_millis);
        assert_eq!(records, [Record { ttl, ..record("1", "b") }], "{json}");
        assert!(notes.contains(&format!("ignored fields: {ignored:?}")), "{json}: {notes}");
    }
    let consul = Source { format: Some(InputFormat::Consul), ..Source::default() };
    let numbered = parse_with("in.json", r#"[{"key": 1, "value": "Yg=="}]"#, consul);
    assert_eq!(numbered.unwrap().0, [record("1", "b")]);
}

#[test]
fn every_decoding_and_every_guess_has_a_note() {
    let api = r#"[{"LockIndex": 0, "Key": "a", "Flags": 0, "Value": null, "CreateIndex": 1}]"#;
    for (content, note) in [
        (ETCD_DUMP, "decoded from base64, as in an etcd dump: 3"),
        (r#"[{"key": "a", "flags": 0, "value": "test"}]"#, "decoded from base64, as in a Consul"),
        (r#"{"header": {}, "name": "k"} {"key": "a", "value": 1}"#, "headers without a key: 1"),
        ("a;1\nkey,value\nb,2\n", "skipped lines above the header: 1"),
        (r#"{"key": "YQ==", "value": "eA==", "modRevision": "2"}"#, "see --format etcd"),
        (api, "imported as empty: 1"),
        (r#"{"key": "a", "value_base64": "test"}"#, "values decoded from value_base64: 1"),
        ("key_base64,value\ntest,1\n", "keys decoded from key_base64: 1"),
        ("key, value\na,  1\n", "ignored spaces after the delimiter"),
        ("key ,value\na ,1\n", "with the whitespace around them: 1"),
        ("key,value\n\" \",\" \"\n", "only whitespace: 1"),
        ("key\tvalue\na\t\"1\"\n", "quotes were removed, as in CSV: 1"),
        ("key,value\na,1\n\u{feff}value,key\n2,b\n", "look like a header"),
        ("k\0e\0y\0,\0v\0a\0l\0u\0e\0", "read as UTF-16LE"),
    ] {
        let (_, notes) = parse("in", content).unwrap();
        assert!(notes.contains(note), "{content}: {notes}");
    }
    let chosen = parse_csv("--key-column id --value-column name", "id,name\na,1\nID,Name\n");
    assert!(chosen.unwrap().1.contains("look like a header"));
    let options = Source { encoding: Some(encoding_rs::WINDOWS_1251), ..Source::default() };
    assert!(parse_with("in", "\u{feff}key,value", options).unwrap().1.contains("--encoding"));
    assert_eq!(parse("in", "\u{feff}sep=;\r\n;\r\nkey;value\r\na;\"1\"\r\n \r\n").unwrap().1, "");
}

#[test]
fn lines_above_the_header_are_refused_or_reported() {
    for above in [
        "a,1\n",
        "Title\r\na,\"1\r\n2\"\r\n",
        "a, 1\nb, 2\n",
        "#fff,white\r",
        "#1 seller,Bob\n",
        "%d files,%d Dateien\n",
        "#dev:example.org,1\n",
        "--verbose,true\n",
        "//host/a,1\n",
        "a,1,1h\nb,2,1h\n",
        "New York, 8\nSan Jose, 1\n",
    ] {
        let content = format!("{above}key,value\nz,9\n");
        let error = parse_csv("", &content).unwrap_err();
        let (_, remedy) = error.split_once("or pass ").unwrap();
        assert_eq!(parse_csv(remedy, &content).unwrap().0, [record("z", "9")], "{error}");
    }
    for (title, skipped) in [("Prices", 0), ("Prices,,", 1), ("Prices, May", 1), ("# a,b", 1)] {
        let (records, notes) = parse_csv("", format!("{title}\nkey,value\nz,9\n")).unwrap();
        assert_eq!(records, [record("z", "9")]);
        assert!(notes.contains(title), "{notes}");
        assert_eq!(notes.matches("skipped lines above the header: 1").count(), skipped);
    }
    let (_, notes) = parse_csv("", "Prices\nMay 5, 2024\nkey,value\nz,9\n").unwrap();
    assert!(notes.contains("skipped \"May 5, 2024\""), "{notes}");
    let rows = parse_csv("--no-header --skip-lines 1", "Prices,May\r\nsep=;\r\nz;9,5\r\n");
    assert_eq!(rows.unwrap().0, [record("z", "9,5")]);
}

#[test]
fn comments_and_titles_with_delimiters_are_skipped_with_a_note() {
    for start in [
        "## nightly, by cron\n##db1,kv\nkey,value",
        "#nightly, by cron\n#source: db1, table kv\nkey,value",
        "#exported by cron,db1\n#tables=a,b\nkey, value",
        "  # a,b\n\"# a\",b\nkey,value",
        "// a,b\n-- a,b\nkey,value",
        "/* a,b\n * a,b */\nkey,value",
        "#key,value\n---,---\nkey,value",
        "Prices, May\nExported on May 5, 2024\nkey,value",
        "Exported:,2024-05-05\nPrices,May,2024\nkey,value",
        "; a,b\nPrices,May,final\nkey,value,ttl",
        "Account,17\nPeriod,May\nkey,value,owner,date",
    ] {
        let (records, notes) = parse_csv("", format!("{start}\n#z,9,,\n")).expect(start);
        assert_eq!(records, [record("#z", "9")], "{start}");
        assert!(notes.contains("skipped lines above the header: 2"), "{start}: {notes}");
    }
}

#[test]
fn lines_that_resemble_the_rows_below_the_header_are_not_titles() {
    for content in [
        "Ada Lovelace, first programmer\nAlan Turing, a logician\nkey,value\nz, 9\n",
        "#000, black\n#fff, white\nkey,value\n",
        "Name:,Nom\nkey,value\nsize:,taille\n",
        "a,1\nkey,value,owner,date\nz,9\n",
    ] {
        assert!(parse_csv("", content).expect_err(content).contains("--skip-lines"), "{content}");
    }
}

#[test]
fn confirmed_dump_may_have_other_fields_and_plain_neighbours() {
    for json in [
        r#"{"kvs": [{"key": "YWJj", "createRevision": "2", "modRevision": "2", "value": "MTIz"}]}"#,
        r#"{"kvs": [{"key": "YWJj", "ModRevision": 2, "value": "MTIz", "by": 1}]}"#,
        r#"{"key": "YWJj", "create_revision": 2, "mod_revision": 2, "value": "MTIz", "by": 1}"#,
        r#"[{"Key": "abc", "Flags": 0, "Value": "MTIz", "ModifyIndex": 2, "Datacenter": "a"}]"#,
        r#"{"key": "abc", "value": "123"} {"header": "end", "rows": 1}"#,
    ] {
        assert_eq!(parse("in.json", json).expect(json).0, [record("abc", "123")], "{json}");
    }
    for first in [
        r#"{"key": "b", "value": "MTIz", "flags": 0, "by": 1}"#,
        r#"{"key": "b", "value": "MTIz", "flags": "0"}"#,
        r#"{"key": "b", "value": "123"}"#,
        r#"{"key": "b", "value_base64": "MTIz", "flags": 0}"#,
    ] {
        let (records, _) = parse("in.json", format!("[{first}, {CONSUL_RECORD}]")).expect(first);
        assert_eq!(records, [record("b", "123"), record("a", "x")], "{first}");
    }
    assert_eq!(parse("in.json", r#"{"header": {"revision": 3}, "date": "May"}"#).unwrap().0, []);
}

#[test]
fn own_keys_of_a_cluster_are_skipped_under_the_name_they_would_get() {
    let rows = "key,value\n{mirror}/p/,1\n{autoscale}/step,1\nrestore-in-progress,1\nmine,1\n";
    let under = |prefix: &'static str| {
        parse_with("in.csv", rows, Source { prefix: prefix.into(), ..Source::default() }).unwrap()
    };
    let (records, notes) = under("annulus/");
    assert_eq!(records, [record("annulus/mine", "1")]);
    assert_eq!(notes.matches("skipped \"annulus/").count(), 3, "{notes}");
    assert_eq!(under("copy/annulus/").0.len(), 4);
}

#[test]
fn directory_above_or_inside_an_export_has_a_note() {
    let dir = tempfile::tempdir().unwrap();
    for path in ["export/sub", "export/.kvctl/meta/sub"] {
        fs::create_dir_all(dir.path().join(path)).unwrap();
        fs::write(dir.path().join(path).join("a"), r#"{"key": "sub/a", "ttl": "1h"}"#).unwrap();
    }
    let notes =
        |path| read(&Source { path: dir.path().join(path), ..Source::default() }).unwrap().1;
    assert!(notes("").contains("exports in subdirectories"));
    assert_eq!(notes("export"), "");
    fs::write(dir.path().join("export/.kvctl/config"), "").unwrap();
    assert!(notes("export").contains("skipped \".kvctl/config\""));
    assert!(notes("export/sub").contains("part of an export"));
}
