//! `bench`: loads the cluster, prints the measurements and deletes its keys.
//!
//! Unlike other commands, it runs for `--seconds`, and `--timeout` applies to each operation. A progress line appears
//! on standard error if that is a terminal. The first Ctrl-C stops the measurement, and the results so far are printed.
//! A second one stops the cleanup, and the remaining keys are reported.

mod args;

use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use annulus_client::{Client, Error, ErrorKind, RoutingTable};
use annulus_load::{Cluster, Failure, Meter, Plan, Report, Second, Space, Workload};
use annulus_runtime::{Env, UNOPTIMISED_NOTE};
use annulus_text::json::json_line;
use indicatif::ProgressBar;
use serde::Serialize;

pub use self::args::{Bench, HELP};
use crate::context::Context;
use crate::exit;
use crate::output::{Answer, Format, progress_line};

/// Key prefix shared by all runs.
const PREFIX: &str = "kvctl-bench:";
const DEFAULT_IN_FLIGHT: usize = 64;
const DEFAULT_OPEN_LOOP_IN_FLIGHT: usize = 1_024;
/// Concurrency for loading keys before a run and deleting them afterwards.
const SETUP_IN_FLIGHT: usize = 256;
const WARM_UP: Duration = Duration::from_secs(1);
/// Width of the plot in characters.
const COLUMNS: usize = 80;

/// JSON output of `bench`.
#[derive(Debug, Serialize)]
struct BenchView<'a> {
    /// The measurements; omitted if nothing was measured.
    #[serde(flatten)]
    report: Option<&'a Report>,
    value_bytes: usize,
    keys: Cleanup,
    /// Says that the build is unoptimised.
    #[serde(skip_serializing_if = "Option::is_none")]
    note: Option<&'static str>,
}

/// The result of deleting the benchmark's keys.
#[derive(Debug, Serialize)]
struct Cleanup {
    prefix: String,
    written: u64,
    /// Keys still in the cluster.
    left: u64,
    /// Why keys could not be deleted.
    #[serde(skip_serializing_if = "Option::is_none")]
    problem: Option<String>,
}

impl Cleanup {
    /// The summary shown to the user.
    fn text(&self, run: &str, keys: u64, tag_flags: &str) -> String {
        let Self { prefix, written, left, problem } = self;
        if *left == 0 {
            return format!("removed all {written} keys that the benchmark wrote ({prefix}…)\n");
        }
        let why = problem.as_ref().map(|problem| format!(" ({problem})")).unwrap_or_default();
        format!(
            "{left} keys named {prefix}… remain in the cluster{why}; \
             run `kvctl bench --remove {run} --keys {keys}{tag_flags}` to remove them\n"
        )
    }
}

/// Runs `kvctl bench`. Fails if the cluster is unreachable or the initial keys cannot be written.
pub async fn bench(context: &Context, args: &Bench) -> Result<Answer, Error> {
    let mut env = Env::real().map_err(|error| internal(&error))?;
    let client = context.connect().await?;
    let cluster = Cluster { client: client.clone(), deadline: context.limit };
    let run = match &args.remove {
        Some(run) => run.clone(),
        None => format!("{:08x}", env.random.u64() as u32),
    };
    let prefix = format!("{PREFIX}{run}:");
    if let Some(tls) = context.credentials.tls()? {
        // This network reads the nodes' metrics.
        env.network = tls.wrap_http1(env.network);
        // Fail with the right error if the caller may not write. The key does not exist.
        client.delete(prefix.clone()).await?;
    }
    let space = Space::new(&prefix, args.keys, args.value_bytes, &env.random);
    let space = Arc::new(space.with_tags(args.key_tags()));
    let progress = progress_line("{msg}");
    let measured = match args.remove {
        Some(_) => Ok(None),
        None => Box::pin(measure(&env, &client, &cluster, &space, args, &progress)).await,
    };
    let written = match args.remove {
        Some(_) => (0..args.keys).collect(),
        None => space.touched(),
    };
    let keys = written.iter().max().map_or(0, |last| last + 1);
    let count = written.len() as u64;
    let (left, problem) = match args.keep {
        true => (count, None),
        false => {
            progress.set_message("removing the keys");
            Box::pin(remove_keys(&cluster, &space, written)).await
        }
    };
    progress.finish_and_clear();
    // Closing is best effort: the cluster expires client sessions (writers) that stay open.
    let _ = tokio::time::timeout(context.limit, client.close()).await;
    let cleanup = Cleanup { prefix, written: count, left, problem };
    let notes = cleanup.text(&run, keys, &args.tag_flags());
    let report = match measured {
        Ok(report) => report,
        Err(error) => {
            // The error replaces the normal output, but leftover keys must still be reported.
            if left > 0 {
                eprint!("{notes}");
            }
            return Err(error);
        }
    };
    Ok(answer(context.format, args, report.as_ref(), cleanup, &notes))
}

fn internal(error: &dyn std::fmt::Display) -> Error {
    Error::refused(ErrorKind::Internal { id: error.to_string() })
}

/// Writes the keys and runs the load. Returns `None` if interrupted before anything was measured.
async fn measure(
    env: &Env,
    client: &Client,
    cluster: &Cluster,
    space: &Arc<Space>,
    args: &Bench,
    progress: &ProgressBar,
) -> Result<Option<Report>, Error> {
    let workload = Workload::from(args.workload);
    if workload.needs_keys() {
        progress.set_message(format!("writing {} keys", args.keys));
        tokio::select! {
            written = annulus_load::fill(cluster, space, SETUP_IN_FLIGHT) => {
                written.map_err(|failure| not_written(&failure))?;
            }
            () = interrupted() => return Ok(None),
        }
    }
    let table = client.routes().await?;
    let default = if args.rate.is_some() { DEFAULT_OPEN_LOOP_IN_FLIGHT } else { DEFAULT_IN_FLIGHT };
    let plan = Plan {
        workload,
        distribution: args.distribution.map_or(workload.distribution(), Into::into),
        in_flight: args.in_flight.unwrap_or(default),
        rate: args.rate,
        warm_up: WARM_UP,
        length: Duration::from_secs(args.seconds),
        seed: env.random.u64(),
    };
    let meter = Meter { pages: metrics_addrs(&table), processes: Vec::new() };
    let target = cluster.clone();
    let driven = annulus_load::drive(env, target, space, &plan, &meter, interrupted(), |second| {
        progress.set_message(progress_text(second));
    });
    let outcome = driven.await.map_err(|error| internal(&error))?;
    let is_empty = outcome.seconds.is_empty();
    Ok((!is_empty).then(|| Report::new(&plan, &outcome)))
}

fn not_written(failure: &Failure) -> Error {
    Error::refused(ErrorKind::NotReady {
        reason: format!("could not write the benchmark's keys: {failure}"),
    })
}

/// The HTTP addresses to read the nodes' metrics from. A loopback address is usable only for a local node: for a remote
/// node it would reach an unrelated process.
fn metrics_addrs(table: &RoutingTable) -> Vec<String> {
    let is_local = |addr: &str| {
        let host = addr.rsplit_once(':').map_or(addr, |(host, _)| host);
        host == "localhost" || host.starts_with("127.") || host == "[::1]"
    };
    let nodes = table.nodes.iter();
    let usable = nodes.clone().all(|node| {
        !node.http_addr.is_empty() && (is_local(&node.addr) || !is_local(&node.http_addr))
    });
    // Use the metrics of all nodes or none, because a partial sum would mislead.
    if usable { nodes.map(|node| node.http_addr.clone()).collect() } else { Vec::new() }
}

/// Deletes the keys unless interrupted. Returns an upper bound on the number left, and the reason.
async fn remove_keys(cluster: &Cluster, space: &Space, keys: Vec<u64>) -> (u64, Option<String>) {
    let all = keys.len() as u64;
    tokio::select! {
        (left, why) = annulus_load::remove(cluster, space, keys, SETUP_IN_FLIGHT) => {
            (left, why.map(|failure| failure.to_string()))
        }
        () = interrupted() => (all, Some("the removal was interrupted".to_owned())),
    }
}

/// Resolves on the next Ctrl-C, or never if signals are unavailable.
async fn interrupted() {
    if tokio::signal::ctrl_c().await.is_err() {
        std::future::pending::<()>().await;
    }
}

fn progress_text(second: &Second) -> String {
    let mut line = format!(
        "{:5.0} s  {:8.0} operations/s  p50 {:.2} ms  p99 {:.2} ms",
        second.at,
        second.throughput,
        second.p50_us as f64 / 1_000.0,
        second.p99_us as f64 / 1_000.0,
    );
    for (count, what) in [(second.failed, "failed"), (second.violations, "wrong")] {
        if count > 0 {
            let _ = write!(line, "  {count} {what}");
        }
    }
    line
}

fn answer(
    format: Format,
    args: &Bench,
    report: Option<&Report>,
    cleanup: Cleanup,
    notes: &str,
) -> Answer {
    let code = match report {
        Some(report) if report.violations > 0 => exit::NO,
        Some(report) if report.latency.count == 0 => exit::UNAVAILABLE,
        None if args.remove.is_none() || cleanup.left > 0 => exit::UNAVAILABLE,
        _ => exit::DONE,
    };
    let mut err = String::new();
    if report.is_none() && args.remove.is_none() {
        err.push_str("interrupted before anything was measured\n");
    }
    let note = report.and(UNOPTIMISED_NOTE);
    if let Some(note) = note {
        let _ = writeln!(err, "{note}");
    }
    let out = match format {
        Format::Json | Format::Jsonl => {
            json_line(&BenchView { report, value_bytes: args.value_bytes, keys: cleanup, note })
        }
        Format::Table | Format::Value => {
            let plot = report.and_then(|report| report.plot(COLUMNS));
            let report = report.map(ToString::to_string).unwrap_or_default();
            err.push_str(notes);
            [report, plot.map(|plot| format!("\n{plot}")).unwrap_or_default()].concat()
        }
    };
    Answer { err, code, ..Answer::text(out) }
}

#[cfg(test)]
mod tests;
