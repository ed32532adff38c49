//! Answers a promotion of a cluster that is promoted already.
//!
//! Invariants:
//! - It succeeds only if the first promotion gave the state that is asked for now. After a drill, the log goes on
//!   while the cluster stays behind.
//! - Promotions apply the access policy and the settings once each, so a repetition undoes no later change.

use annulus_client::Error;
use annulus_text::json::json_line;
use annulus_types::reserved::PROMOTED_KEY;

use super::{PromotionReport, Request};
use crate::backup::log::{Log, Moment, When, time_text};
use crate::errors::partly_applied;
use crate::restore::marker::{Promoted, Role, refusal};
use crate::restore::pace::retry;
use crate::restore::setup::Parts;
use crate::restore::standby::is_rolled_back;

impl Request<'_> {
    /// The result for a cluster that is no standby, and the requested parts that no promotion has applied.
    pub(super) async fn repeated(
        &self,
        role: Role,
        notes: &mut Vec<String>,
    ) -> Result<(PromotionReport, Parts), Error> {
        let Role::Promoted(promoted, _) = role else {
            return Err(refusal(
                "it is no standby; check --endpoints, or use `kvctl restore DEST --at latest`",
            ));
        };
        Box::pin(self.check_promoted_state(&promoted, notes)).await?;
        notes.push(
            "note: no key is restored again, so the cluster keeps the writes since its promotion"
                .to_owned(),
        );
        let requested = Parts::of(self.options);
        let done = requested.without(promoted.unapplied);
        if !done.is_empty() {
            notes.push(
                "warning: a repeated promotion leaves users, settings and quotas as they are; to replace them, \
                 use `kvctl restore DEST --no-keys` with --access or --settings"
                    .to_owned(),
            );
        }
        let Promoted { moment_ms, cluster, .. } = promoted;
        let report =
            PromotionReport { moment_ms, cluster, was_promoted: true, ..Default::default() };
        Ok((report, requested.without(done)))
    }

    /// Fails unless the promoted state is known to be the requested one.
    async fn check_promoted_state(
        &self,
        promoted: &Promoted,
        notes: &mut Vec<String>,
    ) -> Result<(), Error> {
        let requested = match self.when {
            When::At(time_ms) if time_ms == promoted.moment_ms => return Ok(()),
            When::At(time_ms) if time_ms < promoted.moment_ms => {
                let message = format!("the cluster is beyond that time: {}", promoted.describe());
                return Err(Error::bad_request("at", message));
            }
            When::At(time_ms) => time_text(time_ms),
            When::Latest => "latest".to_owned(),
        };
        let stale = |problem: &str| {
            refusal(format!(
                "{} and has not followed since, and {problem}; to keep its keys as they are, pass --at {}; if that \
                 promotion was a drill, `kvctl restore DEST --at {requested} --force` replaces all keys",
                promoted.describe(),
                time_text(promoted.moment_ms),
            ))
        };
        let unproven = || {
            stale(&format!("it may lack later writes, which {} cannot rule out", self.dest.name))
        };
        let log = Box::pin(Log::load(self.dest)).await?;
        let here = promoted_moment(promoted, &log).ok_or_else(unproven)?;
        let path = log.path_from(&here, self.when).map_err(|_| unproven())?;
        if path.moment.state() != here.state() {
            let time = time_text(path.moment.time_ms);
            return Err(stale(&format!("it lacks the source's later writes up to {time}")));
        }
        if self.when == When::Latest && is_rolled_back(self.dest, here.history).await? {
            return Err(refusal(format!(
                "{}, where this log ends, because the source was rolled back; it lacks the source's writes since \
                 then; to keep its keys as they are, pass --at {}",
                promoted.describe(),
                time_text(promoted.moment_ms)
            )));
        }
        if !Box::pin(self.has_source(&here)).await? {
            return Err(unproven());
        }
        notes.extend(path.warnings.iter().map(|warning| format!("warning: {warning}")));
        Ok(())
    }

    /// Records in the promoted key that `parts` are complete.
    pub(super) async fn record_applied(&self, parts: Parts) -> Result<(), Error> {
        let client = &self.connection.client;
        let update = |_| async {
            let found = client.get(PROMOTED_KEY).await?;
            let stored =
                found.value.and_then(|value| serde_json::from_slice::<Promoted>(&value).ok());
            // A restore may have removed the key meanwhile.
            let Some(mut promoted) = stored else { return Ok(()) };
            let unapplied = promoted.unapplied.without(parts);
            if unapplied == promoted.unapplied {
                return Ok(());
            }
            promoted.unapplied = unapplied;
            client.cas(PROMOTED_KEY, Some(found.version), json_line(&promoted)).await.map(drop)
        };
        retry(self.connection.timeout, update).await.map_err(partly_applied)
    }
}

/// The promoted moment. It is looked up in the log if the promoted key has only its time.
fn promoted_moment(promoted: &Promoted, log: &Log) -> Option<Moment> {
    let time_ms = promoted.moment_ms;
    if let Some((history, place)) = promoted.state {
        return Some(Moment { history, place, time_ms });
    }
    let moment = log.path(When::At(time_ms), None).ok()?.moment;
    let is_same =
        moment.time_ms == time_ms && moment.history.cluster.to_string() == promoted.cluster;
    is_same.then_some(moment)
}
