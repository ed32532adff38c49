//! No command gives up a node that is serving behind a partition (H8 e).

use std::future::ready;

use annulus_harness::cluster::{Cluster, Layout, READY};
use annulus_harness::process::{PortBlock, wait_until};
use annulus_harness::proxy::Cut;
use annulus_proto::v1;
use annulus_proto::v1::admin_client::AdminClient;
use annulus_runtime::RealDisk;
use annulus_runtime::disk::read_file;
use tonic::Code;

use super::start_replacement;
use crate::support::{channel, connect, kvctl_at, program, run, shell, start_with_shards};

const MAX_LOG_BYTES: u64 = 1 << 20;

/// Cuts node 1, which alone has the manager, off from the others. Node 3 advertises the client address `nowhere`.
async fn partitioned_cluster(nowhere: &str) -> Cluster {
    let roles = ["storage,manager", "storage", "storage"].map(str::to_owned).to_vec();
    let layout = Layout { shards: 4, lanes: 1, proxied: true, roles, ..Layout::default() };
    let mut cluster =
        Cluster::start_with_layout(program(), "recover-serving", &layout).await.unwrap();
    cluster.kill(3).unwrap();
    cluster.set_program(3, program(), &["--advertise", nowhere]);
    cluster.start_node(3).unwrap();
    let admin = AdminClient::new(channel(&cluster.endpoint(1)).await);
    wait_until("node 1 knows the new address", READY, || async {
        let status = admin.clone().status(v1::StatusRequest::default()).await.unwrap();
        status.into_inner().table.unwrap().nodes.iter().any(|node| node.addr == nowhere)
    })
    .await
    .unwrap();
    cluster.proxy().unwrap().cut(&[(1, 2), (1, 3)], Cut::Reset);
    wait_until("nodes 2 and 3 count as down", READY, || async {
        let Ok(overview) = admin.clone().overview(v1::OverviewRequest::default()).await else {
            return false;
        };
        overview.get_ref().nodes[1..].iter().all(|node| node.state() == v1::NodeState::Down)
    })
    .await
    .unwrap();
    cluster
}

/// Stock stubs make no check of their own.
async fn assert_rpcs_refuse(cluster: &Cluster, refusal: &str) {
    let mut admin = AdminClient::new(channel(&cluster.endpoint(1)).await);
    for dry_run in [true, false] {
        let recovery = v1::RecoverRequest { lost: vec![2, 3], dry_run, ..Default::default() };
        let adoption = v1::AdoptNodesRequest { force: true, dry_run, ..Default::default() };
        for status in [
            admin.recover(recovery).await.unwrap_err(),
            admin.adopt_nodes(adoption).await.unwrap_err(),
        ] {
            assert_eq!(status.code(), Code::InvalidArgument, "{status}");
            assert!(status.message().contains(refusal), "{status}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_behind_a_partition_are_given_up_only_once_they_have_stopped() {
    let ports = PortBlock::reserve(1).unwrap();
    let nowhere = format!("127.0.0.1:{}", ports.client(1));
    let mut cluster = Box::pin(partitioned_cluster(&nowhere)).await;
    let refusal = format!("node 2 ({}) is still serving", cluster.endpoint(2));
    Box::pin(assert_rpcs_refuse(&cluster, &refusal)).await;
    cluster.kill(2).unwrap();

    // Only the commands can find node 3, through their endpoints.
    let endpoints = format!("{},{}", cluster.endpoint(1), cluster.endpoint(3));
    for command in ["kvctl recover --lost 2,3", "annulus init --adopt --force"] {
        let refused = run(shell(&format!("{command} --yes --endpoints {endpoints}")), READY).await;
        refused.assert(2, &format!("node 3 ({nowhere}) is still serving"));
    }

    cluster.pause(3).unwrap();
    let command = format!("kvctl recover --lost 2,3 --dry-run --endpoints {endpoints}");
    let warned = run(shell(&command), READY).await;
    let warning = format!("running at {} (no reply", cluster.endpoint(3));
    assert!(warned.code == 0 && warned.stderr.contains(&warning), "{warned:?}");

    cluster.kill(3).unwrap();
    assert_eq!(kvctl_at(&cluster, 1, "recover --lost 2,3 --yes").await.json()["recovered"], true);
}

#[tokio::test]
async fn replacement_asks_to_join_only_once_its_predecessor_has_stopped() {
    let layout = Layout { lanes: 1, ..Layout::default() };
    let mut cluster = start_with_shards("recover-predecessor", &layout, 4).await;
    let client = connect(&cluster).await;
    let flags = format!("--node-id 3 --join {}", client.routes().await.unwrap().nodes[0].peer_addr);
    let ports = PortBlock::reserve(1).unwrap();
    let replacement = start_replacement(&cluster, &ports, &flags);
    let refusal = format!("node 3 ({}) is still serving", cluster.endpoint(3));
    let is_waiting = || {
        let log = read_file(&RealDisk, replacement.log(), MAX_LOG_BYTES).unwrap_or_default();
        ready(String::from_utf8_lossy(&log).contains(&refusal))
    };
    wait_until("the replacement waits for node 3 to stop", READY, is_waiting).await.unwrap();

    cluster.kill(3).unwrap();
    let address = format!("127.0.0.1:{}", ports.client(1));
    let is_admitted =
        || async { client.routes().await.is_ok_and(|table| table.nodes[2].addr == address) };
    wait_until("the replacement is admitted", READY, is_admitted).await.unwrap();
}
