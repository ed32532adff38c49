//! `explain key`: shows where a key is stored and which placement rules apply.
//!
//! Everything is computed locally from the routing table: the token and slice from the key, the preferred leader (home)
//! from the hash ring, and the other members from zones and replica quotas. The rules describe placement only; `status`
//! shows whether the nodes are up.

use std::collections::BTreeSet;

use annulus_client::Error;
use annulus_text::encoding::Encoding;
use annulus_text::json::BytesField;
use annulus_text::table::{commas, or_dash, pairs};
use annulus_types::{
    ErrorKind, GroupRoute, NodeId, RoutingTable, ShardRoute, Token, routing_key, token_of,
};
use clap::Args;
use serde::Serialize;

use crate::context::Context;
use crate::output::Answer;

#[derive(Debug, Args)]
pub struct ExplainKey {
    /// Key to locate
    #[arg(value_name = "K", allow_negative_numbers = true)]
    pub key: String,
}

#[derive(Debug, Serialize)]
struct KeyView {
    #[serde(flatten)]
    key: BytesField,
    #[serde(flatten)]
    routing_key: BytesField,
    token: u32,
    slice: u32,
    shard: u64,
    group: u64,
    /// The group's number among those with the same preferred leader. Shown only in tables.
    #[serde(skip)]
    lane: u32,
    home: u32,
    leader: Option<u32>,
    /// Node ids, with the preferred leader first.
    replicas: Vec<u32>,
    /// The nodes in hash ring order from the slice's first token. This order determines the preferred leader.
    ring_walk: Vec<u32>,
    rules: Vec<String>,
}

pub async fn key(context: &Context, args: &ExplainKey) -> Result<Answer, Error> {
    let key = context.encoding.decode_key(&args.key)?;
    let table = context.connect().await?.routes().await?;
    let view = key_view(&key, &table, |token| annulus_client::ring_walk(&table, token))?;
    let encoding = context.encoding;
    Ok(Answer::one(context.format, &view, |view| key_table(view, &key, encoding)))
}

fn key_view(
    key: &[u8],
    table: &RoutingTable,
    walk: impl Fn(Token) -> Vec<NodeId>,
) -> Result<KeyView, Error> {
    let token = token_of(key);
    let found = table.shard_of(token).and_then(|shard| Some((shard, table.group(shard.group)?)));
    let Some((shard, group)) = found else {
        return Err(Error::refused(ErrorKind::NotReady {
            reason: "the routing table has no shard or group for this key".to_owned(),
        }));
    };
    let walk = walk(table.bounds(shard).0);
    Ok(KeyView {
        key: BytesField::new("key", key),
        routing_key: BytesField::new("routing_key", routing_key(key)),
        token: token.0,
        slice: shard.slice,
        shard: shard.id.0,
        group: group.id.0,
        lane: group.lane,
        home: group.home.0,
        leader: group.leader.map(|node| node.0),
        replicas: group.members.iter().map(|member| member.node.0).collect(),
        rules: vec![
            slice_rule(key, token, table, shard),
            home_rule(table, shard, group, &walk),
            lane_rule(shard, group),
            replicas_rule(group),
            zones_rule(table, group),
            leader_rule(group),
        ],
        ring_walk: walk.iter().map(|node| node.0).collect(),
    })
}

fn slice_rule(key: &[u8], token: Token, table: &RoutingTable, shard: &ShardRoute) -> String {
    let (start, end) = table.bounds(shard);
    let hashed = if routing_key(key) == key { "the key" } else { "the part between the braces" };
    format!(
        "token: {hashed} hashes to {token}, which lies in slice {} of {} (tokens {start} to {end})",
        shard.slice,
        table.shards.len()
    )
}

fn home_rule(
    table: &RoutingTable,
    shard: &ShardRoute,
    group: &GroupRoute,
    walk: &[NodeId],
) -> String {
    let (start, _) = table.bounds(shard);
    let from = format!("the ring walk from token {start}, the start of slice {}", shard.slice);
    match walk.iter().position(|node| *node == group.home) {
        Some(0) => format!("home: node {} is the first on {from}", group.home),
        Some(_) if shard.epoch.0 > 1 => format!(
            "home: node {} is the home of the shard's group, which the planner placed as a whole",
            group.home
        ),
        Some(position) => {
            let (before, had) = match &walk[..position] {
                [one] => (format!("node {one}"), "had reached its"),
                several => (format!("nodes {}", commas(several)), "had reached their"),
            };
            format!(
                "home: node {} is the first with room on {from}; {before} {had} quota of homes",
                group.home
            )
        }
        None => format!("home: node {} is the home, though it is not on {from}", group.home),
    }
}

fn lane_rule(shard: &ShardRoute, group: &GroupRoute) -> String {
    format!(
        "group: shard {} is in group {}/{} and moves with it; a split or merge can give the shard to a new group",
        shard.id, group.home, group.lane
    )
}

fn replicas_rule(group: &GroupRoute) -> String {
    if group.members.len() == 1 {
        return "replicas: one, on the home node".to_owned();
    }
    let nodes: BTreeSet<NodeId> = group.members.iter().map(|member| member.node).collect();
    format!(
        "replicas: {} on {} different nodes, home first; each further replica goes to the node with \
             the largest share of its quota free, among the zones that the group uses least",
        group.members.len(),
        nodes.len()
    )
}

fn zones_rule(table: &RoutingTable, group: &GroupRoute) -> String {
    let all: BTreeSet<&str> = table.nodes.iter().map(|node| node.zone.as_str()).collect();
    if all.iter().all(|zone| zone.is_empty()) {
        return "zones: no node has a zone, so zones do not affect placement".to_owned();
    }
    let members = group.members.iter().filter_map(|member| table.node(member.node));
    let used: BTreeSet<&str> = members.map(|node| node.zone.as_str()).collect();
    let names = used.iter().copied().map(|zone| if zone.is_empty() { "(unset)" } else { zone });
    format!("zones: the replicas use {} of {}: {}", used.len(), all.len(), commas(names))
}

fn leader_rule(group: &GroupRoute) -> String {
    match group.leader {
        Some(leader) if leader == group.home => {
            format!("leader: node {leader}, because the home is the preferred leader")
        }
        Some(leader) => {
            format!(
                "leader: node {leader} for now; the home, node {}, is the preferred leader unless leader zones are set",
                group.home
            )
        }
        None => format!("leader: unknown; the home, node {}, is the preferred leader", group.home),
    }
}

fn key_table(view: &KeyView, key: &[u8], encoding: Encoding) -> String {
    let head = pairs(&[
        ("key", encoding.show(key).0),
        ("routing key", encoding.show(routing_key(key)).0),
        ("token", view.token.to_string()),
        ("slice", view.slice.to_string()),
        ("shard", view.shard.to_string()),
        ("group", format!("{}/{} (id {})", view.home, view.lane, view.group)),
        ("home", view.home.to_string()),
        ("leader", or_dash(view.leader)),
        ("replicas", commas(&view.replicas)),
        ("ring walk", commas(&view.ring_walk)),
    ]);
    let rules: String = view.rules.iter().map(|rule| format!("  {rule}\n")).collect();
    format!("{head}\nrules\n{rules}")
}

#[cfg(test)]
mod tests;
