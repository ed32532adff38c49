//! A run on the user's own cluster. The user injects the faults, and the harness notes which endpoints stop answering.
//!
//! Invariants:
//! - Every key, watch and range lies under a prefix that is new for this run. No call needs more than read and write
//!   access to it.
//! - A range is deleted only after it was found empty, so the harness deletes only its own keys.
//!
//! An interrupt ends the load, and the run is then checked as usual. Each further one skips the current wait.

use std::time::Duration;

use annulus_client::{Client, Error, ErrorKind, KeyRange};
use annulus_runtime::Clock;
use anyhow::{Context as _, Result, anyhow, ensure};
use futures_util::TryStreamExt as _;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::time::{Instant, interval_at, sleep, timeout};

use super::interrupts::Interrupts;
use super::options::{External, Options};
use super::session::Session;
use super::via::Callers;
use crate::report::{Fault, Report};

/// The pause between two contacts with an endpoint, and the time that it gets to answer.
const CONTACT_INTERVAL: Duration = Duration::from_millis(500);
const CONTACT_TIMEOUT: Duration = Duration::from_secs(1);
/// Deadline of the requests that visit every shard, which takes a while on a busy cluster.
const RANGE_DEADLINE: Duration = Duration::from_secs(20);
const STATUS_INTERVAL: Duration = Duration::from_secs(10);

impl External {
    pub(super) async fn run(
        &self,
        options: &Options,
        name: &str,
        report: &mut Report,
        interrupts: &mut Interrupts,
    ) -> Result<()> {
        let prefix = format!("{}{name}/", self.prefix);
        report
            .settings
            .extend([("Cluster", self.endpoints.join(", ")), ("Key prefix", prefix.clone())]);
        report.are_faults_observed = true;
        let connecting = Box::pin(self.connect(options, &prefix));
        let (own, callers) = interrupts.guard(connecting).await?;
        let mut session = Session::open(options, own.clone(), &prefix, &report.dir)?;
        let driving = Box::pin(self.drive(options, &mut session, &callers, report, interrupts));
        let result = callers.guard(driving).await;
        session.evaluate(report);

        let remedy =
            format!("Delete them with `kvctl delete --prefix '{}'`", prefix.replace('\'', r"'\''"));
        let cleaning = Box::pin(self.clean_up(&own, &callers, &prefix));
        report.notes.push(match interrupts.guard(cleaning).await {
            Ok(Some(count)) => format!("The run's {count} keys were deleted"),
            Ok(None) => format!("The run's keys were kept. {remedy}"),
            Err(error) => format!("The run's keys could not be deleted ({error:#}). {remedy}"),
        });
        result
    }

    /// Connects the clients, and confirms that the prefix is unused and accessible.
    async fn connect(&self, options: &Options, prefix: &str) -> Result<(Client, Callers)> {
        let builder = self.credentials.builder.clone().endpoints(&self.endpoints);
        let own = Box::pin(builder.connect()).await.map_err(|error| self.explain(error))?;
        let mut keys = own
            .scan(KeyRange::prefix(prefix.to_owned()))
            .limit(1)
            .deadline(RANGE_DEADLINE)
            .stream();
        let first = keys.try_next().await.map_err(|error| self.explain(error))?;
        ensure!(first.is_none(), "the prefix {prefix} already has keys; start another run");
        // This delete finds nothing, but needs write access.
        own.delete(format!("{prefix}probe-0")).await.map_err(|error| self.explain(error))?;
        let callers = Callers::connect(options, &self.endpoints, &self.credentials, &own).await?;
        Ok((own, callers))
    }

    /// Adds the remedy to an error of the first contact.
    fn explain(&self, error: Error) -> anyhow::Error {
        let (prefix, endpoints) = (&self.prefix, self.endpoints.join(", "));
        let advice = match error.kind {
            ErrorKind::Forbidden => format!(
                "access was denied; pass a --prefix that this user may read and write, \
                 or run `kvctl auth role grant ROLE readwrite --prefix {prefix}`"
            ),
            ErrorKind::Unauthenticated => {
                "the cluster needs credentials; pass --cert and --key, or a valid token in --token-file".to_owned()
            }
            ErrorKind::BadRequest { .. } => format!("cannot connect to {endpoints}"),
            _ => format!(
                "the cluster at {endpoints} is unavailable; check that it is running and initialized, \
                 and pass --ca if it uses TLS"
            ),
        };
        anyhow!("{advice} ({error})")
    }

    async fn drive(
        &self,
        options: &Options,
        session: &mut Session<'_>,
        callers: &Callers,
        report: &mut Report,
        interrupts: &mut Interrupts,
    ) -> Result<()> {
        interrupts.guard(Box::pin(session.start(callers))).await?;
        eprintln!(
            "running for {:?}; inject your faults now, or press Ctrl-C to end early",
            options.length
        );
        let faults = Mutex::new(Vec::new());
        let load = Box::pin(async {
            let contacts =
                self.endpoints.iter().map(|it| self.contact(it, &session.clock, &faults));
            drop(
                timeout(options.length, async {
                    tokio::join!(join_all(contacts), print_status(session))
                })
                .await,
            );
            Ok(())
        });
        if interrupts.guard(load).await.is_err() {
            report.notes.push("The run was ended early by an interrupt".to_owned());
        }
        report.faults = faults.into_inner();
        eprintln!(
            "finishing; heal any fault within {:?}, or press Ctrl-C to stop waiting",
            options.recovery
        );
        interrupts.guard(Box::pin(session.finish())).await
    }

    /// Records the periods in which `endpoint` does not answer a new client. Never returns.
    async fn contact(&self, endpoint: &str, clock: &Clock, faults: &Mutex<Vec<Fault>>) {
        let builder = self.credentials.builder.clone();
        let builder = builder.endpoints([endpoint]).deadline(CONTACT_TIMEOUT);
        let mut open: Option<usize> = None;
        loop {
            let sent_us = clock.monotonic_us();
            match (Box::pin(builder.clone().connect()).await, open) {
                (Err(_), None) => {
                    eprintln!("{endpoint} does not answer");
                    let (name, detail) = (endpoint.to_owned(), "no answer".to_owned());
                    let mut faults = faults.lock();
                    open = Some(faults.len());
                    faults.push(Fault { name, detail, span_us: sent_us..u64::MAX });
                }
                (Ok(_), Some(index)) => {
                    eprintln!("{endpoint} answers again");
                    faults.lock()[index].span_us.end = clock.monotonic_us();
                    open = None;
                }
                _ => {}
            }
            sleep(CONTACT_INTERVAL).await;
        }
    }

    /// Closes the writers and deletes the run's keys. Returns their number, or `None` if they are to be kept.
    async fn clean_up(&self, own: &Client, callers: &Callers, prefix: &str) -> Result<Option<u64>> {
        tokio::join!(callers.close(), Box::pin(own.close()));
        if self.keeps_keys {
            return Ok(None);
        }
        let deleted =
            own.delete_range(KeyRange::prefix(prefix.to_owned())).deadline(RANGE_DEADLINE).await;
        let deleted = deleted.context("the range delete failed")?.deleted;
        Box::pin(own.close()).await;
        Ok(Some(deleted))
    }
}

/// Prints the operation counts now and then. Never returns.
async fn print_status(session: &Session<'_>) {
    let mut ticks = interval_at(Instant::now() + STATUS_INTERVAL, STATUS_INTERVAL);
    loop {
        ticks.tick().await;
        eprintln!(
            "{:>5} s: {}",
            session.clock.monotonic_us() / 1_000_000,
            session.own.run.counts()
        );
    }
}
