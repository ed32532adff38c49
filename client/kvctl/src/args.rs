//! Command-line definition: commands, options and help texts.
//!
//! This module only parses. Checks that involve several options, such as `--hex` with `--base64`, happen where the
//! options are used. Argument structs have no doc comments, because clap would print them as the help of the enclosing
//! command.

use std::ffi::OsString;
use std::time::Duration;

use annulus_client::OpIdText;
use annulus_types::Consistency;
use clap::{Args, Parser, Subcommand, ValueEnum};

use crate::commands::incr::Incr;
use crate::commands::{
    append, backup, doctor, elect, export, hot, import, lease, lock, recover, restore, scan,
    unlock, upgrade, watch, what_if,
};
use crate::credentials::Credentials;
use crate::output::Format;

mod admin;
pub mod auth;
mod bench;
mod data;
mod fence;
mod groups;
mod properties;

pub use admin::{
    Consent, ExplainGroup, ExplainId, ExplainNode, Leader, LeaderCommand, Manager, ManagerCommand,
    Moves, MovesCommand, Node, NodeCanStop, NodeCommand, Rebalance, RebalanceCommand, SettingName,
    Settings, SettingsCommand,
};
pub use bench::Bench;
pub use data::{Batch, Delete, Get, Put};
pub use fence::FenceOption;
pub use groups::GroupName;
pub use properties::Input;

const EXAMPLES: &str = "\
Examples:
  kvctl put user:1 Ada
  kvctl get user:1
  kvctl get user:1 --consistency any --receipt
  NAME=$(kvctl get user:1 -o value)
  kvctl scan --prefix user:
  kvctl incr visits
  kvctl watch --prefix user:
  kvctl status
  kvctl shards --node 2 -o json
  kvctl explain key user:1

Put -- before a key or value that starts with a dash: kvctl put k -- -v

Exit codes:
  0  success
  1  negative result, such as an absent key or a failed condition
  2  invalid command line
  3  unavailable or timed out; nothing was applied
  4  unknown outcome; pass the operation id in the error to `kvctl op status`
  5  permission denied, or a failed TLS handshake";

#[derive(Debug, Parser)]
#[command(
    name = "kvctl",
    version,
    about = "Command-line client for an Annulus cluster",
    // The last occurrence of an option wins, so users can override options set in a shell alias.
    args_override_self = true,
    after_help = EXAMPLES
)]
pub struct Cli {
    #[command(flatten)]
    pub global: Global,
    #[command(subcommand)]
    pub action: Action,
}

#[derive(Debug, Args)]
pub struct Global {
    /// Client addresses of one or more nodes, as host:port
    #[arg(
        long,
        global = true,
        env = "ANNULUS_ENDPOINTS",
        value_name = "A,…",
        value_delimiter = ',',
        default_value = "127.0.0.1:7400",
        help_heading = "Global options"
    )]
    pub endpoints: Vec<String>,
    /// Output format [default: table on a terminal, otherwise json]
    #[arg(
        short,
        long,
        global = true,
        value_enum,
        value_name = "FORMAT",
        help_heading = "Global options"
    )]
    pub output: Option<Format>,
    /// Time limit, such as 500ms, 5s or 1m. It applies to the whole command, or to each request of a bulk or waiting command
    #[arg(
        long,
        global = true,
        value_name = "TIME",
        value_parser = parse_duration,
        default_value = "5s",
        help_heading = "Global options"
    )]
    pub timeout: Duration,
    /// Use hexadecimal for keys and values in arguments and table output
    #[arg(long, global = true, help_heading = "Global options")]
    pub hex: bool,
    /// Use base64 for keys and values in arguments and table output
    #[arg(long, global = true, help_heading = "Global options")]
    pub base64: bool,
    #[command(flatten)]
    pub credentials: Credentials,
}

#[derive(Debug, Subcommand)]
pub enum Action {
    /// Set the value of a key
    #[command(after_help = "\
Examples:
  kvctl put user:1 Ada
  kvctl put user:1 Ada --if-absent
  kvctl put user:1 Grace --if-version 12
  kvctl put code:1 4711 --ttl 30s
  kvctl put services/web/1 10.0.0.7 --lease 5c1e09af-8d20b7e4-12
  kvctl put sign -- -
  kvctl put report - < report.pdf
  kvctl put --hex 00ff c0ffee")]
    #[command(visible_alias = "set")]
    Put(Put),
    /// Read one or more keys; exits with 1 if a key does not exist
    #[command(
        visible_alias = "mget",
        after_help = "\
Examples:
  kvctl get user:1
  kvctl get user:1 user:2 user:3
  NAME=$(kvctl get user:1 -o value)
  kvctl get user:1 --receipt
  kvctl get user:1 --consistency any -o json
  kvctl get user:1 --consistency bounded:500ms
  kvctl get user:1 --session my.session
  kvctl get report --raw > report.pdf"
    )]
    Get(Get),
    /// Delete a key, or all keys of a prefix or range; succeeds even if there are none
    #[command(after_help = "\
For a prefix or range, the command counts the keys and asks first. Keys written after the count survive.
The delete is not atomic: if it fails, run it again to delete the rest. --timeout applies to each request.

Examples:
  kvctl delete user:1
  kvctl delete user:1 --if-version 12
  kvctl delete --prefix session: --dry-run
  kvctl delete --from log/2025 --to log/2026 --yes
  kvctl delete --all")]
    #[command(visible_aliases = ["del", "rm"])]
    Delete(Delete),
    /// List keys and their values, by prefix or range
    #[command(visible_alias = "ls", after_help = scan::SCAN_HELP)]
    Scan(scan::Scan),
    /// Count keys, by prefix or range
    #[command(after_help = scan::COUNT_HELP)]
    Count(scan::Selection),
    /// Add to an integer value; exits with 1 if it is not an integer or the result is out of bounds
    #[command(after_help = "\
The value must be a signed 64-bit integer in decimal. A missing key counts as 0.

Examples:
  kvctl incr visits
  kvctl incr stock -3 --min 0
  kvctl incr calls:ada --max 100 --ttl 1m
  kvctl incr visits 0 -o json")]
    #[command(visible_alias = "incrby")]
    Incr(Incr),
    /// Store a value under the next number of a queue or event log
    #[command(after_help = append::HELP)]
    Append(append::Append),
    /// Change several keys atomically
    #[command(after_help = "\
FILE holds one JSON object per line, or a JSON array of objects. \"op\" (case-insensitive) is one of:
  put             set \"key\" to \"value\"; add \"ttl\": \"30s\" to make the key expire
  delete          delete \"key\"
  expect_absent   apply the batch only if \"key\" does not exist
  expect_present  apply the batch only if \"key\" exists
  expect_version  apply the batch only if \"key\" is at \"version\"

All keys must have the same routing key: the text inside their first pair of braces.
Limits: 1,000 changes, 1,000 conditions, 8 MiB of keys and values, and 1 MiB per value.
--hex and --base64 also apply to the keys and values in FILE.

Example: transfer money between two accounts, unless either has changed since you read it:
  {\"op\": \"expect_version\", \"key\": \"{bank}:ada\", \"version\": 12}
  {\"op\": \"expect_version\", \"key\": \"{bank}:bob\", \"version\": 7}
  {\"op\": \"put\", \"key\": \"{bank}:ada\", \"value\": \"90\"}
  {\"op\": \"put\", \"key\": \"{bank}:bob\", \"value\": \"60\"}

  kvctl batch -f move.jsonl
  make-changes | kvctl batch -f -")]
    Batch(Batch),
    /// Print the changes of a key or prefix as they happen
    #[command(after_help = watch::HELP)]
    Watch(watch::Watch),
    /// Manage leases, whose keys are deleted when their owner stops renewing them
    #[command(after_help = lease::HELP)]
    Lease(lease::Lease),
    /// Run a command while holding a lock, or show its holder and queue
    #[command(after_help = lock::HELP)]
    Lock(lock::Lock),
    /// Take a lock or a leadership away from its holder
    #[command(after_help = unlock::HELP)]
    Unlock(unlock::Unlock),
    /// Take part in a leader election, or observe it
    #[command(after_help = elect::HELP)]
    Elect(elect::Elect),
    /// Load keys from a directory, a .jsonl or .csv file, or an etcd or Consul dump
    #[command(after_help = import::HELP)]
    Import(import::Import),
    /// Save keys to a directory, a .jsonl or .csv file, or standard output
    #[command(after_help = export::HELP)]
    Export(export::Export),
    /// Take or verify a consistent backup of the whole cluster
    #[command(after_help = backup::HELP)]
    Backup(backup::Backup),
    /// Restore a backup into an empty cluster
    #[command(after_help = restore::HELP)]
    Restore(restore::Restore),
    /// Resolve a write whose outcome is unknown
    #[command(after_help = "Example:\n  kvctl op status ID")]
    Op(Op),
    /// Show the health of the cluster: manager, nodes, groups and shards
    #[command(after_help = "\
Examples:
  kvctl status
  kvctl status -o json --endpoints 10.0.0.1:7400,10.0.0.2:7400")]
    Status,
    /// Look for problems and say what to do about them; exits with 1 if there are any
    #[command(after_help = doctor::HELP)]
    Doctor,
    /// List the busiest keys and shards
    #[command(after_help = hot::HELP)]
    Hot(hot::Args),
    /// List nodes with their state, addresses, zone, weight and load
    #[command(after_help = "Example:\n  kvctl nodes")]
    Nodes,
    /// List Raft groups with their home (preferred leader), leader, members and replication lag
    #[command(after_help = "Example:\n  kvctl groups -o jsonl")]
    Groups,
    /// List shards with their token range, group, leader, revision, size and replicas
    #[command(after_help = "\
Examples:
  kvctl shards
  kvctl shards --node 2")]
    Shards(Shards),
    /// Show how the key hash range (token space) is divided among the nodes
    #[command(after_help = "Example:\n  kvctl ring show")]
    Ring(Ring),
    /// List moves and group splits with their progress, wait for them, or cancel a move
    #[command(after_help = "\
--wait exits with 1 if the remaining work does not start by itself, for example while moves are paused.

Examples:
  kvctl moves
  kvctl moves --all
  kvctl moves --wait
  kvctl moves cancel 12")]
    Moves(Moves),
    /// Plan, apply, pause or resume the rebalancing of groups across nodes
    #[command(after_help = "\
Examples:
  kvctl rebalance plan
  kvctl rebalance apply 4711
  kvctl rebalance pause --yes")]
    Rebalance(Rebalance),
    /// Predict availability, balance and data movement if nodes were added or lost
    #[command(after_help = what_if::HELP)]
    WhatIf(what_if::Args),
    /// Drain, remove or reconfigure a node, or check that it can be stopped
    #[command(after_help = "\
Examples:
  kvctl node can-stop 2 --wait
  kvctl node drain 2 --dry-run
  kvctl node weight 2 1.5
  kvctl node zone 2 east --yes")]
    Node(Node),
    /// Transfer or rebalance leadership
    #[command(after_help = "Examples:\n  kvctl leader move 1/0 2\n  kvctl leader balance")]
    Leader(Leader),
    /// Show or change cluster settings
    #[command(after_help = "\
Examples:
  kvctl settings get
  kvctl settings set rebalance manual
  kvctl settings set down_after_ms 60000
  kvctl settings set growth on
  kvctl settings set max_group_bytes 8GiB")]
    Settings(Settings),
    /// Manage access control: users, roles and API tokens
    #[command(after_help = auth::HELP)]
    Auth(auth::Auth),
    /// Show or finish an upgrade to a new release
    #[command(after_help = upgrade::HELP)]
    Upgrade(upgrade::Upgrade),
    /// Rebuild the groups whose majority is lost for good; recent writes may be lost
    #[command(after_help = recover::HELP)]
    Recover(recover::Args),
    /// Export the state of the cluster manager
    #[command(after_help = "Example:\n  kvctl manager export manager.state")]
    Manager(Manager),
    /// Explain the placement of a key, or the decisions about a shard, group, node or move
    #[command(after_help = "Examples:\n  kvctl explain key user:1\n  kvctl explain node 2")]
    Explain(Explain),
    /// Compare the replicas of each group; exits with 1 if their data differs
    #[command(after_help = "\
Every voter of a group computes a digest of its stored data at the same log index, and the leader compares
the digests. Groups are checked one at a time. Each check reads all rows of the group and can take up to a
minute, so set --timeout to suit the amount of data. Nothing is changed or repaired.

Examples:
  kvctl verify --timeout 10m
  kvctl verify --shard 17 -o json

Exit codes:
  0  all replicas are equal
  1  some replicas differ
  3  some replicas could not be checked, and the rest are equal
See `kvctl --help` for the other codes.")]
    Verify(Verify),
    /// Benchmark the cluster; exits with 1 if a read returns an incorrect value
    #[command(after_help = "\
The benchmark writes keys named kvctl-bench:RUN:NUMBER, where RUN is a random id of eight hexadecimal digits.
It deletes them at the end unless you pass --keep. Ctrl-C stops early and prints the results so far.

All operations go through one client, and --timeout applies to each operation. Resource costs come from the
nodes' HTTP metrics, so they include the load of other clients.

Examples:
  kvctl bench
  kvctl bench --workload put --in-flight 256 --seconds 30
  kvctl bench --workload a --rate 2000 -o json
  kvctl bench --remove 00c0ffee --keys 10000

Exit codes:
  0  success
  1  a read returned a wrong value, or one older than an acknowledged write
  3  nothing could be measured
See `kvctl --help` for the other codes.")]
    Bench(Bench),
    /// Print a shell completion script
    #[command(after_help = "\
Examples:
  kvctl completions bash > ~/.local/share/bash-completion/completions/kvctl
  kvctl completions zsh > ~/.zfunc/_kvctl
  kvctl completions fish > ~/.config/fish/completions/kvctl.fish")]
    Completions(Completions),
    /// Print the version and commit of kvctl
    Version,
}

#[derive(Debug, Args)]
pub struct Op {
    #[command(subcommand)]
    pub command: OpCommand,
}

#[derive(Debug, Subcommand)]
pub enum OpCommand {
    /// Check whether an operation with an unknown outcome was applied
    #[command(after_help = "\
The result is final: if the operation has not been applied, the cluster rejects it from now on. Results are
kept for ten minutes after the last use of the client session that sent the operation. A shard with more than
8,192 sessions may drop them after one minute.

Exit codes:
  0  applied
  1  not applied, and never will be
  4  the outcome is no longer known
See `kvctl --help` for the other codes.")]
    Status(OpStatus),
}

#[derive(Debug, Args)]
pub struct OpStatus {
    /// Operation id from the error message (op1-…)
    #[arg(value_name = "ID")]
    pub id: OpIdText,
}

#[derive(Debug, Args)]
pub struct Shards {
    /// List only shards with a replica on this node
    #[arg(long, value_name = "N")]
    pub node: Option<u32>,
}

#[derive(Debug, Args)]
pub struct Ring {
    #[command(subcommand)]
    pub command: RingCommand,
}

#[derive(Debug, Subcommand)]
pub enum RingCommand {
    /// List every slice of the token space with its home (preferred leader) and replicas
    #[command(after_help = "Example:\n  kvctl ring show -o json")]
    Show,
}

#[derive(Debug, Args)]
pub struct Explain {
    #[command(subcommand)]
    pub command: ExplainCommand,
}

#[derive(Debug, Subcommand)]
pub enum ExplainCommand {
    /// Show where a key is stored and which placement rules apply; the key need not exist
    #[command(after_help = "\
Examples:
  kvctl explain key user:1
  kvctl explain key '{user:1}:cart' -o json")]
    Key(ExplainKey),
    /// Show the manager's decisions about a shard's group
    Shard(ExplainId),
    /// Show the manager's decisions about a group; group 0 is the manager itself
    Group(ExplainGroup),
    /// Show the manager's decisions about a node
    Node(ExplainNode),
    /// Show the manager's decisions about a move or split
    Move(ExplainId),
}

#[derive(Debug, Args)]
pub struct ExplainKey {
    /// Key to locate
    #[arg(value_name = "K", allow_negative_numbers = true)]
    pub key: String,
}

#[derive(Debug, Args)]
pub struct Verify {
    /// Compare only this shard's data
    #[arg(long, value_name = "N")]
    pub shard: Option<u64>,
}

#[derive(Debug, Args)]
pub struct Completions {
    /// Shell to print the script for
    #[arg(value_enum, value_name = "SHELL")]
    pub shell: ShellName,
}

/// The shells that have a completion script.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ShellName {
    Bash,
    Zsh,
    Fish,
}

/// Parses a command line that starts with the program name. clap also returns help and version output as errors.
pub fn parse(line: &[OsString]) -> Result<Cli, clap::Error> {
    let mut cli = Cli::try_parse_from(line)?;
    if let Action::Put(Put { is_literal, .. }) | Action::Append(append::Append { is_literal, .. }) =
        &mut cli.action
    {
        // Detect whether the value follows `--`. It is the last positional argument, so it does if anything does.
        let dashes = line.iter().position(|word| word == "--");
        *is_literal = dashes.is_some_and(|place| place + 1 < line.len());
    }
    if let Action::Lock(lock) = &mut cli.action {
        lock.owns_process = std::env::args_os().collect::<Vec<_>>().ends_with(&line[1..]);
    }
    Ok(cli)
}

/// Parses a duration that is greater than zero.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, String> {
    let duration = text.parse::<crate::units::Duration>()?.get();
    if duration.is_zero() { Err("must be greater than zero".to_owned()) } else { Ok(duration) }
}

pub fn parse_consistency(text: &str) -> Result<Consistency, String> {
    match text {
        "linearizable" => Ok(Consistency::Linearizable),
        "session" => Ok(Consistency::Session),
        "any" => Ok(Consistency::Any),
        _ => match text.strip_prefix("bounded:") {
            Some(limit) => parse_duration(limit).map(Consistency::Bounded),
            None => {
                Err("expected linearizable, session, bounded:TIME (as in bounded:500ms) or any"
                    .to_owned())
            }
        },
    }
}

#[cfg(test)]
mod tests;
