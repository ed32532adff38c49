//! The access policy: administrators' changes, and its distribution to the nodes.
//!
//! Every heartbeat names the node's policy, and the reply carries the manager's if that is newer. A change therefore
//! reaches all connected nodes within one heartbeat interval. Policies are ordered by era and then by version, so the
//! policy of an adopting manager replaces a higher version that only a silent node had.
//!
//! Invariant: the policy is enabled only after every node has reported that it requires TLS, and no other node is
//! admitted while it is enabled. Such a node would treat any caller at its peer port as a node.

use std::sync::Arc;
use std::time::Duration;

use annulus_proto::v1;
use annulus_proto::v1::auth_change::Change;
use annulus_proto::v1::manager_command::Command;
use annulus_types::features::ACCESS_CONTROL_VERSION;
use annulus_types::{Error, MayHaveApplied};

use crate::io::manager::Manager;
use crate::policy::observed::{HEARTBEAT_TIMEOUT_MS, ObservedState};
use crate::stored::state::id_of;

/// How long a change waits for the nodes that are up to report the new policy.
const DISTRIBUTION_TIMEOUT: Duration = Duration::from_secs(2);
const DISTRIBUTION_CHECK_INTERVAL: Duration = Duration::from_millis(20);

impl Manager {
    /// The policy without its token hashes, and the version that each node enforces.
    pub async fn auth_status(&self) -> Result<v1::AuthStatus, Error> {
        let (term, state) = self.read().await?;
        self.observed_auth(term, &state, state.auth.clone().unwrap_or_default())
    }

    /// Changes the policy, and waits until the nodes that are up enforce it. `is_admin` says whether the caller has the
    /// admin role, which proves that somebody can still get in once the policy is enabled.
    ///
    /// # Errors
    /// `BadRequest` if the change is invalid, the upgrade to version 3 is not finished, or the policy cannot be
    /// enabled yet.
    pub async fn change_auth(
        &self,
        change: Change,
        dry_run: bool,
        is_admin: bool,
    ) -> Result<v1::AuthStatus, Error> {
        let (term, state) = self.read().await?;
        check_version(&state, self.group.machine_version())?;
        let mut policy = state.auth.clone().unwrap_or_default();
        if change == Change::Enable(true) && !policy.enabled {
            let (leader_state, now) = self.leader_state(term)?;
            check_enable(&state, &leader_state.observations, now.mono_ms, is_admin)?;
        }
        // An invalid change never enters the log, because it may contain a secret by mistake.
        annulus_auth::apply(&mut policy, &change)?;
        if dry_run {
            return self.observed_auth(term, &state, policy);
        }
        self.propose(Command::Auth(v1::AuthChange { change: Some(change) })).await?;
        // The change is committed, even if this node loses its leadership now.
        let applied = |error| Error { may_have_applied: MayHaveApplied::Yes, ..error };
        let state = self.await_distribution(term).await.map_err(applied)?;
        self.observed_auth(term, &state, state.auth.clone().unwrap_or_default()).map_err(applied)
    }

    /// Waits a bounded time until the nodes that are up have the stored policy, and returns the state with that policy.
    pub(crate) async fn await_distribution(
        &self,
        term: u64,
    ) -> Result<Arc<v1::ManagerState>, Error> {
        let state = self.state()?;
        let is_pending = || {
            self.leader_state(term).is_ok_and(|(leader_state, now)| {
                is_distributing(&state, &leader_state.observations, now.mono_ms)
            })
        };
        let deadline = tokio::time::Instant::now() + DISTRIBUTION_TIMEOUT;
        while is_pending() && tokio::time::Instant::now() < deadline {
            tokio::time::sleep(DISTRIBUTION_CHECK_INTERVAL).await;
        }
        Ok(state)
    }

    fn observed_auth(
        &self,
        term: u64,
        state: &v1::ManagerState,
        mut policy: v1::AuthPolicy,
    ) -> Result<v1::AuthStatus, Error> {
        policy.tokens.iter_mut().for_each(|token| token.sha256.clear());
        let (leader_state, now) = self.leader_state(term)?;
        let nodes = nodes_of(state, &leader_state.observations, now.mono_ms);
        Ok(v1::AuthStatus { policy: Some(policy), nodes, privileged: None })
    }
}

fn members(state: &v1::ManagerState) -> impl Iterator<Item = &v1::NodeRecord> {
    state.nodes.iter().filter(|node| node.state() != v1::NodeState::Removed)
}

fn nodes_of(state: &v1::ManagerState, observed: &ObservedState, now_ms: u64) -> Vec<v1::NodeAuth> {
    members(state).map(|node| observed.auth(node, now_ms)).collect()
}

/// Whether a node may be serving with an older policy. A node that is up counts even without a fresh heartbeat, because
/// a manager that was just elected has heard from nobody.
fn is_distributing(state: &v1::ManagerState, observed: &ObservedState, now_ms: u64) -> bool {
    let version = state.auth.as_ref().map_or(0, |policy| policy.version);
    members(state).any(|node| match observed.auth(node, now_ms).policy_version {
        Some(reported) => reported < version,
        None => node.state() == v1::NodeState::Up,
    })
}

fn check_version(state: &v1::ManagerState, version: u16) -> Result<(), Error> {
    if version >= ACCESS_CONTROL_VERSION {
        return Ok(());
    }
    if state.auth.is_some() {
        return Err(Error::not_ready("the new manager has not reached the cluster's version yet"));
    }
    let message = format!(
        "access control needs state machine version {ACCESS_CONTROL_VERSION}, but the cluster uses {version}; \
            upgrade all nodes and run `kvctl upgrade finish`"
    );
    Err(Error::bad_request("change", message))
}

fn check_enable(
    state: &v1::ManagerState,
    observed: &ObservedState,
    now_ms: u64,
    is_admin: bool,
) -> Result<(), Error> {
    let mut obstacles = Vec::new();
    for node in members(state) {
        let (id, seen) = (id_of(node), observed.auth(node, now_ms));
        if seen.policy_version.is_none() {
            if observed.silent_ms(node, now_ms) < HEARTBEAT_TIMEOUT_MS {
                return Err(Error::not_ready(format!(
                    "node {id} has not reported its TLS mode yet"
                )));
            }
            obstacles.push(format!("node {id} does not respond (start or remove it)"));
        } else if !seen.requires_tls {
            obstacles.push(format!("node {id} accepts plain text"));
        }
    }
    if !obstacles.is_empty() {
        let obstacles = obstacles.join(", ");
        let message = format!("every node must run with --tls-mode require, but {obstacles}");
        return Err(Error::bad_request("enable", message));
    }
    if !is_admin {
        let message = "you would lock yourself out; use the certificate or token of a user with the admin role";
        return Err(Error::bad_request("enable", message));
    }
    Ok(())
}

/// The policy for the reply to a heartbeat, if the node has an older one.
pub(crate) fn update_for(
    state: &v1::ManagerState,
    request: &v1::HeartbeatRequest,
) -> Option<v1::AuthPolicy> {
    let own = (request.policy_era, request.policy_version.unwrap_or(0));
    state.auth.as_ref().filter(|policy| (policy.era, policy.version) > own).cloned()
}

/// Rejects a node that does not require TLS while the policy is enabled. A member also gets the policy, which stops it.
pub(crate) fn reject_plain_text(
    state: &v1::ManagerState,
    request: &v1::HeartbeatRequest,
) -> Option<v1::HeartbeatReply> {
    if request.requires_tls || !state.auth.as_ref()?.enabled {
        return None;
    }
    let is_member = members(state).any(|node| node.incarnation == request.incarnation);
    Some(v1::HeartbeatReply {
        reason: "access control is enabled, so the node must run with --tls-mode require"
            .to_owned(),
        policy: update_for(state, request).filter(|_| is_member),
        ..Default::default()
    })
}

#[cfg(test)]
mod tests {
    use annulus_types::ErrorKind;

    use super::*;
    use crate::stored::state::from_plan;
    use crate::testing::{node_of, plan_of, put};

    fn heartbeat(node: u32, requires_tls: bool) -> v1::HeartbeatRequest {
        let info = Some(node_of(node));
        v1::HeartbeatRequest { info, incarnation: 7, requires_tls, ..Default::default() }
    }

    fn command(change: Change) -> Command {
        Command::Auth(v1::AuthChange { change: Some(change) })
    }

    fn enabled_state() -> v1::ManagerState {
        let mut state = from_plan(&plan_of(3)).unwrap();
        let admin = v1::UserRoles { user: "ann".into(), roles: vec!["admin".into()] };
        put(&mut state, command(Change::AddUserRoles(admin)), 0).unwrap();
        put(&mut state, command(Change::Enable(true)), 0).unwrap();
        state
    }

    #[test]
    fn only_a_real_change_alters_the_state() {
        let mut state = from_plan(&plan_of(3)).unwrap();
        let before = state.clone();
        put(&mut state, command(Change::Enable(false)), 0).unwrap();
        assert!(put(&mut state, command(Change::Enable(true)), 0).is_err(), "there is no admin");
        assert_eq!(state, before);
        assert!(matches!(check_version(&state, 2).unwrap_err().kind, ErrorKind::BadRequest { .. }));

        let mut state = enabled_state();
        assert!(put(&mut state, command(Change::Enable(true)), 0).unwrap().decisions.is_empty());
        assert_eq!(state.auth.as_ref().map(|it| (it.era, it.version)), Some((1, 2)));
        assert_eq!(state.table_version, before.table_version);
    }

    #[test]
    fn enabling_needs_an_admin_caller_and_tls_on_every_node() {
        let state = from_plan(&plan_of(3)).unwrap();
        let mut observed = ObservedState::new(0);
        observed.record_heartbeat(&heartbeat(1, true), 2_000);
        observed.record_heartbeat(&heartbeat(2, false), 2_000);
        assert!(check_enable(&state, &observed, 2_000, true).unwrap_err().is_retryable());
        let error = check_enable(&state, &observed, 3_000, true).unwrap_err().to_string();
        assert!(error.contains("node 2 accepts plain text, node 3 does not respond"), "{error}");
        observed.record_heartbeat(&heartbeat(2, true), 3_000);
        observed.record_heartbeat(&heartbeat(3, true), 3_000);
        assert!(check_enable(&state, &observed, 3_000, false).is_err());
        assert_eq!(check_enable(&state, &observed, 3_000, true), Ok(()));
    }

    #[test]
    fn change_waits_for_nodes_that_a_new_manager_has_not_heard_from() {
        let (mut state, mut observed) = (enabled_state(), ObservedState::new(0));
        let at = |node, version| v1::HeartbeatRequest {
            policy_version: Some(version),
            ..heartbeat(node, true)
        };
        observed.record_heartbeat(&at(1, 2), 0);
        observed.record_heartbeat(&at(2, 2), 0);
        assert!(is_distributing(&state, &observed, 0));
        state.nodes[2].set_state(v1::NodeState::Down);
        assert!(!is_distributing(&state, &observed, 0));
        observed.record_heartbeat(&at(3, 1), 0);
        assert!(is_distributing(&state, &observed, 0));
    }

    #[test]
    fn nodes_receive_only_newer_policies() {
        let state = enabled_state();
        for (policy_era, policy_version, is_sent) in [
            (0, None, true),
            (1, Some(1), true),
            (0, Some(9), true),
            (1, Some(2), false),
            (2, Some(1), false),
        ] {
            let request = v1::HeartbeatRequest { policy_era, policy_version, ..heartbeat(1, true) };
            assert_eq!(update_for(&state, &request).is_some(), is_sent, "{request:?}");
        }
    }

    #[test]
    fn enabled_policy_rejects_nodes_that_accept_plain_text() {
        let state = enabled_state();
        assert_eq!(reject_plain_text(&from_plan(&plan_of(3)).unwrap(), &heartbeat(1, false)), None);
        assert_eq!(reject_plain_text(&state, &heartbeat(1, true)), None);
        let member = reject_plain_text(&state, &heartbeat(1, false)).unwrap();
        assert!(!member.admitted && member.policy == state.auth);
        let newcomer = v1::HeartbeatRequest { incarnation: 8, ..heartbeat(4, false) };
        assert_eq!(reject_plain_text(&state, &newcomer).unwrap().policy, None);
    }
}
