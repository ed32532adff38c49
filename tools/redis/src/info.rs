//! The reply to `INFO`. Its section "Memory" describes the quota of the connection's database.
//!
//! Invariant: the policy is `noeviction` only if a node has said that no cache covers any of the user's keys in the
//! database. Job queues and tagged caches check that field before they rely on their keys.

use bytes::Bytes;

use crate::quota::Quota;
use crate::reply::{Outcome, Reply};
use crate::session::Session;
use crate::view::stored_key;

/// Libraries choose commands by this version. It is the first that has all supported ones.
pub const REDIS_VERSION: &str = "7.0.0";

pub async fn info(session: &Session, wanted: &[Bytes]) -> Outcome {
    let names = |title: &str| wanted.iter().any(|arg| arg.eq_ignore_ascii_case(title.as_bytes()));
    let wants_all = wanted.is_empty() || ["all", "default", "everything"].into_iter().any(names);
    let executor = session.executor()?;
    let quotas = if wants_all || names("Memory") {
        executor.quotas.latest(&executor.client).await
    } else {
        None
    };
    let version = env!("CARGO_PKG_VERSION");
    let metrics = &session.gateway.metrics;
    let sections = [
        (
            "Server",
            format!(
                "redis_version:{REDIS_VERSION}\r\nredis_mode:standalone\r\nannulus_version:{version}"
            ),
        ),
        ("Clients", format!("connected_clients:{}", metrics.connections.get())),
        (
            "Memory",
            memory(quotas.as_deref(), session.db, metrics.memory_bytes.get().unsigned_abs()),
        ),
        ("Persistence", "loading:0".to_owned()),
        ("Replication", "role:master\r\nconnected_slaves:0".to_owned()),
        ("Cluster", "cluster_enabled:0".to_owned()),
    ];
    let chosen = sections.iter().filter(|(title, _)| wants_all || names(title));
    let texts = Vec::from_iter(chosen.map(|(title, fields)| format!("# {title}\r\n{fields}\r\n")));
    Ok(Reply::Text(texts.join("\r\n")))
}

fn memory(quotas: Option<&[Quota]>, db: u8, gateway_bytes: u64) -> String {
    let Some(quotas) = quotas else {
        return format!("used_memory:{gateway_bytes}\r\nmaxmemory_policy:unknown");
    };
    let database = stored_key(db, b"");
    let covering = quotas.iter().find(|quota| database.starts_with(&quota.prefix));
    let inner = quotas.iter().filter(|quota| quota.prefix.starts_with(&database));
    let evicts = inner.chain(covering).any(|quota| quota.evicts);
    let policy = if evicts { "allkeys-lru" } else { "noeviction" };
    let max_keys = covering.and_then(|quota| quota.max_keys).unwrap_or(0);
    // Health checks divide one figure by the other, so both must measure the same thing.
    let (used_bytes, max_bytes) = match covering {
        Some(Quota { max_bytes: Some(limit), used_bytes, .. }) => (used_bytes.unwrap_or(0), *limit),
        _ => (gateway_bytes, 0),
    };
    format!(
        "used_memory:{used_bytes}\r\nmaxmemory:{max_bytes}\r\nmaxmemory_policy:{policy}\r\nannulus_max_keys:{max_keys}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_describes_the_quotas_that_overlap_with_the_database() {
        for (prefix, evicts, used, max, policy) in [
            ("redis/1/", true, 40, 100, "allkeys-lru"),
            ("redis/1/", false, 40, 100, "noeviction"),
            ("redis/", true, 40, 100, "allkeys-lru"),
            ("redis/1/pages:", true, 7, 0, "allkeys-lru"),
            ("redis/10/", true, 7, 0, "noeviction"),
        ] {
            let quota = Quota {
                prefix: prefix.into(),
                max_bytes: Some(100),
                used_bytes: Some(40),
                evicts,
                ..Quota::default()
            };
            let section = memory(Some(&[quota]), 1, 7);
            let expected =
                format!("used_memory:{used}\r\nmaxmemory:{max}\r\nmaxmemory_policy:{policy}\r\n");
            assert!(section.starts_with(&expected), "{prefix}: {section}");
        }
        assert!(memory(None, 1, 7).ends_with("maxmemory_policy:unknown"));
    }
}
