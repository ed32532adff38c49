//! Verifies that the replicas of every group are identical, as `kvctl verify` does (E5).
//!
//! A replica that differs fails the check at once. An unreachable replica is retried a few times first, because its
//! node may have just restarted.

use std::time::Duration;

use annulus_client::{Client, RoutingTable};
use annulus_proto::v1;
use annulus_runtime::Env;

/// How many times the comparison of one group is attempted.
const MAX_ATTEMPTS: u32 = 5;
/// The timeout of each attempt.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The id of the manager group, which is not in the routing table.
const MANAGER: u64 = 0;

/// The result of comparing all groups.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Comparison {
    /// Groups compared, including the manager group.
    pub(super) groups: u64,
    /// Replicas that match their leader, including the leaders.
    pub(super) equal: u64,
    pub(super) us: u64,
    /// Replicas that differ or could not be compared.
    pub(super) problems: Vec<String>,
}

/// Compares the replicas of all groups, one group after another.
pub(super) async fn compare_all(env: &Env, client: &Client, table: &RoutingTable) -> Comparison {
    let began_us = env.clock.monotonic_us();
    let mut comparison = Comparison::default();
    let groups = table.groups.iter().map(|group| group.id.0);
    for group in std::iter::once(MANAGER).chain(groups) {
        comparison.groups += 1;
        let (equal, problems) = compare(client, group).await;
        comparison.equal += equal;
        comparison.problems.extend(problems);
    }
    comparison.us = env.clock.monotonic_us().saturating_sub(began_us);
    comparison
}

async fn compare(client: &Client, group: u64) -> (u64, Vec<String>) {
    let mut tries = 0;
    loop {
        tries += 1;
        let verdicts = match client.admin().deadline(REQUEST_TIMEOUT).verify(group).await {
            Ok(reply) => classify(group, &reply),
            Err(error) => Verdicts {
                unverified: vec![format!("group {group}: {error}")],
                ..Verdicts::default()
            },
        };
        let Verdicts { equal, mut problems, unverified } = verdicts;
        if unverified.is_empty() || !problems.is_empty() || tries == MAX_ATTEMPTS {
            problems.extend(unverified);
            return (equal, problems);
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// The results of comparing one group's replicas with its leader.
#[derive(Debug, Default, PartialEq, Eq)]
struct Verdicts {
    equal: u64,
    /// Replicas that differ.
    problems: Vec<String>,
    /// Replicas that could not be compared.
    unverified: Vec<String>,
}

fn classify(group: u64, reply: &v1::VerifyReply) -> Verdicts {
    let mut verdicts = Verdicts::default();
    for digest in reply.leader.iter().chain(&reply.others) {
        let line = |what: &str| {
            let (replica, node) = (digest.replica, digest.node);
            let why = if digest.reason.is_empty() { "" } else { ": " };
            format!("group {group}: replica {replica} on node {node} {what}{why}{}", digest.reason)
        };
        match digest.verdict() {
            v1::Verdict::Equal => verdicts.equal += 1,
            v1::Verdict::Different => verdicts.problems.push(line("differs from its leader")),
            v1::Verdict::Unknown | v1::Verdict::Unspecified => {
                verdicts.unverified.push(line("cannot be compared"));
            }
        }
    }
    verdicts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn differing_and_unverifiable_replicas_are_reported_separately() {
        let digest = |node, verdict: v1::Verdict| v1::ReplicaDigest {
            node,
            verdict: verdict.into(),
            ..Default::default()
        };
        let reply = v1::VerifyReply {
            leader: Some(digest(1, v1::Verdict::Equal)),
            others: vec![digest(2, v1::Verdict::Different), digest(3, v1::Verdict::Unknown)],
            ..Default::default()
        };
        let verdicts = classify(10, &reply);
        assert_eq!((verdicts.equal, verdicts.problems.len(), verdicts.unverified.len()), (1, 1, 1));
        assert!(verdicts.problems[0].contains("on node 2 differs"), "{verdicts:?}");
        assert!(verdicts.unverified[0].contains("on node 3 cannot"), "{verdicts:?}");
    }
}
