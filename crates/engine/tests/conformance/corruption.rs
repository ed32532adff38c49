//! Corruption that fjall alone would miss or would refuse to open.

use std::path::{Path, PathBuf};

use annulus_engine::fjall::mark_suspect;
use annulus_engine::{Batch, Engine as _, EngineError, FjallEngine, FjallOptions, Row};
use annulus_runtime::disk::read_file;
use annulus_runtime::{Disk, Open, RealDisk};
use bytes::Bytes;

use crate::fixture::{Fixture, TestDir, Variant, bytes, everything, get, numbered, put};

fn open(test_dir: &TestDir) -> Result<FjallEngine, EngineError> {
    FjallEngine::open(&test_dir.engine(), FjallOptions::default())
}

fn find(test_dir: &Path, suffix: &str) -> PathBuf {
    let names = RealDisk.list(test_dir).expect("list directory");
    test_dir.join(names.iter().rfind(|name| name.ends_with(suffix)).expect("find file by suffix"))
}

fn overwrite(path: &Path, at: usize, with: &[u8]) {
    let file = RealDisk.open(path, Open::Write).expect("open file");
    file.write_all_at(with, at as u64).expect("write to disk");
}

/// Returns the directory of a closed engine that has flushed tables.
fn with_tables() -> TestDir {
    let Fixture { engine, test_dir, .. } = Fixture::new(Variant::FjallTiny);
    for _ in 0..20 {
        put(&*engine, &numbered("row/", 500));
        engine.make_durable().expect("make durable");
    }
    drop(engine);
    test_dir
}

#[test]
fn journal_batch_with_a_missing_page_is_dropped_on_open() {
    let Fixture { engine, test_dir, .. } = Fixture::new(Variant::Fjall);
    put(&*engine, &[(bytes("before"), bytes("1"))]);
    engine.make_durable().expect("make durable");
    // Use incompressible data: fjall would detect a broken compressed value by itself.
    let random = annulus_runtime::Random::seeded(1);
    let value: Vec<u8> = (0..3_000).flat_map(|_| random.u64().to_le_bytes()).collect();
    put(&*engine, &[(bytes("torn"), Bytes::from(value.clone()))]);
    engine.make_durable().expect("make durable");
    put(&*engine, &[(bytes("behind"), bytes("1"))]);
    drop(engine);

    let journal = find(&test_dir.engine(), ".jnl");
    let written = read_file(&RealDisk, &journal, u64::MAX).expect("read journal");
    let at = written.windows(64).position(|part| part == &value[8_000..8_064]).expect("find value");
    overwrite(&journal, at, &[0; 4_096]);
    let engine = open(&test_dir).expect("open despite the torn batch");
    assert_eq!(get(&engine, "before"), Some(bytes("1")));
    assert_eq!((get(&engine, "torn"), get(&engine, "behind")), (None, None));
}

#[test]
fn durable_rows_survive_a_hole_in_the_previous_journal() {
    for later in [vec![], numbered("z/", 3)] {
        let fixture = Fixture::new(Variant::Fjall);
        let recovered = numbered("row/", 100);
        put(&*fixture.engine, &recovered);
        let journal = find(&fixture.test_dir.engine(), ".jnl");
        let Fixture { engine, test_dir, .. } = fixture.reopened();
        put(&*engine, &later);
        engine.make_durable().expect("make durable");
        drop(engine);

        // Simulate a sync that failed before the restart, and a power loss that now reveals the hole.
        if RealDisk.exists(&journal).expect("check for journal") {
            overwrite(&journal, 512, &[0; 512]);
        }
        let rows = open(&test_dir).expect("reopen engine").rows(everything(), usize::MAX);
        assert_eq!(rows.expect("rows"), [recovered, later].concat());
    }
}

#[test]
fn manifest_that_fails_its_checksum_is_reported_as_corruption() {
    let test_dir = with_tables();
    drop(open(&test_dir).expect("open intact engine"));
    let current = test_dir.engine().join("keyspaces/1/current");
    for at in [0, 12] {
        let whole = read_file(&RealDisk, &current, 64).expect("read file");
        overwrite(&current, at, &[whole[at] ^ 1]);
        assert!(matches!(open(&test_dir), Err(EngineError::DoesNotOpen { .. })), "byte {at}");
        overwrite(&current, at, &whole[at..=at]);
    }
    drop(open(&test_dir).expect("open restored engine"));
}

#[test]
fn unrelated_files_are_not_treated_as_corruption() {
    let test_dir = with_tables();
    let create = |name| {
        RealDisk.open(&test_dir.engine().join(name), Open::CreateNew).expect("write to disk")
    };
    create("keyspaces/.DS_Store");
    drop(open(&test_dir).expect("open engine"));
    create("._1.jnl");
    assert!(matches!(open(&test_dir), Err(EngineError::Failed { .. })));
}

#[test]
fn tables_without_their_metadata_files_are_reported_as_corruption() {
    for missing in ["version", "keyspaces/1/current", "keyspaces/0/current", ".jnl"] {
        let test_dir = with_tables();
        let path = match missing {
            ".jnl" => find(&test_dir.engine(), missing),
            _ => test_dir.engine().join(missing),
        };
        RealDisk.remove_file(&path).expect("remove file");
        assert!(matches!(open(&test_dir), Err(EngineError::DoesNotOpen { .. })), "{missing}");
    }
}

/// Returns a closed engine whose newest table overwrites or deletes each row of an older one, with the current rows.
fn with_overwritten_rows() -> (TestDir, Vec<Row>, PathBuf) {
    let Fixture { engine, test_dir, .. } = Fixture::new(Variant::Fjall);
    drop(engine);
    let engine = open(&test_dir).expect("open");
    let old = numbered("row/", 1_500);
    put(&engine, &old);
    engine.reclaim_space().expect("write a table");
    let (mut batch, mut rows) = (Batch::default(), Vec::new());
    for (nth, (key, _)) in old.into_iter().enumerate() {
        batch.delete(key.clone());
        if nth % 3 != 0 {
            batch.put(key.clone(), "the new value");
            rows.push((key, bytes("the new value")));
        }
    }
    engine.apply(batch).expect("overwrite");
    drop(engine);
    // A recovered journal becomes a table.
    open(&test_dir).expect("reopen").make_durable().expect("write a table");
    let tables = test_dir.engine().join("keyspaces/1/tables");
    let ids = RealDisk.list(&tables).expect("tables").into_iter();
    let newest = ids.map(|name| name.parse::<u64>().expect("a table id")).max().expect("a table");
    (test_dir, rows, tables.join(newest.to_string()))
}

fn flip(path: &Path, at: usize) {
    overwrite(path, at, &[read_file(&RealDisk, path, u64::MAX).expect("read table")[at] ^ 4]);
}

/// Asserts that only rows in the reported holes differ from `expected`, and returns the number of those in holes.
fn rows_in_holes(engine: &FjallEngine, expected: &[Row]) -> usize {
    let damage = engine.damage();
    assert!(damage.iter().all(|it| it.is_mended), "{damage:?}");
    let is_outside = |(key, _): &&Row| damage.iter().all(|it| !it.hole.contains(key));
    let found = engine.rows(everything(), usize::MAX).expect("read a mended engine");
    assert!(found.iter().filter(is_outside).eq(expected.iter().filter(is_outside)));
    expected.len() - expected.iter().filter(is_outside).count()
}

#[test]
fn bad_block_fails_only_its_reads_and_is_mended_at_the_next_open() {
    let (test_dir, rows, table) = with_overwritten_rows();
    flip(&table, 100);
    let engine = open(&test_dir).expect("opening does not read the rows");
    assert!(engine.rows(everything(), usize::MAX).is_err());
    let reader = engine.reader(&[everything()]);
    assert!(reader.rows(everything(), true).skip_while(Result::is_ok).all(|row| row.is_err()));
    drop(reader);
    assert_eq!(get(&engine, "row/01499"), Some(bytes("the new value")));
    put(&engine, &[(bytes("row/01499"), bytes("the new value"))]);
    engine.make_durable().expect("the engine keeps running");
    std::iter::successors(Some(0..u64::MAX), |rest| engine.scrub(rest.clone())).for_each(drop);
    let found = engine.damage();
    assert!(matches!(&found[..], [it] if it.file == table && !it.is_mended), "{found:?}");
    drop(engine);

    // The hole is reported until the caller has dealt with it.
    for _ in 0..2 {
        let engine = open(&test_dir).expect("open a suspect engine");
        assert_eq!(engine.damage()[0].hole, found[0].hole);
        assert!((1..300).contains(&rows_in_holes(&engine, &rows)));
    }
    let engine = open(&test_dir).expect("reopen");
    engine.reclaim_space().expect("compact the mended table");
    engine.forget_mended().expect("forget the hole");
    drop(engine);
    assert_eq!(open(&test_dir).expect("reopen").damage(), []);
}

#[test]
fn bit_flip_anywhere_in_a_table_changes_no_row_outside_a_reported_hole() {
    let (source, rows, table) = with_overwritten_rows();
    flip_throughout(&source, &rows, &table);
    // A compaction writes a compressed table, whose index and filter have two levels.
    let engine = open(&source).expect("reopen");
    engine.reclaim_space().expect("compact");
    drop(engine);
    drop(open(&source).expect("delete the replaced tables"));
    let tables = table.parent().expect("a directory");
    let len = |path: &PathBuf| path.metadata().expect("a table").len();
    let paths = RealDisk.list(tables).expect("tables").into_iter().map(|name| tables.join(name));
    flip_throughout(&source, &rows, &paths.max_by_key(len).expect("a table"));
}

fn flip_throughout(source: &TestDir, rows: &[Row], table: &Path) {
    let len = read_file(&RealDisk, table, u64::MAX).expect("read table").len();
    let (mut with_hole, mut without_hole) = (0, 0);
    // The index, the filter and the metadata are at the end.
    for at in (0..len).step_by(len / 12).chain((len - 5_000..len).step_by(199)) {
        let test_dir = TestDir::new();
        let mut copy = std::process::Command::new("cp");
        assert!(
            copy.arg("-R")
                .args([source.engine(), test_dir.engine()])
                .status()
                .expect("cp")
                .success()
        );
        flip(&test_dir.engine().join(table.strip_prefix(source.engine()).expect("a path")), at);
        mark_suspect(&test_dir.engine());
        match open(&test_dir) {
            Ok(engine) if rows_in_holes(&engine, rows) > 0 => with_hole += 1,
            Ok(_) => without_hole += 1,
            Err(error) => panic!("byte {at} of {len}: {error}"),
        }
    }
    assert!(with_hole > 0 && without_hole > 0, "{with_hole} with a hole, {without_hole} without");
}

#[test]
fn scrub_ends_although_merges_write_tables_faster_than_it_verifies_them() {
    let test_dir = with_tables();
    let engine = open(&test_dir).expect("open");
    engine.reclaim_space().expect("merge the tables");
    let tables = RealDisk.list(&test_dir.engine().join("keyspaces/1/tables")).expect("tables");
    let mut rest = engine.scrub(0..u64::MAX);
    assert!(rest.is_some(), "the pass must verify a table");
    for _ in &tables {
        put(&engine, &numbered("row/", 10));
        engine.reclaim_space().expect("write a newer table");
        rest = rest.and_then(|rest| engine.scrub(rest));
    }
    assert_eq!(rest, None, "the pass began with {} tables", tables.len());
}
