//! `cargo xtask nightly`: runs the checks that are too slow for CI or need more tools, mostly on the release artifacts.
//!
//! Scenarios are discovered from the harness's help, and scripts from `tests/interop`, so a new one cannot be
//! forgotten. The checks run one at a time, because many measure latencies. A failure or a missing tool fails its
//! check, and the rest still run. The run passes only if every check exits with 0.
//!
//! A check whose timing bound is noisy gets `--allow-slow` in [`RUNS`] or [`OTHERS`]. It then prints a miss and exits
//! with 0, but only if everything else has passed. No other failure can be excused.

#![expect(clippy::disallowed_methods, reason = "xtask does not use runtime::Disk")]

use std::fs::{self, File};
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, bail, ensure};

use crate::{dist, fuzz, python, step};

const LOGS: &str = "target/nightly";
const LIMIT_S: u32 = 1_200;
/// Starts the line in which a check reports a miss that `--allow-slow` has excused.
const MISSED_BOUND: &str = "missed a timing bound";

/// The harness commands that do not just run once with their defaults, each with the name of its check. The long
/// scenarios get less data or fewer faults. No bound is changed. `OLD` stands for the previous release, and `DYNAMIC`
/// for a dynamically linked build, because the static artifacts ignore the library that injects disk faults.
const RUNS: &[(&str, &str)] = &[
    ("campaign-ranges", "campaign --workload transfer,cycle,booking"),
    ("campaign-sled", "campaign --engine sled"),
    ("containers", "containers --from OLD"),
    ("deposed", "deposed --times 10"),
    // Two slow cores need 50 s to write the keys, which is close to the default TTL.
    ("expiry", "expiry --seconds 90"),
    ("failover", "failover --times 3"),
    ("flips", "flips --flips 400"),
    ("freshness", "freshness --reads 20000"),
    ("growth-24", "growth --steps 3,24,3 --clients 4 --merge-after 2s"),
    ("growth-merges", "growth --steps 3,10,3 --merge-after 2s"),
    ("http", "run --via http --seconds 60 --think-ms 20 --nemesis kill,partition"),
    ("kills", "kills --times 3"),
    ("lasting", "lasting --program DYNAMIC"),
    ("managerless", "managerless --seconds 10"),
    ("moves", "moves --keys 10000"),
    // Seven kills reach each state of a move. With one lane, the drained node would be no group's home.
    ("moves-joining", "moves --keys 1000 --clients 4 --lanes 2 --kills joining --times 7"),
    ("moves-leader", "moves --keys 1000 --clients 4 --lanes 2 --kills group-leader --times 7"),
    ("moves-leaving", "moves --keys 1000 --clients 4 --lanes 2 --kills leaving --times 7"),
    ("moves-manager", "moves --keys 1000 --clients 4 --lanes 2 --kills manager-leader --times 7"),
    ("once", "once --increments 1000"),
    ("power", "power --kills 5 --cuts 5 --program DYNAMIC"),
    (
        "redis",
        "run --via redis --seconds 12 --workload register,counter,bank \
         --think-ms 20 --clients 4 --nemesis kill,isolate",
    ),
    // One pause of a shared disk exceeds the bound on the p99; see docs/reference/scaling.md#node-catch-up.
    ("refill", "refill --puts 7000 --keys 500 --allow-slow"),
    // With its defaults, the scenario reverses only a change between three and five voters.
    ("replication-1-3", "replication --factors 1,3"),
    ("restarts", "restarts --puts 8000 --keys 500 --kills 3"),
    ("stuck", "stuck --times 1 --program DYNAMIC"),
    ("upgrade", "upgrade --from OLD"),
];

/// The checks that are neither harness commands nor scripts. `NEW` stands for the release artifact, and `COMMIT` for
/// the commit of the previous release. The seeds are split to keep each check well within the limit.
const OTHERS: &[(&str, &str)] = &[
    ("advisories", "cargo deny --locked check advisories"),
    // The goodput is compared with a separate run; see docs/performance.md#overload.
    ("bench-overload", "BENCH overload --seconds 40 --program NEW --allow-slow"),
    ("fuzz", "cargo xtask fuzz --seconds 120"),
    ("install-git", "target/install-git/bin/annulus demo"),
    ("install-path", "target/install-path/bin/annulus demo"),
    ("merge-model", "env LARGE_SCOPES=1 cargo test --locked -p annulus-raft --test merge_model"),
    ("python-oldest", "cargo xtask python oldest --program NEW"),
    ("python-released", "cargo xtask python released COMMIT --program NEW"),
    ("sim-0", "SIM --seeds 0..25"),
    ("sim-25", "SIM --seeds 25..50"),
    ("sim-50", "SIM --seeds 50..75"),
    ("sim-75", "SIM --seeds 75..100"),
    ("sim-merges", "SIM --merge-cases all"),
    ("sim-voters", "SIM --voters 5 --seeds 100..105"),
];

/// The scripts that could exceed the time limit as a whole, with all their parts. Each part is a check.
const PARTS: [(&str, &[&str]); 2] =
    [("large_data", &["overlap", "survive"]), ("standby", &["cost", "faults"])];

/// The programs besides the release artifacts: the word for one, its path in the target directory, and the arguments
/// that build it. The benchmark has the `dist` profile, because it must send several times more than the nodes apply.
const BUILDS: [(&str, &str, &str); 3] = [
    ("DYNAMIC", "release/annulus", "--release --package annulus"),
    ("SIM", "release/annulus-sim", "--release --package annulus-sim"),
    ("BENCH", "dist/annulus-bench", "--profile dist --package annulus-benches --features compare"),
];

struct Check {
    name: String,
    command: Vec<String>,
}

impl Check {
    fn new(name: &str, line: &str) -> Self {
        Self { name: name.into(), command: line.split(' ').map(Into::into).collect() }
    }

    /// Replaces a placeholder in the command. Returns whether the command had it.
    fn fill(&mut self, placeholder: &str, value: &str) -> bool {
        let word = self.command.iter_mut().find(|word| *word == placeholder);
        word.map(|word| value.clone_into(word)).is_some()
    }
}

/// Runs the named checks, or all. Returns `None` if the arguments are invalid.
pub fn run(args: &[&str]) -> Option<Result<()>> {
    let ["--from", old, names @ ..] = args else { return None };
    names.iter().all(|name| !name.starts_with('-')).then(|| nightly(old, names))
}

fn nightly(old: &str, names: &[&str]) -> Result<()> {
    let root = step::root()?;
    let old = std::path::absolute(old)?;
    let version = step::output(Command::new(&old).arg("version"))
        .context("--from must name the annulus binary of an earlier release")?;
    let python = python::with_all_packages()?;
    let built = dist::build("release")?;
    let text = |path: &Path| path.display().to_string();

    let harness = built.join("annulus-harness");
    let mut checks = scenarios(&step::output(Command::new(&harness).arg("--help"))?)?;
    checks.extend(OTHERS.iter().map(|(name, line)| Check::new(name, line)));
    for entry in fs::read_dir(root.join("tests/interop"))? {
        if let Some(name) = entry?.file_name().to_string_lossy().strip_suffix(".py") {
            checks.extend(script(name));
        }
    }
    checks.sort_by(|a, b| a.name.cmp(&b.name));
    let mut checks = select(checks, names)?;

    // The installs replace `release/annulus` in the target directory, so they precede the other builds.
    let mut problems = Vec::new();
    let url = format!("file://{}", root.display());
    for (name, source) in
        [("install-git", &["--git", &url, "annulus"][..]), ("install-path", &["--path", "annulus"])]
    {
        if checks.iter().any(|check| check.name == name)
            && let Err(error) = install(&root, name, source)
        {
            problems.push(format!("{name} failed ({error:#})"));
            checks.retain(|check| check.name != name);
        }
    }

    let mut fill = |word, value: &str| {
        checks.iter_mut().map(|check| usize::from(check.fill(word, value))).sum::<usize>() > 0
    };
    fill("HARNESS", &text(&harness));
    fill("PYTHON", &text(&python));
    fill("NEW", &text(&built.join("annulus")));
    fill("OLD", &text(&old));
    fill("COMMIT", commit(&version));
    for (word, path, args) in BUILDS {
        // Without `--target`, cargo puts a profile's directory one level higher.
        if fill(word, &text(&built.join("../..").join(path))) {
            let build: Vec<&str> =
                ["build", "--locked"].into_iter().chain(args.split(' ')).collect();
            step::run_cargo(&root, &build, &[])?;
        }
    }
    if checks.iter().any(|check| check.name == "fuzz") {
        // The build would use up the check's time.
        fuzz::build(&root)?;
    }
    if checks.iter().any(|check| check.name == "merge-model") {
        let build = ["test", "--locked", "-p", "annulus-raft", "--test", "merge_model", "--no-run"];
        step::run_cargo(&root, &build, &[])?;
    }
    problems.extend(run_checks(&root, &checks, LIMIT_S)?);
    step::report(&problems)
}

/// Installs the programs into `target/NAME`, and shares the target directory with the other builds.
fn install(root: &Path, name: &str, source: &[&str]) -> Result<()> {
    let destination = format!("target/{name}");
    let target = step::target(root).display().to_string();
    let args = ["install", "--locked", "--force", "--root", &destination, "--target-dir", &target];
    step::run_cargo(root, &[&args, source].concat(), &[])?;
    step::output(Command::new(root.join(destination).join("bin/kvctl")).arg("version")).map(drop)
}

/// Returns the checks of a script in `tests/interop`.
fn script(name: &str) -> Vec<Check> {
    let check = format!("interop-{name}");
    let mut line = format!("PYTHON -Bu tests/interop/{name}.py NEW");
    if ["balance", "tight_disks", "upgrade_history"].contains(&name) {
        line.push_str(" --old OLD");
    }
    let Some((_, parts)) = PARTS.iter().find(|(script, _)| *script == name) else {
        return vec![Check::new(&check, &line)];
    };
    let of_part = |part: &&str| {
        let mut check = Check::new(&format!("{check}-{part}"), &format!("{line} {part}"));
        // The static artifacts ignore the library that delays reads.
        if check.name == "interop-large_data-overlap" {
            check.fill("NEW", "DYNAMIC");
        }
        // The chart's default size would exceed the time limit.
        if check.name == "interop-large_data-survive" {
            check.command.push("--memory-mib=64".into());
        }
        check
    };
    parts.iter().map(of_part).collect()
}

/// Finds the commit in the output of `annulus version`.
fn commit(version: &str) -> &str {
    version.split(['(', ')']).nth(1).unwrap_or("unknown")
}

/// Returns at least one check for each command in the harness's help. `campaign` covers the command `run`.
fn scenarios(help: &str) -> Result<Vec<Check>> {
    let listed = help.lines().skip_while(|line| *line != "Commands:").skip(1);
    let listed: Vec<&str> = listed.map_while(|line| line.split_whitespace().next()).collect();
    ensure!(!listed.is_empty(), "`annulus-harness --help` lists no commands");
    let is_plain =
        |name: &&str| !["run", "help"].contains(name) && RUNS.iter().all(|run| run.0 != *name);
    let runs =
        listed.into_iter().filter(is_plain).map(|name| (name, name)).chain(RUNS.iter().copied());
    Ok(runs.map(|(name, line)| Check::new(name, &format!("HARNESS {line}"))).collect())
}

fn select(mut checks: Vec<Check>, names: &[&str]) -> Result<Vec<Check>> {
    let known: Vec<&str> = checks.iter().map(|check| check.name.as_str()).collect();
    if let Some(name) = names.iter().find(|name| !known.contains(name)) {
        bail!("no check is named {name:?}; choose from {}", known.join(", "));
    }
    checks.retain(|check| names.is_empty() || names.contains(&check.name.as_str()));
    Ok(checks)
}

/// Runs each check with its output in a log, and returns a line for each that fails.
fn run_checks(root: &Path, checks: &[Check], limit_s: u32) -> Result<Vec<String>> {
    fs::create_dir_all(root.join(LOGS))?;
    let mut missed_bounds = Vec::new();
    let mut problems = Vec::new();
    for Check { name, command } in checks {
        let path = format!("{LOGS}/{name}.log");
        let result = step::timed(name, || {
            let log = File::create(root.join(&path))?;
            let mut setpriv = Command::new("setpriv");
            // A check that runs cargo needs the environment of the builds, or it would repeat them within its limit.
            for (variable, value) in step::cargo(root, &[]).get_envs() {
                match value {
                    Some(value) => setpriv.env(variable, value),
                    None => setpriv.env_remove(variable),
                };
            }
            // `timeout` signals the check's process group, with its nodes. Ctrl-C does not reach that group, so
            // `setpriv` passes on the end of xtask. SIGINT lets the Python checks clean up.
            let status = setpriv
                .args([
                    "--pdeathsig=INT",
                    "timeout",
                    "--signal=INT",
                    "--kill-after=60",
                    &limit_s.to_string(),
                ])
                .args(command)
                .current_dir(root)
                .stdin(Stdio::null())
                .stdout(log.try_clone()?)
                .stderr(log)
                .status()
                .context("cannot run setpriv; install the package util-linux")?;
            ensure!(status.code() != Some(124), "stopped after {limit_s} s");
            ensure!(status.success(), "{status}");
            Ok(())
        });
        let log = fs::read(root.join(&path))?;
        let log = String::from_utf8_lossy(&log);
        let last_line = log.trim_end().lines().last().unwrap_or("no output");
        if let Err(error) = result {
            problems.push(format!("{name} failed ({error:#}): {last_line}; see {path}"));
        } else if let Some(line) = log.lines().find(|line| line.starts_with(MISSED_BOUND)) {
            missed_bounds.push(format!("{name} is known to be noisy, and {line}"));
        }
    }
    eprintln!("xtask: {} of {} checks passed", checks.len() - problems.len(), checks.len());
    for line in missed_bounds {
        eprintln!("{line}");
    }
    Ok(problems)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_scenarios_are_found_and_unknown_names_are_refused() {
        let help =
            "Usage: h\n\nCommands:\n  new  Test\n  upgrade  Test\n  help  Print\n\nOptions:\n  -h";
        let checks = |names| select(scenarios(help).unwrap(), names);
        assert_eq!(checks(&[]).unwrap().len(), RUNS.len() + 1);
        let mut chosen = checks(&["new", "upgrade"]).unwrap();
        assert!(!chosen[0].fill("OLD", "an old one") && chosen[1].fill("OLD", "an old one"));
        assert_eq!(chosen[0].command, ["HARNESS", "new"]);
        assert_eq!(chosen[1].command, ["HARNESS", "upgrade", "--from", "an old one"]);
        assert!(checks(&["new", "help"]).is_err());
        assert!(scenarios("").is_err());
    }

    #[test]
    fn commit_is_read_from_the_version() {
        assert_eq!(commit("annulus 0.1.4 (79e242a)\n"), "79e242a");
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn failure_crash_timeout_and_missing_tool_fail_even_after_a_missed_bound() {
        let root = tempfile::tempdir().unwrap();
        let fails = |end: &str, limit_s| {
            let mut check = Check::new("slow", "sh -c SCRIPT");
            check.fill("SCRIPT", &format!("echo {MISSED_BOUND}; exec 2>/dev/null; {end}"));
            !run_checks(root.path(), &[check], limit_s).unwrap().is_empty()
        };
        assert!(!fails("exit 0", 60));
        for end in ["exit 1", "kill -KILL $$", "./absent"] {
            assert!(fails(end, 60), "{end}");
        }
        assert!(fails("trap 'exit 0' INT; sleep 60", 1), "a timeout");
    }
}
