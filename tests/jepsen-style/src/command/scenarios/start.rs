//! Starts a scenario with its parsed options.

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;

use super::{Scenario, Seed, VolumeArgs};
use crate::scenarios::flood::Volume;
use crate::scenarios::{
    containers, cuts, dead, deposed, expiry, failover, flips, freshness, isolated, managerless,
    moves, once, power, refill, restarts, slow, stuck, tls, upgrade, watchers,
};
use crate::{kills, load};

impl VolumeArgs {
    fn with_puts(self, puts: u64) -> Volume {
        Volume { puts, keys: self.keys, value_bytes: self.value_bytes, callers: self.clients }
    }
}

/// Boxes the run of one scenario, so that the size of one future is not the size of all.
macro_rules! boxed {
    ($run:expr) => {
        async move { Box::pin($run).await }.boxed_local()
    };
}

impl Scenario {
    #[expect(clippy::too_many_lines, reason = "one short arm per scenario")]
    pub(in crate::command) fn start(self, reports: &Path) -> LocalBoxFuture<'_, Result<()>> {
        let secs = Duration::from_secs;
        match self {
            Self::Load { program, nodes, seconds, clients, reads, value_bytes } => {
                let (length, reads_percent) = (secs(seconds), reads);
                boxed!(load::run(&load::Options {
                    program: program.find()?,
                    nodes,
                    clients,
                    reads_percent,
                    value_bytes,
                    length
                }))
            }
            Self::Kills { program, times, seed } => {
                boxed!(kills::run(&program.find()?, times, seed.seed))
            }
            Self::Failover { program, times, rate, seed: Seed { seed } } => {
                boxed!(failover::run(&failover::Options {
                    program: program.find()?,
                    times,
                    rate,
                    seed
                }))
            }
            Self::Minority { program, writes } => boxed!(kills::minority(&program.find()?, writes)),
            Self::Freshness { program, reads, clients, faults, seed: Seed { seed } } => {
                boxed!(freshness::run(&freshness::Options {
                    program: program.find()?,
                    reads,
                    clients,
                    faults: faults.into(),
                    seed
                }))
            }
            Self::Isolated { program } => boxed!(isolated::run(&program.find()?)),
            Self::Deposed { program, times, seed } => {
                boxed!(deposed::run(&program.find()?, times, seed.seed))
            }
            Self::SlowApply { program, seconds, apply_ms, seed: Seed { seed } } => {
                let (length, max_apply_delay_ms) = (secs(seconds), apply_ms);
                boxed!(slow::run(
                    &slow::Options { program: program.find()?, length, max_apply_delay_ms, seed },
                    reports
                ))
            }
            Self::Moves {
                program,
                keys,
                value_bytes,
                clients,
                kills,
                times,
                lanes,
                seed: Seed { seed },
            } => {
                boxed!(moves::run(&moves::Options {
                    program: program.find()?,
                    keys,
                    value_bytes,
                    clients,
                    seed,
                    kills: kills.into(),
                    times,
                    lanes
                }))
            }
            Self::Growth { program, steps, keys, clients, seed: Seed { seed } } => {
                boxed!(moves::growth::run(&moves::growth::Options {
                    program: program.find()?,
                    steps,
                    keys,
                    clients,
                    seed
                }))
            }
            Self::Once { program, increments, clients, seed: Seed { seed } } => {
                boxed!(once::run(&once::Options {
                    program: program.find()?,
                    increments,
                    clients,
                    seed
                }))
            }
            Self::Cuts { program, increments, seed: Seed { seed } } => {
                boxed!(cuts::run(&cuts::Options { program: program.find()?, increments, seed }))
            }
            Self::Managerless { program, seconds, clients, seed } => {
                boxed!(managerless::run(&program.find()?, secs(seconds), clients, seed.seed))
            }
            Self::Dead { program, seed } => boxed!(dead::run(&program.find()?, seed.seed)),
            Self::Power { program, kills, cuts, engine, seed: Seed { seed } } => {
                boxed!(power::run(&power::Options {
                    program: program.find()?,
                    engine,
                    kills,
                    cuts,
                    seed
                }))
            }
            Self::Restarts { program, puts, volume, kills, segment_mib, engine } => {
                let volume = volume.with_puts(puts);
                boxed!(restarts::run(&restarts::Options {
                    program: program.find()?,
                    engine,
                    volume,
                    kills,
                    segment_mib
                }))
            }
            Self::Refill { program, puts, volume, rate, away_dir } => {
                let volume = volume.with_puts(puts);
                boxed!(refill::run(&refill::Options {
                    program: program.find()?,
                    volume,
                    rate,
                    away_dir
                }))
            }
            Self::Expiry { program, keys, seconds, rate } => {
                boxed!(expiry::run(&expiry::Options {
                    program: program.find()?,
                    keys,
                    ttl: secs(seconds),
                    rate
                }))
            }
            Self::Stuck { program, times, seed } => {
                boxed!(stuck::run(&program.find()?, times, seed.seed))
            }
            Self::Flips { program, flips, seed } => {
                boxed!(flips::run(&program.find()?, flips, seed.seed))
            }
            Self::Upgrade { from, program, clients, seed: Seed { seed } } => {
                boxed!(upgrade::run(&upgrade::Options {
                    old: from,
                    new: program.find()?,
                    clients,
                    seed
                }))
            }
            Self::Watchers {
                program,
                watchers,
                leader_changes,
                restarts,
                joins,
                rate,
                seed: Seed { seed },
            } => {
                let write_interval = Duration::from_micros(1_000_000 / rate);
                boxed!(watchers::run(&watchers::Options {
                    program: program.find()?,
                    watchers,
                    leader_changes,
                    restarts,
                    joins,
                    write_interval,
                    seed
                }))
            }
            Self::Tls { program, clients, seed } => {
                boxed!(tls::run(&program.find()?, clients, seed.seed))
            }
            Self::Containers { from, context, deploy, seed: Seed { seed } } => {
                boxed!(containers::run(&containers::Options { context, old: from, deploy, seed }))
            }
        }
    }
}
