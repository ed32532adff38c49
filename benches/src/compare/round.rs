//! One round of the comparison. Every system passes its targets to the same [`Round`], which measures the chosen rows.

use std::sync::Arc;
use std::time::Duration;

use annulus_load::{Distribution, Meter, Outcome, Plan, Report, Space, Target, Workload, drive};
use annulus_runtime::Env;
use anyhow::Result;
use clap::ValueEnum;
use serde::Serialize;

use crate::args::Compare;
use crate::masked::Masked;

pub const PREFIX: &str = "bench:";
/// The value size, unless a flag sets it.
pub const VALUE_BYTES: usize = 100;
/// Connections for clients that multiplex operations: one per node.
pub const CONNECTIONS: usize = 3;
/// The warm-up is short, because preloading the keys has already warmed up the system.
pub const WARM_UP: Duration = Duration::from_millis(200);

/// A measured system and client mode. Each is one row of the result tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, ValueEnum)]
#[serde(rename_all = "snake_case")]
pub enum Subject {
    /// One shared Annulus client.
    Annulus,
    /// One gRPC call per operation, sent to the leader.
    AnnulusUnary,
    /// One gRPC call per operation, sent to a node that must forward it.
    AnnulusForwarded,
    /// One shared client of the build that --old names.
    AnnulusOld,
    /// Three etcd members.
    Etcd,
    /// One connection per operation in flight.
    Redis,
    /// As many connections as the other systems, each with many operations in flight.
    RedisPipelined,
    /// Baseline: an empty gRPC call.
    Echo,
    /// Baseline: an empty message over a gRPC stream.
    Stream,
    /// Baseline: a synced append to a log.
    Sync,
    /// Baseline: a random read of 4 KiB that bypasses the page cache.
    Disk,
}

impl Subject {
    pub fn name(self) -> &'static str {
        match self {
            Self::Annulus => "Annulus, one client",
            Self::AnnulusUnary => "Annulus, unary calls",
            Self::AnnulusForwarded => "Annulus, forwarded",
            Self::AnnulusOld => "old Annulus",
            Self::Etcd => "etcd",
            Self::Redis => "Redis",
            Self::RedisPipelined => "Redis, pipelined",
            Self::Echo => "baseline: echo",
            Self::Stream => "baseline: stream",
            Self::Sync => "baseline: sync",
            Self::Disk => "baseline: disk",
        }
    }
}

pub fn verb(workload: Workload) -> &'static str {
    if workload == Workload::Put { "put" } else { "get" }
}

/// One measurement in one round.
#[derive(Debug, Serialize)]
pub struct Sample {
    pub round: u32,
    pub subject: Subject,
    pub keys: u64,
    #[serde(flatten)]
    pub report: Report,
}

pub struct Round<'a> {
    pub env: Env,
    pub args: &'a Compare,
    pub number: u32,
    pub keys: u64,
    pub samples: &'a mut Vec<Sample>,
}

impl Round<'_> {
    /// Measures the chosen workloads, if `subject` was chosen.
    pub async fn measure_all<T: Target + Clone>(
        &mut self,
        subject: Subject,
        target: &T,
        space: &Arc<Space>,
        meter: &Meter,
    ) -> Result<()> {
        for workload in [Workload::Put, Workload::Get] {
            if self.args.measures(subject, workload) {
                self.measure(subject, workload, target, space, meter).await?;
            }
        }
        Ok(())
    }

    /// Measures one workload at each concurrency level.
    async fn measure<T: Target + Clone>(
        &mut self,
        subject: Subject,
        workload: Workload,
        target: &T,
        space: &Arc<Space>,
        meter: &Meter,
    ) -> Result<()> {
        for in_flight in self.args.in_flight.clone() {
            let plan = self.plan(workload, in_flight);
            let target = Masked::new(target.clone(), self.args);
            // This run needs no interrupt signal, because an interrupt cancels the whole comparison.
            let never = std::future::pending();
            let driven = drive(&self.env, target, space, &plan, meter, never, |_| {});
            let outcome = Box::pin(driven).await?;
            self.record(subject, &plan, &outcome);
        }
        Ok(())
    }

    pub fn plan(&self, workload: Workload, in_flight: usize) -> Plan {
        Plan {
            workload,
            distribution: Distribution::Uniform,
            in_flight,
            rate: None,
            warm_up: WARM_UP,
            length: self.args.length(),
            // With a repeated seed, gets would read only the keys that were just written, which are cached.
            seed: self.samples.len() as u64,
        }
    }

    pub fn record(&mut self, subject: Subject, plan: &Plan, outcome: &Outcome) {
        let report = Report::new(plan, outcome);
        eprintln!(
            "round {} of {}: {}, {}, {} in flight: {:.0} operations/s, p50 {} µs, p99 {} µs",
            self.number,
            self.args.rounds,
            subject.name(),
            verb(plan.workload),
            plan.in_flight,
            report.throughput,
            report.latency.p50_us,
            report.latency.p99_us
        );
        self.samples.push(Sample { round: self.number, subject, keys: self.keys, report });
    }
}
