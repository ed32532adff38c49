//! The access policy, the cluster settings and the quotas, as the JSON document that a backup stores next to its keys.
//!
//! `docs/backup-format.md` specifies the document. Readers ignore unknown fields, so a field that restricts access
//! needs a new version. Tokens are stored as hashes, which cannot be used to log in.
//!
//! A part that cannot be read never fails the backup. It is `null`, and `omitted` says why.

use annulus_auth::{ADMIN, MONITOR, OPERATOR};
use annulus_client::{Admin, Error, ErrorKind};
use annulus_proto::v1;
use annulus_text::json::json_line;
use bytes::Bytes;
use prost::Message;
use serde::{Deserialize, Serialize};

use crate::connection::Connection;
use crate::quotas;

const VERSION: u32 = 1;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Configuration {
    pub version: u32,
    /// Whether access control was on, or `None` if no node said so.
    pub access_control: Option<bool>,
    pub policy: Option<Policy>,
    pub settings: Option<Settings>,
    /// The quotas are read and omitted together with the settings.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub quotas: Vec<Quota>,
    /// One sentence for each missing part.
    #[serde(default)]
    pub omitted: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Policy {
    pub users: Vec<User>,
    pub roles: Vec<Role>,
    pub tokens: Vec<Token>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    pub name: String,
    pub roles: Vec<String>,
    pub rate_limit: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Role {
    pub name: String,
    pub grants: Vec<Grant>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    #[serde(with = "hex_text")]
    pub prefix_hex: Bytes,
    pub read: bool,
    pub write: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    pub id: String,
    pub user: String,
    #[serde(with = "hex_text")]
    pub sha256: Bytes,
    pub expires_at_s: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    pub down_after_ms: u64,
    pub rebalance_manual: bool,
    pub paused: bool,
    /// `None` if the cluster's release cannot split groups. So is `max_group_bytes`.
    pub growth: Option<bool>,
    pub max_group_bytes: Option<u64>,
    /// 0 if merging is off. `None` if the cluster's release cannot merge groups.
    pub merge_after_ms: Option<u64>,
    /// `None` if the cluster's release balances only shards. So is `balance_after_ms`.
    pub balance: Option<Balance>,
    pub balance_after_ms: Option<u64>,
}

/// The value of the setting `balance`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Balance {
    Shards,
    Size,
    Load,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quota {
    #[serde(with = "hex_text")]
    pub prefix_hex: Bytes,
    pub max_bytes: Option<u64>,
    pub max_keys: Option<u64>,
    pub evict: bool,
}

/// Returns the encoded document, and a note for each part that it omits.
pub async fn capture(connection: &Connection) -> (Vec<u8>, Vec<String>) {
    let caller = connection.caller().await;
    // A call that is bound to be refused would put a refusal into the audit log with every backup.
    let require = |roles: &[&str]| match &caller {
        Some(it) if it.enabled && !it.roles.iter().any(|role| roles.contains(&&**role)) => {
            Err(Error::refused(ErrorKind::Forbidden))
        }
        _ => Ok(()),
    };
    let admin = connection.client.admin();
    let (policy, settings) = tokio::join!(
        Box::pin(async {
            require(&[ADMIN])?;
            read_policy(&admin).await
        }),
        Box::pin(async {
            require(&[ADMIN, OPERATOR, MONITOR])?;
            let settings = Settings::read(&admin).await?;
            // A release that cannot merge has no quotas either, and would audit the unknown call.
            let quotas = match settings.merge_after_ms {
                Some(_) => quotas::list(&admin).await?,
                None => Vec::new(),
            };
            Ok::<_, Error>((settings, quotas))
        }),
    );
    let mut omitted = Vec::new();
    let mut omit = |part: &str, role: &str, error: Error| {
        omitted.push(match error.kind {
            ErrorKind::Forbidden => format!("the backup omits {part}, which needs the {role} role"),
            kind => format!("the backup omits {part}, which the manager did not send: {kind}"),
        });
    };
    let policy = policy.map_err(|e| omit("the access policy (users and roles)", ADMIN, e)).ok();
    let settings = settings.map_err(|e| omit("the list of settings", MONITOR, e)).ok();
    let (settings, quotas) = settings.unzip();
    let quotas = quotas.into_iter().flatten().map(Quota::from).collect();
    let access_control = match (&policy, &caller) {
        (Some(policy), _) => Some(policy.enabled),
        (None, Some(caller)) => Some(caller.enabled),
        (None, None) => (!connection.uses_tls).then_some(false),
    };
    let policy = policy.map(Policy::from);
    let document =
        Configuration { version: VERSION, access_control, policy, settings, quotas, omitted };
    (json_line(&document).into_bytes(), document.omitted)
}

/// Reads the policy from the manager's state, because `GetAuth` leaves out the token hashes.
pub async fn read_policy(admin: &Admin) -> Result<v1::AuthPolicy, Error> {
    let state = v1::ManagerState::decode(admin.export_manager().await?.state).map_err(|error| {
        Error::refused(ErrorKind::NotReady {
            reason: format!("the manager's state is invalid: {error}"),
        })
    })?;
    Ok(state.auth.unwrap_or_default())
}

impl Configuration {
    /// An error continues a sentence whose subject is the file.
    pub fn decode(bytes: &[u8]) -> Result<Self, String> {
        #[derive(Deserialize)]
        struct Header {
            version: u32,
        }
        let invalid = |error| format!("is invalid: {error}");
        match serde_json::from_slice(bytes).map_err(invalid)? {
            Header { version: VERSION } => serde_json::from_slice(bytes).map_err(invalid),
            Header { version } => Err(format!(
                "has version {version}, but this kvctl reads only version {VERSION}; use a newer kvctl"
            )),
        }
    }
}

impl Settings {
    pub async fn read(admin: &Admin) -> Result<Self, Error> {
        let v1::ClusterSettings { down_after_ms, rebalance_manual, paused } =
            admin.settings().await?;
        let status = match admin.growth().await {
            Err(error) if error.kind == ErrorKind::Unimplemented => None,
            status => Some(status?),
        };
        let merge_after_ms = status.as_ref().and_then(|it| it.merge_after_ms);
        let balancing = status.as_ref().and_then(|status| status.balance.as_ref());
        let balance_after_ms = balancing.map(|balancing| balancing.after_ms);
        let balance = balancing.map(|balancing| match balancing.mode() {
            v1::BalanceMode::Shards => Balance::Shards,
            v1::BalanceMode::Size => Balance::Size,
            v1::BalanceMode::Load => Balance::Load,
        });
        let (growth, max_group_bytes) = status.map(|it| (it.enabled, it.max_group_bytes)).unzip();
        Ok(Self {
            down_after_ms,
            rebalance_manual,
            paused,
            growth,
            max_group_bytes,
            merge_after_ms,
            balance,
            balance_after_ms,
        })
    }
}

impl From<v1::AuthPolicy> for Policy {
    fn from(policy: v1::AuthPolicy) -> Self {
        let user = |v1::AuthUser { name, roles, rate_limit }| User { name, roles, rate_limit };
        let grant =
            |v1::PrefixGrant { prefix, read, write }| Grant { prefix_hex: prefix, read, write };
        let role = |v1::AuthRole { name, grants }| Role {
            name,
            grants: grants.into_iter().map(grant).collect(),
        };
        let token = |v1::ApiToken { id, user, sha256, expires_at_s }| Token {
            id,
            user,
            sha256,
            expires_at_s,
        };
        Self {
            users: policy.users.into_iter().map(user).collect(),
            roles: policy.roles.into_iter().map(role).collect(),
            tokens: policy.tokens.into_iter().map(token).collect(),
        }
    }
}

impl From<v1::Quota> for Quota {
    fn from(v1::Quota { prefix, max_bytes, max_keys, evict }: v1::Quota) -> Self {
        Self { prefix_hex: prefix, max_bytes, max_keys, evict }
    }
}

impl From<&Quota> for v1::Quota {
    fn from(quota: &Quota) -> Self {
        let Quota { prefix_hex, max_bytes, max_keys, evict } = quota.clone();
        Self { prefix: prefix_hex, max_bytes, max_keys, evict }
    }
}

mod hex_text {
    use bytes::Bytes;
    use serde::{Deserialize, Deserializer, Serializer, de};

    pub fn serialize<S: Serializer>(bytes: &Bytes, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&hex::encode(bytes))
    }

    pub fn deserialize<'a, D: Deserializer<'a>>(deserializer: D) -> Result<Bytes, D::Error> {
        hex::decode(String::deserialize(deserializer)?).map(Bytes::from).map_err(de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn document_may_have_unknown_fields_but_not_an_unknown_version() {
        let text = r#"{"version":1,"access_control":true,"later":[1],"settings":null,"policy":{"users":[],
            "tokens":[],"roles":[{"name":"r","grants":[{"prefix_hex":"ff2f","read":true,"write":false}]}]}}"#;
        let document = Configuration::decode(text.as_bytes()).unwrap();
        assert_eq!(document.policy.as_ref().unwrap().roles[0].grants[0].prefix_hex, b"\xff/"[..]);
        assert_eq!(Configuration::decode(json_line(&document).as_bytes()), Ok(document));
        let newer = Configuration::decode(br#"{"version":2,"policy":7}"#).unwrap_err();
        assert!(newer.contains("use a newer kvctl"), "{newer}");
    }
}
