//! Arguments of the admin commands, most of which go through the manager.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};

use super::GroupName;

#[derive(Debug, Args)]
pub struct Consent {
    /// Show what would happen without changing anything
    #[arg(long)]
    pub dry_run: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    pub yes: bool,
}

#[derive(Debug, Args)]
pub struct Moves {
    #[command(subcommand)]
    pub command: Option<MovesCommand>,
    /// Include finished moves and splits that are still in the history
    #[arg(long)]
    pub all: bool,
    /// Show progress until the cluster is balanced; --timeout then applies to each request
    #[arg(long, conflicts_with = "all")]
    pub wait: bool,
}

#[derive(Debug, Subcommand)]
pub enum MovesCommand {
    /// Cancel a move that has not started to change the group's membership
    Cancel(MovesCancel),
}

#[derive(Debug, Args)]
pub struct MovesCancel {
    /// Move id, from `kvctl moves`
    #[arg(value_name = "ID")]
    pub id: u64,
    #[command(flatten)]
    pub consent: Consent,
}

#[derive(Debug, Args)]
pub struct Rebalance {
    #[command(subcommand)]
    pub command: RebalanceCommand,
}

#[derive(Debug, Subcommand)]
pub enum RebalanceCommand {
    /// Show what a rebalance would do now, without changing anything
    Plan,
    /// Start a plan shown by `rebalance plan`
    Apply(RebalanceApply),
    /// Stop new moves and splits from starting; those in progress continue
    Pause(Consent),
    /// Allow new moves and splits to start again
    Resume(Consent),
}

#[derive(Debug, Args)]
pub struct RebalanceApply {
    /// Plan number, from `kvctl rebalance plan`
    #[arg(value_name = "PLAN")]
    pub plan: u64,
    #[command(flatten)]
    pub consent: Consent,
}

#[derive(Debug, Args)]
pub struct Node {
    #[command(subcommand)]
    pub command: NodeCommand,
}

#[derive(Debug, Subcommand)]
pub enum NodeCommand {
    /// Check that every group keeps an up-to-date majority without this node; exits with 1 if not
    CanStop(NodeCanStop),
    /// Move all replicas and leaderships off a node
    Drain(NodeId),
    /// Stop draining a node, so that it gets its share of replicas again
    Undrain(NodeId),
    /// Permanently remove an empty node from the cluster
    Remove(NodeId),
    /// Change a node's weight; takes effect at the next `rebalance apply`
    Weight(NodeWeight),
    /// Change a node's failure zone; takes effect at the next `rebalance apply`
    Zone(NodeZone),
}

#[derive(Debug, Args)]
pub struct NodeCanStop {
    /// Node id
    #[arg(value_name = "ID")]
    pub id: u32,
    /// Wait until the node can be stopped; --timeout then applies to each request
    #[arg(long)]
    pub wait: bool,
}

#[derive(Debug, Args)]
pub struct NodeId {
    /// Node id
    #[arg(value_name = "ID")]
    pub id: u32,
    #[command(flatten)]
    pub consent: Consent,
}

#[derive(Debug, Args)]
pub struct NodeWeight {
    /// Node id
    #[arg(value_name = "ID")]
    pub id: u32,
    /// Relative share of the load, from 0.01 to 100 with at most two decimal places
    #[arg(value_name = "W", value_parser = parse_weight)]
    pub hundredths: u32,
    #[command(flatten)]
    pub consent: Consent,
}

#[derive(Debug, Args)]
pub struct NodeZone {
    /// Node id
    #[arg(value_name = "ID")]
    pub id: u32,
    /// Zone name, at most 64 bytes
    #[arg(value_name = "Z")]
    pub zone: String,
    #[command(flatten)]
    pub consent: Consent,
}

#[derive(Debug, Args)]
pub struct Leader {
    #[command(subcommand)]
    pub command: LeaderCommand,
}

#[derive(Debug, Subcommand)]
pub enum LeaderCommand {
    /// Transfer a group's leadership to a member, which keeps it until `leader balance`
    Move(LeaderMove),
    /// Return each group's leadership to its home node (preferred leader)
    Balance(Consent),
}

#[derive(Debug, Args)]
pub struct LeaderMove {
    /// Group id, or its short name from `kvctl groups`, such as 2/0
    #[arg(value_name = "GROUP")]
    pub group: GroupName,
    /// Id of the node to become leader; must be a voter in the group
    #[arg(value_name = "NODE")]
    pub node: u32,
    #[command(flatten)]
    pub consent: Consent,
}

#[derive(Debug, Args)]
pub struct Settings {
    #[command(subcommand)]
    pub command: SettingsCommand,
}

#[derive(Debug, Subcommand)]
pub enum SettingsCommand {
    /// Show one setting, or all
    Get(SettingsGet),
    /// Change a setting
    Set(SettingsSet),
}

#[derive(Debug, Args)]
pub struct SettingsGet {
    /// Show only this setting
    #[arg(value_name = "NAME")]
    pub name: Option<SettingName>,
}

#[derive(Debug, Args)]
pub struct SettingsSet {
    /// Setting to change
    #[arg(value_name = "NAME")]
    pub name: SettingName,
    /// New value
    #[arg(value_name = "VALUE")]
    pub value: String,
    #[command(flatten)]
    pub consent: Consent,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum SettingName {
    /// Milliseconds before the replicas of a down node are replaced; at least 1000
    #[value(name = "down_after_ms")]
    DownAfterMs,
    /// auto: rebalances start automatically; manual: they wait for `rebalance apply`
    #[value(name = "rebalance")]
    Rebalance,
    /// Whether moves are paused: true or false
    #[value(name = "paused")]
    Paused,
    /// Whether groups are split as nodes join and as they get large: on or off
    #[value(name = "growth")]
    Growth,
    /// Size above which a group is split, such as 4GiB; at least 1MiB
    #[value(name = "max_group_bytes")]
    MaxGroupBytes,
}

#[derive(Debug, Args)]
pub struct Manager {
    #[command(subcommand)]
    pub command: ManagerCommand,
}

#[derive(Debug, Subcommand)]
pub enum ManagerCommand {
    /// Save the manager's state to a file, for disaster recovery
    Export(ManagerExport),
}

#[derive(Debug, Args)]
pub struct ManagerExport {
    /// Output file; overwritten if it exists
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
}

#[derive(Debug, Args)]
pub struct ExplainId {
    /// Id of the shard, move or split
    #[arg(value_name = "ID")]
    pub id: u64,
}

#[derive(Debug, Args)]
pub struct ExplainGroup {
    /// Group id, or its short name from `kvctl groups`, such as 2/0
    #[arg(value_name = "GROUP")]
    pub group: GroupName,
}

#[derive(Debug, Args)]
pub struct ExplainNode {
    /// Node id
    #[arg(value_name = "ID")]
    pub id: u32,
}

impl Moves {
    pub(super) fn consent(&self) -> Option<&Consent> {
        self.command.as_ref().map(|MovesCommand::Cancel(args)| &args.consent)
    }
}

impl Rebalance {
    pub(super) fn consent(&self) -> Option<&Consent> {
        match &self.command {
            RebalanceCommand::Plan => None,
            RebalanceCommand::Apply(args) => Some(&args.consent),
            RebalanceCommand::Pause(consent) | RebalanceCommand::Resume(consent) => Some(consent),
        }
    }
}

impl Node {
    pub(super) fn consent(&self) -> Option<&Consent> {
        match &self.command {
            NodeCommand::CanStop(_) => None,
            NodeCommand::Drain(args) | NodeCommand::Undrain(args) | NodeCommand::Remove(args) => {
                Some(&args.consent)
            }
            NodeCommand::Weight(args) => Some(&args.consent),
            NodeCommand::Zone(args) => Some(&args.consent),
        }
    }

    /// Whether the command is `node can-stop --wait`.
    pub(super) fn waits(&self) -> bool {
        matches!(self.command, NodeCommand::CanStop(NodeCanStop { wait: true, .. }))
    }
}

impl Leader {
    pub(super) fn consent(&self) -> &Consent {
        match &self.command {
            LeaderCommand::Move(args) => &args.consent,
            LeaderCommand::Balance(consent) => consent,
        }
    }
}

impl Settings {
    pub(super) fn consent(&self) -> Option<&Consent> {
        match &self.command {
            SettingsCommand::Get(_) => None,
            SettingsCommand::Set(args) => Some(&args.consent),
        }
    }
}

/// Parses a number with at most two decimal places into hundredths.
fn parse_weight(text: &str) -> Result<u32, String> {
    let wrong = || "expected 0.01 to 100 with at most two decimal places, as in 1.5".to_owned();
    let (whole, part) = text.split_once('.').unwrap_or((text, "0"));
    let digits = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
    if !digits(whole) || !digits(part) || whole.len() > 3 || part.len() > 2 {
        return Err(wrong());
    }
    let number = |digits: &str| digits.parse::<u32>().map_err(|_| wrong());
    let scale = if part.len() == 1 { 10 } else { 1 };
    let hundredths = number(whole)? * 100 + number(part)? * scale;
    if (1..=10_000).contains(&hundredths) { Ok(hundredths) } else { Err(wrong()) }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::args::Cli;

    #[test]
    fn weight_is_parsed_as_a_number_of_hundredths() {
        for (text, hundredths) in
            [("1", 100), ("1.0", 100), ("0.01", 1), ("1.5", 150), ("100", 10_000), ("2.25", 225)]
        {
            assert_eq!(parse_weight(text), Ok(hundredths), "{text}");
        }
        for bad in ["", "0", "0.00", ".5", "1.", "1.234", "-1", "+1", "100.01", "1e2", "9999"] {
            assert!(parse_weight(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn only_mutating_commands_need_confirmation() {
        let action = |line: &str| Cli::try_parse_from(line.split_whitespace()).unwrap().action;
        for change in [
            "moves cancel 3",
            "rebalance apply 7",
            "rebalance pause",
            "rebalance resume",
            "node drain 2",
            "node undrain 2",
            "node remove 2",
            "node weight 2 1.5",
            "node zone 2 east",
            "leader move 10 2",
            "leader balance",
            "settings set paused true",
            "settings set growth on",
        ] {
            assert!(action(&format!("kvctl {change}")).properties().mutates, "{change}");
            let dry = action(&format!("kvctl {change} --dry-run -o json"));
            assert!(dry.properties().consent.is_some_and(|consent| consent.dry_run), "{change}");
            assert!(!dry.properties().mutates, "{change}");
        }
        for read_only in [
            "moves",
            "moves --all",
            "moves --wait",
            "rebalance plan",
            "settings get",
            "manager export f",
        ] {
            let action = action(&format!("kvctl {read_only}"));
            assert!(
                action.properties().consent.is_none() && !action.properties().mutates,
                "{read_only}"
            );
        }
    }
}
