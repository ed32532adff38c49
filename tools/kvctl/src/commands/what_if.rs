//! `what-if`: asks the manager to predict the effect of adding or losing nodes, and prints the reply.

use annulus_client::Error;
use annulus_health::Purpose;
use annulus_proto::v1;
use annulus_text::names::GroupNames;
use annulus_text::table::{Table, commas, numbers, or_dash, pairs, words};
use annulus_text::units::{count_in, counted, human_bytes};
use serde::Serialize;

use crate::commands::shortages::ShortageView;
use crate::commands::slow_nodes;
use crate::consent;
use crate::context::Context;
use crate::output::Answer;

pub const HELP: &str = "\
The manager runs its planner and its split and merge policies on a copy of the cluster's state. Nothing is changed.
The options can be combined. Balance is the highest amount on a node, divided by that node's share by weight:
1.00 is perfect. The columns copies and leaders count shards, and bytes and load are measured over the last few
seconds. A prediction for hundreds of nodes may need a longer --timeout.

Examples:
  kvctl what-if --add-nodes 3
  kvctl what-if --lose-node 2,3
  kvctl what-if --lose-zone eu-1a -o json";

/// The text output names at most this many unavailable groups.
const MAX_NAMED_GROUPS: usize = 12;

#[derive(Debug, clap::Args)]
#[group(id = "change", required = true, multiple = true)]
pub struct Args {
    /// Add 1 to 250 nodes of the default weight, each to the zone with the least weight
    #[arg(long, value_name = "N", value_parser = count_in(1..=250_u32))]
    add_nodes: Option<u32>,
    /// Lose these nodes for good; separate ids with commas
    #[arg(long, value_name = "ID", value_delimiter = ',')]
    lose_node: Vec<u32>,
    /// Lose all nodes of these zones for good; separate names with commas
    #[arg(long, value_name = "ZONE", value_delimiter = ',')]
    lose_zone: Vec<String>,
}

#[derive(Debug, Serialize)]
struct WhatIfView {
    added_nodes: Vec<u32>,
    lost_nodes: Vec<u32>,
    availability: AvailabilityView,
    before: BalanceView,
    after: BalanceView,
    #[serde(flatten)]
    work: ForecastView,
}

/// The work that a change of the nodes or the replication factor causes.
#[derive(Debug, Serialize)]
pub struct ForecastView {
    splits: u32,
    moves: u32,
    merges: u32,
    replicas_copied: u32,
    bytes_to_move: u64,
    history_bytes_to_move: Option<u64>,
    bytes_stored: u64,
    /// The size of the copies that find no place. `None` if the manager reports no sizes.
    bytes_without_space: Option<u64>,
    shortages: Vec<ShortageView>,
    nodes: Vec<NodeSizeView>,
    notes: Vec<String>,
}

/// The live bytes, the watch history and the load of a storage node that remains or is added.
#[derive(Debug, Serialize)]
struct NodeSizeView {
    node: u32,
    bytes_before: u64,
    bytes_after: u64,
    history_bytes_before: Option<u64>,
    history_bytes_after: Option<u64>,
    /// The free space above the disk reserve now, if it is known.
    available_bytes: Option<u64>,
    /// The load of the shards that the node should lead, if they are measured.
    requests_per_second_before: Option<u64>,
    requests_per_second_after: Option<u64>,
}

impl From<&v1::WhatIfNode> for NodeSizeView {
    fn from(size: &v1::WhatIfNode) -> Self {
        Self {
            node: size.node,
            bytes_before: size.bytes_before,
            bytes_after: size.bytes_after,
            history_bytes_before: size.history_bytes_before,
            history_bytes_after: size.history_bytes_after,
            available_bytes: size.available_bytes,
            requests_per_second_before: size.requests_per_second_before,
            requests_per_second_after: size.requests_per_second_after,
        }
    }
}

impl From<&v1::WhatIfReply> for ForecastView {
    fn from(plan: &v1::WhatIfReply) -> Self {
        let waiting_bytes = plan.shortages.iter().map(|shortage| shortage.bytes).sum();
        Self {
            splits: plan.splits,
            moves: plan.moves,
            merges: plan.merges,
            replicas_copied: plan.replicas_copied,
            bytes_to_move: plan.bytes_to_move,
            history_bytes_to_move: plan.history_bytes_to_move,
            bytes_stored: plan.bytes_stored,
            bytes_without_space: (!plan.nodes.is_empty()).then_some(waiting_bytes),
            shortages: plan.shortages.iter().map(ShortageView::from).collect(),
            nodes: plan.nodes.iter().map(NodeSizeView::from).collect(),
            notes: plan.notes.clone(),
        }
    }
}

impl ForecastView {
    pub fn lines(&self, names: &GroupNames) -> Vec<String> {
        let summary = format!(
            "plan: {}, {} and {}, with {} ({}{}) to copy; all replicas now hold {}",
            counted(self.splits.into(), "split"),
            counted(self.moves.into(), "move"),
            counted(self.merges.into(), "merge"),
            counted(self.replicas_copied.into(), "replica"),
            human_bytes(self.bytes_to_move),
            self.history_suffix(),
            human_bytes(self.bytes_stored),
        );
        let notes = self.notes.iter().map(|note| format!("note: {}", names.shorten(note)));
        [summary].into_iter().chain(notes).collect()
    }

    /// The text that follows the size of the data to move.
    fn history_suffix(&self) -> String {
        match self.history_bytes_to_move {
            None | Some(0) => String::new(),
            Some(bytes) => format!(", plus {} of watch history", human_bytes(bytes)),
        }
    }

    /// Says whether the copies fit on the disks.
    fn disk_space(&self) -> String {
        let Some(bytes) = self.bytes_without_space else {
            return "not checked".to_owned();
        };
        // Repairs come first in the list.
        if let Some(shortage) = self.shortages.first() {
            let work =
                if shortage.purpose == Purpose::Repair { "the repair" } else { "some moves" };
            return format!("too little for {work}: no place for {}", human_bytes(bytes));
        }
        let is_unchecked = |size: &&NodeSizeView| {
            let grows = size.bytes_after > size.bytes_before
                || size.history_bytes_after > size.history_bytes_before;
            size.available_bytes.is_none() && grows
        };
        match self.nodes.iter().filter(is_unchecked).count() {
            0 if self.replicas_copied == 0 => "nothing is copied".to_owned(),
            0 => "enough for these moves".to_owned(),
            count => format!("not checked on {}", counted(count as u64, "node")),
        }
    }

    fn sizes_table(&self) -> Table<7> {
        let mut table = Table::new([
            numbers("node"),
            numbers("size before"),
            numbers("size after"),
            numbers("available now"),
            numbers("missing"),
            numbers("requests/s before"),
            numbers("requests/s after"),
        ]);
        for size in &self.nodes {
            // Each figure includes those of the more urgent moves.
            let shortages = self.shortages.iter().filter(|shortage| shortage.node == size.node);
            let missing_bytes = shortages.map(|shortage| shortage.missing_bytes).max();
            table.row([
                size.node.to_string(),
                human_bytes(size.bytes_before),
                human_bytes(size.bytes_after),
                or_dash(size.available_bytes.map(human_bytes)),
                or_dash(missing_bytes.map(human_bytes)),
                or_dash(size.requests_per_second_before),
                or_dash(size.requests_per_second_after),
            ]);
        }
        table
    }
}

/// Availability right after the change, before any repair.
#[derive(Debug, Serialize)]
struct AvailabilityView {
    groups: u32,
    shards: u32,
    unavailable_groups: Vec<u64>,
    unavailable_shards: u32,
    lost_shards: u32,
    manager_available: bool,
}

#[derive(Debug, Serialize)]
struct BalanceView {
    nodes: u32,
    groups: u32,
    copies: f64,
    leaders: f64,
    /// This and `load` are `None` if the shards are not measured.
    bytes: Option<f64>,
    load: Option<f64>,
}

impl From<v1::WhatIfReply> for WhatIfView {
    fn from(reply: v1::WhatIfReply) -> Self {
        let balance = |balance: Option<v1::WhatIfBalance>| {
            let v1::WhatIfBalance { nodes, groups, copies, leaders, bytes, load } =
                balance.unwrap_or_default();
            BalanceView { nodes, groups, copies, leaders, bytes, load }
        };
        let work = ForecastView::from(&reply);
        let availability = reply.availability.unwrap_or_default();
        Self {
            added_nodes: reply.added_nodes,
            lost_nodes: reply.lost_nodes,
            availability: AvailabilityView {
                groups: availability.groups,
                shards: availability.shards,
                unavailable_groups: availability.unavailable_groups,
                unavailable_shards: availability.unavailable_shards,
                lost_shards: availability.lost_shards,
                manager_available: availability.manager_available,
            },
            before: balance(reply.before),
            after: balance(reply.after),
            work,
        }
    }
}

pub async fn run(context: &Context, args: &Args) -> Result<Answer, Error> {
    let client = context.connect().await?;
    let names = GroupNames::of(&*client.routes().await?);
    let request = v1::WhatIfRequest {
        add_nodes: args.add_nodes.unwrap_or(0),
        lose_nodes: args.lose_node.clone(),
        lose_zones: args.lose_zone.clone(),
        ..Default::default()
    };
    let view = WhatIfView::from(client.admin().what_if(request).await?);
    let mut err = String::new();
    if !view.lost_nodes.is_empty() {
        let warning = slow_nodes::check(&client, context.budget(), |slow, cluster| {
            slow.majority_warning(cluster, &view.lost_nodes)
        });
        err = consent::warn(warning.await.as_slice());
    }
    Ok(Answer { err, ..Answer::one(context.format, &view, |view| text(view, &names)) })
}

fn text(view: &WhatIfView, names: &GroupNames) -> String {
    let mut lines = Vec::new();
    if !view.added_nodes.is_empty() {
        lines.push(("added nodes", view.added_nodes.len().to_string()));
    }
    if !view.lost_nodes.is_empty() {
        lines.push(("lost nodes", commas(&view.lost_nodes)));
    }
    let AvailabilityView { shards, unavailable_shards, lost_shards, .. } = view.availability;
    let available = shards.saturating_sub(unavailable_shards);
    lines.push(("available shards", format!("{available} of {shards}")));
    let groups = &view.availability.unavailable_groups;
    if !groups.is_empty() {
        let named = groups.iter().take(MAX_NAMED_GROUPS).map(|id| names.name(*id));
        let more = (groups.len() > MAX_NAMED_GROUPS)
            .then(|| format!("and {} more", groups.len() - MAX_NAMED_GROUPS));
        lines.push(("groups without a majority", commas(named.chain(more))));
        lines.push(("shards without a copy", lost_shards.to_string()));
    }
    let manager = if view.availability.manager_available { "available" } else { "no majority" };
    let work = &view.work;
    let (moved, stored) = (human_bytes(work.bytes_to_move), human_bytes(work.bytes_stored));
    lines.extend([
        ("manager", manager.to_owned()),
        ("disk space", work.disk_space()),
        ("splits", work.splits.to_string()),
        ("moves", work.moves.to_string()),
        ("replicas to copy", work.replicas_copied.to_string()),
        ("bytes to move", format!("{moved} of {stored} stored{}", work.history_suffix())),
    ]);
    lines.extend((work.merges > 0).then(|| ("merges afterwards", work.merges.to_string())));

    let mut table = Table::new([
        words("balance"),
        numbers("nodes"),
        numbers("groups"),
        numbers("copies"),
        numbers("leaders"),
        numbers("bytes"),
        numbers("load"),
    ]);
    for (name, balance) in [("before", &view.before), ("after", &view.after)] {
        table.row([
            name.to_owned(),
            balance.nodes.to_string(),
            balance.groups.to_string(),
            format!("{:.2}", balance.copies),
            format!("{:.2}", balance.leaders),
            ratio(balance.bytes),
            ratio(balance.load),
        ]);
    }
    let notes: String =
        work.notes.iter().map(|note| format!("note: {}\n", names.shorten(note))).collect();
    let gap = if notes.is_empty() { "" } else { "\n" };
    let sizes =
        if work.nodes.is_empty() { String::new() } else { format!("\n{}", work.sizes_table()) };
    format!("{}\n{table}{sizes}{gap}{notes}", pairs(&lines))
}

/// Formats a measured balance, which is 0 if there is no data or load.
fn ratio(balance: Option<f64>) -> String {
    match balance {
        None => "unknown".to_owned(),
        Some(ratio) if ratio > 0.0 => format!("{ratio:.2}"),
        Some(_) => "-".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use serde_json::{json, to_value};

    use super::*;

    #[derive(Debug, Parser)]
    struct Line {
        #[command(flatten)]
        args: Args,
    }

    #[test]
    fn at_least_one_valid_change_is_required() {
        let parse = |line: &str| Line::try_parse_from(line.split(' '));
        let args = parse("what-if --add-nodes 2 --lose-node 1,3 --lose-zone a").unwrap().args;
        assert_eq!((args.add_nodes, args.lose_node), (Some(2), vec![1, 3]));
        for line in ["what-if", "what-if --add-nodes 0", "what-if --add-nodes 251"] {
            assert!(parse(line).is_err(), "{line}");
        }
    }

    #[test]
    fn space_is_called_enough_only_if_every_copy_is_known_to_fit() {
        let view = |available_bytes, shortages| {
            let size = v1::WhatIfNode {
                node: 1,
                bytes_before: 1 << 30,
                bytes_after: 2 << 30,
                available_bytes,
                requests_per_second_before: Some(900),
                requests_per_second_after: Some(600),
                ..Default::default()
            };
            WhatIfView::from(v1::WhatIfReply {
                nodes: vec![size],
                shortages,
                replicas_copied: 1,
                ..Default::default()
            })
        };
        assert_eq!(view(Some(3 << 30), Vec::new()).work.disk_space(), "enough for these moves");
        assert_eq!(view(None, Vec::new()).work.disk_space(), "not checked on 1 node");

        let shortage = v1::SpaceShortage {
            priority: 0,
            node: 1,
            groups: vec![7],
            bytes: 4 << 20,
            missing_bytes: 9 << 20,
        };
        let tight = view(Some(3 << 30), vec![shortage]);
        let shown = text(&tight, &GroupNames::default());
        assert!(shown.contains("too little for the repair: no place for 4.0 MiB"), "{shown}");
        let sizes = "\
node  size before  size after  available now  missing  requests/s before  requests/s after
   1      1.0 GiB     2.0 GiB        3.0 GiB  9.0 MiB                900               600
";
        assert!(shown.ends_with(sizes), "{shown}");
        assert_eq!(
            to_value(&tight).unwrap()["shortages"],
            json!([{"purpose": "repair", "node": 1, "groups": [7], "bytes": 4 << 20, "missing_bytes": 9 << 20}])
        );
    }

    #[test]
    fn output_is_stable() {
        let view = WhatIfView::from(v1::WhatIfReply {
            added_nodes: vec![6],
            lost_nodes: vec![4, 5],
            availability: Some(v1::WhatIfAvailability {
                groups: 5,
                shards: 128,
                unavailable_groups: vec![17],
                unavailable_shards: 26,
                lost_shards: 0,
                manager_available: true,
            }),
            before: Some(v1::WhatIfBalance {
                nodes: 5,
                groups: 5,
                copies: 1.0,
                leaders: 1.0,
                bytes: None,
                load: Some(0.0),
            }),
            after: Some(v1::WhatIfBalance {
                nodes: 4,
                groups: 5,
                copies: 1.25,
                leaders: 1.5,
                bytes: Some(1.75),
                load: Some(4.0),
            }),
            splits: 0,
            moves: 6,
            merges: 1,
            replicas_copied: 4,
            bytes_to_move: 4 << 20,
            history_bytes_to_move: Some(2 << 20),
            bytes_stored: 15 << 20,
            notes: vec!["moves are paused".to_owned()],
            ..Default::default()
        });
        let expected = "\
added nodes                1
lost nodes                 4, 5
available shards           102 of 128
groups without a majority  17
shards without a copy      0
manager                    available
disk space                 not checked
splits                     0
moves                      6
replicas to copy           4
bytes to move              4.0 MiB of 15.0 MiB stored, plus 2.0 MiB of watch history
merges afterwards          1

balance  nodes  groups  copies  leaders    bytes  load
before       5       5    1.00     1.00  unknown     -
after        4       5    1.25     1.50     1.75  4.00

note: moves are paused
";
        assert_eq!(text(&view, &GroupNames::default()), expected);
        assert_eq!(
            to_value(&view).unwrap(),
            json!({
                "added_nodes": [6], "lost_nodes": [4, 5],
                "availability": {
                    "groups": 5, "shards": 128, "unavailable_groups": [17], "unavailable_shards": 26,
                    "lost_shards": 0, "manager_available": true,
                },
                "before": {"nodes": 5, "groups": 5, "copies": 1.0, "leaders": 1.0, "bytes": null, "load": 0.0},
                "after": {"nodes": 4, "groups": 5, "copies": 1.25, "leaders": 1.5, "bytes": 1.75, "load": 4.0},
                "splits": 0, "moves": 6, "merges": 1, "replicas_copied": 4,
                "bytes_to_move": 4 << 20, "bytes_stored": 15 << 20, "notes": ["moves are paused"],
                "bytes_without_space": null, "shortages": [], "nodes": [], "history_bytes_to_move": 2 << 20,
            })
        );
    }
}
