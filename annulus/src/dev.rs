//! `annulus dev`: a local multi-process cluster for development.
//!
//! Plain `annulus dev` is the supervisor (`up`). It starts the nodes, prints how to use them (`ready`), reports nodes that exit,
//! and stops them all on a signal. `add-node`, `stop-node` and `start-node` (`control`) act on that cluster from a
//! second terminal, as does `scale`. The processes share their state through one file (`state`).
//! With `--redis`, the supervisor also runs a Redis gateway (`gateway`).
//!
//! This code serves no requests, so it does blocking disk I/O on runtime threads.
//!
//! Exit codes: 2 for a usage error, 3 if the cluster cannot run.

mod control;
mod gateway;
mod ready;
mod scale;
mod state;
mod up;

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use annulus_engine::EngineKind;
use annulus_text::units::count_in;
use clap::{Args, Subcommand, ValueEnum};

use crate::cluster::{UsageError, exit_code};

const EXAMPLES: &str = "\
Examples:
  annulus dev
  annulus dev --tls
  annulus dev --redis
  annulus dev --nodes 1 --port-base 0 -o json
  annulus dev --nodes 5 --dir /tmp/five --zones a,b,c
  annulus dev stop-node 2 --dir /tmp/five --kill
  annulus dev start-node 2 --dir /tmp/five
  annulus dev add-node --dir /tmp/five
  annulus dev scale 7 --dir /tmp/five

Node K serves clients on port base + 10 * (K - 1), peers on the next port, and HTTP on the one after.
Reusing a directory resumes its cluster, even with a different --port-base.
ANNULUS_* settings such as ANNULUS_LOG_LEVEL apply to every node; those that cannot are reported at the start.
ANNULUS_MEMORY=auto divides the memory among the nodes.";

// No doc comment here: clap would use it as the help of the enclosing command.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct DevArgs {
    #[command(subcommand)]
    action: Option<Action>,
    /// Directory for the cluster's data [default: a temporary directory, removed on exit]
    #[arg(long, global = true, value_name = "DIR")]
    dir: Option<PathBuf>,
    #[command(flatten)]
    options: ClusterOptions,
}

// Options for a new or resumed cluster. No doc comment: clap would use it as the help of the command.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args)]
struct ClusterOptions {
    /// Number of nodes [default: 3, or as in the existing cluster]
    #[arg(long, value_name = "N", value_parser = count_in(1..=64_u32))]
    nodes: Option<u32>,
    /// Client port of node 1; 0 chooses free ports [default: 7400]
    #[arg(long, value_name = "PORT")]
    port_base: Option<u16>,
    /// Address of the client and HTTP ports, such as 0.0.0.0 in a container [default: 127.0.0.1]
    #[arg(long, value_name = "IP")]
    listen: Option<IpAddr>,
    /// Host name that clients and this command use for the nodes [default: that of --listen, or 127.0.0.1]
    #[arg(long, value_name = "HOST", requires = "listen")]
    advertise: Option<String>,
    /// Number of shards in a new cluster, a power of two from 1 to 1024 [default: 128]
    #[arg(long, value_name = "N", value_parser = count_in(0..=u32::MAX))]
    shards: Option<u32>,
    /// Fixed number of Raft groups per initial node, 1 to 64 [default: 1, and groups split as the cluster grows]
    #[arg(long, value_name = "N", value_parser = count_in(0..=u32::MAX))]
    lanes: Option<u32>,
    /// Storage engine: fjall, sled or memory [default: fjall, or as in the existing cluster]
    #[arg(long, value_name = "ENGINE")]
    engine: Option<EngineKind>,
    /// Zones, assigned to the nodes round-robin [default: none, or as in the existing cluster]
    #[arg(long, value_name = "ZONE,…", value_delimiter = ',')]
    zones: Option<Vec<String>>,
    /// Require TLS and access control, with certificates in DIR/certs; a resumed cluster keeps both
    #[arg(long)]
    tls: bool,
    /// Also run a Redis gateway on this loopback address, for this run only [default: 127.0.0.1:6379]
    #[arg(long, value_name = "ADDR", num_args = 0..=1, default_missing_value = "127.0.0.1:6379")]
    #[arg(value_parser = gateway::parse_addr)]
    redis: Option<SocketAddr>,
    /// Format of the message that says the cluster accepts writes [default: table]
    #[arg(short, long, value_name = "FORMAT", value_enum)]
    output: Option<Output>,
    /// Stop when standard input closes, as it does when the program that holds its pipe ends
    #[arg(long)]
    until_eof: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Output {
    /// The addresses, and commands to try
    Table,
    /// One line with `dir`, `endpoints` and `http`
    Json,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Add a node to a running dev cluster and wait until it is up; data moves to it in the background
    AddNode,
    /// Stop a node of a running dev cluster and wait until it has exited
    StopNode {
        /// Id of the node
        #[arg(value_name = "ID")]
        id: u32,
        /// Use SIGKILL to simulate a crash
        #[arg(long)]
        kill: bool,
    },
    /// Restart a stopped node of a running dev cluster
    StartNode {
        /// Id of the node
        #[arg(value_name = "ID")]
        id: u32,
    },
    /// Add nodes, or stop drained ones, until N run; this is a hook for `kvctl autoscale --exec`
    Scale(scale::ScaleArgs),
}

pub async fn run(args: DevArgs) -> u8 {
    match Box::pin(dispatch(args)).await {
        Ok(()) => 0,
        Err(error) => {
            eprintln!("annulus dev: {error:#}");
            exit_code(&error)
        }
    }
}

async fn dispatch(args: DevArgs) -> anyhow::Result<()> {
    let DevArgs { action, dir, options } = args;
    let Some(action) = action else { return Box::pin(up::run(dir, options)).await };
    if options != ClusterOptions::default() {
        let why =
            "add-node, stop-node, start-node and scale accept no cluster options other than --dir";
        return Err(UsageError(why.to_owned()).into());
    }
    let Some(dir) = dir else {
        return Err(UsageError("--dir is required to select the cluster".to_owned()).into());
    };
    match action {
        Action::AddNode => Box::pin(control::add_node(&dir, None)).await,
        Action::Scale(args) => Box::pin(scale::scale(&dir, args)).await,
        Action::StopNode { id, kill } => Box::pin(control::stop_node(&dir, id, kill)).await,
        Action::StartNode { id } => Box::pin(control::start_node(&dir, id)).await,
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct Line {
        #[command(flatten)]
        dev: DevArgs,
    }

    fn parse(line: &str) -> Result<DevArgs, clap::Error> {
        Line::try_parse_from(line.split_whitespace()).map(|line| line.dev)
    }

    #[test]
    fn dir_flag_works_before_and_after_the_subcommand() {
        for line in ["dev stop-node 2 --dir d --kill", "dev --dir d stop-node --kill 2"] {
            let args = parse(line).unwrap();
            assert_eq!(args.dir, Some(PathBuf::from("d")), "{line}");
            assert!(matches!(args.action, Some(Action::StopNode { id: 2, kill: true })), "{line}");
        }
    }

    #[test]
    fn cluster_options_are_parsed() {
        let args = parse("dev --nodes 5 --port-base 9000 --engine sled --zones a,b").unwrap();
        assert!(args.action.is_none());
        let options = ClusterOptions {
            nodes: Some(5),
            port_base: Some(9000),
            engine: Some(EngineKind::Sled),
            zones: Some(vec!["a".to_owned(), "b".to_owned()]),
            ..ClusterOptions::default()
        };
        assert_eq!(args.options, options);
        assert!(parse("dev --nodes 0").is_err());
        assert!(parse("dev start-node").is_err());
    }

    #[test]
    fn redis_address_is_optional_and_on_loopback() {
        let redis = |line| parse(line).unwrap().options.redis.map(|addr| addr.to_string());
        assert_eq!(redis("dev"), None);
        assert_eq!(redis("dev --redis --tls").unwrap(), "127.0.0.1:6379");
        assert_eq!(redis("dev --redis [::1]:6380").unwrap(), "[::1]:6380");
        for addr in ["0.0.0.0:6379", "127.0.0.1:0", "6379"] {
            assert!(parse(&format!("dev --redis {addr}")).is_err(), "{addr}");
        }
    }

    #[tokio::test]
    async fn invalid_flag_combinations_are_usage_errors() {
        for line in ["dev --nodes 5 stop-node 2 --dir d", "dev stop-node 2", "dev add-node"] {
            assert_eq!(run(parse(line).unwrap()).await, 2, "{line}");
        }
    }
}
