//! `kvctl autoscale`: turns the load into a node count, and sets that count through a hook.
//!
//! Each round observes the cluster (`view`). The `scaler` applies the `policy` to it, and a change of the count becomes
//! a `step`, whose actions the `driver` performs. `relief` objects to nodes that would not take over any load. Only
//! `view`, `driver`, `hook`, `log` and `metrics` do I/O.
//!
//! Invariants:
//! - Without `--exec`, no lock is taken and nothing is changed.
//! - With it, only the holder of the lock runs rounds. Losing the lock cancels the round and kills its hook.
//!
//! A round that fails is reported and repeated. Only a lack of permission ends the command.

pub mod disks;
mod driver;
mod hook;
mod log;
mod metrics;
mod policy;
mod relief;
mod scaler;
mod step;
pub mod view;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::pin::pin;
use std::time::Duration;

use annulus_client::Error;
use annulus_runtime::Env;
use annulus_transfer::files::read_file;
use annulus_types::reserved::AUTOSCALER_LOCK_KEY;
use clap::Args;

use self::driver::{Control, Driver};
use self::log::{Log, write_during};
use self::metrics::{Gauges, Metrics};
use self::policy::Policy;
use crate::commands::lock::explain;
use crate::context::Context;
use crate::errors::{exit_code, nothing_applied};
use crate::exit;
use crate::metrics::Server;
use crate::output::Answer;
use crate::signals::{setup_failed, stop_signal};

pub const HELP: &str = r#"Prints a node count with its reasons at every interval, until it is stopped. It only
advises, unless --exec is given. It drains nodes before it has them stopped, waits for moves, and holds still while
the cluster is unhealthy, except to add nodes for moves that need disk space. It adds no nodes for hot shards whose
load they would not take over. --timeout applies to each request.

A policy needs only max-nodes. The other values here are the defaults, except for the last two targets:
  min-nodes = 3
  max-nodes = 9
  cpu-percent = 70             # targets for the average node
  disk-percent = 70
  requests-per-second = 20000
  connections = 1000
  scale-out-window = "1m"      # how long more nodes must be needed
  scale-out-step = 2
  scale-in-window = "30m"
  scale-in-step = 1
  interval = "15s"
  hook-timeout = "5m"
  [[schedule]]                 # optional; times are UTC
  from = "08:00"
  to = "18:00"
  min-nodes = 5

CMD must be safe to repeat. It gets these variables, in which lists are separated by commas:
  AUTOSCALE_NODES         the number of storage nodes that should run
  AUTOSCALE_ZONES         the zone of each node to add, if the cluster has zones
  AUTOSCALE_REMOVE        the ids of the drained nodes; it must stop these and no others
  AUTOSCALE_REMOVE_ADDRS  their client addresses

Examples:
  kvctl autoscale --policy policy.toml
  kvctl autoscale --policy policy.toml --exec 'annulus dev scale --dir /tmp/five'"#;

const LOCK_TTL: Duration = Duration::from_secs(10);
const MAX_POLICY_BYTES: u64 = 64 << 10;

#[derive(Debug, Args)]
pub struct Autoscale {
    /// TOML file with the limits and targets
    #[arg(long, value_name = "FILE")]
    policy: PathBuf,
    /// Shell command that sets the number of nodes [default: only advise]
    #[arg(long, value_name = "CMD", value_parser = hook::parse_command)]
    pub exec: Option<String>,
    /// Remove only the nodes with the highest N in host names of the form NAME-N, as a StatefulSet does
    #[arg(long)]
    by_ordinal: bool,
    /// Serve /metrics at this IP address and port, without TLS
    #[arg(long, value_name = "ADDR")]
    http_listen: Option<SocketAddr>,
}

pub async fn run(context: &Context, args: &Autoscale) -> Result<Answer, Error> {
    let file = read_file("policy", &args.policy, MAX_POLICY_BYTES).await?;
    let policy = Policy::parse(&file)
        .map_err(|why| Error::bad_request("policy", format!("{}: {why}", args.policy.display())))?;
    let env = Env::real().map_err(setup_failed)?;
    let server = Server::listen(&env, args.http_listen).await?;
    let ((log, lines), metrics) = (Log::new(context.format), Metrics::default());
    let work = Box::pin(async move {
        tokio::select! {
            ended = Box::pin(scale(context, args, &policy, &log, &metrics)) => ended,
            () = metrics.serve(&server, policy.max_nodes) => Ok(Answer::default()),
        }
    });
    write_during(work, lines, std::io::stdout()).await
}

/// Advises or, while it holds the lock, acts, until a signal arrives.
async fn scale(
    context: &Context,
    args: &Autoscale,
    policy: &Policy,
    log: &Log,
    metrics: &Metrics,
) -> Result<Answer, Error> {
    let client = context.connect_for_service().await?;
    let new_driver = || Driver::new(context, &client, policy, log, metrics, args.by_ordinal);
    let mut stop = pin!(stop_signal());
    let Some(command) = &args.exec else {
        return tokio::select! {
            () = &mut stop => Ok(Answer::default()),
            ended = Box::pin(new_driver().run(None)) => ended.map(|()| Answer::default()),
        };
    };
    loop {
        log.print("wait", None, &format!("acquiring the lock {AUTOSCALER_LOCK_KEY}"));
        let request = client.lock(AUTOSCALER_LOCK_KEY).ttl(LOCK_TTL);
        let lock = match Box::pin(request.acquire_until(&mut stop)).await.map_err(nothing_applied) {
            Ok(Some(lock)) => lock,
            Ok(None) => return Ok(Answer::default()),
            Err(error) if matches!(exit_code(&error), exit::USAGE | exit::DENIED) => {
                return Err(error);
            }
            Err(error) => {
                // Without an exit, its metrics would be those of a healthy standby.
                if let Some(problem) = client.tls_problem() {
                    return Err(Error::bad_request("tls", problem));
                }
                log.print("error", None, &format!("cannot acquire the lock: {error}"));
                tokio::select! {
                    () = &mut stop => return Ok(Answer::default()),
                    () = tokio::time::sleep(policy.interval) => continue,
                }
            }
        };
        let ended = tokio::select! {
            biased;
            () = &mut stop => Ok(None),
            loss = lock.lost() => Ok(Some(loss)),
            ended = Box::pin(new_driver().run(Some(Control { lock: &lock, command }))) => ended.map(|()| None),
        };
        // The next holder reports the step.
        *metrics.gauges() = Gauges::default();
        // If this fails, the lock expires.
        let _ = lock.release().await;
        let Some(loss) = ended? else { return Ok(Answer::default()) };
        log.print("error", None, &format!("lost the lock: {}", explain(loss)));
    }
}
