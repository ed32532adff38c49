//! The harness's command line.
//!
//! `run` checks a workload under faults, and `registers` is short for `run --workload register`. `load` only prints
//! measurements. `kills`, `minority` and the scenarios print measurements and check them.

use std::path::{Path, PathBuf};
use std::time::Duration;

use annulus_types::limits::VALUE_BYTES;
use anyhow::{Context, Result, bail, ensure};

use crate::load;
use crate::nemesis::Nemesis;
use crate::run::Options;
use crate::scenarios::flood::Volume;
use crate::scenarios::{
    containers, cuts, dead, deposed, expiry, failover, flips, freshness, isolated, managerless,
    moves, once, power, refill, restarts, slow, stuck, tls, upgrade, watchers,
};
use crate::workloads::{Kind, Shape};

const USAGE: &str = "\
usage: annulus-harness run --program PATH [--workload register,...] [--nodes 3]
                           [--nemesis N,...] [--seconds 60] [--clients 8] [--keys 16] [--seed 1]
       annulus-harness registers ... (run --workload register ...)
       annulus-harness load --program PATH [--nodes 3] [--seconds 10] [--clients 64]
                            [--reads 50] [--value-bytes 100]
       annulus-harness kills --program PATH [--times 10] [--seed 1]
       annulus-harness failover --program PATH [--times 20] [--rate 1000] [--seed 1]
       annulus-harness minority --program PATH [--writes 1000]
       annulus-harness freshness --program PATH [--reads 200000] [--clients 16]
                                 [--faults kill,moves] [--seed 1]
       annulus-harness isolated --program PATH
       annulus-harness deposed --program PATH [--times 100] [--seed 1]
       annulus-harness slow-apply --program PATH [--seconds 30] [--apply-ms 200] [--seed 1]
       annulus-harness moves --program PATH [--keys 100000] [--value-bytes 100] [--clients 16]
                             [--kills none|leaving|joining|group-leader|manager-leader|all]
                             [--times 10] [--lanes 4] [--seed 1]
       annulus-harness growth --program PATH [--steps 1,3,6,9,3] [--keys 10000] [--clients 8] [--seed 1]
       annulus-harness once --program PATH [--increments 10000] [--clients 8] [--seed 1]
       annulus-harness cuts --program PATH [--increments 10000] [--seed 1]
       annulus-harness managerless --program PATH [--seconds 60] [--clients 16] [--seed 1]
       annulus-harness dead --program PATH [--seed 1]
       annulus-harness power --program PATH [--kills 200] [--cuts 100] [--seed 1] [--engine fjall]
       annulus-harness restarts --program PATH [--puts 86000] [--keys 5000] [--value-bytes 100000]
                                [--clients 12] [--kills 6] [--segment-mib 16] [--engine fjall]
       annulus-harness refill --program PATH [--puts 21600] [--keys 5000] [--value-bytes 100000]
                              [--clients 12] [--rate 500] [--away-dir PATH]
       annulus-harness expiry --program PATH [--keys 1000000] [--seconds 60] [--rate 1000]
       annulus-harness stuck --program PATH [--times 5] [--seed 1]
       annulus-harness flips --program PATH [--flips 1000] [--seed 1]
       annulus-harness upgrade --from PATH --program PATH [--clients 8] [--seed 1]
       annulus-harness watchers --program PATH [--watchers 1000] [--leader-changes 10] [--restarts 3]
                                [--joins 1] [--rate 20] [--seed 1]
       annulus-harness tls --program PATH [--clients 8] [--seed 1]
       annulus-harness containers --from PATH [--context target/image] [--deploy deploy] [--seed 1]

run          Run workloads together while nemeses take turns injecting faults, then check their histories.
             Workloads: register, set, counter, bank, modes, watch, lease, lock, append.
             Nemeses: kill, kill-all, stop, pause, none; halves, isolate, one-way (alias for these three:
             partition); drain, weight, add-node (alias for these three: moves).
kills        Kill a leader, then all nodes, --times times each under load. Report write gaps and check for
             lost writes.
failover     Kill a leader, then pause one, --times times each under an open-loop load of --rate operations
             per second. Check the longest wait of any key, and check for lost writes.
minority     Kill two of three nodes. Later writes must be rejected and never applied.
freshness    Check that session and bounded reads are fresh and rarely rejected during kills and moves.
isolated     Isolate a replica. It must serve `any` reads with a growing staleness bound and reject others.
deposed      Queue reads in the socket of a paused leader that has been replaced. None may be stale.
slow-apply   Delay apply on leaders. Leader reads and strict follower reads must stay linearizable.
moves        Resize 3 -> 4 -> 5 -> 3 nodes under load, or kill processes while replicas move. Check for lost
             or duplicate writes and for exact quotas, and report the cost.
growth       Add and drain nodes under load, to each cluster size in --steps. No request may fail, no write may be
             lost or duplicated, and each step must end balanced. Report the write pause around splits.
once         Drop one reply in three with its connection. Increments must apply exactly once, also across a
             replica replacement, a kill and a leader change.
cuts         Cut connections mid-message. Increments through one shared client must apply exactly once.
managerless  Kill all managers under load, then kill and restart all storage nodes.
upgrade      Upgrade nodes one by one from --from to --program under load, including load from the old kvctl.
             Then finish the upgrade and grow to 9 nodes. No operation may fail and no write may be lost.
watchers     Every watcher of a prefix must receive each of --rate writes per second exactly once, through leader
             changes, restarts and joins.
tls          Turn on TLS and authentication, then rotate the certificates and the CA, under load. No operation may
             fail. Then revoke a token, which every node must refuse within 2 s.
containers   Run a cluster in containers under load, through joins, a network outage, an upgrade from --from
             and a drain. Needs podman, podman-compose and `cargo xtask dist`.
power        Repeatedly kill all nodes or simulate power loss while logs are purged. Every engine must reopen
             and no write may be lost.
restarts     Kill and restart nodes under full write load. Check time to first response, memory and log size.
refill       Keep a node down until it is behind the purged logs, then measure the cost of its catch-up.
expiry       Expire all keys together after --seconds. Check the p99 latency of other requests and that disk
             space is reclaimed.
stuck        Make engine writes hang, then fail. A hang must not cause an election; on a failure the node must
             exit, and serve again after a restart.
flips        Flip bits in the files of a stopped node, 20 per restart. The node must never return wrong data
             and must be repaired.
dead         Kill a node until it is replaced, then bring it back with an empty and with its old data directory.
load         Run a closed-loop load on a new cluster and print throughput and resource usage.";

struct Arguments<'a>(&'a [String]);

impl Arguments<'_> {
    fn text(&self, name: &str) -> Result<Option<&str>> {
        let Some(index) = self.0.iter().position(|argument| argument == name) else {
            return Ok(None);
        };
        let value = self.0.get(index + 1).with_context(|| format!("{name} needs a value"))?;
        Ok(Some(value))
    }

    fn number(&self, name: &str, default: u64) -> Result<u64> {
        match self.text(name)? {
            None => Ok(default),
            Some(text) => {
                text.parse().with_context(|| format!("{name}: expected a number, got {text}"))
            }
        }
    }

    /// Parses a number that must be greater than zero.
    fn count(&self, name: &str, default: u64) -> Result<u64> {
        let count = self.number(name, default)?;
        ensure!(count >= 1, "{name} must be at least 1");
        Ok(count)
    }
}

/// Runs one command. Fails on invalid arguments, on an error during the run, or on a failed check.
pub fn run(arguments: &[String], reports: &Path) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let args = Arguments(arguments);
    match arguments.first().map(String::as_str) {
        Some("run" | "registers") => runtime.block_on(run_workload(&args, reports)),
        Some("kills") => {
            let (times, seed) = (args.number("--times", 10)?, args.number("--seed", 1)?);
            let program = program(&args)?;
            runtime.block_on(crate::kills::run(&program, times, seed))
        }
        Some("failover") => {
            let options = failover::Options {
                program: program(&args)?,
                times: args.number("--times", 20)?,
                rate: args.number("--rate", 1000)?,
                seed: args.number("--seed", 1)?,
            };
            runtime.block_on(failover::run(&options))
        }
        Some("minority") => {
            let (program, writes) = (program(&args)?, args.number("--writes", 1000)?);
            runtime.block_on(crate::kills::minority(&program, writes))
        }
        Some("freshness") => runtime.block_on(freshness::run(&freshness_options(&args)?)),
        Some("isolated") => runtime.block_on(isolated::run(&program(&args)?)),
        Some("deposed") => {
            let (times, seed) = (args.number("--times", 100)?, args.number("--seed", 1)?);
            runtime.block_on(deposed::run(&program(&args)?, times, seed))
        }
        Some("slow-apply") => runtime.block_on(slow::run(&slow_apply_options(&args)?, reports)),
        Some("moves") => runtime.block_on(run_moves(&args)),
        Some("growth") => runtime.block_on(run_growth(&args)),
        Some("once") => {
            let options = once::Options {
                program: program(&args)?,
                increments: args.number("--increments", 10_000)?,
                clients: args.number("--clients", 8)?,
                seed: args.number("--seed", 1)?,
            };
            runtime.block_on(once::run(&options))
        }
        Some("cuts") => {
            let options = cuts::Options {
                program: program(&args)?,
                increments: args.number("--increments", 10_000)?,
                seed: args.number("--seed", 1)?,
            };
            runtime.block_on(cuts::run(&options))
        }
        Some("managerless") => {
            let length = Duration::from_secs(args.number("--seconds", 60)?);
            let (clients, seed) = (args.number("--clients", 16)?, args.number("--seed", 1)?);
            runtime.block_on(managerless::run(&program(&args)?, length, clients, seed))
        }
        Some("dead") => {
            let (program, seed) = (program(&args)?, args.number("--seed", 1)?);
            runtime.block_on(dead::run(&program, seed))
        }
        Some("power") => {
            let options = power::Options {
                engine: args.text("--engine")?.unwrap_or("fjall").to_owned(),
                program: program(&args)?,
                kills: args.number("--kills", 200)?,
                cuts: args.number("--cuts", 100)?,
                seed: args.number("--seed", 1)?,
            };
            runtime.block_on(power::run(&options))
        }
        Some("restarts") => runtime.block_on(restarts::run(&restarts::Options {
            engine: args.text("--engine")?.unwrap_or("fjall").to_owned(),
            program: program(&args)?,
            volume: volume(&args, 86_000)?,
            kills: args.number("--kills", 6)?,
            segment_mib: args.count("--segment-mib", 16)?,
        })),
        Some("refill") => runtime.block_on(refill::run(&refill::Options {
            program: program(&args)?,
            volume: volume(&args, 21_600)?,
            rate: args.count("--rate", 500)?,
            away_dir: args.text("--away-dir")?.map(PathBuf::from),
        })),
        Some("expiry") => runtime.block_on(expiry::run(&expiry::Options {
            program: program(&args)?,
            keys: args.count("--keys", 1_000_000)?,
            ttl: Duration::from_secs(args.count("--seconds", 60)?),
            rate: args.count("--rate", 1_000)?,
        })),
        Some("stuck") => {
            let (times, seed) = (args.number("--times", 5)?, args.number("--seed", 1)?);
            runtime.block_on(stuck::run(&program(&args)?, times, seed))
        }
        Some("flips") => {
            let (flips, seed) = (args.number("--flips", 1_000)?, args.number("--seed", 1)?);
            runtime.block_on(flips::run(&program(&args)?, flips, seed))
        }
        Some("upgrade") => {
            let options = upgrade::Options {
                old: binary(&args, "--from")?,
                new: program(&args)?,
                clients: args.number("--clients", 8)?,
                seed: args.number("--seed", 1)?,
            };
            runtime.block_on(upgrade::run(&options))
        }
        Some("containers") => {
            let options = containers::Options {
                context: args.text("--context")?.unwrap_or("target/image").into(),
                old: binary(&args, "--from")?,
                deploy: args.text("--deploy")?.unwrap_or("deploy").into(),
                seed: args.number("--seed", 1)?,
            };
            runtime.block_on(containers::run(&options))
        }
        Some("watchers") => runtime.block_on(watchers::run(&watchers_options(&args)?)),
        Some("tls") => {
            let (clients, seed) = (args.count("--clients", 8)?, args.number("--seed", 1)?);
            runtime.block_on(tls::run(&program(&args)?, clients, seed))
        }
        Some("load") => runtime.block_on(run_load(&args)),
        Some("--help" | "help") => {
            println!("{USAGE}");
            Ok(())
        }
        _ => bail!("{USAGE}"),
    }
}

fn program(args: &Arguments<'_>) -> Result<PathBuf> {
    binary(args, "--program")
}

fn binary(args: &Arguments<'_>, name: &str) -> Result<PathBuf> {
    let path = args.text(name)?.with_context(|| format!("{name} is required"))?;
    let path = PathBuf::from(path);
    path.canonicalize().with_context(|| format!("no binary found at {}", path.display()))
}

fn volume(args: &Arguments<'_>, puts: u64) -> Result<Volume> {
    let value_bytes = args.count("--value-bytes", 100_000)?;
    ensure!(
        value_bytes <= VALUE_BYTES as u64,
        "--value-bytes must be at most {VALUE_BYTES}, got {value_bytes}"
    );
    Ok(Volume {
        puts: args.count("--puts", puts)?,
        keys: args.count("--keys", 5_000)?,
        value_bytes,
        callers: args.count("--clients", 12)?,
    })
}

fn freshness_options(args: &Arguments<'_>) -> Result<freshness::Options> {
    let faults = args.text("--faults")?.unwrap_or("kill,moves");
    Ok(freshness::Options {
        program: program(args)?,
        reads: args.number("--reads", 200_000)?,
        clients: args.number("--clients", 16)?,
        faults: freshness::Fault::list(faults).context("--faults: expected kill, moves or none")?,
        seed: args.number("--seed", 1)?,
    })
}

fn watchers_options(args: &Arguments<'_>) -> Result<watchers::Options> {
    let rate = args.count("--rate", 20)?;
    ensure!(rate <= 1_000, "--rate must be at most 1000, got {rate}");
    Ok(watchers::Options {
        program: program(args)?,
        watchers: args.count("--watchers", 1_000)?,
        leader_changes: args.number("--leader-changes", 10)?,
        restarts: args.number("--restarts", 3)?,
        joins: args.number("--joins", 1)?,
        write_interval: Duration::from_micros(1_000_000 / rate),
        seed: args.number("--seed", 1)?,
    })
}

fn slow_apply_options(args: &Arguments<'_>) -> Result<slow::Options> {
    Ok(slow::Options {
        program: program(args)?,
        length: Duration::from_secs(args.number("--seconds", 30)?),
        max_apply_delay_ms: args.number("--apply-ms", 200)?,
        seed: args.number("--seed", 1)?,
    })
}

async fn run_workload(args: &Arguments<'_>, reports: &Path) -> Result<()> {
    let workload = args.text("--workload")?.unwrap_or("register");
    let nemeses = Nemesis::parse_list(args.text("--nemesis")?.unwrap_or("kill"));
    let shape = Shape {
        clients: args.number("--clients", 8)?,
        keys: args.number("--keys", 16)?,
        nodes: u32::try_from(args.number("--nodes", 3)?)?,
        deadline: Duration::from_secs(5),
        max_pause: Duration::from_millis(30),
    };
    ensure!(shape.clients >= 1, "--clients must be at least 1, got {}", shape.clients);
    ensure!(shape.keys >= 2, "--keys must be at least 2, got {}", shape.keys);
    let mut workloads = Vec::new();
    for name in workload.split(',') {
        let names = Kind::NAMES.map(|(name, _)| name).join(", ");
        let kind = Kind::parse(name);
        let kind = kind.with_context(|| format!("--workload: expected {names}, got {name:?}"))?;
        ensure!(!workloads.contains(&kind), "--workload names {name} twice");
        workloads.push(kind);
    }
    let options = Options {
        program: program(args)?,
        workloads,
        shape,
        nemeses: nemeses.context("--nemesis: unknown fault; see --help for the names")?,
        length: Duration::from_secs(args.number("--seconds", 60)?),
        seed: args.number("--seed", 1)?,
    };
    let report = crate::run::run(&options, reports).await?;
    for step in &report.steps {
        println!("nemesis: {step}");
    }
    let counts = report.counts;
    println!(
        "operations: {} succeeded, {} definitely not applied, {} unknown",
        counts.succeeded, counts.failed, counts.unknown
    );
    println!("{}", report.verdicts.join("\n"));
    Ok(())
}

async fn run_moves(args: &Arguments<'_>) -> Result<()> {
    let kills = args.text("--kills")?.unwrap_or("none");
    let kills = moves::Kill::parse(kills)
        .context("--kills: expected none, leaving, joining, group-leader, manager-leader or all")?;
    let options = moves::Options {
        program: program(args)?,
        keys: args.number("--keys", 100_000)?,
        value_bytes: usize::try_from(args.number("--value-bytes", 100)?)?,
        clients: args.number("--clients", 16)?,
        seed: args.number("--seed", 1)?,
        kills,
        times: args.number("--times", 10)?,
        lanes: u32::try_from(args.count("--lanes", 4)?)?,
    };
    Box::pin(moves::run(&options)).await
}

async fn run_growth(args: &Arguments<'_>) -> Result<()> {
    let text = args.text("--steps")?.unwrap_or("1,3,6,9,3");
    let steps: Result<Vec<u16>, _> = text.split(',').map(str::parse).collect();
    let options = moves::growth::Options {
        steps: steps
            .with_context(|| format!("--steps: expected node counts such as 1,3,6, got {text}"))?,
        program: program(args)?,
        keys: args.number("--keys", 10_000)?,
        clients: args.number("--clients", 8)?,
        seed: args.number("--seed", 1)?,
    };
    Box::pin(moves::growth::run(&options)).await
}

async fn run_load(args: &Arguments<'_>) -> Result<()> {
    let options = load::Options {
        program: program(args)?,
        nodes: u16::try_from(args.number("--nodes", 3)?)?,
        clients: args.number("--clients", 64)?,
        reads_percent: args.number("--reads", 50)?,
        value_bytes: usize::try_from(args.number("--value-bytes", 100)?)?,
        length: Duration::from_secs(args.number("--seconds", 10)?),
    };
    load::run(&options).await
}
