//! The counters of all nodes that show where an overloaded cluster spends its work.

use std::time::Duration;

use annulus_load::cost::page;
use annulus_runtime::Env;
use futures_util::future::join_all;
use serde::Serialize;
use tokio::time::timeout;

/// An overloaded node under a CPU quota takes seconds to serve its metrics.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Counters {
    pub cpu_us: f64,
    pub log_entries: f64,
    pub log_operations: f64,
    pub commits: f64,
    /// The attempts that failed with `Overloaded`.
    pub refusals: f64,
}

impl Counters {
    /// Sums the metrics at these HTTP addresses. Returns `None` if there are none, or if a node does not answer.
    pub async fn read(env: &Env, addrs: &[String]) -> Option<Self> {
        let pages = join_all(addrs.iter().map(|addr| page(env, addr)));
        let pages = timeout(SCRAPE_TIMEOUT, pages).await.ok()?;
        let pages: Vec<String> = pages.into_iter().collect::<Option<_>>()?;
        (!pages.is_empty()).then(|| Self::parse(&pages.join("\n")))
    }

    fn parse(text: &str) -> Self {
        let sum = |name: &str, label: &str| {
            let lines = text.lines().filter(|line| line.split(['{', ' ']).next() == Some(name));
            let lines = lines.filter(|line| line.contains(label));
            let values = lines.filter_map(|line| line.rsplit_once(' ')?.1.parse::<u64>().ok());
            values.sum::<u64>() as f64
        };
        Self {
            cpu_us: sum("annulus_process_cpu_us_total", ""),
            log_entries: sum("annulus_raft_proposed_entries_total", ""),
            log_operations: sum("annulus_raft_proposed_operations_total", ""),
            commits: sum("annulus_txn_commits_total", ""),
            refusals: sum("annulus_request_errors_total", "kind=\"Overloaded\""),
        }
    }

    pub fn since(self, before: Self) -> Self {
        Self {
            cpu_us: self.cpu_us - before.cpu_us,
            log_entries: self.log_entries - before.log_entries,
            log_operations: self.log_operations - before.log_operations,
            commits: self.commits - before.commits,
            refusals: self.refusals - before.refusals,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_overloaded_errors_count_as_refusals() {
        let text = "# HELP annulus_txn_commits_total 1\nannulus_txn_commits_total 7\n\
                    annulus_request_errors_total{kind=\"Overloaded\",operation=\"put\"} 3\n\
                    annulus_request_errors_total{kind=\"Overloaded\",operation=\"txn\"} 2\n\
                    annulus_request_errors_total{kind=\"NoQuorum\",operation=\"put\"} 9\n";
        let expected = Counters { commits: 7.0, refusals: 5.0, ..Counters::default() };
        assert_eq!(Counters::parse(text), expected);
    }
}
