//! The top-level parser, which lists the commands. Each command defines its own arguments and help text.

mod groups;

use std::ffi::OsString;

use clap::error::ErrorKind;
use clap::{CommandFactory, Parser, Subcommand};

use crate::commands::{
    append, auth, autoscale, backup, batch, bench, completions, delete, doctor, elect, expire,
    explain, export, get, hot, import, incr, leader, lease, lock, manager, mirror, moves, node, op,
    put, quota, rebalance, recover, restore, ring, scan, settings, status, txn, unlock, upgrade,
    verify, watch, what_if,
};
use crate::options::Global;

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
  3  unavailable, timed out, or a full disk or quota; nothing was applied
  4  unknown outcome (see `kvctl op status`), or a quota stopped an import or restore midway
  5  missing or invalid credential, permission denied, or a failed TLS handshake
  130  interrupted by Ctrl-C";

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

#[derive(Debug, Subcommand)]
pub enum Action {
    /// Set the value of a key
    #[command(after_help = put::HELP, visible_alias = "set")]
    Put(put::Put),
    /// Read one or more keys; exits with 1 if a key does not exist
    #[command(after_help = get::HELP, visible_alias = "mget")]
    Get(get::Get),
    /// Delete a key, or all keys of a prefix or range; succeeds even if there are none
    #[command(after_help = delete::HELP, visible_aliases = ["del", "rm"])]
    Delete(delete::Delete),
    /// List keys and their values, by prefix or range
    #[command(visible_alias = "ls", after_help = scan::SCAN_HELP)]
    Scan(scan::Scan),
    /// Count keys, by prefix or range
    #[command(after_help = scan::COUNT_HELP)]
    Count(scan::Selection),
    /// Add to an integer value; exits with 1 if it is not an integer or the result is out of bounds
    #[command(after_help = incr::HELP, visible_alias = "incrby")]
    Incr(incr::Incr),
    /// Store a value under the next number of a queue or event log
    #[command(after_help = append::HELP)]
    Append(append::Append),
    /// Set the TTL of a key; exits with 1 if the key does not exist
    #[command(after_help = expire::HELP)]
    Expire(expire::Expire),
    /// Remove the TTL of a key; exits with 1 if the key does not exist
    #[command(after_help = expire::HELP)]
    Persist(expire::TtlTarget),
    /// Change any keys atomically; exits with 1 if a condition or increment fails
    #[command(after_help = txn::HELP)]
    Txn(txn::Txn),
    /// Change keys that share a {tag} atomically
    #[command(after_help = batch::HELP)]
    Batch(batch::Batch),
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
    /// Load keys from a directory, a .jsonl or .csv file, an etcd or Consul dump, or a running Redis
    #[command(after_help = import::HELP)]
    Import(import::Import),
    /// Save keys to a directory, a .jsonl or .csv file, or standard output
    #[command(after_help = export::HELP)]
    Export(export::Export),
    /// Keep a copy of the keys in another cluster
    #[command(after_help = mirror::HELP)]
    Mirror(mirror::Args),
    /// Take or verify a consistent backup of the whole cluster
    #[command(after_help = backup::HELP)]
    Backup(backup::Backup),
    /// Restore a backup, a moment or missing keys, or keep and promote a standby
    #[command(after_help = restore::HELP)]
    Restore(restore::Restore),
    /// Resolve a write whose outcome is unknown
    #[command(after_help = op::HELP)]
    Op(op::Op),
    /// Show the health of the cluster: manager, nodes, groups and shards
    #[command(after_help = status::STATUS_HELP)]
    Status,
    /// Look for problems and say what to do about them; exits with 1 if there are any
    #[command(after_help = doctor::HELP)]
    Doctor,
    /// List the busiest keys, shards and listings
    #[command(after_help = hot::HELP)]
    Hot(hot::Args),
    /// List nodes with their state, addresses, zone, weight and load
    #[command(after_help = status::NODES_HELP)]
    Nodes,
    /// List Raft groups with their home (preferred leader), leader, members and replication lag
    #[command(after_help = status::GROUPS_HELP)]
    Groups,
    /// List shards with their token range, group, leader, revision, size and replicas
    #[command(after_help = status::SHARDS_HELP)]
    Shards(status::Shards),
    /// Show how the key hash range (token space) is divided among the nodes
    #[command(after_help = ring::HELP)]
    Ring(ring::Ring),
    /// List moves, group splits and merges with their progress, wait for them, or cancel a move
    #[command(after_help = moves::HELP)]
    Moves(moves::Moves),
    /// Plan, apply, pause or resume the rebalancing of groups across nodes
    #[command(after_help = rebalance::HELP)]
    Rebalance(rebalance::Rebalance),
    /// Predict availability, balance and data movement if nodes were added or lost
    #[command(after_help = what_if::HELP)]
    WhatIf(what_if::Args),
    /// Turn the load into a number of nodes, and optionally add and remove them
    #[command(after_help = autoscale::HELP)]
    Autoscale(autoscale::Autoscale),
    /// Drain, remove or reconfigure a node, or check that it can be stopped
    #[command(after_help = node::HELP)]
    Node(node::Node),
    /// Transfer or rebalance leadership
    #[command(after_help = leader::HELP)]
    Leader(leader::Leader),
    /// Show or change cluster settings
    #[command(after_help = settings::HELP)]
    Settings(settings::Settings),
    /// Count and limit the keys of a prefix, or make it a cache
    #[command(after_help = quota::HELP)]
    Quota(quota::Quota),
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
    #[command(after_help = manager::HELP)]
    Manager(manager::Manager),
    /// Explain the placement of a key, or the decisions about a shard, group, node or move
    #[command(after_help = explain::HELP)]
    Explain(explain::Explain),
    /// Compare the replicas of each group; exits with 1 if their data differs
    #[command(after_help = verify::HELP)]
    Verify(verify::Verify),
    /// Benchmark the cluster; exits with 1 if a read returns an incorrect value
    #[command(after_help = bench::HELP)]
    Bench(bench::Bench),
    /// Print a shell completion script
    #[command(after_help = completions::HELP)]
    Completions(completions::Completions),
    /// Print the version and commit of kvctl
    Version,
}

/// Parses a command line that starts with the program name. clap also returns help and version output as errors.
pub fn parse(line: &[OsString]) -> Result<Cli, clap::Error> {
    let mut cli = Cli::try_parse_from(line).map_err(|error| match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            groups::with_headings(Cli::command()).try_get_matches_from(line).err().unwrap_or(error)
        }
        _ => error,
    })?;
    if let Action::Put(put::Put { is_literal, .. })
    | Action::Append(append::Append { is_literal, .. }) = &mut cli.action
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

#[cfg(test)]
mod tests;
