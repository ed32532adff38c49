//! A program that uses what release 0.1.7 added to the client library. It compiles and works unchanged with every later
//! release.

use std::sync::Arc;
use std::time::Duration;

use annulus_client::testing::TestCluster;
use annulus_client::types::futures_util::StreamExt as _;
use annulus_client::types::futures_util::stream::BoxStream;
use annulus_client::types::prost::Message as _;
use annulus_client::types::runtime::{
    Blocking, BootTime, ByteStream, Clock, Disk, DiskFile, DiskLock, Env, Listener, Network, OnEnd,
    Open, Random, Space, Stream, Tasks,
};
use annulus_client::types::{
    self, Epoch, GroupId, GroupRoute, MemberRole, MemberRoute, NodeInfo, ParseClusterIdError,
    ReplicaId, ShardRoute, TableVersion, v1,
};
use annulus_client::{Bytes, Client, ClusterId, Error, RoutingTable, WatchEvent};

const LONG: Duration = Duration::from_secs(30);

/// Starts its own cluster with the binary at `path`.
pub async fn program(path: &str) -> Result<(), Box<dyn std::error::Error>> {
    // This call takes the binary from the environment, so it is only compiled.
    drop(TestCluster::start(1));
    let cluster = TestCluster::start_program(path, 1).await?;
    assert!(cluster.http()[0].starts_with("http://"), "{cluster:?}");
    let client = cluster.connect().await?;
    Box::pin(watch_as_stream(&client)).await?;

    cluster.kill(1).await?;
    cluster.restart(1).await?;
    let builder = Client::builder().endpoints(cluster.endpoints().to_vec()).deadline(LONG);
    let client = builder.env(runtime_types(Env::real()?)).connect().await?;
    let value: Option<types::bytes::Bytes> = client.get("lib").await?.value;
    assert_eq!(value, Some(Bytes::from("1")));
    routing_types(&*client.routes().await?);
    error_types();

    let quota = v1::Quota { prefix: "lib".into(), ..Default::default() };
    assert_eq!(v1::Quota::decode(quota.encode_to_vec().as_slice())?, quota);
    Ok(())
}

async fn watch_as_stream(client: &Client) -> Result<(), Error> {
    let watcher = client.watch("lib").deadline(LONG).await?;
    let mut events: BoxStream<'static, Result<WatchEvent, Error>> = watcher.stream();
    let written = client.put("lib", "1").deadline(LONG).await?;
    let event = events.next().await.unwrap()?;
    assert!(matches!(event, WatchEvent::Change(change) if change.version == written.version));
    Ok(())
}

/// The patterns name every field and variant, so this compiles only while the types have exactly those of the release.
fn routing_types(table: &RoutingTable) {
    let _: TableVersion = table.version;
    let ShardRoute { id: _, slice: _, parent: _, epoch, group } = table.shards[0].clone();
    let _: (Epoch, GroupId) = (epoch, group);
    let GroupRoute { id: _, home: _, lane: _, members, leader: _, term: _, membership_index: _ } =
        table.group(group).unwrap();
    let MemberRoute { node, replica, role } = members[0].clone();
    let _: ReplicaId = replica;
    match role {
        MemberRole::Voter => {}
        MemberRole::Learner => panic!("the only member must vote"),
    }
    let NodeInfo { id, addr: _, peer_addr: _, http_addr: _, zone: _, weight: _, storage, manager } =
        table.node(node).unwrap();
    assert!(*storage && *manager, "node {id:?} is the only one, so it must have both roles");
}

fn error_types() {
    let _: ParseClusterIdError = "no id".parse::<ClusterId>().unwrap_err();
    let kind = annulus_client::ErrorKind::Unimplemented;
    let may_have_applied = annulus_client::MayHaveApplied::No;
    let error = Error::from(types::Error { kind, may_have_applied, retry_after_ms: 0 });
    assert!(!error.is_quota_full());
}

/// Names each type of the module `runtime`, and every field of `Env`.
fn runtime_types(env: Env) -> Env {
    let Env { clock, random, network, disk, tasks, blocking } = &env;
    let _: (&Clock, &Random, &Tasks, &Blocking) = (clock, random, tasks, blocking);
    let _: (&Arc<dyn Network>, &Arc<dyn Disk>) = (network, disk);
    let _: Option<(&dyn Listener, &dyn ByteStream, Stream)> = None;
    let _: Option<(&dyn DiskFile, &dyn DiskLock, Open, Space)> = None;
    let _: Option<(BootTime, OnEnd)> = None;
    env
}
