//! A node runs and exits whatever the state of its stderr, and its log has the lines that an operator needs.

#![expect(clippy::disallowed_methods, reason = "the tests observe a real process from outside")]

mod levels;
mod systemd;

use std::io::Write as _;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::Stdio;
use std::time::Duration;

use annulus_harness::process::{PortBlock, wait_until};
use rustix::process::Signal;
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::{Child, Command};
use tokio::time::timeout;

use crate::support::{program, signal, with_default_signals};

const TIMEOUT: Duration = Duration::from_secs(30);

/// The data directory and ports of one node.
struct Fixture {
    dir: tempfile::TempDir,
    ports: PortBlock,
}

impl Fixture {
    fn new() -> Self {
        Self { dir: tempfile::tempdir().unwrap(), ports: PortBlock::reserve(1).unwrap() }
    }

    fn command(&self) -> Command {
        let mut command =
            Command::from(with_default_signals(&std::process::Command::new(program())));
        command.args(["start", "--node-id=1", "--log-format=json", "--data-dir"]);
        command.arg(self.dir.path()).stderr(Stdio::piped()).kill_on_drop(true);
        command.arg(format!("--listen=127.0.0.1:{}", self.ports.client(1)));
        command.arg(format!("--peer-listen=127.0.0.1:{}", self.ports.peer(1)));
        command.arg(format!("--http-listen=127.0.0.1:{}", self.ports.http(1)));
        command
    }

    /// A command whose stdout and stderr share `output`, as under a service manager.
    fn command_writing_to(&self, output: &UnixStream) -> Command {
        let output = || OwnedFd::from(output.try_clone().unwrap());
        let mut command = self.command();
        command.stdout(output()).stderr(output());
        command
    }

    async fn get(&self, path: &str) -> std::io::Result<String> {
        let mut stream = tokio::net::TcpStream::connect(("127.0.0.1", self.ports.http(1))).await?;
        stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).await?;
        let mut page = String::new();
        timeout(TIMEOUT, stream.read_to_string(&mut page)).await??;
        Ok(page)
    }

    async fn wait_for(&self, path: &str, matches: fn(&str) -> bool) {
        let has_line =
            || async { self.get(path).await.is_ok_and(|page| page.lines().any(matches)) };
        wait_until(path, TIMEOUT, has_line).await.unwrap();
    }

    async fn start(&self, mut command: Command) -> Child {
        let child = command.spawn().unwrap();
        self.wait_for("/healthz", |line| line == "alive").await;
        child
    }
}

/// A stream whose buffer is full, and its idle reader.
fn blocked_stream() -> (UnixStream, UnixStream) {
    let (mut writer, reader) = UnixStream::pair().unwrap();
    writer.set_nonblocking(true).unwrap();
    while writer.write(b"\n").is_ok() {}
    writer.set_nonblocking(false).unwrap();
    (writer, reader)
}

/// Waits for an exit with `code`, and returns stderr if it was piped.
async fn expect_exit(child: Child, code: i32) -> String {
    let output = timeout(TIMEOUT, child.wait_with_output()).await.unwrap().unwrap();
    assert_eq!(output.status.code(), Some(code), "{output:?}");
    String::from_utf8(output.stderr).unwrap()
}

async fn stop(child: Child) -> String {
    signal(&child, Signal::TERM);
    expect_exit(child, 0).await
}

#[tokio::test]
async fn a_blocked_stderr_blocks_neither_health_checks_nor_sigterm() {
    let (node, (output, _reader)) = (Fixture::new(), blocked_stream());
    stop(node.start(node.command_writing_to(&output)).await).await;
}

#[tokio::test]
async fn a_failed_start_reports_its_error_and_exits_even_if_stderr_is_blocked() {
    let (node, (output, _reader)) = (Fixture::new(), blocked_stream());
    let _in_use = std::net::TcpListener::bind(("127.0.0.1", node.ports.client(1))).unwrap();
    for (flag, code, error) in [("--memory=1KiB", 2, "memory"), ("--memory=64MiB", 3, "in use")] {
        let log = expect_exit(node.command().arg(flag).spawn().unwrap(), code).await;
        assert!(log.contains(error), "{log}");
        expect_exit(node.command_writing_to(&output).arg(flag).spawn().unwrap(), code).await;
    }
}

#[tokio::test]
async fn lines_lost_to_a_closed_stderr_are_counted() {
    let (node, (output, _reader)) = (Fixture::new(), UnixStream::pair().unwrap());
    output.shutdown(std::net::Shutdown::Write).unwrap();
    let child = node.start(node.command_writing_to(&output)).await;
    node.wait_for("/metrics", |line| {
        line.strip_prefix("annulus_log_dropped_lines_total ").is_some_and(|count| count != "0")
    })
    .await;
    stop(child).await;
}

#[tokio::test]
async fn sighup_is_ignored() {
    let node = Fixture::new();
    let child = node.start(node.command()).await;
    signal(&child, Signal::HUP);
    assert!(node.get("/healthz").await.unwrap().ends_with("alive\n"));
    stop(child).await;
}

#[tokio::test]
async fn engine_warnings_reach_the_log_and_routine_messages_do_not() {
    let node = Fixture::new();
    let engine_records = async || -> Vec<Value> {
        let log = stop(node.start(node.command()).await).await;
        let records = log.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
        records
            .filter(|record| !record["target"].as_str().unwrap().starts_with("annulus"))
            .collect()
    };
    assert_eq!(engine_records().await, Vec::<Value>::new());

    std::fs::write(node.dir.path().join("engine-fjall/keyspaces/.DS_Store"), "").unwrap();
    let records = engine_records().await;
    assert!(!records.is_empty());
    for record in records {
        assert_eq!(record["node"], 1);
        assert_eq!(record["level"], "WARN");
        assert_eq!(record["target"], "fjall::recovery");
        assert!(record["fields"]["message"].as_str().unwrap().contains("stray file"), "{record}");
    }
}
