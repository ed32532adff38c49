//! Sends a leader's heartbeats, and switches openraft's heartbeat and election timers.
//!
//! - A leader with a valid lease triggers its heartbeats here. All groups of a node do so at the same instant as its
//!   pings and polls, so their messages share frames. Each heartbeat is still stamped and answered on its own (R1 a).
//!   Without a valid lease, openraft's timer sends them.
//! - A leader's election timer is off. Otherwise openraft would campaign when a leadership transfer times out, and a
//!   replica that is about to stop or be removed would take its leadership back (H3). The timer is on again if no
//!   other voter has taken over for [`FAILED_TRANSFER_LEASES`], because this one may be the only one that can win.
//! - A restarted replica's election timer is off for `timing.lease` (N3).
//!
//! Setting a timer wakes openraft's core even if nothing changes, so a steady group sets none.

use std::sync::Arc;

use annulus_peers::Timing;
use tokio::time::{Instant, sleep, sleep_until};

use crate::group::Group;

/// How long a leader whose transfer has failed leaves the election to the other voters, in units of `timing.lease`.
const FAILED_TRANSFER_LEASES: u32 = 4;

/// Runs until the future is dropped. Each replica has its own task, so that a blocked core delays no other group.
pub(crate) async fn run(group: Arc<Group>, timing: Timing, is_quarantined: bool) {
    let quarantine_end = is_quarantined.then(|| Instant::now() + timing.lease);
    let mut lease = group.replica.lease.watch();
    loop {
        let leading = lease.borrow().leading;
        let role = async {
            match leading {
                Some(_) => lead(&group, timing).await,
                None => follow(&group, timing, quarantine_end).await,
            }
            std::future::pending().await
        };
        tokio::select! {
            biased;
            _ = lease.wait_for(|view| view.leading != leading) => {}
            () = role => {}
        }
    }
}

/// Returns if the Raft core has stopped.
async fn lead(group: &Group, timing: Timing) {
    let (timers, clock) = (group.raft.runtime_config(), &group.env.clock);
    timers.elect(false);
    let mut ticker = clock.interval(timing.heartbeat);
    let mut campaign_at = None;
    loop {
        if group.replica.lease.view().revoked {
            let now = Instant::now();
            if now >= *campaign_at.get_or_insert(now + timing.lease * FAILED_TRANSFER_LEASES) {
                timers.elect(true);
            }
        }
        let is_steady = group.replica.lease.is_valid(clock.boot());
        if timers.is_tick_enabled() == is_steady {
            timers.tick(!is_steady);
        }
        if is_steady && group.raft.trigger().heartbeat().await.is_err() {
            return;
        }
        ticker.tick().await;
    }
}

/// Returns once the timers are set.
async fn follow(group: &Group, timing: Timing, quarantine_end: Option<Instant>) {
    let (timers, promises) = (group.raft.runtime_config(), &group.replica.promises);
    // A new leader needs this timer at once, for its first heartbeat.
    timers.tick(true);
    let Some(quarantine_end) = quarantine_end else { return timers.elect(true) };
    sleep_until(quarantine_end).await;
    timers.elect(true);
    // openraft renews a restarted follower's vote promise, and would add a whole election timeout to it.
    sleep(timing.heartbeat).await;
    if promises.last_contact().is_none() && promises.vote_saved_at().is_none() {
        // The ticker detects a stopped Raft core.
        let _ = group.raft.trigger().elect(true).await;
    }
}
