//! `mirror`: keeps a copy of some keys in another cluster, and reports its lag.

use std::io::{IsTerminal as _, stderr, stdin};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use annulus_client::agreement::connect_when_agreed;
use annulus_client::{Client, Error, ErrorKind};
use annulus_runtime::{Clock, Env};
use annulus_transfer::mirror::{Failure, KeyCounts, Mirror, RESET_ADVICE, Side, Status};
use annulus_types::reserved::RESTORE_MARKER;
use rustix::process::Signal;
use serde_json::json;
use tokio::sync::watch::{Receiver, Sender};
use tokio::time::timeout;

use crate::consent::{self, Consent};
use crate::context::{Context, report_wait};
use crate::credentials::Credentials;
use crate::errors;
use crate::metrics::{Server, page, seconds};
use crate::output::{Answer, Format, notice};
use crate::signals::{Signals, setup_failed};
use crate::status_lines::{self, Line, bound_ms, bound_text};
use crate::transfer::keys_text;

pub const HELP: &str = "\
Copies the keys from --endpoints, and then follows their changes until Ctrl-C. It resumes from a position in the
target, retries through outages, and copies everything again if the source no longer has the history. Keys with a
lease are left out. Nothing else may write to the mirrored keys in the target.

It prints a line when its state changes, and every 10 s. The lag is an upper bound. --ca, --cert, --key, --token-file
and their variables apply only to the source.

Examples:
  kvctl mirror --endpoints east:7400 --to west:7400
  kvctl mirror --to west:7400 --prefix orders/ --to-ca west.pem --to-token-file west.token";

const TARGET: &str = "TLS and authentication of the target";

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Nodes of the target cluster, separated by commas
    #[arg(long, value_name = "ENDPOINTS", value_delimiter = ',', required = true)]
    to: Vec<String>,
    /// Mirror only the keys with this prefix
    #[arg(long, value_name = "P")]
    prefix: Option<String>,
    /// Let the next run replace the keys that the target has, and exit. It asks first on a terminal
    #[arg(long, conflicts_with = "http_listen")]
    reset: bool,
    /// With --reset, show the key counts of both clusters without changing anything
    #[arg(long, requires = "reset")]
    pub dry_run: bool,
    /// With --reset, do not ask for confirmation
    #[arg(short, long, requires = "reset")]
    yes: bool,
    /// Serve /metrics at this IP address and port, without TLS
    #[arg(long, value_name = "ADDR")]
    http_listen: Option<SocketAddr>,
    /// Use TLS to the target, and trust the CA certificates in this PEM file
    #[arg(long, value_name = "FILE", help_heading = TARGET)]
    to_ca: Option<PathBuf>,
    /// Authenticate at the target with this client certificate
    #[arg(long, value_name = "FILE", requires_all = ["to_ca", "to_key"], help_heading = TARGET)]
    to_cert: Option<PathBuf>,
    /// Private key of --to-cert
    #[arg(long, value_name = "FILE", requires = "to_cert", help_heading = TARGET)]
    to_key: Option<PathBuf>,
    /// Authenticate at the target with the API token or JWT in this file
    #[arg(long, value_name = "FILE", requires = "to_ca", help_heading = TARGET)]
    to_token_file: Option<PathBuf>,
}

pub async fn run(context: &Context, args: &Args) -> Result<Answer, Error> {
    let prefix = context.encoding.decode("prefix", args.prefix.as_deref().unwrap_or_default())?;
    let env = Env::real().map_err(setup_failed)?;
    let server = Server::listen(&env, args.http_listen).await?;
    let source = if args.reset {
        context.connect_for_bulk().await?
    } else {
        context.connect_for_service().await?
    };
    let target = match connect_to_target(context, args).await {
        Ok(target) => target,
        Err(error) => return Ok(failed(context, args, Side::Target, error)),
    };
    let warning = if context.uses_tls() { missing_grant(&source).await } else { None };
    let mirror = Mirror::new(source, target.clone(), prefix, env.random.u64())?;
    let ended = if args.reset {
        Box::pin(reset(context, args, &mirror)).await
    } else {
        let mut signals = Signals::listen_to(&[Signal::INT, Signal::TERM])?;
        let status = mirror.status();
        tokio::select! {
            failure = mirror.run() => Err(failure),
            () = report(mirror.status(), context.format, &env.clock, warning) => Ok(Answer::default()),
            () = server.serve(|| metrics(&status.borrow(), &env.clock)) => Ok(Answer::default()),
            _ = signals.next() => Ok(Answer::default()),
        }
    };
    // Writers that are not closed in time expire.
    let _ = timeout(Duration::from_secs(1), target.close()).await;
    Ok(ended.unwrap_or_else(|Failure { side, cause, .. }| failed(context, args, side, *cause)))
}

/// The warning for a mirror that cannot see whether its source is being restored, or was rolled back.
async fn missing_grant(source: &Client) -> Option<String> {
    let caller = source.who_am_i().await.ok().filter(|caller| caller.enabled)?;
    let may_read =
        |key: &[u8]| caller.grants.iter().any(|grant| grant.read && key.starts_with(&grant.prefix));
    if !may_read(RESTORE_MARKER) {
        let key = RESTORE_MARKER.escape_ascii();
        return Some(format!(
            "grant read access to {key} in the source, or an interrupted restore there deletes keys of the copy"
        ));
    }
    let warning = "without read access to all keys of the source, the mirror can miss a rollback of its disks";
    (!may_read(b"")).then(|| warning.to_owned())
}

async fn reset(context: &Context, args: &Args, mirror: &Mirror) -> Result<Answer, Failure> {
    let KeyCounts { source, target, .. } = mirror.preview_reset().await?;
    let change = format!(
        "replace the {} in the target with the {} in the source",
        keys_text(target),
        keys_text(source)
    );
    let loss = match target.saturating_sub(source) {
        0 => "every key that only the target has by then".to_owned(),
        surplus => format!("at least {} that only the target has", keys_text(surplus)),
    };
    let mut err = format!(
        "warning: the next run deletes {loss}, and overwrites newer values; to keep them, fail over instead\n"
    );
    // Unlike other commands, this one needs no --yes without a terminal.
    if !args.dry_run && !args.yes && stdin().is_terminal() && stderr().is_terminal() {
        let question = format!("{}let the next run {change}", std::mem::take(&mut err));
        let flags = Consent { dry_run: false, yes: false };
        if !consent::ask(&flags, true, &question).await.unwrap_or(false) {
            return Ok(consent::declined());
        }
    }
    let (keys, text) = if args.dry_run {
        (target, format!("dry run: after --reset, the next run would {change}\n"))
    } else {
        (mirror.reset().await?, format!("run the command without --reset to {change}\n"))
    };
    let view = json!({ "keys": keys, "source_keys": source, "dry_run": args.dry_run });
    Ok(Answer { err, ..Answer::one(context.format, &view, |_| text) })
}

async fn connect_to_target(context: &Context, args: &Args) -> Result<Client, Error> {
    let mut credentials = Credentials::none();
    (credentials.ca, credentials.token_file) = (args.to_ca.clone(), args.to_token_file.clone());
    (credentials.cert, credentials.key) = (args.to_cert.clone(), args.to_key.clone());
    let builder = Client::builder().endpoints(args.to.clone()).deadline(context.limit);
    let builder = credentials.configure(builder).await?;
    if args.reset {
        return Box::pin(builder.connect()).await;
    }
    Box::pin(connect_when_agreed(builder, report_wait)).await
}

fn failed(context: &Context, args: &Args, side: Side, cause: Error) -> Answer {
    let mut cause = errors::nothing_applied(cause);
    let (name, endpoints) = match side {
        Side::Source => ("source", &context.endpoints),
        Side::Target => ("target", &args.to),
    };
    let tls = context.tls_problem().filter(|_| side == Side::Source);
    let tls = tls.map(|problem| format!("; {problem}")).unwrap_or_default();
    let place = format!("at the {name} {}{tls}", endpoints.join(","));
    let note = match &mut cause.kind {
        ErrorKind::BadRequest { field, .. } if side == Side::Target => {
            match field.as_str() {
                "ca" | "cert" | "token-file" => field.insert_str(0, "to-"),
                "endpoints" => *field = "to".to_owned(),
                _ => {}
            }
            if field == "tls" { ", whose options are --to-ca and the like" } else { "" }
        }
        ErrorKind::Forbidden => {
            "; the mirror needs grants for its prefix and for annulus/{mirror}/"
        }
        _ => "",
    };
    let message = match &cause.kind {
        ErrorKind::HistoryLost => {
            format!(
                "the cluster has lost writes, as in a recovery or a rollback ({place}). {RESET_ADVICE}"
            )
        }
        kind @ ErrorKind::WrongCluster { .. } => {
            format!("{kind} ({place}; the cluster was replaced). {RESET_ADVICE}")
        }
        kind => format!("{kind} ({place}{note})"),
    };
    let answer = errors::refusal(&cause, context.format, message.clone(), json!({ "side": name }));
    // The usual "nothing was applied" would hold only for the last call.
    if context.format == Format::Table {
        Answer { err: format!("error: {message}\n"), ..answer }
    } else {
        answer
    }
}

/// Prints the status. The mirror goes on if nobody reads it.
async fn report(status: Receiver<Status>, format: Format, clock: &Clock, warning: Option<String>) {
    let shown = Sender::new(None);
    let summary = |it: &Status| {
        (it.is_copying, it.as_of.is_some(), it.resyncs, it.problem.clone(), it.warning.clone())
    };
    let line = |now: &Status| {
        let warnings = warning.iter().chain(&now.warning).cloned();
        let warning = warnings.reduce(|all, next| format!("{all}; {next}"));
        let is_new = shown.send_replace(warning.clone()) != warning;
        // With JSON, standard error has only the error's document.
        if is_new && let (Format::Table, Some(warning)) = (format, &warning) {
            notice(&format!("warning: {warning}"));
        }
        let (lag, Status { changes, resyncs, problem, .. }) = (now.lag(clock), now);
        let state = match now.is_copying {
            None => "starting",
            Some(true) => "copying",
            Some(false) => "following",
        };
        Line {
            text: format!("{state}: {changes} changes, {resyncs} resyncs, lag {}", bound_text(lag)),
            problem: problem.clone(),
            json: json!({
                "state": state, "lag_ms": bound_ms(lag), "changes": changes, "resyncs": resyncs, "problem": problem,
                "warning": warning,
            }),
        }
    };
    status_lines::report(status, format, summary, line).await;
}

fn metrics(status: &Status, clock: &Clock) -> String {
    let lag = seconds(status.lag(clock));
    let copying = u8::from(status.is_copying != Some(false)).to_string();
    let all = [
        ("lag_seconds", "gauge", "An upper bound on the age of the copy", lag),
        ("copying", "gauge", "1 while the target is not a whole copy", copying),
        ("changes_total", "counter", "Puts and deletes applied", status.changes.to_string()),
        (
            "resyncs_total",
            "counter",
            "Copies after a gap in the history",
            status.resyncs.to_string(),
        ),
    ];
    page("annulus_mirror", all)
}
