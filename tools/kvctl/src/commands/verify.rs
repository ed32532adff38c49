//! `verify`: checks that the replicas of each group hold the same data (E5).
//!
//! Groups are checked one at a time, so that no node scans more than one group at once for this command. The leader
//! compares each voter with itself at the same log index. This module breaks the result down by shard and prints it.
//! With `--shard`, only that shard's data counts.
//!
//! A group that cannot be checked, including for lack of time, is reported as unknown, and the other groups are still
//! reported. The exit code reflects the worst verdict, and a difference is worse than unknown.
//!
//! A shard counts as compared only if the leader's digest includes it. A split or a merge may have moved it meanwhile,
//! so unchecked shards are looked up in a new routing table, and checked in their new groups. `retry` does that, and
//! also checks a group again if one of its replicas was busy or starting.

mod retry;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use annulus_client::{Client, Error};
use annulus_proto::v1;
use annulus_text::names::GroupNames;
use annulus_text::table::{Table, commas, numbers, or_dash, words};
use annulus_types::RoutingTable;
use bytes::Bytes;
use clap::Args;
use serde::Serialize;

use crate::context::Context;
use crate::errors::exit_code;
use crate::exit;
use crate::output::{Answer, Format};

pub const HELP: &str = "\
Every voter of a group computes a digest of its stored data at the same log index, and the leader compares
the digests. Groups are checked one at a time. Each check reads all rows of the group and waits for replicas
that are busy or starting, so set --timeout to suit the amount of data. A replica with unreadable rows is
replaced.

Examples:
  kvctl verify --timeout 10m
  kvctl verify --shard 17 -o json

Exit codes:
  0  all replicas are equal
  1  some replicas differ, or are corrupt
  3  some replicas could not be checked, and the rest are equal
See `kvctl --help` for the other codes.";

/// The id of the manager's group, which is not in the routing table.
const MANAGER: u64 = 0;
/// A group is skipped if less time than this remains.
const MIN_TIME_PER_GROUP: Duration = Duration::from_millis(10);
const STATUS_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Args)]
pub struct Verify {
    /// Compare only this shard's data
    #[arg(long, value_name = "N")]
    pub shard: Option<u64>,
}

/// The result for a replica or group, ordered from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
enum Verdict {
    Equal,
    Unknown,
    Different,
}

#[derive(Debug, PartialEq, Eq, Serialize)]
struct GroupView {
    group: u64,
    /// The shards compared; empty for the manager's group.
    shards: Vec<u64>,
    verdict: Verdict,
    /// The log index at which the digests were computed.
    #[serde(skip_serializing_if = "Option::is_none")]
    index: Option<u64>,
    /// The result for each voter, with the leader first.
    members: Vec<MemberView>,
    /// Why the group could not be checked.
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<String>,
}

impl GroupView {
    /// Whether this view has shards for which no replica was compared.
    fn is_unchecked(&self) -> bool {
        self.verdict == Verdict::Unknown && self.members.is_empty() && !self.shards.is_empty()
    }
}

#[derive(Debug, PartialEq, Eq, Serialize)]
struct MemberView {
    node: u32,
    replica_id: u64,
    role: &'static str,
    /// 32 hexadecimal digits, or null if there is no digest.
    digest: Option<String>,
    verdict: Verdict,
    /// The shards in which this replica differs from the leader.
    different_shards: Vec<u64>,
    /// Why there is no digest.
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<String>,
}

/// Runs `kvctl verify`. Fails only if access is denied, or before the first group is checked, for example with
/// `BadRequest` for an unknown shard.
pub async fn verify(context: &Context, args: &Verify) -> Result<Answer, Error> {
    let client = context.connect().await?;
    let table = client.routes().await?;
    let mut names = GroupNames::of(&table);
    let mut views = Vec::new();
    for (group, shards) in groups_to_check(&table, args.shard)? {
        views.extend(Box::pin(check(context, &client, group, shards, args.shard)).await?);
    }
    Box::pin(retry::check_unknown(context, &client, args.shard, &mut views, &mut names)).await?;
    Ok(answer(context.format, &views, args.shard, &names))
}

/// Compares the replicas of one group. Fails only if access is denied.
async fn check(
    context: &Context,
    client: &Client,
    group: u64,
    shards: Vec<u64>,
    shard: Option<u64>,
) -> Result<Vec<GroupView>, Error> {
    let budget = context.budget();
    if budget < MIN_TIME_PER_GROUP {
        let reason = "out of time; increase --timeout".to_owned();
        return Ok(vec![view(group, shards, shard, Err(reason))]);
    }
    let admin = client.admin().deadline(budget);
    tokio::select! {
        reply = Box::pin(admin.verify(group)) => match reply {
            Ok(reply) => Ok(views_of(group, shards, shard, reply)),
            Err(error) if exit_code(&error) == exit::DENIED => Err(error),
            Err(error) => Ok(vec![view(group, shards, shard, Err(error.to_string()))]),
        },
        reason = Box::pin(corrupt_replica(client, group)) => {
            let unknown = view(group, shards, shard, Err(reason));
            Ok(vec![GroupView { verdict: Verdict::Different, ..unknown }])
        }
    }
}

/// The group of `shard`, unless that is still `group`.
fn new_owner(table: &RoutingTable, group: u64, shard: u64) -> Option<u64> {
    let owner = table.shards.iter().find(|it| it.id.0 == shard)?.group.0;
    (owner != group).then_some(owner)
}

/// Removes the unchecked shards that now belong to other groups from `views`, and returns them with those groups.
fn take_moved(views: &mut Vec<GroupView>, table: &RoutingTable) -> Vec<(u64, Vec<u64>)> {
    let mut moved = BTreeMap::<u64, Vec<u64>>::new();
    views.retain_mut(|view| {
        if !view.is_unchecked() {
            return true;
        }
        for id in std::mem::take(&mut view.shards) {
            match new_owner(table, view.group, id) {
                Some(owner) => moved.entry(owner).or_default().push(id),
                None => view.shards.push(id),
            }
        }
        !view.shards.is_empty()
    });
    moved.values_mut().for_each(|shards| shards.sort_unstable());
    moved.into_iter().collect()
}

/// Waits until a replica of the group is distrusted, and describes it. A leader that cannot read its own rows gives no
/// result, and the comparison would be retried until the replica is replaced or the time is up.
async fn corrupt_replica(client: &Client, group: u64) -> String {
    loop {
        tokio::time::sleep(STATUS_INTERVAL).await;
        for node in client.status(false).await.map(|status| status.nodes).unwrap_or_default() {
            if let Some(it) = node.replicas.iter().find(|it| it.group == group && it.is_distrusted)
            {
                let id = node.info.as_ref().map_or(0, |info| info.id);
                return format!(
                    "the replica on node {id} is corrupt: {}",
                    it.halted.escape_debug()
                );
            }
        }
    }
}

/// The groups to check, manager first, each with its shards. With `shard`, only that shard's group.
fn groups_to_check(
    table: &RoutingTable,
    shard: Option<u64>,
) -> Result<Vec<(u64, Vec<u64>)>, Error> {
    if let Some(id) = shard {
        let known = table.shards.iter().find(|shard| shard.id.0 == id);
        let unknown = || Error::bad_request("shard", format!("the cluster has no shard {id}"));
        return Ok(vec![(known.ok_or_else(unknown)?.group.0, vec![id])]);
    }
    let of_group = |group: u64| {
        let shards = table.shards.iter().filter(|shard| shard.group.0 == group);
        (group, shards.map(|shard| shard.id.0).collect())
    };
    let groups = table.groups.iter().map(|group| group.id.0);
    Ok(std::iter::once(MANAGER).chain(groups).map(of_group).collect())
}

/// The result for the shards that the leader held, and an unknown one for the others, if there are any.
fn views_of(
    group: u64,
    shards: Vec<u64>,
    shard: Option<u64>,
    reply: v1::VerifyReply,
) -> Vec<GroupView> {
    let (missing, held): (Vec<u64>, Vec<u64>) = shards.into_iter().partition(|id| {
        reply.leader.as_ref().is_some_and(|leader| leader.files.iter().all(|file| file.id != *id))
    });
    let compared = view(group, held, shard, Ok(reply));
    if missing.is_empty() {
        return vec![compared];
    }
    let reason = format!("the leader of group {group} does not hold shards {}", commas(&missing));
    let unchecked = view(group, missing, shard, Err(reason));
    // A difference counts even without shards, because the leader may be the replica that has lost them.
    if compared.shards.is_empty() && compared.verdict != Verdict::Different {
        return vec![unchecked];
    }
    vec![compared, unchecked]
}

fn view(
    group: u64,
    shards: Vec<u64>,
    shard: Option<u64>,
    reply: Result<v1::VerifyReply, String>,
) -> GroupView {
    let unknown = |reason: String| GroupView {
        group,
        shards: shards.clone(),
        verdict: Verdict::Unknown,
        index: None,
        members: Vec::new(),
        reason: Some(reason),
    };
    let (index, leader, others) = match reply {
        Ok(v1::VerifyReply { index, leader: Some(leader), others }) => (index, leader, others),
        Ok(_) => return unknown("the reply has no leader digest".to_owned()),
        Err(reason) => return unknown(reason),
    };
    let followers = others.iter().map(|other| member(other, &leader, shard, "follower"));
    let members: Vec<MemberView> =
        std::iter::once(member(&leader, &leader, shard, "leader")).chain(followers).collect();
    let verdict = members.iter().map(|member| member.verdict).max().unwrap_or(Verdict::Unknown);
    GroupView { group, shards, verdict, index: Some(index), members, reason: None }
}

fn member(
    replica_digest: &v1::ReplicaDigest,
    leader: &v1::ReplicaDigest,
    shard: Option<u64>,
    role: &'static str,
) -> MemberView {
    let different = different_files(replica_digest, leader);
    let verdict = match (replica_digest.verdict(), shard) {
        (v1::Verdict::Unspecified | v1::Verdict::Unknown, _) => Verdict::Unknown,
        (v1::Verdict::Equal, _) => Verdict::Equal,
        // The replica differs only in other shards. This needs a digest: without one, its rows are unreadable.
        (v1::Verdict::Different, Some(id))
            if !replica_digest.digest.is_empty() && !different.contains(&id) =>
        {
            Verdict::Equal
        }
        (v1::Verdict::Different, _) => Verdict::Different,
    };
    let digest = match shard {
        Some(id) => replica_digest.files.iter().find(|file| file.id == id).map(|file| &file.digest),
        None => Some(&replica_digest.digest),
    };
    let is_selected = |id: &u64| shard.is_none_or(|shard| shard == *id);
    MemberView {
        node: replica_digest.node,
        replica_id: replica_digest.replica,
        role,
        digest: digest.and_then(hex),
        verdict,
        different_shards: different.into_iter().filter(is_selected).collect(),
        reason: (!replica_digest.reason.is_empty()).then(|| replica_digest.reason.clone()),
    }
}

/// The ids of the shards whose digests differ or that only one side has. Empty if the replica sent no digest.
fn different_files(
    replica_digest: &v1::ReplicaDigest,
    leader: &v1::ReplicaDigest,
) -> BTreeSet<u64> {
    if replica_digest.digest.is_empty() {
        return BTreeSet::new();
    }
    let files = |of: &v1::ReplicaDigest| -> BTreeMap<u64, Bytes> {
        of.files.iter().map(|file| (file.id, file.digest.clone())).collect()
    };
    let (own, its) = (files(leader), files(replica_digest));
    let ids = own.keys().chain(its.keys()).copied();
    ids.filter(|id| own.get(id) != its.get(id)).collect()
}

fn hex(digest: &Bytes) -> Option<String> {
    (digest.len() == 16).then(|| hex::encode(digest))
}

fn answer(format: Format, views: &[GroupView], shard: Option<u64>, names: &GroupNames) -> Answer {
    let worst = views.iter().map(|view| view.verdict).max().unwrap_or(Verdict::Unknown);
    let code = match worst {
        Verdict::Equal => exit::DONE,
        Verdict::Different => exit::NO,
        Verdict::Unknown => exit::UNAVAILABLE,
    };
    let listed = Answer::list(format, views, |views| table(views, shard, names));
    Answer { code, ..listed }
}

fn table(views: &[GroupView], shard: Option<u64>, names: &GroupNames) -> String {
    let mut table = Table::new([
        words("group"),
        numbers(if shard.is_some() { "shard" } else { "shards" }),
        numbers("node"),
        numbers("replica"),
        words("role"),
        numbers("entry"),
        words("digest"),
        words("verdict"),
    ]);
    for view in views {
        let shards = shard.unwrap_or(view.shards.len() as u64).to_string();
        for member in &view.members {
            table.row([
                names.name(view.group),
                shards.clone(),
                member.node.to_string(),
                member.replica_id.to_string(),
                member.role.to_owned(),
                or_dash(view.index),
                or_dash(member.digest.as_ref()),
                verdict_text(member),
            ]);
        }
        if let Some(reason) = &view.reason {
            let none = || "-".to_owned();
            let verdict = if view.verdict == Verdict::Different { "different" } else { "unknown" };
            table.row([
                names.name(view.group),
                shards,
                none(),
                none(),
                none(),
                none(),
                none(),
                format!("{verdict}: {}", names.shorten(reason)),
            ]);
        }
    }
    let count = |verdict| views.iter().filter(|view| view.verdict == verdict).count();
    let (equal, different) = (count(Verdict::Equal), count(Verdict::Different));
    let unknown = count(Verdict::Unknown);
    format!("{table}\ngroups: {equal} equal, {different} different, {unknown} unknown\n")
}

fn verdict_text(member: &MemberView) -> String {
    let reason = member.reason.as_deref().unwrap_or_default();
    match member.verdict {
        Verdict::Equal => "equal".to_owned(),
        Verdict::Unknown => format!("unknown: {reason}"),
        Verdict::Different if reason.is_empty() => {
            format!("different: shards {}", commas(&member.different_shards))
        }
        Verdict::Different => format!("different: {reason}"),
    }
}

#[cfg(test)]
mod tests;
