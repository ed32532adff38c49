//! Lists of addresses of which one leads to another cluster, as an outdated DNS record makes it do.

use std::process::Stdio;

use annulus_harness::cluster::{Cluster, Layout, READY};
use annulus_harness::process::wait_until;
use annulus_types::NodeId;

use crate::support::{KVCTL, connect, kvctl_command, program, read_until, run, start_with_shards};

fn one_node() -> Layout {
    Layout { nodes: 1, ..Layout::default() }
}

/// Starts a cluster, and returns its id too.
async fn start(name: &str) -> (Cluster, String) {
    let cluster = start_with_shards(name, &one_node(), 1).await;
    let id = connect(&cluster).await.routes().await.unwrap().cluster.to_string();
    (cluster, id)
}

/// Asserts that a command reports all of `words` and keeps running.
async fn assert_waits(program: impl AsRef<std::ffi::OsStr>, line: &str, words: &[&str]) {
    let mut command = tokio::process::Command::new(program);
    command.args(line.split(' ')).stderr(Stdio::piped()).kill_on_drop(true);
    let mut child = command.spawn().unwrap();
    read_until(child.stderr.as_mut().unwrap(), &[&["waiting: "], words].concat()).await;
    assert_eq!(child.try_wait().unwrap(), None, "{line}");
}

#[tokio::test]
async fn new_node_joins_only_once_its_list_leads_to_one_cluster() {
    let ((mut own, own_id), (mut other, other_id)) =
        tokio::join!(start("foreign-join-own"), start("foreign-join-other"));
    let table = connect(&other).await.routes().await.unwrap();
    let stale = &table.nodes[0].peer_addr;

    own.set_program(2, program(), &["--join", stale]);
    own.add_node().unwrap();
    wait_until("the node names both clusters", READY, || async {
        let reason = own.readiness(2).await;
        reason.contains(&format!("{stale} is in cluster {other_id}")) && reason.contains(&own_id)
    })
    .await
    .unwrap();

    other.kill(1).unwrap();
    let client = connect(&own).await;
    let has_joined = || async { client.routes().await.unwrap().node(NodeId(2)).is_some() };
    wait_until("the node joins its own cluster", READY, has_joined).await.unwrap();
}

#[tokio::test]
async fn commands_name_the_clusters_that_their_endpoints_lead_to() {
    let ((own, own_id), (other, other_id)) =
        tokio::join!(start("foreign-tools-own"), start("foreign-tools-other"));
    let mut fresh = Cluster::prepare(program(), "foreign-tools-fresh", &one_node()).unwrap();
    fresh.start_node(1).unwrap();
    let is_waiting = || async { fresh.readiness(1).await.contains("no cluster yet") };
    wait_until("the new node listens", READY, is_waiting).await.unwrap();
    let (own, other, fresh) = (own.endpoint(1), other.endpoint(1), fresh.endpoint(1));
    let mixed = format!("{other},{own}");
    let own_claim = format!("{own} is in cluster {own_id}");
    let other_claim = format!("{other} is in cluster {other_id}");
    let claims = [own_claim.as_str(), other_claim.as_str()];

    let mut put = std::process::Command::new(KVCTL);
    put.args(["--endpoints", &mixed, "--timeout", "4s", "put", "k", "v"]);
    let mirror = format!("mirror --timeout 4s --endpoints {own} --to {mixed}");
    let init = format!("init --endpoints {mixed}");
    let init_fresh = format!("init --endpoints {fresh},{other}");
    let lone_claims = [other_claim.as_str(), &format!("{fresh} is in none")];
    let (put, (), (), ()) = tokio::join!(
        run(put, READY),
        assert_waits(KVCTL, &mirror, &claims),
        assert_waits(program(), &init, &claims),
        assert_waits(program(), &init_fresh, &lone_claims),
    );
    put.assert(3, &own_claim);
    put.assert(3, &other_claim);
    run(kvctl_command(&[other], ["get", "k"]), READY).await.assert(1, "");

    let mut adopt = std::process::Command::new(program());
    adopt.args(["init", "--adopt", "--yes", "--endpoints", &mixed]);
    run(adopt, READY).await.assert(3, &other_claim);
}
