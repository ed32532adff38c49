//! The audit log: one JSON object per administrative action or refusal.
//!
//! Recording never blocks. Refusals above [`MAX_REFUSALS_PER_SECOND`] are only counted, and summarised a second later,
//! so that a flood can neither fill the disk nor displace the records of changes.
//!
//! Failure: records go to the node's log if there is no audit file, if its queue is full, or if writing it fails.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use annulus_runtime::{Clock, Disk, Env, Open};
use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::{Notify, mpsc};

pub(crate) const MAX_REFUSALS_PER_SECOND: u32 = 50;
/// The number of users that a summary lists.
const MAX_SUMMARY_USERS: usize = 32;
const MAX_TEXT_BYTES: usize = 1_024;
/// The number of records that may wait for the file.
pub(crate) const QUEUE_RECORDS: usize = 1_024;

#[derive(Serialize)]
pub(crate) struct Record<'a> {
    /// Empty if the caller is not known.
    pub(crate) user: &'a str,
    pub(crate) method: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) token: Option<&'a str>,
    pub(crate) remote: Option<SocketAddr>,
    pub(crate) call: &'a str,
    /// `ok`, or the kind of error.
    pub(crate) result: &'static str,
    pub(crate) detail: &'a str,
}

/// The refusals that were not recorded individually.
#[derive(Default, Serialize)]
struct Summary {
    count: u64,
    users: BTreeMap<String, u64>,
}

#[derive(Default)]
struct Refusals {
    second: u64,
    recorded: u32,
    skipped: Summary,
}

pub(crate) struct Audit {
    clock: Clock,
    file: Option<mpsc::Sender<String>>,
    refusals: Mutex<Refusals>,
    has_skipped: Notify,
}

impl Audit {
    pub(crate) fn new(clock: Clock, file: Option<mpsc::Sender<String>>) -> Self {
        Self { clock, file, refusals: Mutex::default(), has_skipped: Notify::new() }
    }

    /// Whether to record a refusal of `user`. If not, it is counted for the next summary.
    pub(crate) fn admits_refusal(&self, user: &str) -> bool {
        let second = self.clock.monotonic_us() / 1_000_000;
        let mut refusals = self.refusals.lock();
        if refusals.second < second {
            (refusals.second, refusals.recorded) = (second, 0);
        }
        if refusals.recorded < MAX_REFUSALS_PER_SECOND {
            refusals.recorded += 1;
            return true;
        }
        let Summary { count, users } = &mut refusals.skipped;
        *count += 1;
        if *count == 1 {
            self.has_skipped.notify_one();
        }
        if let Some(count) = users.get_mut(user) {
            *count += 1;
        } else if users.len() < MAX_SUMMARY_USERS {
            users.insert(user.to_owned(), 1);
        }
        false
    }

    pub(crate) fn record(&self, event: &'static str, record: Record<'_>) {
        let (call, detail) = (shorten(record.call), shorten(record.detail));
        self.write(event, Record { call, detail, ..record });
    }

    fn write(&self, event: &'static str, fields: impl Serialize) {
        #[derive(Serialize)]
        struct Line<T> {
            time: String,
            event: &'static str,
            #[serde(flatten)]
            fields: T,
        }
        let now = UNIX_EPOCH + Duration::from_millis(self.clock.wall_ms());
        let time = humantime::format_rfc3339_millis(now).to_string();
        let Ok(line) = serde_json::to_string(&Line { time, event, fields }) else { return };
        match self.file.as_ref().and_then(|file| file.try_reserve().ok()) {
            Some(slot) => slot.send(line),
            None => log(&line),
        }
    }

    /// Writes a summary one second after the first skipped refusal. Never returns.
    pub(crate) async fn summarise(&self) {
        loop {
            self.has_skipped.notified().await;
            tokio::time::sleep(Duration::from_secs(1)).await;
            let skipped = std::mem::take(&mut self.refusals.lock().skipped);
            self.write("summary", skipped);
        }
    }
}

fn shorten(text: &str) -> &str {
    &text[..text.floor_char_boundary(MAX_TEXT_BYTES)]
}

fn log(record: &str) {
    tracing::info!(%record, "audit");
}

/// Appends to the file. It is opened each time, so that it can be rotated by renaming.
pub(crate) fn append(disk: &dyn Disk, path: &Path, data: &[u8]) -> io::Result<()> {
    let file = disk.open(path, if disk.exists(path)? { Open::Write } else { Open::CreateNew })?;
    file.write_all_at(data, file.len()?)?;
    file.sync_data()
}

/// Writes queued records to the file until the node stops and the queue is empty.
pub(crate) async fn write_file(env: Env, path: PathBuf, mut queue: mpsc::Receiver<String>) {
    let mut lines = Vec::new();
    loop {
        tokio::select! {
            biased;
            count = queue.recv_many(&mut lines, QUEUE_RECORDS) => if count == 0 { return },
            _ = env.tasks.stop_requested() => return,
        }
        let (disk, file, data) = (Arc::clone(&env.disk), path.clone(), lines.join("\n") + "\n");
        let written = env.blocking.run_io(move || append(&*disk, &file, data.as_bytes()));
        if let Err(error) = written.await {
            tracing::error!(file = %path.display(), %error, "cannot write the audit log; its records follow here");
            lines.iter().for_each(|line| log(line));
        }
        lines.clear();
    }
}
