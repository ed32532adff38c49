//! Applies the health model ([`annulus_health`]) on a node, for the console and the findings metric.
//!
//! The console asks for a new assessment each time. A scrape reads the latest one, and keeps [`Monitor::run`] renewing
//! it for a few minutes, so that a scrape need not wait for a dead node.
//!
//! Invariants:
//! - The node queries the cluster only while somebody watches or scrapes, and runs one assessment at a time.
//! - Every query has a timeout. A node or manager that does not respond becomes a finding or a skipped check.

use std::sync::Arc;
use std::time::Duration;

use annulus_health::{Evidence, PAUSES, Report, Sample, diagnose};
use annulus_proto::v1;
use annulus_runtime::BootTime;
use annulus_runtime::blocking::in_place;
use tokio::sync::{Mutex, Notify, watch};
use tokio::time::{sleep, timeout};
use tonic::Code;

use super::diagnostics::Diagnostics;
use super::status::StatusReporter;
use crate::forwarding::forwarded_request;
use crate::local::Local;
use crate::view::{ClusterView, ManagerLeader};

/// The pause between assessments for scrapes.
const INTERVAL: Duration = Duration::from_secs(10);
/// The number of assessments after the last scrape. They last three minutes, several times the usual scrape intervals.
const ROUNDS_PER_SCRAPE: u32 = 18;
/// An older assessment is not exported.
const MAX_AGE: Duration = Duration::from_secs(60);
/// How long a scrape waits if there is no assessment to export.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for the manager's plan and for the node's request to itself, excluding network latency.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// The cluster's health at one moment.
pub(crate) struct Assessment {
    pub(crate) report: Report,
    /// The latest sample, and its nodes and groups as the model sees them.
    pub(crate) sample: Sample,
    pub(crate) nodes: Vec<annulus_health::NodeView>,
    pub(crate) groups: Vec<annulus_health::GroupView>,
    /// The node whose turn it is to exit and mend a table.
    pub(crate) next_to_restart: Option<u32>,
    /// This node's turn to exit, if one of its replicas has panicked.
    pub(crate) exit_turn: annulus_health::ExitTurn,
    pub(crate) at: BootTime,
}

pub(crate) struct Monitor {
    local: Arc<Local>,
    view: Arc<ClusterView>,
    status: Arc<StatusReporter>,
    diagnostics: Arc<Diagnostics>,
    /// Locked during an assessment, so that concurrent callers wait for it instead of starting their own.
    evidence: Mutex<Evidence>,
    latest: watch::Sender<Option<Arc<Assessment>>>,
    scraped: Notify,
}

impl Monitor {
    pub(crate) fn new(
        local: Arc<Local>,
        view: Arc<ClusterView>,
        status: Arc<StatusReporter>,
        diagnostics: Arc<Diagnostics>,
    ) -> Self {
        Self {
            local,
            view,
            status,
            diagnostics,
            evidence: Mutex::default(),
            latest: watch::Sender::default(),
            scraped: Notify::new(),
        }
    }

    /// Renews the assessment while the node is scraped. Never returns.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut rounds_left = 0;
        loop {
            tokio::select! {
                biased;
                () = self.scraped.notified() => rounds_left = ROUNDS_PER_SCRAPE,
                () = std::future::ready(()), if rounds_left > 0 => rounds_left -= 1,
            }
            // Without a result, the next scrape tries again at once.
            match Box::pin(self.assess()).await {
                Some(_) => sleep(INTERVAL).await,
                None => rounds_left = 0,
            }
        }
    }

    /// The assessment for a scrape. `None` if there is no recent one.
    pub(crate) async fn recent_assessment(&self) -> Option<Arc<Assessment>> {
        self.view.host().and(self.view.tables.current())?;
        let mut latest = self.latest.subscribe();
        self.scraped.notify_one();
        let is_recent = |it: &Option<Arc<Assessment>>| {
            it.as_ref().is_some_and(|it| self.local.env.clock.boot().since(it.at) <= MAX_AGE)
        };
        timeout(SCRAPE_TIMEOUT, latest.wait_for(is_recent)).await.ok()?.ok()?.clone()
    }

    /// Samples the cluster until the evidence is conclusive. `None` if the node is not part of a running cluster.
    pub(crate) async fn assess(&self) -> Option<Arc<Assessment>> {
        let latest = self.latest.subscribe();
        let mut evidence = self.evidence.lock().await;
        if latest.has_changed().is_ok_and(|has_changed| has_changed) {
            return latest.borrow().clone();
        }
        evidence.push(self.sample().await?);
        for pause in PAUSES {
            if in_place(|| evidence.is_conclusive()) {
                break;
            }
            sleep(pause).await;
            evidence.push(self.sample().await?);
        }
        evidence.plan = None;
        evidence.upgrade = None;
        evidence.growth = None;
        if evidence.overview().is_some() {
            let limit = self.view.with_latency(REQUEST_TIMEOUT);
            let _ = timeout(limit, Box::pin(self.ask_manager(&mut evidence, limit))).await;
        }
        let assessment = in_place(|| {
            let (report, cluster) = (diagnose(&evidence).ok()?, evidence.cluster().ok()?);
            let (sample, at) = (evidence.samples.last()?.clone(), self.local.env.clock.boot());
            let (nodes, groups) = (cluster.nodes(), cluster.groups());
            let next_to_restart = annulus_health::next_to_restart(&sample, &cluster);
            let exit_turn = annulus_health::turn_after_panic(&cluster, self.local.info.id.0);
            Some(Arc::new(Assessment {
                report,
                sample,
                nodes,
                groups,
                next_to_restart,
                exit_turn,
                at,
            }))
        });
        self.latest.send_replace(assessment.clone());
        assessment
    }

    async fn sample(&self) -> Option<Sample> {
        let began_us = self.local.env.clock.monotonic_us();
        let request = v1::DiagnosticsRequest { probe_disk: true, ..Default::default() };
        let (status, diagnostics, request_us) = tokio::join!(
            Box::pin(self.status.collect(false)),
            Box::pin(self.diagnostics.collect(&request)),
            Box::pin(timeout(REQUEST_TIMEOUT, self.time_own_request())),
        );
        let mut sample = Sample {
            status: status.ok().filter(|status| status.table.is_some())?,
            diagnostics: diagnostics.ok()?,
            request_us: request_us.ok().flatten().unwrap_or(u64::MAX),
            began_us,
            ended_us: self.local.env.clock.monotonic_us(),
        };
        sample.estimate_full_disks();
        sample.fill_in_links();
        Some(sample)
    }

    /// Shows how much a busy machine delays a request that uses no link.
    async fn time_own_request(&self) -> Option<u64> {
        let mut admin = self.view.connect_admin(self.local.info.id).await?;
        let began_us = self.local.env.clock.monotonic_us();
        admin.status(v1::StatusRequest { header: None, local: true }).await.ok()?;
        Some(self.local.env.clock.monotonic_us() - began_us)
    }

    /// Adds the state of the upgrade, the growth status and, if no move or split is due, the rebalance plan.
    async fn ask_manager(&self, evidence: &mut Evidence, limit: Duration) -> Option<()> {
        match self.view.manager_leader() {
            ManagerLeader::Here(manager) => {
                evidence.upgrade = manager.upgrade_status().await.ok();
                evidence.growth = manager.growth().await.ok();
                if evidence.is_at_rest() && evidence.growth.as_ref()?.settled {
                    evidence.plan = manager.plan().await.ok();
                }
            }
            ManagerLeader::At(leader) => {
                let mut admin = self.view.connect_admin(leader).await?;
                let request = forwarded_request(v1::GetUpgradeRequest::default(), limit);
                let upgrade = admin.get_upgrade(request).await.ok();
                evidence.upgrade = upgrade.map(tonic::Response::into_inner);
                let request = forwarded_request(v1::GetGrowthRequest::default(), limit);
                let growth = admin.get_growth(request).await.map(tonic::Response::into_inner);
                // A manager of an older release does not split groups.
                let is_settled = growth.as_ref().map_or_else(
                    |status| status.code() == Code::Unimplemented,
                    |growth| growth.settled,
                );
                evidence.growth = growth.ok();
                if is_settled && evidence.is_at_rest() {
                    let request = forwarded_request(v1::PlanRebalanceRequest::default(), limit);
                    evidence.plan = Some(admin.plan_rebalance(request).await.ok()?.into_inner());
                }
            }
            ManagerLeader::Unknown => {}
        }
        Some(())
    }
}
