//! `leader`: transfers one group's leadership, or returns every leadership to its preferred leader.

use std::collections::BTreeSet;

use annulus_client::Error;
use annulus_proto::v1;
use annulus_text::table::commas;
use clap::{Args, Subcommand};
use tokio::time::timeout;

use crate::commands::admin::submit_change_with;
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
    let target = match &args.command {
        LeaderCommand::Move(args) => Some(args.node),
        LeaderCommand::Balance(_) => None,
    };
    let client = context.connect().await?;
    let mut answer = Box::pin(submit_change_with(context, &client, &change, consent)).await?;
    if let Ok(Ok(status)) = timeout(context.budget() / 2, Box::pin(client.status(false))).await {
        answer.err.extend(broken_link_warning(&status, target));
    }
    Ok(answer)
}

/// The manager accepts the change, but cannot know that leaders will refuse it. `None` stands for every node.
fn broken_link_warning(status: &v1::StatusReply, target: Option<u32>) -> Option<String> {
    let mut links = BTreeSet::new();
    for node in &status.nodes {
        let id = node.info.as_ref()?.id;
        for link in node.peers.iter().filter(|link| link.is_broken) {
            links.extend([(id, link.node), (link.node, id)]);
        }
    }
    let count = |node: u32| links.iter().filter(|(from, _)| *from == node).count();
    let lowest =
        status.nodes.iter().flat_map(|node| &node.info).map(|info| count(info.id)).min()?;
    let mut ends: BTreeSet<u32> = links.iter().map(|(from, _)| *from).collect();
    ends.retain(|node| count(*node) > lowest && target.is_none_or(|target| target == *node));
    (!ends.is_empty()).then(|| {
        format!(
            "warning: some nodes have broken links ({}), so leaders may move there only 30 s after a repair; \
                run `kvctl doctor`\n",
            commas(ends)
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_move_to_an_end_of_a_broken_link_gets_a_warning() {
        let mut status = annulus_health::fixture::reply();
        assert_eq!(broken_link_warning(&status, None), None);
        status.nodes[0].peers =
            vec![v1::PeerLink { node: 2, is_broken: true, ..Default::default() }];
        assert!(broken_link_warning(&status, None).unwrap().contains("(1, 2)"));
        assert!(broken_link_warning(&status, Some(2)).unwrap().contains("(2)"));
        assert_eq!(broken_link_warning(&status, Some(3)), None);
        // The peer port of node 2 is closed, so the others are equals.
        status.nodes[2].peers = status.nodes[0].peers.clone();
        assert!(broken_link_warning(&status, None).unwrap().contains("(2)"));
    }
}
