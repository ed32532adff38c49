//! Tests of the bounds and the lifetime of a node's snapshots.

use annulus_engine::key::Prefix;
use annulus_engine::{Batch, Engine, FjallEngine, FjallOptions, MemoryEngine};
use annulus_types::{Epoch, Revision, ShardId};
use bytes::Bytes;

use super::*;
use crate::stored::ShardHead;

const NODE: NodeId = NodeId(2);
const ALICE: Option<Owner> = Some(Owner([1; 16]));
const BOB: Option<Owner> = Some(Owner([2; 16]));

fn claim(number: usize, owner: Option<Owner>) -> Claim {
    Claim { id: (number as u128).to_be_bytes(), owner, ttl_ms: 1_000 }
}

fn write(engine: &dyn Engine, bytes: usize) {
    let mut batch = Batch::default();
    batch.put("key", vec![1; bytes]);
    engine.apply(batch).unwrap();
}

/// Opens the claims that fit on a new cut, and returns their number.
fn open(snapshots: &Snapshots, engine: &dyn Engine, claims: &[Claim]) -> usize {
    let view = engine.view(Bytes::from("a")..Bytes::from("z")).unwrap();
    let mut retained = Retained::default();
    view.add_retained(&mut retained);
    let refused = snapshots.refused(claims, &retained, 0);
    let claims: Vec<Claim> =
        claims.iter().filter(|it| !refused.contains(&it.id)).copied().collect();
    let Some(first) = claims.first() else { return 0 };
    let head = ShardHead {
        prefix: Prefix(1),
        first: 0,
        count: 1,
        revision: Revision(1),
        epoch: Epoch(1),
        time_offset_ms: 0,
        keys: 1,
        bytes: 1,
    };
    let shard = CutShard { id: ShardId(1), head, time_ms: 0, replica: ReplicaId(1), term: 1, view };
    let attempt = u128::from_be_bytes(first.id) as u64;
    let cut =
        Cut { attempt, as_of: BootTime(attempt), shards: vec![shard], distrusted: Replicas::new() };
    snapshots.keep(cut, &claims).unwrap();
    claims.len()
}

fn failure(snapshots: &Snapshots, claim: Claim) -> Option<Error> {
    snapshots.find(claim.id, claim.owner, NODE).err()
}

#[tokio::test(start_paused = true)]
async fn snapshot_is_read_and_closed_only_by_its_owner_until_it_expires() {
    let (snapshots, engine) = (Snapshots::new(4, 1 << 20), MemoryEngine::new());
    let (first, second) = (claim(1, ALICE), claim(2, ALICE));
    assert_eq!(open(&snapshots, &engine, &[first, second]), 2);
    let forbidden = Error::refused(ErrorKind::Forbidden);
    assert_eq!(failure(&snapshots, claim(1, BOB)), Some(forbidden.clone()));
    assert_eq!(snapshots.close(&[claim(1, BOB)]), Err(forbidden));
    let cut = snapshots.find(first.id, ALICE, NODE).unwrap();
    assert!(cut.shard(Token(0)).is_some() && cut.shard(Token(u32::MAX)).is_none());

    snapshots.close(&[first]).unwrap();
    assert!(failure(&snapshots, first).unwrap().kind.is_snapshot_ended());
    assert_eq!(failure(&snapshots, second), None, "the other snapshot of the cut stays open");
    sleep(Duration::from_secs(1)).await;
    assert!(failure(&snapshots, second).unwrap().kind.is_snapshot_ended());
}

#[tokio::test(start_paused = true)]
async fn one_user_gets_half_of_the_cuts_and_tokens() {
    let (snapshots, engine) = (Snapshots::new(4, 1 << 20), MemoryEngine::new());
    let opened = |number, owner| open(&snapshots, &engine, &[claim(number, owner)]) == 1;
    assert!(opened(1, ALICE) && opened(2, ALICE));
    assert!(!opened(3, ALICE), "Alice has half of the cuts");
    assert!(opened(4, BOB) && opened(5, None));
    assert!(!opened(6, None), "the node has all of its cuts");
    snapshots.close(&[claim(5, None)]).unwrap();
    let many: Vec<Claim> = (10..10 + MAX_SNAPSHOTS).map(|number| claim(number, BOB)).collect();
    assert_eq!(open(&snapshots, &engine, &many), MAX_SNAPSHOTS / 2 - 1);
}

#[tokio::test(start_paused = true)]
async fn first_cut_always_fits_and_is_not_ended_for_another() {
    let (snapshots, engine) = (Snapshots::new(4, 1_000), MemoryEngine::new());
    write(&engine, 2_000);
    assert_eq!(open(&snapshots, &engine, &[claim(1, ALICE)]), 1);
    assert_eq!(open(&snapshots, &engine, &[claim(2, BOB)]), 0);
    assert_eq!(failure(&snapshots, claim(1, ALICE)), None);
}

#[tokio::test(start_paused = true)]
async fn oldest_cuts_end_when_their_replaced_tables_exceed_the_spare_space() {
    let dir = tempfile::tempdir().unwrap();
    let engine = FjallEngine::open(dir.path(), FjallOptions::default()).unwrap();
    let snapshots = Snapshots::new(4, u64::MAX);
    for number in [1, 2] {
        write(&engine, 100);
        engine.reclaim_space().unwrap();
        assert_eq!(open(&snapshots, &engine, &[claim(number, None)]), 1);
    }
    let kept_bytes = snapshots.stats().disk_bytes;
    assert!(kept_bytes > 0, "the first cut keeps a replaced table");
    let all_bytes = retained_by(&snapshots.cuts(), Retained::default()).possible_disk_bytes();
    let room = |spare_bytes| DiskRoom { spare_bytes, reserve_bytes: 1 << 30 };
    snapshots.limit_disk(room(all_bytes));
    snapshots.limit_disk(DiskRoom { spare_bytes: 10, reserve_bytes: 10 });
    assert_eq!(snapshots.stats().cuts, 2);

    snapshots.limit_disk(room(all_bytes - 1));
    let error = failure(&snapshots, claim(1, None)).unwrap();
    assert!(error.to_string().contains("node 2 was short of disk space"), "{error}");
    assert_eq!(failure(&snapshots, claim(2, None)), None);
    assert_eq!((snapshots.stats().disk_bytes, snapshots.stats().early_ends), (0, 1));

    snapshots.limit_disk(room(9));
    assert_eq!(snapshots.stats().cuts, 0, "a compaction could replace the table of the second cut");
}
