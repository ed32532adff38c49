//! The options of fjall's tables: filters, indexes and the shape of the levels.
//!
//! fjall's block cache has four shards per CPU and rejects a block that nearly fills a shard. On a machine with many
//! cores, the whole filter or index of a large table would be reread for every lookup. Tables below level 0 therefore
//! split both into partitions of 4 KiB, which are cached (`partitions`). Unpartitioned filters and indexes are pinned.
//! Only level 0 has those, and tables that were written with fjall's default options until a compaction replaces them.
//!
//! fjall stores the options when it creates a keyspace and cannot change them, so [`update_stored`] edits its metadata
//! tree before the database opens. The edit is one atomic flush. Every table describes its own format, so tables of
//! both kinds can be mixed, and earlier releases can still open the directory.

use std::path::Path;
use std::sync::Arc;

use ::fjall::KeyspaceCreateOptions;
use ::fjall::compaction::Leveled;
use ::fjall::config::{
    BloomConstructionPolicy, FilterPolicy, FilterPolicyEntry, PartitioningPolicy, PinningPolicy,
};
use annulus_runtime::{Disk as _, RealDisk};
use lsm_tree::{AbstractTree as _, Config, Guard as _, SeqNo, SequenceNumberCounter};

/// Level 0 is compacted once it has this many tables. Existing directories keep their value.
const LEVEL_0_TABLES: u8 = 8;
/// Whether each level is partitioned or pinned. The last entry also applies to all deeper levels.
const PARTITIONED: [bool; 2] = [false, true];
const PINNED: [bool; 1] = [true];
const LEVEL_0_FALSE_POSITIVES: f32 = 0.0001;
/// Gives 0.05 % false positives per level, so that a log entry of new keys rarely needs a read from a table.
const FILTER_BITS_PER_KEY: f32 = 16.0;

/// fjall's metadata tree. The key of an option is `c`, the keyspace's id (u64) and the option's name.
const METADATA_TREE: &str = "keyspaces/0";
const OPTION_PREFIX: &str = "c";
const OPTION_NAME_OFFSET: usize = 9;

/// The options of a new keyspace, whose level 1 holds four times `table_bytes`.
pub(super) fn create_options(memtable_bytes: u64, table_bytes: u64) -> KeyspaceCreateOptions {
    // Level 1 holds as many tables as level 0. Its size bounds a compaction, and with it the node's disk reserve.
    let strategy = Leveled::default()
        .with_l0_threshold(LEVEL_0_TABLES)
        .with_table_target_size(4 * table_bytes / u64::from(LEVEL_0_TABLES));
    let filters = [
        BloomConstructionPolicy::FalsePositiveRate(LEVEL_0_FALSE_POSITIVES),
        BloomConstructionPolicy::BitsPerKey(FILTER_BITS_PER_KEY),
    ];
    KeyspaceCreateOptions::default()
        .max_memtable_size(memtable_bytes)
        .compaction_strategy(Arc::new(strategy))
        .filter_policy(FilterPolicy::new(filters.map(FilterPolicyEntry::Bloom)))
        .filter_block_partitioning_policy(PartitioningPolicy::new(PARTITIONED))
        .index_block_partitioning_policy(PartitioningPolicy::new(PARTITIONED))
        .filter_block_pinning_policy(PinningPolicy::new(PINNED))
        .index_block_pinning_policy(PinningPolicy::new(PINNED))
}

/// Gives an existing database the memtable size, filters and indexes of a new one. The caller holds its lock.
pub(super) fn update_stored(dir: &Path, memtable_bytes: u64) -> lsm_tree::Result<()> {
    let path = dir.join(METADATA_TREE);
    if !RealDisk.exists(&path.join("current"))? {
        return Ok(());
    }
    let seqno = SequenceNumberCounter::default();
    let tree = Config::new(path, seqno.clone(), SequenceNumberCounter::default()).open()?;
    seqno.set(tree.get_highest_seqno().map_or(0, |highest| highest + 1));
    let mut outdated = Vec::new();
    for row in tree.prefix(OPTION_PREFIX, SeqNo::MAX, None) {
        let (key, stored) = row.into_inner()?;
        let wanted =
            key.get(OPTION_NAME_OFFSET..).and_then(|name| encoded_option(name, memtable_bytes));
        outdated.extend(wanted.filter(|wanted| wanted[..] != stored[..]).map(|value| (key, value)));
    }
    if outdated.is_empty() {
        return Ok(());
    }
    for (key, value) in outdated {
        tree.insert(key, value, seqno.next());
    }
    tree.flush_active_memtable(0)?;
    // fjall does not compact this tree, and lsm-tree cannot record more than 255 runs in a level.
    tree.major_compact(u64::MAX, SeqNo::MAX)
}

/// An option in fjall's encoding. That of a filter or index has the number of levels, then an entry for each.
fn encoded_option(name: &[u8], memtable_bytes: u64) -> Option<Vec<u8>> {
    const BLOOM_BY_BITS: [u8; 2] = [1, 0];
    const BLOOM_BY_RATE: [u8; 2] = [1, 1];
    let flags = |levels: &[bool]| {
        [levels.len() as u8].into_iter().chain(levels.iter().copied().map(u8::from)).collect()
    };
    match name {
        b"max_memtable_size" => Some(memtable_bytes.to_le_bytes().to_vec()),
        b"filter_block_partitioning_policy" | b"index_block_partitioning_policy" => {
            Some(flags(&PARTITIONED))
        }
        b"filter_block_pinning_policy" | b"index_block_pinning_policy" => Some(flags(&PINNED)),
        b"filter_policy" => {
            let (rate, bits) =
                (LEVEL_0_FALSE_POSITIVES.to_le_bytes(), FILTER_BITS_PER_KEY.to_le_bytes());
            Some([&[2][..], &BLOOM_BY_RATE, &rate, &BLOOM_BY_BITS, &bits].concat())
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use ::fjall::Database;

    use super::*;
    use crate::fjall::throttle::Throttle;
    use crate::fjall::{FjallOptions, KEYSPACE, open_database};

    #[test]
    fn directory_with_default_options_gets_the_filters_and_indexes_of_a_new_one() {
        let dir = tempfile::tempdir().unwrap();
        {
            let database = Database::builder(dir.path()).open().unwrap();
            let keyspace = database.keyspace(KEYSPACE, KeyspaceCreateOptions::default).unwrap();
            keyspace.insert("key", "value").unwrap();
            keyspace.rotate_memtable_and_wait().unwrap();
        }
        let policies = |options: &KeyspaceCreateOptions| {
            let flags = [
                &options.filter_block_partitioning_policy,
                &options.index_block_partitioning_policy,
                &options.filter_block_pinning_policy,
                &options.index_block_pinning_policy,
            ];
            (options.filter_policy.clone(), flags.map(Clone::clone))
        };
        let mut tables = Vec::new();
        for memtable_bytes in [4 << 20, 4 << 20, 8 << 20] {
            let options = FjallOptions { memtable_bytes, ..FjallOptions::default() };
            let (_database, keyspace, _) =
                open_database(dir.path(), options, &Throttle::new(1)).unwrap();
            assert_eq!(policies(&keyspace.config), policies(&create_options(1 << 20, 1 << 20)));
            assert_eq!(keyspace.get("key").unwrap().as_deref(), Some(&b"value"[..]));
            tables.extend(RealDisk.list(&dir.path().join(METADATA_TREE).join("tables")).unwrap());
        }
        assert_eq!(tables.len(), 3, "one table holds all options: {tables:?}");
        assert!(tables[0] == tables[1] && tables[1] != tables[2], "only changes are written");
    }
}
