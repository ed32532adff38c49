//! `annulus init --adopt`: creates a new manager for existing nodes. This increments the *era*, the manager's number.
//!
//! The first endpoint coordinates the adoption (see the node's `adoption` module). This module shows a dry run, asks
//! for confirmation, runs the adoption and prints the result. Nodes may come and go between the two calls, so only the
//! final output is authoritative.
//!
//! Invariants:
//! - Nothing changes without `--yes` or a confirmation at the terminal.
//! - A working manager is replaced only with `--force`.
//! - No node is left out that this command finds serving, even with `--force` (H8 e).
//! - User data is never touched.
//!
//! Exit code 3 means that no new manager was created, and 4 that one may have been. In both cases, run the command
//! again. It starts another era, which supersedes the previous one.

use std::fmt::Write as _;
use std::io::{IsTerminal as _, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use annulus_client::Client;
use annulus_client::agreement::Survey;
use annulus_client::lost_nodes::{Action, PROBE_TIMEOUT, RunningNodes, addresses_of};
use annulus_proto::convert::{cluster_of, error_of};
use annulus_proto::v1;
use annulus_proto::v1::admin_client::AdminClient;
use annulus_runtime::Env;
use annulus_runtime::disk::read_input;
use annulus_types::limits::DECODE_BYTES;
use annulus_types::{Error, ErrorKind, MayHaveApplied};
use clap::Args;
use futures_util::future::join_all;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Allows for the coordinator, which waits 2 s for unreachable nodes each time it discovers more nodes.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// The longest deadline that a node accepts.
const ADOPT_TIMEOUT: Duration = Duration::from_secs(60);
const EXIT_DECLINED: u8 = 1;
const EXIT_USAGE: u8 = 2;
const EXIT_UNAVAILABLE: u8 = 3;
const EXIT_UNKNOWN: u8 = 4;
const EXIT_DENIED: u8 = 5;

// No doc comment here: clap would use it as the help of the enclosing command.
#[derive(Clone, Debug, Default, Args)]
pub struct AdoptArgs {
    /// Create a new manager for a cluster whose manager has lost its state or its majority. Data stays in place and
    /// remains available
    #[arg(long, conflicts_with_all = ["shards", "lanes"])]
    pub adopt: bool,
    /// With --adopt: restore settings and history from a `kvctl manager export` file or a node's manager-era-N.bak.
    /// Where the file conflicts with what the nodes report, the nodes take precedence
    #[arg(long, value_name = "FILE", requires = "adopt")]
    pub from: Option<PathBuf>,
    /// With --adopt: proceed even if a manager is working or a majority of the nodes is unreachable
    #[arg(long, requires = "adopt")]
    pub force: bool,
    /// With --adopt: only show what would be adopted
    #[arg(long, requires = "adopt")]
    pub dry_run: bool,
    /// With --adopt: do not ask for confirmation
    #[arg(long, requires = "adopt")]
    pub yes: bool,
}

/// Creates the new manager, prints the result to standard output and returns the exit code. `replication` overrides the
/// replication factor, which otherwise comes from the `--from` file or the existing groups.
pub async fn run(
    env: &Env,
    endpoints: &[String],
    args: &AdoptArgs,
    replication: Option<u32>,
) -> u8 {
    match Box::pin(adopt(env, endpoints, args, replication)).await {
        Ok(code) => code,
        Err(error) => {
            let (code, happened) = verdict(&error);
            eprintln!("annulus init --adopt: {error}; {happened}");
            code
        }
    }
}

async fn adopt(
    env: &Env,
    endpoints: &[String],
    args: &AdoptArgs,
    replication: Option<u32>,
) -> Result<u8, Error> {
    let Some(first) = endpoints.first() else {
        return Err(Error::bad_request("endpoints", "at least one is required"));
    };
    let from = match &args.from {
        Some(path) => read_export(env, path)?,
        None => Vec::new(),
    };
    let request = v1::AdoptNodesRequest {
        endpoints: endpoints.to_vec(),
        from: from.into(),
        dry_run: true,
        force: args.force,
        replication,
    };
    let planned = Box::pin(plan(env, first, &request)).await?;
    let text = describe(&planned, "would be adopted");
    if args.dry_run {
        print!("{text}");
        return Ok(0);
    }
    eprint!("{text}");
    if !args.yes {
        if !is_confirmed(planned.era).await? {
            eprintln!("nothing was changed");
            return Ok(EXIT_DECLINED);
        }
        // A node may have started, or been cut off, while the prompt was waiting.
        Box::pin(plan(env, first, &request)).await?;
    }
    let request = v1::AdoptNodesRequest { dry_run: false, ..request };
    let adopted = send(env, first, request, ADOPT_TIMEOUT).await?;
    print!("{}", describe(&adopted, "adopted"));
    Ok(0)
}

/// Makes the dry run, and fails if a node that the coordinator misses is serving.
async fn plan(
    env: &Env,
    coordinator: &str,
    request: &v1::AdoptNodesRequest,
) -> Result<v1::AdoptNodesReply, Error> {
    debug_assert!(request.dry_run, "a plan changes nothing");
    let builder = Client::builder().env(env.clone()).deadline(CONNECT_TIMEOUT);
    let survey = Box::pin(Survey::take(builder.clone().endpoints(&request.endpoints))).await;
    let survey = survey.map_err(|error| Error::refused(error.kind))?;
    if let Some(disagreement) = survey.disagreement() {
        return Err(Error::not_ready(disagreement));
    }
    let planned = send(env, coordinator, request.clone(), REQUEST_TIMEOUT).await?;
    if planned.silent.is_empty() {
        return Ok(planned);
    }
    let routes =
        async { builder.clone().endpoints(&request.endpoints).connect_lazily()?.routes().await };
    let nodes = match Box::pin(routes).await {
        Ok(table) => v1::RoutingTable::from(&*table).nodes,
        // A coordinator that was wiped has no routing table.
        Err(error) => {
            eprintln!(
                "warning: cannot look up the unreachable nodes ({error}); make sure that they are stopped"
            );
            Vec::new()
        }
    };
    let mut addresses = addresses_of(&nodes, &planned.silent);
    addresses.extend(request.endpoints.iter().cloned());
    join_all(addresses.iter().map(|address| env.network.look_up(address))).await;
    let running =
        RunningNodes::probe(&builder, &planned.cluster_id, addresses, PROBE_TIMEOUT).await;
    running.check(Action::Adoption, &planned.silent)?;
    eprint!("{}", running.warnings());
    Ok(planned)
}

fn read_export(env: &Env, path: &Path) -> Result<Vec<u8>, Error> {
    let read = read_input(env.disk.as_ref(), path, DECODE_BYTES as u64);
    let bytes =
        read.map_err(|error| Error::bad_request("from", format!("{}: {error}", path.display())))?;
    if bytes.is_empty() {
        return Err(Error::bad_request("from", format!("{} is empty", path.display())));
    }
    Ok(bytes)
}

async fn send(
    env: &Env,
    endpoint: &str,
    message: v1::AdoptNodesRequest,
    limit: Duration,
) -> Result<v1::AdoptNodesReply, Error> {
    env.network.look_up(endpoint).await;
    let connecting = annulus_peers::channel(env, endpoint);
    let connected = tokio::time::timeout(CONNECT_TIMEOUT, connecting).await;
    if let Ok(Err(error)) = &connected
        && let Some(cause) = annulus_tls::handshake_failure(error)
    {
        return Err(Error::bad_request("tls", cause.to_string()));
    }
    let Ok(Ok(channel)) = connected else {
        let reason = format!("no node responds at {endpoint}");
        return Err(Error::not_ready(reason));
    };
    let mut client = AdminClient::new(channel)
        .max_decoding_message_size(DECODE_BYTES)
        .max_encoding_message_size(DECODE_BYTES);
    let is_dry = message.dry_run;
    let mut request = tonic::Request::new(message);
    request.set_timeout(limit);
    match client.adopt_nodes(request).await {
        Ok(reply) => Ok(reply.into_inner()),
        // A dry run changes nothing, however it fails.
        Err(status) if is_dry => {
            Err(Error { may_have_applied: MayHaveApplied::No, ..error_of(&status) })
        }
        Err(status) => Err(error_of(&status)),
    }
}

/// Asks for confirmation at the terminal.
async fn is_confirmed(era: u64) -> Result<bool, Error> {
    if !std::io::stdin().is_terminal() || !std::io::stderr().is_terminal() {
        let message = "--adopt requires --yes when there is no terminal; use --dry-run to see what would be adopted";
        return Err(Error::bad_request("yes", message));
    }
    eprint!(
        "create a new manager (era {era})? Commands from earlier managers will be rejected from then on [y/N] "
    );
    // If the prompt cannot be shown, the user will not confirm it.
    let _ = std::io::stderr().flush();
    let read = tokio::task::spawn_blocking(|| {
        let mut line = String::new();
        std::io::stdin().read_line(&mut line).map(|_| line)
    });
    let line = match read.await {
        Ok(Ok(line)) => line,
        Ok(Err(_)) | Err(_) => String::new(),
    };
    let word = line.trim();
    Ok(word.eq_ignore_ascii_case("y") || word.eq_ignore_ascii_case("yes"))
}

/// Returns the exit code and a description of the outcome.
fn verdict(error: &Error) -> (u8, &'static str) {
    if error.may_have_applied != MayHaveApplied::No {
        return (EXIT_UNKNOWN, "a new manager may have been created; run the command again");
    }
    let code = match error.kind {
        _ if super::is_denied(&error.kind) => EXIT_DENIED,
        ErrorKind::BadRequest { .. } | ErrorKind::WrongCluster { .. } => EXIT_USAGE,
        _ => EXIT_UNAVAILABLE,
    };
    (code, "nothing was changed")
}

fn list<T: ToString>(items: &[T]) -> String {
    items.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

fn describe(reply: &v1::AdoptNodesReply, done: &str) -> String {
    let mut out = String::new();
    // Writing to a string cannot fail.
    let mut push_line = |line: std::fmt::Arguments<'_>| {
        let _ = writeln!(out, "{line}");
    };
    let cluster = cluster_of(&reply.cluster_id).map_or_else(|_| String::new(), |id| id.to_string());
    push_line(format_args!("cluster {cluster}: era {} -> {}", reply.era_before, reply.era));
    let (nodes, groups, shards) = (reply.nodes.len(), reply.groups, reply.shards);
    push_line(format_args!("{done}: {nodes} nodes, {groups} groups, {shards} shards"));
    push_line(format_args!("replication: {}", reply.replication));
    push_line(format_args!("nodes: {}", list(&reply.nodes)));
    if !reply.silent.is_empty() {
        push_line(format_args!("unreachable nodes, which may rejoin: {}", list(&reply.silent)));
    }
    for endpoint in &reply.unknown {
        push_line(format_args!("no node of this cluster at {endpoint}"));
    }
    let members: Vec<u32> = reply.manager.iter().map(|member| member.node).collect();
    push_line(format_args!("manager group: nodes {}", list(&members)));
    for v1::StrayReplica { group, replica, node } in &reply.strays {
        push_line(format_args!(
            "orphan replica kept: replica {replica} of group {group} on node {node}"
        ));
    }
    for taken in &reply.taken {
        push_line(format_args!("from the export: {taken}"));
    }
    for overruled in &reply.overruled {
        push_line(format_args!("overridden by the nodes: {overruled}"));
    }
    if reply.taken.is_empty() {
        push_line(format_args!("lost without --from: settings, drains, history and running moves"));
    }
    push_line(format_args!("permanently rejected: any earlier data directories of these nodes"));
    if !reply.taken.iter().any(|taken| taken.starts_with("growth on")) {
        push_line(format_args!(
            "growth may be off: to let groups split as nodes join, run `kvctl settings set growth on`"
        ));
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adoption_result_is_printed_line_by_line() {
        let reply = v1::AdoptNodesReply {
            cluster_id: vec![0; 16].into(),
            era_before: 1,
            era: 2,
            nodes: vec![1, 3],
            silent: vec![2],
            groups: 12,
            shards: 128,
            strays: vec![v1::StrayReplica { group: 7, replica: 70, node: 3 }],
            manager: vec![v1::MemberRoute { node: 1, replica: 5, learner: false }],
            taken: vec!["12 recorded decisions".to_owned()],
            overruled: vec!["group 9: unknown to all nodes".to_owned()],
            replication: 3,
            ..Default::default()
        };
        let text = describe(&reply, "adopted");
        for line in [
            ": era 1 -> 2\n",
            "adopted: 2 nodes, 12 groups, 128 shards\n",
            "replication: 3\n",
            "unreachable nodes, which may rejoin: 2\n",
            "manager group: nodes 1\n",
            "run `kvctl settings set growth on`\n",
            "orphan replica kept: replica 70 of group 7 on node 3\n",
            "from the export: 12 recorded decisions\n",
            "overridden by the nodes: group 9: unknown to all nodes\n",
        ] {
            assert!(text.contains(line), "{line:?} in {text}");
        }
        let without_export = describe(&v1::AdoptNodesReply::default(), "would be adopted");
        assert!(without_export.contains("lost without --from") && !text.contains("lost without"));
    }

    #[test]
    fn exit_code_shows_whether_a_new_manager_may_have_been_created() {
        let not_yet = ErrorKind::NotReady { reason: String::new() };
        assert_eq!(verdict(&Error::refused(not_yet.clone())).0, EXIT_UNAVAILABLE);
        assert_eq!(verdict(&Error::unknown(not_yet)).0, EXIT_UNKNOWN);
        assert_eq!(verdict(&Error::bad_request("force", "a manager is working")).0, EXIT_USAGE);
    }

    #[tokio::test]
    async fn missing_export_file_is_rejected_before_any_node_is_contacted() {
        let env = Env::real().unwrap();
        let dir = tempfile::tempdir().unwrap();
        let args = AdoptArgs {
            adopt: true,
            yes: true,
            from: Some(dir.path().join("missing")),
            ..AdoptArgs::default()
        };
        let code = run(&env, &["127.0.0.1:1".to_owned()], &args, None).await;
        assert_eq!(code, EXIT_USAGE);
    }
}
