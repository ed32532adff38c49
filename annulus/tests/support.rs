//! Helpers that several test modules share: the binaries under test, connections, and `kvctl`.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use annulus_client::Client;
use annulus_harness::cluster::{Cluster, Layout, READY};
use annulus_harness::process::wait_until;
use annulus_runtime::Env;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, AsyncRead, BufReader};
use tokio::process::Child;
use tonic::transport::Channel;

pub const KVCTL: &str = env!("CARGO_BIN_EXE_kvctl");

/// The `annulus` binary.
pub fn program() -> &'static Path {
    Path::new(env!("CARGO_BIN_EXE_annulus"))
}

/// Like [`Cluster::start_with_layout`], with a given number of shards and without a proxy.
pub async fn start_with_shards(name: &str, layout: &Layout, shards: u32) -> Cluster {
    let mut cluster = Cluster::prepare(program(), name, layout).unwrap();
    cluster.nodes().for_each(|node| cluster.start_node(node).unwrap());
    let client = Box::pin(cluster.client()).await.unwrap();
    let init = || async { client.init(shards, layout.lanes, 0).await.is_ok() };
    Box::pin(wait_until("the cluster is initialized", READY, init)).await.unwrap();
    Box::pin(cluster.wait_ready()).await.unwrap();
    cluster
}

/// Connects a client to all nodes, with a default deadline that is long enough for a busy machine.
pub async fn connect(cluster: &Cluster) -> Client {
    let builder = Client::builder().endpoints(cluster.endpoints()).deadline(READY);
    Box::pin(builder.connect()).await.unwrap()
}

/// Opens a plain-text channel for generated gRPC stubs.
pub async fn channel(endpoint: &str) -> Channel {
    Box::pin(annulus_peers::channel(&Env::real().unwrap(), endpoint)).await.unwrap()
}

pub fn signal(child: &Child, signal: Signal) {
    kill_process(Pid::from_raw(child.id().unwrap().cast_signed()).unwrap(), signal).unwrap();
}

/// Makes a command start with the default action for every signal. It would otherwise inherit the signals that `nohup`
/// or a shell's `&` made the tests ignore, and `kvctl` keeps those ignored. The reset needs GNU `env`, so it
/// happens only on Linux. The result takes only the program and the arguments from `command`.
pub fn with_default_signals(command: &Command) -> Command {
    let mut wrapper = Command::new("env");
    if cfg!(target_os = "linux") {
        wrapper.arg("--default-signal");
    }
    wrapper.arg(command.get_program()).args(command.get_args());
    wrapper
}

/// The exit code and output of a command.
#[derive(Debug)]
pub struct Finished {
    pub code: i32,
    pub stdout: String,
    pub stderr: String,
}

impl Finished {
    /// The JSON on stdout, whatever the exit code. Null if there is none.
    pub fn printed(&self) -> Value {
        serde_json::from_str(&self.stdout).unwrap_or_default()
    }

    /// Asserts that the command succeeded, and returns the JSON on stdout.
    #[track_caller]
    pub fn json(&self) -> Value {
        assert_eq!(self.code, 0, "{}", self.stderr);
        self.printed()
    }

    /// The exit code, with the JSON result of a success or the JSON error of a failure.
    #[track_caller]
    pub fn outcome(&self) -> (i32, Value) {
        let text = if self.code == 0 { &self.stdout } else { &self.stderr };
        (self.code, serde_json::from_str(text).expect(text))
    }

    /// Asserts the exit code, and that stderr contains `message`.
    #[track_caller]
    pub fn assert(&self, code: i32, message: &str) {
        let is_expected = self.code == code && self.stderr.contains(message);
        assert!(is_expected, "expected {message:?}: {self:?}");
    }
}

/// Runs a command without stdin. Kills it and panics if it takes longer than `limit`.
pub async fn run(command: Command, limit: Duration) -> Finished {
    let mut command = tokio::process::Command::from(command);
    let output = command.stdin(Stdio::null()).kill_on_drop(true).output();
    let output = tokio::time::timeout(limit, output).await.unwrap().unwrap();
    Finished {
        code: output.status.code().unwrap(),
        stdout: String::from_utf8(output.stdout).unwrap(),
        stderr: String::from_utf8(output.stderr).unwrap(),
    }
}

/// A `kvctl` command whose request timeout is long enough for a busy machine.
pub fn kvctl_command<'a>(endpoints: &[String], args: impl IntoIterator<Item = &'a str>) -> Command {
    let mut command = Command::new(KVCTL);
    command.args(["--timeout", "30s", "--endpoints", &endpoints.join(",")]).args(args);
    command
}

/// Runs `kvctl` with the addresses of all nodes. `line` is split at spaces.
pub async fn kvctl(cluster: &Cluster, line: &str) -> Finished {
    run(kvctl_command(&cluster.endpoints(), line.split(' ')), READY).await
}

/// Like [`kvctl`], with the address of only one node.
pub async fn kvctl_at(cluster: &Cluster, node: u16, line: &str) -> Finished {
    run(kvctl_command(&[cluster.endpoint(node)], line.split(' ')), READY).await
}

/// Runs a command line at a terminal, answers its prompt with "n", and returns what the terminal showed.
pub async fn decline_at_a_terminal(line: &str) -> String {
    let mut terminal = std::process::Command::new("sh");
    terminal.args(["-c", &format!("echo n | script -qc '{line}' /dev/null")]);
    // The user's own shell may be `nologin`.
    terminal.env("SHELL", "/bin/sh");
    run(terminal, READY).await.stdout
}

/// A file stands in for the terminal, so this wrapper selects table output unless the command uses a pipe or `-o`. The
/// long timeout is for slow machines.
const SHELL: &str = r#"
kvctl() {
    [ -p /dev/stdout ] || case " $* " in *" -o "*) ;; *) set -- -o table "$@" ;; esac
    case " $* " in *" --timeout "*) ;; *) set -- --timeout 30s "$@" ;; esac
    "$KVCTL" "$@"
}
annulus() { "$ANNULUS" "$@"; }
"#;

/// A shell command line in which `annulus` and `kvctl` are the binaries under test.
pub fn shell(line: &str) -> Command {
    let mut command = Command::new("sh");
    command.args(["-c", &format!("{SHELL}\n{line}")]).env("KVCTL", KVCTL).env("ANNULUS", program());
    command
}

/// Reads lines until one contains all of `words`, and returns the lines so far.
pub async fn read_until(from: impl AsyncRead + Unpin, words: &[&str]) -> String {
    let (mut lines, mut text) = (BufReader::new(from).lines(), String::new());
    loop {
        let line = tokio::time::timeout(Duration::from_secs(90), lines.next_line())
            .await
            .unwrap()
            .unwrap();
        let line = line.unwrap_or_else(|| panic!("no line has {words:?}: {text}"));
        text = format!("{text}{line}\n");
        if words.iter().all(|word| line.contains(word)) {
            return text;
        }
    }
}

/// Stops `annulus dev` with SIGTERM if a test fails, because SIGKILL would leave its nodes running.
pub struct Supervisor(pub Child);

impl Drop for Supervisor {
    fn drop(&mut self) {
        if self.0.id().is_some() {
            signal(&self.0, Signal::TERM);
        }
    }
}
