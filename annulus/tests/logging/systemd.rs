//! A node tells systemd when it has started. `tests/interop/systemd.py` checks the unit on a real systemd.

use std::io::ErrorKind;
use std::os::unix::net::UnixDatagram;

use rustix::process::Signal;
use tempfile::TempDir;
use tokio::process::Command;

use super::{Fixture, TIMEOUT, expect_exit, stop};
use crate::support::{read_until, signal};

/// The socket on which systemd receives a service's notifications.
struct NotifySocket {
    dir: TempDir,
    socket: UnixDatagram,
}

impl NotifySocket {
    fn bind() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let socket = UnixDatagram::bind(dir.path().join("notify")).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        Self { dir, socket }
    }

    fn command(&self, node: &Fixture) -> Command {
        let mut command = node.command();
        command.env("NOTIFY_SOCKET", self.dir.path().join("notify"));
        command
    }

    fn receive(&self) -> std::io::Result<String> {
        let mut message = [0; 256];
        let length = self.socket.recv(&mut message)?;
        Ok(String::from_utf8_lossy(&message[..length]).into_owned())
    }
}

#[tokio::test]
async fn a_node_without_a_cluster_reports_its_start_once_it_listens_and_handles_signals() {
    let (node, systemd) = (Fixture::new(), NotifySocket::bind());
    let child = systemd.command(&node).spawn().unwrap();
    assert_eq!(systemd.receive().unwrap(), "READY=1\n");
    signal(&child, Signal::HUP);
    assert!(node.get("/healthz").await.unwrap().ends_with("alive\n"));
    stop(child).await;
}

#[tokio::test]
async fn a_node_that_cannot_start_reports_no_start() {
    let (node, systemd) = (Fixture::new(), NotifySocket::bind());
    systemd.socket.set_nonblocking(true).unwrap();
    let _in_use = std::net::TcpListener::bind(("127.0.0.1", node.ports.http(1))).unwrap();
    for (flag, code) in [("--memory=1KiB", 2), ("--memory=64MiB", 3)] {
        expect_exit(systemd.command(&node).arg(flag).spawn().unwrap(), code).await;
        assert_eq!(systemd.receive().unwrap_err().kind(), ErrorKind::WouldBlock, "{flag}");
    }
}

#[tokio::test]
async fn a_node_that_cannot_reach_systemd_warns_and_runs() {
    let node = Fixture::new();
    let mut command = node.command();
    command.env("NOTIFY_SOCKET", node.dir.path().join("missing"));
    let mut child = command.spawn().unwrap();
    read_until(child.stderr.as_mut().unwrap(), &["WARN", "NOTIFY_SOCKET"]).await;
    assert!(node.get("/healthz").await.unwrap().ends_with("alive\n"));
    stop(child).await;
}
