//! Holes in the engine cost only the replicas that they overlap, and their data stays until it is not needed (E7).

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use annulus_engine::key::{self, Prefix};
use annulus_engine::{
    Batch, Damage, Engine, EngineError, EngineStats, MemoryEngine, Reader, Row, View,
};
use annulus_raft::machine::state_key;
use annulus_types::{Epoch, GroupId, NamespaceId, Revision, ShardId, Token};
use bytes::Bytes;

use crate::Shards;
use crate::shards::damage::{DamagedCopy, contain};
use crate::shards::records::head_key;
use crate::stored::ShardHead;

/// An engine that was mended.
#[derive(Debug)]
struct Mended(MemoryEngine, Range<Bytes>);

impl Engine for Mended {
    fn apply(&self, batch: Batch) -> Result<(), EngineError> {
        self.0.apply(batch)
    }
    fn get(&self, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, EngineError> {
        self.0.get(keys)
    }
    fn rows(&self, range: Range<Bytes>, limit: usize) -> Result<Vec<Row>, EngineError> {
        self.0.rows(range, limit)
    }
    fn reader(&self, ranges: &[Range<Bytes>]) -> Box<dyn Reader + '_> {
        self.0.reader(ranges)
    }
    fn view(&self, range: Range<Bytes>) -> Result<Arc<dyn View>, EngineError> {
        self.0.view(range)
    }
    fn delete_range(&self, range: Range<Bytes>) -> Result<(), EngineError> {
        self.0.delete_range(range)
    }
    fn make_durable(&self) -> Result<(), EngineError> {
        Ok(())
    }
    fn damage(&self) -> Vec<Damage> {
        vec![Damage { file: "table".into(), hole: self.1.clone(), is_mended: true }]
    }
    fn stats(&self) -> EngineStats {
        self.0.stats()
    }
}

fn row(prefix: u64) -> Bytes {
    key::data(Prefix(prefix), NamespaceId::default(), Token(0), b"k")
}

/// Prefixes 1 to 3 have data, and groups 1 to 3 have logs. `records` lists each shard's group and prefix. Returns the
/// affected groups.
fn contained(records: &[(u64, u64)], hole: Range<Bytes>) -> (Arc<Mended>, Vec<u64>) {
    let (engine, mut batch) = (Arc::new(Mended(MemoryEngine::new(), hole)), Batch::default());
    (1..=3).for_each(|prefix| batch.put(row(prefix), "value"));
    for &(group, prefix) in records {
        let (prefix, revision, epoch) = (Prefix(prefix), Revision(1), Epoch(1));
        let head = ShardHead {
            prefix,
            first: 0,
            count: 1,
            revision,
            epoch,
            time_offset_ms: 0,
            keys: 1,
            bytes: 1,
        };
        batch.put(head_key(GroupId(group), ShardId(prefix.0)), head.encode());
    }
    engine.apply(batch).unwrap();
    let logs: BTreeSet<GroupId> = (1..=3).map(GroupId).collect();
    let groups = contain(&*engine, &logs).unwrap().remove(0).1;
    (engine, groups.iter().map(|group| group.0).collect())
}

/// The prefixes that have data after a start and a sweep.
fn swept(engine: &Arc<Mended>) -> Vec<u64> {
    Shards::open(Arc::clone(engine) as _, 0).unwrap().sweep().unwrap();
    (1..=3).filter(|prefix| engine.get(&[&row(*prefix)]).unwrap()[0].is_some()).collect()
}

#[test]
fn hole_in_two_shards_costs_their_groups_whose_data_stays_until_they_have_a_state_again() {
    let (engine, groups) = contained(&[(1, 1), (2, 2), (3, 3)], row(1)..key::after(&row(2)));
    assert_eq!(groups, [1, 2]);
    let has_record = |id| engine.get(&[&head_key(GroupId(id), ShardId(id))]).unwrap()[0].is_some();
    assert_eq!([1, 2, 3].map(has_record), [false, false, true]);
    assert_eq!(swept(&engine), [1, 2, 3]);

    // A crash before the engine forgets the hole repeats all steps.
    contain(&*engine, &BTreeSet::from([GroupId(1), GroupId(2)])).unwrap();
    let copy = DamagedCopy::stored(&*engine, GroupId(1)).unwrap().unwrap();
    assert_eq!(copy.heads().unwrap()[0].prefix, Prefix(1));

    let mut batch = Batch::default();
    batch.put(state_key(GroupId(2)), "replayed");
    engine.apply(batch).unwrap();
    assert_eq!(swept(&engine), [1, 3]);
}

#[test]
fn data_whose_record_was_in_the_hole_is_not_swept() {
    let (engine, groups) = contained(&[(1, 1), (3, 3)], key::records_range(GroupId(2)));
    assert_eq!((groups, swept(&engine)), (vec![2], vec![1, 2, 3]));
}

#[test]
fn record_that_comes_back_from_a_destroyed_replica_is_deleted_without_the_data_of_its_child() {
    let (engine, groups) =
        contained(&[(1, 1), (2, 2), (3, 3), (9, 3)], key::records_range(GroupId(9)));
    assert_eq!((groups, swept(&engine)), (vec![], vec![1, 2, 3]));
    assert_eq!(engine.rows(key::records_range(GroupId(9)), 1).unwrap(), []);
    assert_eq!(DamagedCopy::stored(&*engine, GroupId(9)).unwrap(), None);
}

#[test]
fn table_without_a_hole_costs_no_replica() {
    assert_eq!(contained(&[(1, 1), (2, 2), (3, 3)], Range::default()).1, [0; 0]);
}
