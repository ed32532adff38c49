//! `cargo xtask nightly`: runs every scenario of the harness and every interoperability check on the release artifacts.
//!
//! The checks are discovered from the harness's help and from `tests/interop`, so a new one cannot be forgotten. They
//! run one at a time, because many measure latencies. A failure or a missing tool fails its check, and the rest still
//! run.

#![expect(clippy::disallowed_methods, reason = "xtask does not use runtime::Disk")]

use std::fs::{self, File};
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, bail, ensure};

use crate::{dist, python, step};

const LOGS: &str = "target/nightly";
const LIMIT_S: u32 = 1_200;

/// The harness commands that do not just run once with their defaults, each with the name of its check. The long
/// scenarios get less data or fewer faults. No bound is changed. `OLD` stands for the previous release, and `DYNAMIC`
/// for a dynamically linked build, because the static artifacts ignore the library that injects disk faults.
const RUNS: &[(&str, &str)] = &[
    ("containers", "containers --from OLD"),
    ("deposed", "deposed --times 10"),
    ("failover", "failover --times 3"),
    ("flips", "flips --flips 400"),
    ("freshness", "freshness --reads 20000"),
    ("kills", "kills --times 3"),
    ("managerless", "managerless --seconds 10"),
    ("moves", "moves --keys 10000"),
    // Seven kills reach each state of a move. With one lane, the drained node would be no group's home.
    ("moves-joining", "moves --keys 1000 --clients 4 --lanes 2 --kills joining --times 7"),
    ("moves-leader", "moves --keys 1000 --clients 4 --lanes 2 --kills group-leader --times 7"),
    ("moves-leaving", "moves --keys 1000 --clients 4 --lanes 2 --kills leaving --times 7"),
    ("moves-manager", "moves --keys 1000 --clients 4 --lanes 2 --kills manager-leader --times 7"),
    ("once", "once --increments 1000"),
    ("power", "power --kills 5 --cuts 5 --program DYNAMIC"),
    ("refill", "refill --puts 7000 --keys 500"),
    ("restarts", "restarts --puts 8000 --keys 500 --kills 3"),
    ("stuck", "stuck --times 1 --program DYNAMIC"),
    ("upgrade", "upgrade --from OLD"),
];

struct Check {
    name: String,
    command: Vec<String>,
}

/// Runs the named checks, or all. Returns `None` if the arguments are invalid.
pub fn run(args: &[&str]) -> Option<Result<()>> {
    let ["--from", old, names @ ..] = args else { return None };
    names.iter().all(|name| !name.starts_with('-')).then(|| nightly(old, names))
}

fn nightly(old: &str, names: &[&str]) -> Result<()> {
    let root = step::root()?;
    let path = std::path::absolute(old)?;
    let runs = Command::new(&path).arg("version").output().is_ok_and(|it| it.status.success());
    ensure!(
        runs,
        "--from: cannot run `{old} version`; name the annulus binary of an earlier release"
    );
    let python = python::with_playwright()?;
    let built = dist::build("release")?;
    let text = |path: &Path| path.display().to_string();

    // Without `--target`, cargo puts a profile's directory one level higher.
    let dynamic = text(&built.join("../../release/annulus"));
    let harness = built.join("annulus-harness");
    let help = Command::new(&harness).arg("--help").output().context("cannot run the harness")?;
    let mut checks =
        scenarios(&String::from_utf8_lossy(&help.stdout), &text(&harness), &text(&path), &dynamic)?;
    for entry in fs::read_dir(root.join("tests/interop"))? {
        let entry = entry?;
        if let Some(name) = entry.file_name().to_string_lossy().strip_suffix(".py") {
            let command = vec![
                text(&python),
                "-Bu".into(),
                text(&entry.path()),
                text(&built.join("annulus")),
            ];
            checks.push(Check { name: format!("interop-{name}"), command });
        }
    }
    checks.sort_by(|a, b| a.name.cmp(&b.name));
    let checks = select(checks, names)?;
    if checks.iter().any(|check| check.command.contains(&dynamic)) {
        step::run_cargo(&root, &["build", "--locked", "--release", "--package", "annulus"], &[])?;
    }
    step::report(&failures(&root, &checks, LIMIT_S)?)
}

/// Returns at least one check for each command in the harness's help. `campaign` covers the command `run`.
fn scenarios(help: &str, harness: &str, old: &str, dynamic: &str) -> Result<Vec<Check>> {
    let listed = help.lines().skip_while(|line| *line != "Commands:").skip(1);
    let listed: Vec<&str> = listed.map_while(|line| line.split_whitespace().next()).collect();
    ensure!(!listed.is_empty(), "`{harness} --help` lists no commands");
    let is_plain =
        |name: &&str| !["run", "help"].contains(name) && RUNS.iter().all(|run| run.0 != *name);
    let runs =
        listed.into_iter().filter(is_plain).map(|name| (name, name)).chain(RUNS.iter().copied());
    let check = |(name, line): (&str, &str)| {
        let args = line.split(' ').map(|word| match word {
            "OLD" => old,
            "DYNAMIC" => dynamic,
            _ => word,
        });
        Check {
            name: name.into(),
            command: [harness].into_iter().chain(args).map(Into::into).collect(),
        }
    };
    Ok(runs.map(check).collect())
}

fn select(mut checks: Vec<Check>, names: &[&str]) -> Result<Vec<Check>> {
    let known: Vec<&str> = checks.iter().map(|check| check.name.as_str()).collect();
    if let Some(name) = names.iter().find(|name| !known.contains(name)) {
        bail!("no check is named {name:?}; choose from {}", known.join(", "));
    }
    checks.retain(|check| names.is_empty() || names.contains(&check.name.as_str()));
    Ok(checks)
}

/// Runs each check with its output in a log, and returns a line for each failure.
fn failures(root: &Path, checks: &[Check], limit_s: u32) -> Result<Vec<String>> {
    fs::create_dir_all(root.join(LOGS))?;
    let mut failed = Vec::new();
    for Check { name, command } in checks {
        let path = format!("{LOGS}/{name}.log");
        let outcome = step::timed(name, || {
            let log = File::create(root.join(&path))?;
            // `timeout` signals the check's process group, with its nodes. Ctrl-C does not reach that group, so
            // `setpriv` passes on the end of xtask. SIGINT lets the Python checks clean up.
            let status = Command::new("setpriv")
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
        failed.extend(outcome.err().map(|error| format!("{name} failed ({error:#}); see {path}")));
    }
    eprintln!("xtask: {} of {} checks passed", checks.len() - failed.len(), checks.len());
    Ok(failed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_scenarios_are_found_and_unknown_names_are_refused() {
        let help =
            "Usage: h\n\nCommands:\n  new  Test\n  upgrade  Test\n  help  Print\n\nOptions:\n  -h";
        let checks = |names| select(scenarios(help, "h", "an old one", "d").unwrap(), names);
        assert_eq!(checks(&[]).unwrap().len(), RUNS.len() + 1);
        let chosen = checks(&["new", "upgrade"]).unwrap();
        assert_eq!(chosen[0].command, ["h", "new"]);
        assert_eq!(chosen[1].command, ["h", "upgrade", "--from", "an old one"]);
        assert_eq!(checks(&["stuck"]).unwrap()[0].command[4..], ["--program", "d"]);
        assert!(checks(&["new", "help"]).is_err());
        assert!(scenarios("", "h", "old", "d").is_err());
    }
}
