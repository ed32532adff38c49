//! `annulus init`: bootstraps a cluster. With `--adopt`, it creates a new manager for a cluster that has lost its own
//! ([`adopt`]).
//!
//! The nodes may still be starting, so transient errors are retried for a while. Retries are safe, because the
//! bootstrap resumes where it stopped (H5). A cluster that already has a routing table is not asked to bootstrap again,
//! because its nodes may no longer have the addresses in the bootstrap plan.
//!
//! Exit code 3 means that nothing was created, and 4 that the outcome is unknown. In both cases, run the command again.

use std::path::PathBuf;
use std::time::Duration;

use annulus_client::{Client, ClusterId, Error, ErrorKind, MayHaveApplied};
use annulus_runtime::Env;
use annulus_tls::{ClientTls, TlsError};
use clap::Args;
use futures_util::future::join_all;

pub mod adopt;

/// How long to wait for starting nodes to respond.
pub const STARTUP_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout of one connection attempt. Several fit into [`STARTUP_TIMEOUT`].
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// How long to wait for the nodes of a new cluster to receive the routing table.
const ROUTES_TIMEOUT: Duration = Duration::from_secs(2);
/// Replicas per group in a new cluster.
const DEFAULT_REPLICATION: u32 = 3;

const DENIED_ADVICE: &str =
    "nodes with TLS need --ca, and an admin's certificate in --cert and --key";

const EXAMPLES: &str = "\
Examples:
  annulus init --endpoints 10.0.0.1:7400,10.0.0.2:7400,10.0.0.3:7400 --shards 256
  annulus init --endpoints db1:7400 --ca certs/ca.pem --cert certs/admin.pem --key certs/admin.key
  annulus init --adopt --from manager.export --endpoints 10.0.0.1:7400

Exit codes:
  0  the cluster was created or already exists; with --adopt, the new manager is working
  1  with --adopt, you declined the confirmation
  2  usage error; with --adopt, also if a manager is already working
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
    #[arg(long, value_name = "N", default_value_t = 128)]
    shards: u32,
    /// A fixed number of Raft groups per node, 1 to 64. With 0, the cluster starts with one per node and splits them as
    /// it grows; on sled, 0 means 4
    #[arg(long, value_name = "N", default_value_t = 0)]
    lanes: u32,
    /// Replicas per group, 1 to 7, limited by the number of storage nodes [default: 3]. With --adopt, the default comes
    /// from the --from file. Without that file it is the most common number of voters per group (the smaller on a tie),
    /// raised to 3 if there are no more storage nodes than that number
    #[arg(long, value_name = "N")]
    replication: Option<u32>,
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
    let InitArgs { mut endpoints, shards, lanes, replication, adoption, tls } = args;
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
    let settings =
        Settings { shards, lanes, replication: replication.unwrap_or(DEFAULT_REPLICATION) };
    match Box::pin(create(&env, &endpoints, settings, STARTUP_TIMEOUT)).await {
        Ok(created) => {
            println!("{}", created.cluster);
            if created.now {
                let Settings { shards, lanes, replication } = settings;
                let lanes = if lanes == 0 { String::new() } else { format!(" {lanes} lanes,") };
                eprintln!("created the cluster: {shards} shards,{lanes} replication {replication}");
            } else {
                eprintln!("the cluster already exists; nothing was changed");
            }
            0
        }
        Err(error) => {
            let happened = match error.may_have_applied {
                MayHaveApplied::No => "nothing was created",
                MayHaveApplied::Yes | MayHaveApplied::Unknown => {
                    "the cluster may have been created"
                }
            };
            let place = endpoints.join(", ");
            let advice = if is_denied(&error.kind) {
                DENIED_ADVICE
            } else {
                "check that all nodes are running, then run the command again"
            };
            eprintln!("annulus init: {error} (endpoints {place}); {happened}; {advice}");
            exit_code(&error)
        }
    }
}

/// Creates the cluster, or finds the existing one. Returns the last error if `limit` expires or a retry would not help.
pub async fn create(
    env: &Env,
    endpoints: &[String],
    settings: Settings,
    limit: Duration,
) -> Result<Created, Error> {
    let span_us = u64::try_from(limit.as_micros()).unwrap_or(u64::MAX);
    let end_us = env.clock.monotonic_us().saturating_add(span_us);
    let left = || Duration::from_micros(end_us.saturating_sub(env.clock.monotonic_us()));
    let mut applied = MayHaveApplied::No;
    loop {
        let error = match attempt(env, endpoints, settings, left()).await {
            Ok(created) => {
                // The user's next command needs the routing table, which reaches the nodes shortly after the bootstrap.
                let waits = endpoints.iter().map(|node| wait_for_routes(env, node));
                let _ = tokio::time::timeout(left().min(ROUTES_TIMEOUT), join_all(waits)).await;
                return Ok(created);
            }
            Err(error) => error,
        };
        applied = applied.and_then(error.may_have_applied);
        if !is_transient(&error) || left().is_zero() {
            return Err(Error { may_have_applied: applied, ..error });
        }
        tokio::time::sleep(RETRY_INTERVAL.min(left())).await;
    }
}

async fn attempt(
    env: &Env,
    endpoints: &[String],
    settings: Settings,
    left: Duration,
) -> Result<Created, Error> {
    let builder = Client::builder().endpoints(endpoints.iter().cloned()).env(env.clone());
    let client = builder.deadline(left.min(CONNECT_TIMEOUT)).connect().await?;
    if let Ok(table) = client.routes().await {
        return Ok(Created { cluster: table.cluster, now: false });
    }
    let Settings { shards, lanes, replication } = settings;
    let init = client.init(shards, lanes, replication);
    match tokio::time::timeout(left.max(RETRY_INTERVAL), init).await {
        Ok(answer) => answer.map(|(cluster, now)| Created { cluster, now }),
        Err(_) => {
            let stage = "waiting for the bootstrap".to_owned();
            Err(Error::unknown(ErrorKind::DeadlineExceeded { stage }))
        }
    }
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
        let settings = Settings { shards: 1, lanes: 1, replication: 1 };
        let limit = Duration::from_millis(50);
        let error = create(&env, &[addr.to_string()], settings, limit).await.unwrap_err();
        assert_eq!(error.may_have_applied, MayHaveApplied::No, "{error:?}");
        assert_eq!(exit_code(&error), 3);
    }
}
