//! Executes `ListLeases` and `GetKeyLease` at a shard's leader, under a read grant.
//!
//! # Invariants
//!
//! - A caller sees only the leases that it may inspect.
//! - The keys of a lease are never filtered: a page with a key that the caller may not read is refused.
//! - A cursor names only an entry of its own page, so it reveals nothing more.

use std::collections::BTreeMap;
use std::sync::Arc;

use annulus_auth::Access;
use annulus_engine::EngineError;
use annulus_proto::v1;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_raft::Group;
use annulus_types::features::LEASE_VERSION;
use annulus_types::{Error, Owner, Receipt, Role};
use prost::Message as _;

use super::KvService;
use super::admit::Context;
use super::budget::Charge;
use crate::leases::{self, Listed};
use crate::operation::list_leases::{LeaseLookup, after_key, after_lease};
use crate::serving::{Serving, stale_route};
use crate::shards::{KeysRead, ReadFrom, ReadResult, Shard};

/// With the longest owner names, a page has about 300 KiB.
const PAGE_LEASES: usize = 1_000;
/// With the longest keys, a page has 1 MiB.
const PAGE_KEYS: usize = 256;

impl KvService {
    pub(super) async fn look_up_leases(
        &self,
        context: &Context,
        lookup: LeaseLookup,
        charge: &Charge<'_>,
    ) -> Result<Answer, Error> {
        charge.add(0)?;
        let serving = self.serving.get(&context.header)?;
        let (shard, group) = serving.locate(lookup.token())?;
        serving.check_version(&group, LEASE_VERSION)?;
        let grant = group.read_grant(context.header.strict, context.remaining()).await?;
        if grant.role == Role::Leader {
            serving.shards.leader_requests.add(shard.first_token(), 1);
        }
        let (table, shard_ms) = leases::table_of(serving, &shard, &group)?;
        let receipt = leases::receipt(serving, &shard, &group, grant, shard_ms);
        let (cluster, namespace) = (serving.cluster(), context.header.namespace);
        let owner = context.lease_owner().filter(|_| !context.caller.is_admin());
        let (shards, pinned) = (Arc::clone(&serving.shards), Arc::clone(&shard));

        let mut page = v1::ListLeasesReply::default();
        match lookup {
            LeaseLookup::Leases(after) => {
                let select = || table.page(after, owner, PAGE_LEASES);
                let listed = leases::list(serving, &shard, grant.term, shard_ms, select)?;
                page.next = listed.get(PAGE_LEASES - 1).map(|last| after_lease(last.lease));
                page.leases = describe(serving, context, &listed);
            }
            LeaseLookup::KeysOf { lease, token, after } if lease.belongs_to(cluster) => {
                if owner.is_some() {
                    serving.check_lease_owner(context, lease).await?;
                }
                let read = move || {
                    shards.leased_keys(&pinned, namespace, lease.into(), (token, &after), PAGE_KEYS)
                };
                page.keys = self.read_disk(serving, context, &group, read).await?;
                for key in &page.keys {
                    context.caller.check_key("list_leases", Access::Read, key)?;
                }
                page.next = page.keys.get(PAGE_KEYS - 1).map(after_key);
            }
            // A lease of another cluster counts as ended.
            LeaseLookup::KeysOf { .. } => {}
            LeaseLookup::Key(key) => {
                serving.quotas.touch([&key]);
                serving.wait_for_keys(&shard, std::slice::from_ref(&key), context.deadline).await?;
                let read = move || {
                    let read = shards.read_keys(&pinned, namespace, &[&key], 0, ReadFrom::Disk)?;
                    Ok(if let ReadResult::Found(found) = read { Some(found) } else { None })
                };
                let found = self.read_disk(serving, context, &group, read).await?;
                charge.add(found.bytes())?;
                return Ok(Answer::KeyLease(key_reply(serving, found, receipt)));
            }
        }
        page.next = page.next.or_else(|| next_shard(&shard));
        page.receipt = Some((&receipt).into());
        charge.add(page.encoded_len())?;
        Ok(Answer::LeasesListed(page))
    }

    /// Runs a read that returns `None` if its shard was replaced.
    async fn read_disk<T: Send + 'static>(
        &self,
        serving: &Serving,
        context: &Context,
        group: &Group,
        read: impl FnOnce() -> Result<Option<T>, EngineError> + Send + 'static,
    ) -> Result<T, Error> {
        let found = self.scanners.run(context.deadline, 0, read).await?.map_err(|error| {
            group.distrust(&error.to_string());
            serving.internal_error("lease lookup failed", &error)
        })?;
        found.ok_or_else(stale_route)
    }
}

fn next_shard(shard: &Shard) -> Option<v1::LeaseCursor> {
    shard.next_token().map(|token| v1::LeaseCursor { token: token.0, ..Default::default() })
}

fn describe(serving: &Serving, context: &Context, listed: &[Listed]) -> Vec<v1::ListedLease> {
    let mut names = BTreeMap::new();
    let mut name_of = |owner: Owner| {
        let hash = || format!("sha256:{:032x}", u128::from_be_bytes(owner.0));
        let name = || context.caller.name_of(owner).unwrap_or_else(hash);
        names.entry(owner).or_insert_with(name).clone()
    };
    let describe = |listed: &Listed| v1::ListedLease {
        lease: listed.lease.id(serving.cluster()).to_string(),
        ttl_ms: listed.stored.ttl_ms,
        remaining_ms: listed.remaining_ms,
        owner: listed.stored.owner.map(&mut name_of).unwrap_or_default(),
    };
    listed.iter().map(describe).collect()
}

fn key_reply(serving: &Serving, read: KeysRead, receipt: Receipt) -> v1::GetKeyLeaseReply {
    let receipt = Some((&Receipt { revision: read.head.revision, ..receipt }).into());
    let Some(found) = read.values.into_iter().next().flatten() else {
        return v1::GetKeyLeaseReply { receipt, ..Default::default() };
    };
    v1::GetKeyLeaseReply {
        receipt,
        version: found.revision.0,
        value: found.value,
        value_crc32: found.crc,
        lease: found.lease.map(|it| it.id(serving.cluster()).to_string()).unwrap_or_default(),
    }
}
