//! `leader`: transfers one group's leadership, or returns every leadership to its preferred leader.

use annulus_client::Error;
use clap::{Args, Subcommand};

use crate::commands::admin::submit_change;
use crate::commands::change::AdminChange;
use crate::consent::Consent;
use crate::context::Context;
use crate::options::GroupName;
use crate::output::Answer;

pub const HELP: &str = "Examples:\n  kvctl leader move 1/0 2\n  kvctl leader balance";

#[derive(Debug, Args)]
pub struct Leader {
    #[command(subcommand)]
    pub command: LeaderCommand,
}

#[derive(Debug, Subcommand)]
pub enum LeaderCommand {
    /// Transfer a group's leadership to a member, which keeps it until `leader balance`
    Move(LeaderMove),
    /// Return each group's leadership to its preferred leader: its home, or a voter in the best of the leader zones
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

impl Leader {
    /// The change that the command requests, and the flags that confirm it.
    pub fn change(&self) -> (AdminChange, &Consent) {
        match &self.command {
            LeaderCommand::Move(args) => {
                (AdminChange::Leader(args.group, args.node), &args.consent)
            }
            LeaderCommand::Balance(consent) => (AdminChange::Balance, consent),
        }
    }
}

pub async fn leader(context: &Context, args: &Leader) -> Result<Answer, Error> {
    let (change, consent) = args.change();
    submit_change(context, &change, consent).await
}
