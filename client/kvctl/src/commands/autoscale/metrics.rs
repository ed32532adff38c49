//! The states of the autoscaler that need a person, as metrics for `--http-listen`.
//!
//! Invariant: repeating a hook is not progress, so a step that only repeats its hook counts as stalled.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use annulus_runtime::{Clock, Listener};
use futures_util::{StreamExt as _, stream};
use hyper::service::service_fn;
use hyper::{Response, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::time::{sleep, timeout};

use super::step::{Phase, Step};
use super::view::View;

const HTTP_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_HTTP_CONNECTIONS: usize = 64;

#[derive(Debug, Default)]
pub struct Gauges {
    /// The count that the last reading needed, regardless of `max-nodes`.
    pub needed_nodes: u32,
    /// Whether a hook of the current step has failed or had no effect.
    pub has_hook_failed: bool,
    is_halted: bool,
    /// When the current step last made progress. `None` without a step.
    progressed_at: Option<Duration>,
    /// The number of nodes, and of the replicas on the leaving ones, at that time.
    progress: (u32, u32),
}

impl Gauges {
    /// Records whether a step is stored. It may be unreadable, or the cluster may not allow it to advance.
    pub fn set_has_step(&mut self, has_step: bool, now: Duration) {
        if has_step {
            self.progressed_at.get_or_insert(now);
        } else {
            *self = Self { needed_nodes: self.needed_nodes, ..Self::default() };
        }
    }

    pub fn track(&mut self, step: &Step, view: &View, now: Duration) {
        let leaving = view.nodes.iter().filter(|node| step.leaving.contains(&node.id));
        let progress = (view.count(), leaving.map(|node| node.replicas).sum());
        if progress != self.progress {
            (self.progress, self.progressed_at) = (progress, Some(now));
        }
        self.is_halted = step.phase == Phase::Halted;
    }

    fn page(&self, max_nodes: u32, now: Duration) -> String {
        let stalled_s = self.progressed_at.map_or(0, |at| now.saturating_sub(at).as_secs());
        let all: [(&str, &str, u64); 5] = [
            ("needed_nodes", "The nodes that the last reading needed", self.needed_nodes.into()),
            ("max_nodes", "The limit of the policy", max_nodes.into()),
            ("step_stalled_seconds", "The time since the current step made progress", stalled_s),
            ("step_halted", "1 if the current step waits for an operator", self.is_halted.into()),
            ("hook_failed", "1 if a hook of the current step failed", self.has_hook_failed.into()),
        ];
        String::from_iter(all.map(|(name, help, value)| {
            let name = format!("annulus_autoscale_{name}");
            format!("# HELP {name} {help}\n# TYPE {name} gauge\n{name} {value}\n")
        }))
    }
}

/// The gauges, which the driver writes and the HTTP server reads.
#[derive(Debug, Default)]
pub struct Metrics(Mutex<Gauges>);

impl Metrics {
    pub fn gauges(&self) -> MutexGuard<'_, Gauges> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Serves `/metrics`, and never returns.
    pub async fn serve(&self, listener: Option<&dyn Listener>, max_nodes: u32) {
        let Some(listener) = listener else { return std::future::pending().await };
        let clock = Clock::real();
        let service = service_fn(|request| {
            let now = Duration::from_micros(clock.boot().0);
            let (code, body) = match request.uri().path() {
                "/metrics" => (StatusCode::OK, self.gauges().page(max_nodes, now)),
                _ => (StatusCode::NOT_FOUND, "not found; try /metrics\n".to_owned()),
            };
            let response = Response::builder().header("content-type", "text/plain; version=0.0.4");
            std::future::ready(response.status(code).body(body))
        });
        let accepted = stream::repeat(()).then(|()| listener.accept());
        let serving = accepted.for_each_concurrent(MAX_HTTP_CONNECTIONS, |accepted| async {
            let Ok((stream, _)) = accepted else { return sleep(HTTP_TIMEOUT).await };
            let mut http = hyper::server::conn::http1::Builder::new();
            let connection =
                http.keep_alive(false).serve_connection(TokioIo::new(stream), &service);
            // The client sees any failure itself.
            let _ = timeout(HTTP_TIMEOUT, connection).await;
        });
        serving.await;
    }
}

#[cfg(test)]
mod tests {
    use super::super::view::Member;
    use super::*;

    #[test]
    fn step_is_stalled_until_a_replica_leaves_or_the_step_ends() {
        let (mut gauges, at) = (Gauges::default(), Duration::from_secs);
        let mut stalled_s = |phase: Option<Phase>, replicas, second| {
            gauges.set_has_step(phase.is_some(), at(second));
            if let Some(phase) = phase {
                let step = Step { cluster: String::new(), target: 0, leaving: vec![4], phase };
                let nodes = vec![Member { id: 4, replicas, ..Member::default() }];
                gauges.track(&step, &View { nodes, ..View::default() }, at(second));
            }
            let page = gauges.page(9, at(second));
            let series = "annulus_autoscale_step_stalled_seconds ";
            page.lines().find_map(|line| line.strip_prefix(series)?.parse::<u64>().ok()).unwrap()
        };
        assert_eq!(stalled_s(Some(Phase::Draining), 1, 10), 0);
        assert_eq!(stalled_s(Some(Phase::Draining), 1, 70), 60);
        assert_eq!(stalled_s(Some(Phase::Called), 0, 80), 0);
        assert_eq!(stalled_s(Some(Phase::Confirmed), 0, 500), 420);
        assert_eq!(stalled_s(None, 0, 600), 0);
    }
}
