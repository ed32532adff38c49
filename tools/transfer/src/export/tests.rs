//! Tests of the export targets, on real files, which the readers of `import` check.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::time::{Duration, SystemTime};

use annulus_runtime::Random;
use bytes::Bytes;

use super::rows::Layout;
use super::*;
use crate::import::directory::walk;
use crate::import::source::Source;

const OUTPUTS: [&str; 3] = ["out.jsonl", "out.csv", "out"];

fn record(key: &str, value: &str) -> Record {
    Record { key: key.to_owned().into(), value: value.to_owned().into(), ttl: None }
}

fn start(path: &Path, job: &str) -> io::Result<(Box<dyn Target>, Progress)> {
    open(path, Output::of(path, None, false).unwrap(), job, false)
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
    assert!(error(&tree, "other").ends_with("choose another directory"));
    let running = start(&tree, "job").unwrap();
    assert!(error(&tree, "job").contains("another export"));
    drop(running);
    fs::remove_file(tree.join("a")).unwrap();
    assert!(error(&tree, "job").contains("cannot resume"));
    fs::remove_file(tree.join("b")).unwrap();
    assert_eq!((complete(&tree, "job", &old), read(&tree).unwrap()), (0, old.to_vec()));
    assert!(error(&tree, "job").contains("not empty"));
}

fn start_forced(path: &Path) -> io::Result<(Box<dyn Target>, Progress)> {
    open(path, Output::of(path, None, false).unwrap(), "job", true)
}

fn mode(path: &Path) -> u32 {
    path.metadata().unwrap().permissions().mode() & 0o777
}

#[test]
fn force_never_resumes_and_replaces_the_file_only_when_it_finishes() {
    let dir = tempfile::tempdir().unwrap();
    let (file, tree) = (dir.path().join("out.csv"), dir.path().join("out"));
    let (old, new) = ([record("a", "old")], record("a", "new"));
    interrupt(&file, &old, 1);
    let (mut target, progress) = start_forced(&file).unwrap();
    assert_eq!(progress.keys, 0);
    target.write(&new).unwrap();
    target.finish().unwrap();

    let (mut failed, progress) = start_forced(&file).unwrap();
    failed.write(&old[0]).unwrap();
    failed.abandon(&Progress { keys: 1, ..progress }).unwrap();
    drop(failed);
    assert_eq!((read(&file).unwrap(), walk(dir.path()).count()), (vec![new], 1));

    interrupt(&tree, &old, 1);
    assert!(start_forced(&tree).err().unwrap().to_string().contains("another one to start afresh"));
}

#[test]
fn interrupted_snapshot_is_never_resumed() {
    let dir = tempfile::tempdir().unwrap();
    let (file, tree) = (dir.path().join("out.csv"), dir.path().join("out"));
    for path in [&file, &tree] {
        let (mut target, progress) = start(path, "job").unwrap();
        target.write(&record("a", "old")).unwrap();
        target.abandon(&Progress { keys: 1, is_snapshot: true, ..progress }).unwrap();
    }
    assert!(!file.exists() && !work_dir_of(&file).exists());
    assert!(read(&tree).is_err(), "an unfinished export must not be importable");
    assert!(DirectoryTarget::check_empty(&tree).unwrap_err().to_string().contains("--snapshot"));
}

#[test]
fn outputs_and_checkpoints_are_private_and_force_never_widens_permissions() {
    let dir = tempfile::tempdir().unwrap();
    let records = [Record { ttl: Some(Duration::from_secs(1)), ..record("a/b", "1") }];
    let assert_private = || {
        for entry in walkdir::WalkDir::new(&dir).min_depth(1).into_iter().flatten() {
            assert_eq!(mode(entry.path()) & 0o077, 0, "{entry:?}");
        }
    };
    for path in OUTPUTS.map(|name| dir.path().join("new").join(name)) {
        interrupt(&path, &records, 1);
        assert_private();
        complete(&path, "job", &records);
        assert_private();
    }
    let file = dir.path().join("new/out.csv");
    for (before, after) in [(0o644, 0o600), (0o400, 0o400)] {
        fs::set_permissions(&file, fs::Permissions::from_mode(before)).unwrap();
        start_forced(&file).unwrap().0.finish().unwrap();
        assert_eq!(mode(&file), after);
    }
}

#[test]
fn only_old_interrupted_exports_of_the_same_cluster_that_nobody_runs_are_removed() {
    let dir = tempfile::tempdir().unwrap();
    let paths = ["old.csv", "running.csv", "recent.csv"].map(|name| dir.path().join(name));
    paths.iter().for_each(|path| interrupt(path, &[record("a", "1")], 1));
    let _running = start(&paths[1], "job").unwrap();
    for file in paths[..2].iter().flat_map(|path| fs::read_dir(work_dir_of(path)).unwrap()) {
        File::open(file.unwrap().path()).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
    }
    let today = dir.path().join("today.csv");
    assert!(remove_abandoned(&today, "other").is_empty());
    assert_eq!(remove_abandoned(&today, "job"), [work_dir_of(&paths[0])]);
    assert_eq!(paths.map(|path| work_dir_of(&path).join("partial").exists()), [false, true, true]);
}

#[test]
fn abandoned_stream_cannot_be_imported() {
    let dir = tempfile::tempdir().unwrap();
    for (name, format) in [("out.jsonl", FileFormat::Jsonl), ("out.csv", FileFormat::Csv)] {
        let (path, layout) = (dir.path().join(name), Layout { format, has_header: true });
        let mut target = StreamTarget::open(File::create(&path).unwrap(), layout).unwrap();
        target.write(&record("a", "1")).unwrap();
        target.checkpoint(&Progress::default()).unwrap();
        assert_eq!(read(&path).unwrap(), [record("a", "1")]);
        target.abandon(&Progress::default()).unwrap();
        assert!(read(&path).is_err(), "{name}");
    }
}

#[test]
fn path_selects_the_output_or_is_refused_with_a_remedy() {
    let dir = tempfile::tempdir().unwrap();
    let at = |name: &str| dir.path().join(name);
    fs::create_dir(at("dir.csv")).unwrap();
    fs::write(at("plain"), "").unwrap();
    symlink("plain", at("link.csv")).unwrap();
    symlink("missing", at("dangling")).unwrap();
    let [jsonl, csv] =
        [FileFormat::Jsonl, FileFormat::Csv].map(|format| Layout { format, has_header: true });
    let as_csv = Some(FileFormat::Csv);
    for (path, format, expected) in [
        ("-".into(), None, Output::Stdout(jsonl)),
        ("/dev/stdout".into(), as_csv, Output::Stdout(csv)),
        ("/dev/null".into(), None, Output::Pipe(jsonl)),
        (at("ALL.CSV"), None, Output::File(csv)),
        (at(".jsonl"), None, Output::File(jsonl)),
        (at("all.txt"), as_csv, Output::File(csv)),
        (at("dir.csv/"), None, Output::Directory),
        (at("example.com"), None, Output::Directory),
        (at("2027.01.31"), None, Output::Directory),
    ] {
        assert_eq!(Output::of(&path, format, false), Ok(expected), "{path:?}");
    }
    for (path, format, no_header, remedy) in [
        ("s3://bucket/all.jsonl".into(), None, false, "kvctl export -"),
        ("~/all.jsonl".into(), None, false, "full path"),
        ("-".into(), None, true, "--format csv"),
        (at("all.jsonl.gz"), None, false, "| gzip"),
        (at("all.BZ2"), as_csv, false, "| gzip"),
        (at("all.jsnol"), None, false, "ends in .jsonl"),
        (at("all.csv.1"), None, false, "ends in .jsonl"),
        (at("all.parquet"), None, false, "ends in .jsonl"),
        (at("plain"), None, false, "ends in .jsonl"),
        (at("new"), None, true, "ends in .jsonl"),
        (at("all.jsonl"), as_csv, false, "contradicts"),
        (at("dir.csv"), None, false, "add /"),
        (at("new/"), as_csv, false, "need a file"),
        (at("link.csv"), None, false, "remove the link"),
        (at("dangling"), None, false, "remove the link"),
    ] {
        let error = Output::of(&path, format, no_header).unwrap_err();
        assert!(error.to_string().contains(remedy), "{path:?}: {error}");
    }
}
