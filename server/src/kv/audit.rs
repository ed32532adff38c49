//! Selects the writes that are destructive or administrative, and describes them for the audit log.
//!
//! The shard's leader records them, whichever node the user contacted. A redirected attempt is not recorded.

use annulus_auth::{Action, Caller};
use annulus_proto::calls::KvRequest as _;
use annulus_proto::v1::pipeline_call::Call;
use annulus_types::limits::KEY_BYTES;
use annulus_types::{Error, KeyRange, LeaseId};

use crate::forwarding::should_forward;
use crate::serving::Serving;
use crate::shards::Shard;

/// A write that may need a record.
pub(super) struct Notable {
    caller: Caller,
    name: &'static str,
    kind: Kind,
}

enum Kind {
    /// A part of a range delete that has no record.
    Purge {
        detail: String,
        max_version: u64,
    },
    Advance {
        min_revision: u64,
    },
    Revoke {
        lease: LeaseId,
        purpose: String,
    },
}

impl Notable {
    pub(super) fn of(caller: &Caller, call: &Call) -> Option<Box<Self>> {
        let kind = match call {
            Call::Purge(purge) if !purge.declared => {
                // The call is not validated yet, and a longer key will be refused.
                let first = purge.keys.first().filter(|key| key.len() <= KEY_BYTES)?;
                let (count, first) = (purge.keys.len(), first.escape_ascii());
                let detail = format!("{count} keys, starting with '{first}'");
                Kind::Purge { detail, max_version: purge.max_version }
            }
            Call::Advance(advance) if advance.min_revision > 0 => {
                Kind::Advance { min_revision: advance.min_revision }
            }
            // Only an admin can revoke another user's lease.
            Call::RevokeLease(revoke) if !revoke.purpose.is_empty() || caller.is_admin() => {
                Kind::Revoke { lease: revoke.lease.parse().ok()?, purpose: revoke.purpose.clone() }
            }
            _ => return None,
        };
        Some(Box::new(Self { caller: caller.clone(), name: call.spec().name, kind }))
    }

    /// Starts the record just before the write is proposed to `shard`.
    pub(super) fn begin(self, serving: &Serving, shard: &Shard) -> Option<Box<Action>> {
        let Self { caller, name, kind } = self;
        Some(Box::new(match kind {
            // All purges of one range delete in a shard have the same `max_version`.
            Kind::Purge { detail, max_version } => {
                caller.data_action(name, detail).in_series(format!("{} {max_version}", shard.id))
            }
            Kind::Advance { min_revision } => {
                let detail = format!("to revision {min_revision}");
                caller.data_action(name, detail.clone()).in_series(detail)
            }
            Kind::Revoke { lease, purpose } => {
                let stored = serving.shards.leases(shard).and_then(|it| it.get(lease.into())?);
                let owner = stored.and_then(|stored| stored.owner);
                let other = owner.filter(|owner| caller.owner().is_some_and(|own| own != *owner));
                if other.is_none() && purpose.is_empty() {
                    return None;
                }
                let other = other.map(|owner| match caller.name_of(owner) {
                    Some(name) => format!(" of user {name}"),
                    None => " of another user".to_owned(),
                });
                let colon = if purpose.is_empty() { "" } else { ": " };
                let detail = format!("lease {lease}{}{colon}{purpose}", other.unwrap_or_default());
                caller.data_action(name, detail)
            }
        }))
    }
}

/// Records the outcome of a [`Notable`] write.
pub(super) fn end(action: Action, error: Option<&Error>) {
    if error.is_some_and(should_forward) { action.discard() } else { action.end(error) }
}

/// For example `all keys from 'a' to 'b'`.
pub(super) fn describe_range(range: &KeyRange) -> String {
    let end = range.end().map(|end| format!(" to '{}'", end.escape_ascii()));
    format!("all keys from '{}'{}", range.start().escape_ascii(), end.unwrap_or_default())
}
