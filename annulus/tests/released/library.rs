//! A program written against the client library of release 0.1.1: every function, every field of an
//! answer. It compiles and works unchanged with every later one; what a release adds gets a program beside it.

#![expect(clippy::unneeded_wildcard_pattern, reason = "the patterns prove that the fields exist")]

use std::time::Duration;

use annulus_client::{
    Builder, Client, ClusterId, Consistency, Counted, Error, ErrorKind, Found, IncrResult,
    KeyError, MayHaveApplied, Mode, MoveKind, MoveState, NodeChange, NodeChangeKind, NodeId,
    NodeOverview, NodeState, OpIdText, OpReport, OpState, OverviewReply, ParseOpIdError, Receipt,
    Revision, Role, ServedBy, Session, SettingsChange, ShardId, Stats, StatusReply, Token, Written,
    ring_walk,
};
use annulus_runtime::Env;

const LONG: Duration = Duration::from_secs(30);
const TTL: Duration = Duration::from_secs(300);

/// Compiles only while the exported messages have exactly the fields of the release.
#[expect(dead_code, clippy::unneeded_field_pattern, reason = "the compiler makes the check")]
fn exported_messages(status: StatusReply, overview: OverviewReply, node: NodeOverview) {
    let StatusReply { table: _, nodes: _, manager: _, manager_leader: _, overview: _ } = status;
    let OverviewReply {
        leader: _,
        term: _,
        era: _,
        paused: _,
        table_version: _,
        nodes: _,
        manager: _,
        moves: _,
    } = overview;
    let NodeOverview { node: _, state: _, draining: _, seats: _, silent_ms: _ } = node;
}

/// Goes through the library on a cluster of nodes 1 to 4 in which homes lead.
pub async fn first_program(endpoints: Vec<String>) -> Result<(), Error> {
    let client = Client::connect(endpoints.clone()).await?;
    keys(&client).await?;
    sessions(&client).await?;
    doubts(&client).await?;
    cluster(&client).await?;
    let Stats { calls, attempts, retries, unknown, .. } = client.stats();
    assert!(calls > 0 && attempts + retries >= calls && unknown == 0, "{calls} {attempts}");
    client.close().await;

    let env = Env::real().map_err(|error| Error::bad_request("env", error.to_string()))?;
    let builder: Builder = Client::builder().endpoints(endpoints).deadline(LONG);
    let network = env.network.clone();
    let plain = builder.env(env).network(network).exactly_once(false).connect().await?;
    plain.put("lib:plain", "1").await?;
    Ok(())
}

async fn keys(client: &Client) -> Result<(), Error> {
    let written: Written = client.put("lib:1", "one").ttl(TTL).deadline(LONG).await?;
    let Written { version, receipt, attempts, .. } = written;
    assert!(attempts >= 1 && version <= receipt.revision);
    let Receipt { mode, shard, epoch, node, replica, role, served_by, term, .. } = receipt;
    let Receipt { revision, staleness_bound_us, shard_time_ms, table_version, .. } = receipt;
    assert_eq!((mode, role, served_by), (Mode::Write, Role::Leader, ServedBy::Log));
    let numbers = (epoch.0, replica.0, term, shard_time_ms, table_version.0, staleness_bound_us);
    let (ShardId(_), NodeId(_), Revision(_)) = (shard, node, revision);

    let found: Found = client.get("lib:1").strict(true).from_node(node).deadline(LONG).await?;
    let Found { value, version: at, expires_in, receipt: _, attempts: _, .. } = found;
    assert_eq!((value.as_deref(), at), (Some(&b"one"[..]), version), "{numbers:?}");
    assert!(expires_in.is_some());
    let bounded = Consistency::Bounded(Duration::from_secs(60));
    for mode in [Consistency::Linearizable, bounded, Consistency::Any] {
        client.get("lib:1").consistency(mode).deadline(LONG).await?;
    }

    let swapped = client.cas("lib:1", Some(version), "two").ttl(TTL).deadline(LONG).await?;
    let refused = client.cas("lib:1", None, "three").await.unwrap_err();
    let Error { kind, may_have_applied, retry_after_ms, op, .. } = refused;
    assert_eq!(kind, ErrorKind::PreconditionFailed { current: Some(swapped.version) });
    assert_eq!((may_have_applied, retry_after_ms, op), (MayHaveApplied::No, 0, None));
    client.delete("lib:1").if_version(swapped.version).deadline(LONG).await?;

    let counted: Counted = client.incr("lib:2", 5).min(0).max(9).deadline(LONG).await?;
    assert_eq!(counted.sum(), Some(counted.value));
    assert_eq!((counted.result, counted.attempts >= 1), (IncrResult::Done, true));
    let bounded = client.incr("lib:2", 5).max(9).await?;
    assert_eq!((bounded.result, bounded.sum()), (IncrResult::OutOfBounds, None));

    let batch =
        client.batch().put("{lib}:1", "1").put_with_ttl("{lib}:2", "2", TTL).delete("{lib}:3");
    let batch = batch.expect_absent("{lib}:4").deadline(LONG).await?;
    let first = *batch.versions.first().unwrap();
    assert!(batch.attempts >= 1 && first <= batch.receipt.revision);
    let again = client.batch().expect_present("{lib}:1").expect_version("{lib}:1", first);
    again.put("{lib}:1", "3").await?;
    let many = client.multi_get(["{lib}:1", "lib:2"]).consistency(Consistency::Linearizable);
    let many: Result<Vec<Found>, KeyError> = many.deadline(LONG).await;
    assert_eq!(many?.len(), 2);
    Ok(())
}

async fn sessions(client: &Client) -> Result<(), Error> {
    let session: Session = client.session();
    session.put("lib:3", "1").await?;
    session.incr("lib:3", 1).await?;
    let version = session.get("lib:3").await?.version;
    session.cas("lib:3", Some(version), "3").await?;
    let later = Session::from_token(client, &session.token())?;
    assert_eq!(later.get("lib:3").await?.value.as_deref(), Some(&b"3"[..]));
    assert_eq!(later.multi_get(["lib:3"]).await?.len(), 1);
    later.batch().delete("lib:3").await?;
    later.delete("lib:3").await?;
    Ok(())
}

/// Asks about an operation that never was.
async fn doubts(client: &Client) -> Result<(), Error> {
    let table = client.routes().await?;
    let token = Token(7);
    let shard = table.shard_of(token).unwrap().id;
    let id = OpIdText { cluster: table.cluster, shard, writer: Revision(1), seq: 1, token };
    let read: Result<OpIdText, ParseOpIdError> = id.to_string().parse();
    assert_eq!(read.unwrap(), id);
    let OpReport { state, version, revision, value, receipt, attempts, .. } =
        client.op_status(id).deadline(LONG).await?;
    assert_eq!((state, version, revision, value), (OpState::Ended, Revision(0), Revision(0), None));
    assert!(receipt.shard == shard && attempts >= 1);
    let made = [Error::refused(ErrorKind::NoQuorum), Error::unknown(ErrorKind::NoQuorum)];
    assert!(made.iter().all(Error::is_retryable));
    Ok(())
}

/// Looks at the cluster, and tries every change.
async fn cluster(client: &Client) -> Result<(), Error> {
    let table = client.routes().await?;
    assert_eq!(ring_walk(&table, Token(7)).len(), table.nodes.len());
    let created: (ClusterId, bool) = client.init(0, 0, 0).await?;
    assert_eq!(created, (table.cluster, false));
    let status: StatusReply = client.status(false).await?;
    assert_eq!(status.nodes.len(), table.nodes.len());

    let admin = client.admin().deadline(LONG);
    let overview = admin.overview().await?;
    assert!(overview.nodes.iter().all(|node| node.state() == NodeState::Up));
    let moves = admin.moves(true).await?;
    let ended =
        moves.iter().any(|it| it.kind() == MoveKind::Reseat && it.state() == MoveState::Done);
    assert!(ended, "{moves:?}");
    assert!(admin.settings().await?.down_after_ms > 0);
    admin.plan_rebalance().await?;
    admin.explain(None).await?;
    assert!(!admin.export_manager().await?.state.is_empty());
    let group = table.groups.first().unwrap();
    admin.verify(group.id.0).await?;

    let change = NodeChange { node: 1, change: Some(NodeChangeKind::Weight(200)) };
    admin.change_node(change, true).await?;
    admin.change_settings(SettingsChange::default(), true).await?;
    admin.pause_rebalance(true, true).await?;
    admin.move_leader(group.id.0, group.home.0, true).await?;
    admin.balance_leaders(true).await?;
    // There is neither such a plan nor such a move.
    assert_eq!(
        admin.apply_rebalance(1, true).await.unwrap_err().may_have_applied,
        MayHaveApplied::No
    );
    assert_eq!(admin.cancel_move(1, true).await.unwrap_err().may_have_applied, MayHaveApplied::No);
    Ok(())
}
