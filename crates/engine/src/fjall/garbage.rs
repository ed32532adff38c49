//! Estimates how many bytes of the tables belong to deleted keys.
//!
//! Counting tombstones is not enough, because one tombstone may hide ten bytes or a megabyte. The estimate samples
//! evenly spaced offsets in the table files, and checks whether the last key of the block at each offset still exists.
//! It keeps no state, so it also finds garbage from before a restart.

use std::fs::OpenOptions;

use lsm_tree::table::block::decoder::ParsedItem as _;
use lsm_tree::table::{Block, BlockHandle, IndexBlock, KeyedBlockHandle};
use lsm_tree::{AbstractTree as _, AnyTree, Result, SeqNo, Table};

const SAMPLES: u64 = 128;

/// The approximate size of deleted rows and their tombstones.
pub(super) fn deleted_bytes(tree: &AnyTree) -> Result<u64> {
    let version = tree.current_version();
    let total: u64 = version.iter_tables().map(|table| table.metadata.file_size).sum();
    let step = (total / SAMPLES).max(1);
    let (mut offset, mut deleted) = (step / 2, 0);
    for table in version.iter_tables() {
        let size = table.metadata.file_size;
        let blocks = if offset < size { data_blocks(table)? } else { Vec::new() };
        while offset < size {
            if let Some(block) = blocks.iter().rfind(|block| *block.offset() <= offset)
                && !tree.contains_key(block.end_key(), SeqNo::MAX)?
            {
                deleted += step;
            }
            offset += step;
        }
        offset -= size;
    }
    Ok(deleted)
}

/// Reads a table's index, bypassing the block cache.
fn data_blocks(table: &Table) -> Result<Vec<KeyedBlockHandle>> {
    let file = OpenOptions::new().read(true).open(&*table.path)?;
    let read = |handle: BlockHandle| -> Result<Vec<KeyedBlockHandle>> {
        let block = Block::from_file(&file, handle, table.metadata.index_block_compression)?;
        let index = IndexBlock::new(block);
        Ok(index.iter().map(|item| item.materialize(index.as_slice())).collect())
    };
    let top = read(table.regions.tli)?;
    if table.regions.index.is_none() {
        return Ok(top);
    }
    let mut blocks = Vec::new();
    for partition in top {
        blocks.extend(read(partition.into_inner())?);
    }
    Ok(blocks)
}
