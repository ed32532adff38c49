//! A snapshot serves only its opener, and only within the opener's rights.

use annulus_proto::v1;
use annulus_types::KeyRange;

use super::fixture::{Fixture, KEY, PREFIX, Role};
use super::{SECRET, assert_forbidden, range};

pub(super) async fn check(fixture: &Fixture) {
    let open = v1::OpenSnapshotRequest { header: None, ttl_ms: 300_000 };
    let opener = fixture.stub(Role::Reader, 1).await;
    let opened: v1::OpenSnapshotReply = opener.kv("OpenSnapshot", open).await.unwrap();
    let consistency = v1::Consistency::Snapshot.into();
    let snapshot = opened.snapshot;
    let header =
        Some(v1::RequestHeader { consistency, snapshot: snapshot.clone(), ..Default::default() });
    let get = |key: &'static str| v1::GetRequest { header: header.clone(), key: key.into() };
    let scan = |prefix| v1::CountRequest {
        header: header.clone(),
        range: range(&KeyRange::prefix(prefix)),
    };
    let close = v1::CloseSnapshotRequest { header: None, snapshot };
    for node in fixture.cluster.nodes() {
        // The auditor may read every key, but not from this snapshot.
        let auditor = fixture.stub(Role::Auditor, node).await;
        assert_forbidden(auditor.kv::<()>("Get", get(KEY)).await);
        assert_forbidden(auditor.kv::<()>("CloseSnapshot", close.clone()).await);
        let reader = fixture.stub(Role::Reader, node).await;
        reader.kv::<()>("Get", get(KEY)).await.unwrap();
        assert_forbidden(reader.kv::<()>("Get", get(SECRET)).await);
        // Both requests have the range in field 2.
        for method in ["Scan", "Count"] {
            assert_forbidden(auditor.kv::<()>(method, scan(PREFIX)).await);
            reader.kv::<()>(method, scan(PREFIX)).await.unwrap();
            assert_forbidden(reader.kv::<()>(method, scan("")).await);
        }
    }
    opener.kv::<()>("CloseSnapshot", close).await.unwrap();
    assert!(opener.kv::<()>("Get", get(KEY)).await.unwrap_err().kind.is_snapshot_ended());
}
