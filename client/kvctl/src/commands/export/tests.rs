//! Tests of the export targets, on real files, which the readers of `import` check.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::symlink;
use std::time::Duration;

use annulus_runtime::Random;
use bytes::Bytes;

use super::*;
use crate::commands::import::directory::walk;
use crate::commands::import::source::Source;

const OUTPUTS: [&str; 3] = ["out.jsonl", "out.csv", "out"];

fn record(key: &str, value: &str) -> Record {
    Record { key: key.to_owned().into(), value: value.to_owned().into(), ttl: None }
}

fn start(path: &Path, job: &str) -> io::Result<(Box<dyn Target>, Progress)> {
    open(path, file_format(path).unwrap(), job, false)
}

/// Writes `records`, and stops like a killed process that saved a checkpoint after the first `saved`.
fn interrupt(path: &Path, records: &[Record], saved: usize) {
    let (mut target, progress) = start(path, "job").unwrap();
    records[..saved].iter().for_each(|record| target.write(record).unwrap());
    target.checkpoint(&Progress { keys: saved as u64, ..progress }).unwrap();
    records[saved..].iter().for_each(|record| target.write(record).unwrap());
}

/// Writes the records that the output lacks, and returns how many it had.
fn complete(path: &Path, job: &str, records: &[Record]) -> usize {
    let (mut target, progress) = start(path, job).unwrap();
    let resumed = progress.keys as usize;
    records[resumed..].iter().for_each(|record| target.write(record).unwrap());
    target.finish().unwrap();
    resumed
}

/// The records of an output, sorted by key.
fn read(path: &Path) -> Result<Vec<Record>, String> {
    let mut records = Vec::new();
    Source { path: path.to_owned(), prefix: "/".into(), ..Source::default() }.read(
        |_, record| {
            records.push(Record { key: record.key.slice(1..), ..record });
            Ok(())
        },
    )?;
    records.sort_by(|a, b| a.key.cmp(&b.key));
    Ok(records)
}

/// Records with distinct keys, in random order, made of everything that is special in paths, CSV and spreadsheets.
fn random_records(random: &Random) -> Vec<Record> {
    let (long, deep) = ("é".repeat(140), "d/".repeat(40));
    let texts =
        ["a", "a", "A", "/", "/", "/", ".", "..", "~1", "%", "%2E", "\\", ".kvctl", " ", "'"];
    let more =
        ["=", "+", "-", "@", "\"", ",", ";", "\t", "\r", "\n", "\0", "\u{feff}", &long, &deep];
    let parts: Vec<&[u8]> =
        texts.iter().chain(&more).map(|it| it.as_bytes()).chain([&b"\xfb"[..]]).collect();
    let bytes = |choices: usize| -> Bytes {
        let part = |_| parts[random.below(choices as u64) as usize];
        (0..random.below(6)).flat_map(part).copied().collect()
    };
    let mut records = BTreeMap::new();
    for n in 0..60 {
        let key = bytes(if n % 2 == 0 { 11 } else { parts.len() });
        let ttl = (random.below(4) == 0).then(|| Duration::from_millis(1 + random.below(1 << 40)));
        records.insert(key.clone(), Record { key, value: bytes(parts.len()), ttl });
    }
    let mut records: Vec<Record> = records.into_values().collect();
    records.sort_by_cached_key(|_| random.u64());
    records
}

#[test]
fn every_record_survives_an_interrupted_export_and_nothing_is_written_elsewhere() {
    for seed in 0..12 {
        let random = &Random::seeded(seed);
        let (dir, records) = (tempfile::tempdir().unwrap(), random_records(random));
        let mut sorted = records.clone();
        sorted.sort_by(|a, b| a.key.cmp(&b.key));
        let parent = dir.path().join("1/2/3");
        for path in OUTPUTS.map(|name| parent.join(name)) {
            let saved = random.below(30) as usize;
            interrupt(&path, &records[..saved + 5], saved);
            assert!(read(&path).is_err(), "an unfinished export must not be importable");
            assert_eq!(complete(&path, "job", &records), saved);
            assert_eq!(read(&path).unwrap(), sorted, "seed {seed}: {path:?}");
        }
        let others =
            walk(dir.path()).flatten().filter(|it| !it.path().starts_with(parent.join("out")));
        assert_eq!(others.count(), 5, "seed {seed}: three directories and two files");
    }
}

#[test]
fn no_csv_cell_is_a_formula_with_any_delimiter() {
    for seed in 0..12 {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("out.csv");
        complete(&path, "job", &random_records(&Random::seeded(seed)));
        for delimiter in *b",;\t" {
            let mut reader = csv::ReaderBuilder::new();
            for row in
                reader.delimiter(delimiter).flexible(true).from_path(&path).unwrap().records()
            {
                let row = row.unwrap();
                let is_formula = |cell: &str| cell.trim_start().starts_with(['=', '+', '-', '@']);
                assert!(!row.iter().any(is_formula), "seed {seed}: {row:?}");
            }
        }
    }
}

#[test]
fn ordinary_keys_give_plain_files_and_rows() {
    let dir = tempfile::tempdir().unwrap();
    let records = [record("a/b.txt", "Zoë, \"Z\""), record("sum", "=1+1")];
    let [jsonl, csv, tree] = OUTPUTS.map(|name| dir.path().join(name));
    for path in [&jsonl, &csv, &tree] {
        complete(path, "job", &records);
    }
    let text = |path: PathBuf| fs::read_to_string(path).unwrap();
    assert!(text(jsonl).ends_with("\n{\"key\":\"sum\",\"value\":\"=1+1\"}\n"));
    assert_eq!(
        text(csv),
        "key,value,ttl,key_base64,value_base64\na/b.txt,\"Zoë, \"\"Z\"\"\",,,\nsum,'=1+1,,,PTErMQ==\n"
    );
    assert_eq!(text(tree.join("a/b.txt")), "Zoë, \"Z\"");
}

#[test]
fn symbolic_links_in_the_directory_are_never_followed() {
    let (dir, outside) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (mut target, _) = start(dir.path(), "job").unwrap();
    for link in ["dir", ".kvctl/meta/timed"] {
        symlink(outside.path(), dir.path().join(link)).unwrap();
    }
    for link in ["file", ".kvctl/temporary"] {
        symlink(outside.path().join("file"), dir.path().join(link)).unwrap();
    }
    let timed = Record { ttl: Some(Duration::from_secs(1)), ..record("timed/x", "3") };
    let records = [record("dir/x", "1"), record("file", "2"), timed];
    records.iter().for_each(|record| target.write(record).unwrap());
    target.finish().unwrap();
    assert_eq!(read(dir.path()).unwrap(), records);
    assert_eq!(walk(outside.path()).count(), 0);
}

#[test]
fn only_the_same_job_with_an_intact_output_resumes() {
    let dir = tempfile::tempdir().unwrap();
    let (file, tree) = (dir.path().join("out.csv"), dir.path().join("out"));
    let (old, new) = ([record("a", "old"), record("b", "old")], [record("c", "new")]);
    let error = |path, job| start(path, job).err().unwrap().to_string();

    interrupt(&file, &old, 2);
    assert_eq!((complete(&file, "other", &new), read(&file).unwrap()), (0, new.to_vec()));
    assert!(error(&file, "job").contains("--force"));
    fs::remove_file(&file).unwrap();
    interrupt(&file, &old, 2);
    fs::write(dir.path().join("out.csv.kvctl/partial"), "key").unwrap();
    assert_eq!((complete(&file, "job", &old), read(&file).unwrap()), (0, old.to_vec()));

    interrupt(&tree, &old, 2);
    assert!(error(&tree, "other").contains("cannot resume"));
    let running = start(&tree, "job").unwrap();
    assert!(error(&tree, "job").contains("another export"));
    drop(running);
    fs::remove_file(tree.join("a")).unwrap();
    assert!(error(&tree, "job").contains("cannot resume"));
    fs::remove_file(tree.join("b")).unwrap();
    assert_eq!((complete(&tree, "job", &old), read(&tree).unwrap()), (0, old.to_vec()));
    assert!(error(&tree, "job").contains("not empty"));
}
