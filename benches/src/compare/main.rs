//! The program behind `cargo xtask bench`. It starts Annulus, other stores and baselines on this machine, and
//! drives them one at a time with this package's load generator.
//!
//! Guards stop every child process and remove its directory when the run finishes, fails or is interrupted.

mod annulus;
mod args;
mod baselines;
mod bench;
mod cache;
mod etcd;
mod flood;
mod handover;
mod host;
mod launcher;
mod leases;
mod masked;
mod overload;
mod preload;
mod redis;
mod resp;
mod round;
mod routes;
mod scale;
mod scan;
mod store;
mod streams;
mod table;
mod tls;
mod transfer;
mod unary;
mod usage;
mod watch;

use std::process::ExitCode;

use anyhow::{Context as _, Result, anyhow};
use clap::Parser as _;

use crate::args::{Action, Cli};

/// The allocator of `kvctl bench`. The load generator shares the machine with the stores, so it must be cheap.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let action = Cli::parse().action;
    if let Some(note) = annulus_runtime::UNOPTIMISED_NOTE {
        eprintln!("{note}");
    }
    let done = match action {
        Action::Compare(args) => host::prepare()
            .and_then(|()| runtime())
            .and_then(|runtime| runtime.block_on(bench::compare(&args))),
        Action::Scan(args) => measure(Box::pin(scan::run(&args))),
        Action::Watch(args) => measure(Box::pin(watch::run(&args))),
        Action::Transfer(args) => measure(Box::pin(transfer::run(&args))),
        Action::Leases(args) => measure(Box::pin(leases::run(&args))),
        Action::Handover(args) => measure(Box::pin(handover::run(&args))),
        Action::Cache(args) => measure(Box::pin(cache::run(&args))),
        Action::Tls(args) => measure(Box::pin(tls::run(&args))),
        Action::Scale(args) => measure(Box::pin(scale::run(&args))),
        Action::Overload(args) => overload::run(&args),
        Action::Echo { addr, value_bytes } => runtime()
            .and_then(|runtime| runtime.block_on(baselines::echo::serve(addr, value_bytes))),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("bench: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Runs a benchmark until it ends or a signal cancels it.
fn measure(benchmark: impl Future<Output = Result<()>>) -> Result<()> {
    host::prepare()?;
    runtime()?.block_on(async {
        tokio::select! {
            outcome = benchmark => outcome,
            name = bench::interrupted() => Err(anyhow!("{name}: there are no results")),
        }
    })
}

fn runtime() -> Result<tokio::runtime::Runtime> {
    let built = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    built.context("cannot start the async runtime")
}
