//! A caller's credential, and its form in `RequestHeader.on_behalf_of`.
//!
//! A bearer token takes precedence over a client certificate, and an invalid token never falls back to it.
//!
//! A forwarded user's groups follow its name, each after a tab. A node that does not know groups takes the whole text
//! for the name of a user without roles, and refuses the call.

use std::net::SocketAddr;

use crate::change::check_name;
use crate::jwt::{self, Jwks};
use crate::token::{Sha256, is_api_token, sha256};

// No user's name contains a control character, so these markers cannot be forged with one.
pub(crate) const NODE: &str = "\tnode";
pub(crate) const ANONYMOUS: &str = "\tanonymous";
pub(crate) const ADMIN_SUFFIX: &str = "\tadmin";

/// Enough for a JWT with 600 group ids. The client libraries have the same limit.
pub const MAX_TOKEN_BYTES: usize = 32 * 1024;
pub(crate) const TOO_LONG: &str =
    "the token is above the limit of 32768 bytes; have its issuer include fewer groups or claims";

/// The facts that the transport has verified about a connection.
#[derive(Clone, Debug, Default)]
pub struct Connection {
    /// Whether the other side has a node certificate, or uses the peer port of a node that accepts plain text.
    pub is_node: bool,
    /// The common name of a client certificate.
    pub common_name: Option<String>,
    /// The expiry time of that certificate, in seconds since the Unix epoch.
    pub expires_at_s: Option<u64>,
    /// The other side's address, for the audit log.
    pub remote: Option<SocketAddr>,
    /// Whether the other side uses plain text although the node has certificates.
    pub skips_tls: bool,
}

#[derive(Clone)]
pub(crate) enum Identity {
    Node,
    Anonymous,
    /// An unusable credential, with the reason.
    Invalid(&'static str),
    /// `is_admin` is set if the name is one of the node's admin names.
    Certificate {
        name: String,
        is_admin: bool,
        expires_at_s: Option<u64>,
    },
    /// The hash of an API token. The policy decides whether it is valid.
    Token(Sha256),
    Jwt(jwt::Verified),
    /// A user whom another node has authenticated.
    Forwarded {
        name: String,
        is_admin: bool,
        groups: Vec<String>,
    },
}

impl Identity {
    pub(crate) fn of_certificate(connection: &Connection, admin_names: &[String]) -> Self {
        let Some(name) = connection.common_name.clone() else { return Self::Anonymous };
        let is_reserved =
            [jwt::USER_PREFIX, jwt::GROUP_PREFIX].iter().any(|it| name.starts_with(it));
        if check_name("user", &name).is_err() || is_reserved {
            return Self::Invalid("the certificate's common name is not a valid user name");
        }
        let is_admin = admin_names.contains(&name);
        Self::Certificate { name, is_admin, expires_at_s: connection.expires_at_s }
    }

    pub(crate) fn of_header(authorization: &[u8], jwks: Option<&Jwks>, now_s: u64) -> Self {
        let parts = str::from_utf8(authorization).ok().and_then(|text| text.trim().split_once(' '));
        let Some((_, token)) = parts.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"))
        else {
            return Self::Invalid("the authorization header is not `Bearer TOKEN`");
        };
        let token = token.trim();
        match jwks {
            _ if token.len() > MAX_TOKEN_BYTES => Self::Invalid(TOO_LONG),
            _ if is_api_token(token) => Self::Token(sha256(token.as_bytes())),
            Some(jwks) => jwks.verify(token, now_s).map_or_else(Self::Invalid, Self::Jwt),
            None => Self::Invalid("the token is not an API token, and this node has no JWKS file"),
        }
    }

    pub(crate) fn of_forwarded(text: &str) -> Self {
        if text == ANONYMOUS {
            return Self::Anonymous;
        }
        let admin = text.strip_suffix(ADMIN_SUFFIX);
        let mut parts = admin.unwrap_or(text).split('\t').map(str::to_owned);
        let name = parts.next().unwrap_or_default();
        let groups = parts.filter(|part| part.starts_with(jwt::GROUP_PREFIX)).collect();
        Self::Forwarded { name, is_admin: admin.is_some(), groups }
    }

    /// The names under which the policy may give the caller further roles.
    pub(crate) fn groups(&self) -> &[String] {
        match self {
            Self::Jwt(jwt::Verified { groups, .. }) | Self::Forwarded { groups, .. } => groups,
            _ => &[],
        }
    }

    /// Whether the caller has the admin role under every policy.
    pub(crate) fn is_always_admin(&self) -> bool {
        matches!(
            self,
            Self::Node
                | Self::Certificate { is_admin: true, .. }
                | Self::Forwarded { is_admin: true, .. }
        )
    }

    /// The kind of credential, for `WhoAmI` and the audit log.
    pub(crate) fn method(&self) -> &'static str {
        match self {
            Self::Node | Self::Certificate { .. } => "certificate",
            Self::Anonymous | Self::Invalid(_) => "none",
            Self::Token(_) => "token",
            Self::Jwt(_) => "jwt",
            Self::Forwarded { .. } => "forwarded",
        }
    }
}
