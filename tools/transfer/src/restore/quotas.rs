//! Restores a backup's quotas, and keeps a full restore away from a cluster with limits.
//!
//! Invariants:
//! - Quotas are applied after the last key and the removal of the marker, so none refuses or evicts a key before the
//!   restore is whole.
//! - Quotas that only the cluster has are kept.

use annulus_auth::{ADMIN, quota};
use annulus_client::{Error, ErrorKind};
use annulus_proto::v1;
use annulus_proto::v1::quota_change::Change;
use annulus_text::units::counted;
use annulus_types::reserved::RESTORE_MARKER;
use futures_util::future::{join_all, try_join_all};
use tokio::time::timeout;

use super::job::{Job, Keys};
use super::pace::retry;
use crate::backup::configuration::Quota;
use crate::backup::reader::Reader;
use crate::errors::nothing_applied;
use crate::observer::Stage;
use crate::quotas;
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
        let step =
            format!("set the quota of prefix \"{}\" to {}", quota.label(), limits_text(quota));
        let used =
            quota::position(&caches, &quota.prefix).map(|index| amounts[index]).unwrap_or_default();
        let loss = used.excess(quota);
        if loss == Amount::default() {
            notes.push(format!("note: --settings will {step}"));
        } else {
            notes.push(format!("warning: --settings will {step}{}", loss_text(loss, used)));
            all_lost.include(loss);
            all_used.include(used);
        }
        steps.push(step);
    }
    let loss = (all_lost != Amount::default()).then(|| loss_text(all_lost, all_used));
    let count = counted(planned.len() as u64, "quota");
    Ok((!planned.is_empty()).then(|| format!("set {count}{}", loss.unwrap_or_default())))
}

/// Finds out within about `--timeout` what each of the sorted `caches` will hold when its quota is set.
async fn measure_caches(job: &Job<'_>, caches: &[v1::Quota]) -> Result<Vec<Amount>, Error> {
    let (client, limit) = (&job.connection.client, job.connection.timeout);
    let mut amounts = vec![Amount::UNKNOWN; caches.len()];
    if caches.is_empty() || job.is_to_moment {
        return Ok(amounts);
    }
    if matches!(job.options.keys, Keys::None) || job.steps_to_promote.is_some() {
        let current = quotas::usage(&client.admin()).await?;
        let mut measurements = Vec::new();
        for cache in caches {
            measurements.push(measure(client, limit, cache, find(&current, &cache.prefix)));
        }
        amounts = join_all(measurements).await.into_iter().map(|(used, _)| used).collect();
        for used in &mut amounts {
            // The remaining steps may add keys.
            used.is_lower_bound |= job.steps_to_promote.is_some_and(|steps| steps > 0);
        }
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

/// Sets the `planned` quotas. Each change waits for a round of heartbeats, so they run together.
pub async fn apply(job: &Job<'_>, planned: &[v1::Quota]) -> Result<(), Error> {
    let (admin, limit) = (&job.connection.client.admin(), job.connection.timeout);
    let mut changes = Vec::new();
    for quota in planned {
        // The change is idempotent, so an unknown outcome is retried too.
        changes.push(retry(limit, move |_| async move {
            admin.change_quota(Change::Set(quota.clone()), false).await.map_err(nothing_applied)
        }));
    }
    try_join_all(changes).await.map(drop).map_err(|error| {
        let reason = format!(
            "everything but the quotas is restored: {}; to finish, run \
             `kvctl restore DEST --id {} --settings --no-keys`",
            error.kind, job.chain.backup.id.number
        );
        Error::unknown(ErrorKind::NotReady { reason })
    })
}
