//! Reads a cluster's health in all four ways: `status`, `doctor`, the console and the findings metric.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use annulus_harness::cluster::{Cluster, READY};
use annulus_runtime::Env;
use annulus_tls::ClientTls;
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{Instant, sleep, timeout};

use crate::support::{kvctl_command, run};

/// A reading starts a process and queries every node, and the console renews its result only once a second.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The checks that a small, busy or slow machine makes true. None of them changes the verdict.
const MACHINE_CHECKS: [&str; 10] = [
    "busy-node",
    "compaction-deferred",
    "disk-recovering",
    "leader-imbalance",
    "low-disk-space",
    "low-file-limit",
    "memory-limit",
    "slow-disk",
    "slow-link",
    "slow-node",
];

#[derive(Clone, Copy, Debug)]
pub enum Source {
    Status,
    Doctor,
    Console,
    Metric,
}

/// The report of one source. The default stands for a source without a result.
#[derive(Debug, Default)]
pub struct Health {
    pub verdict: String,
    /// The check, the node or 0, and the severity.
    pub findings: BTreeSet<(String, u64, String)>,
}

impl Health {
    /// Drops the findings about the machine, unless they are `expected`.
    fn without_machine(mut self, expected: &[(&str, u64)]) -> Self {
        self.findings.retain(|(check, node, _)| {
            !MACHINE_CHECKS.contains(&check.as_str()) || expected.contains(&(check, *node))
        });
        self
    }

    fn is(&self, expected: &[(&str, u64)], verdict: &str) -> bool {
        let found = self.findings.iter().map(|(check, node, _)| (check.as_str(), *node));
        self.verdict == verdict
            && found.collect::<BTreeSet<_>>() == expected.iter().copied().collect()
    }
}

/// A user who asks one node.
pub struct Observer {
    endpoint: String,
    http: String,
    kvctl_flags: Vec<String>,
    tls: Option<ClientTls>,
}

impl Observer {
    pub fn of(cluster: &Cluster, node: u16) -> Self {
        let (endpoint, http) = (cluster.endpoint(node), cluster.http(node));
        Self { endpoint, http, kvctl_flags: Vec::new(), tls: None }
    }

    /// Connects with TLS and a client certificate.
    pub fn with_tls(self, ca: &Path, cert: &Path, key: &Path) -> Self {
        let files = [("ca", ca), ("cert", cert), ("key", key)];
        let kvctl_flags = files.map(|(flag, path)| format!("--{flag}={}", path.display())).to_vec();
        let tls = ClientTls::from_ca_file(ca).unwrap().identity_files(cert, key).unwrap();
        Self { kvctl_flags, tls: Some(tls), ..self }
    }

    /// Returns the body of a page, or an empty string if the node is unreachable.
    pub async fn get(&self, path: &str) -> String {
        let mut network = Env::real().unwrap().network;
        if let Some(tls) = &self.tls {
            network = tls.wrap_http1(network);
        }
        let request = format!("GET {path} HTTP/1.0\r\nhost: {}\r\n\r\n", self.http);
        let exchange = async {
            let mut stream = network.connect(&self.http).await.ok()?;
            stream.write_all(request.as_bytes()).await.ok()?;
            let mut reply = String::new();
            stream.read_to_string(&mut reply).await.ok()?;
            Some(reply.split_once("\r\n\r\n")?.1.to_owned())
        };
        timeout(READY, exchange).await.unwrap().unwrap_or_default()
    }

    /// Runs `status` or `doctor`, and checks the exit code of a report.
    pub async fn kvctl(&self, name: &str) -> Value {
        let args = self.kvctl_flags.iter().map(String::as_str).chain([name]);
        let done = run(kvctl_command(std::slice::from_ref(&self.endpoint), args), READY).await;
        let report = done.printed();
        if let Some(findings) = report["findings"].as_array() {
            assert_eq!(done.code, i32::from(name == "doctor" && !findings.is_empty()), "{done:?}");
        }
        report
    }

    /// The findings that are not about the machine, and the `expected` ones that are.
    pub async fn read(&self, source: Source, expected: &[(&str, u64)]) -> Health {
        let health = match source {
            Source::Status => from_json(&self.kvctl("status").await, "verdict"),
            Source::Doctor => from_json(&self.kvctl("doctor").await, "verdict"),
            Source::Console => {
                let page: Value =
                    serde_json::from_str(&self.get("/api/cluster").await).unwrap_or_default();
                from_json(&page["cluster"]["verdict"], "level")
            }
            Source::Metric => from_metrics(&self.get("/metrics").await),
        };
        health.without_machine(expected)
    }

    /// Waits until `source` reports exactly these findings and this verdict.
    pub async fn expect(&self, source: Source, expected: &[(&str, u64)], verdict: &str) -> Health {
        let deadline = Instant::now() + 2 * READY;
        loop {
            let health = self.read(source, expected).await;
            if health.is(expected, verdict) {
                return health;
            }
            let is_late = Instant::now() > deadline;
            assert!(!is_late, "{source:?} reports {health:?}, not {verdict} with {expected:?}");
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Waits until all four sources report `verdict` and the `expected` checks, each with its node or 0, and asserts that
/// they agree on the severities. Other findings about the machine are ignored.
pub async fn agree(observer: &Observer, expected: &[(&str, u64)], verdict: &str) {
    let expect = |source| Box::pin(observer.expect(source, expected, verdict));
    // The console goes first, because it renews the result that the metric shows.
    let on_node = async { (expect(Source::Console).await, expect(Source::Metric).await) };
    let (status, doctor, (console, metric)) =
        tokio::join!(expect(Source::Status), expect(Source::Doctor), on_node);
    for other in [status, console, metric] {
        assert_eq!(other.findings, doctor.findings);
    }
}

fn from_json(report: &Value, verdict: &str) -> Health {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let findings = report["findings"].as_array().into_iter().flatten().map(|it| {
        assert!(it["problem"].is_string() && it["action"].is_string(), "{it}");
        (text(&it["check"]), it["node"].as_u64().unwrap_or(0), text(&it["severity"]))
    });
    Health { verdict: text(&report[verdict]), findings: findings.collect() }
}

fn from_metrics(page: &str) -> Health {
    let label = |line: &str, name: &str| {
        let (_, rest) = line.split_once(&format!("{name}=\"")).unwrap();
        rest.split('"').next().unwrap().to_owned()
    };
    let mut health = Health::default();
    for line in page.lines().filter(|line| !line.ends_with(" 0")) {
        if line.starts_with("annulus_health_verdict{") {
            health.verdict = label(line, "verdict");
        } else if line.starts_with("annulus_health_findings{") {
            let node = label(line, "node").parse().unwrap_or(0);
            health.findings.insert((label(line, "check"), node, label(line, "severity")));
        }
    }
    health
}
