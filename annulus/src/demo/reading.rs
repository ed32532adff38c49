//! The steps that read the files back and compare them byte for byte.
//!
//! After the import, the files are read in every mode. After the join and the restart, they are read linearizably and
//! from one node's replicas. A stale result is an error in every mode except `any`, where it is reported and retried.

use std::time::Duration;

use annulus_client::{NodeId, RoutingTable};
use annulus_types::{MemberRole, token_of};

use super::copy::{ReadBack, ReadMode, read_back};
use super::files::SourceFile;
use super::text::{grouped_count, millis, seconds};
use super::tour::{Tour, TourState};

/// The staleness bound that bounded reads request.
const BOUND: Duration = Duration::from_millis(500);

impl Tour<'_> {
    pub(super) async fn read_in_every_mode(&mut self, state: &mut TourState) {
        self.report.step("3. Scan the files in every consistency mode");
        let (client, files) = (&state.client, &state.files);
        self.report.command("ls --delimiter / --keys-only");
        self.report.command("scan --keys-only --limit 5 --consistency bounded:500ms --receipt");
        let newest = read_back(self.env, client, files, ReadMode::Linearizable).await;
        self.print_result(ReadMode::Linearizable, &newest);
        let guarantee = "linearizable: every file matches byte for byte";
        self.report.check(guarantee, &newest.problems);
        let mut took = vec![format!("linearizable in {}", seconds(newest.us))];

        let how = ReadMode::Session(&state.session);
        let session = read_back(self.env, client, files, how).await;
        self.print_result(how, &session);
        let guarantee = "session: every replica that serves the session has all that it has seen";
        self.report.check(guarantee, &session.problems);
        took.push(format!("session {}", seconds(session.us)));

        self.wait_past_bound(state.imported_us).await;
        let how = ReadMode::Bounded(BOUND);
        let bounded = read_back(self.env, client, files, how).await;
        self.print_result(how, &bounded);
        if let Some(age_us) = bounded.age_us_max {
            self.report.note(&format!("highest reported staleness bound: {}", millis(age_us)));
        }
        let guarantee = "bounded: every write older than the bound is visible";
        self.report.check(guarantee, &bounded.problems);
        took.push(format!("bounded {}", seconds(bounded.us)));

        let any = read_back(self.env, client, files, ReadMode::Any).await;
        self.print_result(ReadMode::Any, &any);
        let guarantee = "any: every file matches byte for byte, whichever replica serves it";
        self.report.check(guarantee, &any.problems);
        took.push(format!("any {}", seconds(any.us)));

        for id in self.cluster.layout().ids() {
            let own = read_back(self.env, client, files, ReadMode::AnyFrom(NodeId(id))).await;
            let guarantee = format!("any, from node {id} only: every file matches byte for byte");
            self.report.check(&guarantee, &own.problems);
        }
        self.report.add_summary("read back", took.join(", "));
        state.reading_us = newest.us.max(any.us);
    }

    /// Waits until all imported files are older than the staleness bound.
    async fn wait_past_bound(&self, imported_us: u64) {
        let passed_us = self.env.clock.monotonic_us().saturating_sub(imported_us);
        tokio::time::sleep(BOUND.saturating_sub(Duration::from_micros(passed_us))).await;
    }

    pub(super) async fn read_after_the_join(&mut self, state: &TourState) -> anyhow::Result<()> {
        self.report.step("5. Read the files again, including the new node's replicas");
        let newest = NodeId(self.cluster.layout().nodes);
        self.read_newest_and_from(state, newest).await?;
        Ok(())
    }

    /// Reads all files linearizably, then reads the files that `node` hosts from that node. Returns whether all
    /// matched.
    pub(super) async fn read_newest_and_from(
        &mut self,
        state: &TourState,
        node: NodeId,
    ) -> anyhow::Result<bool> {
        let (client, files) = (&state.client, &state.files);
        let newest = read_back(self.env, client, files, ReadMode::Linearizable).await;
        self.print_result(ReadMode::Linearizable, &newest);
        self.report.check("every file still matches byte for byte", &newest.problems);
        let table = client.routes().await?;
        let own_files = held_by(&table, node, files);
        let guarantee =
            format!("the files on node {node} match byte for byte when read from that node only");
        if own_files.is_empty() {
            self.report.skip(&guarantee, &format!("node {node} has no replica with a file"));
            return Ok(false);
        }
        let own = read_back(self.env, client, &own_files, ReadMode::AnyFrom(node)).await;
        self.print_result(ReadMode::AnyFrom(node), &own);
        self.report.check(&guarantee, &own.problems);
        Ok(newest.problems.is_empty() && own.problems.is_empty())
    }

    fn print_result(&self, how: ReadMode<'_>, back: &ReadBack) {
        let late = if back.is_late { ", after a retry, which `any` allows" } else { "" };
        let nodes: Vec<String> = back.nodes.iter().map(NodeId::to_string).collect();
        self.report.note(&format!(
            "{}: {} matched in {}{late}; served by node {}",
            how.mode(),
            grouped_count(back.equal, "file"),
            seconds(back.us),
            nodes.join(", ")
        ));
    }
}

/// The files in groups of which `node` is a voter.
fn held_by(table: &RoutingTable, node: NodeId, files: &[SourceFile]) -> Vec<SourceFile> {
    let votes = |file: &&SourceFile| {
        let shard = table.shard_of(token_of(file.key.as_bytes()));
        let group = shard.and_then(|shard| table.group(shard.group));
        let mut members = group.into_iter().flat_map(|group| &group.members);
        members.any(|member| member.node == node && member.role == MemberRole::Voter)
    };
    files.iter().filter(votes).cloned().collect()
}

#[cfg(test)]
mod tests {
    use annulus_types::{Epoch, GroupId, GroupRoute, MemberRoute, ReplicaId, ShardId, ShardRoute};
    use bytes::Bytes;

    use super::*;

    #[test]
    fn node_holds_the_files_of_groups_where_it_is_a_voter() {
        let member = |node, role| MemberRoute { node: NodeId(node), replica: ReplicaId(1), role };
        let group = |id: u64, members| GroupRoute {
            id: GroupId(id),
            home: NodeId(1),
            lane: 0,
            members,
            leader: None,
            term: 1,
            membership_index: 1,
        };
        let shard = |slice: u32| ShardRoute {
            id: ShardId(u64::from(slice)),
            slice,
            parent: None,
            epoch: Epoch(1),
            group: GroupId(u64::from(slice)),
        };
        let learns = vec![member(1, MemberRole::Voter), member(2, MemberRole::Learner)];
        let votes = vec![member(1, MemberRole::Voter), member(2, MemberRole::Voter)];
        let table = RoutingTable {
            shards: vec![shard(0), shard(1)],
            groups: vec![group(0, learns), group(1, votes)],
            ..RoutingTable::default()
        };
        let files: Vec<SourceFile> = (0..64)
            .map(|n| SourceFile { key: format!("file-{n}"), data: Bytes::from(n.to_string()) })
            .collect();
        assert_eq!(held_by(&table, NodeId(1), &files), files);
        let second: Vec<SourceFile> = files
            .iter()
            .filter(|file| token_of(file.key.as_bytes()).slice(2) == 1)
            .cloned()
            .collect();
        assert!(!second.is_empty() && second.len() < files.len());
        assert_eq!(held_by(&table, NodeId(2), &files), second);
        assert!(held_by(&table, NodeId(3), &files).is_empty());
    }
}
