//! Damage in a folder that fjall would not notice, or would refuse to open.

use std::path::{Path, PathBuf};

use annulus_engine::{Batch, Engine as _, EngineError, FjallEngine, FjallOptions};
use annulus_runtime::disk::read_file;
use annulus_runtime::{Disk, Open, RealDisk};
use bytes::Bytes;

use crate::bench::{Bench, Folder, Variant, bytes, everything, get, numbered, put};

fn open(folder: &Folder) -> Result<FjallEngine, EngineError> {
    FjallEngine::open(&folder.engine(), FjallOptions::default())
}

fn find(folder: &Path, suffix: &str) -> PathBuf {
    let names = RealDisk.list(folder).expect("a folder");
    folder.join(names.iter().rfind(|name| name.ends_with(suffix)).expect("a file"))
}

fn overwrite(path: &Path, at: usize, with: &[u8]) {
    let file = RealDisk.open(path, Open::Write).expect("a file");
    file.write_all_at(with, at as u64).expect("room");
}

fn copy(from: &Path, to: &Path) {
    RealDisk.create_dir_all(to).expect("room");
    for name in RealDisk.list(from).expect("a folder") {
        let (from, to) = (from.join(&name), to.join(&name));
        match read_file(&RealDisk, &from, u64::MAX) {
            Ok(bytes) => {
                let file = RealDisk.open(&to, Open::CreateNew).expect("a new file");
                file.write_all_at(&bytes, 0).expect("room");
            }
            Err(_) => copy(&from, &to),
        }
    }
}

/// A closed engine with tables.
fn with_tables() -> Folder {
    let Bench { engine, folder, .. } = Bench::new(Variant::FjallTiny);
    for _ in 0..20 {
        put(&*engine, &numbered("row/", 500));
        engine.make_durable().expect("make durable");
    }
    drop(engine);
    folder
}

#[test]
fn what_was_deleted_leaves_the_disk_when_that_is_asked_for() {
    let Bench { engine, folder, .. } = Bench::new(Variant::Fjall);
    let tables = || {
        let tables = folder.engine().join("keyspaces/1/tables");
        let len = |name| RealDisk.open(&tables.join(name), Open::Read).and_then(|file| file.len());
        let names = RealDisk.list(&tables).expect("a folder").into_iter();
        names.map(|name| len(name).expect("a table")).sum::<u64>()
    };
    let random = annulus_runtime::Random::seeded(1);
    let row = |key: u32| {
        let value: Vec<u8> = (0..12_500).flat_map(|_| random.u64().to_le_bytes()).collect();
        (Bytes::copy_from_slice(&key.to_be_bytes()), Bytes::from(value))
    };
    let rows: Vec<(Bytes, Bytes)> = (0..300).map(row).collect();
    put(&*engine, &rows);
    engine.give_back_space().expect("give back space");
    let full = tables();
    assert!(full > 30_000_000, "{full}");
    let mut batch = Batch::default();
    rows[10..].iter().for_each(|(key, _)| batch.delete(key.clone()));
    engine.apply(batch).expect("delete");
    engine.give_back_space().expect("give back space");
    let left = tables();
    assert!(left < 2_000_000, "{left}");
    assert_eq!(engine.rows(everything(), usize::MAX).expect("rows").len(), 10);
}

#[test]
fn a_batch_that_lost_a_page_is_dropped() {
    let Bench { engine, folder, .. } = Bench::new(Variant::Fjall);
    put(&*engine, &[(bytes("before"), bytes("1"))]);
    engine.make_durable().expect("make durable");
    // Nothing that packs: fjall would notice by itself.
    let random = annulus_runtime::Random::seeded(1);
    let value: Vec<u8> = (0..3_000).flat_map(|_| random.u64().to_le_bytes()).collect();
    put(&*engine, &[(bytes("torn"), Bytes::from(value.clone()))]);
    engine.make_durable().expect("make durable");
    put(&*engine, &[(bytes("behind"), bytes("1"))]);
    drop(engine);

    let journal = find(&folder.engine(), ".jnl");
    let written = read_file(&RealDisk, &journal, u64::MAX).expect("a journal");
    let at = written.windows(64).position(|part| part == &value[8_000..8_064]).expect("the value");
    overwrite(&journal, at, &[0; 4_096]);
    let engine = open(&folder).expect("it opens without that batch");
    assert_eq!(get(&engine, "before"), Some(bytes("1")));
    assert_eq!((get(&engine, "torn"), get(&engine, "behind")), (None, None));
}

#[test]
fn a_journal_page_that_only_the_page_cache_held_does_not_undo_a_checkpoint() {
    for later in [vec![], numbered("z/", 3)] {
        let bench = Bench::new(Variant::Fjall);
        let recovered = numbered("row/", 100);
        put(&*bench.engine, &recovered);
        let journal = find(&bench.folder.engine(), ".jnl");
        let Bench { engine, folder, .. } = bench.reopened();
        put(&*engine, &later);
        engine.make_durable().expect("make durable");
        drop(engine);

        // The sync before the restart had failed, and a power cut now reveals the hole.
        if RealDisk.exists(&journal).expect("a folder") {
            overwrite(&journal, 512, &[0; 512]);
        }
        let rows = open(&folder).expect("it opens").rows(everything(), usize::MAX);
        assert_eq!(rows.expect("rows"), [recovered, later].concat());
    }
}

#[test]
fn a_list_of_tables_that_is_not_the_one_meant_is_damage() {
    let folder = with_tables();
    drop(open(&folder).expect("it is whole"));
    let current = folder.engine().join("keyspaces/1/current");
    for at in [0, 12] {
        let whole = read_file(&RealDisk, &current, 64).expect("a file");
        overwrite(&current, at, &[whole[at] ^ 1]);
        assert!(matches!(open(&folder), Err(EngineError::DoesNotOpen { .. })), "byte {at}");
        overwrite(&current, at, &whole[at..=at]);
    }
    drop(open(&folder).expect("it is whole"));
}

#[test]
fn stray_files_are_not_damage() {
    let folder = with_tables();
    let create = |name| RealDisk.open(&folder.engine().join(name), Open::CreateNew).expect("room");
    create("keyspaces/.DS_Store");
    drop(open(&folder).expect("it opens"));
    create("._1.jnl");
    assert!(matches!(open(&folder), Err(EngineError::Failed { .. })));
}

#[test]
fn tables_without_what_names_them_are_damage() {
    for missing in ["version", "keyspaces/1/current", "keyspaces/0/current", ".jnl"] {
        let folder = with_tables();
        let path = match missing {
            ".jnl" => find(&folder.engine(), missing),
            _ => folder.engine().join(missing),
        };
        RealDisk.remove_file(&path).expect("it was there");
        assert!(matches!(open(&folder), Err(EngineError::DoesNotOpen { .. })), "{missing}");
    }
}

#[test]
fn a_rotten_table_ends_the_engine_and_is_found_at_the_next_start() {
    let folder = with_tables();
    let tables = folder.engine().join("keyspaces/1/tables");
    for name in RealDisk.list(&tables).expect("tables") {
        overwrite(&tables.join(name), 40, &[0x55; 8]);
    }
    let engine = open(&folder).expect("nobody has looked at the rows");
    let read = engine.rows(everything(), usize::MAX);
    assert!(read.is_err(), "{read:?}");
    drop(engine);
    // This process has left it open. The next one finds the same.
    let next = Folder::new();
    copy(&folder.engine(), &next.engine());
    assert!(matches!(open(&next), Err(EngineError::DoesNotOpen { .. })));
}
