//! Checks that backups can be restored. A damaged backup is marked in its destination until it passes again.

use std::collections::BTreeSet;

use annulus_client::Error;

use super::catalog::Chain;
use super::dest::Dest;
use super::manifest::BackupId;
use super::packing::Identities;
use super::reader;
use super::survey::{Entry, confirm_access, list};

/// How thoroughly a backup is verified.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Check {
    /// Reads every record, with these secret keys if the backup is encrypted.
    Records(Identities),
    /// Only compares the files with their checksums.
    Checksums,
}

/// Returns the backups of `chain` that pass, and fails unless the newest is among them. [`damage`](super::damage) tells
/// a damaged backup from a failure to read it.
pub async fn verify(dest: &Dest, chain: Chain, check: &Check) -> Result<Vec<BackupId>, Error> {
    if let Check::Records(keys) = check {
        return reader::verify(dest, &chain.unlock_or(keys, ", or --checksums-only")?).await;
    }
    reader::verify_checksums(dest, &chain).await?;
    // The mark may stand for damage that no checksum shows.
    if let Some(id) = chain.marked.first() {
        let problem = "failed its last verification; verify it without --checksums-only";
        return Err(Error::bad_request("file", format!("backup {id} {problem}")));
    }
    Ok(chain.manifests().map(|manifest| manifest.id.clone()).collect())
}

/// Like [`list`], but verifies every finished backup. A backup that fails gets a `problem`, and is not an error.
pub async fn verify_all(dest: &Dest, check: &Check) -> Result<Vec<Entry>, Error> {
    let mut entries = list(dest).await?;
    if entries.is_empty() {
        return Err(dest.no_backup().await);
    }
    let mut intact = BTreeSet::new();
    // Newest first, because a chain that passes includes its bases.
    for entry in entries.iter_mut().rev() {
        let Some(manifest) = entry.manifest.clone() else { continue };
        (entry.problem, entry.is_inaccessible) = (None, false);
        if !intact.contains(&entry.id) {
            let checked = async { verify(dest, Chain::of(dest, manifest).await?, check).await };
            intact.extend(entry.note(dest, checked.await)?.unwrap_or_default());
        }
    }
    confirm_access(dest, entries).await
}
