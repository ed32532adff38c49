//! Makes the kernel drop some of a node's packets, so that TCP retransmits and backs off as on a lossy link.
//!
//! The harness runs itself again in a new network namespace, and there adds a firewall rule for each port of the node.
//! A connection that the node dials later loses nothing until the next scan of its ports.
//!
//! Invariant: rules are added only in a namespace that [`run_isolated`] has created, and disappear with it.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::ffi::OsString;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use crate::cluster::Cluster;
use crate::process::ticker;

/// Holds the identity of the new namespace.
const VARIABLE: &str = "HARNESS_NETWORK_NAMESPACE";
const OWN_NAMESPACE: &str = "/proc/self/ns/net";
const SCAN_INTERVAL: Duration = Duration::from_millis(500);

/// Whether [`run_isolated`] has started this process.
pub fn is_isolated() -> bool {
    let Some(created) = std::env::var_os(VARIABLE) else { return false };
    std::fs::read_link(OWN_NAMESPACE).is_ok_and(|own| own.as_os_str() == created)
}

/// Runs the harness with `arguments` in a network namespace that has only a loopback interface. Blocks until it exits.
pub fn run_isolated(arguments: &[OsString]) -> Result<()> {
    let script = format!(
        r#"set -ae; PATH="$PATH:/usr/sbin:/sbin"; {VARIABLE}=$(readlink {OWN_NAMESPACE}); ip link set lo up; exec "$@""#
    );
    let isolated = || {
        let mut command = Command::new("unshare");
        command.args(["--map-root-user", "--net", "sh", "-c", &script, "sh"]);
        command
    };
    let probe = isolated().arg("iptables").args(rule(1, 0.5).split(' ')).status();
    ensure!(
        probe.is_ok_and(|status| status.success()),
        "packet loss needs Linux, `unshare`, `ip`, `iptables` and the right to create user namespaces; \
         provide those, or choose other --faults"
    );
    let status = isolated().arg(std::env::current_exe()?).args(arguments).status()?;
    ensure!(status.success(), "the run in the network namespace ended with {status}");
    Ok(())
}

/// Drops packets on arrival, because the kernel would tell the sender about a drop on departure.
fn rule(port: u16, share: f64) -> String {
    format!(
        "-A INPUT -p tcp -m multiport --ports {port} -m statistic --mode random --probability {share} -j DROP"
    )
}

/// Drops `share` of the packets to and from `node`. The rules stay when the future is dropped.
pub async fn inject(cluster: &Cluster, node: u16, share: f64) -> Result<Infallible> {
    assert!(is_isolated(), "the machine's own firewall must not change");
    let mut lossy = BTreeSet::new();
    let mut scans = ticker(SCAN_INTERVAL);
    loop {
        scans.tick().await;
        for port in &cluster.local_ports(node)? - &lossy {
            let status = Command::new("iptables").args(rule(port, share).split(' ')).status();
            ensure!(status.context("cannot run `iptables`")?.success(), "iptables refused a rule");
            lossy.insert(port);
        }
        ensure!(!lossy.is_empty(), "node {node} has no ports");
    }
}
