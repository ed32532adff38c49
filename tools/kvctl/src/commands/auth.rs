//! `auth`: shows and changes the access policy. [`views`] formats the results.
//!
//! A change returns once every responding node enforces it, or after `--timeout`. The change is stored either way, so
//! the command succeeds and names the nodes that lack it.
//!
//! A token is generated here, and only its hash is sent. It is printed once, and never after a dry run or an error.

mod args;
mod privileged;
mod views;

use std::time::Duration;

use annulus_client::{Admin, Error};
use annulus_proto::v1;
use annulus_proto::v1::auth_change::Change;
use annulus_runtime::Clock;
use annulus_text::encoding::Encoding;
use annulus_text::table::commas;

pub use self::args::{Auth, HELP};
use self::args::{AuthCommand, KeyAccess, RoleCommand, Scope, TokenCommand, UserCommand};
use self::views::{ChangeView, NewToken};
use crate::consent::{self, Consent};
use crate::context::Context;
use crate::errors::{exit_code, nothing_applied};
use crate::exit;
use crate::output::Answer;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub async fn auth(context: &Context, args: &Auth) -> Result<Answer, Error> {
    let now_s = Clock::real().wall_ms() / 1_000;
    if let Some((request, consent)) =
        Request::of(&args.command, context.encoding, now_s)?.zip(args.consent())
    {
        return submit(context, request, consent).await;
    }
    let (format, encoding) = (context.format, context.encoding);
    let client = context.connect().await?;
    if let AuthCommand::Whoami = args.command {
        return Ok(views::whoami(format, encoding, &client.who_am_i().await?));
    }
    let status = client.admin().deadline(context.budget()).auth().await?;
    let policy = status.policy.unwrap_or_default();
    Ok(match args.command {
        AuthCommand::User(_) => views::users(format, &policy, status.privileged.as_ref()),
        AuthCommand::Role(_) => views::roles(format, encoding, &policy),
        AuthCommand::Token(_) => views::tokens(format, &policy, now_s),
        _ => views::status(format, &policy, &status.nodes),
    })
}

/// A change of the policy.
struct Request {
    change: Change,
    /// Describes the change in prompts and output.
    text: String,
    token: Option<NewToken>,
}

impl Request {
    /// The change that `command` asks for, or `None` for a query.
    fn of(command: &AuthCommand, encoding: Encoding, now_s: u64) -> Result<Option<Self>, Error> {
        let mut token = None;
        let (change, text) = match command {
            AuthCommand::Status
            | AuthCommand::Whoami
            | AuthCommand::User(UserCommand::List)
            | AuthCommand::Role(RoleCommand::List)
            | AuthCommand::Token(TokenCommand::List) => return Ok(None),
            AuthCommand::Enable(_) => (Change::Enable(true), "enable access control".to_owned()),
            AuthCommand::Disable(_) => (Change::Enable(false), "disable access control".to_owned()),
            AuthCommand::User(UserCommand::Add { name, roles, .. }) => (
                Change::AddUserRoles(v1::UserRoles { user: name.clone(), roles: roles.clone() }),
                match roles.as_slice() {
                    [] => format!("add user {name:?}"),
                    roles => format!("give {} to user {name:?}", commas(roles)),
                },
            ),
            AuthCommand::User(UserCommand::Revoke { name, roles, .. }) => (
                Change::RemoveUserRoles(v1::UserRoles { user: name.clone(), roles: roles.clone() }),
                format!("take {} from user {name:?}", commas(roles)),
            ),
            AuthCommand::User(UserCommand::Limit { name, rate, .. }) => (
                Change::SetRateLimit(v1::UserRateLimit { user: name.clone(), rate_limit: *rate }),
                match rate {
                    0 => format!("remove the rate limit of user {name:?}"),
                    _ => format!("limit user {name:?} to {rate} calls per second at each node"),
                },
            ),
            AuthCommand::User(UserCommand::Remove { name, .. }) => {
                (Change::RemoveUser(name.clone()), format!("delete user {name:?} and its tokens"))
            }
            AuthCommand::Role(RoleCommand::Grant { role, access, scope, .. }) => {
                set_grant(encoding, role, scope, Some(*access))?
            }
            AuthCommand::Role(RoleCommand::Revoke { role, scope, .. }) => {
                set_grant(encoding, role, scope, None)?
            }
            AuthCommand::Role(RoleCommand::Remove { role, .. }) => {
                (Change::RemoveRole(role.clone()), format!("delete role {role:?}"))
            }
            AuthCommand::Token(TokenCommand::Create { user, ttl, .. }) => {
                // Round up, so that the token is valid for at least the TTL.
                let expires_at_s = ttl.map(|ttl| now_s + ttl.as_secs_f64().ceil() as u64 + 1);
                let (secret, stored) =
                    annulus_auth::generate_token(user, expires_at_s.unwrap_or(0))?;
                let id = stored.id.clone();
                token = Some(NewToken { id, user: user.clone(), token: secret, expires_at_s });
                (Change::AddToken(stored), format!("create a token for user {user:?}"))
            }
            // The argument is not shown, because it may be the token itself.
            AuthCommand::Token(TokenCommand::Revoke { id, .. }) => {
                (Change::RemoveToken(id.clone()), "revoke the token".to_owned())
            }
        };
        Ok(Some(Self { change, text, token }))
    }
}

fn set_grant(
    encoding: Encoding,
    role: &str,
    scope: &Scope,
    access: Option<KeyAccess>,
) -> Result<(Change, String), Error> {
    let prefix = encoding.decode("prefix", scope.prefix.as_deref().unwrap_or_default())?;
    if prefix.is_empty() && !scope.all {
        // An unset shell variable must not grant access to everything.
        return Err(Error::bad_request("prefix", "is empty; pass --all to select every key"));
    }
    let grant = v1::PrefixGrant {
        prefix,
        read: matches!(access, Some(KeyAccess::Read | KeyAccess::Readwrite)),
        write: matches!(access, Some(KeyAccess::Write | KeyAccess::Readwrite)),
    };
    let mut text =
        format!("set the access of role {role:?} to {}", views::grant_text(encoding, &grant));
    if scope.prefix.as_ref().is_some_and(|prefix| prefix.ends_with('*')) {
        text.push_str(" (a prefix is not a pattern)");
    }
    Ok((Change::SetGrant(v1::RoleGrant { role: role.to_owned(), grant: Some(grant) }), text))
}

async fn submit(context: &Context, request: Request, consent: &Consent) -> Result<Answer, Error> {
    let Request { change, text, token } = request;
    if !consent::confirm(consent, &text).await? {
        return Ok(consent::declined());
    }
    let admin = context.connect_for_bulk().await?.admin();
    if is_removal(&change) {
        let status = admin.auth().await.map_err(nothing_applied)?;
        if let Some(what) = missing(&status.policy.clone().unwrap_or_default(), &change) {
            let warning =
                privileged::warning(&change, &status).map(|it| format!("warning: {it}\n"));
            let err = format!("{what}; nothing was changed\n{}", warning.unwrap_or_default());
            return Ok(Answer { err, code: exit::NO, ..Answer::default() });
        }
    }
    let mut status = admin.change_auth(change.clone(), consent.dry_run).await?;
    if !consent.dry_run {
        let _ = tokio::time::timeout(context.limit, wait_for_nodes(&admin, &mut status)).await;
    }
    let mut view = ChangeView::new(text, consent.dry_run, &status, token);
    view.warning = privileged::warning(&change, &status);
    Ok(view.answer(context.format))
}

fn is_removal(change: &Change) -> bool {
    missing(&v1::AuthPolicy::default(), change).is_some()
}

/// Explains why a removal has nothing to remove. The cluster would accept it, and a typo would then pass for a
/// revocation.
fn missing(policy: &v1::AuthPolicy, change: &Change) -> Option<String> {
    let user = |name: &str| policy.users.iter().find(|user| user.name == name);
    let role = |name: &str| policy.roles.iter().find(|role| role.name == name);
    match change {
        Change::RemoveUser(name) if user(name).is_none() => {
            Some(format!("there is no user {name:?}"))
        }
        Change::RemoveRole(name) if role(name).is_none() => {
            Some(format!("there is no custom role {name:?}"))
        }
        Change::RemoveToken(id) if policy.tokens.iter().all(|token| token.id != *id) => {
            Some("no token has this id (see `kvctl auth token list`)".to_owned())
        }
        Change::RemoveUserRoles(v1::UserRoles { user: name, roles }) => {
            let has = |role: &String| user(name).is_some_and(|user| user.roles.contains(role));
            let role = roles.iter().find(|role| !has(role))?;
            Some(format!("user {name:?} does not have the role {role:?}"))
        }
        Change::SetGrant(v1::RoleGrant { role: name, grant: Some(grant) })
            if !grant.read && !grant.write =>
        {
            let mut grants = role(name).into_iter().flat_map(|role| &role.grants);
            let is_granted = grants.any(|granted| granted.prefix == grant.prefix);
            (!is_granted).then(|| format!("role {name:?} has no grant for exactly this prefix"))
        }
        _ => None,
    }
}

/// Updates the nodes of `status` until the responding ones have its policy.
async fn wait_for_nodes(admin: &Admin, status: &mut v1::AuthStatus) {
    while !views::pending_nodes(status).is_empty() {
        tokio::time::sleep(POLL_INTERVAL).await;
        match admin.auth().await {
            Ok(latest) => status.nodes = latest.nodes,
            Err(error) if exit_code(&error) == exit::UNAVAILABLE => {}
            // The change may have revoked the caller's own access.
            Err(_) => return,
        }
    }
}

#[cfg(test)]
mod tests;
