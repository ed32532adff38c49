//! Compressed and foreign files, chosen columns, huge records and special directories.

use std::io::Write as _;
use std::os::unix::fs::symlink;

use flate2::Compression;
use flate2::write::GzEncoder;

use super::*;
use crate::errors::StorageFailure;
use crate::observer::Silent;

fn gzip(content: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(content).unwrap();
    encoder.finish().unwrap()
}

pub(super) fn parse_csv(flags: &str, content: impl AsRef<[u8]>) -> Parsed {
    let after = |flag: &str| flags.split_whitespace().skip_while(|word| *word != flag).nth(1);
    let column = |flag| after(flag).map(|text| parse_column(text).unwrap());
    let csv = CsvOptions {
        key_column: column("--key-column"),
        value_column: column("--value-column"),
        ttl_column: column("--ttl-column"),
        no_header: flags.contains("--no-header"),
        delimiter: after("--delimiter").map(|text| parse_delimiter(text).unwrap()),
        skip_lines: after("--skip-lines").map_or(0, |text| text.parse().unwrap()),
    };
    parse_with("input", content, Source { csv, ..Source::default() })
}

#[test]
fn gzip_is_read_across_members_and_damage_never_changes_the_records() {
    for seed in 0..100 {
        let random = &Random::seeded(seed);
        let pairs = random_pairs(random);
        let lines =
            pairs.iter().map(|(key, value)| json!({"key": key, "value": value}).to_string());
        let text = in_any_encoding(random, &lines.collect::<Vec<_>>().join("\n"));
        let (first, second) = text.split_at(random.below(text.len() as u64) as usize);
        let mut packed = [gzip(first), gzip(second)].concat();
        let name = pick(random, &["in", "in.jsonl", "IN.JSONL.GZ"]);
        let expected: Vec<Record> = pairs.iter().map(|(key, value)| record(key, value)).collect();
        assert_eq!(parse(name, &packed).unwrap().0, expected, "seed {seed}");

        let at = random.below(packed.len() as u64) as usize;
        let is_whole_member = at == gzip(first).len();
        assert!(is_whole_member || parse("in.jsonl.gz", &packed[..at]).is_err(), "seed {seed}");
        packed[at] ^= 1 << random.below(8);
        assert!(parse(name, &packed).ok().is_none_or(|it| it.0 == expected), "seed {seed}");
    }
    for packed in [Vec::new(), [gzip(b""), b"garbage at the end".to_vec()].concat()] {
        assert!(parse("in.jsonl.gz", packed).unwrap_err().contains("truncated or corrupt"));
    }
}

#[test]
fn other_formats_are_refused_with_a_remedy_even_if_they_contain_rows() {
    let rows = b"\nkey,value\na,1\n";
    let tar = [&[b'a'; 257][..], b"ustar\0", rows].concat();
    for (content, remedy) in [
        (gzip(&tar), "an archive; unpack it"),
        (gzip(&gzip(rows)), "compressed twice"),
        ([&b"\xfd7zXZ\0"[..], rows].concat(), "not with gzip"),
        ([&b"BZh91AY&SY"[..], rows].concat(), "not with gzip"),
        ([&b"SQLite format 3\0"[..], rows].concat(), "convert it"),
        ([&b"annulus-backup 1 0"[..], rows].concat(), "kvctl restore"),
    ] {
        assert!(parse("in.csv", content).unwrap_err().contains(remedy), "{remedy}");
    }
}

#[test]
fn chosen_columns_give_the_same_records_by_name_by_number_and_without_a_header() {
    for seed in 0..300 {
        let random = &Random::seeded(seed);
        let (pairs, delimiter) = (random_pairs(random), pick(random, &[",", ";", "\t", "|"]));
        let (shift, mode) = (random.below(4) as usize, random.below(3));
        let row = |mut cells: [&str; 4]| {
            cells.rotate_right(shift);
            let cells = cells.map(|cell| format!("\"{}\"", cell.replace('"', "\"\"")));
            cells.join(delimiter) + pick(random, &["\n", "\r\n", "\r", "\n\n"])
        };
        let mut text = pick(random, &["", "\r\n", " \n\n"]).to_owned();
        if mode != 2 {
            text += &row(["ID", "Name", "Life", "value"]);
        }
        text.extend(pairs.iter().map(|(key, value)| row([key, value, "1s", "other"])));
        let [key, value, ttl] = match mode {
            0 => ["id", "NAME", "life"].map(str::to_owned),
            _ => [0, 1, 2].map(|index| ((index + shift) % 4 + 1).to_string()),
        };
        let no_header = if mode == 2 { "--no-header" } else { "" };
        let flags =
            format!("--key-column {key} --value-column {value} --ttl-column {ttl} {no_header}");
        let ttl = Some(Duration::from_secs(1));
        let expected = pairs.iter().map(|(key, value)| Record { ttl, ..record(key, value) });
        let parsed = parse_csv(&flags, in_any_encoding(random, &text)).map(|parsed| parsed.0);
        assert_eq!(parsed, Ok(expected.collect()), "seed {seed}: {flags} {text:?}");
    }
}

#[test]
fn unclear_columns_and_delimiters_are_refused() {
    for (flags, content, expected) in [
        ("--no-header", "a;1,5\n", "pass --delimiter"),
        ("--no-header", "Title\na,1\n", "if it is a title"),
        ("--no-header", "a, 1\n", "a space follows"),
        ("--no-header", "a,1,30s\n", "--ttl-column"),
        ("--no-header", "{\"key\":1,\"value\":2}\n", "only to CSV"),
        ("--no-header --key-column id", "a,1\n", "needs a number"),
        ("--no-header --key-column 2", "a,1\n", "pass --value-column"),
        ("--no-header --ttl-column 3", "a,1\n", "column 3 is chosen"),
        ("--ttl-column life", "key,value\na,1\n", "expected a header"),
        ("--key-column id", "id,value,ID\n", "two columns named id"),
        ("--key-column 1 --value-column 2", "2,x\n", "both a name and a number"),
        ("--key-column 1 --value-column 2", "Title,,\nid,name\n", "expected a header"),
    ] {
        let error = parse_csv(flags, content).unwrap_err();
        assert!(error.contains(expected), "{flags}: {error}");
    }
    for (flags, content, expected) in [
        ("--no-header --delimiter ;", "a;1,5\n", record("a", "1,5")),
        ("--no-header", "sep=;\r\n a;1,5\r\n", record(" a", "1,5")),
        ("--no-header", "a;b,,,,AP8=\n", record("a;b", b"\0\xff")),
        ("--value-column 2", "key,value,value_base64\na,,AP8=\n", record("a", b"\0\xff")),
        ("--value-column ttl", "Title\nkey,ttl\na,1\n", record("a", "1")),
    ] {
        assert_eq!(parse_csv(flags, content).unwrap().0, [expected], "{flags}");
    }
    assert!(parse_csv("--no-header", "Title,\na,1\n").unwrap().1.contains("may be a title"));
    assert!(parse_csv("--no-header", "Key,Value\n").unwrap().1.contains("look like a header"));
}

#[test]
fn skip_large_skips_and_names_records_of_any_size() {
    let huge = "xxxx".repeat(2_400_000);
    let long = "k".repeat(4097);
    let csv = format!("key,value,value_base64\nbig,\"{huge}\n\",\n{long},1,\ns,1,\n");
    let json = format!(
        r#"{{"value_base64":"{huge}","key":"big"}} {{"key":"{long}","value":1}} {{"key":"s","value":1}}"#
    );
    for content in [csv, json] {
        let options = Source { skip_large: true, ..Source::default() };
        let (records, notes) = parse_with("in", content, options).unwrap();
        assert_eq!(records, [record("s", "1")]);
        assert!(["\"big\"", "1 MiB: 1", "4 KiB: 1"].iter().all(|it| notes.contains(it)), "{notes}");
    }
}

#[test]
fn scanned_keys_never_become_permanent() {
    let scanned = r#"{"key": "lock", "value": "", "version": 3, "lease": true}
        {"key": "k", "value": "v", "version": 3, "expires_in_ms": 0}"#;
    for format in [None, Some(InputFormat::Jsonl)] {
        let (records, notes) =
            parse_with("in", scanned, Source { format, ..Source::default() }).unwrap();
        assert_eq!(records, [Record { ttl: Some(Duration::from_millis(1)), ..record("k", "v") }]);
        assert!(notes.contains("with a lease, such as locks: 1"), "{notes}");
    }
}

#[test]
fn kubernetes_volume_is_read_under_its_visible_names() {
    let dir = tempfile::tempdir().unwrap();
    let (volume, version) = (dir.path().join("app"), "..2026_01_02_03_04_05.678");
    fs::create_dir_all(volume.join(version).join("sub")).unwrap();
    fs::write(volume.join(version).join("a.yaml"), "1").unwrap();
    fs::write(volume.join(version).join("sub/b"), "2").unwrap();
    symlink(version, volume.join("..data")).unwrap();
    symlink("..data/a.yaml", volume.join("a.yaml")).unwrap();
    symlink("..data/sub", volume.join("sub")).unwrap();
    let (mut records, notes) =
        read(&Source { path: dir.path().into(), ..Source::default() }).unwrap();
    records.sort_by(|a, b| a.key.cmp(&b.key));
    assert_eq!(records, [record("app/a.yaml", "1"), record("app/sub/b", "2")]);
    assert_eq!(notes, "");
}

#[test]
fn backups_urls_and_devices_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join("one")).unwrap();
    fs::write(dir.path().join("one/manifest"), "annulus-backup 1 0\n{}").unwrap();
    for (path, remedy) in [
        (dir.path().to_owned(), "kvctl restore"),
        (dir.path().join("one"), "kvctl restore"),
        ("s3://bucket/keys.csv".into(), "kvctl import -"),
        ("/dev/null".into(), "device"),
    ] {
        let mut source = Source { path, ..Source::default() };
        let error =
            source.prepare(&Silent).map_err(String::from).and_then(|()| read(&source)).unwrap_err();
        assert!(error.contains(remedy), "{error}");
    }
}

#[test]
fn read_errors_keep_their_class() {
    use rustix::io::Errno;
    for (errno, class) in [
        (Errno::ACCESS, Some(StorageFailure::Denied)),
        (Errno::IO, Some(StorageFailure::Unavailable)),
        (Errno::NOENT, None),
    ] {
        let error = Failure::read("in", &errno.into()).into_error("in");
        assert!(matches!(error.kind, ErrorKind::BadRequest { .. }), "{error}");
        assert_eq!(StorageFailure::of(&error).map(|(class, _)| class), class);
    }
}

#[test]
fn if_absent_needs_read_access_too() {
    let grant =
        |prefix: &'static str, read| PrefixGrant { prefix: prefix.into(), read, write: !read };
    let grants = [grant("a", false), grant("ab", true), grant("c", true)];
    let allowed =
        |if_absent| ["a", "ab", "c"].map(|key| may_write(&grants, key.as_bytes(), if_absent));
    assert_eq!([allowed(false), allowed(true)], [[true, true, false], [false, true, false]]);
}
