//! Pure checks that reject or abort an adoption, based on the request and the survey replies.
//!
//! An error names the request field to change. It names `nodes` if the nodes are inconsistent, and `era` if another
//! manager has been created, which aborts the adoption.

use std::collections::BTreeMap;

use annulus_peers::ManagerEpoch;
use annulus_proto::convert::cluster_of;
use annulus_proto::v1;
use annulus_ring::placement::MAX_REPLICATION;
use annulus_shard_manager::adopt::AdoptError;
use annulus_shard_manager::state::check;
use annulus_types::{ClusterId, Error};
use prost::Message as _;

/// Decodes and validates a manager state backup (the output of `ExportManager`). Returns `None` for empty input.
pub(super) fn read_export(
    bytes: &[u8],
    cluster: ClusterId,
) -> Result<Option<v1::ManagerState>, Error> {
    if bytes.is_empty() {
        return Ok(None);
    }
    let refused = |why: String| Error::bad_request("from", why);
    let exported = v1::ManagerState::decode(bytes)
        .map_err(|error| refused(format!("is not a valid manager export: {error}")))?;
    check(&exported).map_err(|error| refused(format!("is not a valid manager export: {error}")))?;
    let actual = cluster_of(&exported.cluster_id)?;
    if actual != cluster {
        return Err(refused(format!(
            "was exported from cluster {actual}, but these nodes belong to cluster {cluster}"
        )));
    }
    Ok(Some(exported))
}

pub(super) fn check_replication(wanted: Option<u32>) -> Result<(), Error> {
    match wanted.filter(|wanted| !(1..=MAX_REPLICATION).contains(wanted)) {
        None => Ok(()),
        Some(got) => {
            let message = format!("must be from 1 to {MAX_REPLICATION}, got {got}");
            Err(Error::bad_request("replication", message))
        }
    }
}

pub(super) fn reject_if_manager_running(
    replies: &BTreeMap<u32, v1::SurveyReply>,
) -> Result<(), Error> {
    match replies.iter().find(|(_, reply)| reply.leads_era != 0) {
        None => Ok(()),
        Some((leader, reply)) => {
            let message = format!(
                "node {leader} leads the manager of era {} with a majority, so no adoption is needed; force replaces \
                    that manager anyway and discards any state that is stored only there",
                reply.leads_era
            );
            Err(Error::bad_request("force", message))
        }
    }
}

/// Fails if any node has persisted a later manager epoch.
pub(super) fn reject_if_superseded(
    replies: &BTreeMap<u32, v1::SurveyReply>,
    epoch: ManagerEpoch,
) -> Result<(), Error> {
    let later = replies.iter().find(|(_, reply)| reported_epoch(reply) > epoch);
    let Some((id, reply)) = later else { return Ok(()) };
    let reported = reported_epoch(reply);
    let message =
        format!("node {id} has stored {reported}, which supersedes this adoption in {epoch}");
    Err(Error::bad_request("era", message))
}

/// Requires a majority of the nodes to respond, because the unreachable ones may be following a working manager.
pub(super) fn check_majority(state: &v1::ManagerState, forced: bool) -> Result<(), Error> {
    let count =
        |wanted: v1::NodeState| state.nodes.iter().filter(|node| node.state() == wanted).count();
    let (up, down) = (count(v1::NodeState::Up), count(v1::NodeState::Down));
    if up > down || forced {
        return Ok(());
    }
    Err(Error::not_ready(format!(
        "only {up} of {} nodes responded, which is not a majority: start the others, or use force if they are lost",
        up + down
    )))
}

/// Converts an [`AdoptError`] into the error for the client.
pub(super) fn rejection(error: &AdoptError) -> Error {
    Error::bad_request("nodes", error.to_string())
}

fn reported_epoch(reply: &v1::SurveyReply) -> ManagerEpoch {
    let reported = reply.heartbeat.as_ref();
    reported.map_or_else(ManagerEpoch::default, |reported| ManagerEpoch {
        era: reported.era,
        incarnation: reported.manager_incarnation,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reported(era: u64, incarnation: u32) -> v1::SurveyReply {
        let heartbeat =
            v1::HeartbeatRequest { era, manager_incarnation: incarnation, ..Default::default() };
        v1::SurveyReply { heartbeat: Some(heartbeat), ..Default::default() }
    }

    #[test]
    fn the_adoption_aborts_if_any_node_has_a_later_manager_epoch() {
        let own = ManagerEpoch { era: 2, incarnation: 5 };
        let check_replies = |replies: Vec<v1::SurveyReply>| {
            let replies: BTreeMap<u32, v1::SurveyReply> = (1..).zip(replies).collect();
            reject_if_superseded(&replies, own).err().map(|error| error.to_string())
        };
        assert_eq!(
            check_replies(vec![
                reported(1, 9),
                reported(2, 5),
                reported(2, 4),
                v1::SurveyReply::default()
            ]),
            None
        );
        for later in [reported(2, 6), reported(3, 1)] {
            let why = check_replies(vec![reported(1, 9), later]).unwrap();
            assert!(why.contains("node 2 has stored era"), "{why}");
        }
    }

    #[test]
    fn replication_factor_outside_the_allowed_range_is_rejected() {
        for good in [None, Some(1), Some(MAX_REPLICATION)] {
            check_replication(good).unwrap();
        }
        for bad in [0, MAX_REPLICATION + 1] {
            let error = check_replication(Some(bad)).unwrap_err();
            assert!(error.to_string().contains("from 1 to 7"), "{error}");
        }
    }
}
