//! `annulus init`: bootstraps a cluster. With `--adopt`, it creates a new manager for a cluster that has lost its own
//! ([`adopt`]).
//!
//! The nodes may still be starting, so transient errors are retried for a while. Retries are safe, because the
//! bootstrap resumes where it stopped (H5). A cluster that already has a routing table is not asked to bootstrap again,
//! because its nodes may no longer have the addresses in the bootstrap plan.
//!
//! With `--auth`, success means that access control is on. An existing cluster is checked, but never changed.
//!
//! Exit code 3 means that nothing was created, and 4 that the outcome is unknown. In both cases, run the command again.

use std::path::PathBuf;
use std::pin::pin;
use std::time::Duration;

use annulus_client::agreement::Survey;
use annulus_client::{Client, ClusterId, Error, ErrorKind, MayHaveApplied};
use annulus_runtime::Env;
use annulus_text::units::count_in;
use annulus_tls::{ClientTls, TlsError};
use clap::Args;
use futures_util::future::join_all;
use tokio::time::MissedTickBehavior;

pub mod adopt;

/// How long to wait for starting nodes to respond.
pub const STARTUP_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout of one connection attempt. Several fit into [`STARTUP_TIMEOUT`].
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// The time that the last attempt still gets, so that it can find out which nodes are missing.
const MIN_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
/// The shortest time before and between messages about what the command waits for.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// How long to wait for the nodes of a new cluster to receive the routing table.
const ROUTES_TIMEOUT: Duration = Duration::from_secs(2);
/// Replicas per group in a new cluster.
const DEFAULT_REPLICATION: u32 = 3;

const DENIED_ADVICE: &str =
    "nodes with TLS need --ca, and an admin's certificate in --cert and --key";
const OPEN_ADVICE: &str =
    "to turn access control on, run `kvctl auth user add NAME admin` and `kvctl auth enable`";

const EXAMPLES: &str = "\
Examples:
  annulus init --endpoints 10.0.0.1:7400,10.0.0.2:7400,10.0.0.3:7400 --shards 256
  annulus init --auth --endpoints db1:7400 --ca certs/ca.pem --cert certs/admin.pem --key certs/admin.key
  annulus init --adopt --from manager.export --endpoints 10.0.0.1:7400

Exit codes:
  0  the cluster was created or already exists; with --adopt, the new manager is working
  1  with --auth, the cluster exists and access control is off; with --adopt, you declined the confirmation
  2  usage error, or the nodes cannot form this cluster; with --adopt, also if a manager is already working
  3  nothing was created or changed
  4  the outcome is unknown; run the command again
  5  the TLS handshake failed, or the certificate is not an admin's";

// No doc comment here: clap would use it as the help of the enclosing command.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct InitArgs {
    /// Client addresses of the nodes; the first one coordinates the bootstrap
    #[arg(
        long,
        env = "ANNULUS_ENDPOINTS",
        value_name = "HOST:PORT,…",
        value_delimiter = ',',
        default_value = "127.0.0.1:7400"
    )]
    endpoints: Vec<String>,
    /// Number of shards, a power of two from 1 to 1024; cannot be changed later
    #[arg(long, value_name = "N", default_value_t = 128, value_parser = count_in(0..=u32::MAX))]
    shards: u32,
    /// A fixed number of Raft groups per node, 1 to 64. With 0, the cluster starts with one per node and splits them as
    /// it grows; on sled, 0 means 4
    #[arg(long, value_name = "N", default_value_t = 0, value_parser = count_in(0..=u32::MAX))]
    lanes: u32,
    /// Replicas per group, 1 to 7, limited by the number of storage nodes [default: 3]. With --adopt, the default comes
    /// from the --from file, unless the groups show that it was raised since. Without that file it is the most common
    /// number of voters per group (the smaller on a tie), raised to 3 if there are no more storage nodes than that
    #[arg(long, value_name = "N", value_parser = count_in(0..=u32::MAX))]
    replication: Option<u32>,
    /// Turn access control on from the first request, with the user of --cert as the admin. Every node must require
    /// TLS. An existing cluster is not changed, and the command fails if its access control is off
    #[arg(long, requires = "cert", conflicts_with = "adopt")]
    auth: bool,
    #[command(flatten)]
    adoption: adopt::AdoptArgs,
    #[command(flatten)]
    tls: TlsArgs,
}

// Only a certificate can authorise these calls, so there is no option for a token.
#[derive(Debug, Args)]
pub(crate) struct TlsArgs {
    /// CA of the nodes' certificates; turns TLS on
    #[arg(long, env = "ANNULUS_CA", value_name = "FILE")]
    ca: Option<PathBuf>,
    /// An admin's client certificate
    #[arg(long, env = "ANNULUS_CERT", value_name = "FILE", requires_all = ["ca", "key"])]
    cert: Option<PathBuf>,
    /// Private key of --cert
    #[arg(long, env = "ANNULUS_KEY", value_name = "FILE", requires = "cert")]
    key: Option<PathBuf>,
}

impl TlsArgs {
    /// Makes the connections of `env` use TLS, if a CA was given.
    pub(crate) fn apply(self, env: Env) -> Result<Env, TlsError> {
        let Some(ca) = self.ca else { return Ok(env) };
        let mut tls = ClientTls::from_ca_file(ca)?;
        if let Some((cert, key)) = self.cert.zip(self.key) {
            tls = tls.identity_files(cert, key)?;
        }
        Ok(Env { network: tls.wrap(env.network), ..env })
    }
}

/// The parameters of a new cluster. The nodes validate them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Settings {
    /// The number of shards, a power of two from 1 to 1,024.
    pub shards: u32,
    /// A fixed number of groups per node, 1 to 64, or 0 to start with one and split groups as the cluster grows.
    pub lanes: u32,
    /// Replicas per group, 1 to 7.
    pub replication: u32,
    /// Whether access control must be on. The user of the client certificate becomes the admin of a new cluster.
    pub auth: bool,
}

/// A new or existing cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Created {
    pub cluster: ClusterId,
    /// Whether this call created it.
    pub now: bool,
}

/// Creates the cluster, and returns the exit code. The cluster's id goes to standard output.
pub async fn run(args: InitArgs) -> u8 {
    let env = match Env::real() {
        Ok(env) => env,
        Err(error) => {
            eprintln!("annulus init: cannot get random numbers from the system: {error}");
            return 3;
        }
    };
    let InitArgs { mut endpoints, shards, lanes, replication, auth, adoption, tls } = args;
    if tls.ca.is_some() {
        for endpoint in &mut endpoints {
            *endpoint = endpoint.trim_start_matches("https://").trim_end_matches('/').to_owned();
        }
    }
    let env = match tls.apply(env) {
        Ok(env) => env,
        Err(error) => {
            eprintln!("annulus init: {error}");
            return 2;
        }
    };
    if adoption.adopt {
        return Box::pin(adopt::run(&env, &endpoints, &adoption, replication)).await;
    }
    let replication = replication.unwrap_or(DEFAULT_REPLICATION);
    let settings = Settings { shards, lanes, replication, auth };
    let progress = |reason: &str| eprintln!("waiting: {reason}");
    match Box::pin(create(&env, &endpoints, settings, STARTUP_TIMEOUT, progress)).await {
        Ok(created) => {
            println!("{}", created.cluster);
            let auth = if auth { ", and access control is on" } else { "" };
            if created.now {
                let lanes = if lanes == 0 { String::new() } else { format!(" {lanes} lanes,") };
                eprintln!(
                    "created the cluster: {shards} shards,{lanes} replication {replication}{auth}"
                );
            } else {
                eprintln!("the cluster already exists{auth}; nothing was changed");
            }
            0
        }
        Err(error) => {
            let (happened, advice) = explain(&error, settings.auth);
            let (reason, place) = (reason_of(&error), endpoints.join(", "));
            eprintln!("annulus init: {reason} (endpoints {place}); {happened}; {advice}");
            exit_code(&error)
        }
    }
}

/// Says what a failed command did to the cluster, and what to do next.
fn explain(error: &Error, auth: bool) -> (&'static str, &'static str) {
    if is_open(error) {
        return ("nothing was changed", OPEN_ADVICE);
    }
    let happened = match error.may_have_applied {
        MayHaveApplied::No => "nothing was created",
        MayHaveApplied::Yes | MayHaveApplied::Unknown => "the cluster may have been created",
    };
    let advice = match &error.kind {
        // A node that has no policy yet answers an unknown method in the same way.
        ErrorKind::Forbidden if auth => {
            "--auth needs an admin's certificate in --cert, and nodes that are newer than release 0.1.3"
        }
        kind if is_denied(kind) => DENIED_ADVICE,
        ErrorKind::BadRequest { .. } => "correct that, then run the command again",
        _ => "check that all nodes are running, then run the command again",
    };
    (happened, advice)
}

/// The text of an error, without the introduction of `NotReady`, which speaks of a replica.
fn reason_of(error: &Error) -> String {
    match &error.kind {
        ErrorKind::NotReady { reason } => reason.clone(),
        _ => error.to_string(),
    }
}

/// Creates the cluster, or finds the existing one. Returns the last error if `limit` expires or a retry would not help.
/// If that takes a while, `progress` gets each new reason for the delay.
pub async fn create(
    env: &Env,
    endpoints: &[String],
    settings: Settings,
    limit: Duration,
    progress: impl Fn(&str),
) -> Result<Created, Error> {
    let span_us = u64::try_from(limit.as_micros()).unwrap_or(u64::MAX);
    let end_us = env.clock.monotonic_us().saturating_add(span_us);
    let left = || Duration::from_micros(end_us.saturating_sub(env.clock.monotonic_us()));
    let mut applied = MayHaveApplied::No;
    let (mut reason, mut shown) = (no_answer(endpoints), String::new());
    let mut ticker = tokio::time::interval(PROGRESS_INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticker.reset();
    loop {
        let mut running = pin!(attempt(env, endpoints, settings, left().max(MIN_ATTEMPT_TIMEOUT)));
        let outcome = loop {
            tokio::select! {
                outcome = &mut running => break outcome,
                _ = ticker.tick(), if shown != reason => {
                    progress(&reason);
                    shown.clone_from(&reason);
                    ticker.reset();
                }
            }
        };
        let error = match outcome {
            Ok(created) => {
                // The user's next command needs the routing table, which reaches the nodes shortly after the bootstrap.
                let waits = endpoints.iter().map(|node| wait_for_routes(env, node));
                let _ = tokio::time::timeout(left().min(ROUTES_TIMEOUT), join_all(waits)).await;
                return Ok(created);
            }
            Err(error) => error,
        };
        applied = applied.and_then(error.may_have_applied);
        // If another `init` won a race, the next attempts find its cluster and can check its access control.
        let has_lost = settings.auth && matches!(error.kind, ErrorKind::WrongCluster { .. });
        if !(is_transient(&error) || has_lost) || left().is_zero() {
            return Err(Error { may_have_applied: applied, ..error });
        }
        reason = reason_of(&error);
        tokio::time::sleep(RETRY_INTERVAL.min(left())).await;
    }
}

fn no_answer(endpoints: &[String]) -> String {
    format!("the node at {} has not answered", endpoints.first().map_or("", String::as_str))
}

async fn attempt(
    env: &Env,
    endpoints: &[String],
    settings: Settings,
    limit: Duration,
) -> Result<Created, Error> {
    let builder = Client::builder().endpoints(endpoints.iter().cloned()).env(env.clone());
    let client = builder.deadline(limit.min(CONNECT_TIMEOUT)).connect().await?;
    let created = match client.routes().await {
        Ok(table) => Created { cluster: table.cluster, now: false },
        Err(_) => tokio::time::timeout(limit, bootstrap(&client, settings))
            .await
            .map_err(|_| Error::unknown(ErrorKind::NotReady { reason: no_answer(endpoints) }))??,
    };
    if !created.now {
        Box::pin(check_existing(env, endpoints)).await?;
    }
    if settings.auth && !created.now {
        check_auth(&client).await?;
    }
    Ok(created)
}

/// Checks that an existing cluster is that of the endpoints. Nodes that wait for `init` name no cluster, so one outdated
/// name would otherwise make the command report a stranger's cluster as theirs.
async fn check_existing(env: &Env, endpoints: &[String]) -> Result<(), Error> {
    let builder = Client::builder().endpoints(endpoints.iter().cloned()).env(env.clone());
    let survey = Survey::take(builder).await?;
    let mut problem = survey.disagreement();
    if let ([(member, cluster)], [other, ..]) = (&*survey.members, &*survey.unassigned) {
        problem = Some(format!(
            "only {member} is in cluster {cluster}, and {other} is in none; check the list and its DNS records"
        ));
    }
    problem.map_or(Ok(()), |reason| Err(Error::refused(ErrorKind::NotReady { reason })))
}

async fn bootstrap(client: &Client, settings: Settings) -> Result<Created, Error> {
    let Settings { shards, lanes, replication, auth } = settings;
    let answer = if auth {
        client.init_with_auth(shards, lanes, replication).await
    } else {
        client.init(shards, lanes, replication).await
    };
    if auth && answer.as_ref().is_err_and(|error| error.kind == ErrorKind::Unimplemented) {
        let message =
            "the first runs an older release, which cannot start with access control; upgrade it";
        return Err(Error::bad_request("endpoints", message));
    }
    answer.map(|(cluster, now)| Created { cluster, now })
}

/// Checks that access control is on. Asks the manager, because a node's copy of the policy may be outdated.
async fn check_auth(client: &Client) -> Result<(), Error> {
    let is_enabled = match client.admin().auth().await {
        Ok(status) => status.policy.is_some_and(|policy| policy.enabled),
        Err(error) if is_transient(&error) => {
            let reason = format!(
                "the cluster exists, but its manager does not say whether access control is on: {}",
                reason_of(&error)
            );
            return Err(Error::refused(ErrorKind::NotReady { reason }));
        }
        Err(error) => return Err(error),
    };
    if !is_enabled {
        return Err(Error::bad_request("auth", "the cluster exists, and access control is off"));
    }
    Ok(())
}

/// Whether access control was asked for, but an existing cluster does not have it.
#[must_use]
pub fn is_open(error: &Error) -> bool {
    matches!(&error.kind, ErrorKind::BadRequest { field, .. } if field == "auth")
}

/// Waits until a node can serve the routing table, unless the node is unreachable.
async fn wait_for_routes(env: &Env, node: &str) {
    let builder = Client::builder().endpoints([node]).env(env.clone());
    let Ok(client) = builder.deadline(ROUTES_TIMEOUT).connect().await else { return };
    while client.routes().await.is_err() {
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Whether a retry may succeed.
fn is_transient(error: &Error) -> bool {
    error.is_retryable()
        || matches!(
            error.kind,
            ErrorKind::OutcomeUnknown | ErrorKind::DeadlineExceeded { .. } | ErrorKind::Cancelled
        )
}

/// Whether the TLS handshake failed or the credentials were refused.
fn is_denied(kind: &ErrorKind) -> bool {
    match kind {
        ErrorKind::BadRequest { field, .. } => field == "tls",
        kind => matches!(kind, ErrorKind::Unauthenticated | ErrorKind::Forbidden),
    }
}

fn exit_code(error: &Error) -> u8 {
    match error.kind {
        _ if is_open(error) => 1,
        _ if error.may_have_applied != MayHaveApplied::No => 4,
        _ if is_denied(&error.kind) => 5,
        ErrorKind::BadRequest { .. } | ErrorKind::WrongCluster { .. } => 2,
        _ => 3,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_code_shows_whether_the_cluster_may_have_been_created() {
        let not_yet = ErrorKind::NotReady { reason: String::new() };
        assert_eq!(exit_code(&Error::refused(not_yet.clone())), 3);
        assert_eq!(exit_code(&Error::unknown(not_yet.clone())), 4);
        assert_eq!(exit_code(&Error::bad_request("shards", "must be a power of two")), 2);
        assert_eq!(exit_code(&Error::refused(ErrorKind::Forbidden)), 5);
        assert!(is_transient(&Error::refused(not_yet)));
        assert!(is_transient(&Error::unknown(ErrorKind::OutcomeUnknown)));
        assert!(!is_transient(&Error::bad_request("shards", "must be a power of two")));
    }

    #[tokio::test]
    async fn init_times_out_and_creates_nothing_if_no_node_is_reachable() {
        let env = Env::real().unwrap();
        // The port was free a moment ago, so nothing listens on it.
        let addr = {
            let any = std::net::SocketAddr::from(([127, 0, 0, 1], 0));
            env.network.listen(any).await.unwrap().local_addr()
        };
        let settings = Settings { shards: 1, lanes: 1, replication: 1, auth: false };
        let limit = Duration::from_millis(50);
        let error = create(&env, &[addr.to_string()], settings, limit, |_| ()).await.unwrap_err();
        assert!(error.to_string().contains(&addr.to_string()), "{error}");
        assert_eq!(error.may_have_applied, MayHaveApplied::No, "{error:?}");
        assert_eq!(exit_code(&error), 3);
    }
}
