//! Tests of the backup format on invalid input, and of the choice between an incremental and a full backup.

mod fuzz;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use annulus_client::Error;
use annulus_types::reserved::RESTORE_MARKER;
use prost::Message;

use super::manifest::{
    DAMAGE_MARK, DataFile, MANIFEST, Manifest, NEWER_FORMAT, REVISION_JUMP, Shard,
};
use super::record::Record;
use super::*;
use crate::observer::{Silent, Stage};

fn id(number: u64) -> BackupId {
    BackupId::new(number, 1_800_000_000_000, 0xabc)
}

fn manifest(number: u64) -> Manifest {
    Manifest {
        id: id(number),
        base: (number > 1).then(|| id(number - 1)),
        cluster: "0f".repeat(16),
        created_ms: 1_800_000_000_000,
        contents: Contents::default(),
        shards: vec![Shard {
            id: 0,
            first_token: 0,
            last_token: u32::MAX,
            revision: 10,
            recovery_epoch: Some(0),
            time_ms: None,
        }],
        files: vec![DataFile { name: "000000.data".into(), bytes: 1, xxh3: Hash::of(b"x") }],
        boots: Vec::new(),
        rollbacks: 0,
        configuration: None,
        packing: Packing::default(),
    }
}

/// A record with the key `{t}NAME`. All such keys are in one micro-slice, so they sort by name.
fn record(name: &str, version: u64, value: &'static str) -> Record {
    Record {
        key: format!("{{t}}{name}").into(),
        version,
        value_crc32: crc32fast::hash(value.as_bytes()),
        ttl_ms: 0,
        value: Some(value.into()),
    }
}

fn omitted(name: &str, version: u64, value: &'static str) -> Record {
    Record { value: None, ..record(name, version, value) }
}

/// Stores a chain with valid checksums.
async fn store_chain(
    dir: &Path,
    backups: &[&[Record]],
    edit: fn(&mut Manifest),
) -> Result<(Dest, Chain), Error> {
    let location = Location { dest: dir.to_owned(), s3_role: false };
    let dest = Dest::open(&location, Duration::from_secs(60), Arc::new(Silent)).await?;
    for (number, records) in (1..).zip(backups) {
        let mut manifest = Manifest { files: Vec::new(), ..manifest(number) };
        edit(&mut manifest);
        for (index, record) in records.iter().enumerate() {
            manifest.contents.add(&record.key, record.value_crc32, false);
            let (name, data) = (format!("{index}.data"), record.encode_length_delimited_to_vec());
            let data = manifest.packing.pack(data)?;
            dest.write(&manifest.id, &name, data.clone()).await?;
            manifest.files.push(DataFile { name, bytes: data.len() as u64, xxh3: Hash::of(&data) });
        }
        dest.write(&manifest.id, MANIFEST, manifest.encode()).await?;
    }
    Chain::find(&dest, None).await.map(|chain| (dest, chain))
}

/// Stores a chain, and reads its newest backup.
async fn read_chain(backups: &[&[Record]], edit: fn(&mut Manifest)) -> Result<Vec<Record>, Error> {
    let dir = tempfile::tempdir().unwrap();
    let (dest, chain) = store_chain(dir.path(), backups, edit).await?;
    read_records(&dest, &chain).await
}

async fn read_records(dest: &Dest, chain: &Chain) -> Result<Vec<Record>, Error> {
    let mut reader = reader::Reader::open(dest, chain, Stage::Verifying).await?;
    let mut records = Vec::new();
    while let Some(record) = reader.next().await? {
        records.push(record);
    }
    Ok(records)
}

#[tokio::test]
async fn omitted_values_resolve_through_the_chain_and_deleted_keys_stay_deleted() {
    let full = [record("a", 1, "one"), record("b", 2, ""), record("c", 3, "three")];
    let second = [omitted("a", 1, "one"), omitted("b", 2, ""), record("d", 4, "four")];
    let third = [record("a", 5, "five"), omitted("b", 2, ""), omitted("d", 4, "four")];
    let read = read_chain(&[&full, &second, &third], |_| ()).await.unwrap();
    assert_eq!(read, [record("a", 5, "five"), record("b", 2, ""), record("d", 4, "four")]);
}

#[tokio::test]
async fn inconsistent_backup_with_valid_file_checksums_is_refused() {
    let a = || record("a", 1, "one");
    let unresolved = "0.data omits the value of key \"{t}a\"";
    let cases: [(&[&[Record]], &str); 8] = [
        (&[&[omitted("a", 1, "one")]], unresolved),
        (&[&[a()], &[omitted("a", 2, "one")]], unresolved),
        (&[&[a()], &[omitted("a", 1, "two")]], unresolved),
        (&[&[a()], &[], &[omitted("a", 1, "one")]], unresolved),
        (&[&[], &[omitted("a", 1, "one")], &[]], unresolved),
        (&[&[a(), a()]], "1.data is corrupt: its keys are out of order"),
        (&[&[Record { value_crc32: 0, ..a() }]], "0.data is corrupt: a value does not match"),
        (&[&[Record { ttl_ms: u64::MAX, ..a() }]], "0.data is corrupt: a TTL exceeds"),
    ];
    for (backups, expected) in cases {
        let error = read_chain(backups, |_| ()).await.unwrap_err();
        assert!(damage(&error).unwrap().contains(expected), "{error}");
    }
    let error = read_chain(&[&[a()]], |manifest| manifest.contents.keys = 1).await.unwrap_err();
    assert!(error.to_string().contains("manifest does not match its data files"), "{error}");
    let error = read_chain(&[&[][..]; catalog::MAX_CHAIN + 1], |_| ()).await.unwrap_err();
    assert!(error.to_string().contains("more than 32 backups"), "{error}");
}

#[tokio::test]
async fn backup_with_the_restore_marker_fails_its_verification_but_serves_as_a_base() {
    let dir = tempfile::tempdir().unwrap();
    let partial = [Record { key: RESTORE_MARKER.into(), ..record("", 1, "") }];
    let (dest, chain) = store_chain(dir.path(), &[&partial, &[]], |_| ()).await.unwrap();
    assert_eq!(reader::verify(&dest, &chain).await, Ok(vec![id(2)]));
    let chain = Chain::find(&dest, Some("1")).await.unwrap();
    let error = reader::verify(&dest, &chain).await.unwrap_err();
    assert!(damage(&error).unwrap().contains("during a restore"), "{error}");
}

#[tokio::test]
async fn damage_mark_of_an_encrypted_backup_names_no_key() {
    let dir = tempfile::tempdir().unwrap();
    let encrypt = |manifest: &mut Manifest| {
        let public_key = "age1u8h9xz5zensqcznen532ez5c9wntw9ktpesqvf6hf5nmye30xgfq3w7dca";
        manifest.packing.recipients.push(public_key.to_owned());
    };
    let key_file = concat!(env!("CARGO_MANIFEST_DIR"), "/../../annulus/testdata/backup/v2/key.txt");
    let identities = Identities::load(&[key_file.into()]).await.unwrap();
    let stored = store_chain(dir.path(), &[&[omitted("secret", 1, "")]], encrypt).await;
    let (dest, chain) = stored.unwrap();
    reader::verify(&dest, &chain.unlock(&identities).unwrap()).await.unwrap_err();
    let mark = dest.read(&id(1), DAMAGE_MARK, 4_096).await.unwrap().unwrap();
    let mark = String::from_utf8_lossy(&mark);
    assert!(mark.contains("omits the value") && !mark.contains("secret"), "{mark}");
}

#[tokio::test]
async fn unreadable_backup_in_a_directory_stops_no_work_on_the_others() {
    let dir = tempfile::tempdir().unwrap();
    let records = [record("a", 1, "one")];
    let (dest, _) = store_chain(dir.path(), &[&records[..]; 3], |it| it.base = None).await.unwrap();
    // Unlike a missing permission, a loop of links also stops root.
    let first = dir.path().join(id(0).to_string());
    std::os::unix::fs::symlink(&first, &first).unwrap();
    for entries in [list(&dest).await, verify_all(&dest, &Check::Checksums).await] {
        let states: Vec<_> = entries.unwrap().iter().map(Entry::state).collect();
        assert_eq!(states, ["unreadable", "complete", "complete", "complete"]);
    }
    let mut plan =
        PrunePlan::new(&dest, &Retention { keep: Some(1), ..Retention::default() }).await.unwrap();
    plan.run(&dest).await.unwrap();
    assert_eq!(dest.ids().await.unwrap(), [id(0), id(3)]);
    assert!(plan.warnings[0].contains(&id(0).to_string()), "{:?}", plan.warnings);
}

#[test]
fn manifest_with_an_unsafe_field_is_refused() {
    let edits: [fn(&mut Manifest); 9] = [
        |m| m.files[0].name = "../000000.data".into(),
        |m| m.files[0].name = "/0.data".into(),
        |m| m.files[0].name = "manifest".into(),
        |m| m.files[0].bytes = u64::MAX,
        |m| m.base = Some(m.id.clone()),
        |m| m.id = id(3),
        |m| m.cluster = "\x1b[2J".into(),
        |m| m.created_ms = u64::MAX,
        |m| m.shards[0].revision = u64::MAX,
    ];
    for edit in edits {
        let mut edited = manifest(2);
        edit(&mut edited);
        let problem = Manifest::decode(&id(2), &edited.encode()).unwrap_err();
        assert!(problem.starts_with("is invalid") && !problem.contains('\x1b'), "{problem}");
    }
    for text in ["..", "1-../../../../abcd-00000abc", "+1-20270115T080000Z-00000abc", ""] {
        assert!(BackupId::try_from(text.to_owned()).is_err(), "{text}");
    }
    let problem = Manifest::decode(&id(2), b"annulus-backup 3 0\n{}").unwrap_err();
    assert!(problem.contains("use a newer kvctl"), "{problem}");
}

#[test]
fn every_truncation_and_bit_flip_of_a_manifest_is_refused() {
    let bytes = manifest(2).encode();
    assert_eq!(Manifest::decode(&id(2), &bytes), Ok(manifest(2)));
    for at in 0..bytes.len() {
        assert!(Manifest::decode(&id(2), &bytes[..at]).is_err(), "cut at {at}");
        for bit in 0..8 {
            let mut flipped = bytes.clone();
            flipped[at] ^= 1 << bit;
            assert!(Manifest::decode(&id(2), &flipped).is_err(), "bit {bit} of byte {at}");
        }
    }
}

#[test]
fn mutated_record_never_yields_another_value() {
    let mut random = fastrand::Rng::with_seed(1);
    let original = record("a", 300, "a value");
    for _ in 0..5_000 {
        let mut bytes = original.encode_length_delimited_to_vec();
        for _ in 0..random.usize(1..4) {
            let at = random.usize(..bytes.len());
            bytes[at] = random.u8(..);
        }
        if let Ok(read) = Record::read(&mut &bytes[..]) {
            assert!(read.value.is_none() || read.value == original.value, "{bytes:?}");
        }
    }
}

#[test]
fn packed_file_unpacks_only_within_the_size_limit() {
    let none = Identities::default();
    let compressed = Packing { compressed: true, recipients: Vec::new() };
    let unpack = |bytes| compressed.unpack(compressed.pack(vec![0; bytes]).unwrap().into(), &none);
    assert_eq!(unpack(16 << 20).unwrap().unwrap().len(), 16 << 20);
    assert!(unpack((16 << 20) + 1).unwrap_err().to_string().contains("more than"));
}

/// Plans a prune. `history` has a word per backup, one day apart and oldest first: its cluster, any of `i`
/// (incremental), `e` (empty) and `d` (damaged), and its keys if not 1. `r` is running, `x` abandoned, `u`
/// inaccessible, `m` has a corrupt manifest, and `n` is from a newer release.
fn plan(history: &str, keep: Option<u32>, days: Option<u64>) -> PrunePlan {
    inventory(history, keep, days).choose()
}

/// Only the cluster `l` has a log.
fn inventory(history: &str, keep: Option<u32>, days: Option<u64>) -> prune::Inventory {
    const DAY_MS: u64 = 86_400_000;
    let entry = |(number, word): (u64, &str)| {
        let keys = word.trim_start_matches(char::is_alphabetic).parse();
        let keys = keys.unwrap_or(u64::from(!word.contains('e')));
        let manifest = Manifest {
            base: word.contains('i').then(|| id(number - 1)),
            cluster: word[..1].to_owned(),
            created_ms: number * DAY_MS,
            contents: Contents { keys, ..Contents::default() },
            ..manifest(number)
        };
        let manifest = (!matches!(word, "r" | "x" | "u" | "n" | "m")).then_some(manifest);
        let problem = if word == "n" { NEWER_FORMAT } else { "" };
        let problem = word.contains(['d', 'u', 'n', 'm']).then(|| problem.to_owned());
        survey::Entry { id: id(number), manifest, problem, is_inaccessible: word == "u" }
    };
    let entries: Vec<_> = (1..).zip(history.split(' ')).map(entry).collect();
    let running = entries.iter().zip(history.split(' ')).filter(|(_, word)| *word == "r");
    let running = running.map(|(entry, _)| entry.id.clone()).collect();
    let keep_within = days.map(|days| Duration::from_millis(days * DAY_MS));
    let now_ms = (entries.len() as u64 + 1) * DAY_MS - 1;
    let retention = Retention { keep, keep_within, accept_deletions: false };
    let logged = ["l".to_owned()].into();
    prune::Inventory { entries, running, logged, retention, now_ms, ..Default::default() }
}

/// Returns the numbers of the backups that [`plan`] keeps.
fn kept(history: &str, keep: Option<u32>, days: Option<u64>) -> Vec<u64> {
    plan(history, keep, days).kept.iter().rev().map(|id| id.number).collect()
}

#[test]
fn prune_keeps_the_newest_backup_from_before_a_drop_in_keys_and_says_so() {
    for (history, keep, expected) in [
        ("a100 a100 a3 a4 a5 a6", 3, &[2, 4, 5, 6][..]),
        ("a100 a50", 1, &[1, 2]),
        ("a100 a51", 1, &[2]),
        // The second deletion does not hide the first.
        ("a100 a10 a10 a1 a1", 1, &[1, 3, 5]),
        // One backup was taken in the middle of the deletion.
        ("a101 a100 a60 a3 a3", 1, &[2, 3, 5]),
        ("a100 a70 a45 a45", 1, &[1, 4]),
        ("a100 a100 ai100 a3 a3", 1, &[2, 3, 5]),
        ("a100 a100 ad100 a3 a3", 1, &[2, 3, 5]),
        // New keys do not replace the deleted ones, but only the latest drop that they hide counts.
        ("a100 a100 a3 a3 a30 a100", 1, &[2, 4, 6]),
        ("a100 a3 a100 a100", 1, &[1, 2, 4]),
        ("a100 a60 a3 a90", 1, &[1, 2, 3, 4]),
        ("a100 a3 a100 a3 a100", 1, &[3, 4, 5]),
        ("a100 ad100 a3 a100 a100", 1, &[1, 2, 3, 5]),
        ("a100 ad3 a100 a100", 1, &[1, 2, 4]),
        ("a1 a3 a100 a200", 1, &[4]),
        ("a100 a100 b3 b3", 1, &[2, 4]),
    ] {
        assert_eq!(kept(history, Some(keep), None), expected, "{history}");
    }
    let warnings = plan("a100 a3 a3 a3", Some(3), None).warnings;
    let expected =
        format!("backup {} stays, because it has 100 keys and a later one has only 3", id(1));
    assert!(warnings.len() == 1 && warnings[0].starts_with(&expected), "{warnings:?}");
    let warnings = plan("a100 ai3 a100 a100", Some(1), None).warnings;
    assert!(warnings.len() == 1 && warnings[0].contains("shows a drop to 3 keys"), "{warnings:?}");
    // The warning suggests a removal, which would break the chain.
    assert_eq!(plan("a100 ai3", Some(1), None).warnings, [""; 0]);
}

#[test]
fn prune_keeps_the_last_backup_before_a_rollback() {
    let mut inventory = inventory("a a a a", Some(1), None);
    for entry in &mut inventory.entries[2..] {
        entry.manifest.as_mut().unwrap().rollbacks = 1;
    }
    assert_eq!(inventory.choose().kept, [id(4), id(2)]);
    inventory.retention.accept_deletions = true;
    assert_eq!(inventory.choose().kept, [id(4)]);
}

#[test]
fn operator_can_accept_a_drop_in_keys() {
    let mut inventory = inventory("a100 a3 a100 a3", Some(1), None);
    inventory.retention.accept_deletions = true;
    let plan = inventory.choose();
    assert_eq!((plan.kept, plan.warnings), (vec![id(4)], Vec::new()));
}

#[test]
fn prune_keeps_the_backup_from_which_the_log_restores_the_start_of_the_period() {
    for (history, expected) in [
        ("l l l l l", &[3, 4, 5][..]),
        ("l l li l l", &[2, 3, 4, 5]),
        ("l l ld l l", &[2, 3, 4, 5]),
        ("l l a l a", &[2, 4, 5]),
    ] {
        assert_eq!(kept(history, None, Some(2)), expected, "{history}");
    }
}

#[test]
fn prune_keeps_chains_and_the_last_data_of_every_cluster() {
    for (history, keep, days, expected) in [
        ("a a a a", Some(2), None, &[3, 4][..]),
        ("a a a a", None, Some(3), &[2, 3, 4]),
        ("a a a a", Some(3), Some(1), &[2, 3, 4]),
        ("a a a a", Some(1), Some(2), &[3, 4]),
        ("a a a a", None, Some(0), &[4]),
        ("a a ai ai a", Some(2), None, &[2, 3, 4, 5]),
        ("a a b b b", Some(1), None, &[2, 5]),
        ("a a be be", None, Some(1), &[2, 4]),
        ("a a ae ae", Some(1), None, &[2, 4]),
        ("ad a a ad ad", Some(1), None, &[3, 4, 5]),
        ("a x a x", Some(2), None, &[1, 3]),
        ("a a ai r a", Some(1), None, &[2, 3, 4, 5]),
        ("a a a r", Some(1), None, &[2, 3, 4]),
        ("a a a u a a", Some(1), None, &[2, 3, 4, 6]),
        ("a a a m a a", Some(1), None, &[2, 3, 4, 6]),
        ("a a a u n a a", Some(1), None, &[1, 2, 3, 4, 5, 7]),
    ] {
        assert_eq!(kept(history, keep, days), expected, "{history}, {keep:?}, {days:?}");
    }
}

#[test]
fn base_is_usable_only_if_the_cluster_continues_its_history() {
    let is_usable = |edit: fn(&mut Manifest)| {
        let mut next = manifest(2);
        edit(&mut next);
        writer::check_base(&manifest(1), &next).is_ok()
    };
    assert!(is_usable(|_| ()));
    assert!(is_usable(|m| m.shards[0].revision += REVISION_JUMP - 1));
    assert!(!is_usable(|m| m.shards[0].revision += REVISION_JUMP));
    assert!(!is_usable(|m| m.shards[0].revision -= 1));
    assert!(!is_usable(|m| m.shards[0].recovery_epoch = Some(1)));
    assert!(!is_usable(|m| m.shards[0].recovery_epoch = None));
    assert!(!is_usable(|m| m.rollbacks = 1));
    assert!(!is_usable(|m| m.packing.compressed = true));
    assert!(!is_usable(|m| m.shards[0].last_token = 7));
    assert!(!is_usable(|m| m.cluster = "aa".repeat(16)));
}
