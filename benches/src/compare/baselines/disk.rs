//! The `disk` baseline: random reads of 4 KiB that bypass the page cache.
//!
//! Each read in flight has a thread with its own loop. Going through the load generator would add two context switches
//! to every read, and understate the rate of a fast disk.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use annulus_harness::process::WorkDir;
use annulus_load::record::Ledger;
use annulus_load::workload::Kind;
use annulus_load::{Outcome, Plan, Workload};
use annulus_runtime::{OnEnd, Random};
use anyhow::{Context as _, Result};
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::round::{Round, Subject};

const BLOCK_BYTES: usize = 4_096;
#[cfg(target_os = "linux")]
const O_DIRECT: i32 = rustix::fs::OFlags::DIRECT.bits().cast_signed();
/// On other systems, the benchmarks compile but refuse to run.
#[cfg(not(target_os = "linux"))]
const O_DIRECT: i32 = 0;

/// Direct I/O needs an aligned buffer.
#[repr(align(4096))]
struct Block([u8; BLOCK_BYTES]);

#[derive(Clone)]
pub struct RandomReads {
    file: Arc<File>,
    blocks: u64,
}

impl RandomReads {
    /// Writes a file of at least `bytes` random bytes, and keeps it open after removing its name.
    pub async fn create(bytes: u64) -> Result<Self> {
        let dir = WorkDir::new("disk")?;
        let path = dir.path().join("blocks");
        let mut writer = File::create_new(&path)?;
        let file = File::options().read(true).custom_flags(O_DIRECT).open(&path);
        let file = file
            .context("cannot bypass the page cache; set TMPDIR to a file system with direct I/O")?;
        let random = Random::seeded(1);
        let chunk: Vec<u8> = (0..1 << 17).flat_map(|_| random.u64().to_le_bytes()).collect();
        for _ in 0..bytes.div_ceil(chunk.len() as u64) {
            writer.write_all(&chunk)?;
            // A signal can end the run here.
            tokio::task::yield_now().await;
        }
        writer.sync_all()?;
        Ok(Self { file: Arc::new(file), blocks: bytes.div_ceil(BLOCK_BYTES as u64) })
    }

    pub async fn measure(&self, round: &mut Round<'_>) -> Result<()> {
        for in_flight in round.args.in_flight.clone() {
            let plan = round.plan(Workload::Get, in_flight);
            let outcome = Outcome {
                ledger: self.run_threads(round, &plan).await?,
                seconds: Vec::new(),
                took: plan.length,
                unsent: 0,
                unsent_cause: None,
                unanswered: 0,
                spent: [].into(),
                after: [].into(),
                own_cpu_us: None,
                was_interrupted: false,
            };
            round.record(Subject::Disk, &plan, &outcome);
        }
        Ok(())
    }

    async fn run_threads(&self, round: &Round<'_>, plan: &Plan) -> Result<Ledger> {
        let delay = round.args.read_delay.unwrap_or_default();
        let length = plan.length;
        let start = Arc::new(OnceLock::new());
        let (sender, mut results) = mpsc::channel(plan.in_flight);
        for _ in 0..plan.in_flight {
            let (reads, start, sender) = (self.clone(), Arc::clone(&start), sender.clone());
            let random = Random::seeded(round.env.random.u64());
            let spawned = round.env.tasks.spawn_thread("bench disk", OnEnd::Ignore, move || {
                // Sending fails only if the run was cancelled.
                let _ = sender.blocking_send(reads.read(&random, delay, *start.wait(), length));
            });
            spawned.context("cannot start a thread for each read; lower --in-flight")?;
        }
        drop(sender);
        start.get_or_init(|| Instant::now() + plan.warm_up);
        let mut ledger = Ledger::default();
        while let Some(latencies_us) = results.recv().await {
            for latency_us in latencies_us? {
                ledger.done(Kind::Read, latency_us.into());
            }
        }
        Ok(ledger)
    }

    /// Returns the latencies of the reads that end within `length` after `start`, in microseconds.
    fn read(
        &self,
        random: &Random,
        delay: Duration,
        start: Instant,
        length: Duration,
    ) -> io::Result<Vec<u32>> {
        let mut block = Block([0; BLOCK_BYTES]);
        let mut latencies_us = Vec::new();
        loop {
            let began = Instant::now();
            std::thread::sleep(delay);
            self.file
                .read_exact_at(&mut block.0, random.below(self.blocks) * BLOCK_BYTES as u64)?;
            let ended = Instant::now();
            if ended >= start + length {
                return Ok(latencies_us);
            }
            if ended >= start {
                latencies_us.push((ended - began).as_micros() as u32);
            }
        }
    }
}
