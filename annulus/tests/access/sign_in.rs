//! Large JWTs with roles from a claim, users without a role, and certificates that the policy cannot revoke.

use annulus_harness::cluster::READY;
use annulus_proto::convert::error_of;
use annulus_proto::v1;
use annulus_types::ErrorKind;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use prost::Message as _;
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use serde_json::json;

use super::fixture::{Fixture, KEY, Role};
use super::{assert_forbidden, get};

fn issuer() -> Ed25519KeyPair {
    Ed25519KeyPair::from_seed_unchecked(&[1; 32]).unwrap()
}

pub fn jwks() -> String {
    let x = URL_SAFE_NO_PAD.encode(issuer().public_key());
    json!({ "keys": [{ "kty": "OKP", "crv": "Ed25519", "x": x }] }).to_string()
}

/// A JWT of `ann`, who is in the groups `admin` and `dba`, and in `more` others.
fn jwt(more: u32) -> String {
    let named = ["admin", "dba"].map(str::to_owned);
    let groups: Vec<_> = (0..more).map(|id| format!("{id:036}")).chain(named).collect();
    let realm = json!({ "groups": groups });
    let claims =
        json!({ "iss": "idp", "aud": "db", "sub": "ann", "exp": u32::MAX, "realm": realm });
    let parts =
        [json!({ "alg": "EdDSA" }), claims].map(|it| URL_SAFE_NO_PAD.encode(it.to_string()));
    let message = parts.join(".");
    format!("{message}.{}", URL_SAFE_NO_PAD.encode(issuer().sign(message.as_bytes())))
}

/// Leaves the employee with the admin role.
pub async fn check(fixture: &mut Fixture) {
    fixture.tokens.insert(Role::Employee, jwt(700));
    let refused = fixture.stub(Role::Employee, 1).await.kv::<()>("Get", get()).await;
    assert_eq!(refused.unwrap_err().kind, ErrorKind::Unauthenticated);
    fixture.kvctl(Role::Employee, "auth whoami").await.assert(2, "above the limit of 32768");

    fixture.tokens.insert(Role::Employee, jwt(600));
    let fixture = &*fixture;
    let caller = fixture.kvctl(Role::Employee, "auth whoami").await.json();
    assert_eq!((&caller["user"], &caller["roles"]), (&json!("jwt:ann"), &json!([])));
    fixture.kvctl(Role::Stranger, "get k").await.assert(5, "has no role; an admin can grant");

    Box::pin(group_roles_follow_forwarded_calls(fixture)).await;
    fixture.kvctl(Role::Admin, "auth user add jwt-group:dba admin --yes").await.json();
    let demoted = fixture.kvctl(Role::Boss, "auth user add admin monitor --yes").await;
    demoted.assert(0, "still has every right, as long as that name is in --tls-admin-names");
    let caller = fixture.kvctl(Role::Admin, "auth whoami").await.json();
    assert_eq!(caller["privileged_by"], "tls-admin-names");
    fixture.wait_for_policy().await;
    assert_eq!(fixture.http_status(Role::Employee, "/metrics").await, "200");
    for node in fixture.cluster.nodes() {
        let stub = fixture.stub(Role::Employee, node).await;
        stub.unary::<()>("/annulus.v1.Admin/GetSettings", ()).await.unwrap();
    }
}

async fn group_roles_follow_forwarded_calls(fixture: &Fixture) {
    fixture.kvctl(Role::Admin, "auth user add jwt-group:dba reader --yes").await.json();
    fixture.wait_for_policy().await;
    let employee = fixture.stub(Role::Employee, fixture.leader().await % 3 + 1).await;
    employee.kv::<()>("Get", get()).await.unwrap();
    assert_forbidden(employee.kv::<()>("Put", super::put(KEY, Default::default())).await);
    let watch = v1::WatchRequest { key: KEY.into(), ..Default::default() }.encode_to_vec();
    let mut watch = employee.open("/annulus.v1.Watch/Watch", watch, true).await.unwrap();
    watch.message().await.unwrap().unwrap();

    fixture.kvctl(Role::Admin, "auth user revoke jwt-group:dba reader --yes").await.json();
    let end = async {
        loop {
            match watch.message().await {
                Ok(reply) => assert!(reply.is_some(), "the watch ended without an error"),
                Err(status) => return error_of(&status).kind,
            }
        }
    };
    assert_eq!(tokio::time::timeout(READY, end).await.unwrap(), ErrorKind::Forbidden);
}
