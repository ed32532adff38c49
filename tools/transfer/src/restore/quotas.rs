//! Restores a backup's quotas, and keeps a full restore away from a cluster with limits.
//!
//! Invariants:
//! - Quotas are applied after the last key and the removal of the marker, so none refuses or evicts a key before the
//!   restore is whole.
//! - If keys may be newer than the backup, a cache is restored only if its prefix is measured to be within the limits.
//!   The source may have raised or removed them since, and the log does not record that.
//! - Quotas that only the cluster has are kept.

use annulus_auth::{ADMIN, quota};
use annulus_client::{Error, ErrorKind};
use annulus_proto::v1;
use annulus_proto::v1::quota_change::Change;
use annulus_text::units::counted;
use annulus_types::reserved::RESTORE_MARKER;
use futures_util::future::try_join_all;
use tokio::time::timeout;

use super::job::{Job, Keys};
use super::pace::retry;
use crate::backup::configuration::Quota;
use crate::backup::log::time_text;
use crate::backup::reader::Reader;
use crate::errors::nothing_applied;
use crate::mirror::{limit_warning, writing_to};
use crate::observer::Stage;
use crate::quotas::{self, Limits};
use crate::usage::{Amount, find, limits_text, loss_text, measure};

/// Fails if the cluster has limits. Returns a warning if they are unknown, because a restore needs no manager.
pub async fn check_target(job: &Job<'_>) -> Result<Option<String>, Error> {
    let why = match Box::pin(quotas::read(job.connection)).await {
        Ok(Some(current)) => return quotas::refuse_limits(&current).map(|()| None),
        Ok(None) => quotas::NEEDS_ROLE.to_owned(),
        Err(error) => error.kind.to_string(),
    };
    Ok(Some(quotas::unknown_warning(&why)))
}

/// Fails if the cluster has got a cache since [`check_target`], because it may have evicted restored keys. Other limits
/// make the writes fail.
pub fn refuse_caches(limits: &Limits) -> Result<(), Error> {
    let Some(prefixes) = limits.caches() else { return Ok(()) };
    let message = format!(
        "it has a cache on {prefixes}, which may have evicted restored keys; lift it with \
         `kvctl quota remove PREFIX`, and then restore all keys again, as with \
         `kvctl restore DEST --at latest --force`"
    );
    Err(Error::bad_request("cluster", message))
}

/// The quotas of `saved` that the cluster lacks or has with other limits.
pub fn missing(saved: &[Quota], current: &[v1::Quota]) -> Vec<v1::Quota> {
    saved.iter().map(v1::Quota::from).filter(|quota| !current.contains(quota)).collect()
}

/// Returns the quotas to set. It changes nothing, and fails if the cluster would refuse one of them.
pub async fn plan(job: &Job<'_>, saved: &[Quota], is_admin: bool) -> Result<Vec<v1::Quota>, Error> {
    if saved.is_empty() {
        return Ok(Vec::new());
    }
    let (client, limit) = (&job.connection.client, job.connection.timeout);
    let admin = &client.admin();
    let current = retry(limit, |_| quotas::list(admin)).await?;
    let wanted = missing(saved, &current);
    let Some(first) = wanted.first() else { return Ok(wanted) };
    let refusal = |why: String| {
        Error::bad_request("settings", format!("cannot restore the backup's quotas: {why}"))
    };
    if !is_admin {
        return Err(refusal(format!("that needs the {ADMIN} role")));
    }
    let mut policy = v1::AuthPolicy { quotas: current, ..Default::default() };
    for quota in &wanted {
        quota::apply(&mut policy, &Change::Set(quota.clone()))
            .map_err(|error| refusal(error.kind.to_string()))?;
    }
    // This dry run fails on a cluster that has not finished its upgrade.
    retry(limit, |_| admin.change_quota(Change::Set(first.clone()), true)).await?;
    if matches!(job.options.keys, Keys::None)
        && wanted.iter().any(v1::Quota::has_limit)
        && retry(limit, |_| client.get(RESTORE_MARKER)).await?.value.is_some()
    {
        let why = "the cluster is a standby or has an unfinished restore; pass --settings to the \
                   promotion or restore that finishes it";
        return Err(refusal(why.to_owned()));
    }
    Ok(wanted)
}

/// Adds a step and a note for each of the `planned` quotas, and returns their summary, which has the whole loss.
pub async fn describe(
    job: &Job<'_>,
    planned: &[v1::Quota],
    steps: &mut Vec<String>,
    notes: &mut Vec<String>,
) -> Result<Option<String>, Error> {
    let mut caches: Vec<_> = planned.iter().filter(|quota| quota.evict).cloned().collect();
    caches.sort_by(|a, b| a.prefix.cmp(&b.prefix));
    let amounts = Box::pin(measure_caches(job, &caches)).await?;
    let (mut all_lost, mut all_used) = (Amount::default(), Amount::default());
    for quota in planned {
        let mut step = step_text(quota);
        let used =
            quota::position(&caches, &quota.prefix).map(|index| amounts[index]).unwrap_or_default();
        let loss = used.excess(quota);
        if quota.evict && may_have_newer_keys(job) {
            step.push_str(" only if that deletes no keys");
            notes.push(format!(
                "warning: --settings will {step}; this limit dates from {}, so if it was raised or removed later, do \
                 that again before clients write",
                time_text(job.chain.backup.created_ms)
            ));
        } else if loss == Amount::default() {
            notes.push(format!("note: --settings will {step}"));
        } else {
            notes.push(format!("warning: --settings will {step}{}", loss_text(loss, used)));
            all_lost.include(loss);
            all_used.include(used);
        }
        // Any other restore leaves no marker of a mirror.
        if matches!(job.options.keys, Keys::None) && !quota.evict {
            let warning = Box::pin(limit_warning(job.connection, quota)).await;
            notes.extend(warning.map(|text| format!("warning: {text}")));
        }
        steps.push(step);
    }
    let loss = (all_lost != Amount::default()).then(|| loss_text(all_lost, all_used));
    let count = counted(planned.len() as u64, "quota");
    Ok((!planned.is_empty()).then(|| format!("set {count}{}", loss.unwrap_or_default())))
}

fn step_text(quota: &v1::Quota) -> String {
    format!("set the quota of prefix \"{}\" to {}", quota.label(), limits_text(quota))
}

/// Whether the cluster may hold keys that were written after the backup stored its quotas.
fn may_have_newer_keys(job: &Job<'_>) -> bool {
    job.is_to_moment || matches!(job.options.keys, Keys::None)
}

/// Finds out within about `--timeout` what the backup has in each of the sorted `caches`, if they may evict it.
async fn measure_caches(job: &Job<'_>, caches: &[v1::Quota]) -> Result<Vec<Amount>, Error> {
    let limit = job.connection.timeout;
    let mut amounts = vec![Amount::UNKNOWN; caches.len()];
    if caches.is_empty() || may_have_newer_keys(job) {
        return Ok(amounts);
    }
    let reading = async {
        let mut reader = Reader::open(job.dest, &job.chain, Stage::Verifying).await?;
        while let Some(record) = reader.next().await? {
            let Some(index) = quota::position(caches, &record.key) else { continue };
            amounts[index].keys += 1;
            amounts[index].bytes +=
                (record.key.len() + record.value.unwrap_or_default().len()) as u64;
        }
        Ok::<(), Error>(())
    };
    let is_whole = timeout(limit, Box::pin(reading)).await.ok().transpose()?.is_some();
    for used in &mut amounts {
        used.is_lower_bound = !is_whole;
    }
    Ok(amounts)
}

/// Says why the cache `quota` must not be set on the keys that the cluster has now.
async fn obstacle(job: &Job<'_>, quota: &v1::Quota) -> Result<Option<String>, Error> {
    if !Box::pin(writing_to(job.connection, &quota.prefix)).await.is_empty() {
        return Ok(Some("a mirror writes to the prefix".to_owned()));
    }
    let (client, limit) = (&job.connection.client, job.connection.timeout);
    let admin = &client.admin();
    let current = retry(limit, |_| quotas::usage(admin)).await?;
    let (used, _) = Box::pin(measure(client, limit, quota, find(&current, &quota.prefix))).await;
    if used.is_lower_bound {
        return Ok(Some("the prefix could not be measured within --timeout".to_owned()));
    }
    let is_over = used.excess(quota) != Amount::default();
    Ok(is_over.then(|| format!("the prefix holds {used}")))
}

/// Sets `quota` unless it could evict newer keys, and describes the outcome.
async fn apply_one(job: &Job<'_>, quota: &v1::Quota) -> Result<String, Error> {
    if quota.evict
        && may_have_newer_keys(job)
        && let Some(why) = Box::pin(obstacle(job, quota)).await?
    {
        return Ok(format!(
            "did not {}, because {why}, and keys that are newer than this limit could be evicted; if it is still a \
             cache, use `kvctl quota set`",
            step_text(quota)
        ));
    }
    let admin = &job.connection.client.admin();
    // The change is idempotent, so an unknown outcome is retried too.
    let change = |_| async {
        admin.change_quota(Change::Set(quota.clone()), false).await.map_err(nothing_applied)
    };
    retry(job.connection.timeout, change).await?;
    Ok(step_text(quota))
}

/// Sets the `planned` quotas, and describes the outcome of each. Each change waits for a round of heartbeats, so they
/// run together.
pub async fn apply(job: &Job<'_>, planned: &[v1::Quota]) -> Result<Vec<String>, Error> {
    let mut changes = Vec::new();
    for quota in planned {
        changes.push(apply_one(job, quota));
    }
    try_join_all(changes).await.map_err(|error| {
        let reason = format!(
            "everything but the quotas is restored: {}; to finish, run \
             `kvctl restore DEST --id {} --settings --no-keys`",
            error.kind, job.chain.backup.id.number
        );
        Error::unknown(ErrorKind::NotReady { reason })
    })
}
