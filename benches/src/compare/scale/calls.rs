//! Sends the four kinds of calls to a store, and measures the servers' CPU time meanwhile.

use std::sync::Arc;
use std::time::Duration;

use annulus_client::{Client, Consistency, Error};
use annulus_harness::cluster::Cluster as Nodes;
use annulus_load::drive::MAX_IN_FLIGHT;
use annulus_load::{
    Cluster, Distribution, Failure, Found, Meter, Plan, Report, Space, Target, Workload, drive,
};
use annulus_runtime::Env;
use annulus_types::limits::{DEFAULT_DEADLINE, MAX_DEADLINE};
use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use tokio::time::sleep;

use super::cpu::{CpuCounters, CpuUse};
use super::options::{Call, Scale};
use crate::etcd::{Etcd, Leader};
use crate::preload::{Preload, preload};
use crate::round::{PREFIX, VALUE_BYTES};

/// Throttled servers need this long to fill their queues.
pub const WARM_UP: Duration = Duration::from_secs(3);
/// Gets also fill the row caches first, which would otherwise favour the larger clusters.
const READ_WARM_UP: Duration = Duration::from_secs(12);
/// Transactions are slower, so that as many of them in flight would miss their deadline.
pub const CALLS_PER_TXN: usize = 16;

#[derive(Clone, Copy)]
pub enum Pace {
    Saturated,
    PerSecond(f64),
}

pub struct Measured {
    pub report: Report,
    pub cpu: CpuUse,
}

/// A preloaded store. `T` sends its puts and CP gets, whose values are checked.
pub struct Load<'a, T> {
    env: &'a Env,
    args: &'a Scale,
    checked: T,
    unchecked: Unchecked,
    space: Arc<Space>,
    servers: usize,
}

impl<'a> Load<'a, Cluster> {
    pub async fn annulus(env: &'a Env, args: &'a Scale, nodes: &Nodes, keys: u64) -> Result<Self> {
        let client = nodes.client().await?;
        let patient = Cluster { client: client.clone(), deadline: MAX_DEADLINE };
        let space = preloaded(env, "Annulus", &patient, keys).await?;
        let checked = Cluster { deadline: DEFAULT_DEADLINE, ..patient };
        let unchecked = Unchecked::Annulus(client);
        Ok(Self { env, args, checked, unchecked, space, servers: nodes.nodes().len() })
    }
}

impl<'a> Load<'a, Leader> {
    pub async fn etcd(env: &'a Env, args: &'a Scale, etcd: &Etcd) -> Result<Self> {
        let checked = etcd.all_members().await?;
        let space = preloaded(env, "etcd", &checked, args.keys).await?;
        let unchecked = Unchecked::Etcd(checked.clone());
        Ok(Self { env, args, checked, unchecked, space, servers: etcd.members.len() })
    }
}

pub async fn preloaded(
    env: &Env,
    name: &str,
    target: &impl Preload,
    keys: u64,
) -> Result<Arc<Space>> {
    let space = Arc::new(Space::new(PREFIX, keys, VALUE_BYTES, &env.random));
    preload(name, target, &space, 0).await?;
    Ok(space)
}

impl<T: Target + Clone> Load<'_, T> {
    /// Measures a closed loop for `--seconds`.
    pub async fn saturate(&self, call: Call, processes: Vec<u32>) -> Result<Measured> {
        let period = async {
            sleep(Duration::from_secs(self.args.seconds)).await;
            processes.clone()
        };
        let measured = self.measure(call, Pace::Saturated, &processes, period).await?;
        let Report { throughput, examples, .. } = &measured.report;
        ensure!(*throughput > 0.0, "no {call:?} succeeded: {examples:?}");
        Ok(measured)
    }

    /// Warms up, and then measures while `period` runs. It returns the processes of the servers at its end.
    pub async fn measure(
        &self,
        call: Call,
        pace: Pace,
        processes: &[u32],
        period: impl Future<Output = Vec<u32>>,
    ) -> Result<Measured> {
        let (env, plan, meter) = (self.env, self.plan(call, pace), Meter::default());
        let mut cpu = None;
        let observe = async {
            sleep(plan.warm_up).await;
            let before = CpuCounters::read(env, processes).await?;
            let after = CpuCounters::read(env, &period.await).await?;
            anyhow::Ok(after.since(&before, self.args.cpu_percent))
        };
        let observe = Box::pin(observe);
        let end = async { cpu = Some(observe.await) };
        let mut space = Arc::clone(&self.space);
        if call == Call::Txn {
            // Transactions have keys of their own, because their values cannot be checked.
            space = Arc::new(Space::new("txn:", space.keys(), VALUE_BYTES, &env.random));
        }
        let outcome = if matches!(call, Call::Put | Call::CpGet) {
            Box::pin(drive(env, self.checked.clone(), &space, &plan, &meter, end, |_| {})).await?
        } else {
            Box::pin(drive(env, self.unchecked.clone(), &space, &plan, &meter, end, |_| {})).await?
        };
        let report = Report { interrupted: false, ..Report::new(&plan, &outcome) };
        Ok(Measured { report, cpu: cpu.context("the load ended early")?? })
    }

    fn plan(&self, call: Call, pace: Pace) -> Plan {
        let saturating = self.args.in_flight * self.servers;
        let (rate, in_flight) = match pace {
            Pace::Saturated if call == Call::Txn => (None, saturating / CALLS_PER_TXN),
            Pace::Saturated => (None, saturating),
            // With room for more than a deadline's worth of calls, a stall fails calls instead of holding them back.
            Pace::PerSecond(rate) => {
                (Some(rate), (rate * DEFAULT_DEADLINE.as_secs_f64()) as usize + saturating)
            }
        };
        let (workload, warm_up) = match call {
            Call::Put | Call::Txn => (Workload::Put, WARM_UP),
            Call::CpGet | Call::ApGet => (Workload::Get, READ_WARM_UP),
        };
        Plan {
            workload,
            distribution: Distribution::Uniform,
            in_flight: in_flight.min(MAX_IN_FLIGHT),
            rate,
            warm_up,
            length: Duration::MAX,
            seed: self.env.random.below(1 << 32),
        }
    }
}

/// A target whose reads are AP gets, and whose writes are transactions of two puts, usually in different shards.
#[derive(Clone)]
pub enum Unchecked {
    Annulus(Client),
    Etcd(Leader),
}

impl Target for Unchecked {
    const KEEPS_VALUES: bool = false;

    async fn read(&self, key: Bytes) -> Result<Found, Failure> {
        match self {
            Self::Annulus(client) => drop(client.get(key).consistency(Consistency::Any).await?),
            Self::Etcd(members) => members.read_serializable(key).await?,
        }
        Ok(Found::default())
    }

    async fn write(&self, key: Bytes, value: Bytes) -> Result<Option<u64>, Failure> {
        let second = Bytes::from([&key[..], b"/second"].concat());
        match self {
            Self::Annulus(client) => {
                let txn = client.txn().put(key, value.clone()).put(second, value);
                txn.await.map_err(Error::from)?;
            }
            Self::Etcd(members) => {
                members.write_chunk(vec![(key, value.clone()), (second, value)]).await?
            }
        }
        Ok(None)
    }
}
