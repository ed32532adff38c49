//! Restores a backup's access policy, settings and quotas on request, and otherwise says what is left out.
//!
//! Invariant: [`Setup::plan`] changes nothing, and fails if the cluster would refuse any change. Every change is
//! idempotent.

use std::sync::OnceLock;
use std::time::Duration;

use annulus_auth::ADMIN;
use annulus_client::{Admin, Error, ErrorKind};
use annulus_proto::v1;
use annulus_proto::v1::auth_change::Change;
use annulus_runtime::Clock;
use annulus_text::table::commas;
use annulus_text::units::{ByteSize, counted};
use futures_util::{StreamExt, TryStreamExt, stream};
use serde::{Deserialize, Serialize};

use super::access::{self, Stages};
use super::job::{Job, Options};
use super::pace::retry;
use super::quotas;
use crate::backup::configuration::{Balance, Configuration, Policy, Quota, Settings, read_policy};
use crate::backup::reader;
use crate::errors::{nothing_applied, partly_applied};
use crate::quotas::{list as list_quotas, named};

/// Each change of the policy waits for a round of heartbeats.
const CONCURRENT_CHANGES: usize = 32;
const MAX_LISTED: usize = 20;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A choice of `--access` and `--settings`. The promoted key stores one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Parts {
    pub access: bool,
    pub settings: bool,
}

impl Parts {
    pub fn of(options: &Options) -> Self {
        Self { access: options.access, settings: options.settings }
    }

    pub fn without(self, other: Self) -> Self {
        Self { access: self.access && !other.access, settings: self.settings && !other.settings }
    }

    pub fn is_empty(self) -> bool {
        !self.access && !self.settings
    }
}

/// The changes to the policy, the settings and the quotas.
#[derive(Default)]
pub struct Setup {
    stages: Stages,
    settings: Vec<Setting>,
    quotas: Vec<v1::Quota>,
    /// Stands for all quotas in a prompt.
    quota_summary: Option<String>,
    /// Describes the changes, and ends with one step per quota.
    steps: Vec<String>,
    /// Replaces the steps of the quotas once they are applied, because a cache may have been left out.
    quota_outcomes: OnceLock<Vec<String>>,
    notes: Vec<String>,
}

/// The caller's identity and rights. Without TLS there are neither.
pub async fn caller(job: &Job<'_>) -> Result<v1::WhoAmIReply, Error> {
    if !job.connection.uses_tls {
        return Ok(v1::WhoAmIReply::default());
    }
    match retry(job.connection.timeout, |_| job.connection.client.who_am_i()).await {
        Err(error) if error.kind == ErrorKind::Unimplemented => Ok(v1::WhoAmIReply::default()),
        caller => caller,
    }
}

fn is_admin(caller: &v1::WhoAmIReply) -> bool {
    caller.roles.iter().any(|role| role == ADMIN)
}

impl Setup {
    /// Plans what the options ask for, and adds `notes` about the rest.
    pub async fn plan(job: &Job<'_>, notes: &mut Vec<String>) -> Result<Self, Error> {
        Self::plan_parts(job, Parts::of(job.options), notes).await
    }

    /// Like [`Self::plan`], with `parts` in place of the options.
    pub async fn plan_parts(
        job: &Job<'_>,
        parts: Parts,
        notes: &mut Vec<String>,
    ) -> Result<Self, Error> {
        let mut setup = Self::default();
        Box::pin(setup.fill(job, parts)).await.map_err(nothing_applied)?;
        notes.extend(setup.notes.iter().map(|note| note.replace(char::is_control, " ")));
        Ok(setup)
    }

    async fn fill(&mut self, job: &Job<'_>, parts: Parts) -> Result<(), Error> {
        let id = &job.chain.backup.id;
        let absent = |why| Configuration { omitted: vec![why], ..Configuration::default() };
        let saved = match reader::configuration(job.dest, &job.chain).await? {
            Some(bytes) => Configuration::decode(&bytes)
                .unwrap_or_else(|problem| absent(format!("its configuration {problem}"))),
            None => absent("an older kvctl took it".to_owned()),
        };
        let lacks = |field, part| {
            let why = saved.omitted.join(", and ");
            let message = format!("backup {id} holds no {part}: {why}; restore without --{field}");
            Error::bad_request(field, message)
        };
        let caller = caller(job).await?;
        match &saved.policy {
            Some(policy) if parts.access => {
                self.plan_access(job, policy, saved.access_control == Some(true), &caller).await?;
            }
            None if parts.access => return Err(lacks("access", "access policy")),
            _ => self.note_access(job, &saved, &caller).await,
        }
        match saved.settings {
            Some(settings) if parts.settings => self.plan_settings(job, settings).await?,
            None if parts.settings => return Err(lacks("settings", "settings")),
            // A refusal would be audited, and a failure is no reason to stop the restore.
            Some(settings) if !caller.enabled || is_admin(&caller) => {
                let current = Settings::read(&job.connection.client.admin()).await;
                if current.is_ok_and(|current| !setting_changes(settings, current).is_empty()) {
                    let remedy = remedy(job, "settings");
                    self.notes
                        .push(format!("note: the backup has other cluster settings; {remedy}"));
                }
            }
            _ => {}
        }
        Box::pin(self.plan_quotas(job, parts, &saved.quotas, !caller.enabled || is_admin(&caller)))
            .await
    }

    async fn plan_quotas(
        &mut self,
        job: &Job<'_>,
        parts: Parts,
        saved: &[Quota],
        is_admin: bool,
    ) -> Result<(), Error> {
        if parts.settings {
            self.quotas = quotas::plan(job, saved, is_admin).await?;
            self.quota_summary =
                quotas::describe(job, &self.quotas, &mut self.steps, &mut self.notes).await?;
        } else if !saved.is_empty() {
            let current = match is_admin {
                true => list_quotas(&job.connection.client.admin()).await.unwrap_or_default(),
                false => Vec::new(),
            };
            if let Some(prefixes) = named(quotas::missing(saved, &current).iter()) {
                let remedy = remedy(job, "settings");
                self.notes.push(format!(
                    "warning: the backup's quotas on {prefixes} are not restored; {remedy}"
                ));
            }
        }
        Ok(())
    }

    async fn plan_access(
        &mut self,
        job: &Job<'_>,
        wanted: &Policy,
        was_enabled: bool,
        caller: &v1::WhoAmIReply,
    ) -> Result<(), Error> {
        let (admin, limit) = (&job.connection.client.admin(), job.connection.timeout);
        let current = retry(limit, |_| read_policy(admin)).await?;
        // This fails on a cluster that has not finished its upgrade.
        let probe = |_| admin.change_auth(Change::Enable(current.enabled), true);
        let nodes = retry(limit, probe).await?.nodes;
        let enables = was_enabled && !current.enabled;
        let unfit = nodes.iter().find(|node| !node.requires_tls || node.policy_version.is_none());
        let obstacle = match unfit {
            Some(node) => Some(format!("node {} is not up with --tls-mode require", node.node)),
            None => (!is_admin(caller)).then(|| {
                "you would lock yourself out without an admin's certificate or token".to_owned()
            }),
        };
        if let Some(obstacle) = obstacle.filter(|_| enables) {
            let message =
                format!("the backup had access control, which cannot be enabled: {obstacle}");
            return Err(Error::bad_request("access", message));
        }
        let now_s = Clock::real().wall_ms() / 1_000;
        self.stages = access::plan(wanted, enables, &current, &caller.user, now_s)?;
        let tokens =
            wanted.tokens.iter().filter(|it| it.expires_at_s == 0 || it.expires_at_s > now_s);
        let revoked =
            if wanted.users.is_empty() { "" } else { ", even if revoked since the backup" };
        self.steps.push(format!(
            "restore {}, {} and {}{revoked}",
            counted(wanted.users.len() as u64, "user"),
            counted(wanted.roles.len() as u64, "role"),
            counted(tokens.count() as u64, "unexpired API token"),
        ));
        self.steps.extend(enables.then(|| "enable access control".to_owned()));
        if !was_enabled && !current.enabled {
            self.notes.push("note: access control stays off, as it was at the backup".to_owned());
        }
        let current = Policy::from(current);
        let is_new = |name: &&String| wanted.users.iter().all(|it| it.name != **name);
        if let Some(users) = listed(current.users.iter().map(|it| &it.name).filter(is_new)) {
            self.notes.push(format!(
                "warning: users that are not in the backup keep their access: {users}"
            ));
        }
        let is_new = |id: &&String| wanted.tokens.iter().all(|it| it.id != **id);
        if let Some(tokens) = listed(current.tokens.iter().map(|it| &it.id).filter(is_new)) {
            self.notes.push(format!(
                "warning: API tokens that are not in the backup stay valid: {tokens}"
            ));
        }
        let own = |policy: &Policy| policy.users.iter().find(|it| it.name == caller.user).cloned();
        if let Some(saved) = own(wanted) {
            let (roles, rate_limit) =
                own(&current).map(|it| (it.roles, it.rate_limit)).unwrap_or_default();
            if rate_limit != saved.rate_limit || roles.iter().any(|it| !saved.roles.contains(it)) {
                let name = saved.name;
                self.notes.push(format!(
                    "warning: your own user {name:?} keeps its roles and rate limit"
                ));
            }
        }
        Ok(())
    }

    async fn note_access(
        &mut self,
        job: &Job<'_>,
        saved: &Configuration,
        caller: &v1::WhoAmIReply,
    ) {
        let remedy = match saved.policy {
            Some(_) => remedy(job, "access"),
            None => "the backup holds no access policy, so set it up with `kvctl auth`".to_owned(),
        };
        if !caller.enabled && saved.access_control == Some(true) {
            self.notes.push(format!(
                "warning: the backed-up cluster had access control, but it is off in this one, so every \
                 client can read and write all keys; {remedy}"
            ));
            return;
        }
        let Some(policy) = &saved.policy else {
            if !caller.enabled || saved.access_control == Some(true) {
                let state = if caller.enabled { "on" } else { "off" };
                self.notes.push(format!(
                    "note: the backup holds no access policy (users and roles), and access control is \
                     {state} in this cluster"
                ));
            }
            return;
        };
        if *policy == Policy::default() {
            return;
        }
        let current = match !caller.enabled || is_admin(caller) {
            true => read_policy(&job.connection.client.admin()).await.ok(),
            false => None,
        };
        let now_s = Clock::real().wall_ms() / 1_000;
        let changes =
            current.and_then(|it| access::plan(policy, false, &it, &caller.user, now_s).ok());
        if changes != Some(Stages::default()) {
            let users = counted(policy.users.len() as u64, "user");
            self.notes.push(format!(
                "warning: the backup's access policy with {users} is not restored; {remedy}"
            ));
        }
    }

    async fn plan_settings(&mut self, job: &Job<'_>, wanted: Settings) -> Result<(), Error> {
        let (admin, limit) = (&job.connection.client.admin(), job.connection.timeout);
        let current = retry(limit, |_| Settings::read(admin)).await?;
        let changes = setting_changes(wanted, current);
        if changes.is_empty() {
            self.steps.push("keep the settings, which match the backup".to_owned());
        }
        for change in changes {
            let dry_run = retry(limit, |_| change.submit(admin, true)).await;
            self.add_setting(change, dry_run.map(drop))?;
        }
        if wanted.paused && !current.paused {
            self.notes
                .push("note: moves were paused at the backup, and are not paused here".to_owned());
        }
        Ok(())
    }

    /// Adds a change whose dry run has this result. A cluster that cannot merge or balance gets a note instead.
    fn add_setting(&mut self, change: Setting, dry_run: Result<(), Error>) -> Result<(), Error> {
        match (change, dry_run) {
            (_, Ok(())) => {
                self.settings.push(change);
                self.steps.push(change.text());
            }
            (
                Setting::MergeAfterMs(_) | Setting::Balance(_) | Setting::BalanceAfterMs(_),
                Err(Error { kind: ErrorKind::BadRequest { message, .. }, .. }),
            ) => self.notes.push(format!("note: cannot {}: {message}", change.text())),
            (_, Err(error)) => return Err(error),
        }
        Ok(())
    }

    pub fn is_empty(&self) -> bool {
        self.settings.is_empty() && self.quotas.is_empty() && self.stages.iter().all(Vec::is_empty)
    }

    pub fn has_quotas(&self) -> bool {
        !self.quotas.is_empty()
    }

    /// Describes the planned changes, or the actual ones after [`Self::apply_quotas`].
    pub fn steps(&self) -> Vec<String> {
        let (others, planned) = self.steps.split_at(self.steps.len() - self.quotas.len());
        [others, self.quota_outcomes.get().map_or(planned, Vec::as_slice)].concat()
    }

    /// Continues a prompt.
    pub fn text(&self) -> String {
        let others = self.steps.iter().take(self.steps.len() - self.quotas.len());
        others.chain(&self.quota_summary).flat_map(|step| ["; ", step]).collect()
    }

    /// Sets the quotas, which must wait until the cluster has all keys and no marker.
    pub async fn apply_quotas(&self, job: &Job<'_>) -> Result<(), Error> {
        let outcomes = Box::pin(quotas::apply(job, &self.quotas)).await?;
        self.quota_outcomes.get_or_init(|| outcomes);
        Ok(())
    }

    /// Applies everything but the quotas.
    pub async fn apply(&self, job: &Job<'_>) -> Result<(), Error> {
        let (admin, limit) = (&job.connection.client.admin(), job.connection.timeout);
        for stage in &self.stages {
            let submit = |change: Change| async move {
                let call = |_| async {
                    admin.change_auth(change.clone(), false).await.map_err(nothing_applied)
                };
                retry(limit, call).await.map(drop)
            };
            let changes = stream::iter(stage.clone()).map(Ok);
            changes
                .try_for_each_concurrent(CONCURRENT_CHANGES, submit)
                .await
                .map_err(partly_applied)?;
        }
        if self.stages.iter().any(|stage| !stage.is_empty()) {
            retry(limit, |deadline| wait_for_nodes(job, deadline)).await.map_err(partly_applied)?;
        }
        for change in &self.settings {
            retry(limit, |_| change.submit(admin, false)).await.map_err(partly_applied)?;
        }
        Ok(())
    }
}

/// Waits until every responding node enforces the policy, so that none serves the restored keys without it.
async fn wait_for_nodes(job: &Job<'_>, deadline: Duration) -> Result<(), Error> {
    let started = tokio::time::Instant::now();
    loop {
        let status = job.connection.client.admin().auth().await?;
        let version = status.policy.map_or(0, |policy| policy.version);
        let is_behind = |node: &&v1::NodeAuth| node.policy_version.is_some_and(|it| it < version);
        match status.nodes.iter().find(is_behind) {
            None => return Ok(()),
            Some(_) if started.elapsed() < deadline => tokio::time::sleep(POLL_INTERVAL).await,
            Some(v1::NodeAuth { node, .. }) => {
                let reason = format!("node {node} does not have the policy yet");
                return Err(Error::refused(ErrorKind::NotReady { reason }));
            }
        }
    }
}

/// A setting with its value.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Setting {
    DownAfterMs(u64),
    RebalanceManual(bool),
    MaxGroupBytes(u64),
    MergeAfterMs(u64),
    Balance(Balance),
    BalanceAfterMs(u64),
    Growth(bool),
}

impl Setting {
    async fn submit(self, admin: &Admin, dry_run: bool) -> Result<v1::ChangeReply, Error> {
        let mut settings = v1::SettingsChange::default();
        let mut growth = v1::GrowthChange::default();
        match self {
            Self::DownAfterMs(ms) => settings.down_after_ms = Some(ms),
            Self::RebalanceManual(manual) => settings.rebalance_manual = Some(manual),
            Self::MaxGroupBytes(bytes) => growth.max_group_bytes = Some(bytes),
            Self::MergeAfterMs(ms) => {
                return admin.set_merge_after(Duration::from_millis(ms), dry_run).await;
            }
            Self::Balance(balance) => {
                let mode = match balance {
                    Balance::Shards => v1::BalanceMode::Shards,
                    Balance::Size => v1::BalanceMode::Size,
                    Balance::Load => v1::BalanceMode::Load,
                };
                let change = v1::BalanceChange { mode: Some(mode.into()), after_ms: None };
                return admin.change_balance(change, dry_run).await;
            }
            Self::BalanceAfterMs(ms) => {
                let change = v1::BalanceChange { mode: None, after_ms: Some(ms) };
                return admin.change_balance(change, dry_run).await;
            }
            Self::Growth(enabled) => growth.enabled = Some(enabled),
        }
        if growth == v1::GrowthChange::default() {
            admin.change_settings(settings, dry_run).await
        } else {
            admin.change_growth(growth, dry_run).await
        }
    }

    fn text(self) -> String {
        match self {
            Self::DownAfterMs(ms) => format!("set down_after_ms to {ms}"),
            Self::RebalanceManual(true) => "set rebalance to manual".to_owned(),
            Self::RebalanceManual(false) => "set rebalance to auto".to_owned(),
            Self::MaxGroupBytes(bytes) => {
                format!("set max_group_bytes to {}", ByteSize(bytes).legible())
            }
            Self::MergeAfterMs(0) => "set merge_after to off".to_owned(),
            Self::MergeAfterMs(ms) => {
                format!("set merge_after to {}", annulus_text::units::Duration::from_millis(ms))
            }
            Self::Balance(Balance::Shards) => "set balance to shards".to_owned(),
            Self::Balance(Balance::Size) => "set balance to size".to_owned(),
            Self::Balance(Balance::Load) => "set balance to load".to_owned(),
            Self::BalanceAfterMs(ms) => {
                format!("set balance_after to {}", annulus_text::units::Duration::from_millis(ms))
            }
            Self::Growth(true) => "set growth to on".to_owned(),
            Self::Growth(false) => "set growth to off".to_owned(),
        }
    }
}

/// Leaves out `paused`, which belongs to maintenance of the old cluster and would stop repairs in this one.
fn setting_changes(wanted: Settings, current: Settings) -> Vec<Setting> {
    let [wanted, current] = [wanted, current].map(|it| {
        [
            Some(Setting::DownAfterMs(it.down_after_ms)),
            Some(Setting::RebalanceManual(it.rebalance_manual)),
            it.max_group_bytes.map(Setting::MaxGroupBytes),
            it.merge_after_ms.map(Setting::MergeAfterMs),
            it.balance.map(Setting::Balance),
            it.balance_after_ms.map(Setting::BalanceAfterMs),
            it.growth.map(Setting::Growth),
        ]
    });
    wanted.into_iter().filter(|setting| !current.contains(setting)).flatten().collect()
}

fn remedy(job: &Job<'_>, flag: &str) -> String {
    format!("to restore that too, use --id {} --{flag} --no-keys", job.chain.backup.id.number)
}

/// Quotes the first names, and counts the others. Returns `None` if there are none.
fn listed<'a>(mut names: impl Iterator<Item = &'a String>) -> Option<String> {
    let first: Vec<_> = names.by_ref().take(MAX_LISTED).map(|name| format!("{name:?}")).collect();
    match names.count() {
        0 => (!first.is_empty()).then(|| commas(first)),
        more => Some(format!("{} and {more} more", commas(first))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merge_after_is_restored_if_the_backup_has_it() {
        let of = |merge_after_ms| Settings {
            down_after_ms: 1_000,
            rebalance_manual: false,
            paused: false,
            growth: None,
            max_group_bytes: None,
            merge_after_ms,
            balance: None,
            balance_after_ms: None,
        };
        let changes = |wanted, current| -> Vec<String> {
            setting_changes(of(wanted), of(current)).into_iter().map(Setting::text).collect()
        };
        assert_eq!(changes(Some(0), Some(600_000)), ["set merge_after to off"]);
        assert_eq!(changes(Some(90_000), Some(0)), ["set merge_after to 90s"]);
        assert_eq!(changes(Some(0), None), ["set merge_after to off"]);
        assert!(changes(None, Some(0)).is_empty());
    }

    #[test]
    fn balance_is_restored_if_the_backup_has_it_and_noted_if_the_cluster_refuses_it() {
        let settings = |more: &str| -> Settings {
            let text =
                format!(r#"{{"down_after_ms":1,"rebalance_manual":false,"paused":false{more}}}"#);
            serde_json::from_str(&text).unwrap()
        };
        let older = settings("");
        let newer = settings(r#","balance":"size","balance_after_ms":5000"#);
        assert!(setting_changes(older, newer).is_empty());
        let mut setup = Setup::default();
        for change in setting_changes(newer, older) {
            setup.add_setting(change, Err(Error::bad_request("balance", "upgrade"))).unwrap();
        }
        let expected = [
            "note: cannot set balance to size: upgrade",
            "note: cannot set balance_after to 5s: upgrade",
        ];
        assert_eq!(setup.notes, expected);
        assert!(setup.is_empty());
    }

    #[test]
    fn refused_merge_after_is_skipped_with_a_note_but_other_errors_fail() {
        let refusal = || Err(Error::bad_request("growth", "finish the upgrade"));
        let mut setup = Setup::default();
        setup.add_setting(Setting::MergeAfterMs(0), refusal()).unwrap();
        assert_eq!(setup.notes, ["note: cannot set merge_after to off: finish the upgrade"]);
        assert!(setup.add_setting(Setting::Growth(true), refusal()).is_err());
        let unavailable = Err(Error::refused(ErrorKind::Overloaded));
        assert!(setup.add_setting(Setting::MergeAfterMs(0), unavailable).is_err());
        assert!(setup.is_empty() && setup.steps.is_empty());
        setup.add_setting(Setting::MergeAfterMs(0), Ok(())).unwrap();
        assert_eq!(setup.steps, ["set merge_after to off"]);
    }
}
