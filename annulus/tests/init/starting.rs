//! A node that knows of its cluster makes callers wait, and never advises `annulus init`.

use annulus_client::ErrorKind;
use annulus_harness::cluster::{Cluster, Layout, READY};
use annulus_harness::process::wait_until;
use annulus_proto::convert::error_of;
use annulus_proto::v1;
use annulus_proto::v1::admin_client::AdminClient;
use annulus_runtime::Env;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

use crate::support::{kvctl_at, start_with_shards};

/// Asks without a pause, because a small node starts within milliseconds.
async fn check_refusals_until_started(cluster: &Cluster, node: u16) {
    let env = Env::real().unwrap();
    let mut admin = loop {
        if let Ok(channel) = Box::pin(annulus_peers::channel(&env, &cluster.endpoint(node))).await {
            break AdminClient::new(channel);
        }
        tokio::task::yield_now().await;
    };
    while let Err(status) = admin.status(v1::StatusRequest { header: None, local: true }).await {
        let error = error_of(&status);
        assert_eq!(error.kind, ErrorKind::NotReady { reason: "this node is starting".to_owned() });
        assert!(error.retry_after_ms > 0, "the node asks for a retry");
    }
}

#[tokio::test]
async fn restarted_or_emptied_member_asks_for_patience() {
    let mut cluster = start_with_shards("init-starting", &Layout::default(), 8).await;
    cluster.kill(3).unwrap();
    cluster.start_node(3).unwrap();
    let (refusals, status, verified) = tokio::join!(
        timeout(READY, check_refusals_until_started(&cluster, 3)),
        kvctl_at(&cluster, 3, "status"),
        kvctl_at(&cluster, 3, "verify"),
    );
    refusals.unwrap();
    assert_eq!(status.code, 0, "{status:?}");
    assert_eq!(verified.code, 0, "{verified:?}");

    // Without a manager to admit it, an emptied node keeps starting.
    cluster.kill(2).unwrap();
    cluster.kill(3).unwrap();
    cluster.stash_data_dir(3, "lost").unwrap();
    cluster.start_node(3).unwrap();
    let is_starting = || async {
        kvctl_at(&cluster, 3, "status --timeout 1s").await.stderr.contains("this node is starting")
    };
    wait_until("the node has found its cluster", READY, is_starting).await.unwrap();
    for path in ["/readyz", "/api/cluster"] {
        let mut stream = Env::real().unwrap().network.connect(&cluster.http(3)).await.unwrap();
        let request = format!("GET {path} HTTP/1.0\r\nhost: localhost\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut page = String::new();
        stream.read_to_string(&mut page).await.unwrap();
        assert!(page.contains("is starting") && !page.contains("annulus init"), "{path}: {page}");
    }
}
