//! The cluster that an operation works on, and the caller's rights in it.
//!
//! Operations check these rights first, because the cluster records every refused call in its audit log.

use std::collections::BTreeMap;
use std::time::Duration;

use annulus_client::{Backup, Client, Error};
use annulus_proto::v1::{PrefixGrant, WhoAmIReply};
use annulus_types::{Revision, ShardId, token_of};
use bytes::Bytes;
use futures_util::future::try_join_all;
use tokio::time::Instant;

use crate::observer::Observer;

/// Most failovers end within this time, and need no notice.
const QUIET_WAIT: Duration = Duration::from_secs(3);

/// A connected client. The caller closes it after the operation.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Connection {
    pub client: Client,
    /// The deadline of each request, which must be the one that `client` was built with.
    pub timeout: Duration,
    /// Must be set if `client` uses TLS. Otherwise the cluster is assumed to have no access control.
    pub uses_tls: bool,
}

impl Connection {
    /// Describes a client without TLS.
    pub fn new(client: Client, timeout: Duration) -> Self {
        Self { client, timeout, uses_tls: false }
    }

    /// The caller's identity and rights, if they are known.
    pub(crate) async fn caller(&self) -> Option<WhoAmIReply> {
        if self.uses_tls { self.client.who_am_i().await.ok() } else { None }
    }
}

/// Takes a cut. If its attempts keep failing, tells `observer` the reason once. The cut may lack the values up to the
/// revisions in `base`.
pub async fn take_cut(
    client: &Client,
    base: &[(ShardId, Revision)],
    observer: &dyn Observer,
) -> Result<Backup, Error> {
    let (started, mut has_told) = (Instant::now(), false);
    let on_retry = |reason: &str| {
        if !has_told && started.elapsed() >= QUIET_WAIT {
            has_told = true;
            let reason = reason.replace(char::is_control, " ");
            observer
                .notice(&format!("warning: cannot take a consistent cut yet: {reason}; retrying"));
        }
    };
    Box::pin(client.backup_since(base, on_retry)).await
}

/// Watches report leases from the same state machine version that has atomic reads, and groups reach it one by one.
/// A read in each group needs no grant beyond the prefix.
pub async fn check_reports_leases(client: &Client, prefix: &[u8]) -> Result<(), Error> {
    let routes = client.routes().await?;
    let key = |n: usize| Bytes::from([prefix, n.to_string().as_bytes()].concat());
    let in_group = |key: Bytes| Some((routes.shard_of(token_of(&key))?.group, key));
    let keys = (0..32 * routes.shards.len()).map(key).filter_map(in_group);
    let read = |key| client.txn_get([key]).into_future();
    let reads = BTreeMap::from_iter(keys).into_values().map(read);
    try_join_all(reads).await.map(drop)
}

pub fn may_read(grants: &[PrefixGrant], key: &[u8]) -> bool {
    grants.iter().any(|grant| grant.read && key.starts_with(&grant.prefix))
}

/// Whether `grants` allow writing `key`. A conditional write needs read access too.
pub fn may_write(grants: &[PrefixGrant], key: &[u8], is_conditional: bool) -> bool {
    grants.iter().any(|grant| grant.write && key.starts_with(&grant.prefix))
        && (!is_conditional || may_read(grants, key))
}

/// Selects the cryptography for TLS connections to S3 and Redis.
pub fn install_tls_provider() {
    // This fails only if a provider is already installed.
    #[expect(
        deprecated,
        reason = "ring is the provider in this build; it lacks post-quantum key exchange"
    )]
    let _ = rustls::crypto::ring::default_provider().install_default();
}
