//! Clients made of stock stubs: one node, no routing table, errors as gRPC libraries of all languages read them.

#![expect(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

use std::path::Path;
use std::time::Duration;

use annulus_harness::cluster::Cluster;
use annulus_proto::v1;
use annulus_proto::v1::error_detail::Kind;
use annulus_proto::v1::kv_client::KvClient;
use annulus_runtime::Env;
use prost::Message as _;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

const KEYS: u32 = 60;

fn request<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(Duration::from_secs(10));
    request
}

/// Writes and reads keys of many groups, whichever of their leaders this node is.
async fn use_all_groups(kv: &mut KvClient<Channel>, round: u32) {
    for n in 0..KEYS {
        let (key, value) = (format!("key-{n}"), format!("{round}-{n}"));
        let put = v1::PutRequest {
            key: key.clone().into(),
            value: value.clone().into(),
            ..Default::default()
        };
        kv.put(request(put)).await.unwrap();
        let get = v1::GetRequest { key: key.into(), ..Default::default() };
        assert_eq!(kv.get(request(get)).await.unwrap().into_inner().value, value);
    }
    let keys = (0..=KEYS).map(|n| format!("key-{n}").into()).collect();
    let all = request(v1::MultiGetRequest { keys, ..Default::default() });
    let all = kv.multi_get(all).await.unwrap().into_inner();
    assert!(all.errors.is_empty(), "{:?}", all.errors);
    let found = all.results.iter().filter(|it| **it == i32::from(v1::KeyResult::Found)).count();
    assert_eq!((found, all.values.len()), (60, 61));
    assert!((0_u32..KEYS).zip(&all.values).all(|(n, value)| *value == format!("{round}-{n}")));
}

/// What the details hold, which must agree with code and message.
fn detail(status: &Status) -> v1::ErrorDetail {
    let told = tonic_types::Status::decode(status.details()).unwrap();
    assert_eq!((told.code, told.message.as_str()), (status.code().into(), status.message()));
    assert_eq!(told.details[0].type_url, "type.googleapis.com/annulus.v1.ErrorDetail");
    v1::ErrorDetail::decode(&*told.details[0].value).unwrap()
}

#[tokio::test]
async fn any_node_answers_any_call_also_when_another_one_dies() {
    let program = Path::new(env!("CARGO_BIN_EXE_annulus"));
    let mut cluster = Cluster::start(program, 3, "foreign").await.unwrap();
    let env = Env::real().unwrap();
    let channel = annulus_peers::channel(&env, &cluster.endpoint(1)).await.unwrap();
    let mut kv = KvClient::new(channel);
    use_all_groups(&mut kv, 1).await;
    cluster.kill(2).unwrap();
    use_all_groups(&mut kv, 2).await;

    let cas = v1::CasRequest { key: "key-7".into(), value: "x".into(), ..Default::default() };
    let refused = kv.cas(request(cas)).await.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition);
    let told = detail(&refused);
    assert!(matches!(told.kind, Some(Kind::PreconditionFailed(_))), "{told:?}");
    assert_eq!(told.may_have_applied(), v1::MayHaveApplied::No);
    let refused = kv.put(request(v1::PutRequest::default())).await.unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument);
    assert!(matches!(detail(&refused).kind, Some(Kind::BadRequest(_))));
}
