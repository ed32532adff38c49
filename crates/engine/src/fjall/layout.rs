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
//!
//! The engine runs its own merges (`compactor`), so fjall gets a *parked* strategy that only ever moves tables. Earlier
//! releases would stall with it, so the ordinary one is stored again as soon as the database is open.

use std::path::Path;
use std::sync::Arc;

use ::fjall::compaction::Leveled;
use ::fjall::config::{
    BloomConstructionPolicy, CompressionPolicy, FilterPolicy, FilterPolicyEntry,
    PartitioningPolicy, PinningPolicy,
};
use ::fjall::{CompressionType, Keyspace, KeyspaceCreateOptions};
use annulus_runtime::{Disk as _, RealDisk};
use lsm_tree::compaction::CompactionStrategy as _;
use lsm_tree::{AbstractTree as _, Config, Guard as _, SeqNo, SequenceNumberCounter};

use super::{FjallOptions, damage};

/// Level 0 is merged once it has this many tables, and the next level holds as many.
pub(super) const THRESHOLD: u8 = 8;
/// Only level 0 is uncompressed, so that no merge writes more than it reads.
const COMPRESSION: [CompressionType; 2] = [CompressionType::None, CompressionType::Lz4];
/// Whether each level is partitioned or pinned. The last entry also applies to all deeper levels.
const PARTITIONED: [bool; 2] = [false, true];
const PINNED: [bool; 1] = [true];
const LEVEL_0_FALSE_POSITIVES: f32 = 0.0001;
pub(super) const LEVEL_0_FILTER: BloomConstructionPolicy =
    BloomConstructionPolicy::FalsePositiveRate(LEVEL_0_FALSE_POSITIVES);
/// Gives 0.05 % false positives per level, so that a log entry of new keys rarely needs a read from a table.
const FILTER_BITS_PER_KEY: f32 = 16.0;

/// fjall's metadata tree. The key of an option is `c`, the keyspace's id (u64) and the option's name.
const METADATA_TREE: &str = "keyspaces/0";
const OPTION_PREFIX: &str = "c";
const OPTION_NAME_OFFSET: usize = 9;

fn parked() -> Leveled {
    Leveled::default().with_l0_threshold(u8::MAX).with_table_target_size(1 << 50)
}

pub(super) fn is_parked(keyspace: &Keyspace) -> bool {
    keyspace.config.compaction_strategy.get_config() == parked().get_config()
}

pub(super) fn create_options(memtable_bytes: u64) -> KeyspaceCreateOptions {
    let filters = [LEVEL_0_FILTER, BloomConstructionPolicy::BitsPerKey(FILTER_BITS_PER_KEY)];
    KeyspaceCreateOptions::default()
        .max_memtable_size(memtable_bytes)
        .compaction_strategy(Arc::new(parked()))
        .data_block_compression_policy(CompressionPolicy::new(COMPRESSION))
        .filter_policy(FilterPolicy::new(filters.map(FilterPolicyEntry::Bloom)))
        .filter_block_partitioning_policy(PartitioningPolicy::new(PARTITIONED))
        .index_block_partitioning_policy(PartitioningPolicy::new(PARTITIONED))
        .filter_block_pinning_policy(PinningPolicy::new(PINNED))
        .index_block_pinning_policy(PinningPolicy::new(PINNED))
}

/// Gives an existing database the options of a new one. The caller holds its lock.
pub(super) fn park_stored(dir: &Path, options: FjallOptions) -> lsm_tree::Result<()> {
    let park = || update_stored(dir, options.memtable_bytes, &parked());
    match park() {
        // An earlier release may have filled the disk with a merge, and fjall would start it again.
        Err(lsm_tree::Error::Io(error)) if error.kind() == std::io::ErrorKind::StorageFull => {
            drop(damage::open_tree(dir)?);
            park()
        }
        parked => parked,
    }
}

/// Stores the strategy of earlier releases. An open database neither reads nor writes its options again.
pub(super) fn restore_stored(dir: &Path, options: FjallOptions) -> lsm_tree::Result<()> {
    let strategy = Leveled::default()
        .with_l0_threshold(THRESHOLD)
        .with_table_target_size(options.table_bytes());
    update_stored(dir, options.memtable_bytes, &strategy)
}

fn update_stored(dir: &Path, memtable_bytes: u64, strategy: &Leveled) -> lsm_tree::Result<()> {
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
        let wanted = key
            .get(OPTION_NAME_OFFSET..)
            .and_then(|name| encoded_option(name, memtable_bytes, strategy));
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
fn encoded_option(name: &[u8], memtable_bytes: u64, strategy: &Leveled) -> Option<Vec<u8>> {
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
        b"data_block_compression_policy" => {
            Some(flags(&COMPRESSION.map(|kind| kind == CompressionType::Lz4)))
        }
        b"filter_policy" => {
            let (rate, bits) =
                (LEVEL_0_FALSE_POSITIVES.to_le_bytes(), FILTER_BITS_PER_KEY.to_le_bytes());
            Some([&[2][..], &BLOOM_BY_RATE, &rate, &BLOOM_BY_BITS, &bits].concat())
        }
        _ => {
            let (_, value) = strategy.get_config().into_iter().find(|(key, _)| key[..] == *name)?;
            Some(value.to_vec())
        }
    }
}

#[cfg(test)]
mod tests {
    use ::fjall::Database;

    use super::*;
    use crate::fjall::throttle::Throttle;
    use crate::fjall::{FjallEngine, KEYSPACE, open_database};

    #[test]
    fn earlier_releases_never_find_the_parked_strategy() {
        let dir = tempfile::tempdir().unwrap();
        for _ in 0..2 {
            let engine = FjallEngine::open(dir.path(), FjallOptions::default()).unwrap();
            assert!(is_parked(&engine.shared.keyspace));
            drop(engine);
            let database = Database::builder(dir.path()).open().unwrap();
            let keyspace = database.keyspace(KEYSPACE, KeyspaceCreateOptions::default).unwrap();
            let released = Leveled::default().with_l0_threshold(8).with_table_target_size(32 << 20);
            assert_eq!(keyspace.config.compaction_strategy.get_config(), released.get_config());
        }
    }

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
            (
                options.filter_policy.clone(),
                options.data_block_compression_policy.clone(),
                flags.map(Clone::clone),
            )
        };
        let mut tables = Vec::new();
        for memtable_bytes in [4 << 20, 4 << 20, 8 << 20] {
            let options = FjallOptions { memtable_bytes, ..FjallOptions::default() };
            let (_database, keyspace, _) =
                open_database(dir.path(), options, &Throttle::default()).unwrap();
            assert_eq!(policies(&keyspace.config), policies(&create_options(1 << 20)));
            assert!(is_parked(&keyspace));
            assert_eq!(keyspace.get("key").unwrap().as_deref(), Some(&b"value"[..]));
            tables.extend(RealDisk.list(&dir.path().join(METADATA_TREE).join("tables")).unwrap());
        }
        assert_eq!(tables.len(), 3, "one table holds all options: {tables:?}");
        assert!(tables[0] == tables[1] && tables[1] != tables[2], "only changes are written");
    }
}
