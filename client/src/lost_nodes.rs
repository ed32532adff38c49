//! Checks that nodes have stopped serving before they are declared lost (H8 e). Not part of the stable API.
//!
//! The manager cannot tell a dead node from one behind a partition, but clients often reach both sides. The tools and
//! the nodes therefore each ask for the lost nodes' status at their client addresses, which every release answers.
//!
//! A reply counts for the cluster and node that it names, because an address may have a new owner. A wiped node has no
//! replicas and a corrupt replica is out of service, so neither serves. A replica that has panicked counts as serving,
//! because its node restarts to reopen it.
//!
//! Failure: an address that is silent, or that rejects the credentials, only causes a warning. Otherwise a hung
//! machine or another cluster could prevent a recovery for ever.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use annulus_proto::v1;
use annulus_types::{Error, ErrorKind, GroupId, halt};
use futures_util::future::join_all;

use crate::client::Builder;

/// The time that a node gets to answer. A closed port fails at once.
pub const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The action that gives nodes up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Action {
    Recovery,
    Adoption,
    /// A node joins with a known id and an empty data directory.
    Replacement,
}

/// The nodes of one cluster that were found running.
#[derive(Debug, Default)]
pub struct RunningNodes {
    reports: Vec<v1::NodeStatus>,
    /// The reason for each address at which TLS or the credentials failed, or whose node is silent or starting.
    unidentified: BTreeMap<String, String>,
}

impl RunningNodes {
    /// Asks all `addresses` concurrently, with the credentials of `builder`, for at most `limit`.
    pub async fn probe(
        builder: &Builder,
        cluster_id: &[u8],
        addresses: BTreeSet<String>,
        limit: Duration,
    ) -> Self {
        let mut calls = Vec::new();
        for address in &addresses {
            let builder = builder.clone().endpoints([address]).deadline(limit);
            calls.push(Box::pin(own_status(builder)));
        }
        let mut running = Self::default();
        for (address, result) in addresses.into_iter().zip(join_all(calls).await) {
            match result {
                Ok(Some(reply)) => running.add_reply(cluster_id, reply),
                Ok(None) => {}
                Err(reason) => _ = running.unidentified.insert(address, reason),
            }
        }
        running
    }

    fn add_reply(&mut self, cluster_id: &[u8], reply: v1::StatusReply) {
        if reply.table.is_some_and(|table| table.cluster_id == cluster_id) {
            self.reports.extend(reply.nodes);
        }
    }

    /// Adds the reports that a member collected from its peers. They name no cluster, so a known group must vouch.
    pub fn add_collected(&mut self, status: &v1::StatusReply) {
        let groups = status.table.iter().flat_map(|table| &table.groups);
        let known: BTreeSet<u64> = groups.map(|group| group.id).collect();
        for report in &status.nodes {
            if report.replicas.iter().any(|replica| known.contains(&replica.group)) {
                self.reports.push(report.clone());
            }
        }
    }

    /// The reason to refuse the action, if any of the `lost` nodes is serving.
    #[must_use]
    pub fn objection(&self, action: Action, lost: &[u32]) -> Option<String> {
        // Only an adoption competes with the replicas of the manager.
        let serves = |replica: &v1::ReplicaStatus| {
            (replica.halted.is_empty() || replica.halted == halt::PANICKED)
                && (replica.group != GroupId::MANAGER.0 || action == Action::Adoption)
        };
        let mut serving = BTreeMap::new();
        for report in &self.reports {
            if let Some(info) = &report.info
                && lost.contains(&info.id)
                && report.replicas.iter().any(serves)
            {
                let name = format!("node {} ({})", info.id, info.addr.escape_debug());
                serving.insert(info.id, name);
            }
        }
        let names: Vec<String> = serving.into_values().collect();
        let (verb, pronoun) = match names.len() {
            0 => return None,
            1 => ("is", "it"),
            _ => ("are", "them"),
        };
        let goal = match action {
            Action::Recovery => "recover without",
            Action::Adoption => "create a manager without",
            Action::Replacement => "replace",
        };
        Some(format!(
            "{} {verb} still serving: repair any broken links, which loses nothing, or stop {pronoun} before you \
                {goal} {pronoun}",
            names.join(" and ")
        ))
    }

    /// Fails with `BadRequest` if there is an [objection](Self::objection).
    pub fn check(&self, action: Action, lost: &[u32]) -> Result<(), Error> {
        let field = if action == Action::Recovery { "lost" } else { "nodes" };
        match self.objection(action, lost) {
            Some(message) => Err(Error::bad_request(field, message)),
            None => Ok(()),
        }
    }

    /// One line for each address that may have a process which did not identify itself.
    #[must_use]
    pub fn warnings(&self) -> String {
        let mut text = String::new();
        for (address, reason) in &self.unidentified {
            text += &format!(
                "warning: cannot tell whether a lost node is running at {} ({reason}); make sure that it is \
                    stopped\n",
                address.escape_debug()
            );
        }
        text
    }
}

/// The client addresses of those `nodes` whose ids are in `lost`.
pub fn addresses_of<'a>(
    nodes: impl IntoIterator<Item = &'a v1::NodeInfo>,
    lost: &[u32],
) -> BTreeSet<String> {
    nodes.into_iter().filter(|node| lost.contains(&node.id)).map(|node| node.addr.clone()).collect()
}

/// The nodes in `lost` that a recovery would remove. The others may have rejoined, and serve new replicas.
#[must_use]
pub fn down_nodes(overview: &v1::OverviewReply, lost: &[u32]) -> Vec<u32> {
    let down = overview.nodes.iter().filter(|node| node.state() == v1::NodeState::Down);
    down.map(|node| node.node).filter(|id| lost.contains(id)).collect()
}

/// Returns `None` if no member of any cluster answers, and an error if the process does not identify itself.
async fn own_status(builder: Builder) -> Result<Option<v1::StatusReply>, String> {
    let client = builder.connect_lazily().map_err(|error| error.to_string())?;
    let clock = &client.env().clock;
    let started = clock.boot();
    let error = match Box::pin(client.status_if_running()).await {
        Ok(reply) => return Ok(Some(reply)),
        Err(error) => error,
    };
    let is_denied = matches!(error.kind, ErrorKind::Unauthenticated | ErrorKind::Forbidden);
    if is_denied || error.retry_after_ms > 0 {
        return Err(error.to_string());
    }
    if let Some(problem) = client.tls_problem() {
        return Err(problem);
    }
    // A closed port fails at once, whereas a paused node is silent and may resume.
    if clock.boot().since(started) >= client.default_deadline() / 2 {
        return Err("no reply, so it may only be paused or cut off".to_owned());
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: &[u8] = &[1; 16];

    /// The status of a node with these groups, each with the reason why it is halted. Its table lists group 7.
    fn status(id: u32, groups: &[(u64, &str)]) -> v1::StatusReply {
        let replica = |&(group, halted): &(u64, &str)| v1::ReplicaStatus {
            group,
            halted: halted.to_owned(),
            ..Default::default()
        };
        let node = v1::NodeStatus {
            info: Some(v1::NodeInfo { id, ..Default::default() }),
            replicas: groups.iter().map(replica).collect(),
            ..Default::default()
        };
        let table = v1::RoutingTable {
            cluster_id: CLUSTER.into(),
            groups: vec![v1::GroupRoute { id: 7, ..Default::default() }],
            ..Default::default()
        };
        v1::StatusReply { table: Some(table), nodes: vec![node], ..Default::default() }
    }

    #[test]
    fn only_a_replica_in_service_on_the_lost_node_itself_blocks_the_action() {
        for (case, cluster, reply, blocks_recovery, blocks_adoption) in [
            ("serving", CLUSTER, status(2, &[(7, "")]), true, true),
            ("split since", CLUSTER, status(2, &[(8, "")]), true, true),
            ("partly corrupt", CLUSTER, status(2, &[(7, "corrupt"), (8, "")]), true, true),
            ("only the manager", CLUSTER, status(2, &[(0, ""), (7, "corrupt")]), false, true),
            ("corrupt", CLUSTER, status(2, &[(0, "corrupt"), (7, "corrupt")]), false, false),
            ("panicked", CLUSTER, status(2, &[(7, halt::PANICKED)]), true, true),
            ("wiped", CLUSTER, status(2, &[]), false, false),
            ("another node", CLUSTER, status(4, &[(7, "")]), false, false),
            ("another cluster", &[2; 16][..], status(2, &[(7, "")]), false, false),
        ] {
            let mut running = RunningNodes::default();
            running.add_reply(cluster, reply);
            assert_eq!(running.check(Action::Recovery, &[2]).is_err(), blocks_recovery, "{case}");
            assert_eq!(running.check(Action::Adoption, &[2]).is_err(), blocks_adoption, "{case}");
        }
    }

    #[test]
    fn collected_report_counts_only_with_a_group_of_this_cluster() {
        let mut running = RunningNodes::default();
        running.add_collected(&status(2, &[(0, ""), (8, "")]));
        running.check(Action::Recovery, &[2]).unwrap();
        running.add_collected(&status(2, &[(7, "")]));
        running.check(Action::Recovery, &[2]).unwrap_err();
    }
}
