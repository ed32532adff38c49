//! `explain`: shows the manager's decisions about a shard, group, node or move. [`key`] explains a key's placement.

mod key;
mod measured;

use annulus_client::Error;
use annulus_proto::v1::explain_request::About;
use annulus_text::names::GroupNames;
use clap::{Args, Subcommand};
use serde::Serialize;

use self::key::ExplainKey;
use self::measured::MeasuredView;
use crate::commands::admin::admin_of;
use crate::commands::growth;
use crate::commands::plan::{DecisionView, MoveView, decisions_lines, moves_table};
use crate::context::Context;
use crate::options::{GroupName, group_id};
use crate::output::Answer;

pub const HELP: &str = "Examples:\n  kvctl explain key user:1\n  kvctl explain node 2";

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
    /// Show the manager's decisions about a shard's group, and the shard's size and load
    Shard(ExplainId),
    /// Show the manager's decisions about a group, and its size and load; group 0 is the manager itself
    Group(ExplainGroup),
    /// Show the manager's decisions about a node, and its size and load
    Node(ExplainNode),
    /// Show the manager's decisions about a move, split or merge
    Move(ExplainId),
}

#[derive(Debug, Args)]
pub struct ExplainId {
    /// Id of the shard, move, split or merge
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

#[derive(Debug, Serialize)]
struct ExplainView {
    about: &'static str,
    id: u64,
    measured: Option<MeasuredView>,
    decisions: Vec<DecisionView>,
    moves: Vec<MoveView>,
}

/// Runs `kvctl explain`. Fails with `BadRequest` if the subject does not exist.
pub async fn explain(context: &Context, args: &Explain) -> Result<Answer, Error> {
    if let ExplainCommand::Key(args) = &args.command {
        return key::key(context, args).await;
    }
    let client = context.connect().await?;
    let (about, id, asked) = match &args.command {
        ExplainCommand::Shard(args) => ("shard", args.id, About::Shard(args.id)),
        ExplainCommand::Group(args) => {
            let id = group_id(&client, args.group).await?;
            ("group", id, About::Group(id))
        }
        ExplainCommand::Node(args) => ("node", u64::from(args.id), About::Node(args.id)),
        ExplainCommand::Move(args) => ("move", args.id, About::MoveId(args.id)),
        ExplainCommand::Key(_) => unreachable!("`explain key` does not ask the manager"),
    };
    let admin = admin_of(context, &client);
    let reply = admin.explain(Some(asked)).await?;
    let growth = growth::fetch_or_warn(&admin, context.budget()).await.unwrap_or_default();
    let mut moves = MoveView::list(&reply.moves, &growth);
    moves.retain(|it| it.is_move() || reply.decisions.iter().any(|known| known.move_id == it.id));
    let routes = tokio::time::timeout(context.budget() / 2, client.routes()).await;
    let table = routes.ok().and_then(Result::ok);
    let measured =
        growth.balance.and_then(|balance| MeasuredView::new(asked, &balance, table.as_deref()));
    let view = ExplainView {
        about,
        id,
        measured,
        decisions: reply.decisions.iter().map(DecisionView::from).collect(),
        moves,
    };
    let names = table.as_deref().map(GroupNames::of).unwrap_or_default();
    Ok(Answer::one(context.format, &view, |view| explain_table(view, &names)))
}

fn explain_table(view: &ExplainView, names: &GroupNames) -> String {
    let decisions = if view.decisions.is_empty() {
        names.shorten(&format!("no decisions are recorded for {} {}\n", view.about, view.id))
    } else {
        decisions_lines(&view.decisions, names)
    };
    let mut sections = vec![decisions];
    if !view.moves.is_empty() {
        sections.push(moves_table(&view.moves, names));
    }
    sections.extend(view.measured.as_ref().map(MeasuredView::text));
    sections.join("\n")
}
