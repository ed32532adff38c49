//! The options of `run` and `campaign`, which differ only in their defaults.
//!
//! No option is read from the environment, so a shell that is set up for `kvctl` never sends a test to that cluster.

use std::path::{Path, PathBuf};
use std::time::Duration;

use annulus_client::{Client, ClientTls};
use anyhow::{Context as _, Result, anyhow, bail, ensure};
use clap::error::ErrorKind;
use clap::{Args, ValueEnum, value_parser};
use serde_json::{Map, json};

use crate::nemesis::Nemesis;
use crate::program::Program;
use crate::python::{Interpreter, instance};
use crate::run::{Credentials, External, Local, Options, Target, Via};
use crate::workloads::{Kind, Shape};

pub(super) const HELP: &str = "\
Workloads:
  register  Reads, writes and compare-and-swaps are linearizable
  set       No acknowledged write is lost
  counter   Increments apply exactly once
  bank      Batches are atomic, a multi-get reads one state of a shard, and a snapshot one of all shards
  modes     Session, bounded and `any` reads keep their guarantees
  watch     Watchers receive every change once and in order
  lease     Leases do not end early, and their keys disappear
  lock      A superseded lock holder cannot write
  append    Logs have no gaps or duplicates
  transfer  Transactions across tags are atomic, and apply exactly once
  cycle     Transactions and plain calls have no dependency cycle, such as write skew
  booking   Scans in transactions see no phantoms; needs state machine version 5

Faults:
  kill, stop, pause          SIGKILL, SIGTERM or SIGSTOP to one node
  kill-all                   SIGKILL to all nodes
  halves, isolate, one-way   Network partitions, on Linux; `partition` is all three
  delay                      Slow links between nodes, on Linux
  drain, weight, add-node    Replica moves; `moves` is all three
  split                      A group is split
  merge                      A group is split, and then two are merged
  backup                     Backups, in which the accounts of `transfer` must add up
  corrupt                    Flipped bits in the tables of two or three running nodes, in different groups
  overload                   A flood of writes to nodes that are short of CPU time, until they refuse some
  all, none                  Every fault except `merge` and `overload`, or no fault

Examples:
  annulus-harness campaign --minutes 10
  annulus-harness run --workload bank,lock --nemesis kill,partition --seconds 30
  annulus-harness campaign --via python --python .venv/bin/python
  annulus-harness run --via redis --workload register,counter,bank
  annulus-harness run --via http --workload all --nemesis kill,partition
  annulus-harness run --endpoints db-1:7400,db-2:7400 --prefix test/ --ca ca.pem --token-file test.token";

/// The node is added early, so that later faults have replicas to move. `overload` is left out, because nodes of
/// release 0.1.7 and older refuse no writes, which would fail the run. So is `merge`, which they lack too.
const CAMPAIGN_FAULTS: &str = "kill,halves,split,pause,add-node,one-way,backup,stop,delay,drain,isolate,corrupt,\
    kill-all,weight";
const MAX_SECONDS: u64 = 7 * 24 * 60 * 60;
const MAX_PREFIX_BYTES: usize = 256;
/// Each Python client is a process.
const MAX_PYTHON_CLIENTS: u64 = 64;
const LOCAL: &str = "Local cluster";
const OWN: &str = "Your own cluster";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Preset {
    Run,
    Campaign,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum ViaName {
    /// The Rust client, which sends each call to the node that serves it
    Routed,
    /// The Rust client without a routing table, which calls one node as stock stubs do
    Forwarded,
    /// The Python package, with its blocking and its asyncio API
    Python,
    /// Two Redis gateways, for register, counter and transfer; bank runs transfer
    Redis,
    /// The nodes' HTTP API, for register, counter, bank, watch, lock and transfer
    Http,
}

#[derive(Debug, Args)]
#[command(about = None, long_about = None)]
pub(super) struct RunArgs {
    /// Workloads to run together, or `all` [default: all; register for `run` on a local cluster]
    #[arg(long, value_name = "NAME,...", value_parser = workloads)]
    workload: Option<Box<[Kind]>>,
    /// How the clients reach the cluster
    #[arg(long, value_name = "WAY", value_enum, default_value_t = ViaName::Routed)]
    via: ViaName,
    /// The interpreter for `--via python`, with the annulus package installed [default: python3]
    #[arg(long, value_name = "PATH")]
    python: Option<PathBuf>,
    /// Length of the run. Every fault gets a turn, so a local run can take longer [default: 60; 120 for `campaign`]
    #[arg(long, value_name = "N", value_parser = value_parser!(u64).range(..=MAX_SECONDS))]
    seconds: Option<u64>,
    /// Length of the run in minutes, such as 0.5 or 10
    #[arg(long, value_name = "N", value_parser = minutes, conflicts_with = "seconds")]
    minutes: Option<u64>,
    /// Clients, each with one operation in flight per workload
    #[arg(long, value_name = "N", default_value_t = 8, value_parser = value_parser!(u64).range(1..=1_000))]
    clients: u64,
    /// Shared keys per workload
    #[arg(long, value_name = "N", default_value_t = 16, value_parser = value_parser!(u64).range(2..))]
    keys: u64,
    /// Longest random pause between a client's operations [default: 20; 0 for `run` on a local cluster]
    #[arg(long, value_name = "MS", value_parser = value_parser!(u64).range(..=1_000))]
    think_ms: Option<u64>,
    /// Time that the cluster gets to accept writes again at the end of the run. An outage may outlast an injected
    /// fault by this time, or by 30 s if that is more
    #[arg(long, value_name = "N", default_value_t = 30, value_parser = value_parser!(u64).range(1..=MAX_SECONDS))]
    recovery_seconds: u64,
    /// Fail the run unless `bank` has checked this many snapshots
    #[arg(long, value_name = "N", default_value_t = 0)]
    min_snapshots: u64,
    /// Make `bank` use plain scans instead of snapshots, to show that its check then fails
    #[arg(long)]
    plain_scans: bool,
    /// Seed for keys, operations and fault targets
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
    /// Directory that gets a subdirectory with the report and the histories [default: target/jepsen]
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    #[command(flatten, next_help_heading = LOCAL)]
    program: Program,
    /// Faults to inject in turn [default: kill; all for `campaign`]
    #[arg(long, value_name = "NAME,...", value_parser = nemeses, help_heading = LOCAL)]
    nemesis: Option<Box<[Nemesis]>>,
    /// Initial number of nodes
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = value_parser!(u32).range(1..=50))]
    #[arg(help_heading = LOCAL)]
    nodes: u32,
    /// Storage engine of the nodes. On sled, `campaign` omits the faults split and corrupt
    #[arg(long, value_name = "NAME", default_value = "fjall", value_parser = ["fjall", "sled"])]
    #[arg(conflicts_with = "endpoints", help_heading = LOCAL)]
    engine: String,
    /// Least time between two faults, and that a stopped node stays down [default: 0; 2 for `campaign`]
    #[arg(long, value_name = "N", value_parser = value_parser!(u64).range(..=3_600), help_heading = LOCAL)]
    interval_seconds: Option<u64>,
    /// Use this cluster instead of starting one, and inject no faults. Ctrl-C ends the run early
    #[arg(long, value_name = "HOST:PORT,...", value_delimiter = ',', value_parser = endpoint)]
    #[arg(conflicts_with_all = ["program", "nemesis", "nodes", "interval_seconds"], help_heading = OWN)]
    endpoints: Vec<String>,
    /// The run uses only keys in a new directory under this prefix, and needs to read and write there
    #[arg(long, default_value = "annulus-harness/", value_parser = prefix)]
    #[arg(requires = "endpoints", help_heading = OWN)]
    prefix: String,
    /// Do not delete the run's keys at the end
    #[arg(long, requires = "endpoints", help_heading = OWN)]
    keep_keys: bool,
    /// Use TLS, and trust the CA certificates in this PEM file
    #[arg(long, value_name = "FILE", requires = "endpoints", help_heading = OWN)]
    ca: Option<PathBuf>,
    /// Authenticate with the client certificate in this PEM file
    #[arg(long, value_name = "FILE", requires_all = ["ca", "key"], help_heading = OWN)]
    cert: Option<PathBuf>,
    /// Private key of the client certificate, as a PEM file
    #[arg(long, value_name = "FILE", requires = "cert", help_heading = OWN)]
    key: Option<PathBuf>,
    /// Authenticate with the API token or JWT in this file
    #[arg(long, value_name = "FILE", requires = "ca", help_heading = OWN)]
    token_file: Option<PathBuf>,
}

impl RunArgs {
    pub(super) fn into_options(self, preset: Preset, reports: &Path) -> Result<Options> {
        let usage = |error| clap::Error::raw(ErrorKind::ValueValidation, format!("{error:#}\n"));
        let is_campaign = preset == Preset::Campaign;
        let is_mixed = is_campaign || !self.endpoints.is_empty();
        let via = self.via().map_err(usage)?;
        let default_workloads = if is_mixed { all_workloads() } else { vec![Kind::Register] };
        let mut workloads = self.workload.as_deref().map_or(default_workloads, Vec::from);
        if self.via == ViaName::Redis {
            workloads = redis_workloads(&workloads).map_err(usage)?;
        }
        if self.via == ViaName::Http {
            workloads = http_workloads(&workloads).map_err(usage)?;
        }
        if (self.min_snapshots > 0 || self.plain_scans) && !workloads.contains(&Kind::Bank) {
            let message =
                "--min-snapshots and --plain-scans need the workload bank, without --via redis";
            return Err(usage(anyhow!(message)).into());
        }
        let target = if self.endpoints.is_empty() {
            let faults = Nemesis::parse_list(if is_campaign { CAMPAIGN_FAULTS } else { "kill" });
            let mut faults = faults.unwrap_or_default();
            faults.retain(|fault| cfg!(target_os = "linux") || !fault.needs_proxy());
            let needs_fjall = [Nemesis::Split, Nemesis::Corrupt];
            faults.retain(|fault| self.engine != "sled" || !needs_fjall.contains(fault));
            let interval = self.interval_seconds.unwrap_or(if is_campaign { 2 } else { 0 });
            Target::Local(Local {
                program: self.program.find()?,
                engine: self.engine,
                nemeses: self.nemesis.map_or(faults, Vec::from),
                interval: Duration::from_secs(interval),
            })
        } else {
            Target::External(Box::new(External {
                credentials: self.credentials()?,
                endpoints: self.endpoints,
                prefix: self.prefix,
                keeps_keys: self.keep_keys,
            }))
        };
        let seconds = self.seconds.or(self.minutes).unwrap_or(if is_campaign { 120 } else { 60 });
        Ok(Options {
            target,
            via,
            workloads,
            shape: Shape {
                clients: self.clients,
                keys: self.keys,
                nodes: self.nodes,
                deadline: Duration::from_secs(5),
                max_pause: Duration::from_millis(self.think_ms.unwrap_or(0).max(30)),
            },
            min_snapshots: self.min_snapshots,
            has_plain_scans: self.plain_scans,
            think: Duration::from_millis(self.think_ms.unwrap_or(if is_mixed { 20 } else { 0 })),
            length: Duration::from_secs(seconds),
            recovery: Duration::from_secs(self.recovery_seconds),
            seed: self.seed,
            out: self.out.unwrap_or_else(|| reports.to_owned()),
        })
    }

    fn via(&self) -> Result<Via> {
        match (self.via, self.python.as_deref()) {
            (ViaName::Python, program) => {
                ensure!(
                    self.clients <= MAX_PYTHON_CLIENTS,
                    "--clients must be at most {MAX_PYTHON_CLIENTS} with --via python, which starts a process for each"
                );
                Interpreter::find(program.unwrap_or(Path::new("python3"))).map(Via::Python)
            }
            (_, Some(_)) => bail!("--python needs --via python"),
            (ViaName::Routed, None) => Ok(Via::Routed),
            (ViaName::Forwarded, None) => Ok(Via::Forwarded),
            (ViaName::Redis, None) => {
                ensure!(
                    self.endpoints.is_empty(),
                    "--via redis needs a local cluster, and cannot be used with --endpoints"
                );
                Ok(Via::Redis)
            }
            (ViaName::Http, None) => {
                ensure!(
                    self.endpoints.is_empty(),
                    "--via http needs a local cluster, and cannot be used with --endpoints"
                );
                Ok(Via::Http { sends_ids: true })
            }
        }
    }

    fn credentials(&self) -> Result<Credentials> {
        let Some(ca) = &self.ca else { return Ok(Credentials::default()) };
        let mut tls = ClientTls::from_ca_file(ca).context("--ca")?;
        if let (Some(cert), Some(key)) = (&self.cert, &self.key) {
            tls = tls.identity_files(cert, key).context("--cert and --key")?;
        }
        let builder = Client::builder().tls(tls);
        let files = [("ca", &self.ca), ("cert", &self.cert), ("key", &self.key)];
        let argument = |(name, path): (&str, &Option<PathBuf>)| {
            (name.to_owned(), json!(path.as_deref().map(Path::to_string_lossy)))
        };
        let mut python = Map::from_iter(files.map(argument));
        let Some(path) = &self.token_file else { return Ok(Credentials { builder, python }) };
        // The error omits the path, which may be the token itself by mistake.
        let text = std::fs::read_to_string(path).context("--token-file: cannot read the file")?;
        // `kvctl auth token create` prints JSON when its output is redirected.
        let json: serde_json::Value =
            serde_json::from_str(text.trim_start_matches('\u{feff}')).unwrap_or_default();
        let (builder, token) = match json["token"].as_str() {
            Some(token) => (builder.token(token), json!(token)),
            None if path.is_file() => {
                (builder.token_file(path), instance("TokenFile", &json!([path.to_string_lossy()])))
            }
            None => (builder.token(&text), json!(text)),
        };
        python.insert("token".to_owned(), token);
        Ok(Credentials { builder, python })
    }
}

fn all_workloads() -> Vec<Kind> {
    Kind::NAMES.map(|(_, kind)| kind).to_vec()
}

/// Returns the workloads to run through Redis gateways. `transfer` stands in for `bank`, which needs revisions.
fn redis_workloads(requested: &[Kind]) -> Result<Vec<Kind>> {
    let is_all = requested == all_workloads();
    let mut kinds = Vec::new();
    for &kind in requested {
        let kind = if kind == Kind::Bank { Kind::Transfer } else { kind };
        let is_supported = matches!(kind, Kind::Register | Kind::Counter | Kind::Transfer);
        ensure!(
            is_supported || is_all,
            "--via redis supports the workloads register, counter, bank and transfer; got {}",
            kind.name()
        );
        if is_supported && !kinds.contains(&kind) {
            kinds.push(kind);
        }
    }
    Ok(kinds)
}

/// Returns the workloads to run over HTTP.
fn http_workloads(requested: &[Kind]) -> Result<Vec<Kind>> {
    let supported =
        [Kind::Register, Kind::Counter, Kind::Bank, Kind::Watch, Kind::Lock, Kind::Transfer];
    if requested == all_workloads() {
        return Ok(supported.into());
    }
    if let Some(other) = requested.iter().find(|kind| !supported.contains(kind)) {
        bail!(
            "--via http supports the workloads register, counter, bank, watch, lock and transfer; got {}",
            other.name()
        );
    }
    Ok(requested.into())
}

fn workloads(list: &str) -> Result<Box<[Kind]>, String> {
    if list == "all" {
        return Ok(all_workloads().into());
    }
    let mut kinds = Vec::new();
    for name in list.split(',') {
        let names = Kind::NAMES.map(|(name, _)| name).join(", ");
        let kind = Kind::parse(name);
        let kind =
            kind.ok_or_else(|| format!("expected all or a list of {names}; got {name:?}"))?;
        if kinds.contains(&kind) {
            return Err(format!("{name} is listed twice"));
        }
        kinds.push(kind);
    }
    Ok(kinds.into())
}

fn nemeses(list: &str) -> Result<Box<[Nemesis]>, String> {
    let names = Nemesis::NAMES.map(|(name, _)| name).join(", ");
    let parsed =
        Nemesis::parse_list(if list == "all" { CAMPAIGN_FAULTS } else { list }).map(Box::from);
    parsed.ok_or_else(|| format!("expected all or a list of {names}, partition, moves"))
}

/// Converts minutes to whole seconds.
fn minutes(text: &str) -> Result<u64, String> {
    let length = text
        .parse::<f64>()
        .ok()
        .and_then(|it| Duration::try_from_secs_f64((it * 60.0).ceil()).ok());
    let seconds = length.map(|it| it.as_secs()).filter(|it| (1..=MAX_SECONDS).contains(it));
    seconds.ok_or_else(|| format!("expected a number above 0 and at most {}", MAX_SECONDS / 60))
}

fn endpoint(text: &str) -> Result<String, String> {
    let parts = text.trim().trim_end_matches('/').rsplit_once(':');
    if parts.is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok()) {
        Ok(text.trim().to_owned())
    } else {
        Err("expected host:port, such as 127.0.0.1:7400".to_owned())
    }
}

fn prefix(text: &str) -> Result<String, String> {
    if text.len() > MAX_PREFIX_BYTES {
        Err(format!("must have at most {MAX_PREFIX_BYTES} bytes, got {}", text.len()))
    } else if text.contains(['{', '}']) {
        Err("must not contain braces, because the workloads choose their own routing keys"
            .to_owned())
    } else {
        Ok(text.to_owned())
    }
}
