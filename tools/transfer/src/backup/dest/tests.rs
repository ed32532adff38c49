//! Tests of a destination in a local directory. `annulus/tests/backup_dest.rs` has those for S3.

#![expect(clippy::disallowed_methods, reason = "the tests inspect and change real files")]

use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::time::{Duration, SystemTime};

use super::retry::Retries;
use super::*;
use crate::errors::StorageFailure;
use crate::observer::Silent;

fn id(number: u64) -> BackupId {
    BackupId::new(number, 1_800_000_000_000, 0xabc)
}

async fn open(path: impl AsRef<Path>, create: bool) -> Result<Dest, Error> {
    let location = Location { dest: path.as_ref().to_owned(), s3_role: false };
    Dest::locate(&location, create, Retries::new(Duration::from_secs(60), Arc::new(Silent))).await
}

async fn refusal(path: impl AsRef<Path>, create: bool) -> String {
    let error = open(path, create).await.unwrap_err();
    assert!(damage(&error).is_none(), "{error}");
    error.to_string()
}

/// Writes as much of a backup as a destination looks at, and returns its directory.
async fn store(dest: &Dest, number: u64) -> PathBuf {
    let id = id(number);
    let manifest = format!("annulus-backup 1 0\n{{\"id\":\"{id}\"}}\n");
    dest.write(&id, "000000.data", vec![number as u8]).await.unwrap();
    dest.write(&id, MANIFEST, manifest.into_bytes()).await.unwrap();
    Path::new(&dest.name).join(id.to_string())
}

fn age(path: &Path, hours: u64) {
    let time = SystemTime::now() - Duration::from_secs(hours * 3_600);
    File::open(path).unwrap().set_modified(time).unwrap();
}

#[tokio::test]
async fn new_backups_are_private() {
    let top = tempfile::tempdir().unwrap();
    let dest = open(top.path().join("a/b"), true).await.unwrap();
    let _claim = dest.begin(&id(1)).await.unwrap();
    store(&dest, 1).await;
    let created = walkdir::WalkDir::new(top.path().join("a")).into_iter();
    let modes =
        created.map(|it| it.unwrap().path().metadata().unwrap().permissions().mode() & 0o777);
    assert_eq!(modes.collect::<Vec<_>>(), [0o700, 0o700, 0o700, 0o600, 0o600, 0o600]);
}

#[tokio::test]
async fn backup_is_abandoned_once_its_lock_is_free_or_it_is_six_hours_old() {
    let top = tempfile::tempdir().unwrap();
    let (dest, id) = (open(&top, true).await.unwrap(), id(1));
    let dir = top.path().join(id.to_string());
    let claim = dest.begin(&id).await.unwrap();
    age(&dir.join(MARKER), 7);
    assert_eq!(dest.is_abandoned(&id).await, Ok(false));
    age(&dir.join(MARKER), 0);
    drop(claim);
    assert_eq!(dest.is_abandoned(&id).await, Ok(true));

    for marker_without_proof in ["", "locked on another host\n"] {
        fs::write(dir.join(MARKER), marker_without_proof).unwrap();
        fs::write(dir.join("000000.data#1"), "").unwrap();
        age(&dir.join(MARKER), 7);
        age(&dir.join("000000.data#1"), 5);
        assert_eq!(dest.is_abandoned(&id).await, Ok(false));
        age(&dir.join("000000.data#1"), 7);
        assert_eq!(dest.is_abandoned(&id).await, Ok(true));
    }
    drop(dest.begin(&id).await.unwrap());
    store(&dest, 1).await;
    assert_eq!(dest.is_abandoned(&id).await, Ok(false), "the writer has finished");

    dest.remove_rest(&id).await.unwrap();
    assert_eq!(dest.is_abandoned(&id).await, Ok(false), "another process has deleted it");
    fs::create_dir(&dir).unwrap();
    assert_eq!(dest.is_abandoned(&id).await, Ok(false), "the writer is about to write its marker");
}

#[tokio::test]
async fn removal_spares_unrelated_files_and_the_targets_of_links() {
    let top = tempfile::tempdir().unwrap();
    let dest = open(top.path().join("here"), true).await.unwrap();
    let elsewhere = store(&open(top.path().join("elsewhere"), true).await.unwrap(), 3).await;
    let (first, second) = (store(&dest, 1).await, store(&dest, 2).await);
    for name in [MARKER, "configuration", "damaged", "manifest#1", "000001.data#12"] {
        fs::write(first.join(name), "").unwrap();
    }
    symlink(elsewhere.join("000000.data"), first.join("000002.data")).unwrap();
    fs::write(second.join("notes.data"), "").unwrap();
    symlink(&elsewhere, second.join("link")).unwrap();
    symlink(&elsewhere, first.with_file_name(id(3).to_string())).unwrap();

    assert_eq!(dest.remove_rest(&id(1)).await, Ok(vec![]));
    assert_eq!(dest.remove_rest(&id(2)).await.unwrap(), ["link", "notes.data"]);
    let _claim = dest.begin(&id(3)).await.unwrap();
    assert_eq!(dest.remove_rest(&id(3)).await, Ok(vec![]));
    assert_eq!(dest.ids().await.unwrap(), [id(2)]);
    assert_eq!(fs::read_dir(elsewhere).unwrap().count(), 2);

    age(&second, 7);
    symlink("unmounted", first).unwrap();
    assert_eq!(dest.is_abandoned(&id(1)).await, Ok(false));
    assert_eq!(dest.is_abandoned(&id(2)).await, Ok(false));
}

#[tokio::test]
async fn unrelated_files_do_no_harm() {
    let top = tempfile::tempdir().unwrap();
    let litter = |dir: &Path| {
        for name in [&b".DS_Store"[..], b"._000000.data", b"a\nb", b"a#1", b"%2F", b"\xff"] {
            // Some file systems accept only UTF-8.
            let _ = fs::write(dir.join(OsStr::from_bytes(name)), "x");
        }
        for (name, target) in [("dangling", "nowhere"), ("loop", "loop"), ("up", "..")] {
            symlink(target, dir.join(name)).unwrap();
        }
    };
    litter(top.path());
    fs::write(top.path().join(MANIFEST), "Manifest-Version: 1.0\n").unwrap();
    fs::write(top.path().join(id(9).to_string()), "").unwrap();
    assert_eq!(open(&top, false).await.unwrap().single, None);
    let highest = id(999_999_999_999_999_999);
    for name in [&highest.to_string(), "2027-productionbackup-20270131"] {
        fs::create_dir(top.path().join(name)).unwrap();
    }
    let dest = open(&top, true).await.unwrap();
    litter(&store(&dest, 1).await);
    assert_eq!(dest.ids().await.unwrap(), [id(1)]);
    let files = dest.files(&id(1)).await.unwrap();
    assert_eq!(files.keys().collect::<Vec<_>>(), ["000000.data", MANIFEST]);
    // A backup with this number could not be found again.
    assert!(dest.begin(&id(highest.number + 1)).await.is_err());
}

#[tokio::test]
async fn single_backup_is_read_under_any_name_with_its_bases_next_to_it() {
    let top = tempfile::tempdir().unwrap();
    let dest = open(&top, true).await.unwrap();
    let (base, renamed) = (store(&dest, 1).await, top.path().join("before upgrade"));
    fs::rename(store(&dest, 2).await, &renamed).unwrap();
    let single = open(&renamed, false).await.unwrap();
    assert_eq!((single.single.is_some(), single.ids().await.unwrap()), (true, vec![id(2)]));
    for number in [1, 2] {
        let data = single.read(&id(number), "000000.data", 1).await.unwrap().unwrap();
        assert_eq!(data[..], [number as u8]);
    }
    assert!(refusal(&renamed, true).await.contains("is the directory of one backup"));
    assert!(refusal(renamed.join(MANIFEST), false).await.contains("the directory that holds it"));

    fs::remove_dir_all(base).unwrap();
    assert!(dest.no_backup().await.to_string().contains("/before upgrade does"));
    fs::write(renamed.join(MANIFEST), "annulus-ba").unwrap();
    let error = open(&renamed, false).await.unwrap_err();
    assert!(damage(&error).unwrap().ends_with("manifest is truncated or corrupt"), "{error}");
}

#[tokio::test]
async fn destination_that_disappears_is_an_outage_and_no_damage() {
    let top = tempfile::tempdir().unwrap();
    let dest = open(top.path().join("volume"), true).await.unwrap();
    fs::remove_dir(&dest.name).unwrap();
    let read = dest.read(&id(1), MANIFEST, 1).await.unwrap_err();
    for error in [read, dest.write(&id(1), MANIFEST, vec![]).await.unwrap_err()] {
        assert_eq!(StorageFailure::of(&error).unwrap().0, StorageFailure::Unavailable);
    }
}
