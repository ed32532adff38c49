//! Fetches and parses a node's HTTP pages.

use anyhow::Result;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

/// Sends an HTTP GET and returns the raw response.
#[expect(clippy::disallowed_methods, reason = "the harness observes nodes over real sockets")]
pub(crate) async fn http_get(addr: &str, path: &str) -> Result<String> {
    let mut stream = tokio::net::TcpStream::connect(addr).await?;
    let request = format!("GET {path} HTTP/1.1\r\nHost: {addr}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    Ok(response)
}

pub(crate) async fn fetch(addr: &str) -> Result<String> {
    http_get(addr, "/metrics").await
}

/// Returns the values of a metric across all label sets.
pub(crate) fn values<'a>(metrics: &'a str, name: &'a str) -> impl Iterator<Item = u64> + 'a {
    metrics
        .lines()
        .filter(|line| !line.starts_with('#'))
        .filter_map(|line| line.rsplit_once(' '))
        .filter(move |(series, _)| series.split('{').next() == Some(name))
        .filter_map(|(_, value)| value.trim().parse().ok())
}

/// Sums a metric across all label sets.
pub(crate) fn sum(metrics: &str, name: &str) -> u64 {
    values(metrics, name).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metric_is_summed_over_its_labels_and_other_metrics_are_ignored() {
        let text = "# HELP a x\na{g=\"1\"} 3\na{g=\"2\"} 4\na_b 9\na 1\n";
        assert_eq!((sum(text, "a"), sum(text, "a_b"), sum(text, "c")), (8, 9, 0));
    }
}
