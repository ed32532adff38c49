//! Integrity checks that fjall omits when it opens a directory.
//!
//! Each tree has a `current` file with the name and checksum of its manifest (the list of tables). fjall does not
//! verify the checksum, so a flipped bit can make tables disappear. If `current` or the database's version marker is
//! missing, fjall starts an empty database and the next open deletes the tables. If all journals are missing, sequence
//! numbers restart at zero and the rows in the tables become invisible.
//!
//! This module also manages the marker file that flags an engine as suspect.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use annulus_runtime::disk::read_file;
use annulus_runtime::{Disk, Open, RealDisk};
use xxhash_rust::xxh3::xxh3_128;

const TREES: &str = "keyspaces";
const TABLES: &str = "tables";
const CURRENT: &str = "current";
const MARKER: &str = "version";
const JOURNAL: &str = ".jnl";
/// A marker file that this module keeps in fjall's directory. fjall ignores unknown files, unless they end in `.jnl`.
const SUSPECT: &str = "doubted";
/// Larger than the manifest of a million tables.
const MAX_MANIFEST_BYTES: u64 = 64 << 20;

/// Verifies the database directory, if it exists, against its own metadata. The inner error describes the corruption.
pub(super) fn check(dir: &Path) -> io::Result<Result<(), String>> {
    let trees = dir.join(TREES);
    if !RealDisk.exists(&trees)? {
        return Ok(Ok(()));
    }
    let names = RealDisk.list(&trees)?.into_iter().filter(|name| name.parse::<u64>().is_ok());
    let trees: Vec<PathBuf> = names.map(|name| trees.join(name)).collect();
    let mut has_tables = false;
    for tree in &trees {
        let tables = tree.join(TABLES);
        has_tables |= RealDisk.exists(&tables)? && !RealDisk.list(&tables)?.is_empty();
    }
    // A database whose creation was interrupted may lack metadata files, but then it has no tables either.
    let missing = if has_tables { missing(dir, &trees)? } else { None };
    if let Some(missing) = missing {
        return Ok(Err(format!("tables exist, but {} is missing", missing.display())));
    }
    for tree in &trees {
        if RealDisk.exists(&tree.join(CURRENT))? && !manifest_matches(tree)? {
            let tree = tree.display();
            return Ok(Err(format!(
                "the file {CURRENT} in {tree} does not match the manifest file that it points to"
            )));
        }
    }
    Ok(Ok(()))
}

/// Returns a missing file that a database with tables must have.
fn missing(dir: &Path, trees: &[PathBuf]) -> io::Result<Option<PathBuf>> {
    if !RealDisk.list(dir)?.iter().any(|name| name.ends_with(JOURNAL)) {
        return Ok(Some(dir.join(format!("*{JOURNAL}"))));
    }
    for file in trees.iter().map(|tree| tree.join(CURRENT)).chain([dir.join(MARKER)]) {
        if !RealDisk.exists(&file)? {
            return Ok(Some(file));
        }
    }
    Ok(None)
}

/// Marks the engine in `dir` as suspect, so that all its tables are verified, and mended, when it is next opened.
pub fn mark_suspect(dir: &Path) {
    let written = match RealDisk.open(&dir.join(SUSPECT), Open::CreateNew) {
        Ok(_) => RealDisk.sync_dir(dir),
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
        Err(error) => Err(error),
    };
    if let Err(error) = written {
        tracing::warn!(folder = %dir.display(), %error, "could not write the engine's marker file");
    }
}

pub(super) fn is_suspect(dir: &Path) -> io::Result<bool> {
    RealDisk.exists(&dir.join(SUSPECT))
}

/// Removes the suspect marker after all tables were verified.
pub(super) fn clear_suspect(dir: &Path) -> io::Result<()> {
    RealDisk.remove_file(&dir.join(SUSPECT))
}

/// Whether the tree's manifest matches `current`, which holds the manifest number (u64), its xxh3 (u128) and the
/// checksum type (u8), little-endian.
fn manifest_matches(tree: &Path) -> io::Result<bool> {
    let current = read_file(&RealDisk, &tree.join(CURRENT), MAX_MANIFEST_BYTES)?;
    let Some((number, checksum)) = current.split_first_chunk() else { return Ok(false) };
    let list = tree.join(format!("v{}", u64::from_le_bytes(*number)));
    if !RealDisk.exists(&list)? {
        return Ok(false);
    }
    let sum = xxh3_128(&read_file(&RealDisk, &list, MAX_MANIFEST_BYTES)?);
    Ok(checksum == [&sum.to_le_bytes()[..], &[0]].concat())
}
