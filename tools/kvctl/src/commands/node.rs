//! `node`: drains, removes or reconfigures a node, or checks that it can be stopped.

use annulus_client::Error;
use annulus_proto::v1;
use annulus_proto::v1::node_change::Change;
use clap::{Args, Subcommand};

use crate::commands::admin::submit_change;
use crate::commands::can_stop::{NodeCanStop, can_stop};
use crate::commands::change::AdminChange;
use crate::consent::Consent;
use crate::context::Context;
use crate::output::Answer;

pub const HELP: &str = "\
Examples:
  kvctl node can-stop 2 --wait
  kvctl node drain 2 --dry-run
  kvctl node weight 2 1.5
  kvctl node zone 2 east --yes";

#[derive(Debug, Args)]
pub struct Node {
    #[command(subcommand)]
    pub command: NodeCommand,
}

#[derive(Debug, Subcommand)]
pub enum NodeCommand {
    /// Check that every group keeps an up-to-date majority without this node; exits with 1 if not
    CanStop(NodeCanStop),
    /// Move all replicas and leaderships off a node
    Drain(NodeId),
    /// Stop draining a node, so that it gets its share of replicas again
    Undrain(NodeId),
    /// Permanently remove an empty node from the cluster
    Remove(NodeId),
    /// Change a node's weight; takes effect at the next `rebalance apply`
    Weight(NodeWeight),
    /// Change a node's failure zone; takes effect at the next `rebalance apply`
    Zone(NodeZone),
}

#[derive(Debug, Args)]
pub struct NodeId {
    /// Node id
    #[arg(value_name = "ID")]
    pub id: u32,
    #[command(flatten)]
    pub consent: Consent,
}

#[derive(Debug, Args)]
pub struct NodeWeight {
    /// Node id
    #[arg(value_name = "ID")]
    pub id: u32,
    /// Relative share of the load, from 0.01 to 100 with at most two decimal places
    #[arg(value_name = "W", value_parser = parse_weight)]
    pub hundredths: u32,
    #[command(flatten)]
    pub consent: Consent,
}

#[derive(Debug, Args)]
pub struct NodeZone {
    /// Node id
    #[arg(value_name = "ID")]
    pub id: u32,
    /// Zone name, at most 64 bytes
    #[arg(value_name = "Z")]
    pub zone: String,
    #[command(flatten)]
    pub consent: Consent,
}

impl Node {
    /// The change that the command requests, if any, and the flags that confirm it.
    pub fn change(&self) -> Option<(AdminChange, &Consent)> {
        let (id, change, consent) = match &self.command {
            NodeCommand::CanStop(_) => return None,
            NodeCommand::Drain(args) => (args.id, Change::Draining(true), &args.consent),
            NodeCommand::Undrain(args) => (args.id, Change::Draining(false), &args.consent),
            NodeCommand::Remove(args) => (args.id, Change::Remove(v1::Plain {}), &args.consent),
            NodeCommand::Weight(args) => (args.id, Change::Weight(args.hundredths), &args.consent),
            NodeCommand::Zone(args) => (args.id, Change::Zone(args.zone.clone()), &args.consent),
        };
        Some((AdminChange::Node(id, change), consent))
    }

    /// Whether the command is `node can-stop --wait`.
    pub fn waits(&self) -> bool {
        matches!(self.command, NodeCommand::CanStop(NodeCanStop { wait: true, .. }))
    }
}

pub async fn node(context: &Context, args: &Node) -> Result<Answer, Error> {
    if let NodeCommand::CanStop(args) = &args.command {
        return can_stop(context, args).await;
    }
    let (change, consent) = args.change().expect("every node command except can-stop is a change");
    submit_change(context, &change, consent).await
}

/// Parses a number with at most two decimal places into hundredths.
fn parse_weight(text: &str) -> Result<u32, String> {
    let wrong = || "expected 0.01 to 100 with at most two decimal places, as in 1.5".to_owned();
    let (whole, part) = text.split_once('.').unwrap_or((text, "0"));
    let digits = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
    if !digits(whole) || !digits(part) || whole.len() > 3 || part.len() > 2 {
        return Err(wrong());
    }
    let number = |digits: &str| digits.parse::<u32>().map_err(|_| wrong());
    let scale = if part.len() == 1 { 10 } else { 1 };
    let hundredths = number(whole)? * 100 + number(part)? * scale;
    if (1..=10_000).contains(&hundredths) { Ok(hundredths) } else { Err(wrong()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn weight_is_parsed_as_a_number_of_hundredths() {
        for (text, hundredths) in
            [("1", 100), ("1.0", 100), ("0.01", 1), ("1.5", 150), ("100", 10_000), ("2.25", 225)]
        {
            assert_eq!(parse_weight(text), Ok(hundredths), "{text}");
        }
        for bad in ["", "0", "0.00", ".5", "1.", "1.234", "-1", "+1", "100.01", "1e2", "9999"] {
            assert!(parse_weight(bad).is_err(), "{bad}");
        }
    }
}
