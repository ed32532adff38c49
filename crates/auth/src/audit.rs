//! The audit log: one JSON object per action or refusal.
//!
//! Recording never blocks. Refusals and data actions, which any user can cause, have rate limits. Above these they are
//! only counted, and summarised a second later, so that a flood cannot fill the disk. Data actions are limited per
//! user, so that a flood cannot hide those of others either.
//!
//! Failure: records go to the node's log if there is no output, if its queue is full, or if writing fails. In the last
//! two cases they count as lost, and the output gets a record with their number once it works again.

pub(crate) mod output;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use annulus_runtime::Clock;
use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::{Notify, mpsc};

use crate::token::{Sha256, sha256};

/// The limit for all refusals together, and for the data actions of each user.
pub(crate) const MAX_RECORDS_PER_SECOND: u32 = 50;
/// The number of users that a summary lists.
const MAX_SUMMARY_USERS: usize = 32;
/// Bounds the tables of active users and of recent records.
const MAX_TRACKED: usize = 1_024;
const REPEAT_WINDOW_S: u64 = 60;
const MAX_TEXT_BYTES: usize = 1_024;
/// The number of records that may wait for the output.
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

/// The refusals or data actions that were not recorded individually.
#[derive(Default, Serialize)]
struct Summary {
    count: u64,
    users: BTreeMap<String, u64>,
}

impl Summary {
    fn add(&mut self, user: &str) {
        self.count += 1;
        if let Some(count) = self.users.get_mut(user) {
            *count += 1;
        } else if self.users.len() < MAX_SUMMARY_USERS {
            self.users.insert(user.to_owned(), 1);
        }
    }
}

#[derive(Default)]
struct Limits {
    second: u64,
    refusals: u32,
    actions_by_user: BTreeMap<String, u32>,
    skipped_refusals: Summary,
    skipped_actions: Summary,
    /// The second of the last record of each repeatable action.
    recent: BTreeMap<Sha256, u64>,
}

pub(crate) struct Audit {
    clock: Clock,
    queue: Option<mpsc::Sender<String>>,
    limits: Mutex<Limits>,
    has_skipped: Notify,
    /// The number of records that did not reach the output.
    pub(crate) lost: AtomicU64,
}

impl Audit {
    pub(crate) fn new(clock: Clock, queue: Option<mpsc::Sender<String>>) -> Self {
        Self { clock, queue, limits: Mutex::default(), has_skipped: Notify::new(), lost: 0.into() }
    }

    fn limits(&self) -> parking_lot::MutexGuard<'_, Limits> {
        let second = self.clock.monotonic_us() / 1_000_000;
        let mut limits = self.limits.lock();
        if limits.second < second {
            (limits.second, limits.refusals) = (second, 0);
            limits.actions_by_user.clear();
            limits.recent.retain(|_, at| *at + REPEAT_WINDOW_S > second);
        }
        limits
    }

    /// Whether to record a refusal of `user`. If not, it is counted for the next summary.
    pub(crate) fn admits_refusal(&self, user: &str) -> bool {
        let mut limits = self.limits();
        if limits.refusals < MAX_RECORDS_PER_SECOND {
            limits.refusals += 1;
            return true;
        }
        self.skip(&mut limits.skipped_refusals, user);
        false
    }

    /// Like [`Self::admits_refusal`], for a data action.
    pub(crate) fn admits_action(&self, user: &str) -> bool {
        let limits = &mut *self.limits();
        let users = &mut limits.actions_by_user;
        let count = users.get(user).copied().unwrap_or_default();
        if count < MAX_RECORDS_PER_SECOND && (count > 0 || users.len() < MAX_TRACKED) {
            users.insert(user.to_owned(), count + 1);
            return true;
        }
        self.skip(&mut limits.skipped_actions, user);
        false
    }

    fn skip(&self, summary: &mut Summary, user: &str) {
        summary.add(user);
        if summary.count == 1 {
            self.has_skipped.notify_one();
        }
    }

    /// Whether an action with the same `facts` was recorded within the last minute.
    pub(crate) fn is_repeat(&self, facts: &[&str]) -> bool {
        let key = sha256(facts.join("\n").as_bytes());
        let Limits { recent, second, .. } = &mut *self.limits();
        let is_repeat = recent.contains_key(&key);
        if !is_repeat && recent.len() < MAX_TRACKED {
            recent.insert(key, *second);
        }
        is_repeat
    }

    pub(crate) fn record(&self, event: &'static str, record: Record<'_>) {
        let (call, detail) = (shorten(record.call), shorten(record.detail));
        self.write(event, Record { call, detail, ..record });
    }

    fn write(&self, event: &'static str, fields: impl Serialize) {
        let line = self.line(event, fields);
        match self.queue.as_ref().map(mpsc::Sender::try_reserve) {
            Some(Ok(slot)) => slot.send(line),
            Some(Err(_)) => self.lose(&line),
            None => log(&line),
        }
    }

    fn lose(&self, line: &str) {
        self.lost.fetch_add(1, Ordering::Relaxed);
        tracing::warn!(record = %line, "audit");
    }

    fn line(&self, event: &'static str, fields: impl Serialize) -> String {
        #[derive(Serialize)]
        struct Line<T> {
            time: String,
            event: &'static str,
            #[serde(flatten)]
            fields: T,
        }
        let now = UNIX_EPOCH + Duration::from_millis(self.clock.wall_ms());
        let time = humantime::format_rfc3339_millis(now).to_string();
        serde_json::to_string(&Line { time, event, fields }).expect("a record has only string keys")
    }

    /// Writes summaries one second after the first skipped record. Never returns.
    pub(crate) async fn summarise(&self) {
        loop {
            self.has_skipped.notified().await;
            tokio::time::sleep(Duration::from_secs(1)).await;
            let Limits { skipped_refusals, skipped_actions, .. } = &mut *self.limits();
            for (event, skipped) in [("summary", skipped_refusals), ("skipped", skipped_actions)] {
                if skipped.count > 0 {
                    self.write(event, std::mem::take(skipped));
                }
            }
        }
    }
}

fn shorten(text: &str) -> &str {
    &text[..text.floor_char_boundary(MAX_TEXT_BYTES)]
}

/// The log's filter knows this module by its name, so that no log level hides a record.
fn log(record: &str) {
    tracing::info!(%record, "audit");
}
