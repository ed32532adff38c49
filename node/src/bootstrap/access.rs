//! The bootstrap of a cluster whose access control is on from its first request.
//!
//! The first policy is part of the plan, and so of the manager's first state. Every planned node also stores and
//! enforces it before the manager exists. Until then the node serves only admin certificates, like any node that
//! requires TLS and has no policy.
//!
//! Invariant: a call that asks for access control succeeds only if it is on, and never advances a plan without it.

use annulus_auth::{ADMIN, Authority, Caller};
use annulus_proto::v1;
use annulus_proto::v1::auth_change::Change;
use annulus_types::features::ACCESS_CONTROL_VERSION;
use annulus_types::{Error, NodeId};

use crate::control::policy;
use crate::local::Local;

/// Adds an enabled policy to the plan, with the caller as its only user.
pub(super) fn secure(plan: &mut v1::Plan, admin: &Caller) -> Result<(), Error> {
    if plan.machine_version < u32::from(ACCESS_CONTROL_VERSION) {
        let message = format!(
            "access control needs at least {ACCESS_CONTROL_VERSION}; pass 0 for the newest"
        );
        return Err(Error::bad_request("max_machine_version", message));
    }
    if admin.is_node() {
        let message = "a node's certificate names no user; use an admin's client certificate";
        return Err(Error::bad_request("cert", message));
    }
    let roles = v1::UserRoles { user: admin.who_am_i()?.user, roles: vec![ADMIN.to_owned()] };
    let mut policy = v1::AuthPolicy::default();
    for change in [Change::AddUserRoles(roles), Change::Enable(true)] {
        annulus_auth::apply(&mut policy, &change)?;
    }
    annulus_shard_manager::add_policy(plan, policy);
    Ok(())
}

/// Checks that a node can enforce a policy from the start. `requires_tls` is that of its `DescribeReply`.
pub(crate) fn check_node(id: u32, requires_tls: Option<bool>) -> Result<(), Error> {
    let problem = match requires_tls {
        Some(true) => return Ok(()),
        Some(false) => "accepts plain text; start every node with TLS and --tls-mode require",
        None => "runs an older release, which cannot start with access control; upgrade it",
    };
    Err(Error::bad_request("nodes", format!("node {id} {problem}")))
}

/// Checks that access control is on in the cluster that this node belongs to.
pub(super) fn check_enabled(id: NodeId, authority: &Authority) -> Result<(), Error> {
    if authority.is_waiting() {
        return Err(Error::not_ready(format!("node {id} has not received the access policy yet")));
    }
    if !authority.is_enabled() {
        return Err(Error::bad_request("auth", "the cluster exists, and access control is off"));
    }
    Ok(())
}

/// Checks that an unfinished bootstrap turns access control on.
pub(super) fn check_plan(plan: &v1::Plan) -> Result<(), Error> {
    if plan.auth.is_none() {
        let message = "an earlier call began to create the cluster without access control, which `annulus init` \
            finishes";
        return Err(Error::bad_request("auth", message));
    }
    Ok(())
}

/// Stores and enforces the first policy, unless the node already has one.
pub(crate) async fn install(
    local: &Local,
    authority: &Authority,
    first: &v1::AuthPolicy,
) -> Result<(), Error> {
    if authority.is_waiting() {
        policy::store(local, first).await.map_err(|error| {
            let id = local.info.id;
            Error::not_ready(format!("node {id} cannot store the access policy: {error}"))
        })?;
        authority.install(first.clone());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_of_an_older_release_cannot_be_planned() {
        let error = check_node(2, v1::DescribeReply::default().requires_tls).unwrap_err();
        assert!(error.to_string().contains("node 2 runs an older release"), "{error}");
    }
}
