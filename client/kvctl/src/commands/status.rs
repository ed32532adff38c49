//! `status`, `nodes`, `groups` and `shards`: different views of the same status reply. [`crate::cluster`] explains the
//! numbers.

use std::time::Duration;

use annulus_client::{Client, Error};
use annulus_proto::v1::StatusReply;
use serde::Serialize;
use tokio::time::{Instant, sleep, timeout_at};

use crate::args::Shards;
use crate::commands::{Context, recover};
use crate::output::{Answer, Table, commas, numbers, or_dash, pairs, words};
use crate::units::human_bytes;
use annulus_health::{
    Baseline, Cluster, GroupView, LostMajority, MemberView, NodeView, ShardView, StatusView,
};

/// A replica that trails its group by more than this is catching up.
const MAX_LAG: Duration = Duration::from_secs(1);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);

/// The output of `status`: the cluster's state, and the way out if a majority is gone.
#[derive(Debug, Serialize)]
struct Diagnosis {
    #[serde(flatten)]
    status: StatusView,
    #[serde(skip_serializing_if = "Option::is_none")]
    lost_majority: Option<LostMajority>,
    #[serde(skip_serializing_if = "Option::is_none")]
    advice: Option<String>,
}

impl Diagnosis {
    fn of(cluster: &Cluster<'_>) -> Self {
        let (status, lost_majority) = (cluster.status(), cluster.lost_majority());
        let advice = lost_majority.as_ref().filter(|lost| !lost.nodes.is_empty()).map(|lost| {
            let is_live = |node: &&NodeView| {
                matches!(node.state, "up" | "draining") && !lost.nodes.contains(&node.id)
            };
            let endpoint = status.nodes.iter().find(is_live).map_or("HOST:PORT", |node| &node.addr);
            recover::advice(&lost.nodes, lost.has_manager, endpoint)
        });
        Self { status, lost_majority, advice }
    }
}

/// Polls the status until every voter has reached the applied indexes of the first reply (the baseline), or [`MAX_LAG`]
/// has passed. Returns the last reply that arrived within `limit`, and the baseline.
///
/// # Errors
/// Fails if the first request fails, or with `NotReady` if there is no cluster yet.
pub async fn sample(client: &Client, limit: Duration) -> Result<(StatusReply, Baseline), Error> {
    let deadline = Instant::now() + limit;
    let mut reply = client.status(false).await?;
    let (baseline, began) = (Baseline::of(&reply), Instant::now());
    while Cluster::since(&reply, &baseline)?.catching_up().next().is_some()
        && began.elapsed() < MAX_LAG
    {
        let next = async {
            sleep(SAMPLE_INTERVAL).await;
            client.status(false).await
        };
        let Ok(Ok(next)) = timeout_at(deadline, next).await else { break };
        reply = next;
    }
    Ok((reply, baseline))
}

async fn fetch_status(context: &Context) -> Result<StatusReply, Error> {
    context.connect().await?.status(false).await
}

pub async fn status(context: &Context) -> Result<Answer, Error> {
    let (reply, baseline) = sample(&context.connect().await?, context.budget()).await?;
    let diagnosis = Diagnosis::of(&Cluster::since(&reply, &baseline)?);
    Ok(Answer::one(context.format, &diagnosis, status_table))
}

pub async fn nodes(context: &Context) -> Result<Answer, Error> {
    let (reply, baseline) = sample(&context.connect().await?, context.budget()).await?;
    Ok(Answer::list(context.format, &Cluster::since(&reply, &baseline)?.nodes(), nodes_table))
}

pub async fn groups(context: &Context) -> Result<Answer, Error> {
    let reply = fetch_status(context).await?;
    Ok(Answer::list(context.format, &Cluster::new(&reply)?.groups(), groups_table))
}

pub async fn shards(context: &Context, args: &Shards) -> Result<Answer, Error> {
    let reply = fetch_status(context).await?;
    let shards = Cluster::new(&reply)?.shards(args.node)?;
    Ok(Answer::list(context.format, &shards, shards_table))
}

fn status_table(diagnosis: &Diagnosis) -> String {
    let status = &diagnosis.status;
    let manager = match status.manager.leader {
        Some(node) => format!("node {node} leads"),
        None => "no leader".to_owned(),
    };
    let moves = match status.paused {
        Some(true) => "paused",
        Some(false) => "not paused",
        None => "unknown, the manager did not answer",
    };
    let groups = &status.groups;
    let shards = &status.shards;
    let moving =
        if shards.moving > 0 { format!("; {} moving", shards.moving) } else { String::new() };
    let head = pairs(&[
        ("cluster", status.cluster_id.clone()),
        ("table version", status.table_version.to_string()),
        ("manager", format!("{manager}, members {}", commas(&status.manager.members))),
        ("moves", moves.to_owned()),
        ("groups", tally(groups.total, groups.no_leader, groups.healthy, groups.catching_up)),
        (
            "shards",
            tally(shards.total, shards.no_leader, shards.healthy, shards.catching_up) + &moving,
        ),
    ]);
    let nodes = Table::of(
        &status.nodes,
        [
            (numbers("node"), |node| node.id.to_string()),
            (words("state"), |node| state(node)),
            (words("address"), |node| node.addr.clone()),
            (words("zone"), |node| zone(node)),
            (numbers("shards"), |node| node.shards.to_string()),
            (numbers("homes"), |node| node.homes.to_string()),
            (numbers("leaders"), |node| node.leaders.to_string()),
            (numbers("bytes"), |node| size(node, node.bytes)),
            (numbers("disk free"), |node| size(node, node.disk_free_bytes)),
        ],
    );
    let advice = diagnosis.advice.as_ref().map(|advice| format!("{advice}\n\n"));
    format!("{}\n\n{}{head}\n{nodes}", verdict(status), advice.unwrap_or_default())
}

/// The one-line health summary at the top of `status`.
fn verdict(status: &StatusView) -> String {
    let groups = &status.groups;
    let down: Vec<u32> =
        status.nodes.iter().filter(|node| node.state == "down").map(|node| node.id).collect();
    let mut reasons = match down.as_slice() {
        [] if status.shards.under_replicated > 0 => vec!["some replicas are missing".to_owned()],
        [] => Vec::new(),
        [one] => vec![format!("node {one} is down")],
        several => vec![format!("nodes {} are down", commas(several))],
    };
    reasons.extend(status.nodes.iter().filter_map(|node| match node.catching_up {
        0 => None,
        1 => Some(format!("1 replica on node {} is catching up", node.id)),
        count => Some(format!("{count} replicas on node {} are catching up", node.id)),
    }));
    let reasons: String = reasons.iter().flat_map(|reason| ["; ", reason]).collect();
    match status.verdict {
        "healthy" => "All data is available, and all replicas are up to date.".to_owned(),
        "degraded" => format!("All data is available{reasons}."),
        _ => format!(
            "Some data is unavailable: {} of {} groups have no leader{reasons}.",
            groups.no_leader, groups.total
        ),
    }
}

/// Summarizes groups or shards: availability first, then replication.
fn tally(total: usize, no_leader: usize, healthy: usize, catching_up: usize) -> String {
    let served = match no_leader {
        0 => format!("{total}, all with a leader"),
        some => format!("{total}, {some} without leader"),
    };
    let replica = if catching_up > 0 { "an up-to-date replica" } else { "a replica" };
    match total - healthy {
        0 => format!("{served} and all replicas"),
        missing if no_leader == 0 => format!("{served}; {missing} lack {replica}"),
        missing => format!("{served}; {missing} lack {replica} or the leader"),
    }
}

fn nodes_table(nodes: &[NodeView]) -> String {
    Table::of(
        nodes,
        [
            (numbers("id"), |node| node.id.to_string()),
            (words("state"), |node| state(node)),
            (words("client"), |node| node.addr.clone()),
            (words("peer"), |node| node.peer_addr.clone()),
            (words("http"), |node| node.http_addr.clone()),
            (words("zone"), |node| zone(node)),
            (numbers("weight"), |node| format!("{:?}", node.weight)),
            (numbers("shards"), |node| node.shards.to_string()),
            (numbers("homes"), |node| node.homes.to_string()),
            (numbers("leaders"), |node| node.leaders.to_string()),
            (numbers("bytes"), |node| size(node, node.bytes)),
            (numbers("disk free"), |node| size(node, node.disk_free_bytes)),
        ],
    )
    .to_string()
}

fn groups_table(groups: &[GroupView]) -> String {
    Table::of(
        groups,
        [
            (words("group"), |group| format!("{}/{}", group.home, group.lane)),
            (numbers("id"), |group| group.id.to_string()),
            (numbers("leader"), |group| or_dash(group.leader)),
            (numbers("term"), |group| group.term.to_string()),
            (words("members"), |group| commas(group.members.iter().map(member))),
            (words("shards"), |group| commas(&group.shards)),
        ],
    )
    .to_string()
}

fn shards_table(shards: &[ShardView]) -> String {
    Table::of(
        shards,
        [
            (numbers("id"), |shard| shard.id.to_string()),
            (numbers("slice"), |shard| shard.slice.to_string()),
            (numbers("start"), |shard| shard.start.to_string()),
            (numbers("end"), |shard| shard.end.to_string()),
            (numbers("epoch"), |shard| shard.epoch.to_string()),
            (words("group"), |shard| match shard.lane {
                Some((home, lane)) => format!("{home}/{lane}"),
                None => shard.group.to_string(),
            }),
            (numbers("leader"), |shard| or_dash(shard.leader)),
            (numbers("revision"), |shard| shard.revision.to_string()),
            (numbers("keys"), |shard| shard.keys.to_string()),
            (numbers("bytes"), |shard| human_bytes(shard.bytes)),
            (words("replicas"), |shard| commas(shard.replicas.iter().map(member))),
        ],
    )
    .to_string()
}

fn state(node: &NodeView) -> String {
    let catching_up = if node.catching_up > 0 { ", catching up" } else { "" };
    format!("{}{catching_up}", node.state)
}

fn zone(node: &NodeView) -> String {
    or_dash((!node.zone.is_empty()).then_some(&node.zone))
}

/// Formats a size that the node reported, or `-` if the node is down or removed.
fn size(node: &NodeView, bytes: u64) -> String {
    or_dash((!matches!(node.state, "down" | "removed")).then(|| human_bytes(bytes)))
}

/// Formats a member as its node id plus anything notable: learner, draining, lag, or `silent` if it did not report.
fn member(member: &MemberView) -> String {
    let learner = if member.role == "learner" { " learner" } else { "" };
    let lag = match member.lag {
        Some(0) => String::new(),
        Some(entries) => format!(" -{entries}"),
        None => " silent".to_owned(),
    };
    let draining = if member.draining { " draining" } else { "" };
    format!("{}{learner}{draining}{lag}", member.node)
}

#[cfg(test)]
mod tests {
    use super::*;
    use annulus_health::fixture::reply;

    #[test]
    fn status_prints_a_summary_and_a_node_table() {
        let mut reply = reply();
        reply.nodes.remove(1);
        let status = Diagnosis::of(&Cluster::new(&reply).unwrap());
        let expected = "\
Some data is unavailable: 1 of 2 groups have no leader; node 2 is down.

cluster        abababababababababababababababab
table version  4
manager        node 1 leads, members 1, 2
moves          unknown, the manager did not answer
groups         2, 1 without leader; 2 lack a replica or the leader
shards         2, 1 without leader; 2 lack a replica or the leader

node  state  address  zone  shards  homes  leaders    bytes  disk free
   1  up     n1:7400  z1         2      1        1   1000 B    4.9 KiB
   2  down   n2:7400  z2         2      1        0        -          -
   3  up     n3:7400  -          2      0        0  2.9 KiB    4.9 KiB
";
        assert_eq!(status_table(&status), expected);
    }

    #[test]
    fn data_is_reported_as_available_while_a_follower_is_down() {
        let mut reply = reply();
        reply.nodes.remove(2);
        let status = Diagnosis::of(&Cluster::new(&reply).unwrap());
        let shown = status_table(&status);
        assert!(shown.starts_with("All data is available; node 3 is down.\n"), "{shown}");
        assert!(shown.contains("groups         2, all with a leader; 2 lack a replica"), "{shown}");
    }

    #[test]
    fn status_points_to_recover_if_a_majority_is_gone() {
        let mut reply = reply();
        reply.nodes.drain(..2);
        let diagnosis = Diagnosis::of(&Cluster::new(&reply).unwrap());
        let shown = status_table(&diagnosis);
        let advice = recover::advice(&[1, 2], false, "n3:7400");
        assert!(advice.contains("kvctl recover") && shown.contains(&advice), "{shown}");
        let json = serde_json::to_value(&diagnosis).unwrap();
        assert_eq!(json["verdict"], "unavailable");
        assert_eq!(json["advice"], advice);
        assert_eq!(
            json["lost_majority"],
            serde_json::json!({"groups": [10, 11], "shards": 2, "nodes": [1, 2], "has_manager": false})
        );
    }

    #[test]
    fn survivor_with_a_stopped_replica_is_not_called_lost() {
        let mut reply = reply();
        reply.nodes.drain(..2);
        for replica in &mut reply.nodes[0].replicas {
            replica.halted = "frozen".to_owned();
        }
        assert_eq!(Cluster::new(&reply).unwrap().lost_majority().unwrap().nodes, [1, 2]);
    }

    #[test]
    fn members_column_marks_lagging_and_unresponsive_replicas() {
        let mut reply = reply();
        reply.nodes.remove(1);
        let groups = Cluster::new(&reply).unwrap().groups();
        assert_eq!(
            groups_table(&groups),
            "group  id  leader  term  members            shards\n\
             1/0    10       1     5  1, 2 silent, 3 -4  0\n\
             2/0    11       -     5  2 silent, 3 -4, 1  1\n"
        );
    }

    #[test]
    fn node_and_shard_tables_have_one_row_per_item() {
        let reply = reply();
        let cluster = Cluster::new(&reply).unwrap();
        let nodes = nodes_table(&cluster.nodes());
        assert_eq!(nodes.lines().count(), 4);
        assert!(nodes.contains("n3:7402"), "{nodes}");
        assert!(nodes.contains("1.5"), "{nodes}");
        let shards = shards_table(&cluster.shards(None).unwrap());
        assert_eq!(shards.lines().count(), 3);
        assert!(shards.contains("2147483648  4294967295"), "{shards}");
    }
}
