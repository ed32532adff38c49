//! The JSON and table output of `auth`.

use std::time::{Duration, UNIX_EPOCH};

use annulus_auth::{ADMIN, MONITOR, OPERATOR};
use annulus_proto::v1;
use annulus_text::encoding::Encoding;
use annulus_text::json::BytesField;
use annulus_text::table::{Table, commas, numbers, or_dash, pairs, words};
use serde::Serialize;

use super::privileged;
use crate::output::{Answer, Format};

/// The end of the year 9999, which is the last time that RFC 3339 can express.
const MAX_PRINTED_S: u64 = 253_402_300_799;

const BUILT_IN_ROLES: [(&str, &str); 3] = [
    (ADMIN, "everything"),
    (OPERATOR, "inspect and change the cluster; no keys"),
    (MONITOR, "inspect the cluster and read its metrics; no keys"),
];

/// The result of a change.
#[derive(Serialize)]
pub struct ChangeView {
    change: String,
    dry_run: bool,
    version: u64,
    enabled: bool,
    /// Nodes that respond, but have not confirmed the change.
    pending_nodes: Vec<u64>,
    unreachable_nodes: Vec<u64>,
    /// The rights that the user keeps despite the change.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
    #[serde(flatten)]
    token: Option<NewToken>,
}

/// A token with its secret. It has no `Debug`, so that it cannot end up in a message.
#[derive(Serialize)]
pub struct NewToken {
    pub id: String,
    pub user: String,
    pub token: String,
    pub expires_at_s: Option<u64>,
}

/// The responding nodes that enforce an older policy than that of `status`.
pub fn pending_nodes(status: &v1::AuthStatus) -> Vec<u64> {
    let version = status.policy.as_ref().map_or(0, |policy| policy.version);
    let nodes = status.nodes.iter();
    nodes
        .filter(|it| it.policy_version.is_some_and(|has| has < version))
        .map(|it| it.node)
        .collect()
}

impl ChangeView {
    pub fn new(
        change: String,
        dry_run: bool,
        status: &v1::AuthStatus,
        token: Option<NewToken>,
    ) -> Self {
        let unreachable = status.nodes.iter().filter(|it| it.policy_version.is_none());
        Self {
            change,
            dry_run,
            version: status.policy.as_ref().map_or(0, |policy| policy.version),
            enabled: status.policy.as_ref().is_some_and(|policy| policy.enabled),
            pending_nodes: if dry_run { Vec::new() } else { pending_nodes(status) },
            unreachable_nodes: unreachable.map(|it| it.node).collect(),
            warning: None,
            token: token.filter(|_| !dry_run),
        }
    }

    pub fn answer(&self, format: Format) -> Answer {
        let mut notes = Vec::new();
        for (nodes, what) in [
            (&self.pending_nodes, "have not confirmed the change yet"),
            (&self.unreachable_nodes, "do not respond, and keep their old policy until they do"),
        ] {
            if !nodes.is_empty() {
                notes.push(format!("these nodes {what}: {}", commas(nodes)));
            }
        }
        let answer = Answer::one(format, self, |view| match &view.token {
            Some(NewToken { id, token, .. }) => {
                notes.push(format!("the token has the id {id}, and cannot be shown again"));
                format!("{token}\n")
            }
            None => format!("{}{}\n", if view.dry_run { "would " } else { "done: " }, view.change),
        });
        let notes = notes.iter().map(|note| ["note: ", note, "\n"].concat());
        let warning = self.warning.iter().map(|warning| ["warning: ", warning, "\n"].concat());
        Answer { err: notes.chain(warning).collect(), ..answer }
    }
}

#[derive(Serialize)]
struct GrantView {
    #[serde(flatten)]
    prefix: BytesField,
    read: bool,
    write: bool,
}

fn grant_views(grants: &[v1::PrefixGrant]) -> Vec<GrantView> {
    let view = |grant: &v1::PrefixGrant| {
        let prefix = BytesField::new("prefix", &grant.prefix);
        GrantView { prefix, read: grant.read, write: grant.write }
    };
    grants.iter().map(view).collect()
}

/// For example `read on prefix "shop/"`.
pub fn grant_text(encoding: Encoding, grant: &v1::PrefixGrant) -> String {
    let access = match (grant.read, grant.write) {
        (true, true) => "readwrite",
        (true, false) => "read",
        (false, true) => "write",
        (false, false) => "none",
    };
    match encoding.show(&grant.prefix) {
        _ if grant.prefix.is_empty() => format!("{access} on all keys"),
        (prefix, false) => format!("{access} on prefix {prefix:?}"),
        (prefix, true) => format!("{access} on prefix {prefix:?} (base64)"),
    }
}

fn grants_text(encoding: Encoding, grants: &[v1::PrefixGrant]) -> String {
    commas(grants.iter().map(|grant| grant_text(encoding, grant)))
}

fn enforcement(enabled: bool) -> String {
    if enabled { "enabled" } else { "disabled" }.to_owned()
}

pub fn status(format: Format, policy: &v1::AuthPolicy, nodes: &[v1::NodeAuth]) -> Answer {
    #[derive(Serialize)]
    struct StatusView {
        enabled: bool,
        version: u64,
        users: usize,
        roles: usize,
        tokens: usize,
        nodes: Vec<NodeView>,
    }
    #[derive(Serialize)]
    struct NodeView {
        node: u64,
        policy_version: Option<u64>,
        requires_tls: bool,
    }
    let node = |it: &v1::NodeAuth| NodeView {
        node: it.node,
        policy_version: it.policy_version,
        requires_tls: it.requires_tls,
    };
    let view = StatusView {
        enabled: policy.enabled,
        version: policy.version,
        users: policy.users.len(),
        roles: policy.roles.len(),
        tokens: policy.tokens.len(),
        nodes: nodes.iter().map(node).collect(),
    };
    Answer::one(format, &view, |view| {
        let summary = pairs(&[
            ("access control", enforcement(view.enabled)),
            ("policy version", view.version.to_string()),
            ("users", view.users.to_string()),
            ("custom roles", view.roles.to_string()),
            ("tokens", view.tokens.to_string()),
        ]);
        let nodes = Table::of(
            &view.nodes,
            [
                (numbers("node"), |it| it.node.to_string()),
                (numbers("policy version"), |it| or_dash(it.policy_version)),
                (words("requires TLS"), |it| {
                    or_dash(it.policy_version.map(|_| if it.requires_tls { "yes" } else { "no" }))
                }),
            ],
        );
        format!("{summary}\n{nodes}")
    })
}

pub fn whoami(format: Format, encoding: Encoding, reply: &v1::WhoAmIReply) -> Answer {
    #[derive(Serialize)]
    struct CallerView<'a> {
        user: Option<&'a String>,
        method: &'a str,
        roles: &'a [String],
        grants: Vec<GrantView>,
        enabled: bool,
        groups: &'a [String],
        privileged_by: Option<&'a String>,
    }
    let view = CallerView {
        user: Some(&reply.user).filter(|user| !user.is_empty()),
        method: &reply.method,
        roles: &reply.roles,
        grants: grant_views(&reply.grants),
        enabled: reply.enabled,
        groups: &reply.groups,
        privileged_by: Some(&reply.privileged_by).filter(|reason| !reason.is_empty()),
    };
    Answer::one(format, &view, |view| {
        let source = match reply.privileged_by.as_str() {
            "" if view.roles.is_empty() && view.user.is_some() => {
                " (an admin can grant one with `kvctl auth user add`)".to_owned()
            }
            "" if view.groups.is_empty() => String::new(),
            "" => format!(" (as a member of {})", commas(view.groups)),
            "node" => " (a node's certificate, whatever the policy says)".to_owned(),
            setting => format!(" (through --{setting}, whatever the policy says)"),
        };
        pairs(&[
            ("user", or_dash(view.user)),
            ("credential", view.method.to_owned()),
            ("roles", commas(view.roles) + &source),
            ("keys", grants_text(encoding, &reply.grants)),
            ("access control", enforcement(view.enabled)),
        ])
    })
}

pub fn users(
    format: Format,
    policy: &v1::AuthPolicy,
    names: Option<&v1::PrivilegedNames>,
) -> Answer {
    #[derive(Serialize)]
    struct UserView {
        name: String,
        roles: Vec<String>,
        rate_limit: Option<u32>,
        /// The setting through which a certificate with this name has every right.
        #[serde(skip_serializing_if = "Option::is_none")]
        privileged_by: Option<&'static str>,
    }
    let view = |user: &v1::AuthUser| UserView {
        name: user.name.clone(),
        roles: user.roles.clone(),
        rate_limit: Some(user.rate_limit).filter(|rate| *rate > 0),
        privileged_by: names.and_then(|names| privileged::setting_of(&user.name, names)),
    };
    let views: Vec<_> = policy.users.iter().map(view).collect();
    let answer = Answer::list(format, &views, |views| {
        let table = Table::of(
            views,
            [
                (words("user"), |it| it.name.clone()),
                (words("roles"), |it| commas(&it.roles)),
                (numbers("calls/s"), |it| or_dash(it.rate_limit)),
            ],
        );
        table.to_string()
    });
    let err = if format == Format::Table { privileged::note(names) } else { String::new() };
    Answer { err, ..answer }
}

pub fn roles(format: Format, encoding: Encoding, policy: &v1::AuthPolicy) -> Answer {
    #[derive(Serialize)]
    struct RoleView {
        name: String,
        built_in: bool,
        grants: Vec<GrantView>,
        #[serde(skip)]
        access: String,
    }
    let built_in = BUILT_IN_ROLES.map(|(name, access)| RoleView {
        name: name.to_owned(),
        built_in: true,
        grants: Vec::new(),
        access: access.to_owned(),
    });
    let custom = policy.roles.iter().map(|role| RoleView {
        name: role.name.clone(),
        built_in: false,
        grants: grant_views(&role.grants),
        access: grants_text(encoding, &role.grants),
    });
    let views: Vec<_> = built_in.into_iter().chain(custom).collect();
    Answer::list(format, &views, |views| {
        let table = Table::of(
            views,
            [(words("role"), |it| it.name.clone()), (words("access"), |it| it.access.clone())],
        );
        table.to_string()
    })
}

pub fn tokens(format: Format, policy: &v1::AuthPolicy, now_s: u64) -> Answer {
    #[derive(Serialize)]
    struct TokenView {
        id: String,
        user: String,
        expires_at_s: Option<u64>,
        expired: bool,
    }
    let view = |token: &v1::ApiToken| TokenView {
        id: token.id.clone(),
        user: token.user.clone(),
        expires_at_s: Some(token.expires_at_s).filter(|at_s| *at_s > 0),
        expired: (1..=now_s).contains(&token.expires_at_s),
    };
    let views: Vec<_> = policy.tokens.iter().map(view).collect();
    Answer::list(format, &views, |views| {
        let table = Table::of(
            views,
            [
                (words("id"), |it| it.id.clone()),
                (words("user"), |it| it.user.clone()),
                (words("expires"), |it| expiry_text(it.expires_at_s, it.expired)),
            ],
        );
        table.to_string()
    })
}

fn expiry_text(at_s: Option<u64>, expired: bool) -> String {
    let Some(at_s) = at_s else { return "never".to_owned() };
    let time = UNIX_EPOCH + Duration::from_secs(at_s.min(MAX_PRINTED_S));
    format!(
        "{}{}",
        humantime::format_rfc3339_seconds(time),
        if expired { " (expired)" } else { "" }
    )
}
