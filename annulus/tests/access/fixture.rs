//! A cluster with access control and one user per role, and a gRPC stub that can call any method.

use std::collections::BTreeMap;
use std::path::Path;

use annulus_client::Client;
use annulus_harness::cluster::{Cluster, Layout, READY};
use annulus_harness::process::wait_until;
use annulus_proto::convert::error_of;
use annulus_proto::v1;
use annulus_proto::v1::auth_change::Change;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_proto::v1::pipeline_call::Call;
use annulus_runtime::disk::replace_file;
use annulus_runtime::{Env, RealDisk};
use annulus_tls::ClientTls;
use annulus_tls::issue::{Authority, NODE_NAME, Validity};
use annulus_types::{Error, KeyRange, NodeId};
use bytes::{Buf as _, BufMut as _, Bytes};
use futures_util::future::join_all;
use futures_util::{Stream, StreamExt as _, stream};
use prost::Message;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::transport::Channel;
use tonic::{Request, Status, Streaming};

use super::sign_in::jwks;
use crate::support::{Finished, kvctl_command, program, run};

/// The keys of the reader, the writer and the editor.
pub const PREFIX: &str = "{app}/";
pub const KEY: &str = "{app}/key";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    Anonymous,
    WrongToken,
    /// Has a valid certificate, but is not a user.
    Stranger,
    Reader,
    Writer,
    /// Reads and writes.
    Editor,
    /// Reads and writes under another prefix.
    Other,
    /// Reads all keys.
    Auditor,
    Monitor,
    Operator,
    /// An admin with a token.
    Boss,
    /// An admin with a certificate.
    Admin,
    Node,
    /// Signs in with a JWT, once a test has added it to the tokens.
    Employee,
}

impl Role {
    pub fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}

pub struct Fixture {
    pub cluster: Cluster,
    pub admin: Client,
    pub tokens: BTreeMap<Role, String>,
    certificates: TempDir,
}

fn tls_for(dir: &Path, role: Role) -> ClientTls {
    let tls = ClientTls::from_ca_file(dir.join("ca.pem")).unwrap();
    let file = |suffix| dir.join(format!("{}.{suffix}", role.name()));
    match role {
        Role::Stranger | Role::Admin | Role::Node => {
            tls.identity_files(file("pem"), file("key")).unwrap()
        }
        _ => tls,
    }
}

impl Fixture {
    pub async fn start() -> Self {
        let certificates = TempDir::new().unwrap();
        let (dir, validity) = (certificates.path(), Validity::days(1));
        let ca = Authority::new("test", validity).unwrap();
        ca.issued().write(dir, "ca").unwrap();
        ca.node(&["127.0.0.1"], validity).unwrap().write(dir, "node").unwrap();
        for user in ["admin", "stranger"] {
            ca.client(user, validity).unwrap().write(dir, user).unwrap();
        }
        replace_file(&RealDisk, dir, "jwks", jwks().as_bytes()).unwrap();
        let files = [("cert", "node.pem"), ("key", "node.key"), ("ca", "ca.pem")];
        let flags = files.map(|(flag, file)| format!("--tls-{flag}={}", dir.join(file).display()));
        let flags = flags.into_iter().chain([format!("--tls-node-names={NODE_NAME}")]).collect();
        let layout = Layout { flags, ..Layout::default() };
        let mut cluster = Cluster::prepare(program(), "access", &layout).unwrap();
        for node in cluster.nodes() {
            let audit = cluster.path().join(format!("audit-{node}"));
            let (audit, jwks) = (audit.display(), dir.join("jwks"));
            let files = [format!("--audit-log={audit}"), format!("--jwks-file={}", jwks.display())];
            let jwt = ["--jwt-issuer=idp", "--jwt-audience=db", "--jwt-roles-claim=realm.groups"];
            cluster.set_program(node, program(), &[&jwt[..], &[&files[0], &files[1]]].concat());
            cluster.start_node(node).unwrap();
        }
        let connect = || {
            let builder = Client::builder().endpoints(cluster.endpoints());
            Box::pin(builder.tls(tls_for(dir, Role::Admin)).connect())
        };
        wait_until("the cluster is initialized", READY, || async {
            let Ok(client) = connect().await else { return false };
            client.init(8, 0, 0).await.is_ok()
        })
        .await
        .unwrap();
        let admin = connect().await.unwrap();
        let mut fixture = Self { cluster, admin, tokens: BTreeMap::new(), certificates };
        fixture.tokens = Box::pin(fixture.add_users()).await;
        fixture.change(Change::Enable(true)).await;
        fixture.wait_for_policy().await;
        wait_until("every shard serves", READY, || async {
            fixture.admin.count(KeyRange::all()).await.is_ok()
        })
        .await
        .unwrap();
        fixture
    }

    /// Returns the tokens. Each change waits for a round of heartbeats, so the users are created concurrently.
    async fn add_users(&self) -> BTreeMap<Role, String> {
        let users = [
            (Role::Reader, Some((PREFIX, true, false))),
            (Role::Writer, Some((PREFIX, false, true))),
            (Role::Editor, Some((PREFIX, true, true))),
            (Role::Other, Some(("{app}other/", true, true))),
            (Role::Auditor, Some(("", true, false))),
            (Role::Monitor, None),
            (Role::Operator, None),
            (Role::Boss, None),
        ];
        let added = join_all(users.map(|(user, grant)| Box::pin(self.add_user(user, grant)))).await;
        // This token is well-formed, but the cluster never learns of it.
        let (unknown, _) = annulus_auth::generate_token(&Role::Boss.name(), 0).unwrap();
        added.into_iter().chain([(Role::WrongToken, unknown)]).collect()
    }

    /// `grant` is a prefix with its read and write access, or `None` for a built-in role.
    async fn add_user(
        &self,
        user: Role,
        grant: Option<(&'static str, bool, bool)>,
    ) -> (Role, String) {
        let role = if user == Role::Boss { Role::Admin } else { user }.name();
        if let Some((prefix, read, write)) = grant {
            let grant = Some(v1::PrefixGrant { prefix: prefix.into(), read, write });
            self.change(Change::SetGrant(v1::RoleGrant { role: role.clone(), grant })).await;
        }
        let roles = v1::UserRoles { user: user.name(), roles: vec![role] };
        self.change(Change::AddUserRoles(roles)).await;
        let (secret, token) = annulus_auth::generate_token(&user.name(), 0).unwrap();
        self.change(Change::AddToken(token)).await;
        (user, secret)
    }

    /// Changes the policy. A new cluster refuses that until its manager has heard from all nodes.
    pub async fn change(&self, change: Change) {
        wait_until(&format!("the manager accepts {change:?}"), READY, || async {
            Box::pin(self.admin.admin().change_auth(change.clone(), false)).await.is_ok()
        })
        .await
        .unwrap();
    }

    pub async fn wait_for_policy(&self) {
        wait_until("all nodes enforce the policy", READY, || async {
            Box::pin(self.admin.admin().auth()).await.is_ok_and(|status| {
                let version = status.policy.map(|policy| policy.version);
                status.nodes.iter().all(|node| node.policy_version == version)
            })
        })
        .await
        .unwrap();
    }

    /// Runs `kvctl` with the role's credential, in the cluster's directory.
    pub async fn kvctl(&self, role: Role, line: &str) -> Finished {
        let mut command = kvctl_command(&self.cluster.endpoints(), line.split(' '));
        let file = |name: &str| self.certificates.path().join(name);
        command.current_dir(self.cluster.path()).env("ANNULUS_CA", file("ca.pem"));
        match self.tokens.get(&role) {
            Some(token) => command.env("ANNULUS_TOKEN", token),
            None => command
                .env("ANNULUS_CERT", file(&format!("{}.pem", role.name())))
                .env("ANNULUS_KEY", file(&format!("{}.key", role.name()))),
        };
        run(command, READY).await
    }

    /// The node that leads the shard of [`KEY`].
    pub async fn leader(&self) -> u16 {
        self.cluster.leader_of(&self.admin, KEY).await.unwrap()
    }

    /// A client of a role with a token.
    pub async fn client(&self, role: Role) -> Client {
        let builder = Client::builder().endpoints(self.cluster.endpoints()).deadline(READY);
        let builder = builder.tls(tls_for(self.certificates.path(), role));
        Box::pin(builder.token(self.tokens[&role].clone()).connect()).await.unwrap()
    }

    pub async fn stub(&self, role: Role, node: u16) -> Stub {
        self.connect(role, &self.cluster.endpoint(node)).await.unwrap()
    }

    /// Returns `None` if the peer port refuses the handshake.
    pub async fn peer_stub(&self, role: Role, node: u16) -> Option<Stub> {
        let routes = self.admin.routes().await.unwrap();
        self.connect(role, &routes.node(NodeId(node.into())).unwrap().peer_addr).await
    }

    /// Requests a path from node 1 over HTTPS with the role's credential, and returns the status code.
    pub async fn http_status(&self, role: Role, path: &str) -> String {
        let network =
            tls_for(self.certificates.path(), role).wrap_http1(Env::real().unwrap().network);
        let mut stream = network.connect(&self.cluster.http(1)).await.unwrap();
        let bearer = self.tokens.get(&role).map(|it| format!("authorization: Bearer {it}\r\n"));
        let request =
            format!("GET {path} HTTP/1.1\r\nhost: a\r\n{}\r\n", bearer.unwrap_or_default());
        stream.write_all(request.as_bytes()).await.unwrap();
        stream.flush().await.unwrap();
        let mut start = [0; "HTTP/1.1 200".len()];
        stream.read_exact(&mut start).await.unwrap();
        String::from_utf8_lossy(&start["HTTP/1.1 ".len()..]).into_owned()
    }

    /// The channel has the user agent of a node, which must not gain it anything.
    async fn connect(&self, role: Role, addr: &str) -> Option<Stub> {
        let mut env = Env::real().unwrap();
        env.network = tls_for(self.certificates.path(), role).wrap(env.network.clone());
        let channel = Box::pin(annulus_peers::channel(&env, addr)).await.ok()?;
        Some(Stub { channel, token: self.tokens.get(&role).cloned() })
    }
}

/// Passes messages through as bytes.
struct Raw;

impl Codec for Raw {
    type Encode = Vec<u8>;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Raw {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, item: Vec<u8>, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        out.put_slice(&item);
        Ok(())
    }
}

impl Decoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, input: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(input.copy_to_bytes(input.remaining())))
    }
}

/// A connection of one caller to one port. Like a stock client, it has no routing table.
pub struct Stub {
    channel: Channel,
    token: Option<String>,
}

impl Stub {
    async fn stream(
        &self,
        path: &str,
        messages: impl Stream<Item = Vec<u8>> + Send + 'static,
    ) -> Result<Streaming<Bytes>, Error> {
        let mut request = Request::new(messages);
        if let Some(token) = &self.token {
            let bearer = format!("Bearer {token}").parse().unwrap();
            request.metadata_mut().insert("authorization", bearer);
        }
        let mut grpc = tonic::client::Grpc::new(self.channel.clone());
        grpc.ready().await.unwrap();
        let response = Box::pin(grpc.streaming(request, path.parse().unwrap(), Raw)).await;
        Ok(response.map_err(|status| error_of(&status))?.into_inner())
    }

    /// Sends one message, and then ends the request stream unless it `stays_open`.
    pub async fn open(
        &self,
        path: &str,
        message: Vec<u8>,
        stays_open: bool,
    ) -> Result<Streaming<Bytes>, Error> {
        let rest = stream::pending().take(usize::from(stays_open));
        self.stream(path, stream::iter([message]).chain(rest)).await
    }

    pub async fn unary<R: Message + Default>(
        &self,
        path: &str,
        request: impl Message,
    ) -> Result<R, Error> {
        next(&mut self.open(path, request.encode_to_vec(), false).await?).await
    }

    pub async fn kv<R: Message + Default>(
        &self,
        method: &str,
        request: impl Message,
    ) -> Result<R, Error> {
        self.unary(&format!("/annulus.v1.Kv/{method}"), request).await
    }

    pub async fn open_pipeline(&self) -> Result<Pipeline, Error> {
        let (requests, queued) = mpsc::channel(1);
        let replies = self.stream("/annulus.v1.Kv/Pipeline", ReceiverStream::new(queued)).await?;
        Ok(Pipeline { requests, replies })
    }

    /// Sends the calls as one message on a new pipeline.
    pub async fn pipelined(&self, calls: Vec<Call>) -> Vec<Result<Answer, Error>> {
        match self.open_pipeline().await {
            Ok(mut pipeline) => pipeline.send(calls).await,
            Err(error) => vec![Err(error); calls.len()],
        }
    }
}

/// Reads and decodes the next reply.
pub async fn next<R: Message + Default>(replies: &mut Streaming<Bytes>) -> Result<R, Error> {
    let reply = replies.message().await.map_err(|status| error_of(&status))?;
    Ok(R::decode(reply.expect("the stream ended without a reply")).unwrap())
}

pub struct Pipeline {
    requests: mpsc::Sender<Vec<u8>>,
    replies: Streaming<Bytes>,
}

impl Pipeline {
    /// Sends the calls as one message, and returns their answers in the same order.
    pub async fn send(&mut self, calls: Vec<Call>) -> Vec<Result<Answer, Error>> {
        let count = calls.len();
        let sections = (1..).zip(calls).map(|(id, mut call)| v1::PipelineSection {
            header: call.header_mut().take(),
            calls: vec![v1::PipelineCall { id, call: Some(call), ..Default::default() }],
        });
        let message = v1::PipelineRequest { sections: sections.collect() };
        self.requests.send(message.encode_to_vec()).await.unwrap();
        let mut answers = BTreeMap::new();
        while answers.len() < count {
            let reply: v1::PipelineReply = next(&mut self.replies).await.unwrap();
            answers.extend(reply.answers.into_iter().map(|it| (it.id, it.answer.unwrap())));
        }
        let result = |answer| match answer {
            Answer::Error(detail) => Err(Error::from(detail)),
            answer => Ok(answer),
        };
        answers.into_values().map(result).collect()
    }
}
