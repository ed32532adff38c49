//! Consistent reads under concurrency (R3): each batch sets all keys to one value, and no read may mix two batches.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use annulus_engine::Batch;
use bytes::Bytes;

use crate::fixture::{Fixture, Variant, bytes, everything, paged};

const ROUNDS: u32 = 300;
const KEYS: usize = 20;

/// The value that batch number `round` writes. It is long enough to fill a tiny memtable every few batches.
fn value(round: u32) -> Bytes {
    let mut value = round.to_be_bytes().to_vec();
    value.resize(512, 7);
    value.into()
}

/// Asserts that one batch wrote all the values, and returns its number.
fn round_of(values: &[Bytes]) -> u32 {
    assert_eq!(values.len(), KEYS);
    let rounds: Vec<u32> = values
        .iter()
        .map(|value| {
            let head: [u8; 4] = value[..4].try_into().expect("four bytes");
            u32::from_be_bytes(head)
        })
        .collect();
    assert!(rounds.iter().all(|round| *round == rounds[0]), "one read mixes batches {rounds:?}");
    rounds[0]
}

pub fn reads_never_mix_batches(variant: Variant) {
    let fixture = Fixture::new(variant);
    let engine = &*fixture.engine;
    let keys: Vec<Bytes> = (0..KEYS).map(|n| bytes(&format!("key/{n:02}"))).collect();
    let requested: Vec<&[u8]> = keys.iter().map(|key| &key[..]).collect();
    let write = |round: u32| {
        let mut batch = Batch::default();
        for key in &keys {
            batch.put(key.clone(), value(round));
        }
        engine.apply(batch).expect("apply");
    };
    write(0);

    let is_stopped = AtomicBool::new(false);
    thread::scope(|scope| {
        let writer = scope.spawn(|| (1..=ROUNDS).for_each(&write));
        // This thread only calls `get`, so that each read sees the rows that the previous one cached.
        scope.spawn(|| {
            let mut seen = 0;
            while seen < ROUNDS && !is_stopped.load(Ordering::Relaxed) {
                let values = engine.get(&requested).expect("get");
                let got = round_of(&values.into_iter().flatten().collect::<Vec<_>>());
                assert!(got >= seen, "read batch {got} after batch {seen}");
                seen = got;
            }
        });
        let mut seen = 0;
        loop {
            // Checked before the reads: if the writer has finished, they must see the last round.
            let finished = writer.is_finished();

            let values = engine.get(&requested).expect("get");
            let values: Vec<Bytes> = values.into_iter().flatten().collect();
            let mut got = round_of(&values);
            assert!(got >= seen, "read batch {got} after batch {seen}");

            if let Some(values) = engine.get_cached(&[], &requested, usize::MAX).expect("get") {
                let values: Vec<Bytes> = values.into_iter().flatten().collect();
                let cached = round_of(&values);
                assert!(cached >= got, "read batch {cached} after batch {got}");
                got = cached;
            }

            let known = engine.peek(&requested).expect("peek");
            if let Some(values) = known.into_iter().collect::<Option<Vec<_>>>() {
                let values: Vec<Bytes> = values.into_iter().flatten().collect();
                let peeked = round_of(&values);
                assert!(peeked >= got, "read batch {peeked} after batch {got}");
                got = peeked;
            }

            let rows = engine.rows(everything(), usize::MAX).expect("rows");
            let values: Vec<Bytes> = rows.into_iter().map(|(_, value)| value).collect();
            let listed = round_of(&values);
            assert!(listed >= got, "read batch {listed} after batch {got}");

            let view = engine.view(everything()).expect("view");
            let read = |range, limit| view.rows(range, limit).expect("rows");
            let pages = paged(everything(), 6, read);
            let values: Vec<Bytes> = pages.into_iter().map(|(_, value)| value).collect();
            let viewed = round_of(&values);
            assert!(viewed >= listed, "read batch {viewed} after batch {listed}");
            for key in &keys {
                let value = view.get(key).expect("get").expect("key exists");
                assert_eq!(value, values[0], "a snapshot view must not change");
            }

            seen = viewed;
            if finished {
                break;
            }
        }
        is_stopped.store(true, Ordering::Relaxed);
        assert_eq!(seen, ROUNDS);
    });
}
