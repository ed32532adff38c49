//! `rebalance`: shows or applies a plan, and pauses or resumes moves.

use annulus_client::Error;
use clap::{Args, Subcommand};

use crate::commands::admin::{admin_of, names, submit_change};
use crate::commands::change::AdminChange;
use crate::commands::growth;
use crate::commands::plan::{PlanView, plan_table};
use crate::consent::Consent;
use crate::context::Context;
use crate::output::Answer;

pub const HELP: &str = "\
Examples:
  kvctl rebalance plan
  kvctl rebalance apply 4711
  kvctl rebalance pause --yes";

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
    /// Stop new moves, splits and merges from starting; those in progress continue
    Pause(Consent),
    /// Allow new moves, splits and merges to start again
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

impl Rebalance {
    /// The change that the command requests, if any, and the flags that confirm it.
    pub fn change(&self) -> Option<(AdminChange, &Consent)> {
        match &self.command {
            RebalanceCommand::Plan => None,
            RebalanceCommand::Apply(args) => Some((AdminChange::Apply(args.plan), &args.consent)),
            RebalanceCommand::Pause(consent) => Some((AdminChange::Pause(true), consent)),
            RebalanceCommand::Resume(consent) => Some((AdminChange::Pause(false), consent)),
        }
    }
}

pub async fn rebalance(context: &Context, args: &Rebalance) -> Result<Answer, Error> {
    if let Some((change, consent)) = args.change() {
        return submit_change(context, &change, consent).await;
    }
    let client = context.connect().await?;
    let admin = admin_of(context, &client);
    let plan = admin.plan_rebalance().await?;
    let growth = growth::fetch_or_warn(&admin, context.budget()).await.unwrap_or_default();
    let names = names(context, &client).await;
    let view = PlanView::new(&plan, &growth);
    Ok(Answer::one(context.format, &view, |view| plan_table(view, &names)))
}
