//! `ring show`: shows how the token space is divided among the nodes. It needs only the routing table, so it works
//! while nodes are down.

use annulus_client::Error;
use annulus_ring::vnodes::virtual_nodes;
use annulus_text::names::GroupNames;
use annulus_text::table::{Table, commas, numbers, or_dash, words};
use annulus_types::{NodeId, RoutingTable, Token};
use clap::{Args, Subcommand};
use serde::Serialize;

use crate::context::Context;
use crate::output::Answer;

pub const HELP: &str = "Example:\n  kvctl ring show";

#[derive(Debug, Args)]
pub struct Ring {
    #[command(subcommand)]
    pub command: RingCommand,
}

#[derive(Debug, Subcommand)]
pub enum RingCommand {
    /// List each node's virtual nodes and share, and every slice of the token space with its home (preferred leader)
    /// and replicas
    #[command(after_help = "Example:\n  kvctl ring show -o json")]
    Show,
}

#[derive(Debug, Serialize)]
struct RingView {
    table_version: u64,
    nodes: Vec<RingNode>,
    slices: Vec<SliceView>,
}

#[derive(Debug, Serialize)]
struct RingNode {
    id: u32,
    zone: String,
    weight: f64,
    /// Number of shards whose preferred leader is this node.
    homes: usize,
    /// Number of shards with a replica on this node.
    shards: usize,
    /// Number of points on the hash ring. A node without the storage role has none.
    virtual_nodes: u64,
    /// The fraction of the token space whose preferred leader is this node, from 0 to 1.
    share: f64,
}

#[derive(Debug, Serialize)]
struct SliceView {
    slice: u32,
    start: u32,
    end: u32,
    shard: u64,
    group: u64,
    /// Shown only in tables.
    #[serde(skip)]
    group_name: String,
    home: Option<u32>,
    /// The first node on the hash ring from `start`. It is the preferred leader unless its quota was full.
    walk_first: Option<u32>,
    /// Node ids, with the preferred leader first.
    replicas: Vec<u32>,
}

pub async fn ring(context: &Context, args: &Ring) -> Result<Answer, Error> {
    let RingCommand::Show = args.command;
    let table = context.connect().await?.routes().await?;
    let view = ring_view(&table, |token| annulus_client::ring_walk(&table, token));
    Ok(Answer::one(context.format, &view, ring_table))
}

fn ring_view(table: &RoutingTable, walk: impl Fn(Token) -> Vec<NodeId>) -> RingView {
    let names = GroupNames::of(table);
    let slice = |shard: &annulus_types::ShardRoute| {
        let (start, end) = table.bounds(shard);
        let group = table.group(shard.group);
        let members = group.map(|group| group.members.as_slice()).unwrap_or_default();
        SliceView {
            slice: shard.slice,
            start: start.0,
            end: end.0,
            shard: shard.id.0,
            group: shard.group.0,
            group_name: names.name(shard.group.0),
            home: group.map(|group| group.home.0),
            walk_first: walk(start).first().map(|node| node.0),
            replicas: members.iter().map(|member| member.node.0).collect(),
        }
    };
    let slices: Vec<SliceView> = table.shards.iter().map(slice).collect();
    let node = |info: &annulus_types::NodeInfo| {
        let id = info.id.0;
        let homes = slices.iter().filter(|slice| slice.home == Some(id)).count();
        RingNode {
            id,
            zone: info.zone.clone(),
            weight: f64::from(info.weight) / 100.0,
            homes,
            shards: slices.iter().filter(|slice| slice.replicas.contains(&id)).count(),
            virtual_nodes: if info.storage { virtual_nodes(info.weight) } else { 0 },
            share: homes as f64 / slices.len().max(1) as f64,
        }
    };
    let nodes = table.nodes.iter().map(node).collect();
    RingView { table_version: table.version.0, nodes, slices }
}

fn ring_table(ring: &RingView) -> String {
    let copies = |view: &SliceView| view.replicas.len();
    let min = ring.slices.iter().map(copies).min().unwrap_or(0);
    let max = ring.slices.iter().map(copies).max().unwrap_or(0);
    let replicas = if min == max { max.to_string() } else { format!("{min} to {max}") };
    let nodes = Table::of(
        &ring.nodes,
        [
            (numbers("node"), |node| node.id.to_string()),
            (words("zone"), |node| or_dash((!node.zone.is_empty()).then_some(&node.zone))),
            (numbers("weight"), |node| format!("{:?}", node.weight)),
            (numbers("homes"), |node| node.homes.to_string()),
            (numbers("shards"), |node| node.shards.to_string()),
            (numbers("virtual nodes"), |node| node.virtual_nodes.to_string()),
            (numbers("share"), |node| format!("{:.1}%", node.share * 100.0)),
        ],
    );
    let slices = Table::of(
        &ring.slices,
        [
            (numbers("slice"), |view| view.slice.to_string()),
            (numbers("start"), |view| view.start.to_string()),
            (numbers("end"), |view| view.end.to_string()),
            (numbers("shard"), |view| view.shard.to_string()),
            (words("group"), |view| view.group_name.clone()),
            (numbers("home"), |view| or_dash(view.home)),
            (numbers("walk first"), |view| or_dash(view.walk_first)),
            (words("replicas"), |view| commas(&view.replicas)),
        ],
    );
    format!(
        "{} shards x {replicas} replicas, table version {}\n\n{nodes}\n{slices}",
        ring.slices.len(),
        ring.table_version
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::table;

    fn walk(token: Token) -> Vec<NodeId> {
        let mut nodes = vec![NodeId(1), NodeId(2), NodeId(3)];
        nodes.rotate_left(usize::from(token.0 != 0));
        nodes
    }

    #[test]
    fn json_lists_each_slice_with_its_token_range_and_placement() {
        let view = serde_json::to_value(ring_view(&table(), walk)).unwrap();
        assert_eq!(
            view["slices"][1],
            json!({
                "slice": 1,
                "start": 2_147_483_648u32,
                "end": 4_294_967_295u32,
                "shard": 1,
                "group": 11,
                "home": 1,
                "walk_first": 2,
                "replicas": [1, 3, 2],
            })
        );
        assert_eq!(
            view["nodes"][0],
            json!({
                "id": 1,
                "zone": "a",
                "weight": 1.0,
                "homes": 2,
                "shards": 2,
                "virtual_nodes": 64,
                "share": 1.0,
            })
        );
        assert_eq!(
            (&view["table_version"], view["slices"].as_array().unwrap().len()),
            (&json!(6), 2)
        );
    }

    #[test]
    fn virtual_nodes_follow_the_weight_and_share_follows_the_homes() {
        let mut table = table();
        table.nodes[1].weight = 250;
        table.nodes[2].storage = false;
        table.groups[1].home = NodeId(2);
        let printed = ring_table(&ring_view(&table, walk));
        let rows: Vec<Vec<&str>> = printed
            .lines()
            .skip(3)
            .take(3)
            .map(|row| row.split_whitespace().skip(5).collect())
            .collect();
        assert_eq!(rows, [["64", "50.0%"], ["160", "50.0%"], ["0", "0.0%"]], "{printed}");
    }

    #[test]
    fn table_starts_with_shard_and_replica_counts() {
        let printed = ring_table(&ring_view(&table(), walk));
        assert_eq!(printed.lines().next(), Some("2 shards x 3 replicas, table version 6"));
        assert_eq!(printed.lines().count(), 10);
        assert!(printed.contains("  1/1  "), "{printed}");
        let mut uneven = table();
        uneven.groups[0].members.pop();
        let printed = ring_table(&ring_view(&uneven, walk));
        assert!(printed.starts_with("2 shards x 2 to 3 replicas"), "{printed}");
    }
}
