//! Tells the nodes the age of the log, so that `kvctl status` and `kvctl doctor` need no access to the destination.
//!
//! Invariants:
//! - A report writes no key, so it needs no right beyond those of a backup, and causes no further step.
//! - Only progress or a change of state causes a report. A stuck logger does not hide one that works.
//!
//! A report that fails is replaced by the next one. Meanwhile, the nodes let the previous age grow.

use std::convert::Infallible;
use std::time::Duration;

use annulus_proto::v1::BackupLogReport;
use tokio::time::timeout;

use super::status::Cover;
use super::{Logger, LoggerStatus};

/// Each report costs every node a small write, so steps are reported at most this often.
const MIN_INTERVAL: Duration = Duration::from_secs(1);
/// The last report may delay the exit by this much.
const LAST_REPORT_TIME: Duration = Duration::from_secs(2);

pub async fn keep_reporting(logger: &Logger<'_>) -> Infallible {
    let mut updates = logger.status();
    loop {
        let sent = updates.borrow().clone();
        if sent.cover != Cover::Unknown {
            send(logger, &sent, false).await;
        }
        let has_new_state = |status: &LoggerStatus| status.state() != sent.state();
        // The logger owns the sender, so these waits cannot fail.
        let _ = timeout(MIN_INTERVAL, updates.wait_for(has_new_state)).await;
        let _ =
            updates.wait_for(|status| has_new_state(status) || status.steps != sent.steps).await;
    }
}

/// Reports that the logger was asked to stop, and has stored its last step.
pub async fn report_stop(logger: &Logger<'_>) {
    let status = logger.status.borrow().clone();
    let _ = timeout(LAST_REPORT_TIME, send(logger, &status, true)).await;
}

async fn send(logger: &Logger<'_>, status: &LoggerStatus, has_stopped: bool) {
    let report = BackupLogReport {
        age_ms: status.age(&logger.env.clock).map(|age| age.as_millis() as u64),
        interval_ms: logger.interval.as_millis() as u64,
        has_stopped,
    };
    let marks = logger.connection.client.marks();
    Box::pin(marks.report_log(report)).await;
}
