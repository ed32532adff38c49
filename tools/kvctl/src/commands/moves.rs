//! `moves`: lists moves, splits and merges, waits for them, or cancels a move.

use annulus_client::Error;
use annulus_text::table::{Table, numbers, words};
use clap::{Args, Subcommand};

use crate::commands::admin::{admin_of, names, submit_change};
use crate::commands::change::AdminChange;
use crate::commands::plan::{MoveView, moves_table};
use crate::commands::{growth, shortages, wait};
use crate::consent::Consent;
use crate::context::Context;
use crate::output::{Answer, Format};

pub const HELP: &str = "\
--wait exits with 1 if the remaining work does not start by itself, for example while moves are paused or
a repair or drain waits for disk space.

Examples:
  kvctl moves
  kvctl moves --all
  kvctl moves --wait
  kvctl moves cancel 12";

#[derive(Debug, Args)]
pub struct Moves {
    #[command(subcommand)]
    pub command: Option<MovesCommand>,
    /// Include finished moves, splits and merges that are still in the history, and the reason for each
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

impl Moves {
    /// The change that the command requests, if any, and the flags that confirm it.
    pub fn change(&self) -> Option<(AdminChange, &Consent)> {
        let MovesCommand::Cancel(args) = self.command.as_ref()?;
        Some((AdminChange::Cancel(args.id), &args.consent))
    }
}

pub async fn moves(context: &Context, args: &Moves) -> Result<Answer, Error> {
    match (args.change(), args.wait) {
        (Some(_), true) => {
            return Err(Error::bad_request("wait", "cannot be combined with `moves cancel`"));
        }
        (Some((change, consent)), false) => {
            return submit_change(context, &change, consent).await;
        }
        (None, true) => return wait::until_balanced(context).await,
        (None, false) => {}
    }
    let client = context.connect().await?;
    let admin = admin_of(context, &client);
    let moves = admin.moves(args.all).await?;
    let growth = growth::fetch_or_warn(&admin, context.budget()).await.unwrap_or_default();
    let mut views = MoveView::list(&moves, &growth);
    views.retain(|view| args.all || !view.has_finished());
    let mut planned = match growth.planned.len() {
        count if growth.enabled && count > 0 => {
            format!("planned splits: {count} (see `kvctl rebalance plan`)\n")
        }
        _ => String::new(),
    };
    if !growth.planned_merges.is_empty() {
        let count = growth.planned_merges.len();
        planned += &format!("planned merges: {count} (see `kvctl rebalance plan`)\n");
    }
    let names = names(context, &client).await;
    let waiting = shortages::text(&growth.shortages);
    let mut answer = Answer::list(context.format, &views, |views| {
        let reasons = if args.all { names.shorten(&reasons(views)) } else { String::new() };
        moves_table(views, &names) + &reasons + &planned + &waiting
    });
    // A move that waits for space has no id or state yet, so it cannot be a row of the JSON list.
    if context.format != Format::Table {
        answer.err += &waiting;
    }
    Ok(answer)
}

/// Lists the rule behind each step, which includes the sizes or loads that caused it.
fn reasons(views: &[MoveView]) -> String {
    if views.is_empty() {
        return String::new();
    }
    let mut table = Table::new([numbers("id"), words("rule")]);
    for view in views {
        table.row([view.id.to_string(), view.rule.clone()]);
    }
    format!("\n{table}")
}
