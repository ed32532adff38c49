//! A running store under comparison. It starts once, and keeps its keys for all rounds and numbers of keys.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use annulus_harness::process::{Process, WorkDir};
use annulus_load::Space;
use annulus_runtime::Env;
use anyhow::{Context as _, Result};

use crate::annulus::Annulus;
use crate::args::Compare;
use crate::etcd::Etcd;
use crate::launcher::Launcher;
use crate::masked::Masked;
use crate::preload::preload;
use crate::redis::Redis;
use crate::round::{PREFIX, Round, Subject};
use crate::usage::{SETTLE_TIMEOUT, Usage, settle_within};

/// Compactions take longer when the data exceeds the memory.
const LIMITED_SETTLE_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum System {
    Annulus,
    AnnulusOld,
    Etcd,
    Redis,
}

impl System {
    pub fn name(self) -> &'static str {
        match self {
            Self::Annulus => "Annulus",
            Self::AnnulusOld => "old Annulus",
            Self::Etcd => "etcd",
            Self::Redis => "Redis",
        }
    }

    pub fn program(self, args: &Compare) -> Result<&Path> {
        match self {
            Self::Annulus => Ok(&args.program),
            Self::AnnulusOld => args.old.as_deref().context("name its binary with --old PATH"),
            Self::Etcd => Ok(&args.etcd),
            Self::Redis => Ok(&args.redis),
        }
    }

    /// The reason why this system cannot be compared fairly with these flags.
    pub fn obstacle(self, args: &Compare) -> Option<&'static str> {
        match self {
            Self::Etcd if args.read_delay.is_some() => {
                Some("etcd maps its file into memory, so --read-delay cannot delay its reads")
            }
            Self::Redis if args.is_beyond_memory() => Some(
                "Redis keeps all data in memory, so --memory-limit and --read-delay do not apply",
            ),
            _ => None,
        }
    }

    /// The first of this system's client modes that was chosen, or `None` if the system need not run.
    pub fn first_subject(self, args: &Compare) -> Option<Subject> {
        let subjects: &[Subject] = match self {
            Self::Annulus => &[Subject::Annulus, Subject::AnnulusUnary, Subject::AnnulusForwarded],
            Self::AnnulusOld => &[Subject::AnnulusOld],
            Self::Etcd => &[Subject::Etcd],
            Self::Redis => &[Subject::Redis, Subject::RedisPipelined],
        };
        subjects.iter().copied().find(|subject| args.includes(*subject))
    }
}

/// Each directory is declared after its servers, so that it outlives them.
enum Servers {
    Annulus(Box<Annulus>),
    Etcd(Etcd, WorkDir),
    Redis(Redis, WorkDir),
}

pub struct Store {
    pub system: System,
    servers: Servers,
    space: Arc<Space>,
    /// Declared after the servers, so that their cgroups outlive them.
    pub launcher: Arc<Launcher>,
}

impl Store {
    /// Starts an empty store.
    pub async fn start(
        env: &Env,
        system: System,
        args: &Compare,
        launcher: Arc<Launcher>,
    ) -> Result<Self> {
        let program = &launcher.program;
        let servers = match system {
            System::Annulus | System::AnnulusOld => {
                Servers::Annulus(Box::new(Annulus::start(program).await?))
            }
            System::Etcd => {
                let mut dir = WorkDir::new("etcd")?;
                let started = Etcd::start(program, &dir).await;
                Servers::Etcd(started.inspect_err(|_| dir.keep())?, dir)
            }
            System::Redis => {
                let mut dir = WorkDir::new("redis")?;
                let started = Redis::start(env, program, &dir).await;
                Servers::Redis(started.inspect_err(|_| dir.keep())?, dir)
            }
        };
        let space = Arc::new(Space::new(PREFIX, 0, args.value_bytes(), &env.random));
        Ok(Self { system, servers, space, launcher })
    }

    /// Preloads keys until the store has `keys` of them, and waits until it is quiet.
    pub async fn grow(&self, env: &Env, args: &Compare, keys: u64) -> Result<()> {
        let (name, space, first) = (self.system.name(), &self.space, self.space.keys());
        space.grow(keys);
        match &self.servers {
            Servers::Annulus(annulus) => {
                preload(name, &Masked::new(annulus.patient(), args), space, first).await?
            }
            Servers::Etcd(etcd, _) => {
                let mut leader = etcd.leader().await?;
                leader.preloads_single_puts = args.memory_limit.is_some();
                preload(name, &Masked::new(leader, args), space, first).await?;
            }
            Servers::Redis(redis, _) => preload(name, &redis.pipelined, space, first).await?,
        }
        self.settle(env, args).await
    }

    /// Takes this store's turn in a round, and waits until it is quiet.
    pub async fn measure(&self, round: &mut Round<'_>) -> Result<()> {
        let Some(slow_reads) = &self.launcher.slow_reads else {
            return self.take_turn(round).await;
        };
        let before = slow_reads.delayed_reads()?;
        slow_reads.set_delay(round.args.read_delay.unwrap_or_default())?;
        self.take_turn(round).await?;
        slow_reads.set_delay(Duration::ZERO)?;
        let reads = slow_reads.delayed_reads()? - before;
        let advice = if reads == 0 { "; the caches hold all data, so raise --keys" } else { "" };
        eprintln!("{}: {reads} reads were delayed{advice}", self.system.name());
        Ok(())
    }

    async fn take_turn(&self, round: &mut Round<'_>) -> Result<()> {
        match &self.servers {
            Servers::Annulus(annulus) => {
                let is_old = self.system == System::AnnulusOld;
                let subject = if is_old { Subject::AnnulusOld } else { Subject::Annulus };
                Box::pin(annulus.measure(subject, round, &self.space)).await?;
            }
            Servers::Etcd(etcd, _) => Box::pin(etcd.measure(round, &self.space)).await?,
            Servers::Redis(redis, _) => Box::pin(redis.measure(round, &self.space)).await?,
        }
        self.settle(&round.env, round.args).await
    }

    async fn settle(&self, env: &Env, args: &Compare) -> Result<()> {
        let timeout =
            if args.memory_limit.is_some() { LIMITED_SETTLE_TIMEOUT } else { SETTLE_TIMEOUT };
        settle_within(env, self.system.name(), &self.processes(), timeout).await
    }

    /// Measures the resources that the servers use, and reports them under `subject`.
    pub async fn usage(&self, env: &Env, subject: Subject, args: &Compare) -> Result<Usage> {
        let dir = match &self.servers {
            Servers::Annulus(annulus) => annulus.nodes.path(),
            Servers::Etcd(_, dir) | Servers::Redis(_, dir) => dir.path(),
        };
        Usage::measure(env, subject, self.space.keys(), &self.processes(), dir, args.idle()).await
    }

    /// Keeps the directory after the servers stop, so that their logs can explain a failure.
    pub fn keep_dir(&mut self) {
        match &mut self.servers {
            Servers::Annulus(annulus) => annulus.nodes.keep(),
            Servers::Etcd(_, dir) | Servers::Redis(_, dir) => dir.keep(),
        }
    }

    fn processes(&self) -> Vec<u32> {
        match &self.servers {
            Servers::Annulus(annulus) => annulus.nodes.process_ids(),
            Servers::Etcd(etcd, _) => etcd.members.iter().map(Process::id).collect(),
            Servers::Redis(redis, _) => redis.servers.iter().map(Process::id).collect(),
        }
    }
}
