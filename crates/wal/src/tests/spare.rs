//! Segment preallocation.

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

use annulus_runtime::{Disk as _, Open};

use super::disk::TestDisk;
use crate::spare::{Spare, make, remove};

#[test]
fn preallocated_segment_file_can_be_taken_only_once() {
    let (disk, dir) = (TestDisk::default(), Path::new("/log"));
    disk.create_dir_all(dir).unwrap();
    let mut spare = Spare::start(Arc::new(disk.clone()), dir).unwrap();
    assert!(spare.take(8_192).is_none(), "no file was requested");
    spare.request(8_192);
    let path = loop {
        match spare.take(8_192) {
            Some(path) => break path.to_owned(),
            None => std::thread::yield_now(),
        }
    };
    assert_eq!(disk.open(&path, Open::Read).unwrap().len().unwrap(), 8_192);
    assert!(spare.take(8_192).is_none());
    drop(spare);
    remove(&disk, dir).unwrap();
    assert!(!disk.exists(&path).unwrap());
}

#[test]
fn preallocation_is_skipped_on_a_nearly_full_disk() {
    let (disk, path) = (TestDisk::default(), Path::new("/log/next"));
    disk.create_dir_all(Path::new("/log")).unwrap();
    let result = make(&disk, path, u64::MAX / 4).unwrap_err();
    assert_eq!(result.kind(), ErrorKind::StorageFull);
    assert!(!disk.exists(path).unwrap());
}

#[test]
fn preallocated_file_of_another_length_gives_up_its_space() {
    let (disk, path) = (TestDisk::default(), Path::new("/log/next"));
    disk.create_dir_all(Path::new("/log")).unwrap();
    let mut spare = Spare::start(Arc::new(disk.clone()), Path::new("/log")).unwrap();
    spare.request(8_192);
    while !disk.exists(path).unwrap() {
        std::thread::yield_now();
    }
    while disk.exists(path).unwrap() {
        assert!(spare.take(4_096).is_none());
        std::thread::yield_now();
    }
}
