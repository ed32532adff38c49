//! Command dispatch, and the [`Context`] that all commands share: options, deadline and connection.
//!
//! A command returns an [`Answer`] or an error instead of printing its result. Each command has one part that queries
//! the cluster and a pure part that formats the result, so the output can be tested without a cluster.
//!
//! To add a data command, copy [`incr`], which defines its own arguments. Then declare the module here, add a variant
//! to [`Action`], and fill in the two matches that no longer compile: [`Action::properties`] and [`dispatch`].

pub mod admin;
pub mod append;
pub mod auth;
pub mod backup;
pub mod batch;
pub mod bench;
pub mod can_stop;
pub mod change;
pub mod completions;
pub mod consent;
pub mod data;
pub mod delete_range;
pub mod doctor;
pub mod elect;
pub mod explain;
pub mod export;
pub mod growth;
pub mod hot;
pub mod import;
pub mod incr;
pub mod input;
pub mod lease;
pub mod lock;
pub mod lock_status;
mod observe;
pub mod op;
pub mod plan;
pub mod recover;
pub mod restore;
pub mod ring;
pub mod scan;
pub mod session;
pub mod status;
pub mod unlock;
pub mod upgrade;
pub mod verify;
pub mod wait;
pub mod watch;
pub mod what_if;

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use annulus_client::{Client, Error, ErrorKind};
use annulus_runtime::Clock;
use bytes::Bytes;
use serde::Serialize;

use crate::args::{Action, ExplainCommand, Global, OpCommand, RingCommand};
use crate::credentials::Credentials;
use crate::errors::nothing_applied;
use crate::output::{Answer, Format};
use crate::values::Encoding;

/// Client calls time out up to this much earlier than the command. The client's error, which knows whether the
/// operation was applied, then arrives before the command's own timeout.
const MAX_TIMEOUT_MARGIN: Duration = Duration::from_millis(100);

pub async fn dispatch(context: &Context, action: &Action) -> Result<Answer, Error> {
    match action {
        Action::Put(args) => data::put(context, args).await,
        Action::Scan(args) => scan::scan(context, args).await,
        Action::Count(args) => scan::count(context, args).await,
        Action::Get(args) => data::get(context, args).await,
        Action::Delete(args) => match &args.key {
            Some(key) => data::delete(context, key, args).await,
            None => delete_range::delete_range(context, args).await,
        },
        Action::Incr(args) => incr::incr(context, args).await,
        Action::Append(args) => append::append(context, args).await,
        Action::Watch(args) => Box::pin(watch::watch(context, args)).await,
        Action::Lease(args) => Box::pin(lease::lease(context, args)).await,
        Action::Lock(args) => Box::pin(lock::lock(context, args)).await,
        Action::Unlock(args) => Box::pin(unlock::unlock(context, args)).await,
        Action::Elect(args) => Box::pin(elect::elect(context, args)).await,
        Action::Auth(args) => auth::auth(context, args).await,
        Action::Batch(args) => batch::batch(context, args).await,
        Action::Import(args) => import::import(context, args).await,
        Action::Export(args) => export::export(context, args).await,
        Action::Backup(args) => backup::backup(context, args).await,
        Action::Restore(args) => restore::restore(context, args).await,
        Action::Upgrade(args) => upgrade::upgrade(context, args).await,
        Action::Recover(args) => recover::run(context, args).await,
        Action::WhatIf(args) => what_if::run(context, args).await,
        Action::Op(args) => match &args.command {
            OpCommand::Status(args) => op::status(context, args).await,
        },
        Action::Status => status::status(context).await,
        Action::Doctor => Box::pin(doctor::run(context)).await,
        Action::Hot(args) => hot::run(context, args).await,
        Action::Nodes => status::nodes(context).await,
        Action::Groups => status::groups(context).await,
        Action::Shards(args) => status::shards(context, args).await,
        Action::Ring(args) => match args.command {
            RingCommand::Show => ring::show(context).await,
        },
        Action::Explain(args) => match &args.command {
            ExplainCommand::Key(key) => explain::key(context, key).await,
            other => admin::explain(context, other).await,
        },
        Action::Moves(args) => admin::moves(context, args).await,
        Action::Rebalance(args) => admin::rebalance(context, args).await,
        Action::Node(args) => admin::node(context, args).await,
        Action::Leader(args) => admin::leader(context, args).await,
        Action::Settings(args) => admin::settings(context, args).await,
        Action::Manager(args) => admin::manager(context, args).await,
        Action::Verify(args) => verify::verify(context, args).await,
        Action::Bench(args) => bench::bench(context, args).await,
        Action::Completions(args) => Ok(completions::script(args.shell)),
        Action::Version => Ok(version(context.format, context.commit)),
    }
}

pub fn version(format: Format, commit: &'static str) -> Answer {
    #[derive(Serialize)]
    struct VersionView {
        version: &'static str,
        commit: &'static str,
    }
    let version = env!("CARGO_PKG_VERSION");
    Answer::one(format, &VersionView { version, commit }, |_| match format {
        Format::Value => format!("{version}\n"),
        _ => format!("kvctl {version} ({commit})\n"),
    })
}

/// The options and state of one command.
#[derive(Debug)]
pub struct Context {
    pub format: Format,
    /// Encoding of keys and values in arguments and tables.
    pub encoding: Encoding,
    /// The value of `--timeout`.
    pub limit: Duration,
    /// The input read from standard input or a file.
    pub input: Option<Bytes>,
    commit: &'static str,
    endpoints: Vec<String>,
    credentials: Credentials,
    clock: Clock,
    started_us: u64,
    mutating: AtomicBool,
    /// Set by [`Context::connect`].
    client: OnceLock<Client>,
}

impl Context {
    /// Starts the command's clock. Fails if options conflict or no endpoint is given.
    pub fn new(
        global: &Global,
        format: Format,
        input: Option<Bytes>,
        commit: &'static str,
    ) -> Result<Self, Error> {
        let endpoints: Vec<String> = global
            .endpoints
            .iter()
            .map(|endpoint| endpoint.trim().to_owned())
            .filter(|endpoint| !endpoint.is_empty())
            .collect();
        if endpoints.is_empty() {
            return Err(Error::bad_request("endpoints", "at least one host:port is required"));
        }
        let clock = Clock::real();
        let started_us = clock.monotonic_us();
        Ok(Self {
            format,
            encoding: Encoding::from_flags(global.hex, global.base64)?,
            limit: global.timeout,
            input,
            commit,
            endpoints,
            credentials: global.credentials.clone(),
            clock,
            started_us,
            mutating: AtomicBool::new(false),
            client: OnceLock::new(),
        })
    }

    /// Connects to the cluster. Nothing has been sent yet, so every error reports that nothing was applied.
    pub async fn connect(&self) -> Result<Client, Error> {
        self.connect_with(self.budget()).await
    }

    async fn connect_with(&self, deadline: Duration) -> Result<Client, Error> {
        let builder = Client::builder().endpoints(self.endpoints.clone()).deadline(deadline);
        let builder = self.credentials.configure(builder).await?;
        let client = builder.connect().await.map_err(nothing_applied)?;
        // A command connects once.
        let _ = self.client.set(client.clone());
        Ok(client)
    }

    /// Connects for a bulk command, in which `--timeout` bounds each request.
    pub async fn connect_for_bulk(&self) -> Result<Client, Error> {
        self.connect_with(self.limit).await
    }

    /// Closes the client's writers (deduplication sessions), except one with an unknown outcome, which `op status`
    /// needs. Writers that cannot be closed in time expire. Failures here do not affect the command's result.
    pub async fn close(&self, limit: Duration) {
        if let Some(client) = self.client.get() {
            let _ = tokio::time::timeout(limit, client.close()).await;
        }
    }

    /// The name of the connected user, if it has no role.
    pub async fn user_without_role(&self) -> Option<String> {
        let asked = tokio::time::timeout(self.budget(), self.client.get()?.who_am_i());
        asked.await.ok()?.ok().filter(|caller| caller.roles.is_empty()).map(|caller| caller.user)
    }

    /// Whether the command uses TLS, without which a cluster cannot have access control.
    #[must_use]
    pub fn uses_tls(&self) -> bool {
        self.credentials.ca.is_some()
    }

    /// Decodes a value argument, unless the value came from standard input.
    pub fn value(&self, argument: &str) -> Result<Bytes, Error> {
        self.input.clone().map_or_else(|| self.encoding.decode("value", argument), Ok)
    }

    /// The timeout for a call that starts now.
    #[must_use]
    pub fn budget(&self) -> Duration {
        let passed_us = self.clock.monotonic_us().saturating_sub(self.started_us);
        budget(self.limit, Duration::from_micros(passed_us))
    }

    /// Like [`Context::budget`], for a mutation. From now on, a timeout leaves the outcome unknown.
    #[must_use]
    pub fn mutation_budget(&self) -> Duration {
        self.mutating.store(true, Ordering::Relaxed);
        self.budget()
    }

    /// The error for a command that exceeded `--timeout`.
    #[must_use]
    pub fn timeout_error(&self) -> Error {
        if self.mutating.load(Ordering::Relaxed) {
            Error::unknown(ErrorKind::DeadlineExceeded {
                stage: "the change was in flight".to_owned(),
            })
        } else {
            Error::refused(ErrorKind::DeadlineExceeded {
                stage: "waiting for the cluster".to_owned(),
            })
        }
    }
}

fn budget(limit: Duration, passed: Duration) -> Duration {
    let margin = (limit / 20).min(MAX_TIMEOUT_MARGIN);
    limit.saturating_sub(passed + margin).max(Duration::from_millis(1))
}

#[cfg(test)]
mod tests {
    use annulus_types::MayHaveApplied;
    use clap::Parser;

    use super::*;
    use crate::args::Cli;

    fn context(line: &str) -> Result<Context, Error> {
        let cli = Cli::try_parse_from(line.split_whitespace()).unwrap();
        Context::new(&cli.global, Format::Table, None, "unknown")
    }

    #[test]
    fn client_calls_time_out_before_the_whole_command_does() {
        let ms = Duration::from_millis;
        for (limit, passed, left) in
            [(5_000, 0, 4_900), (5_000, 1_000, 3_900), (200, 50, 140), (200, 500, 1), (1, 0, 1)]
        {
            assert_eq!(budget(ms(limit), ms(passed)), ms(left), "{limit} {passed}");
        }
    }

    #[test]
    fn timeout_leaves_the_outcome_unknown_only_after_a_mutation_starts() {
        let context = context("kvctl --endpoints a:1 put k v").unwrap();
        assert_eq!(context.timeout_error().may_have_applied, MayHaveApplied::No);
        assert!(context.mutation_budget() <= context.limit);
        assert_eq!(context.timeout_error().may_have_applied, MayHaveApplied::Unknown);
    }

    #[test]
    fn endpoints_are_trimmed_and_invalid_options_are_rejected() {
        let spaced = ["kvctl", "get", "k", "--endpoints", " a:1 ,,b:2"];
        let cli = Cli::try_parse_from(spaced).unwrap();
        let context_of = Context::new(&cli.global, Format::Json, None, "unknown").unwrap();
        assert_eq!(context_of.endpoints, ["a:1", "b:2"]);
        assert!(context("kvctl --hex get k --base64 --endpoints a:1").is_err());
        assert!(context("kvctl get k --endpoints ,").is_err());
    }
}
