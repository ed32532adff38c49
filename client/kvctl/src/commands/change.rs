//! Admin changes: parsed from arguments, described for prompts and output, and submitted to the manager.

use std::fmt;

use annulus_client::{Admin, Client, Error};
use annulus_proto::v1;
use annulus_proto::v1::node_change::Change;

use crate::args::{
    Action, GroupName, Leader, LeaderCommand, Moves, MovesCommand, Node, NodeCommand, Rebalance,
    RebalanceCommand, SettingName, Settings, SettingsCommand,
};
use crate::errors::nothing_applied;
use crate::units::ByteSize;

/// A change to request from the manager.
#[derive(Clone, Debug, PartialEq)]
pub enum AdminChange {
    /// Cancels the move with this id.
    Cancel(u64),
    /// Applies the rebalance plan with this number.
    Apply(u64),
    /// Pauses (`true`) or resumes (`false`) moves.
    Pause(bool),
    /// Changes the node with this id.
    Node(u32, Change),
    /// Transfers the group's leadership to the node.
    Leader(GroupName, u32),
    /// Returns the leadership of every group to its preferred leader.
    Balance,
    /// Changes cluster settings.
    Settings(v1::SettingsChange),
    /// Changes the settings for splits.
    Growth(v1::GrowthChange),
}

/// The change that a command requests, if any. Fails with `BadRequest` for an invalid setting value.
pub fn change(action: &Action) -> Result<Option<AdminChange>, Error> {
    match action {
        Action::Moves(args) => Ok(moves_change(args)),
        Action::Rebalance(args) => Ok(rebalance_change(args)),
        Action::Node(args) => Ok(node_change(args)),
        Action::Leader(args) => Ok(Some(leader_change(args))),
        Action::Settings(args) => settings_change(args),
        _ => Ok(None),
    }
}

#[must_use]
pub fn moves_change(args: &Moves) -> Option<AdminChange> {
    args.command.as_ref().map(|MovesCommand::Cancel(args)| AdminChange::Cancel(args.id))
}

#[must_use]
pub fn rebalance_change(args: &Rebalance) -> Option<AdminChange> {
    match &args.command {
        RebalanceCommand::Plan => None,
        RebalanceCommand::Apply(args) => Some(AdminChange::Apply(args.plan)),
        RebalanceCommand::Pause(_) => Some(AdminChange::Pause(true)),
        RebalanceCommand::Resume(_) => Some(AdminChange::Pause(false)),
    }
}

#[must_use]
pub fn node_change(args: &Node) -> Option<AdminChange> {
    Some(match &args.command {
        NodeCommand::CanStop(_) => return None,
        NodeCommand::Drain(args) => AdminChange::Node(args.id, Change::Draining(true)),
        NodeCommand::Undrain(args) => AdminChange::Node(args.id, Change::Draining(false)),
        NodeCommand::Remove(args) => AdminChange::Node(args.id, Change::Remove(v1::Plain {})),
        NodeCommand::Weight(args) => AdminChange::Node(args.id, Change::Weight(args.hundredths)),
        NodeCommand::Zone(args) => AdminChange::Node(args.id, Change::Zone(args.zone.clone())),
    })
}

#[must_use]
pub fn leader_change(args: &Leader) -> AdminChange {
    match &args.command {
        LeaderCommand::Move(args) => AdminChange::Leader(args.group, args.node),
        LeaderCommand::Balance(_) => AdminChange::Balance,
    }
}

/// The change that `settings set` requests. Fails with `BadRequest` for an invalid value.
pub fn settings_change(args: &Settings) -> Result<Option<AdminChange>, Error> {
    let args = match &args.command {
        SettingsCommand::Get(_) => return Ok(None),
        SettingsCommand::Set(args) => args,
    };
    let value = args.value.as_str();
    let wrong = |expected: &str| {
        Err(Error::bad_request("value", format!("expected {expected}, got {value:?}")))
    };
    let growth = |enabled, max_group_bytes| {
        Ok(Some(AdminChange::Growth(v1::GrowthChange { enabled, max_group_bytes })))
    };
    let mut settings = v1::SettingsChange::default();
    match (args.name, value) {
        (SettingName::DownAfterMs, _) => match value.parse() {
            Ok(ms) => settings.down_after_ms = Some(ms),
            Err(_) => return wrong("a whole number of milliseconds"),
        },
        (SettingName::Rebalance, "auto") => settings.rebalance_manual = Some(false),
        (SettingName::Rebalance, "manual") => settings.rebalance_manual = Some(true),
        (SettingName::Rebalance, _) => return wrong("auto or manual"),
        (SettingName::Paused, "true") => settings.paused = Some(true),
        (SettingName::Paused, "false") => settings.paused = Some(false),
        (SettingName::Paused, _) => return wrong("true or false"),
        (SettingName::Growth, "on" | "true") => return growth(Some(true), None),
        (SettingName::Growth, "off" | "false") => return growth(Some(false), None),
        (SettingName::Growth, _) => return wrong("on or off"),
        (SettingName::MaxGroupBytes, _) => {
            return match value.parse().map(ByteSize).or_else(|_| value.parse::<ByteSize>()) {
                Ok(ByteSize(bytes)) => growth(None, Some(bytes)),
                Err(why) => Err(Error::bad_request("value", why)),
            };
        }
    }
    Ok(Some(AdminChange::Settings(settings)))
}

/// Resolves a group name to its id. Fetches the routing table only for a short name such as `2/0`.
pub async fn group_id(client: &Client, group: GroupName) -> Result<u64, Error> {
    match group {
        GroupName::Id(id) => Ok(id),
        GroupName::Lane { .. } => group.id_in(&*client.routes().await.map_err(nothing_applied)?),
    }
}

impl AdminChange {
    /// Sends the change to the manager.
    pub async fn submit(
        &self,
        client: &Client,
        admin: &Admin,
        dry_run: bool,
    ) -> Result<v1::ChangeReply, Error> {
        match self {
            Self::Cancel(id) => admin.cancel_move(*id, dry_run).await,
            Self::Apply(plan) => admin.apply_rebalance(*plan, dry_run).await,
            Self::Pause(paused) => admin.pause_rebalance(*paused, dry_run).await,
            Self::Node(node, change) => {
                let change = v1::NodeChange { node: *node, change: Some(change.clone()) };
                admin.change_node(change, dry_run).await
            }
            Self::Leader(group, node) => {
                let group = group_id(client, *group).await?;
                admin.move_leader(group, *node, dry_run).await
            }
            Self::Balance => admin.balance_leaders(dry_run).await,
            Self::Settings(settings) => admin.change_settings(*settings, dry_run).await,
            Self::Growth(settings) => admin.change_growth(*settings, dry_run).await,
        }
    }
}

impl fmt::Display for AdminChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cancel(id) => write!(f, "cancel move {id}"),
            Self::Apply(plan) => write!(f, "apply plan {plan}"),
            Self::Pause(true) => f.write_str("pause all moves"),
            Self::Pause(false) => f.write_str("resume moves"),
            Self::Node(node, change) => match change {
                Change::Draining(true) => write!(f, "drain node {node}"),
                Change::Draining(false) => write!(f, "stop draining node {node}"),
                Change::Remove(_) => write!(f, "permanently remove node {node}"),
                Change::Weight(weight) => {
                    write!(f, "set the weight of node {node} to {:?}", f64::from(*weight) / 100.0)
                }
                Change::Zone(zone) => write!(f, "set the zone of node {node} to {zone:?}"),
            },
            Self::Leader(group, node) => write!(f, "make node {node} the leader of group {group}"),
            Self::Balance => f.write_str("return every leadership to its home node"),
            Self::Settings(settings) => {
                f.write_str("set")?;
                if let Some(ms) = settings.down_after_ms {
                    write!(f, " down_after_ms to {ms}")?;
                }
                if let Some(manual) = settings.rebalance_manual {
                    write!(f, " rebalance to {}", mode(manual))?;
                }
                if let Some(paused) = settings.paused {
                    write!(f, " paused to {paused}")?;
                }
                Ok(())
            }
            Self::Growth(settings) => {
                f.write_str("set")?;
                if let Some(enabled) = settings.enabled {
                    write!(f, " growth to {}", on_or_off(enabled))?;
                }
                if let Some(bytes) = settings.max_group_bytes {
                    write!(f, " max_group_bytes to {}", ByteSize(bytes))?;
                }
                Ok(())
            }
        }
    }
}

/// The value of the `rebalance` setting.
#[must_use]
pub fn mode(manual: bool) -> &'static str {
    if manual { "manual" } else { "auto" }
}

/// The value of the `growth` setting.
#[must_use]
pub fn on_or_off(enabled: bool) -> &'static str {
    if enabled { "on" } else { "off" }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::args::Cli;

    #[test]
    fn every_change_has_a_description() {
        for (line, words) in [
            ("moves cancel 3", "cancel move 3"),
            ("rebalance apply 7", "apply plan 7"),
            ("rebalance pause", "pause all moves"),
            ("rebalance resume", "resume moves"),
            ("node drain 2", "drain node 2"),
            ("node undrain 2", "stop draining node 2"),
            ("node remove 2", "permanently remove node 2"),
            ("node weight 2 1.5", "set the weight of node 2 to 1.5"),
            ("node zone 2 east", "set the zone of node 2 to \"east\""),
            ("leader move 10 2", "make node 2 the leader of group 10"),
            ("leader move 3/0 2", "make node 2 the leader of group 3/0"),
            ("leader balance", "return every leadership to its home node"),
            ("settings set down_after_ms 60000", "set down_after_ms to 60000"),
            ("settings set rebalance manual", "set rebalance to manual"),
            ("settings set paused true", "set paused to true"),
            ("settings set growth on", "set growth to on"),
            ("settings set growth false", "set growth to off"),
            ("settings set max_group_bytes 8GiB", "set max_group_bytes to 8GiB"),
            ("settings set max_group_bytes 1048576", "set max_group_bytes to 1MiB"),
        ] {
            let line = format!("kvctl {line}");
            let action = Cli::try_parse_from(line.split_whitespace()).unwrap().action;
            let change = change(&action).unwrap().unwrap();
            assert_eq!(change.to_string(), words, "{line}");
            assert!(action.properties().consent.is_some(), "{line}");
        }
    }
}
