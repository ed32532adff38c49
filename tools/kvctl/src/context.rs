//! The [`Context`] that every command runs in: its global options, deadline and connection.

use std::convert::Infallible;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use annulus_client::agreement::connect_when_agreed;
use annulus_client::{Builder, Client, Error, ErrorKind, Explainer};
use annulus_runtime::Clock;
use annulus_text::encoding::Encoding;
use bytes::Bytes;
use tokio::sync::OnceCell;

use crate::credentials::Credentials;
use crate::errors::nothing_applied;
use crate::options::Global;
use crate::output::{Format, notice};

/// Client calls time out up to this much earlier than the command. The client's error, which knows whether the
/// operation was applied, then arrives before the command's own timeout.
const MAX_TIMEOUT_MARGIN: Duration = Duration::from_millis(100);
const TLS_CHECK_INTERVAL: Duration = Duration::from_secs(10);
const TLS_WARNING_INTERVAL: Duration = Duration::from_secs(50);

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
    /// The commit that the binary was built from.
    pub commit: &'static str,
    pub endpoints: Vec<String>,
    pub credentials: Credentials,
    /// Set with `--explain`.
    pub explainer: Option<Explainer>,
    clock: Clock,
    started_us: u64,
    mutating: AtomicBool,
    /// Set by [`Context::connect`].
    client: OnceLock<Client>,
    /// Has the credentials, which may come from pipes that can be read only once.
    builder: OnceCell<Builder>,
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
            explainer: global.explain.then(Explainer::default),
            clock,
            started_us,
            mutating: AtomicBool::new(false),
            client: OnceLock::new(),
            builder: OnceCell::new(),
        })
    }

    /// Starts the timeout anew, and forgets any client. The credentials are kept.
    pub fn restart(&mut self) {
        self.started_us = self.clock.monotonic_us();
        self.client.take();
    }

    /// Connects to the cluster. Nothing has been sent yet, so every error reports that nothing was applied.
    pub async fn connect(&self) -> Result<Client, Error> {
        self.connect_with(self.budget()).await
    }

    async fn connect_with(&self, deadline: Duration) -> Result<Client, Error> {
        let builder = self.builder().await?.endpoints(self.endpoints.clone()).deadline(deadline);
        Ok(self.keep(builder.connect().await.map_err(nothing_applied)?))
    }

    /// Connects for a command that runs until it is stopped. It waits while the endpoints lead to different clusters.
    pub async fn connect_for_service(&self) -> Result<Client, Error> {
        let builder = self.builder().await?.endpoints(self.endpoints.clone()).deadline(self.limit);
        let connected = connect_when_agreed(builder, report_wait).await;
        Ok(self.keep(connected.map_err(nothing_applied)?))
    }

    fn keep(&self, client: Client) -> Client {
        // A command connects once.
        let _ = self.client.set(client.clone());
        self.explainer.iter().fold(client, |client, explainer| client.explained(explainer))
    }

    /// Connects to other nodes than the given endpoints, only to read their status.
    pub async fn connect_to(&self, endpoints: Vec<String>) -> Result<Client, Error> {
        self.builder().await?.endpoints(endpoints).deadline(self.limit).connect().await
    }

    /// A builder with the command's credentials.
    pub async fn builder(&self) -> Result<Builder, Error> {
        self.builder
            .get_or_try_init(|| self.credentials.configure(Client::builder().same_cluster()))
            .await
            .cloned()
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

    /// Describes how TLS keeps the command from reaching any node, if it does.
    pub fn tls_problem(&self) -> Option<String> {
        Some(format!("cannot reach the cluster at {}", self.client.get()?.tls_problem()?))
    }

    /// Keeps warning of that problem, for the commands that retry without a deadline.
    pub async fn warn_of_tls_problems(&self) -> Infallible {
        loop {
            tokio::time::sleep(TLS_CHECK_INTERVAL).await;
            if let Some(problem) = self.tls_problem() {
                notice(&format!("warning: {problem}"));
                tokio::time::sleep(TLS_WARNING_INTERVAL).await;
            }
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
        Ok(self.input.clone().map_or_else(|| self.encoding.decode("value", argument), Ok)?)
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

pub fn report_wait(reason: &str) {
    notice(&format!("waiting: {reason}"));
}

fn budget(limit: Duration, passed: Duration) -> Duration {
    let margin = (limit / 20).min(MAX_TIMEOUT_MARGIN);
    limit.saturating_sub(passed + margin).max(Duration::from_millis(1))
}

#[cfg(test)]
mod tests;
