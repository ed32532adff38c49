//! Arguments of `auth`.

use std::time::Duration;

use annulus_text::units::{count_in, parse_duration};
use clap::{Args, Subcommand, ValueEnum};

use crate::consent::Consent;

pub const HELP: &str = "\
A user is the common name of a client certificate, the user of an API token, or jwt: and the subject of a JWT.
The roles admin, operator and monitor are built in. Other roles give access to keys by prefix.
A change returns once the responding nodes enforce it; --timeout applies to each request and to that wait.

Examples:
  kvctl auth user add ada admin
  kvctl auth role grant shop readwrite --prefix shop/
  kvctl auth user add checkout shop
  kvctl auth token create checkout --ttl 90d --yes -o value > checkout.token
  kvctl auth enable
  kvctl auth whoami --token-file checkout.token";

#[derive(Debug, Args)]
pub struct Auth {
    #[command(subcommand)]
    pub command: AuthCommand,
}

#[derive(Debug, Subcommand)]
pub enum AuthCommand {
    /// Show whether access control is enabled, and the policy version that each node enforces
    Status,
    /// Show your user name, roles and key access
    Whoami,
    /// Deny everything that the policy does not allow
    Enable(Consent),
    /// Allow every caller everything; the policy is kept
    Disable(Consent),
    /// Manage users and their roles
    #[command(subcommand)]
    User(UserCommand),
    /// Manage roles, which give access to keys by prefix
    #[command(subcommand)]
    Role(RoleCommand),
    /// Manage API tokens
    #[command(subcommand)]
    Token(TokenCommand),
}

#[derive(Debug, Subcommand)]
pub enum UserCommand {
    /// Give roles to a user, and create the user if necessary
    #[command(visible_alias = "grant")]
    Add {
        /// User name
        name: String,
        /// Roles to give
        #[arg(value_name = "ROLE")]
        roles: Vec<String>,
        #[command(flatten)]
        consent: Consent,
    },
    /// Take roles from a user
    Revoke {
        /// User name
        name: String,
        /// Roles to take
        #[arg(value_name = "ROLE", required = true)]
        roles: Vec<String>,
        #[command(flatten)]
        consent: Consent,
    },
    /// Limit a user's request rate
    Limit {
        /// User name
        name: String,
        /// Calls per second at each node; 0 removes the limit
        #[arg(value_name = "N", value_parser = count_in(0..=u32::MAX))]
        rate: u32,
        #[command(flatten)]
        consent: Consent,
    },
    /// Delete a user and its tokens
    Remove {
        /// User name
        name: String,
        #[command(flatten)]
        consent: Consent,
    },
    /// List users with their roles and rate limits
    List,
}

#[derive(Debug, Subcommand)]
pub enum RoleCommand {
    /// Set a role's access to a prefix, and create the role if necessary
    Grant {
        /// Role name
        role: String,
        /// Access to give; it replaces the role's earlier access to the same prefix
        #[arg(value_enum)]
        access: KeyAccess,
        #[command(flatten)]
        scope: Scope,
        #[command(flatten)]
        consent: Consent,
    },
    /// Remove a role's access to a prefix
    Revoke {
        /// Role name
        role: String,
        #[command(flatten)]
        scope: Scope,
        #[command(flatten)]
        consent: Consent,
    },
    /// Delete a role, and take it from its users
    Remove {
        /// Role name
        role: String,
        #[command(flatten)]
        consent: Consent,
    },
    /// List roles with their key access
    List,
}

/// The access that a grant gives. Write access does not include read access.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum KeyAccess {
    Read,
    Write,
    Readwrite,
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
pub struct Scope {
    /// The keys that start with this text; it is not a pattern
    #[arg(long, value_name = "P")]
    pub prefix: Option<String>,
    /// All keys
    #[arg(long)]
    pub all: bool,
}

#[derive(Debug, Subcommand)]
pub enum TokenCommand {
    /// Create a token and print it; it cannot be shown again, because the cluster stores only its hash
    Create {
        /// The user that the token authenticates
        user: String,
        /// Expire the token after this time, such as 12h or 90d [default: never]
        #[arg(long, value_name = "TIME", value_parser = parse_duration)]
        ttl: Option<Duration>,
        #[command(flatten)]
        consent: Consent,
    },
    /// List tokens with their id, user and expiry time
    List,
    /// Revoke a token
    Revoke {
        /// Token id, from `kvctl auth token list`
        id: String,
        #[command(flatten)]
        consent: Consent,
    },
}

impl Auth {
    /// The flags of a change, or `None` for a query.
    #[must_use]
    pub fn consent(&self) -> Option<&Consent> {
        match &self.command {
            AuthCommand::Status
            | AuthCommand::Whoami
            | AuthCommand::User(UserCommand::List)
            | AuthCommand::Role(RoleCommand::List)
            | AuthCommand::Token(TokenCommand::List) => None,
            AuthCommand::Enable(consent)
            | AuthCommand::Disable(consent)
            | AuthCommand::User(
                UserCommand::Add { consent, .. }
                | UserCommand::Revoke { consent, .. }
                | UserCommand::Limit { consent, .. }
                | UserCommand::Remove { consent, .. },
            )
            | AuthCommand::Role(
                RoleCommand::Grant { consent, .. }
                | RoleCommand::Revoke { consent, .. }
                | RoleCommand::Remove { consent, .. },
            )
            | AuthCommand::Token(
                TokenCommand::Create { consent, .. } | TokenCommand::Revoke { consent, .. },
            ) => Some(consent),
        }
    }

    /// Whether this is `token create`.
    #[must_use]
    pub fn creates_token(&self) -> bool {
        matches!(self.command, AuthCommand::Token(TokenCommand::Create { .. }))
    }
}
