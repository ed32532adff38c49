//! Admin changes: described for prompts and output, and submitted to the manager.

use std::fmt;

use annulus_client::{Admin, Client, Error};
use annulus_proto::v1;
use annulus_proto::v1::node_change::Change;
use annulus_text::units::{ByteSize, Duration};

use crate::options::{GroupName, group_id};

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
    /// Sets `merge_after`, in milliseconds.
    MergeAfter(u64),
    /// Sets `balance` or `balance_after`.
    BalanceSettings(v1::BalanceChange),
}

impl AdminChange {
    /// Whether the purpose of the change is to move replicas.
    pub fn moves_replicas(&self) -> bool {
        matches!(self, Self::Apply(_) | Self::Node(_, Change::Draining(_)))
    }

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
            Self::BalanceSettings(settings) => admin.change_balance(*settings, dry_run).await,
            Self::MergeAfter(ms) => {
                admin.set_merge_after(std::time::Duration::from_millis(*ms), dry_run).await
            }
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
                    write!(f, " max_group_bytes to {}", ByteSize(bytes).legible())?;
                }
                Ok(())
            }
            Self::BalanceSettings(settings) => {
                f.write_str("set")?;
                if settings.mode.is_some() {
                    write!(f, " balance to {}", balance_mode(settings.mode()))?;
                }
                if let Some(ms) = settings.after_ms {
                    write!(f, " balance_after to {}", Duration::from_millis(ms))?;
                }
                Ok(())
            }
            Self::MergeAfter(ms) => write!(f, "set merge_after to {}", time_or_off(*ms)),
        }
    }
}

/// The value of the `rebalance` setting.
#[must_use]
pub fn mode(manual: bool) -> &'static str {
    if manual { "manual" } else { "auto" }
}

/// The value of the `balance` setting.
#[must_use]
pub fn balance_mode(mode: v1::BalanceMode) -> &'static str {
    match mode {
        v1::BalanceMode::Shards => "shards",
        v1::BalanceMode::Size => "size",
        v1::BalanceMode::Load => "load",
    }
}

/// The value of the `growth` setting.
#[must_use]
pub fn on_or_off(enabled: bool) -> &'static str {
    if enabled { "on" } else { "off" }
}

/// The value of the `merge_after` setting.
#[must_use]
pub fn time_or_off(ms: u64) -> String {
    if ms == 0 { "off".to_owned() } else { Duration::from_millis(ms).to_string() }
}
