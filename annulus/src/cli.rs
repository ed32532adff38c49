//! The `annulus` command line.

use std::ffi::OsString;
use std::process::ExitCode;
use std::time::Duration;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{CommandFactory, Parser, Subcommand};
use rustix::fs::Mode;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit, umask};

use annulus_node::{Node, Options};
use annulus_runtime::shutdown::{Lifeline, StopSignals};
use annulus_runtime::{Env, threads};
use annulus_types::NodeId;
use anyhow::Context as _;

use crate::config::{Config, Flags, RestartCheck};
use crate::statefulset::{Goal, Step, scale, shrink};
use crate::{allocator, certs, debug, demo, dev, init, logs, redis, stderr, traces};

/// Set by `build.rs`.
const COMMIT: &str = env!("ANNULUS_BUILD_COMMIT");
const VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), " (", env!("ANNULUS_BUILD_COMMIT"), ")");

/// A sharded, replicated key-value store.
#[derive(Debug, Parser)]
#[command(name = "annulus", version = VERSION, arg_required_else_help = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a node in the foreground
    Start(Box<Flags>),
    /// Bootstrap a cluster from running nodes, or replace a lost manager
    Init(init::InitArgs),
    /// Run a local cluster for development
    Dev(dev::DevArgs),
    /// Serve Redis clients from a cluster
    Redis(redis::RedisArgs),
    /// Create a CA, and issue node and client certificates
    Certs(certs::CertsArgs),
    /// Run a self-checking tour on a temporary cluster
    Demo(demo::DemoArgs),
    /// Run the command-line client
    #[command(disable_help_flag = true)]
    Kvctl {
        /// See `annulus kvctl --help`.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        args: Vec<OsString>,
    },
    /// Validate, print or document the node configuration
    Config {
        #[command(subcommand)]
        what: ConfigCommand,
    },
    /// Inspect the data directory of a stopped node
    Debug(debug::DebugArgs),
    /// Run a step of the Helm chart
    Statefulset {
        #[command(subcommand)]
        step: Step,
    },
    /// Print the version and commit
    Version,
}

#[derive(Debug, Subcommand)]
enum ConfigCommand {
    /// Validate the configuration and report all problems
    Check(Box<Flags>),
    /// Print the effective configuration as TOML
    Print(Box<Flags>),
    /// Print every setting with its default and description
    Docs,
}

#[must_use]
pub fn command() -> clap::Command {
    Cli::command()
}

fn runtime() -> Result<tokio::runtime::Runtime, ExitCode> {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    // A woken task would run before the other calls of a burst, and send or propose each of them on its own.
    #[cfg(tokio_unstable)]
    builder.disable_lifo_slot();
    threads::build_runtime(&mut builder).map_err(|error| {
        stderr::print_and_flush(&format!("annulus: failed to start the async runtime: {error}"));
        ExitCode::from(3)
    })
}

/// Enough open files for a few thousand clients. The node itself uses a few hundred.
const RECOMMENDED_OPEN_FILES: u64 = 4_096;
/// macOS reports an unlimited hard limit of open files but does not grant it. Its `setrlimit(2)` manual says to ask
/// for at most `OPEN_MAX`.
const MAX_FILES_REQUESTED: Option<u64> =
    if cfg!(target_os = "macos") { Some(10_240) } else { None };
/// How long an exiting process waits for blocked threads.
const BLOCKING_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

fn block_on(work: impl Future<Output = u8>) -> ExitCode {
    match runtime() {
        Ok(runtime) => {
            let code = runtime.block_on(work);
            // A task that is blocked on a disk may never finish.
            runtime.shutdown_timeout(BLOCKING_SHUTDOWN_TIMEOUT);
            ExitCode::from(code)
        }
        Err(code) => code,
    }
}

/// Runs `kvctl`. `args` starts with the program name.
pub fn kvctl(args: Vec<OsString>) -> ExitCode {
    block_on(annulus_kvctl::run_with_commit(args, COMMIT))
}

/// Suggests a fix for an unknown subcommand, which is usually a `kvctl` command or a typo.
fn suggestion(error: &clap::Error) -> Option<String> {
    let actual = (error.kind(), error.get(ContextKind::InvalidSubcommand));
    let (ErrorKind::InvalidSubcommand, Some(ContextValue::String(word))) = actual else {
        return None;
    };
    if annulus_kvctl::command().find_subcommand(word).is_some() {
        return Some(format!("{word:?} is a client command; use `annulus kvctl {word}`"));
    }
    let all = command();
    let parts = all.get_subcommands().flat_map(clap::Command::get_subcommands);
    let names = all.get_subcommands().chain(parts).map(clap::Command::get_name);
    let near = annulus_text::spelling::nearest(word, names)?;
    Some(format!("unknown command {word:?}; did you mean {near:?}?"))
}

fn parse() -> Result<Cli, ExitCode> {
    Cli::try_parse().map_err(|error| {
        match suggestion(&error) {
            Some(suggestion) => eprintln!("error: {suggestion}"),
            None => crate::out::record(error.print()),
        }
        ExitCode::from(if error.use_stderr() { 2 } else { 0 })
    })
}

/// Runs `annulus` with the process's command line.
pub fn main() -> ExitCode {
    crate::out::checked(parse().map_or_else(|code| code, run))
}

fn run(cli: Cli) -> ExitCode {
    if matches!(cli.command, Command::Start(_) | Command::Statefulset { .. } | Command::Debug(_)) {
        hide_new_files();
    }
    if matches!(cli.command, Command::Start(_) | Command::Statefulset { .. } | Command::Redis(_))
        && let Err(error) = Lifeline::follow().and_then(|()| stderr::start())
    {
        eprintln!("annulus: {error}");
        return ExitCode::from(3);
    }
    match cli.command {
        Command::Start(flags) => run_node(*flags),
        Command::Statefulset { step } => match step {
            Step::Start(args) => args.into_flags().map_or_else(
                |error| {
                    eprintln!("annulus: {error}");
                    ExitCode::from(3)
                },
                run_node,
            ),
            Step::Drain(args) => block_on(shrink(args, Goal::Empty)),
            Step::Remove(args) => block_on(shrink(args, Goal::Removed)),
            Step::Scale(args) => block_on(scale(args)),
        },
        Command::Init(args) => block_on(init::run(args)),
        Command::Dev(args) => block_on(dev::run(args)),
        Command::Redis(args) => {
            logs::init(args.log_format, args.log_level, None);
            let open_files = raise_file_limit();
            let code = block_on(redis::run(args, open_files));
            stderr::flush();
            code
        }
        Command::Certs(args) => ExitCode::from(certs::run(&args)),
        Command::Demo(args) => block_on(demo::run(args)),
        Command::Kvctl { args } => {
            let program = OsString::from("annulus kvctl");
            kvctl(std::iter::once(program).chain(args).collect())
        }
        Command::Config { what } => config(what),
        Command::Debug(args) => block_on(debug::run(args)),
        Command::Version => {
            println!("annulus {VERSION}");
            ExitCode::SUCCESS
        }
    }
}

/// Denies other users all files that this process creates, for a data directory that cannot be made private. The
/// operator's umask still decides about the group.
fn hide_new_files() {
    umask(umask(Mode::RWXO) | Mode::RWXO);
}

fn run_node(flags: Flags) -> ExitCode {
    let config = match load(flags.clone()) {
        Ok(config) => config,
        Err(code) => return code,
    };
    allocator::tune(config.memory.budget().0);
    logs::init(config.log_format, config.log_level, Some(NodeId(config.node_id)));
    let code = traces::during(config.node_id, || block_on(start(config, flags)));
    stderr::flush();
    code
}

fn load(flags: Flags) -> Result<Config, ExitCode> {
    Config::load_for_process(flags).map_err(|errors| {
        stderr::print_and_flush(&format!("annulus: {errors}"));
        ExitCode::from(2)
    })
}

fn config(what: ConfigCommand) -> ExitCode {
    let text = match what {
        ConfigCommand::Docs => Config::docs(),
        ConfigCommand::Check(flags) => match load(*flags) {
            Ok(config) => match can_start(&config) {
                Ok(true) => "the configuration is valid\n".to_owned(),
                Ok(false) => return ExitCode::from(2),
                Err(error) => {
                    eprintln!("annulus: {error}");
                    return ExitCode::from(3);
                }
            },
            Err(code) => return code,
        },
        ConfigCommand::Print(flags) => match load(*flags) {
            Ok(config) => config.print(),
            Err(code) => return code,
        },
    };
    print!("{text}");
    ExitCode::SUCCESS
}

/// Prints the problems of a node's files and memory, and returns whether it could start despite them.
fn can_start(config: &Config) -> std::io::Result<bool> {
    let problems = config.file_problems(&Env::real()?);
    for it in &problems {
        eprintln!("annulus: {}{}", if it.blocks_start { "" } else { "warning: " }, it.problem);
    }
    if let Some(note) = config.memory.explain() {
        eprintln!("annulus: {note}");
    }
    if let Some(warning) = config.memory_warning() {
        eprintln!("annulus: warning: {warning}");
    }
    Ok(!problems.iter().any(|it| it.blocks_start))
}

/// Runs a node until SIGTERM, SIGINT or the exit of a critical task.
async fn start(config: Config, flags: Flags) -> u8 {
    match serve(config, flags).await {
        Ok(code) => code,
        Err(error) => {
            stderr::print_and_flush(&format!("annulus: {error:#}"));
            3
        }
    }
}

/// The soft open-file limit to request: the hard limit up to `cap`, but at least the current one. `None` is unlimited.
fn raised_soft_limit(limit: Rlimit, cap: Option<u64>) -> Option<u64> {
    let highest = limit.maximum.into_iter().chain(cap).min()?;
    Some(highest.max(limit.current?))
}

/// Raises the open file limit as far as permitted, because each client connection needs a file descriptor.
/// Returns the new limit, if there is one.
fn raise_file_limit() -> Option<u64> {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit { current: raised_soft_limit(limit, MAX_FILES_REQUESTED), ..limit };
    if let Err(error) = setrlimit(Resource::Nofile, raised) {
        tracing::warn!(%error, "failed to raise the open file limit");
    }
    if let Some(most) = limit.maximum.filter(|most| *most < RECOMMENDED_OPEN_FILES) {
        tracing::warn!(
            most,
            wanted = RECOMMENDED_OPEN_FILES,
            "the open file limit is low: beyond a few hundred clients, connections will wait; raise it with ulimit \
                -Hn or LimitNOFILE"
        );
    }
    getrlimit(Resource::Nofile).current
}

async fn serve(config: Config, flags: Flags) -> anyhow::Result<u8> {
    use tokio::signal::unix::{SignalKind, signal};
    // SIGHUP reloads the TLS files and never stops the node. Closed terminals and log rotation send it too.
    let mut hangup = signal(SignalKind::hangup())?;
    raise_file_limit();
    let mut signals = StopSignals::of_server()?;
    if config.insecure && !config.requires_tls() {
        tracing::warn!("--insecure: listening on non-loopback addresses without TLS");
    }
    if let Some(note) = annulus_runtime::UNOPTIMISED_NOTE {
        tracing::info!("{note}");
    }
    if let Some(note) = config.memory.explain() {
        tracing::info!(budget_bytes = config.memory.budget().0, "{note}");
    }
    if let Some(reason) = config.memory_warning() {
        tracing::warn!(reason, "the node may be killed under load; lower --memory");
    }
    if config.unsafe_slow_apply_ms > 0 {
        tracing::warn!(
            most_ms = config.unsafe_slow_apply_ms,
            "--unsafe-slow-apply-ms: this node delays applying entries while it is a leader"
        );
    }
    if config.unsafe_machine_version != annulus_peers::DEFAULT_MACHINE_VERSION {
        tracing::warn!(
            version = config.unsafe_machine_version,
            "--unsafe-machine-version: the cluster may upgrade to this version, after which older releases cannot run"
        );
    }
    let env = Env::real()?;
    let tls = config.open_tls(&env).context("cannot set up TLS")?;
    if let Some(tls) = tls.clone() {
        env.tasks.spawn_until_stop("reload on SIGHUP", async move {
            while hangup.recv().await.is_some() {
                tracing::info!("SIGHUP: checking the TLS files");
                tls.reload().await;
            }
        });
    }
    let options = Options { tls, ..config.node_options() };
    let starting = Node::start_with_commit(env.clone(), options, COMMIT);
    let node = tokio::select! {
        started = starting => started?,
        _ = signals.next() => return Ok(0),
    };
    let (mut check, own) = (RestartCheck::new(flags, config), env.clone());
    node.watch_setup(Box::new(move || check.run(&own)));
    let info = node.info();
    tracing::info!(
        addr = info.addr,
        peer = info.peer_addr,
        http = info.http_addr,
        "node is listening and advertises these addresses"
    );
    report_start();
    let (reason, code) = tokio::select! {
        name = signals.next() => (name.to_owned(), 0),
        reason = env.tasks.stop_requested() => (reason, 1),
    };
    tracing::info!(reason, "stopping");
    node.stop(&reason).await;
    Ok(code)
}

/// Lets `systemctl start` return, if systemd runs this process. This does not wait for a cluster, because the other
/// nodes and `annulus init` may be run only afterwards.
fn report_start() {
    if let Err(error) = sd_notify::notify(&[sd_notify::NotifyState::Ready]) {
        tracing::warn!(%error, "cannot report the start at NOTIFY_SOCKET, so systemd keeps waiting for it");
    }
}

#[cfg(test)]
mod numbers;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_file_limit_is_raised_up_to_the_cap_and_never_lowered() {
        for (current, maximum, cap, raised) in [
            (1_024, Some(524_288), None, 524_288),
            (256, None, Some(10_240), 10_240),
            (256, Some(1_024), Some(10_240), 1_024),
            (65_536, None, Some(10_240), 65_536),
        ] {
            let limit = Rlimit { current: Some(current), maximum };
            assert_eq!(raised_soft_limit(limit, cap), Some(raised), "{limit:?}");
        }
    }

    #[test]
    fn unknown_command_gets_a_suggestion() {
        for (line, expected) in [
            ("annulus get k", Some("`annulus kvctl get`")),
            ("annulus status", Some("`annulus kvctl status`")),
            ("annulus satrt", Some("\"start\"")),
            ("annulus config doc", Some("\"docs\"")),
            ("annulus frobnicate", None),
            ("annulus dev --no-such-option", None),
        ] {
            let error = Cli::try_parse_from(line.split(' ')).unwrap_err();
            let suggestion = suggestion(&error);
            match expected {
                Some(part) => assert!(suggestion.unwrap().contains(part), "{line}"),
                None => assert_eq!(suggestion, None, "{line}"),
            }
        }
    }
}
