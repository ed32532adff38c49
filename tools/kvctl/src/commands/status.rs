//! `status`, `nodes`, `groups` and `shards`: views of the same status reply. [`Cluster`] explains the numbers.

use std::time::Duration;

use annulus_client::Error;
use annulus_health::{
    BackupLog, Cluster, Evidence, Finding, GroupView, LostMajority, MemberView, NodeView, Report,
    ShardView, StatusView, Verdict, diagnose,
};
use annulus_proto::v1::{DiagnosticsReply, StatusReply};
use annulus_text::table::{Table, commas, numbers, or_dash, pairs, words};
use annulus_text::units::human_bytes;
use clap::Args;
use serde::Serialize;

use crate::commands::observe::{Depth, MirrorView, Observer, mirrors};
use crate::commands::recover;
use crate::context::Context;
use crate::output::Answer;

pub const STATUS_HELP: &str = "\
Examples:
  kvctl status
  kvctl status -o json --endpoints 10.0.0.1:7400,10.0.0.2:7400";
pub const NODES_HELP: &str = "Example:\n  kvctl nodes";
pub const GROUPS_HELP: &str = "Example:\n  kvctl groups -o jsonl";
pub const SHARDS_HELP: &str = "\
Examples:
  kvctl shards
  kvctl shards --node 2";

#[derive(Debug, Args)]
pub struct Shards {
    /// List only shards with a replica on this node
    #[arg(long, value_name = "N")]
    pub node: Option<u32>,
}

/// The output of `status`: the cluster's state, and the way out if a majority is gone.
#[derive(Debug, Serialize)]
struct Diagnosis {
    verdict: Verdict,
    #[serde(skip)]
    headline: String,
    #[serde(flatten)]
    status: StatusView,
    findings: Vec<Finding>,
    skipped: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    lost_majority: Option<LostMajority>,
    #[serde(skip_serializing_if = "Option::is_none")]
    advice: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    mirrors: Vec<MirrorView>,
    last_backup: LastBackup,
    backup_log: BackupLog,
}

/// The latest backup that a node has recorded.
#[derive(Debug, Default, Serialize)]
struct LastBackup {
    /// False if a node did not answer. It may have recorded a later backup.
    is_known: bool,
    age_ms: Option<u64>,
}

impl LastBackup {
    fn of(reply: &DiagnosticsReply) -> Self {
        // Both times come from the node's own clock.
        let ages = reply
            .nodes
            .iter()
            .filter_map(|it| Some(it.wall_ms.saturating_sub(it.last_backup_at_ms?)));
        let is_known =
            !reply.nodes.is_empty() && reply.silent.is_empty() && reply.outdated.is_empty();
        Self { is_known, age_ms: ages.min() }
    }

    fn text(&self) -> String {
        let age = |ms: u64| humantime::format_duration(Duration::from_secs(ms.div_ceil(1_000)));
        match (self.is_known, self.age_ms.map(age)) {
            (true, Some(age)) => format!("{age} ago"),
            (true, None) => "none".to_owned(),
            (false, Some(age)) => format!("unknown, a node did not answer; at most {age} ago"),
            (false, None) => "unknown, a node did not answer".to_owned(),
        }
    }
}

impl Diagnosis {
    fn of(evidence: &Evidence) -> Result<Self, Error> {
        let Report { verdict, headline, findings, skipped, backup_log, .. } = diagnose(evidence)?;
        let cluster = evidence.cluster()?;
        let (status, lost_majority) = (cluster.status(), cluster.lost_majority());
        let advice = lost_majority.as_ref().filter(|lost| !lost.nodes.is_empty()).map(|lost| {
            let is_live = |node: &&NodeView| {
                matches!(node.state, "up" | "draining") && !lost.nodes.contains(&node.id)
            };
            let endpoint = status.nodes.iter().find(is_live).map_or("HOST:PORT", |node| &node.addr);
            let recovery = recover::advice(&lost.nodes, lost.has_manager, endpoint);
            match annulus_health::restart_advice(&cluster) {
                Some(restart) => format!("{restart}\n{recovery}"),
                None => recovery,
            }
        });
        let last_backup = evidence.samples.last().map(|it| LastBackup::of(&it.diagnostics));
        Ok(Self {
            verdict,
            headline,
            status,
            findings,
            skipped,
            lost_majority,
            advice,
            mirrors: Vec::new(),
            last_backup: last_backup.unwrap_or_default(),
            backup_log,
        })
    }
}

async fn fetch_status(context: &Context) -> Result<StatusReply, Error> {
    context.connect().await?.status(false).await
}

pub async fn status(context: &Context) -> Result<Answer, Error> {
    let client = context.connect().await?;
    let observer =
        Observer::new(&client, Depth::Quick, context.budget()).across_partitions(context);
    let evidence = observer.until_conclusive().await?;
    let mut diagnosis = Diagnosis::of(&evidence)?;
    diagnosis.mirrors = mirrors(
        context,
        observer.client(),
        context.budget(),
        diagnosis.verdict,
        &mut diagnosis.skipped,
    )
    .await;
    Ok(Answer::one(context.format, &diagnosis, status_table))
}

pub async fn nodes(context: &Context) -> Result<Answer, Error> {
    let client = context.connect().await?;
    let observer =
        Observer::new(&client, Depth::Replicas, context.budget()).across_partitions(context);
    let nodes = observer.until_conclusive().await?.cluster()?.nodes();
    Ok(Answer::list(context.format, &nodes, nodes_table))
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
    // The figures come from the last sample alone, which a busy leader may have missed.
    let has_finding = |check| diagnosis.findings.iter().any(|finding| finding.check == check);
    let leader = if has_finding("no-leader") { "leader" } else { "a confirmed leader" };
    let manager = match status.manager.leader {
        Some(node) => format!("node {node} leads"),
        None if has_finding("no-manager") => "no leader".to_owned(),
        None => "no confirmed leader".to_owned(),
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
    let mut head = vec![
        ("cluster", status.cluster_id.clone()),
        ("table version", status.table_version.to_string()),
        ("manager", format!("{manager}, members {}", commas(&status.manager.members))),
        ("moves", moves.to_owned()),
        (
            "groups",
            tally(groups.total, groups.no_leader, groups.healthy, groups.catching_up, leader),
        ),
        (
            "shards",
            tally(shards.total, shards.no_leader, shards.healthy, shards.catching_up, leader)
                + &moving,
        ),
        ("last backup", diagnosis.last_backup.text()),
        ("backup log", diagnosis.backup_log.text()),
    ];
    head.extend(diagnosis.mirrors.iter().map(|it| ("mirror", it.text.clone())));
    let head = pairs(&head);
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
    let line = |it: &Finding| format!("  {}: {}: {}\n", it.severity.name(), it.check, it.problem);
    let mut findings: String = diagnosis.findings.iter().map(line).collect();
    if diagnosis.findings.iter().any(Finding::is_problem) {
        findings.push_str("  `kvctl doctor` says what to do.\n");
    }
    findings.extend(diagnosis.skipped.iter().map(|it| ["  not checked: ", it, "\n"].concat()));
    format!("{}\n{findings}\n{}{head}\n{nodes}", diagnosis.headline, advice.unwrap_or_default())
}

/// Summarizes groups or shards: availability first, then replication.
fn tally(
    total: usize,
    no_leader: usize,
    healthy: usize,
    catching_up: usize,
    leader: &str,
) -> String {
    let served = match no_leader {
        0 => format!("{total}, all with a leader"),
        some => format!("{total}, {some} without {leader}"),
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
    format!("{}{catching_up}", node.label())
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

    fn diagnosis(mut status: StatusReply) -> Diagnosis {
        let replicas = status.nodes.iter_mut().flat_map(|node| &mut node.replicas);
        replicas.for_each(|replica| replica.applied_index = 54);
        let samples = vec![annulus_health::Sample { status, ..Default::default() }];
        Diagnosis::of(&Evidence { samples, ..Evidence::default() }).unwrap()
    }

    #[test]
    fn status_prints_a_summary_and_a_node_table() {
        let mut reply = reply();
        reply.nodes.remove(1);
        let mut status = diagnosis(reply);
        status.skipped.truncate(1);
        let expected = "\
Some data is unavailable: 1 of 2 groups have no leader; node 2 is down.
  critical: no-leader: Writes to 1 of 2 shards fail, because their groups have no leader.
  critical: node-down: Node 2 (n2:7400) is down: it does not respond.
  warning: missing-zone: No zone is set for node 3, although other nodes have one.
  `kvctl doctor` says what to do.
  not checked: number of copies (the manager's nodes did not respond, or run an older release)

cluster        abababababababababababababababab
table version  4
manager        node 1 leads, members 1, 2
moves          unknown, the manager did not answer
groups         2, 1 without leader; 2 lack a replica or the leader
shards         2, 1 without leader; 2 lack a replica or the leader
last backup    unknown, a node did not answer
backup log     unknown, a node did not answer or runs an older release

node  state  address  zone  shards  homes  leaders    bytes  disk free
   1  up     n1:7400  z1         2      1        1   1000 B    4.9 KiB
   2  down   n2:7400  z2         2      1        0        -          -
   3  up     n3:7400  -          2      0        0  2.9 KiB    4.9 KiB
";
        assert_eq!(status_table(&status), expected);
    }

    #[test]
    fn last_backup_is_the_latest_of_all_nodes() {
        let text = |times: [Option<u64>; 2], silent: &[u32]| {
            let node = |last_backup_at_ms| annulus_proto::v1::NodeDiagnostics {
                wall_ms: 100_000,
                last_backup_at_ms,
                ..Default::default()
            };
            let (nodes, silent) = (times.map(node).into(), silent.into());
            LastBackup::of(&DiagnosticsReply { nodes, silent, ..Default::default() }).text()
        };
        assert_eq!(text([Some(1_000), Some(10_000)], &[]), "1m 30s ago");
        assert_eq!(text([None, None], &[]), "none");
        assert_eq!(text([None, None], &[3]), "unknown, a node did not answer");
        assert_eq!(
            text([None, Some(40_000)], &[3]),
            "unknown, a node did not answer; at most 1m ago"
        );
    }

    #[test]
    fn data_is_reported_as_available_while_a_follower_is_down() {
        let mut reply = reply();
        reply.nodes.remove(2);
        let status = diagnosis(reply);
        let shown = status_table(&status);
        assert!(shown.starts_with("All data is available; node 3 is down.\n"), "{shown}");
        assert!(shown.contains("groups         2, all with a leader; 2 lack a replica"), "{shown}");
    }

    #[test]
    fn status_advises_a_restart_first_if_a_needed_replica_has_panicked() {
        let mut reply = reply();
        reply.nodes.drain(..2);
        for replica in &mut reply.nodes[0].replicas {
            replica.halted = annulus_types::halt::PANICKED.to_owned();
        }
        let advice = diagnosis(reply).advice.unwrap();
        assert!(advice.starts_with("Restart node 3"), "{advice}");
    }

    #[test]
    fn status_points_to_recover_if_a_majority_is_gone() {
        let mut reply = reply();
        reply.nodes.drain(..2);
        let diagnosis = diagnosis(reply);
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
