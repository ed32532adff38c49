//! `cargo xtask test`: builds the test binaries with the dev profile, and runs their tests from one [`queue`].
//!
//! `cargo test` runs one binary after another, and so leaves cores idle while the last tests of each are waiting. It
//! also cannot say what a test costs. Here, each test is a process of its own. The wall and CPU times of all tests
//! are written to `target/tests/times.tsv`. Documentation tests run last, unless there is a filter.

mod queue;

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::Context as _;
use serde::Deserialize;
use signal_hook::consts::SIGTERM;
use signal_hook::flag;

use self::queue::{Finished, Job};
use crate::step;

/// A test that runs for longer is killed, so that a hang fails with its name instead of using up the time of CI.
const TIME_LIMIT: Duration = Duration::from_secs(10 * 60);

/// The binaries with the longest tests. They start first, so that short tests fill the cores at the end.
const FIRST: &[&str] = &["process", "released", "simulation", "annulus_sim"];

/// The tests that run with no other beside them. No request may fail while they keep up to five processes busy, and
/// their deadlines leave no room for other tests on a machine that also has other work.
const ALONE: &[&str] = &[
    "growth::groups_merge_after_a_node_has_left_while_no_request_fails",
    "growth::groups_split_and_spread_as_nodes_join_while_no_request_fails",
];

#[derive(Debug, Default, PartialEq)]
struct Selection<'a> {
    /// Empty for the whole workspace.
    packages: Vec<&'a str>,
    /// A test runs if its name contains any of these, or if there are none.
    filters: Vec<&'a str>,
}

/// A test binary, as cargo's `compiler-artifact` message describes it.
#[derive(Deserialize)]
struct Binary {
    manifest_path: PathBuf,
    executable: PathBuf,
    target: Target,
    profile: Profile,
}

#[derive(Deserialize)]
struct Target {
    name: String,
}

#[derive(Deserialize)]
struct Profile {
    test: bool,
}

/// Runs the selected tests. Returns `None` if the arguments are invalid.
pub fn run(args: &[&str]) -> Option<anyhow::Result<()>> {
    let selection = parse(args)?;
    Some(step::root().and_then(|root| run_selected(&root, &selection)))
}

/// Runs all tests of `packages`.
pub fn run_packages(root: &Path, packages: Vec<&str>) -> anyhow::Result<()> {
    run_selected(root, &Selection { packages, filters: Vec::new() })
}

fn parse<'a>(args: &[&'a str]) -> Option<Selection<'a>> {
    let (mut selection, mut args) = (Selection::default(), args.iter().copied());
    while let Some(arg) = args.next() {
        match arg {
            "-p" | "--package" => selection.packages.push(args.next()?),
            _ if arg.starts_with('-') => return None,
            _ => selection.filters.push(arg),
        }
    }
    Some(selection)
}

impl Selection<'_> {
    fn cargo_args(&self) -> Vec<&str> {
        if self.packages.is_empty() {
            return step::EVERYTHING.to_vec();
        }
        let mut args: Vec<&str> = self.packages.iter().flat_map(|name| ["-p", name]).collect();
        if self.packages.contains(&"annulus-benches") {
            args.extend(&step::EVERYTHING[1..]);
        }
        args
    }
}

/// Builds the tests of `packages`, and returns a command for each that matches `filters`.
pub fn commands(
    root: &Path,
    packages: Vec<&str>,
    filters: Vec<&str>,
) -> anyhow::Result<Vec<Command>> {
    let jobs = jobs(root, &Selection { packages, filters })?;
    Ok(jobs.into_iter().map(|job| job.command).collect())
}

fn jobs(root: &Path, selection: &Selection) -> anyhow::Result<Vec<Job>> {
    let mut jobs = Vec::new();
    step::timed("build the tests", || {
        for binary in build(root, selection)? {
            jobs.extend(list(&binary, &selection.filters)?);
        }
        Ok(())
    })?;
    for filter in &selection.filters {
        let is_used = jobs.iter().any(|job| job.test.contains(filter));
        anyhow::ensure!(is_used, "no test has `{filter}` in its name");
    }
    Ok(jobs)
}

fn run_selected(root: &Path, selection: &Selection) -> anyhow::Result<()> {
    let slots = slots()?;
    let jobs = jobs(root, selection)?;
    let logs = step::target(root).join("tests");
    step::timed(&format!("run {} tests, {slots} at a time", jobs.len()), || {
        // The first SIGTERM stops the queue. Any other ends this process at once.
        let stop = Arc::default();
        flag::register_conditional_default(SIGTERM, Arc::clone(&stop))?;
        flag::register(SIGTERM, Arc::clone(&stop))?;
        let run = |jobs, slots| queue::run(jobs, slots, TIME_LIMIT, &logs, &stop, print_result);
        let (alone, others) = jobs.into_iter().partition(|job| ALONE.contains(&job.test.as_str()));
        let finished = run(alone, 1).and_then(|mut finished| {
            finished.extend(run(others, slots)?);
            Ok(finished)
        });
        stop.store(true, Ordering::Relaxed);
        summarise(finished?, &logs)
    })?;
    // xtask has no library, and cargo refuses `--doc` if no selected package has one.
    if selection.filters.is_empty() && selection.packages != ["annulus-xtask"] {
        let doc = [vec!["test", "--quiet", "--doc"], selection.cargo_args()].concat();
        step::run_cargo(root, &doc, &[])?;
    }
    Ok(())
}

/// How many tests run at once. By default there is one more than there are cores, because cluster tests also wait.
fn slots() -> anyhow::Result<usize> {
    let Ok(text) = std::env::var("RUST_TEST_THREADS") else {
        return Ok(std::thread::available_parallelism().map_or(1, usize::from) + 1);
    };
    let slots = text.parse().ok().filter(|slots| *slots > 0);
    slots.with_context(|| format!("RUST_TEST_THREADS must be a positive number, not `{text}`"))
}

/// Builds the test binaries, and returns them in the order in which their tests should start.
fn build(root: &Path, selection: &Selection) -> anyhow::Result<Vec<Binary>> {
    let args = ["test", "--no-run", "--tests", "--message-format=json-render-diagnostics"];
    let messages = step::output(step::cargo(root, &args).args(selection.cargo_args()))?;
    // The other messages have no executable.
    let binaries = messages.lines().filter_map(|line| serde_json::from_str::<Binary>(line).ok());
    let mut binaries: Vec<Binary> = binaries.filter(|binary| binary.profile.test).collect();
    anyhow::ensure!(!binaries.is_empty(), "cargo built no test binary");
    binaries.sort_by_key(|binary| {
        let rank = FIRST.iter().position(|name| *name == binary.target.name);
        (rank.unwrap_or(FIRST.len()), binary.executable.clone())
    });
    Ok(binaries)
}

/// Returns a job for each test of `binary` that matches the filters.
fn list(binary: &Binary, filters: &[&str]) -> anyhow::Result<Vec<Job>> {
    let dir = binary.manifest_path.parent().context("a manifest has no directory")?;
    let command = || {
        let mut command = Command::new(&binary.executable);
        command.current_dir(dir).env("CARGO_MANIFEST_DIR", dir);
        command
    };
    let listing = step::output(command().args(["--list", "--format=terse"]).args(filters))?;
    let jobs = listing.lines().filter_map(|line| line.strip_suffix(": test")).map(|test| {
        let mut command = command();
        // Without capturing, the log also has the output of a test that is killed.
        command.args(["--exact", test, "--nocapture"]);
        Job { binary: binary.target.name.clone(), test: test.to_owned(), command }
    });
    Ok(jobs.collect())
}

/// Prints failures with their output, and the tests that took long enough to show progress.
fn print_result(test: &Finished) {
    let times = format!("{:.1} s, {:.1} s of CPU", test.wall.as_secs_f64(), test.cpu.as_secs_f64());
    if let Some(failure) = &test.failure {
        println!("FAILED {} ({times})\n{failure}", test.name);
    } else if test.wall >= Duration::from_secs(1) {
        println!("ok     {} ({times})", test.name);
    }
}

/// Writes the table of times with the most CPU first, prints the totals, and fails if a test has failed.
#[expect(clippy::disallowed_methods, reason = "xtask does not use runtime::Disk")]
fn summarise(mut tests: Vec<Finished>, logs: &Path) -> anyhow::Result<()> {
    tests.sort_by_key(|test| std::cmp::Reverse(test.cpu));
    let mut table = String::from("cpu_seconds\twall_seconds\ttest\n");
    for Finished { name, wall, cpu, .. } in &tests {
        writeln!(table, "{:.2}\t{:.2}\t{name}", cpu.as_secs_f64(), wall.as_secs_f64())?;
    }
    let path = logs.join("times.tsv");
    std::fs::write(&path, table).with_context(|| format!("cannot write {}", path.display()))?;
    let cpu: Duration = tests.iter().map(|test| test.cpu).sum();
    println!("{:.1} minutes of CPU; see {}", cpu.as_secs_f64() / 60.0, path.display());
    let failed: Vec<&Finished> = tests.iter().filter(|test| test.failure.is_some()).collect();
    for test in &failed {
        println!("FAILED {}", test.name);
    }
    println!("{} passed, {} failed", tests.len() - failed.len(), failed.len());
    anyhow::ensure!(failed.is_empty(), "{} test(s) failed", failed.len());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packages_and_filters_are_parsed_and_unknown_options_are_rejected() {
        assert_eq!(parse(&[]).unwrap().cargo_args(), step::EVERYTHING);
        let selection = parse(&["watch::", "-p", "annulus-benches", "lease"]).unwrap();
        assert_eq!(selection.filters, ["watch::", "lease"]);
        assert_eq!(
            selection.cargo_args(),
            ["-p", "annulus-benches", "--features", "annulus-benches/compare"]
        );
        assert_eq!(parse(&["-p"]), None);
        assert_eq!(parse(&["--release"]), None);
    }
}
