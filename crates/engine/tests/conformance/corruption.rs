//! Corruption that fjall alone would miss or would refuse to open.

use std::path::{Path, PathBuf};

use annulus_engine::{Batch, Engine as _, EngineError, FjallEngine, FjallOptions};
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

fn copy(from: &Path, to: &Path) {
    RealDisk.create_dir_all(to).expect("write to disk");
    for name in RealDisk.list(from).expect("list directory") {
        let (from, to) = (from.join(&name), to.join(&name));
        match read_file(&RealDisk, &from, u64::MAX) {
            Ok(bytes) => {
                let file = RealDisk.open(&to, Open::CreateNew).expect("create file");
                file.write_all_at(&bytes, 0).expect("write to disk");
            }
            Err(_) => copy(&from, &to),
        }
    }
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
fn reclaiming_space_frees_the_disk_space_of_deleted_rows() {
    let Fixture { engine, test_dir, .. } = Fixture::new(Variant::Fjall);
    let tables = || {
        let tables = test_dir.engine().join("keyspaces/1/tables");
        let len = |name| RealDisk.open(&tables.join(name), Open::Read).and_then(|file| file.len());
        let names = RealDisk.list(&tables).expect("list tables").into_iter();
        names.map(|name| len(name).expect("read table length")).sum::<u64>()
    };
    let random = annulus_runtime::Random::seeded(1);
    let row = |key: u32| {
        let value: Vec<u8> = (0..12_500).flat_map(|_| random.u64().to_le_bytes()).collect();
        (Bytes::copy_from_slice(&key.to_be_bytes()), Bytes::from(value))
    };
    let rows: Vec<(Bytes, Bytes)> = (0..300).map(row).collect();
    put(&*engine, &rows);
    engine.reclaim_space().expect("reclaim space");
    let full = tables();
    assert!(full > 30_000_000, "{full}");
    let mut batch = Batch::default();
    rows[10..].iter().for_each(|(key, _)| batch.delete(key.clone()));
    engine.apply(batch).expect("delete");
    engine.reclaim_space().expect("reclaim space");
    let left = tables();
    assert!(left < 2_000_000, "{left}");
    assert_eq!(engine.rows(everything(), usize::MAX).expect("rows").len(), 10);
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

#[test]
fn corrupt_table_fails_the_engine_and_is_detected_on_the_next_open() {
    let test_dir = with_tables();
    let tables = test_dir.engine().join("keyspaces/1/tables");
    for name in RealDisk.list(&tables).expect("tables") {
        overwrite(&tables.join(name), 40, &[0x55; 8]);
    }
    let engine = open(&test_dir).expect("opening does not read the rows");
    let read = engine.rows(everything(), usize::MAX);
    assert!(read.is_err(), "{read:?}");
    drop(engine);
    // The failed engine keeps its directory locked in this process, so open a copy to simulate a restart.
    let next = TestDir::new();
    copy(&test_dir.engine(), &next.engine());
    assert!(matches!(open(&next), Err(EngineError::DoesNotOpen { .. })));
}
