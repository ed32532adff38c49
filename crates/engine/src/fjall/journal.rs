//! Prepares the newest journal for recovery after a power loss or a failed sync.
//!
//! Unsynced writes may reach the disk in any order. fjall drops a truncated batch, but refuses to open if a batch looks
//! complete and has a bad checksum, which happens when its last page was written and an earlier one was not. Nothing
//! after the first bad batch was ever durable, so the journal is truncated there before fjall sees it.
//!
//! If the bad batch *was* durable and was corrupted later, the batches after it are lost too. The engine then holds an
//! older state, which a replica that has already purged its log detects (E1).
//!
//! After a failed sync the page cache may hold batches that the disk lacks, and later syncs succeed without writing
//! them. Anything appended after such a hole would be lost with it. A recovered journal is therefore never reused: it
//! gets an empty successor, which makes fjall flush its batches to a table and delete it. The engine neither writes nor
//! reports anything as durable before that flush.
//!
//! ```text
//! batch  01 items u32, number u64 | items | 03 xxh3 of the items u64, "FJL" 03
//! item   02 kind u8, compression u8, tree u64, key bytes u16, value bytes u32, stored bytes u32 | key | value
//!        04 tree u64
//! ```

use std::collections::BTreeSet;
use std::fs::{File, OpenOptions, TryLockError};
use std::io::{self, BufReader, ErrorKind, Read};
use std::path::Path;

use annulus_runtime::{Disk, Open, RealDisk};
use xxhash_rust::xxh3::Xxh3;

pub(super) const SUFFIX: &str = ".jnl";
/// The file that fjall locks while the database is open.
const LOCK: &str = "lock";
const END: &[u8; 4] = b"FJL\x03";
/// Bytes between an item's type byte and its key.
const ITEM_HEADER: usize = 20;

/// Takes fjall's lock on `dir`, if the database exists. The file must be dropped before fjall opens the directory.
pub(super) fn lock(dir: &Path) -> ::fjall::Result<Option<File>> {
    let file = OpenOptions::new().write(true).open(dir.join(LOCK)).ok();
    match file.as_ref().map(File::try_lock) {
        Some(Err(TryLockError::WouldBlock)) => Err(::fjall::Error::Locked),
        _ => Ok(file),
    }
}

/// Truncates the torn tail of the last used journal in `dir`, and ensures that an empty journal follows it.
pub(super) fn seal(dir: &Path) -> ::fjall::Result<()> {
    let names = if RealDisk.exists(dir)? { RealDisk.list(dir)? } else { Vec::new() };
    let numbers = names.iter().filter_map(|name| name.strip_suffix(SUFFIX)?.parse::<u64>().ok());
    let numbers: BTreeSet<u64> = numbers.collect();
    let Some(&newest) = numbers.last() else { return Ok(()) };
    let path = |number: u64| dir.join(format!("{number}{SUFFIX}"));
    if truncate_torn(&path(newest))? > 0 {
        RealDisk.open(&path(newest + 1), Open::CreateNew)?;
    } else if let Some(&sealed) = numbers.range(..newest).next_back() {
        // The previous process may have exited before it flushed this journal.
        truncate_torn(&path(sealed))?;
    }
    Ok(RealDisk.sync_dir(dir)?)
}

/// Truncates a journal at its first bad batch, and returns the remaining length.
fn truncate_torn(path: &Path) -> io::Result<u64> {
    let file = OpenOptions::new().read(true).write(true).open(path)?;
    let intact_len = intact_bytes(&mut BufReader::new(&file))?;
    if intact_len < file.metadata()?.len() {
        file.set_len(intact_len)?;
        file.sync_all()?;
    }
    Ok(intact_len)
}

/// The length of the journal's prefix of intact batches.
fn intact_bytes(journal: &mut impl Read) -> io::Result<u64> {
    let mut intact_len = 0;
    loop {
        match batch_bytes(journal) {
            Ok(Some(bytes)) => intact_len += bytes,
            Ok(None) => return Ok(intact_len),
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(intact_len),
            Err(error) => return Err(error),
        }
    }
}

/// The length of the next batch, or `None` if it is invalid.
fn batch_bytes(journal: &mut impl Read) -> io::Result<Option<u64>> {
    let [1, items @ .., _, _, _, _, _, _, _, _] = read::<13>(journal)? else { return Ok(None) };
    let mut bytes = 13;
    let mut sum = Xxh3::new();
    for _ in 0..u32::from_le_bytes(items) {
        let mut item = Vec::new();
        match read::<1>(journal)? {
            [2] => {
                let header = read::<ITEM_HEADER>(journal)?;
                let [.., k0, k1, _, _, _, _, v0, v1, v2, v3] = header;
                let rest = u64::from(u16::from_le_bytes([k0, k1]))
                    + u64::from(u32::from_le_bytes([v0, v1, v2, v3]));
                item.push(2);
                item.extend(header);
                if journal.take(rest).read_to_end(&mut item)? as u64 != rest {
                    return Ok(None);
                }
            }
            [4] => {
                item.push(4);
                item.extend(read::<8>(journal)?);
            }
            _ => return Ok(None),
        }
        sum.update(&item);
        bytes += item.len() as u64;
    }
    let [3, expected @ .., m0, m1, m2, m3] = read::<13>(journal)? else { return Ok(None) };
    let is_intact = u64::from_le_bytes(expected) == sum.digest() && [m0, m1, m2, m3] == *END;
    Ok(is_intact.then_some(bytes + 13))
}

fn read<const N: usize>(journal: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    journal.read_exact(&mut bytes)?;
    Ok(bytes)
}
