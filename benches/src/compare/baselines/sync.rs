//! The `sync` baseline, which appends to a file as a node's log does. One thread takes all queued appends, writes them
//! in whole blocks to a pre-filled file, syncs, and replies.

use std::io;
use std::path::Path;

use annulus_client::MayHaveApplied;
use annulus_load::{Failure, Found, Target};
use annulus_runtime::{DiskFile, Env, OnEnd, Open};
use anyhow::{Context as _, Result};
use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};

/// The default size of a log segment.
const FILE_BYTES: usize = 16 << 20;
const BLOCK_BYTES: usize = 4_096;
/// The queue has room for every operation in flight, so that senders never wait.
const MAX_QUEUED: usize = annulus_load::drive::MAX_IN_FLIGHT;

struct Append {
    key: Bytes,
    value: Bytes,
    done: oneshot::Sender<Result<(), String>>,
}

/// A handle to the log. The writer thread exits when the last clone is dropped.
#[derive(Clone)]
pub struct Log(mpsc::Sender<Append>);

impl Log {
    pub fn start(env: &Env, dir: &Path) -> Result<Self> {
        let file =
            env.disk.open(&dir.join("log"), Open::CreateNew).context("cannot create the log")?;
        file.write_all_at(&vec![0; FILE_BYTES], 0).context("cannot pre-fill the log file")?;
        file.sync_data().context("cannot sync the log file")?;
        let (queue, appends) = mpsc::channel(MAX_QUEUED);
        env.tasks.spawn_thread("bench log", OnEnd::Ignore, move || run(&*file, appends))?;
        Ok(Self(queue))
    }
}

fn run(file: &dyn DiskFile, mut appends: mpsc::Receiver<Append>) {
    let (mut batch, mut block, mut offset) = (Vec::new(), Vec::new(), 0);
    while appends.blocking_recv_many(&mut batch, MAX_QUEUED) > 0 {
        block.clear();
        for append in &batch {
            block.extend_from_slice(&append.key);
            block.extend_from_slice(&append.value);
        }
        block.resize(block.len().next_multiple_of(BLOCK_BYTES), 0);
        // Wrap around, like a log that recycles a pre-filled segment.
        if offset + block.len() > FILE_BYTES {
            offset = 0;
        }
        let written = append(file, &block, offset);
        offset += block.len();
        for append in batch.drain(..) {
            // Sending fails only if the waiting worker was cancelled.
            let _ = append.done.send(written.as_ref().map_err(ToString::to_string).copied());
        }
    }
}

fn append(file: &dyn DiskFile, block: &[u8], offset: usize) -> io::Result<()> {
    file.write_all_at(block, offset as u64)?;
    file.sync_data()
}

impl Target for Log {
    const KEEPS_VALUES: bool = false;

    async fn read(&self, _: Bytes) -> Result<Found, Failure> {
        let text = "the sync baseline does not support reads".to_owned();
        Err(Failure { kind: "Unsupported", may_have_applied: MayHaveApplied::No, text })
    }

    async fn write(&self, key: Bytes, value: Bytes) -> Result<Option<u64>, Failure> {
        let (done, written) = oneshot::channel();
        let sent = self.0.send(Append { key, value, done }).await;
        let answer = match sent {
            Ok(()) => written.await.unwrap_or_else(|_| Err("the log thread has exited".to_owned())),
            Err(_) => Err("the log thread has exited".to_owned()),
        };
        let failed =
            |text| Failure { kind: "Disk", may_have_applied: MayHaveApplied::Unknown, text };
        answer.map(|()| None).map_err(failed)
    }
}
