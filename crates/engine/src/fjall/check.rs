//! Checks of a folder that fjall leaves out when it opens it.
//!
//! Each of its trees has a file `current`, which names the file with the list of the tree's tables and holds that
//! file's checksum. fjall does not compare it: a flipped bit there makes tables vanish. And where `current` or the
//! database's own marker is missing it begins anew, and the next opening deletes the tables. Without journals it counts
//! from zero, and does not see the tables.
//!
//! Here are also the notes that an engine is in doubt, or damaged.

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
/// These two are ours: fjall looks at journals only.
const DOUBT: &str = "doubted";
const DAMAGED: &str = "damaged";
/// More than the list of a million tables.
const LIST_BYTES_MOST: u64 = 64 << 20;

/// Compares the folder of a database, if there is one, with what it says about itself. The inner error names what is
/// damaged.
pub(super) fn check(dir: &Path) -> io::Result<Result<(), String>> {
    let trees = dir.join(TREES);
    if !RealDisk.exists(&trees)? {
        return Ok(Ok(()));
    }
    if RealDisk.exists(&dir.join(DAMAGED))? {
        return Ok(Err("something in it did not match its checksum".to_owned()));
    }
    let names = RealDisk.list(&trees)?.into_iter().filter(|name| name.parse::<u64>().is_ok());
    let trees: Vec<PathBuf> = names.map(|name| trees.join(name)).collect();
    let mut has_tables = false;
    for tree in &trees {
        let tables = tree.join(TABLES);
        has_tables |= RealDisk.exists(&tables)? && !RealDisk.list(&tables)?.is_empty();
    }
    // A creation that was cut short has no tables yet.
    let missing = if has_tables { missing(dir, &trees)? } else { None };
    if let Some(missing) = missing {
        return Ok(Err(format!("there are tables, and {} is missing", missing.display())));
    }
    for tree in &trees {
        if RealDisk.exists(&tree.join(CURRENT))? && !is_listed(tree)? {
            let tree = tree.display();
            return Ok(Err(format!("{CURRENT} in {tree} does not match the list that it names")));
        }
    }
    Ok(Ok(()))
}

/// A file that a database with tables has, and this one has not.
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

/// Something in the engine is damaged: the next start sets it aside.
pub(super) fn condemn(dir: &Path) {
    note(dir, DAMAGED);
}

/// Has the next start look through the whole engine: something in it did not read, or nobody knows why it failed.
pub(super) fn doubt(dir: &Path) {
    note(dir, DOUBT);
}

fn note(dir: &Path, what: &str) {
    let noted = match RealDisk.open(&dir.join(what), Open::CreateNew) {
        Ok(_) => RealDisk.sync_dir(dir),
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
        Err(error) => Err(error),
    };
    if let Err(error) = noted {
        tracing::warn!(folder = %dir.display(), what, %error, "the state of the engine is not noted");
    }
}

pub(super) fn is_doubted(dir: &Path) -> io::Result<bool> {
    RealDisk.exists(&dir.join(DOUBT))
}

/// Everything in the engine reads.
pub(super) fn trust(dir: &Path) -> io::Result<()> {
    RealDisk.remove_file(&dir.join(DOUBT))
}

/// Whether the list of a tree's tables is the one that `current` was written for: its number u64, its xxh3 u128 and
/// the kind of checksum u8, little-endian.
fn is_listed(tree: &Path) -> io::Result<bool> {
    let current = read_file(&RealDisk, &tree.join(CURRENT), LIST_BYTES_MOST)?;
    let Some((number, told)) = current.split_first_chunk() else { return Ok(false) };
    let list = tree.join(format!("v{}", u64::from_le_bytes(*number)));
    if !RealDisk.exists(&list)? {
        return Ok(false);
    }
    let sum = xxh3_128(&read_file(&RealDisk, &list, LIST_BYTES_MOST)?);
    Ok(told == [&sum.to_le_bytes()[..], &[0]].concat())
}
