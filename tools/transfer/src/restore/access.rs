//! Computes the changes that bring a backup's users, roles and tokens into a cluster's policy. Does no I/O.
//!
//! Invariants:
//! - Each user and role of the backup ends up exactly as it was. The caller is the exception: it loses no role and
//!   keeps its rate limit, so it can finish the restore.
//! - Users, roles and tokens that only the cluster has are kept.
//! - Access control is enabled last, and never disabled.

use annulus_client::Error;
use annulus_proto::v1;
use annulus_proto::v1::auth_change::Change;

use crate::backup::configuration::{Grant, Policy, Token};

/// Changes in the order in which they must be applied. Those of one stage are independent of each other.
pub type Stages = [Vec<Change>; 6];

/// Fails if the cluster would refuse one of the changes.
pub fn plan(
    wanted: &Policy,
    enable: bool,
    current: &v1::AuthPolicy,
    caller: &str,
    now_s: u64,
) -> Result<Stages, Error> {
    let mut stages = Stages::default();
    let [grants, old_grants, roles, old_roles, details, switch] = &mut stages;
    for role in &wanted.roles {
        let set = |prefix, read, write| {
            let grant = Some(v1::PrefixGrant { prefix, read, write });
            Change::SetGrant(v1::RoleGrant { role: role.name.clone(), grant })
        };
        for Grant { prefix_hex, read, write } in &role.grants {
            grants.push(set(prefix_hex.clone(), *read, *write));
        }
        match current.roles.iter().find(|it| it.name == role.name) {
            Some(existing) => {
                let is_wanted = |prefix| role.grants.iter().any(|it| it.prefix_hex == prefix);
                let others = existing.grants.iter().filter(|it| !is_wanted(&it.prefix));
                old_grants.extend(others.map(|it| set(it.prefix.clone(), false, false)));
            }
            // Only a grant creates a role. This one is revoked before any user has the role.
            None if role.grants.is_empty() => {
                grants.push(set("-".into(), true, false));
                old_grants.push(set("-".into(), false, false));
            }
            None => {}
        }
    }
    for user in &wanted.users {
        let with = |roles| v1::UserRoles { user: user.name.clone(), roles };
        roles.push(Change::AddUserRoles(with(user.roles.clone())));
        if user.name != caller {
            let existing = current.users.iter().filter(|it| it.name == user.name);
            let others = existing.flat_map(|it| &it.roles).filter(|it| !user.roles.contains(it));
            old_roles.push(Change::RemoveUserRoles(with(others.cloned().collect())));
            let limit = v1::UserRateLimit { user: user.name.clone(), rate_limit: user.rate_limit };
            details.push(Change::SetRateLimit(limit));
        }
    }
    for Token { id, user, sha256, expires_at_s } in wanted.tokens.iter().cloned() {
        if expires_at_s == 0 || expires_at_s > now_s {
            details.push(Change::AddToken(v1::ApiToken { id, user, sha256, expires_at_s }));
        }
    }
    switch.extend(enable.then_some(Change::Enable(true)));
    let mut policy = current.clone();
    for stage in &mut stages {
        for change in std::mem::take(stage) {
            let is_needed = annulus_auth::apply(&mut policy, &change).map_err(|error| {
                let (change, why) = (annulus_auth::describe(&change), error.kind);
                Error::bad_request("access", format!("cannot {change}: {why}"))
            })?;
            stage.extend(is_needed.then_some(change));
        }
    }
    Ok(stages)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn grant(role: &str, prefix: &'static str, read: bool) -> Change {
        let grant = Some(v1::PrefixGrant { prefix: prefix.into(), read, write: false });
        Change::SetGrant(v1::RoleGrant { role: role.to_owned(), grant })
    }

    fn user(name: &str, role: &str) -> Change {
        Change::AddUserRoles(v1::UserRoles { user: name.to_owned(), roles: vec![role.to_owned()] })
    }

    fn limit(name: &str) -> Change {
        Change::SetRateLimit(v1::UserRateLimit { user: name.to_owned(), rate_limit: 9 })
    }

    fn token(expires_at_s: u64) -> Change {
        Change::AddToken(annulus_auth::generate_token("ann", expires_at_s).unwrap().1)
    }

    fn changed(mut policy: v1::AuthPolicy, changes: &[Change]) -> v1::AuthPolicy {
        for change in changes {
            annulus_auth::apply(&mut policy, change).unwrap();
        }
        policy
    }

    fn policy(changes: &[Change]) -> v1::AuthPolicy {
        changed(v1::AuthPolicy::default(), changes)
    }

    #[test]
    fn users_and_roles_become_those_of_the_backup_but_the_caller_loses_nothing() {
        let common = [
            grant("shop", "shop/", true),
            grant("unused", "x", true),
            grant("unused", "x", false),
            user("ann", "shop"),
            user("ann", "unused"),
            user("boss", "admin"),
            user("me", "shop"),
            limit("ann"),
            token(0),
            token(200),
        ];
        let wanted = Policy::from(changed(policy(&common), &[limit("me"), token(50)]));
        let extra = [user("me", "admin"), user("new", "monitor")];
        let current = changed(policy(&extra), &[grant("shop", "", true), user("ann", "admin")]);
        let restored =
            changed(current.clone(), &plan(&wanted, true, &current, "me", 100).unwrap().concat());
        assert!(restored.enabled);
        assert_eq!(plan(&wanted, false, &restored, "me", 100).unwrap(), Stages::default());
        assert_eq!(Policy::from(restored), Policy::from(changed(policy(&common), &extra)));
    }

    #[test]
    fn policy_that_the_cluster_would_refuse_is_refused_as_a_whole() {
        let wanted = Policy::from(policy(&[user("ann", "monitor")]));
        let current = policy(&[user("ann", "admin"), Change::Enable(true)]);
        let error = plan(&wanted, false, &current, "admin", 0).unwrap_err();
        assert!(error.to_string().contains("last admin"), "{error}");
    }
}
