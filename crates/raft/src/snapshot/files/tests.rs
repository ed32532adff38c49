//! Tests of the snapshot format and of corruption detection. The expected bytes come from an independent implementation
//! of the documented layout.

mod fuzz;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use annulus_runtime::{Blocking, Random};
use annulus_simulated::SimDisk;
use annulus_types::NodeId;

use super::*;
use crate::snapshot::store::SnapshotStore;
use crate::types::{LeaderId, MemberNode, Membership, StoredMembership};

const MANIFEST_BYTES: &str = concat!(
    "011c2de073000000000000000500000055010100000000000001f401000000000000000200000000000000",
    "07000000000000002801000000000000000100000000000000070000000000000001010001000000000000",
    "00070001000000000000000700000003000000010000000000000003000000000000000b01020304",
);
const FILE_BYTES: &[u8] = b"\x01\x00\x01\x00\x00\x00\x02kvw\x00\x02\x00\x00\x00\x00kk";
const FILE_CRC: u32 = 0x1d8c_2788;

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn log_id(term: u64, index: u64) -> LogId {
    LogId::new(LeaderId { term, node_id: 7 }, index)
}

fn manifest(files: Vec<FileEntry>) -> Manifest {
    let members = BTreeMap::from([(7, MemberNode { node: NodeId(3) })]);
    let membership = Membership::new(vec![BTreeSet::from([7])], members).unwrap();
    let state = GroupState {
        applied: Some(log_id(2, 40)),
        membership: StoredMembership::new(Some(log_id(1, 1)), membership),
        group_time_ms: 500,
        caught_up: true,
        machine_version: 1,
        ..GroupState::default()
    };
    Manifest { group: GroupId(5), state, files }
}

fn store() -> (SimDisk, Arc<SnapshotStore>) {
    let disk = SimDisk::new(Random::seeded(3));
    let store =
        SnapshotStore::open(Arc::new(disk.clone()), "/snapshots".into(), Blocking::Inline, 0, true);
    (disk, store)
}

/// Writes a snapshot with one file, which contains `FILE_BYTES`.
async fn stored(store: &Arc<SnapshotStore>) -> StoredSnapshot {
    let snapshot_dir = store.reserve_dir(GroupId(5), 40);
    snapshot_dir.create().await.unwrap();
    let mut writer = FileWriter::create(store.disk().as_ref(), snapshot_dir.path(), 3).unwrap();
    writer.write(&file_head()).unwrap();
    let mut rows = BytesMut::new();
    put_row(&mut rows, b"k", b"vw").unwrap();
    put_row(&mut rows, b"kk", b"").unwrap();
    writer.write(&rows).unwrap();
    let entry = writer.finish(3);
    StoredSnapshot::seal(snapshot_dir, manifest(vec![entry])).await.unwrap()
}

fn path_of(stored: &StoredSnapshot, name: &str) -> PathBuf {
    stored.snapshot_dir().path().join(name)
}

#[test]
fn manifest_encoding_is_stable() {
    let one = manifest(vec![FileEntry { id: 3, bytes: 11, crc: 0x0102_0304 }]);
    assert_eq!(hex(&one.encode()), MANIFEST_BYTES);
    assert_eq!(Manifest::decode(one.encode()).unwrap(), one);
    assert_eq!((one.bytes(), one.meta().last_log_id), (11, Some(log_id(2, 40))));
}

#[test]
fn corrupt_or_truncated_manifest_is_rejected() {
    let whole = manifest(vec![FileEntry { id: 3, bytes: 11, crc: 0 }]).encode();
    for end in 0..whole.len() {
        assert!(Manifest::decode(whole.slice(..end)).is_err(), "{end}");
        let mut wrong = BytesMut::from(&whole[..]);
        wrong[end] ^= 0x40;
        assert!(Manifest::decode(wrong.freeze()).is_err(), "{end}");
    }
    let file = FileEntry { id: 3, bytes: 11, crc: 0 };
    assert!(Manifest::decode(manifest(vec![file, file]).encode()).is_err());
    let mut nothing = manifest(Vec::new());
    nothing.state.applied = None;
    assert!(nothing.last().is_err());
}

#[tokio::test]
async fn file_encoding_is_stable_and_dropping_a_snapshot_deletes_its_files() {
    let (disk, store) = store();
    let stored = stored(&store).await;
    let entry = FileEntry { id: 3, bytes: FILE_BYTES.len() as u64, crc: FILE_CRC };
    assert_eq!(stored.manifest().files, [entry]);
    assert_eq!(disk.list(Path::new("/snapshots")).unwrap(), ["5-40-0"]);
    assert_eq!(disk.list(stored.snapshot_dir().path()).unwrap(), ["3.rows", "manifest"]);
    let read = |name| annulus_runtime::disk::read_file(&disk, &path_of(&stored, name), 1000);
    assert_eq!(read("3.rows").unwrap(), FILE_BYTES);
    assert_eq!(read("manifest").unwrap(), stored.manifest().encode());

    stored.verify().await.unwrap();
    let mut reader = stored.read(entry).unwrap();
    assert_eq!(reader.chunk().unwrap(), FILE_BYTES);
    assert!(reader.is_finished() && reader.chunk().unwrap().is_empty());
    drop(stored);
    assert!(disk.list(Path::new("/snapshots")).unwrap().is_empty());
}

#[tokio::test]
async fn corrupt_file_fails_verification() {
    let (disk, store) = store();
    let stored = stored(&store).await;
    let entry = stored.manifest().files[0];
    let file = disk.open(&path_of(&stored, "3.rows"), Open::Write).unwrap();
    for (at, byte) in FILE_BYTES.iter().enumerate() {
        file.write_all_at(&[byte ^ 1], at as u64).unwrap();
        let wrong = stored.read(entry).unwrap().chunk().unwrap_err();
        assert_eq!(wrong.kind(), io::ErrorKind::InvalidData, "{at}");
        assert!(stored.verify().await.is_err(), "{at}");
        file.write_all_at(&[*byte], at as u64).unwrap();
    }
    stored.verify().await.unwrap();
    file.write_all_at(&[0], entry.bytes).unwrap();
    assert!(stored.read(entry).is_err(), "the file is longer than the manifest says");
}

#[tokio::test]
async fn leftover_snapshots_are_deleted_at_startup() {
    let (disk, store) = store();
    let left = stored(&store).await;
    drop(SnapshotStore::open(store.disk(), "/snapshots".into(), Blocking::Inline, 0, true));
    assert!(!disk.exists(left.snapshot_dir().path()).unwrap());
    // Dropping a snapshot whose directory is gone is harmless.
    drop(left);
}

#[test]
fn rows_are_parsed_correctly_with_any_chunk_size() {
    let rows: Vec<Row> = vec![
        (Bytes::from_static(b"k"), Bytes::from_static(b"vw")),
        (Bytes::from_static(b"kk"), Bytes::new()),
    ];
    for size in 1..=FILE_BYTES.len() {
        let mut reader = RowReader::default();
        let mut found = Vec::new();
        for piece in FILE_BYTES.chunks(size) {
            found.extend(reader.feed(piece).unwrap());
        }
        assert_eq!(found, rows, "chunk size {size}");
        reader.finish().unwrap();
    }
}

#[test]
fn truncated_file_or_unknown_version_is_rejected() {
    for end in [0, 5, 9, FILE_BYTES.len() - 1] {
        let mut reader = RowReader::default();
        reader.feed(&FILE_BYTES[..end]).unwrap();
        assert!(reader.finish().is_err(), "{end}");
    }
    assert!(RowReader::default().feed(&[2]).is_err());
    let endless = b"\x01\x00\x01\xff\xff\xff\xff";
    assert!(RowReader::default().feed(endless).is_err(), "a 4 GiB value length is rejected");
}
