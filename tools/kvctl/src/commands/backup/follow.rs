//! `backup --follow`: keeps the log, and reports its age.

use std::net::SocketAddr;

use annulus_client::Error;
use annulus_runtime::{Clock, Env};
use annulus_text::units::{Duration, counted};
use annulus_transfer::backup::log::time_text;
use annulus_transfer::backup::{Logger, LoggerStatus, Packing};
use clap::Args;
use serde_json::json;

use crate::context::Context;
use crate::metrics::{Server, page, seconds};
use crate::output::Answer;
use crate::signals::{set_hurried, setup_failed, stop_signal};
use crate::status_lines::{Line, bound_ms, bound_text, report};
use crate::transfer::{Location, connect_to_follow};

const DEFAULT_INTERVAL: Duration = Duration::from_millis(10_000);
/// A signal that is repeated this soon is ignored, because wrappers pass on signals that the process gets anyway.
const SIGNAL_ECHO: Duration = Duration::from_millis(1_000);

#[derive(Debug, Default, PartialEq, Eq, Args)]
pub struct Follow {
    /// Keep a log of all changes until Ctrl-C, for `kvctl restore --at` and for a standby
    #[arg(long)]
    pub follow: bool,
    /// With --follow, the time between two restorable moments, from 100ms to 1h [default: 10s]
    #[arg(long, value_name = "TIME", requires = "follow")]
    interval: Option<Duration>,
    /// With --follow, serve /metrics at this IP address and port, without TLS
    #[arg(long, value_name = "ADDR", requires = "follow")]
    http_listen: Option<SocketAddr>,
}

pub async fn run(
    context: &Context,
    location: &Location,
    args: &Follow,
    packing: Packing,
) -> Result<Answer, Error> {
    let interval = args.interval.unwrap_or(DEFAULT_INTERVAL).get();
    Logger::check_interval(interval)?;
    let env = Env::real().map_err(setup_failed)?;
    let server = Server::listen(&env, args.http_listen).await?;
    let dest = location.create(context).await?;
    let connection = connect_to_follow(context).await?;
    let logger = Logger::new(&connection, &dest, packing, interval)?;
    let (status, clock) = (logger.status(), &env.clock);
    let summary = |it: &LoggerStatus| (it.state(), it.gaps, it.backups, it.problem());
    let second_signal = async {
        dest.observer().cancelled().await;
        tokio::time::sleep(SIGNAL_ECHO.get()).await;
        stop_signal().await;
    };
    tokio::select! {
        ended = Box::pin(logger.run()) => ended?,
        () = Box::pin(second_signal) => {
            set_hurried(true);
            let reason = "stopped by a second signal, so the log may lack the latest writes";
            return Err(annulus_types::Error::not_ready(reason).into());
        }
        () = report(logger.status(), context.format, summary, |it| line(it.state(), it, clock)) => {}
        () = server.serve(|| metrics(&status.borrow(), clock)) => {}
    }
    let last = Line { problem: None, ..line("stopped", &status.borrow(), clock) };
    Ok(Answer::text(last.render(context.format)))
}

fn line(state: &str, status: &LoggerStatus, clock: &Clock) -> Line {
    let LoggerStatus { steps, changes, gaps, backups, .. } = *status;
    let (age, restorable_to) = (status.age(clock), status.restorable_to_ms.map(time_text));
    let counts =
        [counted(steps, "step"), counted(changes, "change"), counted(gaps, "gap")].join(", ");
    let end =
        restorable_to.as_ref().map(|time| format!(", restorable to {time}")).unwrap_or_default();
    Line {
        text: format!("{state}: {counts}{end}, age {}", bound_text(age)),
        problem: status.problem(),
        json: json!({
            "state": state, "steps": steps, "changes": changes, "gaps": gaps, "backups": backups,
            "restorable_to": restorable_to, "age_ms": bound_ms(age),
        }),
    }
}

fn metrics(status: &LoggerStatus, clock: &Clock) -> String {
    let counter = |name, help, value: u64| (name, "counter", help, value.to_string());
    let (age, pause) = (seconds(status.age(clock)), seconds(Some(status.write_pause)));
    page(
        "annulus_log",
        [
            (
                "age_seconds",
                "gauge",
                "An upper bound on the age of the newest restorable state",
                age,
            ),
            counter("steps_total", "Steps stored", status.steps),
            counter("changes_total", "Puts and deletes stored", status.changes),
            counter("stored_bytes_total", "The size of the stored steps", status.stored_bytes),
            counter("gaps_total", "Times that the log could not be continued", status.gaps),
            counter("backups_total", "Backups taken as a base for the log", status.backups),
            counter("mark_failures_total", "Failed attempts to take a mark", status.mark_failures),
            (
                "write_pause_seconds_total",
                "counter",
                "The time for which marks paused writes",
                pause,
            ),
        ],
    )
}
