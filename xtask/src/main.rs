//! Repository automation, run as `cargo xtask COMMAND`.
//!
//! Each command is a module with a `run` function and an arm in [`dispatch`]. This package depends on no other
//! workspace package, so that it works even when they do not compile. A failed step exits with code 1. Invalid
//! arguments print the usage and exit with code 2.

mod bench;
mod book;
mod check;
mod code_map;
mod cycles;
mod demo;
mod deps;
mod dist;
mod fuzz;
mod jepsen;
mod nightly;
mod python;
mod quick;
mod sim;
mod step;
mod test;
mod tidy;

use std::process::ExitCode;

const USAGE: &str = "\
usage: cargo xtask COMMAND

  bench   benchmark a dist build: compare [--rounds N] [--seconds S] [--in-flight N,...]
          [--keys N,...] [--value-bytes N] [--systems NAME,...] [--workloads put,get] [--idle-seconds S]
          [--memory-limit SIZE] [--read-delay DURATION] [--old PATH]
          [--json FILE] [--etcd PATH] [--redis PATH]: against baselines, etcd and a Redis cluster;
          scan [--keys N] [--rounds N] [--etcd PATH]: full scans against etcd, and short listings;
          watch [--watchers N] [--burst N] [--rate N] [--etcd PATH]: fan-out of events against etcd;
          transfer [--accounts N] [--in-flight N] [--etcd PATH]: transactions across shards against etcd;
          leases [--leases N] [--ttl-seconds S] [--seconds S]: the cost of live leases, and expiry delay;
          handover: the time of a lock handover with 10 and 1,000 waiters;
          tls [--in-flight N] [--rounds N] [--seconds S]: throughput with and without TLS and access control;
          cache: Zipfian reads with and without the near cache;
          overload [--seconds S]: five times more writes than the nodes can handle;
          overload --phases steps,etcd,refusal [--nodes N,...] [--workloads NAME,...] [--multiples X,...]
          [--step-seconds S] [--json FILE]: served against offered load under CPU quotas, and a refusal's cost;
          scale [--nodes N,...] [--workloads NAME,...] [--phases NAME,...] [--seconds S] [--json FILE]:
          throughput against nodes of equal CPU quota, with a dead node, and during a join
          (with --program PATH, each measures that binary instead of building one)
  book    build the manual in target/book, and check its links; needs mdbook and lychee
  check   check formatting, lints, documentation, the rules for project files and the generated reference pages
  demo    build unoptimised programs, as the tests need them, and run `annulus demo`: [its OPTIONS]
  deps    check the dependencies between packages
  dist    build the release artifacts and the image's build context: [--profile dist|release]
  fuzz    run the parsers on mutated input, with fresh seeds: [--seconds N] [TARGET], by default 120 s for each of
          backup, csv, json, log, resp and snapshot
  interop run tests/interop/NAME.py, which tries a dev build with other tools: NAME [ARGS]
  jepsen  test real processes under faults: `campaign` for all workloads and faults, or the harness's options,
          such as [--workload W,...] [--nemesis N,...] [--minutes M]; `jepsen --help` lists them
  lint    run the checks that need no build: project files, import cycles, rustfmt, `deps` and ruff
  load    run a closed-loop workload on a dist build: [--seconds S] [--clients N] [--reads PERCENT]
          [--value-bytes N] [--nodes N]
  nightly run the checks that are too slow for CI or need more tools, oldest pass first: [NAME...] [--minutes N]
          [--programs DIR | --artifacts] [--from OLD], where N is a positive whole number and OLD is the annulus binary
          of the previous release; --list shows each check's last pass and missing tools instead
  python  lint all Python code, and type-check and test the Python client: [PART] [--program PATH], where PART is
          check: no tests; oldest: some tests with the oldest allowed dependencies;
          released COMMIT: the client and tests of that commit; and PATH replaces the dev build of annulus
  quick   run `check` without the reference pages, `deps` and the tests of the packages that differ from a revision:
          [REVISION], by default the upstream branch, or HEAD without one
  sim     run the deterministic simulation: [--voters V] [--via routed|forwarded] [--overload],
          or [--voters V] --lasting FAULT|any [--ignore-broken-links] for only the phase with a lasting fault,
          or --tight-disks for only the phase with small, unequal disks,
          then --seed N [--trace], --seeds A..B, --story put|move, or --merge-cases all|N
  test    run tests with the dev profile: [-p PACKAGE]... [FILTER]..., where a filter is part of a test's name;
          RUST_TEST_THREADS sets how many run at once, and target/tests/times.tsv lists their times

A final --tested makes jepsen, python and interop use the annulus binary as it was last built.";

fn main() -> ExitCode {
    let args: Vec<String> =
        std::env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned()).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    if let ["help" | "--help" | "-h"] = args.as_slice() {
        println!("{USAGE}");
        return ExitCode::SUCCESS;
    }
    match dispatch(&args) {
        None => {
            eprintln!("{USAGE}");
            ExitCode::from(2)
        }
        Some(Ok(())) => ExitCode::SUCCESS,
        Some(Err(error)) => {
            eprintln!("xtask: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Runs the command that the arguments name. Returns `None` if they are invalid.
fn dispatch(args: &[&str]) -> Option<anyhow::Result<()>> {
    match args {
        ["bench", rest @ ..] => bench::run(rest),
        ["book", rest @ ..] => book::run(rest),
        ["check"] => Some(check::run()),
        ["demo", rest @ ..] => Some(demo::run(rest)),
        ["deps"] => Some(deps::run()),
        ["dist", rest @ ..] => dist::run(rest),
        ["fuzz", rest @ ..] => fuzz::run(rest),
        ["interop", rest @ ..] => python::interop(rest),
        ["jepsen", rest @ ..] => jepsen::run(rest),
        ["lint"] => Some(check::lint()),
        ["load", rest @ ..] => Some(jepsen::load(rest)),
        ["nightly", rest @ ..] => nightly::run(rest),
        ["python", rest @ ..] => python::run(rest),
        ["quick", rest @ ..] => quick::run(rest),
        ["sim", rest @ ..] => sim::run(rest),
        ["test", rest @ ..] => test::run(rest),
        _ => None,
    }
}
