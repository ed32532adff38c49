//! A running store under comparison. It starts once, and keeps its keys for all rounds and numbers of keys.

use std::path::Path;
use std::sync::Arc;

use annulus_harness::process::{Process, WorkDir};
use annulus_load::Space;
use annulus_runtime::Env;
use anyhow::Result;

use crate::annulus::Annulus;
use crate::args::Compare;
use crate::etcd::Etcd;
use crate::preload::preload;
use crate::redis::Redis;
use crate::round::{PREFIX, Round, Subject};
use crate::usage::{Usage, settle};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum System {
    Annulus,
    Etcd,
    Redis,
}

impl System {
    pub fn name(self) -> &'static str {
        match self {
            Self::Annulus => "Annulus",
            Self::Etcd => "etcd",
            Self::Redis => "Redis",
        }
    }

    /// The first of this system's client modes that was chosen, or `None` if the system need not run.
    pub fn first_subject(self, args: &Compare) -> Option<Subject> {
        let subjects: &[Subject] = match self {
            Self::Annulus => &[Subject::Annulus, Subject::AnnulusUnary, Subject::AnnulusForwarded],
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
}

impl Store {
    /// Starts an empty store. `program` is the `annulus` binary.
    pub async fn start(env: &Env, system: System, args: &Compare, program: &Path) -> Result<Self> {
        let servers = match system {
            System::Annulus => Servers::Annulus(Box::new(Annulus::start(program).await?)),
            System::Etcd => {
                let mut dir = WorkDir::new("etcd")?;
                let started = Etcd::start(&args.etcd, &dir).await;
                Servers::Etcd(started.inspect_err(|_| dir.keep())?, dir)
            }
            System::Redis => {
                let mut dir = WorkDir::new("redis")?;
                let started = Redis::start(env, &args.redis, &dir).await;
                Servers::Redis(started.inspect_err(|_| dir.keep())?, dir)
            }
        };
        let space = Arc::new(Space::new(PREFIX, 0, args.value_bytes, &env.random));
        Ok(Self { system, servers, space })
    }

    /// Preloads keys until the store has `keys` of them, and waits until it is quiet.
    pub async fn grow(&self, env: &Env, keys: u64) -> Result<()> {
        let (name, space, first) = (self.system.name(), &self.space, self.space.keys());
        space.grow(keys);
        match &self.servers {
            Servers::Annulus(annulus) => preload(name, &annulus.patient(), space, first).await?,
            Servers::Etcd(etcd, _) => preload(name, &etcd.leader().await?, space, first).await?,
            Servers::Redis(redis, _) => preload(name, &redis.pipelined, space, first).await?,
        }
        settle(env, name, &self.processes()).await
    }

    /// Takes this store's turn in a round, and waits until it is quiet.
    pub async fn measure(&self, round: &mut Round<'_>) -> Result<()> {
        match &self.servers {
            Servers::Annulus(annulus) => Box::pin(annulus.measure(round, &self.space)).await?,
            Servers::Etcd(etcd, _) => Box::pin(etcd.measure(round, &self.space)).await?,
            Servers::Redis(redis, _) => Box::pin(redis.measure(round, &self.space)).await?,
        }
        settle(&round.env, self.system.name(), &self.processes()).await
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
