//! The command line: names, options, help texts. Parsing only; what cannot be judged without the
//! other options (two encodings at once) is judged where it is used.
//!
//! The types that clap turns into commands carry no documentation of their own: clap would print
//! it as the help of the command around them.

use std::ffi::OsString;
use std::path::Path;
use std::time::Duration;

use annulus_client::OpIdText;
use annulus_types::Consistency;
use clap::{Args, Parser, Subcommand, ValueEnum};

use crate::commands::incr::Incr;
use crate::output::Format;

mod bench;
mod data;
mod groups;
mod operate;

pub use bench::Bench;
pub use data::{Batch, Delete, Get, Put};
pub use groups::GroupName;
pub use operate::{
    Consent, ExplainGroup, ExplainId, ExplainNode, Leader, LeaderWhat, Manager, ManagerWhat, Moves,
    MovesWhat, Node, NodeCanStop, NodeWhat, Rebalance, RebalanceWhat, SettingName, Settings,
    SettingsWhat,
};

const EXAMPLES: &str = "\
Examples:
  kvctl put user:1 Ada
  kvctl get user:1
  kvctl get user:1 --consistency any --receipt
  NAME=$(kvctl get user:1 -o value)
  kvctl incr visits
  kvctl status
  kvctl shards --node 2 -o json
  kvctl explain key user:1

Exit codes: 0 done; 1 the answer is no (absent key, failed condition); 2 usage; 3 unavailable or
timed out, nothing applied; 4 outcome unknown; 5 denied.
An error of exit code 4 prints the id of the operation: kvctl op status ID says what became of it.
A key or value that begins with a dash goes behind --: kvctl put k -- -v";

#[derive(Debug, Parser)]
#[command(
    name = "kvctl",
    version,
    about = "Reads, writes and explains an Annulus cluster",
    // The last one counts, so that an alias of the shell can have options that a line changes.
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
    /// Client addresses of any nodes, host:port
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
    /// How answers are printed [default: table on a terminal, else json]
    #[arg(
        short,
        long,
        global = true,
        value_enum,
        value_name = "FORMAT",
        help_heading = "Global options"
    )]
    pub output: Option<Format>,
    /// Bounds the whole command: 500ms, 5s, 1m
    #[arg(
        long,
        global = true,
        value_name = "TIME",
        value_parser = parse_duration,
        default_value = "5s",
        help_heading = "Global options"
    )]
    pub timeout: Duration,
    /// Keys and values on the command line and in tables are hexadecimal digits
    #[arg(long, global = true, help_heading = "Global options")]
    pub hex: bool,
    /// Keys and values on the command line and in tables are base64
    #[arg(long, global = true, help_heading = "Global options")]
    pub base64: bool,
}

#[derive(Debug, Subcommand)]
pub enum Action {
    /// Sets a key
    #[command(after_help = "\
Examples:
  kvctl put user:1 Ada
  kvctl put user:1 Ada --if-absent
  kvctl put user:1 Grace --if-version 12
  kvctl put code:1 4711 --ttl 30s
  kvctl put sign -- -
  kvctl put report - < report.pdf
  kvctl put --hex 00ff c0ffee")]
    #[command(visible_alias = "set")]
    Put(Put),
    /// Reads a key, or several; exit code 1 when one is absent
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
    /// Removes a key; removing an absent key is no error
    #[command(after_help = "\
Examples:
  kvctl delete user:1
  kvctl delete user:1 --if-version 12")]
    #[command(visible_aliases = ["del", "rm"])]
    Delete(Delete),
    /// Adds to the number that a key holds; exit code 1 when that cannot be done
    #[command(after_help = "\
The value is a number in decimal digits; an absent key counts as 0.

Examples:
  kvctl incr visits
  kvctl incr stock -3 --min 0
  kvctl incr visits 0 -o json")]
    #[command(visible_alias = "incrby")]
    Incr(Incr),
    /// Changes several keys, all or none
    #[command(after_help = "\
FILE has one JSON object per line, or a JSON array of objects. \"op\" says what to do, in any letter case:
  put             sets \"key\" to \"value\"; with \"ttl\": \"30s\" the key expires after that
  delete          removes \"key\"
  expect_absent   nothing is changed if \"key\" exists
  expect_present  nothing is changed if \"key\" does not exist
  expect_version  nothing is changed if \"key\" is not at \"version\"
All keys must have one routing key, that is the same text in their first braces. Up to 1,000 changes,
1,000 conditions, 8 MiB of keys and values, 1 MiB in a value. --hex and --base64 apply to keys and values in FILE too.

Example, moving money between two accounts that nobody else has touched:
  {\"op\": \"expect_version\", \"key\": \"{bank}:ada\", \"version\": 12}
  {\"op\": \"expect_version\", \"key\": \"{bank}:bob\", \"version\": 7}
  {\"op\": \"put\", \"key\": \"{bank}:ada\", \"value\": \"90\"}
  {\"op\": \"put\", \"key\": \"{bank}:bob\", \"value\": \"60\"}

  kvctl batch -f move.jsonl
  make-changes | kvctl batch -f -")]
    Batch(Batch),
    /// About changes whose outcome was unknown
    #[command(after_help = "Example:\n  kvctl op status ID")]
    Op(Op),
    /// The cluster at a glance: manager, nodes, groups, shards
    #[command(after_help = "\
Examples:
  kvctl status
  kvctl status -o json --endpoints 10.0.0.1:7400,10.0.0.2:7400")]
    Status,
    /// The nodes: state, addresses, zone, weight, load
    #[command(after_help = "Example:\n  kvctl nodes")]
    Nodes,
    /// The groups: home, leader, members and how far behind they are
    #[command(after_help = "Example:\n  kvctl groups -o jsonl")]
    Groups,
    /// The shards: tokens, group, leader, revision, size, replicas
    #[command(after_help = "\
Examples:
  kvctl shards
  kvctl shards --node 2")]
    Shards(Shards),
    /// The division of the token space
    #[command(after_help = "Example:\n  kvctl ring show")]
    Ring(Ring),
    /// The moves that have not ended: what they do, how far they are
    #[command(
        after_help = "Examples:\n  kvctl moves\n  kvctl moves --all\n  kvctl moves cancel 12"
    )]
    Moves(Moves),
    /// Spreads the groups over the nodes
    #[command(after_help = "\
Examples:
  kvctl rebalance plan
  kvctl rebalance apply 4711
  kvctl rebalance pause --yes")]
    Rebalance(Rebalance),
    /// Drains, removes or changes a node, or checks that it can be stopped
    #[command(after_help = "\
Examples:
  kvctl node can-stop 2 --wait
  kvctl node drain 2 --dry-run
  kvctl node weight 2 1.5
  kvctl node zone 2 east --yes")]
    Node(Node),
    /// Says who leads a group
    #[command(after_help = "Examples:\n  kvctl leader move 10 2\n  kvctl leader balance")]
    Leader(Leader),
    /// The settings of the cluster
    #[command(after_help = "\
Examples:
  kvctl settings get
  kvctl settings set rebalance manual
  kvctl settings set down_after_ms 60000")]
    Settings(Settings),
    /// What the manager keeps
    #[command(after_help = "Example:\n  kvctl manager export manager.state")]
    Manager(Manager),
    /// Why something is where it is
    #[command(after_help = "Examples:\n  kvctl explain key user:1\n  kvctl explain node 2")]
    Explain(Explain),
    /// Compares the replicas of each group; exit code 1 when two of them hold different data
    #[command(after_help = "\
Of each group one entry of its log is chosen; every voter computes a digest of what its engine gives back
there, and the leader compares. Group by group all rows are read, a minute at most for each: give --timeout
what the data need. Nothing is changed, and nothing is repaired.

Examples:
  kvctl verify --timeout 10m
  kvctl verify --shard 17 -o json

Exit codes: 0 all replicas are equal; 1 some differ; 3 some could not be asked, and no difference was
found; others as everywhere.")]
    Verify(Verify),
    /// Puts load on the cluster and measures it; exit code 1 when a read returned what cannot be right
    #[command(after_help = "\
It writes keys named kvctl-bench:RUN:NUMBER to the cluster, RUN being eight digits of its own, and removes them
at the end, unless --keep is given. Ctrl-C ends it early and prints what was measured. --timeout bounds each
operation. All operations go through one client. The costs are those of the nodes' processes, from their HTTP
ports; other clients' load is in them, too.

Examples:
  kvctl bench
  kvctl bench --workload put --in-flight 256 --seconds 30
  kvctl bench --workload a --rate 2000 -o json
  kvctl bench --remove 00c0ffee --keys 10000

Exit codes: 0 measured; 1 a read returned a value that is wrong or older than an acknowledged one; 3 nothing
could be measured; others as everywhere.")]
    Bench(Bench),
    /// Prints a script that completes command lines in a shell
    #[command(after_help = "\
Examples:
  kvctl completions bash > ~/.local/share/bash-completion/completions/kvctl
  kvctl completions zsh > ~/.zfunc/_kvctl
  kvctl completions fish > ~/.config/fish/completions/kvctl.fish")]
    Completions(Completions),
    /// Prints the version of this program
    Version,
}

#[derive(Debug, Args)]
pub struct Op {
    #[command(subcommand)]
    pub what: OpWhat,
}

#[derive(Debug, Subcommand)]
pub enum OpWhat {
    /// What became of an operation, by the id that every error of unknown outcome prints
    #[command(after_help = "\
The answer is final: an operation that was not applied is refused from then on. It is kept for ten
minutes after the last use of the operation's writer.

Exit codes: 0 applied; 1 not applied, now or later; 4 no longer known; others as everywhere.")]
    Status(OpStatus),
}

#[derive(Debug, Args)]
pub struct OpStatus {
    /// The id: op1-…
    #[arg(value_name = "ID")]
    pub id: OpIdText,
}

#[derive(Debug, Args)]
pub struct Shards {
    /// Only shards with a replica on this node
    #[arg(long, value_name = "N")]
    pub node: Option<u32>,
}

#[derive(Debug, Args)]
pub struct Ring {
    #[command(subcommand)]
    pub what: RingWhat,
}

#[derive(Debug, Subcommand)]
pub enum RingWhat {
    /// Every slice with its home and its replicas
    #[command(after_help = "Example:\n  kvctl ring show -o json")]
    Show,
}

#[derive(Debug, Args)]
pub struct Explain {
    #[command(subcommand)]
    pub what: ExplainWhat,
}

#[derive(Debug, Subcommand)]
pub enum ExplainWhat {
    /// Where a key lives and which rules put it there; the key need not exist
    #[command(after_help = "\
Examples:
  kvctl explain key user:1
  kvctl explain key '{user:1}:cart' -o json")]
    Key(ExplainKey),
    /// What was decided about a shard's group
    Shard(ExplainId),
    /// What was decided about a group; 0 is the manager's own
    Group(ExplainGroup),
    /// What was decided about a node
    Node(ExplainNode),
    /// What was decided about a move
    Move(ExplainId),
}

#[derive(Debug, Args)]
pub struct ExplainKey {
    /// The key
    #[arg(value_name = "K", allow_negative_numbers = true)]
    pub key: String,
}

#[derive(Debug, Args)]
pub struct Verify {
    /// Only the group of this shard, and only what it holds of the shard
    #[arg(long, value_name = "N")]
    pub shard: Option<u64>,
}

#[derive(Debug, Args)]
pub struct Completions {
    /// The shell
    #[arg(value_enum, value_name = "SHELL")]
    pub shell: ShellName,
}

/// The shells that there are scripts for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ShellName {
    Bash,
    Zsh,
    Fish,
}

/// What a whole command line means; it begins with the name of the program.
///
/// # Errors
/// Those of clap, which are also how it hands out help texts.
pub fn parse(line: &[OsString]) -> Result<Cli, clap::Error> {
    let mut cli = Cli::try_parse_from(line)?;
    if let Action::Put(put) = &mut cli.action {
        // The value is the last word that is no option, so whatever stands behind `--` includes it.
        let dashes = line.iter().position(|word| word == "--");
        put.is_literal = dashes.is_some_and(|place| place + 1 < line.len());
    }
    Ok(cli)
}

/// The properties of a command that the code shared by all commands depends on.
#[derive(Clone, Copy, Debug)]
pub struct Properties<'a> {
    /// The command can change something, so a failure can leave its outcome unknown.
    pub mutates: bool,
    /// The command supports `-o value`.
    pub has_value: bool,
    /// `--timeout` bounds the whole command instead of each request.
    pub is_bounded: bool,
    /// Tells the user how to check the current state before retrying.
    pub check_hint: &'static str,
    /// The `--yes` and `--dry-run` flags of a command that makes a change through the manager.
    pub consent: Option<&'a Consent>,
    /// The input to read before the timeout starts.
    pub input: Option<Input<'a>>,
}

/// The source of a command's input.
#[derive(Clone, Copy, Debug)]
pub enum Input<'a> {
    /// A value on standard input.
    Value,
    /// A batch file; `-` means standard input.
    File(&'a Path),
}

impl Action {
    /// Classifies the command. The match has no wildcard, so an unclassified command does not
    /// compile.
    #[must_use]
    pub fn properties(&self) -> Properties<'_> {
        let read_only = Properties {
            mutates: false,
            has_value: false,
            is_bounded: true,
            check_hint: "look at `kvctl status`",
            consent: None,
            input: None,
        };
        let key_read = Properties { check_hint: "read the key", ..read_only };
        let key_write = Properties { mutates: true, ..key_read };
        let admin = |consent, check_hint| Properties {
            mutates: matches!(consent, Some(&Consent { dry_run: false, .. })),
            check_hint,
            consent,
            ..read_only
        };
        match self {
            Self::Put(args) => Properties {
                has_value: true,
                input: args.reads_input().then_some(Input::Value),
                ..key_write
            },
            Self::Get(_) => Properties { has_value: true, ..key_read },
            Self::Delete(_) => key_write,
            Self::Incr(_) => Properties { has_value: true, ..key_write },
            Self::Batch(args) => Properties {
                check_hint: "read the keys",
                input: Some(Input::File(&args.file)),
                ..key_write
            },
            Self::Moves(args) => admin(args.consent(), "look at `kvctl moves --all`"),
            Self::Rebalance(args) => admin(args.consent(), "look at `kvctl moves --all`"),
            Self::Node(args) => Properties {
                is_bounded: !args.waits(),
                ..admin(args.consent(), "look at `kvctl nodes`")
            },
            Self::Leader(args) => admin(Some(args.consent()), "look at `kvctl groups`"),
            Self::Settings(args) => admin(args.consent(), "look at `kvctl settings get`"),
            Self::Bench(_) => Properties { mutates: true, is_bounded: false, ..read_only },
            Self::Version => Properties { has_value: true, ..read_only },
            Self::Op(_)
            | Self::Status
            | Self::Nodes
            | Self::Groups
            | Self::Shards(_)
            | Self::Ring(_)
            | Self::Manager(_)
            | Self::Explain(_)
            | Self::Verify(_)
            | Self::Completions(_) => read_only,
        }
    }
}

/// Parses a duration that is greater than zero.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, String> {
    let duration = text.parse::<crate::units::Duration>()?.get();
    if duration.is_zero() { Err("must be greater than zero".to_owned()) } else { Ok(duration) }
}

fn parse_consistency(text: &str) -> Result<Consistency, String> {
    match text {
        "linearizable" => Ok(Consistency::Linearizable),
        "session" => Ok(Consistency::Session),
        "any" => Ok(Consistency::Any),
        _ => match text.strip_prefix("bounded:") {
            Some(limit) => parse_duration(limit).map(Consistency::Bounded),
            None => {
                Err("there are linearizable, session, bounded:TIME (as in bounded:500ms) and any"
                    .to_owned())
            }
        },
    }
}

#[cfg(test)]
mod tests;
