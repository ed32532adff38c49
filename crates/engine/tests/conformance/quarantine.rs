//! Corrupt directories are quarantined; locked directories are not.

use std::path::{Path, PathBuf};

use annulus_engine::{EngineError, Resources, open_or_quarantine};
use annulus_runtime::{Disk, Open, RealDisk};

use crate::fixture::{TestDir, Variant, all, bytes, get, put};

const GARBAGE: &[u8] = b"this directory never held a real engine\n";

/// Writes garbage to the files that fjall and sled read first.
fn fill_with_garbage(dir: &Path) {
    RealDisk.create_dir_all(dir).expect("create directory");
    for name in ["version", "conf", "db"] {
        let file = RealDisk.open(&dir.join(name), Open::CreateNew).expect("create file");
        file.write_all_at(GARBAGE, 0).expect("garbage");
    }
}

fn sibling(dir: &Path, suffix: &str) -> PathBuf {
    dir.with_file_name(format!("engine{suffix}"))
}

pub fn corrupt_directory_is_quarantined(variant: Variant) {
    let test_dir = TestDir::new();
    let dir = test_dir.engine();
    for number in 1..=2 {
        fill_with_garbage(&dir);
        let opened = open_or_quarantine(&RealDisk, variant.kind(), &dir, Resources::default())
            .expect("open engine");
        let quarantine = sibling(&dir, &format!(".damaged-{number}"));
        assert_eq!(opened.quarantined.as_deref(), Some(&*quarantine));
        let kept = annulus_runtime::disk::read_file(&RealDisk, &quarantine.join("version"), 1024);
        assert_eq!(kept.expect("read quarantined file"), GARBAGE);

        // The replacement engine is empty, works, and survives a reopen.
        assert!(all(&*opened.engine).is_empty());
        put(&*opened.engine, &[(bytes("key"), bytes("value"))]);
        opened.engine.make_durable().expect("make durable");
        drop(opened);
        let opened = open_or_quarantine(&RealDisk, variant.kind(), &dir, Resources::default())
            .expect("reopen engine");
        assert_eq!(opened.quarantined, None);
        assert_eq!(get(&*opened.engine, "key"), Some(bytes("value")));
        drop(opened);
        RealDisk.remove_dir_all(&dir).expect("remove");
    }
}

pub fn locked_directory_is_not_quarantined(variant: Variant) {
    let test_dir = TestDir::new();
    let dir = test_dir.engine();
    let opened = open_or_quarantine(&RealDisk, variant.kind(), &dir, Resources::default())
        .expect("open engine");
    put(&*opened.engine, &[(bytes("key"), bytes("value"))]);

    let second = open_or_quarantine(&RealDisk, variant.kind(), &dir, Resources::default());
    assert!(matches!(second, Err(EngineError::Failed { .. })), "{second:?}");
    assert!(!RealDisk.exists(&sibling(&dir, ".damaged-1")).expect("exists"));
    put(&*opened.engine, &[(bytes("key"), bytes("other"))]);
    assert_eq!(get(&*opened.engine, "key"), Some(bytes("other")));
}
