//! Replaces the manager of a cluster of real processes (H4 to H6).
//!
//! The cases are a manager that still works (the hardest), a manager that has lost its majority, and a coordinator that
//! crashes during the adoption. State that only the old manager had is lost or restored from an export. The data groups
//! keep their replicas and serve throughout, and the nodes back up the old manager's state.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::process::Output;
use std::time::Duration;

use annulus_client::{Client, StatusReply};
use annulus_harness::cluster::{Cluster, Layout};
use annulus_harness::process::wait_until;
use annulus_proto::convert::error_of;
use annulus_proto::v1;
use annulus_proto::v1::admin_client::AdminClient;
use annulus_proto::v1::command_request::Command;
use annulus_proto::v1::peer_client::PeerClient;
use annulus_runtime::disk::read_file;
use annulus_runtime::{Env, RealDisk};
use annulus_types::ErrorKind;
use prost::Message as _;
use tonic::transport::Channel;

use crate::support::program;

const TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for rebalancing, which replaces a few replicas.
const MOVES_TIMEOUT: Duration = Duration::from_secs(120);
/// The deadline of a client operation, which allows for an election.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval between rounds of client operations.
const LOAD_INTERVAL: Duration = Duration::from_millis(20);
const KEYS: u32 = 100;
const FILE_BYTES: u64 = 1 << 20;
/// A replica id has a counter in these low bits, and the random id (incarnation) of its manager above them.
const COUNTER_BITS: u32 = 32;

/// Runs `annulus init --adopt` with extra arguments, and with node 1 as the coordinator.
async fn adopt(cluster: &Cluster, more: &[&str]) -> Output {
    adopt_at(cluster, 1, more).await
}

/// Like [`adopt`], with `coordinator` as the coordinator.
async fn adopt_at(cluster: &Cluster, coordinator: u16, more: &[&str]) -> Output {
    let others = cluster.nodes().filter(|node| *node != coordinator);
    let order = std::iter::once(coordinator).chain(others);
    let endpoints = order.map(|node| cluster.endpoint(node)).collect::<Vec<String>>().join(",");
    let mut command = tokio::process::Command::new(program());
    command.args(["init", "--adopt", "--endpoints", &endpoints]).args(more).kill_on_drop(true);
    tokio::time::timeout(Duration::from_secs(90), command.output()).await.unwrap().unwrap()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// The manager's state, if a manager responds.
async fn export(client: &Client) -> Option<v1::ManagerState> {
    let exported = client.admin().export_manager().await.ok()?;
    v1::ManagerState::decode(exported.state).ok()
}

/// Waits until the manager with number `era` responds, and returns its state.
async fn wait_era(client: &Client, era: u64) -> v1::ManagerState {
    wait_until("the manager of the expected era responds", TIMEOUT, || async {
        export(client).await.is_some_and(|state| state.era == era)
    })
    .await
    .unwrap();
    export(client).await.unwrap()
}

/// Changes a setting, and retries until the manager accepts it.
async fn set_down_after(client: &Client, down_after_ms: u64) {
    let change = v1::SettingsChange { down_after_ms: Some(down_after_ms), ..Default::default() };
    wait_until("the manager accepts the setting", TIMEOUT, || async {
        client.admin().change_settings(change, false).await.is_ok()
    })
    .await
    .unwrap();
}

/// The members of each data group, as (node, replica).
fn members_by_group(status: &StatusReply) -> BTreeMap<u64, Vec<(u32, u64)>> {
    let groups = status.table.iter().flat_map(|table| &table.groups);
    let by_group = groups.map(|group| {
        let mut members: Vec<(u32, u64)> =
            group.members.iter().map(|member| (member.node, member.replica)).collect();
        members.sort_unstable();
        (group.id, members)
    });
    by_group.collect()
}

async fn current_members(client: &Client) -> BTreeMap<u64, Vec<(u32, u64)>> {
    members_by_group(&client.status(false).await.unwrap())
}

/// Waits until all members of the manager group have applied the same log.
async fn wait_applied(client: &Client) {
    wait_until("all manager replicas have applied the same log", TIMEOUT, || async {
        let Ok(status) = client.status(false).await else { return false };
        let replicas = status.nodes.iter().flat_map(|node| &node.replicas);
        let own: Vec<(u64, u64)> = replicas
            .filter(|replica| replica.group == 0)
            .map(|replica| (replica.last_index, replica.applied_index))
            .collect();
        own.len() == 3 && own.iter().all(|(last, applied)| last == applied && *last == own[0].0)
    })
    .await
    .unwrap();
}

async fn write(client: &Client) {
    for n in 0..KEYS {
        client.put(format!("key-{n}"), format!("value-{n}")).deadline(TIMEOUT).await.unwrap();
    }
}

async fn check_keys(client: &Client) {
    for n in 0..KEYS {
        let found = client.get(format!("key-{n}")).deadline(TIMEOUT).await.unwrap();
        assert_eq!(found.value.as_deref(), Some(format!("value-{n}").as_bytes()), "key-{n}");
    }
}

/// Writes and reads until dropped. Panics if an operation fails.
async fn serve(client: &Client, served: &Cell<u32>) {
    let mut pace = tokio::time::interval(LOAD_INTERVAL);
    for n in 0.. {
        pace.tick().await;
        let (key, value) = (format!("live-{}", n % 50), n.to_string());
        client.put(key.clone(), value.clone()).deadline(OPERATION_TIMEOUT).await.unwrap();
        let found = client.get(key).deadline(OPERATION_TIMEOUT).await.unwrap();
        assert_eq!(found.value.as_deref(), Some(value.as_bytes()));
        let old = n % KEYS;
        let found = client.get(format!("key-{old}")).deadline(OPERATION_TIMEOUT).await.unwrap();
        assert_eq!(found.value.as_deref(), Some(format!("value-{old}").as_bytes()));
        served.set(n);
    }
}

async fn own_status(cluster: &Cluster, node: u16) -> Option<v1::NodeStatus> {
    let env = Env::real().unwrap();
    let channel = annulus_peers::channel(&env, &cluster.endpoint(node)).await.ok()?;
    let request = v1::StatusRequest { header: None, local: true };
    let reply = AdminClient::new(channel).status(request).await.ok()?;
    reply.into_inner().nodes.into_iter().next()
}

/// A node's backup of the manager state of `era`, if it has one.
fn backup(cluster: &Cluster, node: u16, era: u64) -> Option<v1::ManagerState> {
    let path = cluster.data_dir(node).join(format!("manager-era-{era}.bak"));
    let bytes = read_file(&RealDisk, &path, FILE_BYTES).ok()?;
    v1::ManagerState::decode(bytes.as_slice()).ok()
}

/// Whether the node has replicas of the manager group, and all belong to the manager with the id `incarnation`.
async fn holds_only(cluster: &Cluster, node: u16, incarnation: u32) -> bool {
    let Some(status) = own_status(cluster, node).await else { return false };
    let mut own = status.replicas.iter().filter(|replica| replica.group == 0).peekable();
    own.peek().is_some() && own.all(|it| it.replica >> COUNTER_BITS == u64::from(incarnation))
}

/// Connects to a node's peer port, if the node is up.
async fn peer(cluster: &Cluster, node: u16) -> Option<PeerClient<Channel>> {
    let env = Env::real().unwrap();
    let info = own_status(cluster, node).await?.info?;
    let channel = annulus_peers::channel(&env, &info.peer_addr).await.ok()?;
    Some(PeerClient::new(channel))
}

/// Fetches a node's view of the cluster.
async fn survey(cluster: &Cluster, node: u16) -> Option<v1::SurveyReply> {
    let reply = peer(cluster, node).await?.survey(v1::SurveyRequest {}).await;
    reply.ok().map(tonic::Response::into_inner)
}

/// The state of the working manager, if all of `nodes` accept it as their manager.
async fn one_manager(
    cluster: &Cluster,
    client: &Client,
    nodes: RangeInclusive<u16>,
) -> Option<v1::ManagerState> {
    let state = export(client).await?;
    for node in nodes {
        let reply = survey(cluster, node).await?.heartbeat?;
        if (reply.era, reply.manager_incarnation) != (state.era, state.incarnation) {
            return None;
        }
    }
    Some(state)
}

/// The plan for replacing the manager that node 1, the coordinator, has stored on disk.
fn plan(cluster: &Cluster) -> Option<Vec<u8>> {
    read_file(&RealDisk, &cluster.data_dir(1).join("adoption"), FILE_BYTES).ok()
}

/// Waits until all nodes accept the same manager, of `era` or later, and node 1 is not creating another one.
async fn wait_one_manager(cluster: &Cluster, client: &Client, era: u64) -> v1::ManagerState {
    let settled = || async {
        let state = one_manager(cluster, client, cluster.nodes()).await?;
        // The plan file starts with a format version and a checksum; skip both.
        let wanted = plan(cluster).and_then(|bytes| v1::Adoption::decode(bytes.get(5..)?).ok());
        let is_same = |it: v1::Adoption| (it.era, it.incarnation) == (state.era, state.incarnation);
        (state.era >= era && wanted.is_none_or(is_same)).then_some(state)
    };
    let found = RefCell::new(None);
    wait_until("all nodes follow one manager", TIMEOUT, || async {
        let now = settled().await;
        let is_settled = now.is_some();
        found.replace(now);
        is_settled
    })
    .await
    .unwrap();
    found.into_inner().unwrap()
}

/// Starts `init --adopt` on node 1, and kills the node as soon as it has stored its plan.
async fn kill_coordinator(cluster: &mut Cluster) {
    let here: &Cluster = cluster;
    let before = plan(here);
    tokio::select! {
        stored = wait_until("the plan is stored", TIMEOUT, || async { plan(here) != before }) => {
            stored.unwrap();
        }
        adopted = adopt(here, &["--yes", "--force"]) => {
            panic!("the adoption exited before its plan was stored: {}", text(&adopted.stderr));
        }
    }
    cluster.kill(1).unwrap();
}

/// Checks that a node rejects commands from older managers, of an earlier era or of the same era.
async fn assert_rejects_old_managers(cluster: &Cluster, state: &v1::ManagerState) {
    let mut peer = peer(cluster, 1).await.unwrap();
    let reply = peer.describe(v1::DescribeRequest {}).await.unwrap().into_inner();
    let former = [(state.era - 1, state.incarnation + 1), (state.era, state.incarnation - 1)];
    for (era, manager_incarnation) in former {
        let request = v1::CommandRequest {
            era,
            manager_incarnation,
            term: 1_000,
            generation: 1_000,
            node: 1,
            incarnation: reply.incarnation,
            group: state.groups[0].id,
            knows_under_way: true,
            command: Some(Command::Transfer(v1::TransferLeadership { to: 2 })),
        };
        let refused = error_of(&peer.command(request).await.unwrap_err());
        let is_era = matches!(&refused.kind, ErrorKind::BadRequest { field, .. } if field == "era");
        assert!(is_era, "{refused:?}");
    }
}

#[tokio::test]
async fn cluster_keeps_serving_while_a_working_manager_is_replaced_with_one_node_down() {
    let mut cluster = Cluster::start_with_lanes(program(), 3, "adopt", 2).await.unwrap();
    let client = cluster.client().await.unwrap();
    write(&client).await;
    set_down_after(&client, 600_000).await;
    wait_applied(&client).await;
    let former = wait_era(&client, 1).await;
    let before = current_members(&client).await;

    // Replacing a working manager requires both --force and --yes.
    let refused = adopt(&cluster, &["--yes"]).await;
    assert_eq!(refused.status.code(), Some(2), "{}", text(&refused.stderr));
    assert!(text(&refused.stderr).contains("leads the manager of era 1"));
    let refused = adopt(&cluster, &["--force"]).await;
    assert_eq!(refused.status.code(), Some(2), "--yes is missing: {}", text(&refused.stderr));
    let tried = adopt(&cluster, &["--force", "--dry-run"]).await;
    assert!(tried.status.success(), "{}", text(&tried.stderr));
    let output = text(&tried.stdout);
    assert!(
        output.contains("would be adopted: 3 nodes, 6 groups, 128 shards\nreplication: 3\n"),
        "{output}"
    );
    let tried = adopt(&cluster, &["--force", "--dry-run", "--replication", "2"]).await;
    assert!(text(&tried.stdout).contains("\nreplication: 2\n"), "{}", text(&tried.stderr));
    let refused = adopt(&cluster, &["--yes", "--force", "--replication", "8"]).await;
    assert_eq!(refused.status.code(), Some(2), "{}", text(&refused.stderr));
    assert!(text(&refused.stderr).contains("replication: must be from 1 to 7, got 8"));
    assert_eq!(wait_era(&client, 1).await.incarnation, former.incarnation);

    cluster.kill(3).unwrap();
    let served = Cell::new(0);
    let adopted = tokio::select! {
        () = serve(&client, &served) => panic!("the client load stopped unexpectedly"),
        adopted = adopt(&cluster, &["--yes", "--force"]) => adopted,
    };
    let output = text(&adopted.stdout);
    assert!(adopted.status.success(), "{output}{}", text(&adopted.stderr));
    assert!(output.contains("era 1 -> 2\nadopted: 2 nodes, 6 groups, 128 shards\n"), "{output}");
    assert!(output.contains("unreachable nodes, which may rejoin: 3\n"), "{output}");

    let state = wait_era(&client, 2).await;
    assert_ne!(state.incarnation, former.incarnation);
    assert_eq!(
        state.settings.unwrap().down_after_ms,
        300_000,
        "the old manager's settings are lost"
    );
    assert_eq!(current_members(&client).await, before);
    assert_rejects_old_managers(&cluster, &state).await;
    for node in [1, 2] {
        let backup = backup(&cluster, node, 1).unwrap();
        assert_eq!(backup.settings.unwrap().down_after_ms, 600_000, "node {node}");
    }
    // The new manager accepts changes.
    set_down_after(&client, 700_000).await;

    // Node 3 returns with a replica of the old manager, and learns of the new one.
    cluster.start_node(3).unwrap();
    tokio::select! {
        () = serve(&client, &served) => panic!("the client load stopped unexpectedly"),
        // The new manager also adds node 3 to the manager group.
        done = wait_until("node 3 has only a replica of the new manager", MOVES_TIMEOUT, || {
            holds_only(&cluster, 3, state.incarnation)
        }) => done.unwrap(),
    }
    assert_eq!(backup(&cluster, 3, 1).unwrap().incarnation, former.incarnation);
    assert!(served.get() > 0);
    check_keys(&client).await;
    assert_eq!(current_members(&client).await, before, "no data replica was added or removed");
    wait_until("the status comes from the new manager", TIMEOUT, || async {
        let Ok(status) = client.status(false).await else { return false };
        status.overview.is_some_and(|overview| overview.era == 2)
    })
    .await
    .unwrap();
}

#[tokio::test]
async fn replacing_a_manager_without_quorum_needs_a_manager_role_node_but_not_force() {
    let roles = ["manager", "manager", "manager", "storage,manager", "storage", "storage"];
    let roles = roles.map(str::to_owned).to_vec();
    let layout = Layout { nodes: 6, lanes: 1, roles, ..Layout::default() };
    let mut cluster =
        Cluster::start_with_layout(program(), "adopt-unforced", &layout).await.unwrap();
    let client = cluster.client().await.unwrap();
    write(&client).await;
    let before = current_members(&client).await;

    // Two of the three manager voters are lost permanently.
    cluster.kill(1).unwrap();
    cluster.kill(2).unwrap();
    wait_until("the remaining manager replica is not the leader", TIMEOUT, || async {
        survey(&cluster, 3).await.is_some_and(|output| output.leads_era == 0)
    })
    .await
    .unwrap();
    let served = Cell::new(0);
    let adopted = tokio::select! {
        () = serve(&client, &served) => panic!("the client load stopped unexpectedly"),
        adopted = adopt_at(&cluster, 4, &["--yes"]) => adopted,
    };
    let output = text(&adopted.stdout);
    assert!(adopted.status.success(), "{output}{}", text(&adopted.stderr));
    assert!(output.contains("era 1 -> 2\nadopted: 4 nodes, 3 groups, 128 shards\n"), "{output}");
    assert!(output.contains("unreachable nodes, which may rejoin: 1, 2\n"), "{output}");
    assert!(output.contains("manager group: nodes 3\n"), "{output}");
    wait_until("all remaining nodes follow the new manager", TIMEOUT, || async {
        one_manager(&cluster, &client, 3..=6).await.is_some_and(|state| state.era == 2)
    })
    .await
    .unwrap();
    set_down_after(&client, 600_000).await;
    assert_eq!(current_members(&client).await, before);
    check_keys(&client).await;

    // The remaining nodes with the manager role fail too.
    cluster.kill(3).unwrap();
    cluster.kill(4).unwrap();
    let refused = adopt_at(&cluster, 5, &["--yes", "--force"]).await;
    assert_eq!(refused.status.code(), Some(2), "{}", text(&refused.stderr));
    let why = "no responding node has the manager role: start one that has it; nothing was changed";
    assert!(text(&refused.stderr).contains(why), "{}", text(&refused.stderr));
}

#[tokio::test]
async fn wiped_node_can_join_the_new_manager_before_its_peers_know_of_the_wipe() {
    let mut cluster = Cluster::start_with_lanes(program(), 4, "adopt-wiped", 1).await.unwrap();
    let client = cluster.client().await.unwrap();
    write(&client).await;
    let cluster_id = wait_era(&client, 1).await.cluster_id;
    let peer_addr = own_status(&cluster, 1).await.unwrap().info.unwrap().peer_addr;
    let env = Env::real().unwrap();

    // Node 1 rejoins with an empty data directory, and no manager is left to tell the other nodes.
    cluster.kill(1).unwrap();
    cluster.kill(2).unwrap();
    cluster.stash_data_dir(1, "lost").unwrap();
    cluster.start_node(1).unwrap();
    wait_until("node 1 belongs to the cluster", TIMEOUT, || async {
        let request = v1::AdoptRequest { cluster_id: cluster_id.clone(), founder: 3, policy: None };
        let Ok(channel) = annulus_peers::channel(&env, &peer_addr).await else { return false };
        PeerClient::new(channel).adopt(request).await.is_ok()
    })
    .await
    .unwrap();
    let incarnation = survey(&cluster, 1).await.unwrap().heartbeat.unwrap().incarnation;
    let admitted = survey(&cluster, 3).await.unwrap().admitted;
    assert!(admitted.iter().any(|life| life.node == 1 && life.incarnation != incarnation));

    let adopted = adopt_at(&cluster, 3, &["--yes", "--force"]).await;
    let output = text(&adopted.stdout);
    assert!(adopted.status.success(), "{output}{}", text(&adopted.stderr));
    assert!(output.contains("manager group: nodes 1, 3, 4\n"), "{output}");
    cluster.start_node(2).unwrap();
    wait_one_manager(&cluster, &client, 2).await;
    check_keys(&client).await;
}

#[tokio::test]
async fn interrupted_manager_replacement_is_resumed_or_superseded_by_another() {
    let mut cluster = Cluster::start_with_lanes(program(), 3, "adopt-killed", 1).await.unwrap();
    let client = cluster.client().await.unwrap();
    write(&client).await;
    let before = current_members(&client).await;

    kill_coordinator(&mut cluster).await;
    cluster.start_node(1).unwrap();
    assert_eq!(wait_one_manager(&cluster, &client, 2).await.era, 2);

    // A second coordinator does not wait for node 1. If both pick the same era, the higher random manager id wins.
    kill_coordinator(&mut cluster).await;
    let adopted = adopt_at(&cluster, 2, &["--yes", "--force"]).await;
    assert!(adopted.status.success(), "{}", text(&adopted.stderr));
    cluster.start_node(1).unwrap();
    wait_one_manager(&cluster, &client, 3).await;
    set_down_after(&client, 600_000).await;
    assert_eq!(current_members(&client).await, before);
    check_keys(&client).await;
}

#[tokio::test]
async fn new_manager_takes_settings_from_the_export_and_placement_from_the_nodes() {
    let mut cluster = Cluster::start_with_lanes(program(), 3, "adopt-from", 1).await.unwrap();
    let client = cluster.client().await.unwrap();
    write(&client).await;
    set_down_after(&client, 123_000).await;
    let exported = wait_era(&client, 1).await;
    let file = cluster.path().join("manager.export");
    let name = file.to_str().unwrap();
    let store = |bytes: &[u8]| {
        annulus_runtime::disk::replace_file(&RealDisk, cluster.path(), "manager.export", bytes)
            .unwrap();
    };

    // An invalid `--from` file changes nothing.
    store(b"no export");
    let refused = adopt(&cluster, &["--yes", "--force", "--from", name]).await;
    assert_eq!(refused.status.code(), Some(2), "{}", text(&refused.stderr));
    let foreign = v1::ManagerState { cluster_id: vec![9; 16].into(), ..exported.clone() };
    store(&foreign.encode_to_vec());
    let refused = adopt(&cluster, &["--yes", "--force", "--from", name]).await;
    assert_eq!(refused.status.code(), Some(2), "{}", text(&refused.stderr));
    assert!(
        text(&refused.stderr).contains("from: was exported from cluster"),
        "{}",
        text(&refused.stderr)
    );
    store(&exported.encode_to_vec());

    // After the manager's state is exported, a node joins and gets replicas, and a setting changes.
    assert_eq!(cluster.add_node().unwrap(), 4);
    wait_until("the fourth node has replicas and no moves remain", MOVES_TIMEOUT, || async {
        let Some(state) = export(&client).await else { return false };
        let members = state.groups.iter().flat_map(|group| &group.members);
        let is_there = members.filter(|member| member.node == 4).count() >= 2;
        let is_over =
            |it: &v1::Move| matches!(it.state(), v1::MoveState::Done | v1::MoveState::Cancelled);
        is_there && state.moves.iter().all(is_over)
    })
    .await
    .unwrap();
    set_down_after(&client, 456_000).await;
    wait_applied(&client).await;
    let before = current_members(&client).await;

    let served = Cell::new(0);
    let flags = ["--yes", "--force", "--from", name];
    let adopted = tokio::select! {
        () = serve(&client, &served) => panic!("the client load stopped unexpectedly"),
        adopted = adopt(&cluster, &flags) => adopted,
    };
    let output = text(&adopted.stdout);
    assert!(adopted.status.success(), "{output}{}", text(&adopted.stderr));
    assert!(output.contains("from the export: settings: down_after_ms 123000"), "{output}");
    assert!(output.contains("overridden by the nodes: node 4: not in the export"), "{output}");

    let client = cluster.client().await.unwrap();
    let state = wait_era(&client, 2).await;
    assert_eq!(state.settings.unwrap().down_after_ms, 123_000);
    let up = state.nodes.iter().filter(|node| node.state() == v1::NodeState::Up).count();
    assert_eq!(up, 4);
    assert_eq!(current_members(&client).await, before);
    check_keys(&client).await;

    // `--from` also accepts a node's backup of the old manager's state.
    assert_eq!(backup(&cluster, 1, 1).unwrap().settings.unwrap().down_after_ms, 456_000);
    let copy = cluster.data_dir(1).join("manager-era-1.bak");
    let again = adopt(&cluster, &["--yes", "--force", "--from", copy.to_str().unwrap()]).await;
    assert!(again.status.success(), "{}", text(&again.stderr));
    assert!(text(&again.stdout).contains("era 2 -> 3"), "{}", text(&again.stdout));
    let state = wait_era(&client, 3).await;
    assert_eq!(state.settings.unwrap().down_after_ms, 456_000);
}
