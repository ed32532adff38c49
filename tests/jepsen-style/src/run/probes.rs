//! Measures availability by writing one key in each Raft group at a steady pace.
//!
//! The workloads cannot measure it: their clients also wait for locks, lose races and read from nodes that are known to
//! be down. The groups are those at the start of the run, so a group that is split off later may have no probe.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use annulus_client::{Client, NodeId};
use annulus_runtime::{Clock, OnEnd, Tasks};
use annulus_types::token_of;
use anyhow::{Context as _, Result, anyhow};
use parking_lot::Mutex;

use crate::process::wait_until;
use crate::report::{Availability, MIN_OUTAGE_US};
use crate::workloads::Run;

const INTERVAL: Duration = Duration::from_millis(100);
const MAX_GROUPS: usize = 32;
/// Keys to try when looking for one in each group.
const CANDIDATES: u32 = 4_096;

#[derive(Default)]
struct Probe {
    /// When the first write since the last acknowledgement was sent.
    waiting_since_us: Option<u64>,
    /// When the last acknowledged write was sent.
    confirmed_us: u64,
    leader: Option<NodeId>,
    last_error: Option<String>,
    outages: Vec<Range<u64>>,
    leader_changes: Vec<(u64, String)>,
}

/// The probes run until this is dropped.
pub(super) struct Probes {
    probes: Vec<Arc<Mutex<Probe>>>,
    _tasks: Tasks,
}

impl Probes {
    pub(super) async fn spawn(client: &Client, run: &Run, clock: &Clock) -> Result<Self> {
        let routes = client.routes().await.context("cannot fetch the routing table")?;
        let keys = (0..CANDIDATES).map(|number| run.key(format_args!("probe-{number}")));
        let keys: BTreeMap<_, _> = keys
            .filter_map(|key| Some((routes.shard_of(token_of(key.as_bytes()))?.group, key)))
            .collect();
        let (tasks, mut probes) = (Tasks::new(), Vec::new());
        for (group, key) in keys.into_iter().take(MAX_GROUPS) {
            let probe = Arc::default();
            probes.push(Arc::clone(&probe));
            tasks.spawn(
                "probe",
                OnEnd::Ignore,
                write(client.clone(), key, group.0, clock.clone(), probe),
            );
        }
        Ok(Self { probes, _tasks: tasks })
    }

    /// Waits until every group has acknowledged a write that was sent after `since_us`.
    pub(super) async fn wait_for_writes(&self, since_us: u64, limit: Duration) -> Result<()> {
        let waiting = || self.probes.iter().filter(|probe| probe.lock().confirmed_us < since_us);
        wait_until("writes succeed", limit, || async { waiting().count() == 0 }).await.map_err(|_| {
            let cause = waiting().find_map(|probe| probe.lock().last_error.clone());
            anyhow!(
                "the cluster is unavailable: {} of {} groups accepted no write within {limit:?} after the run ended ({})",
                waiting().count(),
                self.probes.len(),
                cause.as_deref().unwrap_or("no reply")
            )
        })
    }

    /// Returns the observations up to `end_us`.
    pub(super) fn availability(&self, end_us: u64) -> Availability {
        let (mut gaps, mut leader_changes) = (Vec::new(), Vec::new());
        for (group, probe) in self.probes.iter().enumerate() {
            let probe = probe.lock();
            let open = probe.waiting_since_us.map(|since_us| since_us..end_us);
            let all =
                probe.outages.iter().cloned().chain(open).map(|gap| gap.start..gap.end.min(end_us));
            gaps.extend(
                all.filter(|gap| gap.start + MIN_OUTAGE_US <= gap.end).map(|gap| (group, gap)),
            );
            leader_changes.extend(probe.leader_changes.iter().filter(|it| it.0 <= end_us).cloned());
        }
        Availability::new(self.probes.len(), gaps, leader_changes)
    }
}

async fn write(client: Client, key: String, group: u64, clock: Clock, probe: Arc<Mutex<Probe>>) {
    loop {
        let sent_us = clock.monotonic_us();
        let since_us = *probe.lock().waiting_since_us.get_or_insert(sent_us);
        match Box::pin(client.put(key.clone(), "").into_future()).await {
            Ok(written) => {
                let (mut probe, now_us, leader) =
                    (probe.lock(), clock.monotonic_us(), written.receipt.node);
                (probe.waiting_since_us, probe.confirmed_us, probe.last_error) =
                    (None, sent_us, None);
                if since_us + MIN_OUTAGE_US <= now_us {
                    probe.outages.push(since_us..now_us);
                }
                if let Some(old) = probe.leader.replace(leader).filter(|old| *old != leader) {
                    let change = format!("group {group}: node {} to node {}", old.0, leader.0);
                    probe.leader_changes.push((now_us, change));
                }
            }
            Err(error) => probe.lock().last_error = Some(error.to_string()),
        }
        tokio::time::sleep(INTERVAL).await;
    }
}
