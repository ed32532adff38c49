//! R6: a backup is one consistent cut, even if groups split or merge while it is taken.
//!
//! It has every shard exactly once, with all writes that were acknowledged before it was requested. Of a sequence of
//! writes that each waited for the previous one, it has a prefix without gaps. It has all accounts of the
//! transfer workload, if they were opened before it was requested.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use annulus_types::{Revision, ShardId, Token, token_of};
use bytes::Bytes;

use super::Violation;

pub(crate) const RULE: &str = "R6 a backup is one cut";
const SEQUENCE_PREFIX: &str = "sequence-";

/// A shard as read from a backup.
#[derive(Clone, Debug)]
pub(crate) struct CopiedShard {
    pub(crate) id: ShardId,
    pub(crate) tokens: RangeInclusive<Token>,
    pub(crate) revision: Revision,
    pub(crate) keys: Vec<Bytes>,
}

/// The key of the write at `position` in the sequence, from 0. Keys sort by position.
pub(crate) fn sequence_key(position: u64) -> Bytes {
    Bytes::from(format!("{SEQUENCE_PREFIX}{position:06}"))
}

/// Checks a backup. `min_revisions` has every shard of the cluster, with the revision that was acknowledged before the
/// cut. `lengths` are the lengths that the sequence may have had during the cut.
pub(crate) fn check(
    shards: &[CopiedShard],
    min_revisions: &BTreeMap<ShardId, Revision>,
    lengths: RangeInclusive<u64>,
) -> Option<Violation> {
    let problem =
        shard_problem(shards, min_revisions).or_else(|| sequence_problem(shards, lengths));
    problem.map(|detail| Violation::new(RULE, detail))
}

/// Checks that a backup has at least the `opened` accounts of the transfer workload. An empty bank would pass that
/// workload's own check.
pub(crate) fn check_accounts(shards: &[CopiedShard], opened: u64) -> Option<Violation> {
    let keys = shards.iter().flat_map(|shard| &shard.keys);
    let balances = keys.filter(|key| key.starts_with(b"transfer/") && key.ends_with(b"/balance"));
    let found = balances.count() as u64;
    (found < opened)
        .then(|| Violation::new(RULE, format!("expected {opened} accounts, got {found}")))
}

fn shard_problem(
    shards: &[CopiedShard],
    min_revisions: &BTreeMap<ShardId, Revision>,
) -> Option<String> {
    let ids: Vec<ShardId> = shards.iter().map(|shard| shard.id).collect();
    if !ids.iter().eq(min_revisions.keys()) {
        return Some(format!("expected each of {} shards once, got {ids:?}", min_revisions.len()));
    }
    shards.iter().zip(min_revisions.values()).find_map(|(shard, acknowledged)| {
        let CopiedShard { id, tokens, revision, keys } = shard;
        if revision < acknowledged {
            return Some(format!(
                "shard {id} is at revision {revision}, but {acknowledged} was acknowledged"
            ));
        }
        let foreign = keys.iter().find(|key| !tokens.contains(&token_of(key)))?;
        Some(format!("shard {id} has the key {} of another shard", foreign.escape_ascii()))
    })
}

fn sequence_problem(shards: &[CopiedShard], lengths: RangeInclusive<u64>) -> Option<String> {
    let keys = shards.iter().flat_map(|shard| &shard.keys);
    let mut keys: Vec<&Bytes> =
        keys.filter(|key| key.starts_with(SEQUENCE_PREFIX.as_bytes())).collect();
    keys.sort_unstable();
    if let Some((position, key)) = (0..).zip(&keys).find(|(at, key)| ***key != sequence_key(*at)) {
        return Some(format!("expected write {position}, got {}", key.escape_ascii()));
    }
    let length = keys.len() as u64;
    (!lengths.contains(&length)).then(|| format!("expected {lengths:?} writes, got {length}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shard(id: u64, revision: u64, positions: &[u64]) -> CopiedShard {
        let keys = positions.iter().copied().map(sequence_key).collect();
        let tokens = Token(0)..=Token(u32::MAX);
        CopiedShard { id: ShardId(id), tokens, revision: Revision(revision), keys }
    }

    fn is_violation(shards: &[CopiedShard]) -> bool {
        let min_revisions = BTreeMap::from([(ShardId(0), Revision(5)), (ShardId(1), Revision(0))]);
        check(shards, &min_revisions, 2..=3).is_some()
    }

    #[test]
    fn missing_repeated_stale_or_misplaced_shard_is_a_violation() {
        assert!(!is_violation(&[shard(0, 5, &[0, 1]), shard(1, 0, &[])]));
        assert!(is_violation(&[shard(0, 5, &[0, 1])]));
        assert!(is_violation(&[shard(0, 5, &[0, 1]), shard(1, 0, &[]), shard(1, 0, &[])]));
        assert!(is_violation(&[shard(0, 4, &[0, 1]), shard(1, 0, &[])]));
        let narrow = CopiedShard { tokens: Token(0)..=Token(0), ..shard(0, 5, &[0, 1]) };
        assert!(is_violation(&[narrow, shard(1, 0, &[])]));
    }

    #[test]
    fn empty_or_partial_bank_is_a_violation_once_the_accounts_are_open() {
        let checked = |accounts: u64, opened| {
            let keys =
                (0..accounts).map(|it| Bytes::from(format!("transfer/{{account-{it}}}/balance")));
            let bank = CopiedShard { keys: keys.collect(), ..shard(0, 9, &[]) };
            check_accounts(&[bank, shard(1, 9, &[0, 1])], opened).is_some()
        };
        assert!(!checked(0, 0) && !checked(2, 0) && !checked(2, 2));
        assert!(checked(0, 2), "empty");
        assert!(checked(1, 2), "partial");
    }

    #[test]
    fn sequence_must_be_a_prefix_from_the_time_of_the_cut() {
        let checked = |one, two| is_violation(&[shard(0, 9, one), shard(1, 9, two)]);
        assert!(!checked(&[0, 2], &[1]));
        assert!(checked(&[0, 2], &[]), "gap");
        assert!(checked(&[0, 1], &[1]), "duplicate");
        assert!(checked(&[0], &[]), "an acknowledged write is missing");
        assert!(checked(&[0, 2], &[1, 3]), "a write was sent after the cut");
    }
}
