//! A client needs only one reachable node, even if the advertised client addresses are wrong.

use annulus_client::{Consistency, ErrorKind, MayHaveApplied, NodeId};
use annulus_proto::v1;
use annulus_proto::v1::kv_client::KvClient;

use super::cluster::{CLIENT, Cluster, addr, peer_addr, until};
use super::ms;
use super::wan::{Destination, Wan};

#[tokio::test(start_paused = true)]
async fn nodes_do_not_need_each_others_client_addresses() {
    let advertise = |_| "10.0.0.99:7400".to_owned();
    let cluster = Cluster { advertise, ..Cluster::default() }.start().await;
    for id in 1..=3 {
        let channel = annulus_peers::channel(&cluster.env(CLIENT), &addr(id)).await.unwrap();
        for key in &cluster.keys {
            let put = v1::PutRequest { key: key.clone().into(), ..Default::default() };
            KvClient::new(channel.clone()).put(put).await.unwrap();
        }
        until("all three nodes are up", async || cluster.sees_all(id, 3).await).await;
        let client = cluster.client(id).await;
        client.admin().settings().await.unwrap();
        for group in &client.routes().await.unwrap().groups {
            client.admin().verify(group.id.0).await.unwrap();
        }
    }
    // The new node has to find the manager's leader through the routing table of the node that it joins.
    let leader = cluster.client(1).await.admin().overview().await.unwrap().leader;
    cluster.start_node(4, &[if leader == 2 { 3 } else { 2 }]).await;
    until("node 4 joins", async || cluster.sees_all(4, 4).await).await;
}

/// Checks that calls succeed through node 1 while the addresses of nodes 2 and 3 behave as `destination`.
async fn falls_back(cluster: &Cluster, destination: Destination) {
    for exactly_once in [true, false] {
        let wan = Wan::to(cluster);
        wan.shape().addresses.extend([2, 3].map(|id| (addr(id), destination.clone())));
        let builder = wan.client().exactly_once(exactly_once).deadline(ms(1_000));
        let client = builder.connect().await.unwrap();
        for key in &cluster.keys {
            client.put(key.clone(), "v").await.unwrap();
            client.get(key.clone()).consistency(Consistency::Any).await.unwrap();
            assert_eq!(client.get(key.clone()).await.unwrap().attempts, 1);
        }
        client.multi_get(cluster.keys.clone()).await.unwrap();
        client.admin().overview().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn client_uses_another_node_when_connections_are_refused() {
    falls_back(&Cluster::default().start().await, Destination::Refusal).await;
}

#[tokio::test(start_paused = true)]
async fn client_uses_another_node_when_an_address_drops_all_packets() {
    falls_back(&Cluster::default().start().await, Destination::BlackHole).await;
}

#[tokio::test(start_paused = true)]
async fn client_uses_another_node_when_an_address_leads_to_a_different_service() {
    let cluster = Cluster::default().start().await;
    falls_back(&cluster, Destination::Banner("HTTP/1.1 400 Bad Request\r\n\r\n")).await;
    falls_back(&cluster, Destination::Banner("")).await;
    falls_back(&cluster, Destination::Address(peer_addr(2))).await;
}

#[tokio::test(start_paused = true)]
async fn client_uses_another_node_when_an_address_leads_outside_the_cluster() {
    let cluster = Cluster::default().start().await;
    cluster.start_node(9, &[]).await;
    falls_back(&cluster, Destination::Address(addr(9))).await;
    cluster.client(9).await.init(1, 1, 1).await.unwrap();
    falls_back(&cluster, Destination::Address(addr(9))).await;
}

#[tokio::test(start_paused = true)]
async fn client_works_when_the_address_of_one_node_leads_to_another() {
    let cluster = Cluster::default().start().await;
    falls_back(&cluster, Destination::Address(addr(1))).await;

    let wan = Wan::to(&cluster);
    wan.shape().addresses.insert(addr(1), Destination::Address(addr(2)));
    wan.shape().addresses.extend([2, 3].map(|id| (addr(id), Destination::Refusal)));
    let client = wan.client().deadline(ms(1_000)).connect().await.unwrap();
    for key in &cluster.keys {
        client.put(key.clone(), "v").await.unwrap();
    }
    let read_at = |id| client.get("k").consistency(Consistency::Any).from_node(NodeId(id));
    assert_eq!(read_at(2).await.unwrap().receipt.node, NodeId(2));
    read_at(1).await.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn client_uses_another_node_when_an_address_stops_responding() {
    let cluster = Cluster::default().start().await;
    let wan = Wan::to(&cluster);
    let client = wan.client().connect().await.unwrap();
    client.put(cluster.keys[1].clone(), "v").await.unwrap();
    wan.shape().only = Some(addr(2));
    wan.shape().round_trip = ms(3_600_000);
    client.put(cluster.keys[1].clone(), "w").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn lost_majority_is_reported_as_no_quorum_when_nodes_are_unreachable() {
    let cluster = Cluster::with_timing(1).start().await;
    for id in [2, 3] {
        cluster.freeze(id);
    }
    for destination in [Destination::Refusal, Destination::BlackHole] {
        let wan = Wan::to(&cluster);
        wan.shape().addresses.extend([2, 3].map(|id| (addr(id), destination.clone())));
        let put = async |key: &String| {
            let client = wan.client().connect().await.unwrap();
            let error = client.put(key.clone(), "v").await.unwrap_err();
            let actual = (error.kind, error.may_have_applied);
            assert_eq!(actual, (ErrorKind::NoQuorum, MayHaveApplied::No), "{destination:?} {key}");
            let error = client.get(key.clone()).deadline(ms(1_000)).await.unwrap_err();
            assert_eq!(error.kind, ErrorKind::NoQuorum, "{destination:?} {key}");
        };
        futures_util::future::join_all(cluster.keys.iter().map(&put)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn client_uses_an_address_again_once_it_leads_to_the_right_node() {
    let cluster = Cluster::default().start().await;
    let wan = Wan::to(&cluster);
    wan.shape().addresses.insert(addr(2), Destination::Address(addr(3)));
    let client = wan.client().connect().await.unwrap();
    client.put(cluster.keys[1].clone(), "v").await.unwrap();
    wan.shape().addresses.clear();
    client.get(cluster.keys[1].clone()).from_node(NodeId(2)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn stopping_node_without_leaderships_still_answers_what_a_proxy_has_just_sent() {
    for (delay_ms, answers) in [(200, true), (300, false)] {
        let cluster = Cluster::default();
        cluster.start_node(1, &[1]).await;
        let (node, client) = (cluster.node(1), cluster.client(1).await);
        let late_call = async {
            tokio::time::sleep(ms(delay_ms)).await;
            client.status(true).await.unwrap_err()
        };
        let ((), error) = tokio::join!(node.stop("a test"), late_call);
        assert_eq!(error.to_string().contains("no cluster yet"), answers, "{delay_ms}: {error}");
    }
}
