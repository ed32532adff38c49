//! A real cluster for an application's tests. It needs the feature `testing` and the program `annulus`.
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let cluster = annulus_client::testing::TestCluster::start(3).await?;
//! let client = cluster.connect().await?;
//! client.put("a", "1").await?;
//! cluster.kill(1).await?;
//! assert!(client.get("a").await?.value.is_some());
//! # Ok(())
//! # }
//! ```

use std::ffi::OsString;
use std::io;
use std::process::Stdio;

use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::{Child, Command};

use crate::{Client, Error};

/// A cluster on free loopback ports, in a temporary directory. Its nodes are numbered from 1.
///
/// The nodes stop and their data is removed when it is dropped, and also if this process is killed.
#[derive(Debug)]
#[non_exhaustive]
pub struct TestCluster {
    program: OsString,
    dir: String,
    endpoints: Vec<String>,
    http: Vec<String>,
    /// It stops when its standard input closes.
    _supervisor: Child,
}

impl TestCluster {
    /// Starts a cluster, and waits until it accepts writes. The program is `ANNULUS_BIN`, or else `annulus` on the path.
    ///
    /// # Errors
    /// Fails if the program is missing, or with its messages if the cluster does not start.
    pub async fn start(nodes: u32) -> io::Result<Self> {
        let program = std::env::var_os("ANNULUS_BIN").unwrap_or_else(|| "annulus".into());
        Self::start_program(program, nodes).await
    }

    /// Like [`TestCluster::start`], with the path of the program.
    ///
    /// # Errors
    /// See [`TestCluster::start`].
    pub async fn start_program(program: impl Into<OsString>, nodes: u32) -> io::Result<Self> {
        let program = program.into();
        let mut command = Command::new(&program);
        command.args(["dev", "--port-base=0", "--output=json", "--until-eof"]);
        command.arg(format!("--nodes={nodes}"));
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        // In its own process group, it can clean up after the test runner's group was killed.
        let mut supervisor = command.process_group(0).spawn().map_err(|error| {
            let message =
                format!("cannot run {program:?}: {error}; install it, or set ANNULUS_BIN");
            io::Error::new(error.kind(), message)
        })?;
        let (output, mut line) = (supervisor.stdout.take().expect("it is piped"), String::new());
        BufReader::new(output).read_line(&mut line).await?;
        let Ok(ready) = serde_json::from_str::<Value>(&line) else {
            return Err(failure(&supervisor.wait_with_output().await?.stderr));
        };
        // Nobody reads the later messages, so they must not fill a pipe.
        drop(supervisor.stderr.take());
        Ok(Self {
            program,
            dir: serde_json::from_value(ready["dir"].clone())?,
            endpoints: serde_json::from_value(ready["endpoints"].clone())?,
            http: serde_json::from_value(ready["http"].clone())?,
            _supervisor: supervisor,
        })
    }

    /// The client address of each node, as `host:port`.
    #[must_use]
    pub fn endpoints(&self) -> &[String] {
        &self.endpoints
    }

    /// The URL of each node's HTTP port.
    #[must_use]
    pub fn http(&self) -> &[String] {
        &self.http
    }

    /// Connects a new client.
    ///
    /// # Errors
    /// Fails if no node responds.
    pub async fn connect(&self) -> Result<Client, Error> {
        Client::builder().endpoints(self.endpoints.clone()).connect().await
    }

    /// Kills a node with SIGKILL, and waits until it has exited.
    ///
    /// # Errors
    /// Fails if there is no such node.
    pub async fn kill(&self, node: u32) -> io::Result<()> {
        self.control(&["stop-node", "--kill", &node.to_string()]).await
    }

    /// Starts a node that was killed, with its data and ports, and waits until it responds.
    ///
    /// # Errors
    /// Fails if there is no such node, or if it does not start.
    pub async fn restart(&self, node: u32) -> io::Result<()> {
        self.control(&["start-node", &node.to_string()]).await
    }

    async fn control(&self, args: &[&str]) -> io::Result<()> {
        let mut command = Command::new(&self.program);
        let output = command.args(["dev", "--dir", &self.dir]).args(args).output().await?;
        if output.status.success() { Ok(()) } else { Err(failure(&output.stderr)) }
    }
}

fn failure(messages: &[u8]) -> io::Error {
    io::Error::other(format!("`annulus dev` failed:\n{}", String::from_utf8_lossy(messages).trim()))
}
