//! Sends a replica's heartbeats, and switches openraft's timer off while the group has a healthy leader.
//!
//! openraft's timer wakes every replica five times per heartbeat interval, each at a random phase. A tick only sends a
//! leader's heartbeat or checks a follower's election timeout. The timer is therefore off in two steady states:
//!
//! - A leader with a valid lease triggers its heartbeats here. All groups of a node do so at the same instant as its
//!   pings and polls, so their messages share frames. Each heartbeat is still stamped and answered on its own (R1 a).
//! - A follower has heard from its leader recently. Its timer is on again before any election timeout can expire.
//!
//! In every other state openraft's timer runs, and openraft sends the heartbeats.

use std::sync::Arc;

use annulus_peers::Timing;

use crate::group::Group;

/// Runs until the Raft core stops. Each replica has its own task, so that a blocked core delays no other group.
pub(crate) async fn run(group: Arc<Group>, timing: Timing) {
    let (replica, clock) = (&group.replica, &group.env.clock);
    // Allow one interval until the next check, and one until openraft's next tick.
    let max_silence = timing.election_min.saturating_sub(timing.heartbeat * 2);
    let mut ticker = clock.interval(timing.heartbeat);
    let mut lease = replica.lease.watch();
    loop {
        let (leading, now) = (replica.lease.view().leading, clock.boot());
        let is_steady = if leading.is_some() {
            replica.lease.is_valid(now)
        } else {
            replica.promises.last_contact().is_some_and(|last| now.since(last.at) < max_silence)
        };
        group.raft.runtime_config().tick(!is_steady);
        if is_steady && leading.is_some() && group.raft.trigger().heartbeat().await.is_err() {
            return;
        }
        tokio::select! {
            biased;
            _ = ticker.tick() => {}
            // A new leader needs the timer at once, for its first heartbeat.
            _ = lease.wait_for(|view| view.leading != leading) => {}
        }
    }
}
