//! The Redis gateway of `annulus dev --redis`: this binary, run as `annulus redis …` once the cluster is ready.
//!
//! Another Redis would answer `PING` too, so the gateway starts only if nothing else listens on its address.

use std::fs::OpenOptions;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use annulus_runtime::shutdown::Lifeline;
use annulus_runtime::{Env, Network};
use annulus_tls::ClientTls;
use anyhow::{Context as _, bail};
use rustix::process::Signal;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::{Child, Command};
use tokio::time::timeout;

use crate::cluster::{Layout, Process, STOP_TIMEOUT, log_tail, stop_processes};
use crate::init::STARTUP_TIMEOUT;
use crate::out::shell_quote;

const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Parses the value of `--redis`.
pub(super) fn parse_addr(text: &str) -> Result<SocketAddr, &'static str> {
    let addr = text.parse::<SocketAddr>().ok();
    addr.filter(|addr| addr.ip().is_loopback() && addr.port() != 0)
        .ok_or("expected a loopback IP address and a port other than 0, such as 127.0.0.1:6380")
}

pub(super) fn log(layout: &Layout) -> PathBuf {
    layout.dir.join("redis.log")
}

/// Fails if the address is taken.
pub(super) async fn check_port(network: &dyn Network, addr: SocketAddr) -> anyhow::Result<()> {
    let advice = || {
        format!(
            "the Redis gateway cannot listen on {addr}; choose another address with --redis ADDR, or stop the \
                process that uses it"
        )
    };
    network.listen(addr).await.map(drop).with_context(advice)?;
    // macOS allows binding a loopback address while another process listens on all interfaces, as Redis does.
    let target = addr.to_string();
    if let Ok(Ok(_)) = timeout(PROBE_TIMEOUT, network.connect(&target)).await {
        bail!(advice());
    }
    Ok(())
}

/// Prints commands that use the gateway.
pub(super) fn print_commands(layout: &Layout, addr: SocketAddr) {
    let mut flags = format!("-h {} -p {}", addr.ip(), addr.port());
    if layout.tls {
        println!("Use a Redis client. With access control, the password is a token:");
        println!("  {} kvctl auth token create admin --yes", shell_quote(&layout.program));
        let ca = shell_quote(&layout.certs_dir().join("ca.pem"));
        flags += &format!(" --tls --cacert {ca} --askpass");
    } else {
        println!("Use a Redis client:");
    }
    println!("  redis-cli {flags} set greeting hello");
}

/// Stops a gateway with SIGTERM, and with SIGKILL after [`STOP_TIMEOUT`].
pub(super) async fn stop(process: &Process) {
    if stop_processes(std::slice::from_ref(process), Signal::TERM, STOP_TIMEOUT).await.left > 0 {
        eprintln!("failed to stop the Redis gateway (process {})", process.pid);
    }
}

/// Owns the gateway's process, and kills it when dropped.
pub(super) struct Gateway {
    addr: SocketAddr,
    child: Child,
    pub(super) process: Process,
}

impl Gateway {
    /// Starts the gateway in its own process group, like a node. It learns of added nodes from the cluster.
    pub(super) fn spawn(layout: &Layout, addr: SocketAddr) -> anyhow::Result<Self> {
        let mut args = vec!["redis".to_owned()];
        let mut flag = |name: &str, value: String| args.extend([name.to_owned(), value]);
        flag("--listen", addr.to_string());
        flag("--endpoints", layout.endpoints().join(","));
        if layout.tls {
            let file = |name: &str| layout.certs_dir().join(name).display().to_string();
            flag("--ca", file("ca.pem"));
            // This certificate covers localhost. The gateway shows it only to Redis clients, never to the nodes.
            flag("--tls-cert", file("node.pem"));
            flag("--tls-key", file("node.key"));
        }
        let log = log(layout);
        // The child needs a real file descriptor, so this bypasses `Disk`.
        let file = OpenOptions::new().create(true).append(true).open(&log);
        let file = file.with_context(|| format!("cannot open {}", log.display()))?;
        let mut command = Command::new(&layout.program);
        command.args(&args).env_remove("ANNULUS_CA").process_group(0).kill_on_drop(true);
        command.env(Lifeline::VARIABLE, layout.lifeline());
        let child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(file).spawn();
        let child = child.context("cannot start the Redis gateway")?;
        let pid = child.id().context("the Redis gateway exited immediately")?;
        Ok(Self { addr, child, process: Process { pid, args } })
    }

    /// Waits until the gateway has reached the cluster. Cancel-safe.
    pub(super) async fn wait_ready(&mut self, env: &Env, layout: &Layout) -> anyhow::Result<()> {
        let mut network = env.network.clone();
        if layout.tls {
            let tls = ClientTls::from_ca_file(layout.certs_dir().join("ca.pem"))?;
            network = tls.server_name("localhost")?.wrap_http1(network);
        }
        let addr = self.addr.to_string();
        let serving = async {
            while !matches!(timeout(PROBE_TIMEOUT, ping(&*network, &addr)).await, Ok(Ok(true))) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let what = tokio::select! {
            biased;
            status = self.child.wait() => format!("exited ({})", status?),
            served = timeout(STARTUP_TIMEOUT, serving) => match served {
                Ok(()) => return Ok(()),
                Err(_) => format!("is not ready after {} s", STARTUP_TIMEOUT.as_secs()),
            },
        };
        let log = log(layout);
        let tail = log_tail(env.disk.as_ref(), &log);
        bail!("the gateway of --redis {addr} {what}; last lines of {}:\n{tail}", log.display())
    }

    pub(super) fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().ok().flatten()
    }
}

/// Whether the reply to `PING` is `+PONG` or `-NOAUTH`, rather than `-TRYAGAIN`.
async fn ping(network: &dyn Network, addr: &str) -> std::io::Result<bool> {
    let mut stream = network.connect(addr).await?;
    stream.write_all(b"*1\r\n$4\r\nPING\r\n").await?;
    stream.flush().await?;
    let mut reply = [0; 7];
    stream.read_exact(&mut reply).await?;
    Ok(matches!(&reply, b"+PONG\r\n" | b"-NOAUTH"))
}
