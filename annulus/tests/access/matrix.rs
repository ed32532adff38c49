//! Tries every method of the protobuf descriptor with every role, in every way that a call can arrive.
//!
//! The expectations are written down here, independently of the server's table. A method without one fails the test.
//! The requests are valid as far as access depends on them, and otherwise change nothing in the cluster.

use annulus_proto::v1;
use annulus_proto::v1::pipeline_call::Call;
use annulus_types::{Error, ErrorKind, KeyRange, LeaseId, MayHaveApplied, Revision, token_of};
use futures_util::future::join_all;
use prost::Message;
use prost::encoding::bytes::encode as encode_field;
use prost_types::{DescriptorProto, FileDescriptorSet};

use super::fixture::Role::{self, *};
use super::fixture::{Fixture, KEY, PREFIX, Stub, next};

const ROLES: [Role; 13] = [
    Anonymous, WrongToken, Stranger, Reader, Writer, Editor, Other, Auditor, Monitor, Operator,
    Boss, Admin, Node,
];
/// No writer or lease has this id.
const UNUSED_ID: u64 = 1 << 40;

/// The roles that may call a method with the request from [`request_for`].
fn permitted(service: &str, method: &str) -> &'static [Role] {
    const USERS: &[Role] =
        &[Reader, Writer, Editor, Other, Auditor, Monitor, Operator, Boss, Admin, Node];
    match (service, method) {
        ("Kv", "Get" | "MultiGet" | "Scan" | "Count" | "ScanSlices" | "GetKeyLease" | "TxnGet")
        | ("Watch", "Watch" | "WatchShards") => &[Reader, Editor, Auditor, Boss, Admin, Node],
        ("Kv", "Put" | "Delete" | "Batch" | "Txn" | "Pipeline") => {
            &[Writer, Editor, Boss, Admin, Node]
        }
        ("Kv", "Cas" | "Append" | "Incr" | "IncrWithTtl" | "Purge" | "DeleteRange" | "Expire") => {
            &[Editor, Boss, Admin, Node]
        }
        ("Kv", "OpenWriter" | "CloseWriter" | "OpStatus")
        | ("Kv", "GrantLease" | "KeepAlive" | "InspectLease" | "RevokeLease" | "ListLeases") => {
            &[Writer, Editor, Other, Boss, Admin, Node]
        }
        ("Kv", "Advance")
        | ("Admin", "GetAuth" | "ChangeAuth" | "ExportManager" | "ChangeQuota") => {
            &[Boss, Admin, Node]
        }
        ("Kv", "OpenSnapshot" | "CloseSnapshot") => {
            &[Reader, Editor, Other, Auditor, Boss, Admin, Node]
        }
        ("Kv", "TxnStep") => &[Node],
        ("Backup", "Take" | "Read" | "Control" | "Mark") => &[Auditor, Boss, Admin, Node],
        ("Routes", "Get") | ("ServerReflection", "ServerReflectionInfo") => USERS,
        ("Health", "Check") => &ROLES,
        ("Admin", "WhoAmI") => &[
            Anonymous, Stranger, Reader, Writer, Editor, Other, Auditor, Monitor, Operator, Boss,
            Admin, Node,
        ],
        ("Admin", "Status" | "Overview" | "GetSettings" | "PlanRebalance" | "ListMoves")
        | ("Admin", "Explain" | "GetUpgrade" | "GetGrowth" | "WhatIf" | "Diagnostics" | "Hot")
        | ("Admin", "History" | "GetPlacement" | "GetQuotas") => {
            &[Monitor, Operator, Boss, Admin, Node]
        }
        ("Admin", "ChangeNode" | "ChangeSettings" | "ApplyRebalance" | "PauseRebalance")
        | ("Admin", "CancelMove" | "MoveLeader" | "BalanceLeaders" | "FinishUpgrade")
        | ("Admin", "ChangeGrowth" | "Verify" | "AddNote" | "ChangePlacement") => {
            &[Operator, Boss, Admin, Node]
        }
        ("Admin", "Init" | "InitWithAuth" | "AdoptNodes" | "Recover") => &[Admin, Node],
        ("Peer", "Link" | "SendSnapshot" | "Adopt" | "Describe" | "Found" | "Push")
        | ("Peer", "Heartbeat" | "Command" | "Survey" | "BeginEra" | "Appoint") => &[Node],
        _ => panic!("add the roles that may call {service}.{method} to this test"),
    }
}

/// Builds an encoded request from some of its fields.
macro_rules! request {
    ($name:ident { $($field:tt)* }) => {
        v1::$name { $($field)*, ..Default::default() }.encode_to_vec()
    };
}

/// Returns a request that a node may send for the user `on_behalf_of`, or anyone if that is empty.
fn request_for(method: &Method, lease: &str, on_behalf_of: &str) -> Vec<u8> {
    let header = v1::RequestHeader { on_behalf_of: on_behalf_of.into(), ..Default::default() };
    let (key, token) = (bytes::Bytes::from(KEY), token_of(KEY.as_bytes()).0);
    let range = Some((&KeyRange::prefix(PREFIX)).into());
    let mut request = match (method.service.as_str(), method.name.as_str()) {
        // These requests all have the key in field 2.
        (
            "Kv",
            "Get" | "MultiGet" | "Put" | "Delete" | "Cas" | "Incr" | "IncrWithTtl" | "Purge",
        )
        | ("Kv", "GetKeyLease" | "TxnGet" | "Expire")
        | ("Watch", "Watch") => request!(GetRequest { key }),
        ("Kv", "Scan" | "Count" | "DeleteRange") => request!(ScanRequest { range }),
        ("Kv", "ScanSlices") => request!(ScanSlicesRequest { token, range, slices: 1 }),
        ("Kv", "Append") => request!(AppendValueRequest { prefix: "{app}/queue/".into() }),
        ("Kv", "Batch") => super::batch(&[KEY], &[]).encode_to_vec(),
        ("Kv", "Txn") => super::txn(&[KEY], &[]).encode_to_vec(),
        ("Kv", "Advance" | "OpenWriter" | "TxnStep") => request!(OpenWriterRequest { token }),
        ("Kv", "CloseWriter" | "OpStatus") => {
            request!(OpStatusRequest { token, writer: UNUSED_ID, seq: 1 })
        }
        ("Kv", "GrantLease") => request!(GrantLeaseRequest { ttl_ms: 1_000 }),
        ("Kv", "KeepAlive" | "InspectLease" | "RevokeLease") => {
            request!(KeepAliveRequest { lease: lease.to_owned() })
        }
        ("Kv", "Pipeline") => return super::put(KEY, header).encode_to_vec(),
        ("Watch", "WatchShards") => {
            let (header, tokens, cursors) = (Some(header), vec![token], vec![Default::default()]);
            let part = v1::WatchPart { header, key, prefix: false, tokens, cursors };
            let command = Some(v1::watch_command::Command::Open(part));
            let commands = vec![v1::WatchCommand { part: 1, command }];
            return v1::WatchShardsRequest { commands, share_updates: false }.encode_to_vec();
        }
        ("Kv", "OpenSnapshot") => request!(OpenSnapshotRequest { ttl_ms: u64::MAX }),
        ("Backup", "Take") => request!(TakeBackupRequest { hold_ms: u32::MAX }),
        ("Backup", "Mark") => request!(MarkRequest { hold_ms: u32::MAX }),
        ("Admin", "AdoptNodes") => request!(AdoptNodesRequest { dry_run: true }),
        ("Admin", "BalanceLeaders") => request!(BalanceLeadersRequest { dry_run: true }),
        // A permitted caller gets a decoding error instead of changing the cluster.
        ("Peer" | "ServerReflection", _) => vec![0xff],
        _ => Vec::new(),
    };
    if method.has_header && !on_behalf_of.is_empty() {
        encode_field(1, &header.encode_to_vec(), &mut request);
    }
    request
}

struct Method {
    path: String,
    service: String,
    name: String,
    /// Whether the request can name a user for whom a node sends it.
    has_header: bool,
    /// The field of `PipelineCall` that holds the request.
    pipeline_field: Option<u32>,
}

impl Method {
    fn new(package: &str, service: &str, name: &str) -> Self {
        let path = format!("/{package}.{service}/{name}");
        let (service, name) = (service.to_owned(), name.to_owned());
        Self { path, service, name, has_header: false, pipeline_field: None }
    }

    /// Sends the request as an RPC of its own, and waits for the first reply.
    async fn call(&self, stub: &Stub, request: Vec<u8>) -> Result<(), Error> {
        if self.name == "Pipeline" {
            let put = Call::Put(Message::decode(&request[..]).unwrap());
            return stub.pipelined(vec![put]).await.remove(0).map(drop);
        }
        let mut replies = stub.open(&self.path, request, self.service == "Watch").await?;
        if self.name != "WatchShards" {
            let reply = replies.message().await;
            return reply.map(drop).map_err(|status| annulus_proto::convert::error_of(&status));
        }
        loop {
            let reply: v1::WatchShardsReply = next(&mut replies).await?;
            if let Some(update) = reply.updates.into_iter().next() {
                return update.error.map_or(Ok(()), |detail| Err(detail.into()));
            }
        }
    }

    fn pipelined(&self, request: &Vec<u8>) -> Option<Call> {
        let mut call = Vec::new();
        encode_field(self.pipeline_field?, request, &mut call);
        v1::PipelineCall::decode(&call[..]).unwrap().call
    }
}

fn methods() -> Vec<Method> {
    let files = FileDescriptorSet::decode(annulus_proto::DESCRIPTORS).unwrap().file;
    let message = |name: &str| -> &DescriptorProto {
        let mut messages = files.iter().flat_map(|file| &file.message_type);
        messages.find(|message| name.rsplit('.').next() == Some(message.name())).unwrap()
    };
    let mut methods = vec![
        Method::new("grpc.health.v1", "Health", "Check"),
        Method::new("grpc.reflection.v1", "ServerReflection", "ServerReflectionInfo"),
    ];
    for service in files.iter().flat_map(|file| &file.service) {
        for method in &service.method {
            let input = method.input_type();
            let is_header = |field: &prost_types::FieldDescriptorProto| {
                field.number() == 1 && field.type_name() == ".annulus.v1.RequestHeader"
            };
            let variant = message("PipelineCall").field.iter().find(|it| it.type_name() == input);
            methods.push(Method {
                has_header: message(input).field.iter().any(is_header)
                    || matches!(method.name(), "Pipeline" | "WatchShards"),
                pipeline_field: variant.map(|field| field.number().unsigned_abs()),
                ..Method::new("annulus.v1", service.name(), method.name())
            });
        }
    }
    methods
}

/// One way in which the calls of a role reach a node.
struct Route {
    role: Role,
    stub: Stub,
    node: u16,
    is_peer_port: bool,
    /// The user that a node names, or empty.
    on_behalf_of: String,
}

impl Route {
    /// Returns a description of each unexpected result.
    async fn try_all(&self, methods: &[Method], lease: &str) -> Vec<String> {
        let mut surprises = Vec::new();
        for method in methods {
            // A node that forwards a call has already checked the kind of credential.
            let role = if self.role == Boss && self.is_peer_port { Admin } else { self.role };
            let is_permitted = permitted(&method.service, &method.name).contains(&role);
            if !self.on_behalf_of.is_empty() && !method.has_header {
                continue;
            }
            let request = request_for(method, lease, &self.on_behalf_of);
            let mut results = Vec::new();
            if let Some(call) = method.pipelined(&request) {
                let answer = self.stub.pipelined(vec![call]).await.remove(0);
                results.push(("pipelined", answer.map(drop)));
            }
            results.push(("directly", Box::pin(method.call(&self.stub, request)).await));
            for (how, result) in results {
                let error = result.as_ref().err();
                let is_expected = if method.service == "Peer" && !self.is_peer_port {
                    error.is_some_and(|error| error.kind == ErrorKind::Unimplemented)
                } else {
                    error.is_some_and(is_refusal) != is_permitted
                };
                if !is_expected {
                    let Self { role, node, is_peer_port, on_behalf_of, .. } = self;
                    surprises.push(format!(
                        "{} {how} as {role:?} (node {node}, peer port: {is_peer_port}, asserted: {}): {result:?}",
                        method.path,
                        !on_behalf_of.is_empty(),
                    ));
                }
            }
        }
        surprises
    }
}

fn is_refusal(error: &Error) -> bool {
    matches!(error.kind, ErrorKind::Unauthenticated | ErrorKind::Forbidden)
        && error.may_have_applied == MayHaveApplied::No
}

pub async fn check(fixture: &Fixture) {
    let methods = methods();
    assert!(methods.iter().any(|method| method.pipeline_field.is_some()));
    let cluster = fixture.admin.routes().await.unwrap().cluster;
    let lease = LeaseId::new(cluster, token_of(KEY.as_bytes()), Revision(UNUSED_ID)).to_string();
    // The leader of the key serves calls itself, and the follower forwards them.
    let leader = fixture.leader().await;
    let mut routes = Vec::new();
    for role in ROLES {
        let route = |stub, node, is_peer_port, on_behalf_of| Route {
            role,
            stub,
            node,
            is_peer_port,
            on_behalf_of,
        };
        for node in [leader, leader % 3 + 1] {
            routes.push(route(fixture.stub(role, node).await, node, false, String::new()));
        }
        let peer = fixture.peer_stub(role, leader).await;
        assert_eq!(peer.is_some(), role == Node, "the peer port's handshake with {role:?}");
        routes.extend(peer.map(|stub| route(stub, leader, true, String::new())));
        // A node can assert any name, but not the lack of a credential or an admin's certificate.
        if !matches!(role, Anonymous | WrongToken | Admin | Node) {
            let node = fixture.peer_stub(Node, leader).await.unwrap();
            routes.push(route(node, leader, true, role.name()));
        }
    }
    let tries = routes.iter().map(|route| Box::pin(route.try_all(&methods, &lease)));
    let surprises = join_all(tries).await.concat();
    assert!(surprises.is_empty(), "{}", surprises.join("\n"));
}
