//! `cargo xtask nightly`: runs the checks that are too slow for CI or need more tools, and records their passes.
//!
//! The check with the oldest pass runs first, so short runs reach every check in turn. The checks run one at a time,
//! because many measure latencies. A failure or a missing tool fails its check, and the rest still run. The run passes
//! only if every check that it starts exits with 0.

#![expect(clippy::disallowed_methods, reason = "xtask does not use the runtime's disk and clock")]

mod checks;
mod programs;
mod record;
#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests;

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::Write as _;
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Instant, SystemTime};

use anyhow::{Context as _, Result, ensure};

use self::checks::Check;
use self::programs::{Programs, Source};
use self::record::{Pass, Record};
use crate::step;

const LOGS: &str = "target/nightly";
/// `.ci/install-nightly-tools` installs some of the tools here.
const TOOLS: &str = "target/tools/bin";
/// The longest check waits for two periods of request ids, each of ten minutes.
const LIMIT_S: u32 = 1_500;
/// The duration that `--minutes` assumes for a check that has never passed.
const ASSUMED_S: u64 = 300;
/// Starts the line in which a check reports a miss that `--allow-slow` has excused.
const MISSED_BOUND: &str = "missed a timing bound";

#[derive(Debug, Default)]
struct Options<'a> {
    is_listing: bool,
    budget_s: Option<u64>,
    source: Source<'a>,
    old: Option<&'a str>,
    names: Vec<&'a str>,
}

/// Returns `None` if the arguments are invalid.
pub fn run(args: &[&str]) -> Option<Result<()>> {
    let options = parse(args)?;
    Some(step::root().and_then(|root| nightly(&root, &checks::all(&root)?, &options)))
}

fn parse<'a>(args: &[&'a str]) -> Option<Options<'a>> {
    let mut options = Options::default();
    let mut args = args.iter().copied();
    while let Some(arg) = args.next() {
        let has_source = options.source != Source::Release;
        match arg {
            "--list" => options.is_listing = true,
            "--minutes" => {
                let minutes: NonZeroU32 = args.next()?.parse().ok()?;
                options.budget_s = Some(u64::from(minutes.get()) * 60);
            }
            "--artifacts" if !has_source => options.source = Source::Artifacts,
            "--programs" if !has_source => options.source = Source::Directory(args.next()?),
            "--from" => options.old = Some(args.next()?),
            _ if arg.starts_with('-') => return None,
            _ => options.names.push(arg),
        }
    }
    Some(options)
}

fn nightly(root: &Path, all: &[Check], options: &Options<'_>) -> Result<()> {
    let record = Record::read(root)?;
    let mut checks = checks::select(all, &options.names)?;
    checks.sort_by_key(|check| {
        let pass = record.pass(&check.name).filter(|pass| !pass.is_slow());
        pass.map(|pass| pass.time)
    });
    let result = if options.is_listing {
        list(root, &checks, &record)
    } else {
        step::report(&run_checks(root, checks, &record, options)?)
    };

    let record = Record::read(root)?;
    match record::unreleased_commits(root) {
        Ok(commits) => {
            let due = all.iter().filter(|check| !record.has_passed_on(&check.name, &commits));
            let share = format!("{} of {}", due.count(), all.len());
            eprintln!("xtask: {share} checks have not passed since the previous release");
        }
        Err(error) => eprintln!("xtask: cannot find the previous release: {error:#}"),
    }
    result
}

fn list(root: &Path, checks: &[Check], record: &Record) -> Result<()> {
    let print = |[name, commit, age, duration, needs]: [&str; 5]| {
        let line = format!("{name:28}{commit:13}{age:>10}{duration:>10}  {needs}");
        writeln!(std::io::stdout(), "{}", line.trim_end())
    };
    print(["check", "passed on", "age", "duration", "needs"])?;
    for check in checks {
        let (commit, age) = match record.pass(&check.name) {
            Some(Pass { commit, time }) => {
                let days = time.elapsed().unwrap_or_default().as_secs_f64() / 86_400.0;
                (commit.as_str(), format!("{days:.1} days"))
            }
            None => ("-", "-".to_owned()),
        };
        let duration = record.seconds(&check.name).map(|seconds| format!("{seconds} s"));
        let mut needs = missing_tools(root, check);
        if check.build.is_some() {
            needs.push("another build");
        }
        if check.needs_old_release() {
            needs.push("--from");
        }
        print([&check.name, commit, &age, duration.as_deref().unwrap_or("-"), &needs.join(", ")])?;
    }
    Ok(())
}

/// Runs the checks that fit into the budget, and returns a line for each that fails.
fn run_checks(
    root: &Path,
    mut checks: Vec<Check>,
    record: &Record,
    options: &Options<'_>,
) -> Result<Vec<String>> {
    let mut notes = Vec::new();
    if options.budget_s.is_some() && options.names.is_empty() {
        notes.extend(leave_out(&mut checks, "another build", |check| check.build.is_some()));
        if options.old.is_none() {
            notes.extend(leave_out(&mut checks, "--from", Check::needs_old_release));
        }
    }
    let mut runnable = checks.clone();
    for check in runnable.extract_if(.., |check| !missing_tools(root, check).is_empty()) {
        eprintln!("xtask: {} lacks {}", check.name, missing_tools(root, &check).join(", "));
    }
    let programs = Programs::prepare(root, &runnable, options.source, options.old)?;

    let started = Instant::now();
    let mut ran = 0;
    let mut passes = 0;
    let mut problems = Vec::new();
    for check in &checks {
        let name = &check.name;
        let before_s = started.elapsed().as_secs();
        if let Some(budget_s) = options.budget_s
            && !should_start(record.seconds(name), budget_s.saturating_sub(before_s), passes)
        {
            continue;
        }
        let mut passed = None;
        let result = step::timed(name, || {
            ensure!(
                runnable.iter().any(|other| other.name == *name),
                "cannot find {}; run .ci/install-nightly-tools",
                missing_tools(root, check).join(", ")
            );
            let mut commit = programs.commit(check)?;
            if let Some(miss) = run_command(root, name, &programs.command(check)?, LIMIT_S)? {
                notes.push(format!("{name} does not count for a release, because it {miss}"));
                commit.push_str(record::SLOW);
            }
            let seconds = started.elapsed().as_secs() - before_s;
            passed = Some((Pass { commit, time: SystemTime::now() }, seconds));
            Ok(())
        });
        ran += 1;
        if let Err(error) = result {
            problems.push(format!("{name} failed: {error:#}"));
        }
        if passed.as_ref().is_some_and(|(pass, _)| !pass.is_slow()) {
            passes += 1;
        }
        if check.needs_old_release() && !programs.is_old_release(&record::previous_release(root)?) {
            notes.push(format!(
                "{name} is not recorded, because --from is not the previous release"
            ));
        } else {
            Record::store(root, name, passed)?;
        }
    }
    if ran < checks.len() {
        notes.push(format!("{} more did not fit into --minutes", checks.len() - ran));
    }
    eprintln!("xtask: {passes} of {ran} checks passed");
    for note in notes {
        eprintln!("xtask: {note}");
    }
    Ok(problems)
}

/// Removes the checks that have a need, and returns a line with their names.
fn leave_out(checks: &mut Vec<Check>, need: &str, has_need: fn(&Check) -> bool) -> Option<String> {
    let removed = checks.extract_if(.., |check| has_need(check));
    let names: Vec<String> = removed.map(|check| check.name).collect();
    if names.is_empty() {
        return None;
    }
    Some(format!("these checks need {need}, and were left out: {}", names.join(" ")))
}

/// Durations count only after the first pass. A long check thus cannot starve, even behind one that lacks a tool.
fn should_start(duration_s: Option<u64>, left_s: u64, passes: usize) -> bool {
    left_s > 0 && (passes == 0 || duration_s.unwrap_or(ASSUMED_S) <= left_s)
}

/// The directories in the `PATH` of a check.
fn search_path(root: &Path) -> Vec<PathBuf> {
    let mut directories = vec![root.join(TOOLS)];
    directories.extend(std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default()));
    directories
}

fn missing_tools(root: &Path, check: &Check) -> Vec<&'static str> {
    let directories = search_path(root);
    let is_found = |tool| directories.iter().any(|directory| directory.join(tool).is_file());
    check.tools.split_whitespace().filter(|tool| !is_found(*tool)).collect()
}

/// Runs a check with its output in a log. Returns the line in which it reports an excused miss of a timing bound.
fn run_command(root: &Path, name: &str, line: &[OsString], limit_s: u32) -> Result<Option<String>> {
    fs::create_dir_all(root.join(LOGS))?;
    let path = format!("{LOGS}/{name}.log");
    let log = File::create(root.join(&path))?;
    let mut setpriv = Command::new("setpriv");
    // A check that runs cargo needs the environment of the builds, or it would repeat them within its limit.
    for (variable, value) in step::cargo(root, &[]).get_envs() {
        match value {
            Some(value) => setpriv.env(variable, value),
            None => setpriv.env_remove(variable),
        };
    }
    // `timeout` signals the check's process group, with its nodes. Ctrl-C does not reach that group, so `setpriv` passes
    // on the end of xtask. SIGINT lets the Python checks clean up.
    let status = setpriv
        .args(["--pdeathsig=INT", "timeout", "--signal=INT", "--kill-after=60"])
        .arg(limit_s.to_string())
        .args(line)
        .env("PATH", std::env::join_paths(search_path(root))?)
        .envs([("PYTHONDONTWRITEBYTECODE", "1"), ("PYTHONUNBUFFERED", "1")])
        .current_dir(root)
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        .status()
        .context("cannot run setpriv; install the package util-linux")?;

    let log = fs::read(root.join(&path))?;
    let log = String::from_utf8_lossy(&log);
    let last_line = log.trim_end().lines().last().unwrap_or("no output");
    ensure!(status.code() != Some(124), "{last_line} (stopped after {limit_s} s); see {path}");
    ensure!(status.success(), "{last_line} ({status}); see {path}");
    Ok(log.lines().find(|line| line.starts_with(MISSED_BOUND)).map(str::to_owned))
}
