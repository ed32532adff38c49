//! Cluster tests of leases, reads, elections and leadership transfer.

mod elections;
mod expired_lease;
mod follower_reads;
mod lagging_leader;
mod late_replies;
mod stale_transfer;
mod staleness;
mod stalled_disks;
mod transfer;
mod vote_promise;
