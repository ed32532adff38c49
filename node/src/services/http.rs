//! The HTTP port: `/healthz` (alive), `/readyz` (may serve), `/metrics` (Prometheus text).
//!
//! Alive means that the process answers. Ready means that it can serve something (`report::health`).

use std::convert::Infallible;
use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use annulus_runtime::{Listener, OnEnd};
use annulus_types::Role;
use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};

use crate::report::health;
use crate::{Node, process};

/// A request's header takes no longer, and no connection is idle for longer.
const HEADER_WITHIN: Duration = Duration::from_secs(30);

/// Serves until the node stops.
pub(crate) async fn run(node: Arc<Node>, listener: Arc<dyn Listener>) {
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            _ = node.env.tasks.stop_requested() => return,
        };
        let Ok((stream, _)) = accepted else { continue };
        let served = Arc::clone(&node);
        node.env.tasks.spawn("http connection", OnEnd::Ignore, async move {
            let asked = Arc::clone(&served);
            let service = service_fn(move |request| {
                let page = page(&asked, &request);
                async move { Ok::<_, Infallible>(page) }
            });
            let connection = hyper::server::conn::http1::Builder::new()
                .timer(TokioTimer::new())
                .header_read_timeout(HEADER_WITHIN)
                .serve_connection(TokioIo::new(stream), service);
            let mut connection = std::pin::pin!(connection);
            let ended = tokio::select! {
                ended = connection.as_mut() => ended,
                _ = served.env.tasks.stop_requested() => {
                    connection.as_mut().graceful_shutdown();
                    connection.await
                }
            };
            if let Err(error) = ended {
                tracing::debug!(%error, "an http connection ended");
            }
        });
    }
}

fn page(node: &Node, request: &Request<Incoming>) -> Response<Full<Bytes>> {
    let (status, kind, body) = match request.uri().path() {
        "/healthz" => (StatusCode::OK, "text/plain", "alive\n".to_owned()),
        "/readyz" => match health::not_ready(node) {
            None => (StatusCode::OK, "text/plain", "ready\n".to_owned()),
            Some(why) => (StatusCode::SERVICE_UNAVAILABLE, "text/plain", format!("{why}\n")),
        },
        "/metrics" => (StatusCode::OK, "text/plain; version=0.0.4", metrics(node)),
        _ => (StatusCode::NOT_FOUND, "text/plain", "not found\n".to_owned()),
    };
    let mut response = Response::new(Full::new(Bytes::from(body)));
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(hyper::header::CONTENT_TYPE, hyper::header::HeaderValue::from_static(kind));
    response
}

struct Text(String);

impl Text {
    fn head(&mut self, name: &str, kind: &str, help: &str) {
        // Writing to a string cannot fail.
        let _ = writeln!(self.0, "# HELP {name} {help}\n# TYPE {name} {kind}");
    }

    fn value(&mut self, name: &str, labels: &str, value: u64) {
        let _ = writeln!(self.0, "{name}{labels} {value}");
    }

    fn single(&mut self, name: &str, kind: &str, help: &str, value: u64) {
        self.head(name, kind, help);
        self.value(name, "", value);
    }
}

/// What the process uses, as far as the kernel says.
fn process_metrics(text: &mut Text) {
    let cpu = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    let cpu_us = cpu.tv_sec.unsigned_abs() * 1_000_000 + cpu.tv_nsec.unsigned_abs() / 1_000;
    text.single("annulus_process_cpu_us_total", "counter", "CPU time, microseconds.", cpu_us);
    if let Some(bytes) = process::resident_bytes() {
        text.single("annulus_process_resident_bytes", "gauge", "Memory in use.", bytes);
    }
    text.single(
        "annulus_log_dropped_lines_total",
        "counter",
        "Log lines dropped because stderr was blocked or closed.",
        process::dropped_log_lines(),
    );
}

fn metrics(node: &Node) -> String {
    let mut text = Text(String::new());
    let status = node.own_status();
    text.single("annulus_engine_bytes", "gauge", "Bytes of the engine.", status.engine_bytes);
    text.single(
        "annulus_disk_free_bytes",
        "gauge",
        "Free bytes of the disk.",
        status.disk_free_bytes,
    );
    text.single("annulus_wal_bytes", "gauge", "Bytes of the shared log.", status.wal_bytes);
    process_metrics(&mut text);
    let Some(host) = node.opening_host() else { return text.0 };
    let wal = host.wal().stats();
    text.single("annulus_wal_syncs_total", "counter", "fdatasync calls of the log.", wal.syncs);
    text.single("annulus_wal_batches_total", "counter", "Batches written to the log.", wal.batches);
    text.single("annulus_wal_records_total", "counter", "Records written to the log.", wal.records);
    text.single(
        "annulus_wal_written_bytes_total",
        "counter",
        "Bytes written to the log.",
        wal.bytes_written,
    );
    let work = host.work();
    for (name, help, value) in [
        ("annulus_raft_proposed_entries_total", "Raft entries proposed here.", work.entries),
        ("annulus_raft_proposed_operations_total", "Operations in them.", work.operations),
        ("annulus_raft_written_rows_total", "Rows that entries wrote to the engine.", work.rows),
        ("annulus_link_sent_frames_total", "Frames sent to other nodes.", work.frames),
    ] {
        text.single(name, "counter", help, value);
    }
    let moved = host.move_traffic();
    for (name, help, value) in [
        ("annulus_move_state_sent_bytes_total", "State files sent to replicas.", moved.state_sent),
        ("annulus_move_log_sent_bytes_total", "Append frames sent to learners.", moved.log_sent),
        (
            "annulus_move_state_needed_bytes_total",
            "Rows of the states with which replicas here came to their votes.",
            moved.state_needed,
        ),
        (
            "annulus_move_log_needed_bytes_total",
            "Log entries that these replicas took in before their votes.",
            moved.log_needed,
        ),
    ] {
        text.single(name, "counter", help, value);
    }
    let replicas = host.groups();
    let groups: Vec<_> = replicas.iter().map(|group| group.status()).collect();
    let metric = |text: &mut Text, name: &str, help: &str, of: &dyn Fn(usize) -> u64| {
        text.head(name, "gauge", help);
        for (position, group) in groups.iter().enumerate() {
            let labels = format!("{{group=\"{}\",replica=\"{}\"}}", group.group, group.replica);
            text.value(name, &labels, of(position));
        }
    };
    metric(&mut text, "annulus_group_term", "Raft term.", &|n| groups[n].term);
    metric(&mut text, "annulus_group_machine_version", "State machine version.", &|n| {
        replicas[n].machine_version().into()
    });
    metric(&mut text, "annulus_group_applied_index", "Last applied index.", &|n| {
        groups[n].applied_index
    });
    metric(&mut text, "annulus_group_last_index", "Last log index.", &|n| groups[n].last_index);
    metric(&mut text, "annulus_group_leads", "Whether this replica leads.", &|n| {
        u64::from(groups[n].role == Role::Leader)
    });
    metric(&mut text, "annulus_group_gate_open", "Whether its gate is open.", &|n| {
        u64::from(groups[n].gate_open)
    });
    text.0
}
