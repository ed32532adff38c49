//! `restore --follow`: keeps a standby, and reports its age.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::Duration;

use annulus_client::{Error, ErrorKind};
use annulus_runtime::{Clock, Env};
use annulus_text::units::counted;
use annulus_transfer::backup::Identities;
use annulus_transfer::backup::log::time_text;
use annulus_transfer::restore::{Follower, FollowerStatus, Phase};
use rustix::process::Signal;
use serde_json::json;
use tokio::sync::watch;

use crate::context::Context;
use crate::errors;
use crate::metrics::{Server, page, seconds};
use crate::output::{Answer, Format, notice};
use crate::signals::{Signals, set_hurried, setup_failed};
use crate::status_lines::{Line, report};
use crate::transfer::{Selection, connect_to_follow};

pub async fn run(
    context: &Context,
    selection: &Selection,
    http_listen: Option<SocketAddr>,
) -> Result<Answer, Error> {
    let env = Env::real().map_err(setup_failed)?;
    let server = Server::listen(&env, http_listen).await?;
    let identities = Identities::load(&selection.identity).await?;
    let dest = selection.location.open(context).await?;
    let connection = connect_to_follow(context).await?;
    let follower =
        Follower::new(&connection, &dest, &identities, selection.id.as_deref(), env.random.u64());
    let mut signals = Signals::listen_to(&[Signal::INT, Signal::TERM])?;
    let status = follower.status();
    let summary = |it: &FollowerStatus| (it.phase, it.copies, it.problem.clone());
    let error = tokio::select! {
        error = Box::pin(follower.run()) => errors::nothing_applied(error),
        () = report(status.clone(), context.format, summary, |it| line(it, &env.clock)) => return Ok(Answer::default()),
        () = server.serve(|| metrics(&status.borrow(), &env.clock)) => return Ok(Answer::default()),
        never = warn(status.clone()) => match never {},
        _ = signals.next() => {
            // Writers that are not closed expire, and the cluster may be down.
            set_hurried(true);
            return Ok(Answer::default());
        }
    };
    if context.format != Format::Table || !matches!(error.kind, ErrorKind::BadRequest { .. }) {
        return Err(error);
    }
    // The usual "nothing was applied" would hold only for the last call.
    let err = format!("error: {}\n", error.kind.to_string().replace(char::is_control, " "));
    Ok(Answer { err, code: errors::exit_code(&error), ..Answer::default() })
}

/// Prints the follower's warning whenever it changes.
async fn warn(mut status: watch::Receiver<FollowerStatus>) -> Infallible {
    let mut shown = None;
    while status.wait_for(|status| status.warning != shown).await.is_ok() {
        shown.clone_from(&status.borrow().warning);
        if let Some(warning) = &shown {
            notice(warning);
        }
    }
    std::future::pending().await
}

/// Compares the logger's wall clock with this machine's.
fn age(status: &FollowerStatus, clock: &Clock) -> Option<Duration> {
    status.as_of_ms.map(|as_of_ms| Duration::from_millis(clock.wall_ms().saturating_sub(as_of_ms)))
}

fn line(status: &FollowerStatus, clock: &Clock) -> Line {
    let FollowerStatus { phase, as_of_ms, steps, changes, copies, problem, .. } = status.clone();
    let (state, as_of, age) = (phase.name(), as_of_ms.map(time_text), age(status, clock));
    let moment = match as_of.as_ref().zip(age) {
        Some((as_of, age)) => format!("as of {as_of}, {:.1} s old", age.as_secs_f64()),
        None => "no complete state yet".to_owned(),
    };
    let json = json!({
        "state": state, "as_of": as_of, "as_of_ms": as_of_ms, "age_ms": age.map(|age| age.as_millis() as u64),
        "steps": steps, "changes": changes, "copies": copies,
    });
    let (steps, changes) = (counted(steps, "step"), counted(changes, "change"));
    Line { text: format!("{state}: {steps}, {changes}, {moment}"), problem, json }
}

fn metrics(status: &FollowerStatus, clock: &Clock) -> String {
    let copying = u8::from(status.phase != Phase::Following).to_string();
    let all = [
        (
            "age_seconds",
            "gauge",
            "The age of the last state that was applied completely",
            seconds(age(status, clock)),
        ),
        ("copying", "gauge", "1 while the standby waits for a backup or applies one", copying),
        ("steps_total", "counter", "Steps of the log applied", status.steps.to_string()),
        ("changes_total", "counter", "Puts and deletes applied", status.changes.to_string()),
        (
            "copies_total",
            "counter",
            "Backups applied, at first and after gaps",
            status.copies.to_string(),
        ),
    ];
    page("annulus_standby", all)
}
