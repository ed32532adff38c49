//! Admin commands: requests to the manager, and their output. [`super::change`] describes a change, and
//! [`super::consent`] confirms it.

use annulus_client::{Admin, Client, Error, ErrorKind};
use annulus_proto::v1;
use annulus_proto::v1::explain_request::About;
use serde::Serialize;

use crate::args::{
    Consent, ExplainCommand, Leader, LeaderCommand, Manager, ManagerCommand, Moves, MovesCommand,
    Node, NodeCommand, Rebalance, RebalanceCommand, SettingName, Settings, SettingsCommand,
};
use crate::commands::can_stop::can_stop;
use crate::commands::change::{
    AdminChange, group_id, leader_change, mode, node_change, on_or_off, settings_change,
};
use crate::commands::plan::{
    DecisionView, MoveView, PlanView, decisions_lines, moves_table, plan_table,
};
use crate::commands::{Context, growth, wait};
use crate::files::{check_local, io_error, write_private};
use crate::names::GroupNames;
use crate::output::{Answer, Format, pairs};
use crate::units::ByteSize;

#[derive(Debug, Serialize)]
struct ChangeView {
    /// A description of the requested change.
    asked: String,
    dry_run: bool,
    /// The id of the resulting plan or move.
    #[serde(skip_serializing_if = "Option::is_none")]
    id: Option<u64>,
    decisions: Vec<DecisionView>,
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
}

#[derive(Debug, Serialize)]
struct ExportView {
    file: String,
    bytes: usize,
}

#[derive(Debug, Serialize)]
struct ExplainView {
    about: &'static str,
    id: u64,
    decisions: Vec<DecisionView>,
    moves: Vec<MoveView>,
}

async fn admin(context: &Context) -> Result<Admin, Error> {
    Ok(admin_of(context, &context.connect().await?))
}

fn admin_of(context: &Context, client: &Client) -> Admin {
    client.admin().deadline(context.budget())
}

/// The group names for table output. Groups are shown by id if no node returns the routing table in time.
async fn names(context: &Context, client: &Client) -> GroupNames {
    if context.format == Format::Table
        && let Ok(Ok(table)) = tokio::time::timeout(context.budget() / 2, client.routes()).await
    {
        return GroupNames::of(&table);
    }
    GroupNames::default()
}

/// Submits a change. In a dry run, the manager only reports what it would decide.
async fn submit_change(
    context: &Context,
    change: &AdminChange,
    consent: &Consent,
) -> Result<Answer, Error> {
    let client = context.connect().await?;
    let names = names(context, &client).await;
    let budget = if consent.dry_run { context.budget() } else { context.mutation_budget() };
    let reply = change.submit(&client, &client.admin().deadline(budget), consent.dry_run).await;
    let reply = reply.map_err(|mut error| {
        if let ErrorKind::BadRequest { message, .. } = &mut error.kind {
            *message = names.shorten(message);
        }
        error
    })?;
    Ok(change_answer(context.format, change, consent.dry_run, &reply, &names))
}

fn change_answer(
    format: Format,
    change: &AdminChange,
    dry_run: bool,
    reply: &v1::ChangeReply,
    names: &GroupNames,
) -> Answer {
    let view = ChangeView {
        asked: change.to_string(),
        dry_run,
        id: (reply.id != 0).then_some(reply.id),
        decisions: reply.decisions.iter().map(DecisionView::from).collect(),
    };
    Answer::one(format, &view, |view| {
        let head = if view.dry_run { "would " } else { "done: " };
        let id = view.id.map(|id| format!(" ({id})")).unwrap_or_default();
        format!("{head}{}{id}\n{}", view.asked, decisions_lines(&view.decisions, names))
    })
}

pub async fn moves(context: &Context, args: &Moves) -> Result<Answer, Error> {
    match (&args.command, args.wait) {
        (Some(_), true) => {
            return Err(Error::bad_request("wait", "cannot be combined with `moves cancel`"));
        }
        (Some(MovesCommand::Cancel(args)), false) => {
            return submit_change(context, &AdminChange::Cancel(args.id), &args.consent).await;
        }
        (None, true) => return wait::until_balanced(context).await,
        (None, false) => {}
    }
    let client = context.connect().await?;
    let admin = admin_of(context, &client);
    let moves = admin.moves(args.all).await?;
    let growth = growth::fetch_or_warn(&admin, context.budget()).await.unwrap_or_default();
    let mut views = MoveView::list(&moves, &growth.splits);
    views.retain(|view| args.all || !view.has_finished());
    let planned = match growth.planned.len() {
        count if growth.enabled && count > 0 => {
            format!("planned splits: {count} (see `kvctl rebalance plan`)\n")
        }
        _ => String::new(),
    };
    let names = names(context, &client).await;
    Ok(Answer::list(context.format, &views, |views| moves_table(views, &names) + &planned))
}

pub async fn rebalance(context: &Context, args: &Rebalance) -> Result<Answer, Error> {
    match &args.command {
        RebalanceCommand::Plan => {
            let client = context.connect().await?;
            let admin = admin_of(context, &client);
            let plan = admin.plan_rebalance().await?;
            let growth = growth::fetch_or_warn(&admin, context.budget()).await.unwrap_or_default();
            let names = names(context, &client).await;
            let view = PlanView::new(&plan, &growth);
            Ok(Answer::one(context.format, &view, |view| plan_table(view, &names)))
        }
        RebalanceCommand::Apply(args) => {
            submit_change(context, &AdminChange::Apply(args.plan), &args.consent).await
        }
        RebalanceCommand::Pause(consent) => {
            submit_change(context, &AdminChange::Pause(true), consent).await
        }
        RebalanceCommand::Resume(consent) => {
            submit_change(context, &AdminChange::Pause(false), consent).await
        }
    }
}

pub async fn node(context: &Context, args: &Node) -> Result<Answer, Error> {
    let consent = match &args.command {
        NodeCommand::CanStop(args) => return can_stop(context, args).await,
        NodeCommand::Drain(args) | NodeCommand::Undrain(args) | NodeCommand::Remove(args) => {
            &args.consent
        }
        NodeCommand::Weight(args) => &args.consent,
        NodeCommand::Zone(args) => &args.consent,
    };
    let change = node_change(args).expect("every node command except can-stop is a change");
    submit_change(context, &change, consent).await
}

pub async fn leader(context: &Context, args: &Leader) -> Result<Answer, Error> {
    let consent = match &args.command {
        LeaderCommand::Move(args) => &args.consent,
        LeaderCommand::Balance(consent) => consent,
    };
    submit_change(context, &leader_change(args), consent).await
}

pub async fn settings(context: &Context, args: &Settings) -> Result<Answer, Error> {
    let name = match &args.command {
        SettingsCommand::Set(set) => {
            return match settings_change(args)? {
                Some(change) => submit_change(context, &change, &set.consent).await,
                None => Err(Error::bad_request("name", "no setting to change was given")),
            };
        }
        SettingsCommand::Get(args) => args.name,
    };
    let admin = admin(context).await?;
    let settings = admin.settings().await?;
    let growth = match name {
        None => growth::fetch_or_warn(&admin, context.budget()).await,
        Some(SettingName::Growth | SettingName::MaxGroupBytes) => Some(admin.growth().await?),
        Some(_) => None,
    };
    let view = settings_view(&settings, growth.as_ref(), name);
    Ok(Answer::one(context.format, &view, settings_table))
}

fn settings_view(
    settings: &v1::ClusterSettings,
    growth: Option<&v1::GrowthStatus>,
    name: Option<SettingName>,
) -> SettingsView {
    let wanted = |one| name.is_none_or(|name| name == one);
    let growth_if = |one| growth.filter(|_| wanted(one));
    SettingsView {
        down_after_ms: wanted(SettingName::DownAfterMs).then_some(settings.down_after_ms),
        rebalance: wanted(SettingName::Rebalance).then(|| mode(settings.rebalance_manual)),
        paused: wanted(SettingName::Paused).then_some(settings.paused),
        growth: growth_if(SettingName::Growth).map(|growth| on_or_off(growth.enabled)),
        max_group_bytes: growth_if(SettingName::MaxGroupBytes).map(|growth| growth.max_group_bytes),
    }
}

fn settings_table(view: &SettingsView) -> String {
    let mut lines = Vec::new();
    lines.extend(view.down_after_ms.map(|ms| ("down_after_ms", ms.to_string())));
    lines.extend(view.rebalance.map(|mode| ("rebalance", mode.to_owned())));
    lines.extend(view.paused.map(|paused| ("paused", paused.to_string())));
    lines.extend(view.growth.map(|growth| ("growth", growth.to_owned())));
    lines.extend(view.max_group_bytes.map(|max| ("max_group_bytes", ByteSize(max).to_string())));
    pairs(&lines)
}

/// Runs `kvctl manager`.
pub async fn manager(context: &Context, args: &Manager) -> Result<Answer, Error> {
    let ManagerCommand::Export(args) = &args.command;
    check_local("file", &args.file)?;
    let exported = admin(context).await?.export_manager().await?;
    write_private(&args.file, &exported.state)
        .map_err(|error| io_error("write", args.file.display(), &error))?;
    let view = ExportView { file: args.file.display().to_string(), bytes: exported.state.len() };
    Ok(Answer::one(context.format, &view, |view| {
        format!("{} bytes written to {}\n", view.bytes, view.file)
    }))
}

/// Runs `kvctl explain shard|group|node|move`. Fails with `BadRequest` if the subject does not exist.
pub async fn explain(context: &Context, command: &ExplainCommand) -> Result<Answer, Error> {
    let client = context.connect().await?;
    let (about, id, asked) = match command {
        ExplainCommand::Shard(args) => ("shard", args.id, About::Shard(args.id)),
        ExplainCommand::Group(args) => {
            let id = group_id(&client, args.group).await?;
            ("group", id, About::Group(id))
        }
        ExplainCommand::Node(args) => ("node", u64::from(args.id), About::Node(args.id)),
        ExplainCommand::Move(args) => ("move", args.id, About::MoveId(args.id)),
        // `explain key` uses the routing table instead of the manager, and is dispatched elsewhere.
        ExplainCommand::Key(_) => return Err(Error::refused(ErrorKind::Unimplemented)),
    };
    let admin = admin_of(context, &client);
    let reply = admin.explain(Some(asked)).await?;
    let growth = growth::fetch_or_warn(&admin, context.budget()).await.unwrap_or_default();
    let is_explained =
        |split: &&v1::Split| reply.decisions.iter().any(|decision| decision.move_id == split.id);
    let view = ExplainView {
        about,
        id,
        decisions: reply.decisions.iter().map(DecisionView::from).collect(),
        moves: MoveView::list(&reply.moves, growth.splits.iter().filter(is_explained)),
    };
    let names = names(context, &client).await;
    Ok(Answer::one(context.format, &view, |view| explain_table(view, &names)))
}

fn explain_table(view: &ExplainView, names: &GroupNames) -> String {
    let decisions = if view.decisions.is_empty() {
        names.shorten(&format!("no decisions are recorded for {} {}\n", view.about, view.id))
    } else {
        decisions_lines(&view.decisions, names)
    };
    if view.moves.is_empty() {
        return decisions;
    }
    format!("{decisions}\n{}", moves_table(&view.moves, names))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn reply() -> v1::ChangeReply {
        let decision = v1::Decision {
            at_ms: 9,
            what: "node 2 drains".to_owned(),
            why: "an operator asked".to_owned(),
            node: 2,
            ..Default::default()
        };
        v1::ChangeReply { id: 0, decisions: vec![decision] }
    }

    #[test]
    fn dry_run_reports_what_would_be_done() {
        let change = AdminChange::Cancel(3);
        let printed = |format, dry_run| {
            change_answer(format, &change, dry_run, &reply(), &GroupNames::default()).out
        };
        let text = |dry_run| String::from_utf8(printed(Format::Table, dry_run)).unwrap();
        assert_eq!(text(true), "would cancel move 3\nnode 2 drains: an operator asked\n");
        assert_eq!(text(false), "done: cancel move 3\nnode 2 drains: an operator asked\n");
        let view: Value = serde_json::from_slice(&printed(Format::Json, true)).unwrap();
        assert_eq!(
            view,
            json!({
                "asked": "cancel move 3",
                "dry_run": true,
                "decisions": [{
                    "at_ms": 9, "what": "node 2 drains", "why": "an operator asked", "node": 2,
                }],
            })
        );
    }

    #[test]
    fn settings_get_shows_all_settings_or_only_the_named_one() {
        let settings =
            v1::ClusterSettings { down_after_ms: 300_000, rebalance_manual: true, paused: false };
        let growth =
            v1::GrowthStatus { enabled: true, max_group_bytes: 4 << 30, ..Default::default() };
        let all = |growth| serde_json::to_value(settings_view(&settings, growth, None)).unwrap();
        let mut expected =
            json!({"down_after_ms": 300_000, "rebalance": "manual", "paused": false});
        assert_eq!(all(None), expected, "a manager of an older release has no growth settings");
        expected["growth"] = json!("on");
        expected["max_group_bytes"] = json!(4u64 << 30);
        assert_eq!(all(Some(&growth)), expected);
        let one = |name| settings_table(&settings_view(&settings, Some(&growth), Some(name)));
        assert_eq!(one(SettingName::Paused), "paused  false\n");
        assert_eq!(one(SettingName::MaxGroupBytes), "max_group_bytes  4GiB\n");
    }
}
