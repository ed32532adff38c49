//! The command line: runs one seed, or a range of seeds with a summary.
//!
//! Standard output depends only on the seed, so that it can be compared byte for byte. It holds the trace, if
//! requested, and the results of each seed. Violations, the replay command and node logs (`--log`) go to standard
//! error. The exit code is 0 if every seed passed, 1 if any failed, and 2 for invalid arguments.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::ops::Range;
use std::process::ExitCode;
use std::time::Duration;

use parking_lot::Mutex;
use tracing::Level;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

use crate::routes::Size;
use crate::scenario::Scenario;
use crate::{
    BackupCounts, BalanceCounts, Counts, MergeCounts, Options, QuotaCounts, SplitCounts, Via,
    Violation, lasting, merge_cases, run, tight_disks,
};

const USAGE: &str = "\
usage: annulus-sim [--voters V] [--via WAY] [--overload] --seed N [--trace] [--seconds S] [--log]
       annulus-sim [--voters V] [--via WAY] [--overload] --seeds A..B [--seconds S] [--log]
       annulus-sim [--voters V] --lasting FAULT [--ignore-broken-links] --seed N|--seeds A..B [--trace] [--log]
       annulus-sim --tight-disks --seed N|--seeds A..B [--trace] [--log]
       annulus-sim --story put|move
       annulus-sim --merge-cases all|N

  --voters V    replicas per group, 3 to 7 (default 3)
  --via WAY     make all clients routed or forwarded (default: half of each)
  --overload    add periods of overload to the faults; omits the phases with a lasting fault and tight disks
  --seed N      run one seed
  --seeds A..B  run the seeds from A to B - 1, with a summary
  --trace       print every event
  --seconds S   simulated seconds under faults (default 24); omits the phases with a lasting fault and tight disks
  --lasting FAULT
                run only the phase that keeps one fault in place for 60 s: link, one-way-link, closed-port,
                dead-node, paused-node, hung-disk, full-disk, starved-node, delayed-link, lossy-link,
                slow-reads, hung-reads, or any for the seed's own choice
  --ignore-broken-links
                keep leaders on nodes with broken links in that phase, so that it fails under network faults
  --tight-disks run only the phase with small, unequal disks, which always starts with three replicas per group
  --log         print node and client logs to standard error
  --story NAME  print the message trace of one put or one replica move
  --merge-cases all|N
                run every scripted case of a merge, or case N with its trace and logs";

#[derive(Clone, Debug, PartialEq, Eq)]
struct Args {
    first: u64,
    end: u64,
    prints: bool,
    active: Duration,
    voters: u32,
    via: Option<Via>,
    has_overload: bool,
    logs: bool,
    has_random_faults: bool,
    has_lasting_fault: bool,
    has_tight_disks: bool,
    /// `None` leaves the choice to the seed.
    lasting_kind: Option<lasting::Kind>,
    ignores_broken_links: bool,
}

fn parse(argv: &[&str]) -> Option<Args> {
    let (mut seeds, mut via) = (None, None);
    let mut voters = Size::DEFAULT.voters;
    let (mut prints, mut logs, mut active) = (false, false, Options::ACTIVE);
    let mut has_overload = false;
    let mut has_random_faults = true;
    let mut has_lasting_fault = true;
    let mut has_tight_disks = true;
    let mut lasting_kind = None;
    let mut ignores_broken_links = false;
    let mut rest = argv.iter();
    while let Some(word) = rest.next() {
        match *word {
            "--seed" => {
                let seed: u64 = rest.next()?.parse().ok()?;
                seeds = Some((seed, seed.checked_add(1)?));
            }
            "--seeds" => {
                let (first, end) = rest.next()?.split_once("..")?;
                seeds = Some((first.parse().ok()?, end.parse().ok()?));
            }
            "--seconds" => {
                active = Duration::from_secs(rest.next()?.parse().ok()?);
                has_lasting_fault = false;
                has_tight_disks = false;
            }
            "--overload" => {
                has_overload = true;
                has_lasting_fault = false;
                has_tight_disks = false;
            }
            "--lasting" => {
                has_random_faults = false;
                has_tight_disks = false;
                lasting_kind = match *rest.next()? {
                    "any" => None,
                    name => Some(lasting::Kind::named(name)?),
                };
            }
            "--tight-disks" => {
                has_random_faults = false;
                has_lasting_fault = false;
            }
            "--ignore-broken-links" => ignores_broken_links = true,
            "--voters" => voters = rest.next()?.parse().ok().filter(|n| (3..=7).contains(n))?,
            "--via" => {
                let name = *rest.next()?;
                via = Some([Via::Routed, Via::Forwarded].into_iter().find(|it| it.name() == name)?);
            }
            "--trace" => prints = true,
            "--log" => logs = true,
            _ => return None,
        }
    }
    let (first, end) = seeds?;
    let flags_fit = if has_random_faults {
        !ignores_broken_links
    } else if has_tight_disks {
        !ignores_broken_links && via.is_none() && voters == Size::DEFAULT.voters
    } else {
        has_lasting_fault && via.is_none()
    };
    (first < end && flags_fit).then_some(Args {
        first,
        end,
        prints,
        active,
        voters,
        via,
        has_overload,
        logs,
        has_random_faults,
        has_lasting_fault,
        has_tight_disks,
        lasting_kind,
        ignores_broken_links,
    })
}

pub fn main() -> ExitCode {
    let argv: Vec<String> = std::env::args().skip(1).collect();
    let argv: Vec<&str> = argv.iter().map(String::as_str).collect();
    if let ["--story", name] = argv[..]
        && let Some(scenario) = Scenario::named(name)
    {
        return print_scenario(scenario);
    }
    if let ["--merge-cases", which] = argv[..]
        && let Some(code) = run_merge_cases(which)
    {
        return code;
    }
    let Some(args) = parse(&argv) else {
        eprintln!("{USAGE}");
        return ExitCode::from(2);
    };
    if args.logs {
        init_logging();
    }
    run_seeds(&args)
}

fn run_seeds(args: &Args) -> ExitCode {
    let (mut failed, mut counts) = (0_u64, Vec::new());
    let mut longest_outage = Duration::ZERO;
    let mut seeds_with_waits = 0;
    let options = |seed| Options {
        active: args.active,
        voters: args.voters,
        via: args.via,
        has_overload: args.has_overload,
        prints: args.prints,
        ..Options::new(seed)
    };
    let lasting_options = |seed| lasting::Options {
        seed,
        voters: args.voters,
        kind: args.lasting_kind.unwrap_or_else(|| lasting::Kind::of_seed(seed)),
        ignores_broken_links: args.ignores_broken_links,
        prints: args.prints,
    };
    // Each simulation runs on a new thread, because the thread-local state of a library could change its trace.
    let simulate = |seed| {
        let random = args.has_random_faults.then(|| run(&options(seed)));
        let lasting = args.has_lasting_fault.then(|| lasting::run(lasting_options(seed)));
        let tight = args.has_tight_disks.then(|| tight_disks::run(seed, args.prints));
        (random, lasting, tight)
    };
    for_each_seed(args.first..args.end, threads(), simulate, |seed, (random, lasting, tight)| {
        let mut passed = true;
        if let Some(outcome) = random {
            counts.extend(outcome.iter().map(|report| report.counts));
            let replay = options(seed).replay();
            passed &= print_outcome(seed, &replay, outcome, |report| &report.violations);
        }
        if let Some(outcome) = lasting {
            if let Ok(lasting::Report { resumed_after: Some(outage), .. }) = &outcome {
                longest_outage = longest_outage.max(*outage);
            }
            let replay = lasting_options(seed).replay();
            passed &= print_outcome(seed, &replay, outcome, |report| &report.violations);
        }
        if let Some(outcome) = tight {
            if outcome.as_ref().is_ok_and(|report| report.waiting_groups > 0) {
                seeds_with_waits += 1;
            }
            let replay = format!("cargo xtask sim --tight-disks --seed {seed} --trace");
            passed &= print_outcome(seed, &replay, outcome, |report| &report.violations);
        }
        failed += u64::from(!passed);
    });
    if args.end - args.first > 1 {
        print!("{} seeds, {failed} failed", args.end - args.first);
        if args.has_overload {
            let puts: u64 = counts.iter().map(|run| run.flood.refused_puts).sum();
            let transactions: u64 = counts.iter().map(|run| run.flood.refused_transactions).sum();
            print!(", {puts} puts and {transactions} transactions refused");
        }
        if args.has_random_faults {
            print!(", {}", coverage(&counts));
        }
        if !longest_outage.is_zero() && failed == 0 {
            print!(", calls resumed within {} ms of a lasting fault", longest_outage.as_millis());
        }
        if args.has_tight_disks {
            print!(", repairs or drains waited for space in {seeds_with_waits} seeds");
        }
        println!();
        if args.has_overload && !has_refusals(&counts) {
            eprintln!("the overload must make the nodes refuse both puts and transactions");
            return ExitCode::FAILURE;
        }
    }
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// A single seed may have no refusal, because its other faults can keep the flood from the leaders.
fn has_refusals(runs: &[Counts]) -> bool {
    runs.iter().any(|run| run.flood.refused_puts > 0)
        && runs.iter().any(|run| run.flood.refused_transactions > 0)
}

fn threads() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// Returns `None` if `which` names no case.
fn run_merge_cases(which: &str) -> Option<ExitCode> {
    let cases = merge_cases::all();
    let (count, prints) = (cases.len() as u64, which != "all");
    let numbers = if prints {
        let number = which.parse::<u64>().ok().filter(|number| *number < count)?;
        init_logging();
        number..number + 1
    } else {
        0..count
    };
    let mut failed = 0;
    let simulate = |number: u64| merge_cases::run(cases[number as usize].clone(), true, prints);
    for_each_seed(numbers.clone(), threads(), simulate, |number, outcome| {
        let verdict = if outcome.is_ok() { "ok" } else { "FAILED" };
        println!("case {number}: {verdict}, {:?}", cases[number as usize]);
        if let Err(error) = outcome {
            eprintln!("case {number}: {error:#}\nreplay: cargo xtask sim --merge-cases {number}");
            failed += 1;
        }
    });
    println!("{} cases, {failed} failed", numbers.count());
    Some(if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Sums up the splits, merges, backups, snapshots, quotas and balancing of several runs.
fn coverage(runs: &[Counts]) -> String {
    let sum = |count: fn(&Counts) -> u64| runs.iter().map(count).sum::<u64>();
    let splits = SplitCounts {
        total: sum(|run| run.splits.total),
        under_faults: sum(|run| run.splits.under_faults),
        aimed_faults: sum(|run| run.splits.aimed_faults),
    };
    let merges = MergeCounts {
        total: sum(|run| run.merges.total),
        aborted: sum(|run| run.merges.aborted),
        under_faults: sum(|run| run.merges.under_faults),
        aimed_faults: sum(|run| run.merges.aimed_faults),
    };
    let backups = BackupCounts {
        completed: sum(|run| run.backups.completed),
        during_splits: sum(|run| run.backups.during_splits),
        failed: sum(|run| run.backups.failed),
    };
    let quotas = QuotaCounts {
        changes: sum(|run| run.quotas.changes),
        kept: sum(|run| run.quotas.kept),
        evicted: sum(|run| run.quotas.evicted),
    };
    let balance = BalanceCounts {
        sizes: sum(|run| run.balance.sizes),
        loads: sum(|run| run.balance.loads),
        under_faults: sum(|run| run.balance.under_faults),
    };
    let snapshots = sum(|run| run.snapshots);
    let with_snapshots = sum(|run| u64::from(run.snapshots > 0));
    let with_splits = sum(|run| u64::from(run.splits.total > 0));
    let with_merges = sum(|run| u64::from(run.merges.total > 0));
    format!(
        "{splits} in {with_splits} seeds, {merges} in {with_merges} seeds, {backups}, \
         {snapshots} snapshots in {with_snapshots} seeds, {quotas}, {balance}"
    )
}

fn print_scenario(scenario: Scenario) -> ExitCode {
    match scenario.run() {
        Ok(text) => {
            print!("{text}");
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("{error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Runs `work` for every seed, on threads that each take the next seed as soon as they are free. Calls `report` in the
/// order of the seeds.
fn for_each_seed<T: Send>(
    seeds: Range<u64>,
    threads: usize,
    work: impl Fn(u64) -> T + Sync,
    mut report: impl FnMut(u64, T),
) {
    let queue = Mutex::new(seeds.clone());
    let (sender, results) = std::sync::mpsc::sync_channel(threads);
    std::thread::scope(|scope| {
        for sender in vec![sender; threads] {
            let (queue, work) = (&queue, &work);
            scope.spawn(move || {
                let taken = std::iter::from_fn(|| queue.lock().next());
                taken.map(|seed| (seed, work(seed))).try_for_each(|done| sender.send(done).ok())
            });
        }
        let (mut next, mut finished) = (seeds.start, BTreeMap::new());
        for (seed, result) in results {
            finished.insert(seed, result);
            while let Some(result) = finished.remove(&next) {
                report(next, result);
                next += 1;
            }
        }
    });
}

/// Prints the outcome of a run and returns whether it passed.
fn print_outcome<R: Display>(
    seed: u64,
    replay: &str,
    outcome: anyhow::Result<R>,
    violations: fn(&R) -> &[Violation],
) -> bool {
    let passed = match outcome {
        Ok(report) => {
            println!("{report}");
            for violation in violations(&report) {
                eprintln!("seed {seed}: {violation}");
            }
            violations(&report).is_empty()
        }
        Err(error) => {
            println!("seed {seed}: FAILED");
            eprintln!("seed {seed}: {error:#}");
            false
        }
    };
    if !passed {
        eprintln!("replay: {replay}");
    }
    passed
}

fn init_logging() {
    let targets = Targets::new()
        .with_default(Level::INFO)
        .with_target("openraft", Level::ERROR)
        .with_target("h2", Level::WARN);
    let layer = tracing_subscriber::fmt::layer()
        .with_writer(std::io::stderr)
        .with_ansi(false)
        .without_time();
    // Fails only if a subscriber is already installed.
    drop(tracing_subscriber::registry().with(targets).with(layer).try_init());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overload_needs_refusals_of_both_kinds_in_some_seeds() {
        let mut runs = [Counts::default(); 3];
        runs[0].flood.refused_puts = 1;
        assert!(!has_refusals(&runs));
        runs[1].flood.refused_transactions = 1;
        assert!(has_refusals(&runs));
    }

    #[test]
    fn slow_seed_holds_up_only_its_own_thread_and_results_stay_in_order() {
        let first_and_last = std::sync::Barrier::new(2);
        let work = |seed| {
            if seed == 3 || seed == 8 {
                first_and_last.wait();
            }
            seed * 10
        };
        let mut reported = Vec::new();
        for_each_seed(3..9, 2, work, |seed, result| reported.push((seed, result)));
        assert_eq!(reported, (3..9).map(|seed| (seed, seed * 10)).collect::<Vec<_>>());
    }

    #[test]
    fn valid_arguments_are_parsed_and_invalid_ones_are_rejected() {
        let args = parse(&["--seed", "7", "--trace"]).unwrap();
        assert_eq!((args.first, args.end, args.prints), (7, 8, true));
        assert_eq!(args.active, Options::ACTIVE);
        let args = parse(&["--seeds", "3..5", "--seconds", "2", "--log"]).unwrap();
        assert_eq!((args.first, args.end, args.prints, args.logs), (3, 5, false, true));
        assert_eq!(args.active, Duration::from_secs(2));
        assert_eq!(parse(&["--voters", "5", "--seed", "1"]).unwrap().voters, 5);
        let args = parse(&["--via", "forwarded", "--seed", "1"]).unwrap();
        assert_eq!(args.via, Some(Via::Forwarded));
        assert!(args.has_random_faults && args.has_lasting_fault && args.has_tight_disks);
        let args = parse(&["--tight-disks", "--seed", "1"]).unwrap();
        assert!(args.has_tight_disks && !args.has_random_faults && !args.has_lasting_fault);
        let args = parse(&["--lasting", "link", "--ignore-broken-links", "--seed", "1"]).unwrap();
        assert_eq!(args.lasting_kind, Some(lasting::Kind::Link));
        assert!(args.ignores_broken_links && !args.has_random_faults);
        let args = parse(&["--overload", "--seed", "1"]).unwrap();
        assert!(args.has_overload && args.has_random_faults && !args.has_lasting_fault);
        for argv in [
            &["--via", "python", "--seed", "1"][..],
            &["--lasting", "fire", "--seed", "1"],
            &["--lasting", "any", "--seed", "1", "--seconds", "2"],
            &["--ignore-broken-links", "--seed", "1"],
            &["--tight-disks", "--lasting", "any", "--seed", "1"],
            &["--tight-disks", "--overload", "--seed", "1"],
            &["--trace"],
            &[],
            &["--seed"],
            &["--voters", "8", "--seed", "1"],
            &["--seed", "x"],
            &["--seeds", "5"],
            &["--seeds", "5..5"],
            &["--seed", "1", "more"],
        ] {
            assert_eq!(parse(argv), None, "{argv:?}");
        }
    }
}
