//! Ends a standby: applies what remains of the log, and replaces the marker by the key that records the promotion.
//!
//! Invariants:
//! - The promoted state is a whole state of the source, and is the one that was asked for or none.
//! - Only the last transaction ends the standby, so a promotion that stops anywhere can be run again.
//! - A promotion that is refused leaves the standby as it was, and needs nothing from the source.

mod repeat;

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use annulus_client::{Error, ErrorKind, MayHaveApplied};
use annulus_runtime::Clock;
use annulus_types::reserved::RESTORE_MARKER;

use super::choice::age_text;
use super::follow::QUIET_LOG;
use super::job::{Job, Keys, Options, change};
use super::marker::{Promoted, Role, StandbyMarker, refusal};
use super::pace::retry;
use super::quotas::refuse_caches;
use super::replay::Replay;
use super::setup::{Parts, Setup};
use super::standby::{Standby, is_rolled_back};
use crate::backup::catalog::{self, Chain};
use crate::backup::dest::{Dest, damage, with_remark};
use crate::backup::log::{self, Log, Mark, Moment, StepId, When, time_text};
use crate::backup::manifest::BackupId;
use crate::backup::{Identities, reader};
use crate::connection::Connection;
use crate::errors::{nothing_applied, partly_applied};
use crate::mirror::recoveries;
use crate::quotas::Limits;

/// A running follower may change the marker between its reading and the claim.
const MAX_CLAIMS: u32 = 100;
const REBUILD: &str =
    "`kvctl restore DEST --at TIME --force` replaces the standby by any restorable moment";
const PART_OF_A_STEP: &str =
    "the standby has applied part of a step, and the rest is missing or damaged";

/// A promotion that is known to reach a whole state.
#[non_exhaustive]
pub struct Promotion<'a> {
    /// Says what [`Self::run`] does.
    pub change: String,
    /// Whether anything would change, so that a user should confirm it.
    pub needs_consent: bool,
    /// Lines for the user to read first. Each starts with `note:` or `warning:`.
    pub notes: Vec<String>,
    request: Request<'a>,
    expected: PromotionReport,
    verified: Option<BackupId>,
    /// The steps that the verification has found damaged.
    damaged: Vec<StepId>,
    /// The parts that `setup` applies.
    parts: Parts,
    setup: Option<(Job<'a>, Setup)>,
}

/// The result of a promotion, or the expected result after a dry run.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct PromotionReport {
    pub moment_ms: u64,
    /// The source.
    pub cluster: String,
    pub steps: u64,
    pub changes: u64,
    pub was_promoted: bool,
    /// Describes the changes to the access policy and the settings.
    pub setup: Vec<String>,
}

#[derive(Clone, Copy)]
struct Request<'a> {
    connection: &'a Connection,
    dest: &'a Dest,
    identities: &'a Identities,
    options: &'a Options,
    when: When,
}

/// The backup and steps that lead to the promoted state.
struct Route {
    base: Option<Chain>,
    steps: Vec<StepId>,
    moment: Moment,
    warnings: Vec<String>,
}

impl<'a> Promotion<'a> {
    /// Verifies all files that the promotion needs, and changes nothing. Of `options`, only `access`, `settings` and
    /// `dry_run` apply.
    pub async fn new(
        connection: &'a Connection,
        dest: &'a Dest,
        identities: &'a Identities,
        when: When,
        options: &'a Options,
    ) -> Result<Self, Error> {
        if options.force || !matches!(options.keys, Keys::All) {
            return Err(Error::bad_request("promote", "applies to all keys, and takes no --force"));
        }
        let request = Request { connection, dest, identities, options, when };
        Box::pin(Self::plan(request)).await.map_err(nothing_applied)
    }

    async fn plan(request: Request<'a>) -> Result<Self, Error> {
        let (mut notes, mut verified, mut limit) = (Vec::new(), None, None);
        let mut damaged = Vec::new();
        let role = Role::read(request.connection).await?;
        let has_leftover_marker = matches!(role, Role::Promoted(_, true));
        let mut parts = Parts::of(request.options);
        let (expected, change) = match role {
            Role::Standby(marker, _) => {
                let limits = Limits::of_prefix(request.connection, b"").await;
                refuse_caches(&limits)?;
                notes.extend(limits.copy_warning().map(|warning| format!("warning: {warning}")));
                let route = Box::pin(request.verified_route(&marker, &mut damaged)).await?;
                notes.extend(route.warnings.iter().map(|warning| format!("warning: {warning}")));
                verified = route.base.map(|chain| chain.backup.id);
                notes.extend(
                    verified.iter().map(|id| {
                        format!("note: backup {id} is applied first, which can take long")
                    }),
                );
                limit = Some(route.moment);
                let (moment_ms, cluster) =
                    (route.moment.time_ms, marker.source.cluster.to_string());
                let age_ms = Clock::real().wall_ms().saturating_sub(moment_ms);
                let time = time_text(moment_ms);
                let age = age_text(age_ms);
                let change = format!(
                    "promote this standby of cluster {cluster} at the state of {time} ({age} old)"
                );
                (
                    PromotionReport {
                        moment_ms,
                        cluster,
                        steps: route.steps.len() as u64,
                        ..Default::default()
                    },
                    change,
                )
            }
            role => {
                let report;
                (report, parts) = request.repeated(role, &mut notes).await?;
                (report, "keep the keys of this promoted cluster".to_owned())
            }
        };
        if request.when == When::Latest {
            notes.extend(age_warning(expected.moment_ms));
            notes.extend(Box::pin(request.other_cluster_warning(&expected)).await);
        }
        if has_leftover_marker {
            notes.push(format!(
                "warning: the standby's marker is back, as after a recovery; run `kvctl delete --prefix {} --yes`",
                RESTORE_MARKER.escape_ascii()
            ));
        }
        let wants_setup = !parts.is_empty();
        let needs_consent = wants_setup || !expected.was_promoted;
        let mut setup = None;
        if needs_consent {
            match Box::pin(request.setup(&expected, limit, parts, &mut notes)).await {
                Ok(planned) => setup = Some(planned),
                Err(error) if wants_setup => return Err(error),
                // Without the flags, the backup only serves for notes.
                Err(error) => notes.push(format!(
                    "note: the source's users and settings are unknown: {}",
                    error.kind
                )),
            }
        }
        let change = change + &setup.as_ref().map(|(_, setup)| setup.text()).unwrap_or_default();
        Ok(Self {
            change,
            needs_consent,
            notes,
            request,
            expected,
            verified,
            damaged,
            parts,
            setup,
        })
    }

    /// Promotes the standby, also at steps that have arrived since the plan. `owner` must be random.
    pub async fn run(self, owner: u64) -> Result<PromotionReport, Error> {
        let Request { connection, dest, options, .. } = self.request;
        if options.dry_run || !self.needs_consent {
            return Ok(PromotionReport { setup: self.setup_steps(), ..self.expected });
        }
        let detail = format!(
            "promote=true access={} settings={} {}",
            self.parts.access, self.parts.settings, self.change
        );
        let done = change(
            connection,
            dest,
            &detail,
            "run the same command again",
            Box::pin(self.promote(owner)),
        )
        .await?;
        Ok(PromotionReport { setup: self.setup_steps(), ..done })
    }

    fn setup_steps(&self) -> Vec<String> {
        self.setup.as_ref().map(|(_, setup)| setup.steps()).unwrap_or_default()
    }

    async fn promote(&self, owner: u64) -> Result<PromotionReport, Error> {
        let Request { connection, dest, .. } = self.request;
        let changes = AtomicU64::new(0);
        let count = |keys: u64| _ = changes.fetch_add(keys, Relaxed);
        let mut claims = 0;
        let (mut standby, was_promoting) = loop {
            let (marker, version) = match Box::pin(Role::read(connection)).await? {
                Role::Standby(marker, version) => (*marker, version),
                role => {
                    let (report, parts) = self.request.repeated(role, &mut Vec::new()).await?;
                    if self.expected.was_promoted && parts == self.parts {
                        self.apply_setup().await?;
                        self.apply_quotas().await?;
                    } else if self.setup.as_ref().is_some_and(|(_, setup)| !setup.is_empty()) {
                        return Err(refusal(
                            "another `kvctl restore` has promoted it meanwhile, so this one has not applied \
                             --access or --settings; run it again if they are still needed",
                        ));
                    }
                    return Ok(report);
                }
            };
            let was_promoting = marker.is_promoting;
            let marker = StandbyMarker { owner, is_promoting: true, ..marker };
            claims += 1;
            match Standby::claim(connection, dest, marker, version, &count).await {
                Ok(standby) => break (standby, was_promoting),
                Err(error) if is_lost_fence(&error) && claims < MAX_CLAIMS => {}
                Err(error) if error.may_have_applied == MayHaveApplied::No => {
                    return Err(explain_lost_fence(error));
                }
                Err(error) => return Err(explain(error)),
            }
        };
        // The follower may have moved on since the plan.
        let route = match Box::pin(self.request.route(&standby.marker, &self.damaged)).await {
            Ok(route) => route,
            Err(error) => {
                standby.marker.is_promoting = was_promoting;
                standby.save().await.map_err(explain)?;
                return Err(nothing_applied(with_remark(
                    error,
                    "if a follower was running, it has exited",
                )));
            }
        };
        let (steps, cluster) =
            (route.steps.len() as u64, standby.marker.source.cluster.to_string());
        let moment_ms = route.moment.time_ms;
        Box::pin(self.finish(standby, route)).await.map_err(explain)?;
        Ok(PromotionReport {
            moment_ms,
            cluster,
            steps,
            changes: changes.load(Relaxed),
            ..Default::default()
        })
    }

    async fn finish(&self, mut standby: Standby<'_>, route: Route) -> Result<(), Error> {
        if let Some(chain) = &route.base {
            if self.verified.as_ref() != Some(&chain.backup.id) {
                reader::verify_records(self.request.dest, chain).await?;
            }
            Box::pin(standby.copy(chain, &route.steps)).await?;
        }
        let mut steps = &route.steps[..];
        while !steps.is_empty() {
            standby.apply_some(&mut steps, self.request.identities).await?;
        }
        if standby.marker.applying.is_some() {
            return Err(refusal(format!("{PART_OF_A_STEP}; {REBUILD}")));
        }
        // The setup is not fenced, so this checks that no other promotion has taken over.
        standby.save().await?;
        self.apply_setup().await?;
        Box::pin(self.request.whole_state(&standby.marker)).await?;
        let cluster = standby.marker.source.cluster.to_string();
        // The quotas follow the end of the standby, so a repetition may have to set them.
        let has_quotas = self.setup.as_ref().is_some_and(|(_, setup)| setup.has_quotas());
        let unapplied =
            Parts { access: !self.parts.access, settings: !self.parts.settings || has_quotas };
        let state = Some(route.moment.state());
        standby
            .end(Some(&Promoted { moment_ms: route.moment.time_ms, cluster, state, unapplied }))
            .await?;
        self.apply_quotas().await
    }

    /// Sets the quotas, and records that the setup is complete.
    async fn apply_quotas(&self) -> Result<(), Error> {
        let Some((job, setup)) = &self.setup else { return Ok(()) };
        if self.parts.is_empty() {
            return Ok(());
        }
        setup.apply_quotas(job).await?;
        Box::pin(self.request.record_applied(self.parts)).await
    }

    async fn apply_setup(&self) -> Result<(), Error> {
        let Some((job, setup)) = &self.setup else { return Ok(()) };
        Box::pin(setup.apply(job)).await
    }
}

impl<'a> Request<'a> {
    /// Warns if a third cluster has made the newest backup, because it may have replaced the source.
    async fn other_cluster_warning(&self, promoted: &PromotionReport) -> Option<String> {
        let own = self.connection.client.routes().await.ok()?.cluster.to_string();
        for id in self.dest.ids().await.ok()?.iter().rev() {
            let Ok(Some(backup)) = catalog::load(self.dest, id).await else { continue };
            if backup.cluster == promoted.cluster {
                break;
            }
            if backup.cluster != own {
                return Some(format!(
                    "warning: this is a copy of cluster {}, but the newer backup {id} is of cluster {}; if that has \
                     replaced the source, its writes are missing here",
                    promoted.cluster, backup.cluster
                ));
            }
        }
        None
    }

    /// The standby's last complete state, unless it has none or has lost writes since.
    async fn whole_state(&self, marker: &StandbyMarker) -> Result<Mark, Error> {
        let Connection { client, timeout, .. } = self.connection;
        let recoveries = retry(*timeout, |_| recoveries::of_source(client, b"")).await?;
        marker.check_recoveries(recoveries)?;
        marker.state.clone().ok_or_else(|| {
            let remedy = "run `kvctl restore DEST --follow` until it says `following`";
            refusal(format!("the standby's first copy is unfinished; {remedy}"))
        })
    }

    /// Finds a route whose files are intact. It adds the steps that it finds damaged to `damaged`.
    async fn verified_route(
        &self,
        marker: &StandbyMarker,
        damaged: &mut Vec<StepId>,
    ) -> Result<Route, Error> {
        let mut route = Box::pin(self.route(marker, damaged)).await?;
        let mut warnings = Vec::new();
        while let Some((step, error)) = Box::pin(self.verify(marker, &route)).await? {
            warnings.push(format!("{step} is damaged, so a later backup or other steps are used"));
            damaged.push(step);
            route = Box::pin(self.route(marker, damaged)).await?;
            if route.steps.iter().any(|step| step.is_damaged) {
                return Err(error);
            }
        }
        route.warnings.extend(warnings);
        Ok(route)
    }

    /// Avoids the `damaged` steps if it can.
    async fn route(&self, marker: &StandbyMarker, damaged: &[StepId]) -> Result<Route, Error> {
        let state = self.whole_state(marker).await?;
        let here = state.moment();
        if self.when == When::At(state.time_ms) && marker.applying.is_none() {
            return Ok(Route { base: None, steps: Vec::new(), moment: here, warnings: Vec::new() });
        }
        if self.when == When::Latest
            && let Some(route) = Box::pin(self.direct_route(marker, &here, damaged)).await?
        {
            return Ok(route);
        }
        let mut log = Box::pin(Log::load(self.dest)).await?;
        log.note_damage(damaged);
        let end = log.end_from(&here);
        let nearest = nearest(marker, &end);
        let path = match log.path_from(&here, self.when) {
            Err(_) if matches!(self.when, When::At(time_ms) if time_ms < state.time_ms) => {
                return Err(beyond(&here));
            }
            Err(error) if marker.applying.is_some_and(|place| place > end.place) => {
                return Err(with_remark(error, &nearest));
            }
            path => path?,
        };
        let base = match &path.base {
            Some(id) => Some(Chain::find(self.dest, Some(&id.to_string())).await?),
            None => None,
        };
        if path.moment.state() < here.state() {
            return Err(beyond(&here));
        }
        if let Some(Err(why)) = base.as_ref().map(|chain| Mark::of(&chain.backup).continues(&state))
        {
            return Err(Error::bad_request(
                "at",
                format!("{why} after the standby's state; {nearest}"),
            ));
        }
        if base.is_none() && marker.applying.is_some_and(|place| place > path.moment.place) {
            let problem = "the standby is beyond that moment: it has a part of a later step";
            return Err(Error::bad_request("at", format!("{problem}; {nearest}")));
        }
        if self.when == When::Latest && path.steps.is_empty() && base.is_none() {
            self.check_is_source(&here).await.map_err(|error| with_remark(error, &nearest))?;
        }
        let base = base.map(|chain| chain.unlock(self.identities)).transpose()?;
        Ok(Route { base, steps: path.steps, moment: path.moment, warnings: path.warnings })
    }

    /// The usual route, in which intact steps lead from `here` to the latest state. It lists only the end of the log.
    async fn direct_route(
        &self,
        marker: &StandbyMarker,
        here: &Moment,
        damaged: &[StepId],
    ) -> Result<Option<Route>, Error> {
        let ahead = Box::pin(log::steps_after(self.dest, here)).await?;
        let moment = ahead.steps.last().map_or(*here, StepId::moment);
        if ahead.beyond.is_some()
            || ahead.steps.iter().any(|step| step.is_damaged || damaged.contains(step))
            || marker.applying.is_some_and(|place| place > moment.place)
        {
            return Ok(None);
        }
        // The other route warns of a rollback of the source.
        if is_rolled_back(self.dest, here.history).await? {
            return Ok(None);
        }
        let Ok(backup) = Box::pin(log::newest_backup(self.dest, here.history.cluster)).await else {
            return Ok(None);
        };
        if backup.is_some_and(|chain| Mark::of(&chain.backup).moment().state() > moment.state()) {
            return Ok(None);
        }
        if ahead.steps.is_empty() {
            let checked = Box::pin(self.check_is_source(here)).await;
            checked.map_err(|error| with_remark(error, &nearest(marker, here)))?;
        }
        let warnings = ahead.warning.into_iter().collect();
        Ok(Some(Route { base: None, steps: ahead.steps, moment, warnings }))
    }

    /// Whether the destination has `state` or a later one. A wrong destination has no later steps either.
    async fn has_source(&self, state: &Moment) -> Result<bool, Error> {
        let newest = log::newest_step(self.dest, state.history.cluster).await?;
        if newest.is_some_and(|step| step.moment().state() >= state.state()) {
            return Ok(true);
        }
        let backup = log::newest_backup(self.dest, state.history.cluster).await?;
        Ok(backup.is_some_and(|chain| Mark::of(&chain.backup).moment().state() >= state.state()))
    }

    async fn check_is_source(&self, state: &Moment) -> Result<(), Error> {
        if self.has_source(state).await? {
            return Ok(());
        }
        let problem = "does not have the log that this standby has followed; check DEST";
        Err(Error::bad_request("dest", format!("{} {problem}", self.dest.name)))
    }

    /// Reads all files of `route`. Returns its first damaged step, with the error that reports it.
    async fn verify(
        &self,
        marker: &StandbyMarker,
        route: &Route,
    ) -> Result<Option<(StepId, Error)>, Error> {
        let Some(mut state) = marker.state.clone() else { return Ok(None) };
        let advise = |error: Error, state: &Mark| match damage(&error) {
            Some(_) => with_remark(error, &nearest(marker, &state.moment())),
            None => error,
        };
        if let Some(chain) = &route.base {
            reader::verify_records(self.dest, chain)
                .await
                .map_err(|error| advise(error, &state))?;
            state = Mark::of(&chain.backup);
        }
        let (replay, checked) =
            Replay::check(self.dest, self.identities, state, &route.steps, || {}).await;
        match (checked, route.steps.get(replay.steps.len())) {
            (Err(error), Some(step)) if damage(&error).is_some() => {
                Ok(Some((step.clone(), advise(error, &replay.to))))
            }
            (checked, _) => checked.map(|()| None),
        }
    }

    /// Plans the access policy and the settings of the source's newest backup up to the promoted moment.
    async fn setup(
        &self,
        promoted: &PromotionReport,
        limit: Option<Moment>,
        parts: Parts,
        notes: &mut Vec<String>,
    ) -> Result<(Job<'a>, Setup), Error> {
        for id in self.dest.ids().await?.into_iter().rev() {
            let Some(backup) = catalog::load(self.dest, &id).await? else { continue };
            let moment = Mark::of(&backup).moment();
            let is_earlier = limit
                .map_or(moment.time_ms <= promoted.moment_ms, |it| moment.state() <= it.state());
            if backup.cluster == promoted.cluster && is_earlier {
                let chain = Chain {
                    is_named: true,
                    ..Chain::of(self.dest, backup).await?.unlock(self.identities)?
                };
                let mut job =
                    Job::open(self.connection, self.dest, chain, self.options, notes).await?;
                job.is_to_moment = true;
                let setup = Setup::plan_parts(&job, parts, notes).await?;
                return Ok((job, setup));
            }
        }
        let problem = "has no backup of the source from before the promoted moment";
        Err(Error::bad_request("dest", format!("{} {problem}", self.dest.name)))
    }
}

/// A running logger stores a step every minute, so an older state suggests that it stopped before the source did.
fn age_warning(moment_ms: u64) -> Option<String> {
    let age_ms = Clock::real().wall_ms().saturating_sub(moment_ms);
    (u128::from(age_ms) > QUIET_LOG.as_millis()).then(|| {
        format!(
            "warning: the promoted state is {} old, and lacks any writes of the source after {}",
            age_text(age_ms),
            time_text(moment_ms)
        )
    })
}

/// Says how to get a whole cluster, if intact files lead the standby no further than `end`.
fn nearest(marker: &StandbyMarker, end: &Moment) -> String {
    if marker.applying.is_some_and(|place| place > end.place) {
        return format!("{PART_OF_A_STEP}; {REBUILD}");
    }
    format!("the nearest time that works is --at {}", time_text(end.time_ms))
}

fn beyond(state: &Moment) -> Error {
    let time = time_text(state.time_ms);
    Error::bad_request(
        "at",
        format!("the standby is already beyond that time, at {time}; {REBUILD}"),
    )
}

fn is_lost_fence(error: &Error) -> bool {
    matches!(error.kind, ErrorKind::PreconditionFailed { .. })
}

fn explain_lost_fence(error: Error) -> Error {
    if is_lost_fence(&error) { refusal("another `kvctl restore` has taken over") } else { error }
}

fn explain(error: Error) -> Error {
    partly_applied(explain_lost_fence(error))
}
