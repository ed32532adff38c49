//! The memory that an open view costs under writes. The test has its own process because it measures resident memory.
//!
//! `ANNULUS_TEST_VIEW_MIB` sets how much is written while the view is open.

use std::process::{self, Command};

use annulus_engine::{Batch, Engine as _, FjallEngine, FjallOptions};
use bytes::Bytes;

fn resident_mib() -> u64 {
    let ps = Command::new("ps").args(["-o", "rss=", "-p", &process::id().to_string()]).output();
    let kib = String::from_utf8(ps.expect("ps runs").stdout).expect("text");
    kib.trim().parse::<u64>().expect("parse number") / 1024
}

#[test]
fn open_view_adds_less_than_128_mib_of_memory_under_writes() {
    let written_mib =
        std::env::var("ANNULUS_TEST_VIEW_MIB").map_or(256, |mib| mib.parse().unwrap());
    let dir = tempfile::tempdir().unwrap();
    let engine = FjallEngine::open(dir.path(), FjallOptions::default()).unwrap();
    let peak_while_writing = |mib: u32, byte: u8| {
        let mut peak_mib = 0;
        for _ in 0..mib / 4 {
            // fjall does not compress values below 4 KiB in its journal, which keeps a debug build fast.
            let (mut batch, value) = (Batch::default(), Bytes::from(vec![byte; 4_000]));
            (0..1_050).for_each(|key| batch.put(format!("key/{key}"), value.clone()));
            engine.apply(batch).unwrap();
            engine.wait_for_backlog(0);
            peak_mib = peak_mib.max(resident_mib());
        }
        peak_mib
    };
    let before_mib = peak_while_writing(64, 1);
    let all = Bytes::from("a")..Bytes::from("z");
    let view = engine.view(all.clone()).unwrap();
    let added_mib = peak_while_writing(written_mib, 2).saturating_sub(before_mib);
    println!("wrote {written_mib} MiB with a view open; memory: {before_mib} + {added_mib} MiB");
    assert!(added_mib < 128, "memory grew by {added_mib} MiB");
    let rows = view.rows(all, usize::MAX).unwrap();
    assert_eq!(rows.iter().filter(|(_, value)| value[0] == 1).count(), 1_050);
}
