//! `settings`: shows or changes cluster settings.

mod placement;

use std::time::Duration;

use annulus_client::{Admin, Error, ErrorKind};
use annulus_proto::v1;
use annulus_text::table::pairs;
use annulus_text::units::{ByteSize, count_in, parse_bool, parse_duration};
use clap::{Args, Subcommand, ValueEnum};
use serde::Serialize;

use self::placement::{parse_replication, parse_zones, zones_or_off};
use crate::commands::admin::{admin, submit_change};
use crate::commands::change::{AdminChange, balance_mode, mode, on_or_off, time_or_off};
use crate::commands::growth;
use crate::consent::Consent;
use crate::context::Context;
use crate::options::parse_size;
use crate::output::{Answer, notice};

pub const HELP: &str = "\
Examples:
  kvctl settings get
  kvctl settings set rebalance manual
  kvctl settings set down_after_ms 60000
  kvctl settings set growth on
  kvctl settings set max_group_bytes 8GiB
  kvctl settings set merge_after 1h
  kvctl settings set balance load
  kvctl settings set leader_zones a,b
  kvctl settings set replication 5 --dry-run";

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
    /// Milliseconds before the replicas of a down node are replaced; at least 1000 [default: 300000]
    #[value(name = "down_after_ms")]
    DownAfterMs,
    /// auto: rebalances start automatically; manual: they wait for `rebalance apply` [default: auto]
    #[value(name = "rebalance")]
    Rebalance,
    /// Whether moves are paused: true or false [default: false]
    #[value(name = "paused")]
    Paused,
    /// Whether groups are split as nodes join and as they get large: on or off [default: on in new clusters]
    #[value(name = "growth")]
    Growth,
    /// Size above which a group is split, such as 4GiB; at least 1MiB [default: 4GiB]
    #[value(name = "max_group_bytes")]
    MaxGroupBytes,
    /// How long the nodes must be unchanged before surplus groups merge, such as 1h, or off [default: 10m]
    #[value(name = "merge_after")]
    MergeAfter,
    /// shards: all shards count alike; size: replicas follow sizes; load: leaders also follow loads [default: load in new clusters with growth]
    #[value(name = "balance")]
    Balance,
    /// How long sizes or loads must be uneven before the manager acts, from 1s to 1d [default: 10m]
    #[value(name = "balance_after")]
    BalanceAfter,
    /// Zones that should hold the leaders, best first, such as a,b, or off [default: off]
    #[value(name = "leader_zones")]
    LeaderZones,
    /// Replicas per group, from 1 to 7; a change copies or removes replicas [default: as given to `annulus init`]
    #[value(name = "replication")]
    Replication,
}

impl Settings {
    pub fn consent(&self) -> Option<&Consent> {
        match &self.command {
            SettingsCommand::Get(_) => None,
            SettingsCommand::Set(args) => Some(&args.consent),
        }
    }

    /// Whether the command queries the cluster before it asks for confirmation.
    pub fn shows_plan(&self) -> bool {
        matches!(&self.command, SettingsCommand::Set(set) if matches!(set.change(), Ok(None)))
    }
}

impl SettingsSet {
    /// The change that `settings set` requests, or `None` for a setting that shows a plan before it asks. Fails with
    /// `BadRequest` for an invalid value.
    pub fn change(&self) -> Result<Option<AdminChange>, Error> {
        let value = self.value.as_str();
        let wrong = |expected: &str| {
            Err(Error::bad_request("value", format!("expected {expected}, got {value:?}")))
        };
        let growth = |enabled, max_group_bytes| {
            Ok(Some(AdminChange::Growth(v1::GrowthChange { enabled, max_group_bytes })))
        };
        let balance = |mode: Option<v1::BalanceMode>, after_ms| {
            let change = v1::BalanceChange { mode: mode.map(i32::from), after_ms };
            Ok(Some(AdminChange::BalanceSettings(change)))
        };
        let mut settings = v1::SettingsChange::default();
        match (self.name, value) {
            (SettingName::DownAfterMs, _) => match count_in(0..=u64::MAX)(value) {
                Ok(ms) => settings.down_after_ms = Some(ms),
                Err(why) => {
                    let message = format!("{why}; down_after_ms is a number of milliseconds");
                    return Err(Error::bad_request("value", message));
                }
            },
            (SettingName::Rebalance, "auto") => settings.rebalance_manual = Some(false),
            (SettingName::Rebalance, "manual") => settings.rebalance_manual = Some(true),
            (SettingName::Rebalance, _) => return wrong("auto or manual"),
            (SettingName::Paused, _) => match parse_bool(value) {
                None => return wrong("true or false"),
                paused => settings.paused = paused,
            },
            (SettingName::Growth, _) => {
                return parse_bool(value)
                    .map_or_else(|| wrong("on or off"), |it| growth(Some(it), None));
            }
            (SettingName::MaxGroupBytes, _) => {
                return match parse_size(value) {
                    Ok(bytes) => growth(None, Some(bytes)),
                    Err(why) => Err(Error::bad_request("value", why)),
                };
            }
            (SettingName::MergeAfter, "off") => return Ok(Some(AdminChange::MergeAfter(0))),
            (SettingName::MergeAfter, _) => {
                return match parse_duration(value) {
                    Ok(time) => Ok(Some(AdminChange::MergeAfter(
                        u64::try_from(time.as_millis()).unwrap_or(u64::MAX),
                    ))),
                    Err(_) => wrong("off, or a time above zero such as 30s, 10m or 1h"),
                };
            }
            (SettingName::Balance, "shards") => {
                return balance(Some(v1::BalanceMode::Shards), None);
            }
            (SettingName::Balance, "size") => return balance(Some(v1::BalanceMode::Size), None),
            (SettingName::Balance, "load") => return balance(Some(v1::BalanceMode::Load), None),
            (SettingName::Balance, _) => return wrong("shards, size or load"),
            (SettingName::BalanceAfter, _) => {
                return match parse_duration(value).map(|time| time.as_millis()) {
                    Ok(ms @ 1_000..=86_400_000) => balance(None, Some(ms as u64)),
                    _ => wrong("a time from 1s to 1d, such as 10m"),
                };
            }
            (SettingName::LeaderZones | SettingName::Replication, _) => return Ok(None),
        }
        Ok(Some(AdminChange::Settings(settings)))
    }
}

#[derive(Debug, Serialize)]
struct SettingsView {
    #[serde(skip_serializing_if = "Option::is_none")]
    down_after_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    rebalance: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    paused: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    growth: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    max_group_bytes: Option<u64>,
    /// 0 if merging is off.
    #[serde(skip_serializing_if = "Option::is_none")]
    merge_after_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    balance: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    balance_after_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    leader_zones: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    replication: Option<u32>,
}

pub async fn settings(context: &Context, args: &Settings) -> Result<Answer, Error> {
    let name = match &args.command {
        SettingsCommand::Set(set) => {
            let change = match set.change()? {
                Some(change) => return submit_change(context, &change, &set.consent).await,
                None if set.name == SettingName::Replication => parse_replication(&set.value)?,
                None => parse_zones(&set.value)?,
            };
            return Box::pin(placement::submit(context, change, &set.consent)).await;
        }
        SettingsCommand::Get(args) => args.name,
    };
    let admin = admin(context).await?;
    let settings = admin.settings().await?;
    let (growth, placement) = match name {
        None => tokio::join!(
            growth::fetch_or_warn(&admin, context.budget()),
            placement_or_warn(&admin, context.budget()),
        ),
        Some(SettingName::Growth | SettingName::MaxGroupBytes) => {
            (Some(admin.growth().await?), None)
        }
        Some(SettingName::LeaderZones | SettingName::Replication) => {
            (None, Some(admin.placement().await?))
        }
        Some(SettingName::MergeAfter) => {
            let growth = admin.growth().await?;
            if growth.merge_after_ms.is_none() {
                return Err(Error::bad_request(
                    "name",
                    "the manager's release cannot merge groups",
                ));
            }
            (Some(growth), None)
        }
        Some(SettingName::Balance | SettingName::BalanceAfter) => {
            let growth = admin.growth().await?;
            if growth.balance.is_none() {
                return Err(Error::bad_request(
                    "name",
                    "the manager's release balances only shards",
                ));
            }
            (Some(growth), None)
        }
        Some(_) => (None, None),
    };
    let view = settings_view(&settings, growth.as_ref(), placement.as_ref(), name);
    Ok(Answer::one(context.format, &view, settings_table))
}

/// Returns `None` if the manager runs an older release. Other failures only warn, as in [`growth::fetch_or_warn`].
async fn placement_or_warn(admin: &Admin, budget: Duration) -> Option<v1::PlacementSettings> {
    let fetched = admin.clone().deadline(budget / 2).placement().await;
    if let Err(error) = &fetched
        && error.kind != ErrorKind::Unimplemented
    {
        notice(&format!("warning: leader_zones and replication are not shown: {error}"));
    }
    fetched.ok()
}

fn settings_view(
    settings: &v1::ClusterSettings,
    growth: Option<&v1::GrowthStatus>,
    placement: Option<&v1::PlacementSettings>,
    name: Option<SettingName>,
) -> SettingsView {
    let wanted = |one| name.is_none_or(|name| name == one);
    let growth_if = |one| growth.filter(|_| wanted(one));
    let balance_if = |one| growth_if(one).and_then(|growth| growth.balance.as_ref());
    let placement_if = |one| placement.filter(|_| wanted(one));
    SettingsView {
        down_after_ms: wanted(SettingName::DownAfterMs).then_some(settings.down_after_ms),
        rebalance: wanted(SettingName::Rebalance).then(|| mode(settings.rebalance_manual)),
        paused: wanted(SettingName::Paused).then_some(settings.paused),
        growth: growth_if(SettingName::Growth).map(|growth| on_or_off(growth.enabled)),
        max_group_bytes: growth_if(SettingName::MaxGroupBytes).map(|growth| growth.max_group_bytes),
        merge_after_ms: growth_if(SettingName::MergeAfter).and_then(|growth| growth.merge_after_ms),
        balance: balance_if(SettingName::Balance).map(|balance| balance_mode(balance.mode())),
        balance_after_ms: balance_if(SettingName::BalanceAfter).map(|balance| balance.after_ms),
        leader_zones: placement_if(SettingName::LeaderZones).map(|it| it.leader_zones.clone()),
        replication: placement_if(SettingName::Replication).map(|it| it.replication),
    }
}

fn settings_table(view: &SettingsView) -> String {
    let mut lines = Vec::new();
    lines.extend(view.down_after_ms.map(|ms| ("down_after_ms", ms.to_string())));
    lines.extend(view.rebalance.map(|mode| ("rebalance", mode.to_owned())));
    lines.extend(view.paused.map(|paused| ("paused", paused.to_string())));
    lines.extend(view.growth.map(|growth| ("growth", growth.to_owned())));
    lines.extend(view.max_group_bytes.map(|max| ("max_group_bytes", ByteSize(max).legible())));
    lines.extend(view.merge_after_ms.map(|ms| ("merge_after", time_or_off(ms))));
    lines.extend(view.balance.map(|mode| ("balance", mode.to_owned())));
    lines.extend(view.balance_after_ms.map(|ms| ("balance_after", time_or_off(ms))));
    lines.extend(view.leader_zones.as_ref().map(|zones| ("leader_zones", zones_or_off(zones))));
    lines.extend(view.replication.map(|factor| ("replication", factor.to_string())));
    pairs(&lines)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn settings_get_shows_all_settings_or_only_the_named_one() {
        let settings =
            v1::ClusterSettings { down_after_ms: 300_000, rebalance_manual: true, paused: false };
        let growth =
            v1::GrowthStatus { enabled: true, max_group_bytes: 4 << 30, ..Default::default() };
        let all =
            |growth| serde_json::to_value(settings_view(&settings, growth, None, None)).unwrap();
        let mut expected =
            json!({"down_after_ms": 300_000, "rebalance": "manual", "paused": false});
        assert_eq!(all(None), expected, "a manager of an older release has no growth settings");
        expected["growth"] = json!("on");
        expected["max_group_bytes"] = json!(4u64 << 30);
        assert_eq!(all(Some(&growth)), expected);
        let placement = v1::PlacementSettings { replication: 5, leader_zones: Vec::new() };
        let one = |name| {
            settings_table(&settings_view(&settings, Some(&growth), Some(&placement), Some(name)))
        };
        assert_eq!(one(SettingName::Replication), "replication  5\n");
        assert_eq!(one(SettingName::LeaderZones), "leader_zones  off\n");
        assert_eq!(one(SettingName::Paused), "paused  false\n");
        assert_eq!(one(SettingName::MaxGroupBytes), "max_group_bytes  4GiB\n");
    }

    #[test]
    fn balance_settings_are_shown_and_checked() {
        let mode = v1::BalanceMode::Size.into();
        let balance = Some(v1::BalanceStatus { mode, after_ms: 600_000, ..Default::default() });
        let growth = v1::GrowthStatus { balance, ..Default::default() };
        let view = settings_view(&v1::ClusterSettings::default(), Some(&growth), None, None);
        assert!(settings_table(&view).ends_with("balance          size\nbalance_after    10m\n"));
        for (name, value) in [
            (SettingName::Balance, "on"),
            (SettingName::BalanceAfter, "off"),
            (SettingName::BalanceAfter, "999ms"),
            (SettingName::BalanceAfter, "25h"),
        ] {
            let consent = Consent { dry_run: false, yes: true };
            let set = SettingsSet { name, value: value.to_owned(), consent };
            assert!(set.change().is_err(), "{value}");
        }
    }

    #[test]
    fn merge_after_is_a_time_or_off() {
        let shown = |ms| {
            let growth = v1::GrowthStatus { merge_after_ms: Some(ms), ..Default::default() };
            let name = Some(SettingName::MergeAfter);
            settings_table(&settings_view(
                &v1::ClusterSettings::default(),
                Some(&growth),
                None,
                name,
            ))
        };
        assert_eq!([600_000, 0].map(shown), ["merge_after  10m\n", "merge_after  off\n"]);
        for value in ["0s", "10", "on", ""] {
            let (name, value) = (SettingName::MergeAfter, value.to_owned());
            let consent = Consent { dry_run: false, yes: true };
            let error = SettingsSet { name, value, consent }.change().unwrap_err();
            assert!(error.to_string().contains("expected off, or a time"), "{error}");
        }
    }
}
