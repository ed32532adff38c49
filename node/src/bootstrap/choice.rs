//! Decides from the replies of the join list which cluster a new node joins. Does no I/O.
//!
//! The rule is that of every program ([`annulus_client::agreement`]): all addresses that name a cluster must name the
//! same one. Joining is permanent, so a node also distrusts a single answer from a node that advertises another address
//! than the one that led to it. An outdated DNS record looks like that, but so does an alias, so the distrust ends.

use std::time::Duration;

use annulus_client::agreement::{DOUBT_PERIOD, disagreement};
use annulus_proto::convert::cluster_of;
use annulus_proto::v1;
use annulus_runtime::names::unpinned;
use annulus_types::ClusterId;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Choice {
    Join(ClusterId),
    NoCluster,
    Wait(String),
}

#[derive(Debug, Default)]
pub(crate) struct ClusterChooser {
    /// The cluster of the doubtful answer in the last round, and since when it has lasted.
    doubted: Option<(ClusterId, u64)>,
}

impl ClusterChooser {
    /// `replies` are those of the other nodes, each with its listed address. `silent` addresses gave none.
    pub(super) fn choose(
        &mut self,
        replies: &[(&str, v1::DescribeReply)],
        silent: usize,
        now_us: u64,
    ) -> Choice {
        let doubted = self.doubted.take();
        let (mut answers, mut members) = (Vec::new(), Vec::new());
        for (addr, reply) in replies {
            if let Ok(cluster) = cluster_of(&reply.cluster_id)
                && !cluster.is_unset()
                && let Some(info) = &reply.info
            {
                answers.push((*addr, cluster));
                members.push((*addr, info));
            }
        }
        if let Some(reason) = disagreement(&answers) {
            return Choice::Wait(reason);
        }
        let Some(&(addr, cluster)) = answers.first() else { return Choice::NoCluster };
        let (_, first) = members[0];
        let is_whole_list = silent == 0 && members.len() == replies.len();
        let is_confirmed = members
            .iter()
            .any(|(addr, info)| info.id != first.id || info.peer_addr == unpinned(addr));
        if is_whole_list || is_confirmed {
            return Choice::Join(cluster);
        }
        let since_us = match doubted {
            Some((earlier, since_us)) if earlier == cluster => since_us,
            _ => now_us,
        };
        self.doubted = Some((cluster, since_us));
        if Duration::from_micros(now_us - since_us) >= DOUBT_PERIOD {
            return Choice::Join(cluster);
        }
        Choice::Wait(format!(
            "only {addr} names a cluster, {cluster}, and its node advertises {}; joining after {} s unless another \
             address contradicts it",
            first.peer_addr,
            DOUBT_PERIOD.as_secs()
        ))
    }
}

#[cfg(test)]
mod tests {
    use annulus_proto::convert::cluster_bytes;

    use super::*;

    const OWN: ClusterId = ClusterId([1; 16]);
    const OTHER: ClusterId = ClusterId([2; 16]);
    const NONE: ClusterId = ClusterId([0; 16]);
    const SECOND_US: u64 = 1_000_000;

    fn reply(cluster: ClusterId, id: u32, advertised: &str) -> v1::DescribeReply {
        let info = v1::NodeInfo { id, peer_addr: advertised.to_owned(), ..Default::default() };
        v1::DescribeReply {
            cluster_id: cluster_bytes(cluster),
            info: Some(info),
            ..Default::default()
        }
    }

    fn choose(replies: &[(&str, v1::DescribeReply)], silent: usize) -> Choice {
        ClusterChooser::default().choose(replies, silent, 0)
    }

    #[test]
    fn disagreement_never_ends_in_a_join() {
        let replies = [
            ("a:1", reply(OTHER, 1, "a:1")),
            ("b:1", reply(OWN, 2, "b:1")),
            ("c:1", reply(OWN, 3, "c:1")),
        ];
        let mut chooser = ClusterChooser::default();
        for now_us in [0, 3_600 * SECOND_US] {
            let Choice::Wait(reason) = chooser.choose(&replies, 0, now_us) else {
                panic!("joined")
            };
            assert!(
                reason.contains(&format!("a:1 is in cluster {OTHER}, b:1 is in cluster {OWN}")),
                "{reason}"
            );
        }
    }

    #[test]
    fn addresses_that_are_down_or_new_do_not_delay_a_confirmed_answer() {
        let new = ("c:1", reply(NONE, 3, "c:1"));
        assert_eq!(choose(std::slice::from_ref(&new), 1), Choice::NoCluster);
        assert_eq!(choose(&[("a:1", reply(OWN, 1, "a:1")), new], 1), Choice::Join(OWN));
        let aliases = [("a:1", reply(OWN, 1, "x:1")), ("b:1", reply(OWN, 2, "y:1"))];
        assert_eq!(choose(&aliases, 1), Choice::Join(OWN));
        assert_eq!(choose(&aliases[..1], 0), Choice::Join(OWN), "the list has only this address");
    }

    #[test]
    fn single_answer_under_another_name_must_last() {
        let lone = |cluster| [("a:1", reply(cluster, 1, "x:1")), ("b:1", reply(NONE, 2, "b:1"))];
        let mut chooser = ClusterChooser::default();
        for (cluster, second) in [(OTHER, 0), (OTHER, 29), (OWN, 30), (OWN, 59)] {
            let choice = chooser.choose(&lone(cluster), 0, second * SECOND_US);
            assert!(matches!(choice, Choice::Wait(_)), "after {second} s: {choice:?}");
        }
        assert_eq!(chooser.choose(&lone(OWN), 0, 60 * SECOND_US), Choice::Join(OWN));
    }
}
