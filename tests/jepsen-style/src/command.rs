//! The command line of the harness: `run` (judged; `registers` is short for its first workload), `kills`,
//! `minority`, `load` (figures, no verdict), and the scenarios, each of which prints its figures and judges
//! them.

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
    moves, once, power, refill, restarts, slow, stuck, upgrade,
};
use crate::workloads::{Kind, Shape};

const USAGE: &str = "\
usage: annulus-harness run --program PATH [--workload register|set|counter|bank|modes] [--nodes 3]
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
       annulus-harness containers --from PATH [--context target/image] [--deploy deploy] [--seed 1]

run        real processes under nemeses, in turns; what clients saw is judged by the workload's checker
           nemeses: kill, kill-all, stop, pause, none; halves, isolate, one-way (all: partition);
           drain, weight, add-node (all: moves)
kills      kill -9 of a leader, then of all, each so many times under load; gaps, and nothing lost
failover   a leader killed, then one stopped, each so many times, in an open loop of --rate operations a
           second through one client: the longest wait of any key, and nothing lost
minority   two of three killed: later writes are refused for good
freshness  session and bounded reads under kills and moves: nothing too old, few refusals
isolated   a replica alone: `any` answers, its bound grows with the time, other reads are refused
deposed    reads put into the socket of a stopped leader that has a successor: nothing old
slow-apply leaders that apply late: reads there and strict ones at followers are linearizable
moves      3 -> 4 -> 5 -> 3 nodes under load, or replicas that move while processes are killed:
           nothing lost or doubled, seats by quota, what it cost
once       one reply in three is lost with its connection; increments are exact all the same, also
           across a reseat, a kill and a change of leaders
cuts       connections are cut inside messages; increments through one shared client are exact all the same
managerless  all managers killed under load, then all storage nodes killed and started again
upgrade    nodes of one binary (--from) are upgraded one by one to another (--program) under load, also of the
           old kvctl: no operation fails, nothing is lost
containers a cluster in containers: from the images through joins, a cut network and an update from the binary
           --from to the last drain, under load; needs podman, podman-compose and `cargo xtask dist`
power      all nodes killed, or without power, again and again, while logs are cut: every engine opens,
           nothing is lost
restarts   nodes killed and started amid puts at full speed: time to the first answer, memory, size of the log
refill     a node is down while more is overwritten than logs hold: what its snapshots cost the other nodes
expiry     all keys expire together after --seconds: p99 of other requests, and whether the disk space returns
stuck      engines whose writes hang, then fail: no election; the nodes end, and serve again when started
flips      bits flip in the files of a stopped node, 20 for each start: nothing wrong is returned, and it heals
dead       a node killed for good is replaced; it returns with an empty folder and with its old one
load       a closed loop on a fresh cluster; prints operations per second and what they cost";

struct Arguments<'a>(&'a [String]);

impl Arguments<'_> {
    fn text(&self, name: &str) -> Result<Option<&str>> {
        let Some(place) = self.0.iter().position(|argument| argument == name) else {
            return Ok(None);
        };
        let value = self.0.get(place + 1).with_context(|| format!("{name} needs a value"))?;
        Ok(Some(value))
    }

    fn number(&self, name: &str, default: u64) -> Result<u64> {
        match self.text(name)? {
            None => Ok(default),
            Some(text) => text.parse().with_context(|| format!("{name}: not a number: {text}")),
        }
    }

    /// A number that is not zero.
    fn count(&self, name: &str, default: u64) -> Result<u64> {
        let count = self.number(name, default)?;
        ensure!(count >= 1, "{name}: at least 1, not 0");
        Ok(count)
    }
}

/// Runs one command.
///
/// # Errors
/// When the command line makes no sense, the run failed, or its verdict is bad.
pub fn run(arguments: &[String], reports: &Path) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let given = Arguments(arguments);
    match arguments.first().map(String::as_str) {
        Some("run" | "registers") => runtime.block_on(judged(&given, reports)),
        Some("kills") => {
            let (times, seed) = (given.number("--times", 10)?, given.number("--seed", 1)?);
            let program = program(&given)?;
            runtime.block_on(crate::kills::run(&program, times, seed))
        }
        Some("failover") => {
            let options = failover::Options {
                program: program(&given)?,
                times: given.number("--times", 20)?,
                rate: given.number("--rate", 1000)?,
                seed: given.number("--seed", 1)?,
            };
            runtime.block_on(failover::run(&options))
        }
        Some("minority") => {
            let (program, writes) = (program(&given)?, given.number("--writes", 1000)?);
            runtime.block_on(crate::kills::minority(&program, writes))
        }
        Some("freshness") => runtime.block_on(freshness::run(&fresh(&given)?)),
        Some("isolated") => runtime.block_on(isolated::run(&program(&given)?)),
        Some("deposed") => {
            let (times, seed) = (given.number("--times", 100)?, given.number("--seed", 1)?);
            runtime.block_on(deposed::run(&program(&given)?, times, seed))
        }
        Some("slow-apply") => runtime.block_on(slow::run(&slowed(&given)?, reports)),
        Some("moves") => runtime.block_on(moved(&given)),
        Some("once") => {
            let options = once::Options {
                program: program(&given)?,
                increments: given.number("--increments", 10_000)?,
                clients: given.number("--clients", 8)?,
                seed: given.number("--seed", 1)?,
            };
            runtime.block_on(once::run(&options))
        }
        Some("cuts") => {
            let options = cuts::Options {
                program: program(&given)?,
                increments: given.number("--increments", 10_000)?,
                seed: given.number("--seed", 1)?,
            };
            runtime.block_on(cuts::run(&options))
        }
        Some("managerless") => {
            let length = Duration::from_secs(given.number("--seconds", 60)?);
            let (clients, seed) = (given.number("--clients", 16)?, given.number("--seed", 1)?);
            runtime.block_on(managerless::run(&program(&given)?, length, clients, seed))
        }
        Some("dead") => {
            let (program, seed) = (program(&given)?, given.number("--seed", 1)?);
            runtime.block_on(dead::run(&program, seed))
        }
        Some("power") => {
            let options = power::Options {
                engine: given.text("--engine")?.unwrap_or("fjall").to_owned(),
                program: program(&given)?,
                kills: given.number("--kills", 200)?,
                cuts: given.number("--cuts", 100)?,
                seed: given.number("--seed", 1)?,
            };
            runtime.block_on(power::run(&options))
        }
        Some("restarts") => runtime.block_on(restarts::run(&restarts::Options {
            engine: given.text("--engine")?.unwrap_or("fjall").to_owned(),
            program: program(&given)?,
            volume: volume(&given, 86_000)?,
            kills: given.number("--kills", 6)?,
            segment_mib: given.count("--segment-mib", 16)?,
        })),
        Some("refill") => runtime.block_on(refill::run(&refill::Options {
            program: program(&given)?,
            volume: volume(&given, 21_600)?,
            rate: given.count("--rate", 500)?,
            away_dir: given.text("--away-dir")?.map(PathBuf::from),
        })),
        Some("expiry") => runtime.block_on(expiry::run(&expiry::Options {
            program: program(&given)?,
            keys: given.count("--keys", 1_000_000)?,
            ttl: Duration::from_secs(given.count("--seconds", 60)?),
            rate: given.count("--rate", 1_000)?,
        })),
        Some("stuck") => {
            let (times, seed) = (given.number("--times", 5)?, given.number("--seed", 1)?);
            runtime.block_on(stuck::run(&program(&given)?, times, seed))
        }
        Some("flips") => {
            let (flips, seed) = (given.number("--flips", 1_000)?, given.number("--seed", 1)?);
            runtime.block_on(flips::run(&program(&given)?, flips, seed))
        }
        Some("upgrade") => {
            let options = upgrade::Options {
                old: binary(&given, "--from")?,
                new: program(&given)?,
                clients: given.number("--clients", 8)?,
                seed: given.number("--seed", 1)?,
            };
            runtime.block_on(upgrade::run(&options))
        }
        Some("containers") => {
            let options = containers::Options {
                context: given.text("--context")?.unwrap_or("target/image").into(),
                old: binary(&given, "--from")?,
                deploy: given.text("--deploy")?.unwrap_or("deploy").into(),
                seed: given.number("--seed", 1)?,
            };
            runtime.block_on(containers::run(&options))
        }
        Some("load") => runtime.block_on(loaded(&given)),
        Some("--help" | "help") => {
            println!("{USAGE}");
            Ok(())
        }
        _ => bail!("{USAGE}"),
    }
}

fn program(given: &Arguments<'_>) -> Result<PathBuf> {
    binary(given, "--program")
}

fn binary(given: &Arguments<'_>, name: &str) -> Result<PathBuf> {
    let path = given.text(name)?.with_context(|| format!("{name} is missing"))?;
    let path = PathBuf::from(path);
    path.canonicalize().with_context(|| format!("there is no binary at {}", path.display()))
}

fn volume(given: &Arguments<'_>, puts: u64) -> Result<Volume> {
    let value_bytes = given.count("--value-bytes", 100_000)?;
    ensure!(
        value_bytes <= VALUE_BYTES as u64,
        "--value-bytes: at most {VALUE_BYTES}, not {value_bytes}"
    );
    Ok(Volume {
        puts: given.count("--puts", puts)?,
        keys: given.count("--keys", 5_000)?,
        value_bytes,
        callers: given.count("--clients", 12)?,
    })
}

fn fresh(given: &Arguments<'_>) -> Result<freshness::Options> {
    let faults = given.text("--faults")?.unwrap_or("kill,moves");
    Ok(freshness::Options {
        program: program(given)?,
        reads: given.number("--reads", 200_000)?,
        clients: given.number("--clients", 16)?,
        faults: freshness::Fault::list(faults).context("--faults: kill, moves or none")?,
        seed: given.number("--seed", 1)?,
    })
}

fn slowed(given: &Arguments<'_>) -> Result<slow::Options> {
    Ok(slow::Options {
        program: program(given)?,
        length: Duration::from_secs(given.number("--seconds", 30)?),
        apply_ms_most: given.number("--apply-ms", 200)?,
        seed: given.number("--seed", 1)?,
    })
}

async fn judged(given: &Arguments<'_>, reports: &Path) -> Result<()> {
    let workload = given.text("--workload")?.unwrap_or("register");
    let nemeses = Nemesis::parse_list(given.text("--nemesis")?.unwrap_or("kill"));
    let shape = Shape {
        clients: given.number("--clients", 8)?,
        keys: given.number("--keys", 16)?,
        nodes: u32::try_from(given.number("--nodes", 3)?)?,
        deadline: Duration::from_secs(5),
    };
    ensure!(shape.clients >= 1, "--clients: at least 1, not {}", shape.clients);
    ensure!(shape.keys >= 2, "--keys: at least 2, not {}", shape.keys);
    let options = Options {
        program: program(given)?,
        workload: Kind::parse(workload)
            .context("--workload: register, set, counter, bank or modes")?,
        shape,
        nemeses: nemeses.context("--nemesis: a name is not known, see --help")?,
        length: Duration::from_secs(given.number("--seconds", 60)?),
        seed: given.number("--seed", 1)?,
    };
    let report = crate::run::run(&options, reports).await?;
    for step in &report.steps {
        println!("nemesis: {step}");
    }
    let counts = report.counts;
    println!(
        "operations: {} answered, {} certainly not applied, {} unknown",
        counts.answered, counts.failed, counts.unknown
    );
    println!("{}; history in {}", report.verdict, report.folder.display());
    Ok(())
}

async fn moved(given: &Arguments<'_>) -> Result<()> {
    let kills = given.text("--kills")?.unwrap_or("none");
    let kills = moves::Kill::parse(kills)
        .context("--kills: none, leaving, joining, group-leader, manager-leader or all")?;
    let options = moves::Options {
        program: program(given)?,
        keys: given.number("--keys", 100_000)?,
        value_bytes: usize::try_from(given.number("--value-bytes", 100)?)?,
        clients: given.number("--clients", 16)?,
        seed: given.number("--seed", 1)?,
        kills,
        times: given.number("--times", 10)?,
        lanes: u32::try_from(given.number("--lanes", 4)?)?,
    };
    Box::pin(moves::run(&options)).await
}

async fn loaded(given: &Arguments<'_>) -> Result<()> {
    let options = load::Options {
        program: program(given)?,
        nodes: u16::try_from(given.number("--nodes", 3)?)?,
        clients: given.number("--clients", 64)?,
        reads_percent: given.number("--reads", 50)?,
        value_bytes: usize::try_from(given.number("--value-bytes", 100)?)?,
        length: Duration::from_secs(given.number("--seconds", 10)?),
    };
    load::run(&options).await
}
