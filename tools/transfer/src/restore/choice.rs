//! Decides whether the latest backup, or a moment of the log, may be restored without `--id`.
//!
//! A scheduled backup keeps running through a disaster, so the latest backup can show the damage instead of the data:
//! an emptied cluster, a replacement before its restore, or a part of a restore. `backup` refuses a cluster that has
//! the restore marker, but a restore by release 0.1.3 writes none.
//!
//! Invariants:
//! - A doubt is an error that lists the candidates. An earlier backup is never chosen silently.
//! - If the destination has several clusters, an error or a warning names them.

use std::collections::BTreeSet;

use annulus_client::Error;
use annulus_text::units::counted;
use futures_util::{StreamExt, TryStreamExt, stream};

use crate::backup::catalog;
use crate::backup::dest::{Dest, damage};
use crate::backup::manifest::{BackupId, Manifest, REVISION_JUMP};

const CONCURRENT_READS: usize = 8;
const MAX_LISTED: usize = 5;

/// The facts about a complete backup that the choice depends on.
#[derive(Clone, Debug)]
pub struct Candidate {
    pub id: BackupId,
    cluster: String,
    created_ms: u64,
    keys: u64,
    /// Whether a restore had advanced the revisions of all shards.
    was_restored: bool,
}

impl Candidate {
    pub fn of(manifest: &Manifest) -> Self {
        Self {
            id: manifest.id.clone(),
            cluster: manifest.cluster.clone(),
            created_ms: manifest.created_ms,
            keys: manifest.contents.keys,
            was_restored: manifest.shards.iter().all(|shard| shard.revision >= REVISION_JUMP),
        }
    }

    /// The option that chooses this backup, with its facts.
    fn option(&self, cluster: &str, now_ms: u64) -> String {
        format!("--id {} ({})", self.id.number, self.facts(cluster, now_ms))
    }

    /// For example `3 hours old, from this cluster 5c1e..., 100 keys`.
    pub fn facts(&self, cluster: &str, now_ms: u64) -> String {
        let age = age_text(now_ms.saturating_sub(self.created_ms));
        let which = if self.cluster == cluster { "this" } else { "another" };
        format!("{age} old, from {which} cluster {}, {}", self.cluster, keys_text(self.keys))
    }
}

pub fn age_text(age_ms: u64) -> String {
    match age_ms / 1_000 {
        seconds @ ..120 => counted(seconds, "second"),
        seconds @ ..7_200 => counted(seconds / 60, "minute"),
        seconds @ ..172_800 => counted(seconds / 3_600, "hour"),
        seconds => counted(seconds / 86_400, "day"),
    }
}

pub fn keys_text(keys: u64) -> String {
    counted(keys, "key")
}

/// Backups other than the chosen one.
#[derive(Debug, Default)]
pub struct Others {
    /// Those with keys, newest first.
    backups: Vec<Candidate>,
    /// Those without keys, newest first.
    empty: Vec<Candidate>,
    unreadable: u64,
}

impl Others {
    fn foreign<'a>(&'a self, chosen: &'a Candidate) -> impl Iterator<Item = &'a Candidate> {
        self.backups.iter().chain(&self.empty).filter(|backup| backup.cluster != chosen.cluster)
    }

    /// Names the clusters that were passed over, if there are any. `cluster` is the one to restore into.
    pub fn clusters_warning(
        &self,
        chosen: &Candidate,
        cluster: &str,
        now_ms: u64,
    ) -> Option<String> {
        let listed = one_per_cluster(self.foreign(chosen), cluster, now_ms)?;
        Some(format!(
            "warning: the destination has backups of several clusters, and this restore uses cluster {}; for \
             another, pass {listed}; `kvctl backup list` shows all",
            chosen.cluster
        ))
    }
}

/// Offers the first of each cluster's `backups`. Returns `None` if there are none.
fn one_per_cluster<'a>(
    backups: impl Iterator<Item = &'a Candidate>,
    cluster: &str,
    now_ms: u64,
) -> Option<String> {
    let mut clusters = BTreeSet::new();
    let first = backups.filter(|backup| clusters.insert(&backup.cluster)).take(MAX_LISTED);
    let listed: Vec<_> = first.map(|backup| backup.option(cluster, now_ms)).collect();
    (!listed.is_empty()).then(|| listed.join(" or "))
}

pub async fn others(dest: &Dest, is_wanted: impl Fn(&BackupId) -> bool) -> Result<Others, Error> {
    let ids: Vec<_> = dest.ids().await?.into_iter().rev().filter(is_wanted).collect();
    let load = |id| async move {
        match catalog::load(dest, &id).await {
            Ok(manifest) => Ok((manifest.as_ref().map(Candidate::of), false)),
            Err(error) if damage(&error).is_some() => Ok((None, true)),
            // An older backup may belong to another user, or be in an archive's storage class.
            Err(error) if dest.obstacle(&error).is_some() => Ok((None, true)),
            Err(error) => Err(error),
        }
    };
    let mut loaded = stream::iter(ids).map(load).buffered(CONCURRENT_READS);
    let mut others = Others::default();
    while let Some((backup, is_unreadable)) = loaded.try_next().await? {
        match backup {
            Some(backup) if backup.keys > 0 => others.backups.push(backup),
            backup => others.empty.extend(backup),
        }
        others.unreadable += u64::from(is_unreadable);
    }
    Ok(others)
}

/// Like [`check`], for a moment that only the cluster of `base` can restore. The user may mean another cluster that
/// existed by then, and whose log has ended or has a gap.
pub fn check_moment(
    base: &Candidate,
    moment_ms: u64,
    others: &Others,
    cluster: &str,
    now_ms: u64,
) -> Result<Option<String>, Error> {
    let rivals = others.foreign(base).filter(|backup| backup.created_ms <= moment_ms);
    if base.cluster != cluster
        && let Some(listed) = one_per_cluster(rivals, cluster, now_ms)
    {
        let message = format!(
            "the destination has backups of several clusters, and only one can be restored to this time; confirm it \
             with {}, or choose another time and {listed}; `kvctl backup list` shows all",
            base.option(cluster, now_ms)
        );
        return Err(Error::bad_request("id", message));
    }
    Ok(others.clusters_warning(base, cluster, now_ms))
}

/// Fails if `latest` may not be the backup that the user means. Otherwise returns a warning, if there is one.
/// `no_keys` says that only the policy or the settings are restored.
pub fn check(
    latest: &Candidate,
    earlier: &Others,
    cluster: &str,
    no_keys: bool,
    now_ms: u64,
) -> Result<Option<String>, Error> {
    let backups = &earlier.backups;
    let show = |backup: &Candidate| backup.option(cluster, now_ms);
    let is_own = |backup: &&Candidate| backup.cluster == latest.cluster;
    let predecessor = backups.iter().find(|backup| !is_own(backup));
    // A restore was complete if any later backup had the keys, even if they have been deleted since.
    let peak = backups.iter().take_while(is_own).map(|it| it.keys).fold(latest.keys, u64::max);
    let doubt = match predecessor {
        _ if latest.keys == 0 && (!backups.is_empty() || earlier.unreadable > 0) => "is empty",
        Some(_) if !latest.was_restored => {
            "is from a cluster that was never restored into, and earlier ones are from another"
        }
        Some(other) if peak < other.keys.div_ceil(2) => {
            "has far fewer keys than that of the cluster before it, as after an interrupted restore"
        }
        Some(_) if latest.cluster != cluster && backups.iter().any(|it| it.cluster == cluster) => {
            "is from another cluster, but this cluster has backups there too"
        }
        Some(_) if no_keys && latest.cluster == cluster => {
            "has this cluster's own policy and settings, and earlier ones are from another cluster"
        }
        _ => {
            let larger = backups.iter().find(|it| latest.keys < it.keys.div_ceil(2));
            let warning = larger.map(|other| {
                format!(
                    "warning: the latest backup has only {}; if it was taken after a loss or during a \
                     restore, use an earlier one, such as {}",
                    keys_text(latest.keys),
                    show(other)
                )
            });
            return Ok(warning.or_else(|| unreadable_warning(earlier.unreadable)));
        }
    };
    let mut clusters = BTreeSet::new();
    let newest_of_each = backups
        .iter()
        .filter(|backup| (latest.keys == 0 || !is_own(backup)) && clusters.insert(&backup.cluster));
    let listed: Vec<_> = newest_of_each.take(MAX_LISTED).chain([latest]).map(show).collect();
    let message = format!(
        "the latest backup {doubt}; choose one with {}; `kvctl backup list` shows all",
        listed.join(" or ")
    );
    Err(Error::bad_request("id", message))
}

fn unreadable_warning(count: u64) -> Option<String> {
    let backups = counted(count, "unreadable backup");
    (count > 0).then(|| {
        format!(
            "warning: the latest backup was not compared with {backups}; see `kvctl backup list`"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `history` lists backups as a cluster and a key count, oldest first. A `+` says that it had been restored into.
    /// Returns the last backup and the others.
    fn parse(history: &str) -> (Candidate, Others) {
        let candidate = |(word, number): (&str, u64)| {
            let keys = word[1..].trim_start_matches('+').parse().unwrap();
            Candidate {
                id: BackupId::new(number, 0, 0),
                cluster: word[..1].to_owned(),
                created_ms: number * 3_600_000,
                keys,
                was_restored: word.contains('+'),
            }
        };
        let mut backups: Vec<_> = history.split(' ').zip(1..).map(candidate).collect();
        let latest = backups.pop().unwrap();
        let (backups, empty) = backups.into_iter().rev().partition(|backup| backup.keys > 0);
        (latest, Others { backups, empty, unreadable: 0 })
    }

    fn outcome(history: &str, cluster: &str, no_keys: bool) -> String {
        let (latest, earlier) = parse(history);
        match check(&latest, &earlier, cluster, no_keys, 36_000_000) {
            Ok(warning) => warning.unwrap_or_else(|| "fine".to_owned()),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn moment_of_one_cluster_among_several_is_refused_or_announced() {
        for (history, moment_ms, cluster, expected) in [
            ("a9 a9", u64::MAX, "c", "fine"),
            ("a9 b+9", u64::MAX, "a", "confirm it with --id 2"),
            ("a0 b9", u64::MAX, "c", "another time and --id 1"),
            ("a0 b9", u64::MAX, "b", "uses cluster b; for another, pass --id 1"),
            ("a9 b9", 0, "c", "uses cluster b; for another, pass --id 1"),
        ] {
            let (base, others) = parse(history);
            let outcome = match check_moment(&base, moment_ms, &others, cluster, 0) {
                Ok(warning) => warning.unwrap_or_else(|| "fine".to_owned()),
                Err(error) => error.to_string(),
            };
            assert!(outcome.contains(expected), "{history} into {cluster}: {outcome}");
        }
    }

    #[test]
    fn latest_backup_is_not_trusted_at_any_stage_of_a_disaster() {
        let listed = "--id 2 (8 hours old, from another cluster a, 100 keys) or \
                      --id 4 (6 hours old, from this cluster b, 0 keys)";
        for (history, cluster, expected) in [
            ("a0", "b", "fine"),
            ("a0 a0", "a", "fine"),
            ("a100 a60", "b", "fine"),
            ("b0 a100", "b", "fine"),
            ("a100 a0", "a", "is empty"),
            ("a90 a100 b0 b0", "b", listed),
            ("a100 a3 a3", "a", "use an earlier one, such as --id 1"),
            ("a100 b1", "b", "never restored into"),
            ("a+100 b500 b500", "c", "never restored into"),
            ("a100 b1 b+20 b+20", "b", "interrupted restore"),
            ("a100 b+80 b+80", "b", "fine"),
            ("a100 b0 b+100", "c", "fine"),
            ("a100 b+100 b+70", "c", "fine"),
            ("a100 b+100 b+20", "c", "use an earlier one, such as --id 2"),
            ("a100 b+100", "a", "this cluster has backups there too"),
        ] {
            let outcome = outcome(history, cluster, false);
            assert!(outcome.contains(expected), "{history}: {outcome}");
        }
        assert!(outcome("a100 b+100", "b", true).contains("own policy"));
    }
}
