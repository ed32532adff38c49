//! Admin commands: requests to the manager, and their output. [`super::change`] describes a change, and
//! [`super::consent`] confirms it.

use std::path::Path;

use annulus_client::{Admin, Client, Error, ErrorKind};
use annulus_proto::v1;
use annulus_proto::v1::explain_request::About;
use annulus_runtime::{RealDisk, disk};
use serde::Serialize;

use crate::args::{
    Consent, ExplainCommand, Leader, LeaderCommand, Manager, ManagerCommand, Moves, MovesCommand,
    Node, NodeCommand, Rebalance, RebalanceCommand, SettingName, Settings, SettingsCommand,
};
use crate::commands::Context;
use crate::commands::can_stop::can_stop;
use crate::commands::change::{
    AdminChange, group_id, leader_change, mode, node_change, settings_change,
};
use crate::commands::plan::{
    DecisionView, MoveView, PlanView, decisions_lines, moves_table, plan_table,
};
use crate::output::{Answer, Format, pairs};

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

/// Submits a change. In a dry run, the manager only reports what it would decide.
async fn submit_change(
    context: &Context,
    change: &AdminChange,
    consent: &Consent,
) -> Result<Answer, Error> {
    let client = context.connect().await?;
    let budget = if consent.dry_run { context.budget() } else { context.mutation_budget() };
    let reply = change.submit(&client, &client.admin().deadline(budget), consent.dry_run).await?;
    Ok(change_answer(context.format, change, consent.dry_run, &reply))
}

fn change_answer(
    format: Format,
    change: &AdminChange,
    dry_run: bool,
    reply: &v1::ChangeReply,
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
        format!("{head}{}{id}\n{}", view.asked, decisions_lines(&view.decisions))
    })
}

pub async fn moves(context: &Context, args: &Moves) -> Result<Answer, Error> {
    if let Some(MovesCommand::Cancel(args)) = &args.command {
        return submit_change(context, &AdminChange::Cancel(args.id), &args.consent).await;
    }
    let moves = admin(context).await?.moves(args.all).await?;
    let views: Vec<MoveView> = moves.iter().map(MoveView::from).collect();
    Ok(Answer::list(context.format, &views, moves_table))
}

pub async fn rebalance(context: &Context, args: &Rebalance) -> Result<Answer, Error> {
    match &args.command {
        RebalanceCommand::Plan => {
            let plan = admin(context).await?.plan_rebalance().await?;
            Ok(Answer::one(context.format, &PlanView::from(&plan), plan_table))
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
    let settings = admin(context).await?.settings().await?;
    Ok(Answer::one(context.format, &settings_view(&settings, name), settings_table))
}

fn settings_view(settings: &v1::ClusterSettings, name: Option<SettingName>) -> SettingsView {
    let wanted = |one| name.is_none_or(|name| name == one);
    SettingsView {
        down_after_ms: wanted(SettingName::DownAfterMs).then_some(settings.down_after_ms),
        rebalance: wanted(SettingName::Rebalance).then(|| mode(settings.rebalance_manual)),
        paused: wanted(SettingName::Paused).then_some(settings.paused),
    }
}

fn settings_table(view: &SettingsView) -> String {
    let mut lines = Vec::new();
    lines.extend(view.down_after_ms.map(|ms| ("down_after_ms", ms.to_string())));
    lines.extend(view.rebalance.map(|mode| ("rebalance", mode.to_owned())));
    lines.extend(view.paused.map(|paused| ("paused", paused.to_string())));
    pairs(&lines)
}

/// Runs `kvctl manager`. Fails with `BadRequest` if the file cannot be written.
pub async fn manager(context: &Context, args: &Manager) -> Result<Answer, Error> {
    let ManagerCommand::Export(args) = &args.command;
    let exported = admin(context).await?.export_manager().await?;
    write_file(&args.file, &exported.state)?;
    let view = ExportView { file: args.file.display().to_string(), bytes: exported.state.len() };
    Ok(Answer::one(context.format, &view, |view| {
        format!("{} bytes written to {}\n", view.bytes, view.file)
    }))
}

fn write_file(path: &Path, bytes: &[u8]) -> Result<(), Error> {
    let failed = |why: String| Error::bad_request("file", format!("{}: {why}", path.display()));
    let Some(name) = path.file_name().and_then(|name| name.to_str()) else {
        return Err(failed("not a valid file name".to_owned()));
    };
    let dir = match path.parent() {
        Some(dir) if !dir.as_os_str().is_empty() => dir,
        _ => Path::new("."),
    };
    disk::replace_file(&RealDisk, dir, name, bytes).map_err(|error| failed(error.to_string()))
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
    let reply = admin_of(context, &client).explain(Some(asked)).await?;
    let view = ExplainView {
        about,
        id,
        decisions: reply.decisions.iter().map(DecisionView::from).collect(),
        moves: reply.moves.iter().map(MoveView::from).collect(),
    };
    Ok(Answer::one(context.format, &view, explain_table))
}

fn explain_table(view: &ExplainView) -> String {
    let decisions = if view.decisions.is_empty() {
        format!("no decisions are recorded for {} {}\n", view.about, view.id)
    } else {
        decisions_lines(&view.decisions)
    };
    if view.moves.is_empty() {
        return decisions;
    }
    format!("{decisions}\n{}", moves_table(&view.moves))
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
        let text = |dry_run| {
            String::from_utf8(change_answer(Format::Table, &change, dry_run, &reply()).out).unwrap()
        };
        assert_eq!(text(true), "would cancel move 3\nnode 2 drains: an operator asked\n");
        assert_eq!(text(false), "done: cancel move 3\nnode 2 drains: an operator asked\n");
        let printed = change_answer(Format::Json, &change, true, &reply()).out;
        let view: Value = serde_json::from_slice(&printed).unwrap();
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
        let all = settings_view(&settings, None);
        assert_eq!(
            serde_json::to_value(&all).unwrap(),
            json!({"down_after_ms": 300_000, "rebalance": "manual", "paused": false})
        );
        let one = settings_view(&settings, Some(SettingName::Paused));
        assert_eq!(settings_table(&one), "paused  false\n");
    }
}
