//! Verifies and copies one table file, block by block and without any cache.
//!
//! A file is a sequence of checksummed blocks: rows, then index and filter, and after one byte the metadata. A data
//! block that cannot be read leaves a *hole*, from the last key of the previous block to its own last key. Both ends
//! are included, because the versions of one key can span blocks. A bad index, filter or metadata alone leaves no hole.

use std::fs::{File, OpenOptions};
use std::io::{self, BufReader, Read as _};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use annulus_runtime::{Disk as _, RealDisk};
use bytes::Bytes;
use lsm_tree::coding::Decode as _;
use lsm_tree::table::block::decoder::ParsedItem as _;
use lsm_tree::table::block::{BlockType, Header};
use lsm_tree::table::{
    Block, BlockHandle, DataBlock, IndexBlock, KeyedBlockHandle, Scanner, Writer,
};
use lsm_tree::{Cache, Checksum, CompressionType, Error, InternalValue, Table, TableId};
use xxhash_rust::xxh3::xxh3_128;

use crate::common::is_environment_error;
use crate::key;

const BUFFER_BYTES: usize = 256 << 10;

/// Returns the holes of a corrupt table, of which there may be none, or `None` if the table is intact.
pub(super) fn verify(table: &Table) -> lsm_tree::Result<Option<Vec<Range<Bytes>>>> {
    let metadata_at = *table.regions.metadata.offset();
    match retried(|| walk_blocks(&table.path, |_, end| end + 1 < metadata_at))? {
        Some(()) => Ok(None),
        None => read_rows(table, |_| Ok(())).map(Some),
    }
}

/// Writes the readable rows to a new, synced file, with the same table id and sequence numbers. Returns the holes.
pub(super) fn copy(table: &Table, to: &Path) -> lsm_tree::Result<Vec<Range<Bytes>>> {
    let mut writer = writer(to, table.id(), table.metadata.data_block_compression)?;
    let mut is_empty = true;
    let holes = read_rows(table, |row| {
        is_empty = false;
        writer.write(row)
    })?;
    if is_empty {
        // The manifest lists the table, so it must exist. This key is in the hole.
        writer.write(InternalValue::new_tombstone(table.metadata.key_range.min().clone(), 0))?;
    }
    writer.finish()?;
    Ok(holes)
}

/// Like [`copy`], for a file that lsm-tree cannot open. Writes nothing and returns `false` if it can be opened, or if
/// any row may be unreadable, because the ends of a hole are unknown without the metadata.
pub(super) fn copy_unopenable(path: &Path, id: TableId, to: &Path) -> lsm_tree::Result<bool> {
    let cache = Arc::new(Cache::with_capacity_bytes(0));
    let opened =
        Table::recover(path.into(), Checksum::from_raw(0), 0, 0, cache, None, false, false);
    if readable(opened)?.is_some() {
        return Ok(false);
    }
    let (mut count, mut is_same_size, mut has_ended) = (0, true, false);
    let counted = walk_blocks(path, |header, _| {
        let is_data = header.block_type == BlockType::Data;
        count += usize::from(is_data);
        is_same_size &= !is_data || header.data_length == header.uncompressed_length;
        has_ended = !is_data;
        is_data
    });
    readable(counted)?;
    if !has_ended || count == 0 {
        return Ok(false);
    }
    // Compression can leave the size of a block unchanged.
    let is_lz4 = !is_same_size || Scanner::new(path, count, CompressionType::Lz4, 0).is_ok();
    let compression = if is_lz4 { CompressionType::Lz4 } else { CompressionType::None };
    let mut writer = writer(to, id, compression)?;
    Scanner::new(path, count, compression, 0)?.try_for_each(|row| writer.write(row?))?;
    writer.finish().map(|_| true)
}

fn writer(path: &Path, id: TableId, compression: CompressionType) -> lsm_tree::Result<Writer> {
    if RealDisk.exists(path)? {
        RealDisk.remove_file(path)?;
    }
    let writer = Writer::new(path.to_owned(), id, 0)?.use_data_block_compression(compression);
    Ok(writer.use_partitioned_filter().use_partitioned_index())
}

/// Tries a read twice. Returns `None` if the data is unreadable, and an error only if the environment is at fault.
fn retried<T>(read: impl Fn() -> lsm_tree::Result<T>) -> lsm_tree::Result<Option<T>> {
    readable(read().or_else(|_| read()))
}

fn readable<T>(read: lsm_tree::Result<T>) -> lsm_tree::Result<Option<T>> {
    match read {
        Err(Error::Io(error)) if is_environment_error(&error) => Err(error.into()),
        read => Ok(read.ok()),
    }
}

pub(super) fn open(path: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).open(path)
}

/// Verifies the blocks from the start of a file. `has_next` gets each header and the block's end, and says whether to
/// continue after that block.
fn walk_blocks(
    path: &Path,
    mut has_next: impl FnMut(&Header, u64) -> bool,
) -> lsm_tree::Result<()> {
    let mut file = BufReader::with_capacity(BUFFER_BYTES, open(path)?);
    let (mut end, mut block) = (0, Vec::new());
    loop {
        let header = Header::decode_from(&mut file)?;
        end += Header::serialized_len() as u64 + u64::from(header.data_length);
        let has_next = has_next(&header, end);
        block.resize(header.data_length as usize, 0);
        file.read_exact(&mut block)?;
        if xxh3_128(&block) != header.checksum.into_u128() {
            return Err(Error::Unrecoverable);
        }
        if !has_next {
            return Ok(());
        }
    }
}

/// Passes the readable rows to `keep`, in order, and returns the holes.
fn read_rows(
    table: &Table,
    mut keep: impl FnMut(InternalValue) -> lsm_tree::Result<()>,
) -> lsm_tree::Result<Vec<Range<Bytes>>> {
    let keys = &table.metadata.key_range;
    let file = open(&table.path)?;
    let Some(blocks) = retried(|| data_blocks(table, &file))? else {
        return read_without_index(table, keep);
    };
    let (mut holes, mut previous) = (Vec::<Range<Bytes>>::new(), keys.min());
    for handle in &blocks {
        if let Some(rows) = retried(|| block_rows(table, &file, handle))? {
            rows.into_iter().try_for_each(&mut keep)?;
        } else {
            let adjacent = holes.pop_if(|hole| hole.end[..] > previous[..]);
            let start = adjacent.map_or_else(|| Bytes::copy_from_slice(previous), |it| it.start);
            holes.push(start..key::after(handle.end_key()));
        }
        previous = handle.end_key();
    }
    Ok(holes)
}

/// Only the index can tell where the block after a bad one starts, because a value may look like a block.
fn read_without_index(
    table: &Table,
    mut keep: impl FnMut(InternalValue) -> lsm_tree::Result<()>,
) -> lsm_tree::Result<Vec<Range<Bytes>>> {
    let metadata = &table.metadata;
    let mut last = metadata.key_range.min().clone();
    let rest = |last: &[u8]| {
        Vec::from([Bytes::copy_from_slice(last)..key::after(metadata.key_range.max())])
    };
    let count = metadata.data_block_count as usize;
    let rows = retried(|| Scanner::new(&table.path, count, metadata.data_block_compression, 0))?;
    let Some(rows) = rows else { return Ok(rest(&last)) };
    for row in rows {
        let Some(row) = readable(row)? else { return Ok(rest(&last)) };
        last = row.key.user_key.clone();
        keep(row)?;
    }
    Ok(Vec::new())
}

/// Reads the rows of one data block.
pub(super) fn block_rows(
    table: &Table,
    file: &File,
    handle: &KeyedBlockHandle,
) -> lsm_tree::Result<Vec<InternalValue>> {
    let compression = table.metadata.data_block_compression;
    let block = DataBlock::new(Block::from_file(file, *handle.as_ref(), compression)?);
    Ok(block.iter().map(|row| row.materialize(block.as_slice())).collect())
}

/// Reads the index, which has two levels if it is partitioned.
pub(super) fn data_blocks(table: &Table, file: &File) -> lsm_tree::Result<Vec<KeyedBlockHandle>> {
    let entries = |handle: BlockHandle| -> lsm_tree::Result<Vec<KeyedBlockHandle>> {
        let compression = table.metadata.index_block_compression;
        let block = IndexBlock::new(Block::from_file(file, handle, compression)?);
        Ok(block.iter().map(|entry| entry.materialize(block.as_slice())).collect())
    };
    let top = entries(table.regions.tli)?;
    if table.regions.index.is_none() {
        return Ok(top);
    }
    let partitions = top.into_iter().map(|partition| entries(partition.into_inner()));
    Ok(partitions.collect::<Result<Vec<_>, _>>()?.concat())
}
