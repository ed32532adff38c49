//! Applies an administrator's change to the policy.
//!
//! Every replica of the manager runs [`apply`], so it is pure, and its results and limits can change only with a new
//! state machine version (W8).
//!
//! Invariants: users, roles, tokens and grants are sorted and unique. Every token's user and every user's roles exist.
//! An enabled policy has a user with the admin role.

use annulus_proto::v1;
use annulus_proto::v1::auth_change::Change;
use annulus_types::Error;
use annulus_types::limits::KEY_BYTES;
use prost::Message as _;

use crate::policy::{ADMIN, MONITOR, OPERATOR};

const MAX_NAME_BYTES: usize = 256;
const MAX_USER_ROLES: usize = 32;
/// Bounds the number of users, roles, grants and tokens. The manager rewrites its whole state with every command.
const MAX_POLICY_BYTES: usize = 256 * 1024;
/// The rate limiter counts in whole nanoseconds, so higher rates would be inexact.
const MAX_RATE_LIMIT: u32 = 10_000_000;

/// Applies a change, and increments the version unless the policy stays the same. Returns whether it changed.
///
/// # Errors
/// `BadRequest` if the change is invalid. The policy is then unchanged.
pub fn apply(policy: &mut v1::AuthPolicy, change: &Change) -> Result<bool, Error> {
    let mut next = policy.clone();
    edit(&mut next, change)?;
    if next == *policy {
        return Ok(false);
    }
    let is_admin = |user: &v1::AuthUser| user.roles.iter().any(|role| role == ADMIN);
    if next.enabled && !next.users.iter().any(is_admin) {
        return Err(if policy.enabled {
            Error::bad_request("user", "is the last admin; give another user the admin role first")
        } else {
            Error::bad_request("enable", "no user has the admin role; give it to a user first")
        });
    }
    // Switching and shrinking always work, so that a full policy can still be repaired.
    let bytes = next.encoded_len();
    if bytes > MAX_POLICY_BYTES.max(policy.encoded_len()) && next.enabled == policy.enabled {
        let message = format!(
            "the policy would have {bytes} bytes, over the limit of {MAX_POLICY_BYTES}; remove unused users, roles or \
                tokens"
        );
        return Err(Error::bad_request("change", message));
    }
    next.version += 1;
    *policy = next;
    Ok(true)
}

fn edit(policy: &mut v1::AuthPolicy, change: &Change) -> Result<(), Error> {
    match change {
        Change::Enable(enabled) => policy.enabled = *enabled,
        Change::AddUserRoles(wanted) => add_user_roles(policy, wanted)?,
        Change::RemoveUserRoles(wanted) => {
            for user in policy.users.iter_mut().filter(|user| user.name == wanted.user) {
                user.roles.retain(|role| !wanted.roles.contains(role));
            }
        }
        Change::RemoveUser(name) => {
            policy.users.retain(|user| user.name != *name);
            policy.tokens.retain(|token| token.user != *name);
        }
        Change::SetRateLimit(v1::UserRateLimit { user, rate_limit }) => {
            if *rate_limit > MAX_RATE_LIMIT {
                let message =
                    format!("must be at most {MAX_RATE_LIMIT}, got {rate_limit}; 0 means no limit");
                return Err(Error::bad_request("rate_limit", message));
            }
            existing_user(policy, user)?.rate_limit = *rate_limit;
        }
        Change::SetGrant(wanted) => set_grant(policy, wanted)?,
        Change::RemoveRole(name) => {
            check_custom_role(name)?;
            policy.roles.retain(|role| role.name != *name);
            for user in &mut policy.users {
                user.roles.retain(|role| role != name);
            }
        }
        Change::AddToken(token) => add_token(policy, token)?,
        Change::RemoveToken(id) => {
            check_token_id(id)?;
            policy.tokens.retain(|token| token.id != *id);
        }
    }
    Ok(())
}

fn add_user_roles(policy: &mut v1::AuthPolicy, wanted: &v1::UserRoles) -> Result<(), Error> {
    check_name("user", &wanted.user)?;
    for name in &wanted.roles {
        check_name("roles", name)?;
        if !is_built_in(name) && !policy.roles.iter().any(|role| role.name == *name) {
            let message = format!(
                "there is no role {name:?}; use {ADMIN}, {OPERATOR} or {MONITOR}, or create it by granting it a prefix"
            );
            return Err(Error::bad_request("roles", message));
        }
    }
    let user = entry(&mut policy.users, |user| &user.name, &wanted.user);
    user.name.clone_from(&wanted.user);
    user.roles.extend_from_slice(&wanted.roles);
    user.roles.sort();
    user.roles.dedup();
    if user.roles.len() > MAX_USER_ROLES {
        let message = format!("a user can have at most {MAX_USER_ROLES} roles; combine some");
        return Err(Error::bad_request("roles", message));
    }
    Ok(())
}

fn set_grant(policy: &mut v1::AuthPolicy, wanted: &v1::RoleGrant) -> Result<(), Error> {
    check_custom_role(&wanted.role)?;
    let grant = wanted.grant.as_ref().ok_or_else(|| Error::bad_request("grant", "is missing"))?;
    if grant.prefix.len() > KEY_BYTES {
        let message = format!("must be at most {KEY_BYTES} bytes, got {}", grant.prefix.len());
        return Err(Error::bad_request("prefix", message));
    }
    if grant.read || grant.write {
        let role = entry(&mut policy.roles, |role| &role.name, &wanted.role);
        role.name.clone_from(&wanted.role);
        entry(&mut role.grants, |grant| &grant.prefix, &grant.prefix).clone_from(grant);
    } else if let Some(role) = policy.roles.iter_mut().find(|role| role.name == wanted.role) {
        role.grants.retain(|other| other.prefix != grant.prefix);
    }
    Ok(())
}

fn add_token(policy: &mut v1::AuthPolicy, token: &v1::ApiToken) -> Result<(), Error> {
    check_token_id(&token.id)?;
    if token.sha256.len() != 32 {
        let message = format!("must be 32 bytes, got {}", token.sha256.len());
        return Err(Error::bad_request("sha256", message));
    }
    existing_user(policy, &token.user)?;
    let conflicts = |other: &v1::ApiToken| {
        (other.id == token.id || other.sha256 == token.sha256) && other != token
    };
    if policy.tokens.iter().any(conflicts) {
        return Err(Error::bad_request(
            "id",
            "another token has this id or hash; create a new one",
        ));
    }
    entry(&mut policy.tokens, |token| &token.id, &token.id).clone_from(token);
    Ok(())
}

/// Finds an item in a sorted list, or inserts a blank one in its place.
fn entry<'a, T: Default, K: Ord>(list: &'a mut Vec<T>, key_of: fn(&T) -> &K, key: &K) -> &'a mut T {
    let index = list.binary_search_by(|item| key_of(item).cmp(key)).unwrap_or_else(|index| {
        list.insert(index, T::default());
        index
    });
    &mut list[index]
}

fn existing_user<'a>(
    policy: &'a mut v1::AuthPolicy,
    name: &str,
) -> Result<&'a mut v1::AuthUser, Error> {
    check_name("user", name)?;
    policy.users.iter_mut().find(|user| user.name == name).ok_or_else(|| {
        Error::bad_request("user", format!("there is no user {name:?}; add the user first"))
    })
}

fn is_built_in(role: &str) -> bool {
    [ADMIN, OPERATOR, MONITOR].contains(&role)
}

fn check_custom_role(name: &str) -> Result<(), Error> {
    if is_built_in(name) {
        let message = format!("{name} is built in and cannot be changed; use a custom role");
        return Err(Error::bad_request("role", message));
    }
    check_name("role", name)
}

pub(crate) fn check_name(field: &str, name: &str) -> Result<(), Error> {
    if !(1..=MAX_NAME_BYTES).contains(&name.len()) {
        let message = format!("a name must have 1 to {MAX_NAME_BYTES} bytes, got {}", name.len());
        return Err(Error::bad_request(field, message));
    }
    if name.bytes().any(|byte| byte.is_ascii_control()) || name.trim_ascii() != name {
        let message = "a name must not contain control characters, or start or end with a space";
        return Err(Error::bad_request(field, message));
    }
    Ok(())
}

/// Never repeats the id in an error, because it may be a whole token that was pasted by mistake.
fn check_token_id(id: &str) -> Result<(), Error> {
    if (1..=32).contains(&id.len()) && id.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
        return Ok(());
    }
    let message = "must be 1 to 32 letters and digits: the middle part of annulus_ID_SECRET";
    Err(Error::bad_request("id", message))
}

/// Describes a change for the audit log, without hashes or secrets.
#[must_use]
pub fn describe(change: &Change) -> String {
    let shown = |id: &str| check_token_id(id).map_or("(invalid id)", |()| id).to_owned();
    match change {
        Change::Enable(true) => "enable access control".to_owned(),
        Change::Enable(false) => "disable access control".to_owned(),
        Change::AddUserRoles(it) => {
            format!("give user {} the roles [{}]", it.user, it.roles.join(", "))
        }
        Change::RemoveUserRoles(it) => {
            format!("take the roles [{}] from user {}", it.roles.join(", "), it.user)
        }
        Change::RemoveUser(name) => format!("remove user {name}"),
        Change::SetRateLimit(it) => {
            format!("set the rate limit of user {} to {}", it.user, it.rate_limit)
        }
        Change::SetGrant(v1::RoleGrant { role, grant }) => {
            let v1::PrefixGrant { prefix, read, write } = grant.clone().unwrap_or_default();
            let prefix = prefix.escape_ascii();
            format!("set read={read} write={write} on prefix '{prefix}' for role {role}")
        }
        Change::RemoveRole(name) => format!("remove role {name}"),
        Change::AddToken(it) => {
            format!(
                "add token {} for user {}, expires_at_s={}",
                shown(&it.id),
                it.user,
                it.expires_at_s
            )
        }
        Change::RemoveToken(id) => format!("revoke token {}", shown(id)),
    }
}
