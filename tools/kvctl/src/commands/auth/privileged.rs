//! Finds the rights that a user keeps whatever its own entry in the policy says.

use annulus_auth::{ADMIN, GROUP_PREFIX};
use annulus_proto::v1;
use annulus_proto::v1::auth_change::Change;
use annulus_tls::issue::NODE_NAME;
use annulus_tls::matches_name;

pub const ADMIN_NAMES: &str = "tls-admin-names";
const NODE_NAMES: &str = "tls-node-names";

/// The setting through which a certificate for `user` has every right.
pub fn setting_of(user: &str, names: &v1::PrivilegedNames) -> Option<&'static str> {
    if names.admins.iter().any(|name| name == user) {
        return Some(ADMIN_NAMES);
    }
    names.nodes.iter().any(|pattern| matches_name(pattern, user)).then_some(NODE_NAMES)
}

/// Explains why `change` does not restrict its user as it seems to.
pub fn warning(change: &Change, status: &v1::AuthStatus) -> Option<String> {
    let users = status.policy.as_ref().map_or(&[][..], |policy| &policy.users);
    let (user, is_removal) = match change {
        Change::RemoveUser(user) | Change::RemoveUserRoles(v1::UserRoles { user, .. }) => {
            (user, true)
        }
        Change::AddUserRoles(v1::UserRoles { user, .. }) => (user, false),
        _ => return None,
    };
    if users.iter().any(|it| it.name == *user && it.roles.iter().any(|role| role == ADMIN)) {
        return None;
    }
    if user.starts_with("jwt:") {
        let has_groups = users.iter().any(|it| it.name.starts_with(GROUP_PREFIX));
        return (is_removal && has_groups).then(|| {
            format!("{user:?} keeps the roles of the groups in its JWT; remove it from these at the issuer")
        });
    }
    // Older nodes do not report their names, so assume the usual ones.
    let usual = v1::PrivilegedNames { admins: vec![ADMIN.into()], nodes: vec![NODE_NAME.into()] };
    let setting = setting_of(user, status.privileged.as_ref().unwrap_or(&usual))?;
    let verb = if status.privileged.is_some() { "is" } else { "may be" };
    Some(format!(
        "a certificate for {user:?} still has every right, as long as that name {verb} in --{setting}; to revoke it, \
            restart every node with another name there"
    ))
}

/// Names the certificates with every right, which need not be users of the policy.
pub fn note(names: Option<&v1::PrivilegedNames>) -> String {
    let list = |names: Option<&Vec<String>>| match names {
        Some(names) => format!(" {names:?}"),
        None => String::new(),
    };
    format!(
        "note: the certificates of --{ADMIN_NAMES}{} and of nodes{} have every right, whatever this list says\n",
        list(names.map(|names| &names.admins)),
        list(names.map(|names| &names.nodes).filter(|nodes| !nodes.is_empty())),
    )
}
