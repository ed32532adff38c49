//! Request metrics of a real node count unary and pipelined calls alike.

#![expect(clippy::unwrap_used, reason = "a failed step fails the test")]

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;

use annulus_client::Consistency;
use annulus_harness::cluster::Cluster;
use annulus_proto::v1;
use annulus_proto::v1::kv_client::KvClient;
use annulus_runtime::Env;

fn scrape(cluster: &Cluster) -> BTreeMap<String, f64> {
    let mut stream = TcpStream::connect(cluster.http(1)).unwrap();
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").unwrap();
    let mut page = String::new();
    stream.read_to_string(&mut page).unwrap();
    let samples = page.lines().filter_map(|line| line.strip_prefix("annulus_")?.rsplit_once(' '));
    samples.map(|(series, value)| (series.to_owned(), value.parse().unwrap())).collect()
}

#[tokio::test]
async fn requests_are_counted_by_operation_mode_and_error_kind() {
    let program = Path::new(env!("CARGO_BIN_EXE_annulus"));
    let cluster = Cluster::start(program, 1, "metrics").await.unwrap();
    let client = cluster.client().await.unwrap();
    // Retries count too, so the first election and the catch-up must end before the first scrape.
    client.put("key", "1").await.unwrap();
    client.get("key").await.unwrap();
    client.get("key").consistency(Consistency::Any).await.unwrap();
    let before = scrape(&cluster);

    client.put("key", "2").await.unwrap();
    client.cas("key", None, "3").await.unwrap_err();
    client.get("key").await.unwrap();
    client.get("key").strict(true).await.unwrap();
    client.get("key").consistency(Consistency::Any).await.unwrap();
    client.multi_get(["key", "key"]).await.unwrap();
    let channel = annulus_peers::channel(&Env::real().unwrap(), &cluster.endpoint(1)).await;
    let mut unary = KvClient::new(channel.unwrap());
    unary.put(v1::PutRequest { key: "key".into(), ..Default::default() }).await.unwrap();
    unary.get(v1::GetRequest::default()).await.unwrap_err();

    let after = scrape(&cluster);
    let added = |series: String| after[&series] - before.get(&series).unwrap_or(&0.0);
    for (operation, mode, count, error) in [
        ("put", "write", 2.0, None),
        ("cas", "write", 1.0, Some("PreconditionFailed")),
        ("get", "linearizable", 2.0, Some("BadRequest")),
        ("get", "strict", 1.0, None),
        ("get", "any", 1.0, None),
        ("multi_get", "linearizable", 1.0, None),
    ] {
        let labels = format!("mode=\"{mode}\",operation=\"{operation}\"");
        assert_eq!(added(format!("requests_total{{{labels}}}")), count, "{labels}");
        assert_eq!(added(format!("request_duration_seconds_count{{{labels}}}")), count, "{labels}");
        assert!(added(format!("request_duration_seconds_sum{{{labels}}}")) > 0.0, "{labels}");
        if let Some(kind) = error {
            assert_eq!(added(format!("request_errors_total{{kind=\"{kind}\",{labels}}}")), 1.0);
        }
    }
    let errors = after.keys().filter(|series| series.starts_with("request_errors_total"));
    assert_eq!(errors.cloned().map(added).sum::<f64>(), 2.0);
}
