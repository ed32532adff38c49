//! Handshakes between nodes and clients over in-memory streams.

mod renewal;

use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use annulus_runtime::disk::replace_file;
use annulus_runtime::{Clock, Disk as _, Env, Listener, Network, RealDisk, Stream};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};

use crate::issue::{Authority, Issued, NODE_NAME, Validity};
use crate::pem::{self, Pem};
use crate::*;

const HOSTS: [&str; 3] = ["*.db.test", "127.0.0.1", "::1"];
const ADDR: &str = "one.db.test:7400";

/// A network with one connection.
#[derive(Debug)]
struct Wire(Mutex<Option<DuplexStream>>);

impl Network for Wire {
    fn listen(&self, _: SocketAddr) -> BoxFuture<'_, io::Result<Arc<dyn Listener>>> {
        Box::pin(async { Err(io::ErrorKind::Unsupported.into()) })
    }

    fn connect<'a>(&'a self, _: &'a str) -> BoxFuture<'a, io::Result<Stream>> {
        Box::pin(async { Ok(Box::new(self.0.lock().take().unwrap()) as Stream) })
    }
}

fn wire() -> (Arc<dyn Network>, Stream) {
    let (near, far) = duplex(1 << 16);
    (Arc::new(Wire(Mutex::new(Some(near)))), Box::new(far))
}

/// Both ends of a connection, and the server's view of the client.
struct Link {
    client: Stream,
    server: Stream,
    remote: Remote,
}

/// Connects to `node`. The error is the explanation that the client gets.
async fn link(
    wrap: impl FnOnce(Arc<dyn Network>) -> Arc<dyn Network>,
    addr: &str,
    node: &NodeTls,
    port: Port,
) -> Result<Link, String> {
    let (network, far) = wire();
    let network = wrap(network);
    let serving = async {
        let (mut stream, remote) = node.accept(far, port).await?;
        stream.write_all(b"!").await?;
        stream.flush().await?;
        io::Result::Ok((stream, remote))
    };
    let (client, server) = tokio::join!(network.connect(addr), serving);
    let client = client.map_err(|error| handshake_failure(&error).unwrap().to_string())?;
    let (server, remote) = server.unwrap();
    Ok(Link { client, server, remote })
}

async fn visit(client: &ClientTls, node: &NodeTls, port: Port) -> Result<Link, String> {
    link(|network| client.wrap(network), ADDR, node, port).await
}

fn assert_refused<T>(result: Result<T, impl ToString>, cause: &str) {
    let Err(error) = result else { panic!("expected an error with {cause:?}") };
    let message = error.to_string();
    assert!(message.contains(cause), "expected {cause:?} in {message:?}");
}

fn day() -> Validity {
    Validity::days(1)
}

/// A CA and a node certificate in a directory, and a clock that the test can advance.
struct Fixture {
    dir: tempfile::TempDir,
    env: Env,
    ca: Authority,
}

impl Fixture {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let ca = Authority::new("first", day()).unwrap();
        ca.issued().write(dir.path(), "ca").unwrap();
        ca.node(&HOSTS, Validity::days(9)).unwrap().write(dir.path(), "node").unwrap();
        let clock = Clock::simulated(1_000, Clock::real().wall_ms());
        Self { dir, env: Env { clock, ..Env::real().unwrap() }, ca }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn write(&self, name: &str, text: &str) {
        replace_file(&RealDisk, self.dir.path(), name, text.as_bytes()).unwrap();
    }

    fn options(&self) -> NodeTlsOptions {
        NodeTlsOptions {
            cert: self.path("node.pem"),
            key: self.path("node.key"),
            ca: self.path("ca.pem"),
            node_names: vec![NODE_NAME.to_owned()],
            ..NodeTlsOptions::default()
        }
    }

    fn node(&self) -> NodeTls {
        NodeTls::open(&self.env, self.options()).unwrap()
    }

    fn anonymous(&self) -> ClientTls {
        ClientTls::from_ca_file(self.path("ca.pem")).unwrap()
    }

    fn client(&self, issued: Result<Issued, TlsError>) -> ClientTls {
        let Issued { cert_pem, key_pem } = issued.unwrap();
        self.anonymous().identity_pem(cert_pem, key_pem).unwrap()
    }
}

#[tokio::test]
async fn certificates_identify_users_and_nodes() {
    let fixture = Fixture::new();
    let (node, ca) = (fixture.node(), &fixture.ca);
    for (client, expected) in [
        (fixture.anonymous(), (None, false)),
        (fixture.client(ca.client("ada", day())), (Some("ada"), false)),
        (fixture.client(ca.client("admin", day())), (Some("admin"), false)),
        (fixture.client(ca.client(NODE_NAME, day())), (Some(NODE_NAME), false)),
        (fixture.client(ca.node(&HOSTS, day())), (Some(NODE_NAME), true)),
    ] {
        let remote = visit(&client, &node, Port::Client).await.unwrap().remote;
        assert_eq!((remote.user.as_deref(), remote.is_node), expected);
        assert!(remote.is_tls);
    }
    for addr in [ADDR, "127.0.0.1:1", "[::1]:1"] {
        let peer = link(|network| node.wrap(network), addr, &node, Port::Peer).await;
        assert!(peer.unwrap().remote.is_node, "{addr}");
    }
    let client = fixture.anonymous();
    let http = link(|network| client.wrap_http1(network), ADDR, &node, Port::Http).await;
    assert_eq!(http.unwrap().client.read_u8().await.unwrap(), b'!');
}

#[tokio::test]
async fn failed_handshakes_name_their_cause() {
    let fixture = Fixture::new();
    let (node, ca) = (fixture.node(), &fixture.ca);
    let other = Authority::new("other", day()).unwrap();
    let distrusting = ClientTls::from_ca_pem(other.issued().cert_pem.clone()).unwrap();
    let misnamed = fixture.anonymous().server_name("elsewhere.test").unwrap();
    for (client, port, cause) in [
        (distrusting, Port::Client, "server certificate is signed by an unknown CA"),
        (misnamed, Port::Client, "not valid for the name elsewhere.test"),
        (fixture.client(other.client("ada", day())), Port::Client, "unknown CA"),
        (fixture.client(ca.client("ada", Validity::between(1, 2))), Port::Client, "expired"),
        (fixture.client(other.node(&HOSTS, day())), Port::Peer, "unknown CA"),
        (fixture.client(ca.client("admin", day())), Port::Peer, "needs a node certificate"),
        (fixture.client(ca.client(NODE_NAME, day())), Port::Peer, "needs a node certificate"),
        (fixture.anonymous(), Port::Peer, "needs a node certificate"),
        (fixture.anonymous(), Port::Http, "HTTP port"),
    ] {
        assert_refused(visit(&client, &node, port).await, cause);
    }

    let (network, mut plain) = wire();
    plain.write_all(&[0, 0, 0, 4, 0, 0, 0, 0, 0]).await.unwrap();
    assert_refused(fixture.anonymous().wrap(network).connect(ADDR).await, "uses plain text");
    let (network, closed) = wire();
    drop(closed);
    let error = fixture.anonymous().wrap(network).connect(ADDR).await.err().unwrap();
    assert_eq!(handshake_failure(&error), None, "a closed connection is worth a retry");
}

#[tokio::test]
async fn http_port_treats_an_invalid_certificate_as_none() {
    let fixture = Fixture::new();
    let (node, ca) = (fixture.node(), &fixture.ca);
    let (other, namesake) = (Authority::new("other", day()), Authority::new("first", day()));
    for (issued, cause) in [
        (ca.client("admin", day()), None),
        (other.unwrap().client("admin", day()), Some("unknown CA")),
        (namesake.unwrap().node(&HOSTS, day()), Some("unknown CA")),
        (ca.client("admin", Validity::between(1, 2)), Some("expired")),
    ] {
        let client = fixture.client(issued);
        let http = link(|network| client.wrap_http1(network), ADDR, &node, Port::Http).await;
        let Link { mut client, mut remote, server: _server } = http.unwrap();
        assert_eq!(client.read_u8().await.unwrap(), b'!');
        if let Some(cause) = cause {
            assert_refused(remote.ignored_certificate.take().map_or(Ok(()), Err), cause);
            assert_eq!(remote, Remote { is_tls: true, ..Remote::default() });
        } else {
            assert!(
                remote.user.as_deref() == Some("admin") && remote.ignored_certificate.is_none()
            );
        }
    }
}

#[tokio::test]
async fn http_port_refuses_a_valid_certificate_with_another_key() {
    let fixture = Fixture::new();
    let pair = |user| {
        let Issued { cert_pem, key_pem } = fixture.ca.client(user, day()).unwrap();
        let both = Pem::new(String::new(), (cert_pem + &key_pem).as_bytes());
        pem::key_pair(&both, &both).unwrap()
    };
    let mismatched = rustls::sign::CertifiedKey::new(pair("admin").cert, pair("ada").key);
    let ca = Pem::read(&RealDisk, &fixture.path("ca.pem")).unwrap();
    let time = Arc::new(rustls::time_provider::DefaultTimeProvider);
    let mut config = dial::config(&ca, Some(Arc::new(mismatched)), time).unwrap();
    Arc::make_mut(&mut config).alpn_protocols.clear();
    let ((near, far), node) = (duplex(1 << 16), fixture.node());
    let dialing = async {
        let mut stream = dial::handshake(config, dial::name_of(ADDR)?, Box::new(near)).await?;
        stream.read_u8().await
    };
    let accepting =
        async { node.accept(Box::new(far), Port::Http).await.map(|(_, remote)| remote) };
    assert_refused(tokio::join!(dialing, accepting).1, "the client certificate");
}

#[tokio::test]
async fn node_dials_only_nodes() {
    let fixture = Fixture::new();
    let impostor = fixture.node();
    fixture.ca.node(&["a.nodes.test"], day()).unwrap().write(fixture.dir.path(), "node").unwrap();
    let options =
        NodeTlsOptions { node_names: vec!["*.NODES.test".to_owned()], ..fixture.options() };
    let node = NodeTls::open(&fixture.env, options).unwrap();
    let dialed = link(|network| node.wrap(network), ADDR, &impostor, Port::Peer).await;
    assert_refused(dialed, "is not a node certificate");
}

#[tokio::test]
async fn client_ca_below_the_peer_ca_cannot_issue_node_certificates() {
    let fixture = Fixture::new();
    let params = |name: &str| {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params
    };
    let Issued { cert_pem, key_pem } = fixture.ca.issued();
    let root = rcgen::Issuer::from_ca_cert_pem(cert_pem, KeyPair::from_pem(key_pem).unwrap());
    let below =
        CertifiedIssuer::signed_by(params("below"), KeyPair::generate().unwrap(), &root.unwrap());
    let below = below.unwrap();
    fixture.write("users.pem", &below.pem());
    fixture.write("users.key", &below.key().serialize_pem());
    let users = Authority::open(&fixture.path("users.pem"), &fixture.path("users.key")).unwrap();
    let client = fixture.client(users.node(&HOSTS, day()));

    // With node names, the same chain is a node's, which shows that intermediates are followed.
    assert!(visit(&client, &fixture.node(), Port::Peer).await.unwrap().remote.is_node);
    let peer_ca = Some(fixture.path("ca.pem"));
    let shared = NodeTlsOptions { peer_ca, node_names: Vec::new(), ..fixture.options() };
    assert_refused(NodeTls::open(&fixture.env, shared.clone()), "clients could pass as nodes");
    let separate = NodeTlsOptions { ca: fixture.path("users.pem"), ..shared };
    let node = NodeTls::open(&fixture.env, separate).unwrap();
    assert!(!visit(&client, &node, Port::Client).await.unwrap().remote.is_node);
    assert_refused(visit(&client, &node, Port::Peer).await, "needs a node certificate");
}

#[tokio::test]
async fn plain_text_passes_until_tls_is_required() {
    let fixture = Fixture::new();
    for mode in [TlsMode::Accept, TlsMode::Dial, TlsMode::Require] {
        let node =
            NodeTls::open(&fixture.env, NodeTlsOptions { mode, ..fixture.options() }).unwrap();
        let (mut near, far) = duplex(1 << 16);
        near.write_all(b"GET / HTTP/1.1").await.unwrap();
        near.shutdown().await.unwrap();
        let mut text = String::new();
        if let Ok((mut stream, remote)) = node.accept(Box::new(far), Port::Http).await {
            stream.read_to_string(&mut text).await.unwrap();
            assert_eq!((text.as_str(), remote), ("GET / HTTP/1.1", Remote::default()));
        } else {
            near.read_to_string(&mut text).await.unwrap();
        }
        assert_eq!(text.contains(TLS_REQUIRED), mode == TlsMode::Require, "{mode}: {text}");
        let (network, _far) = wire();
        let dials_plain_text = Arc::ptr_eq(&node.wrap(Arc::clone(&network)), &network);
        assert_eq!(dials_plain_text, mode == TlsMode::Accept);
    }
}

#[tokio::test(start_paused = true)]
async fn silent_client_times_out() {
    let (_network, far) = wire();
    let error = Fixture::new().node().accept(far, Port::Client).await.err().unwrap();
    assert_eq!(error.kind(), io::ErrorKind::TimedOut);
}

#[tokio::test]
async fn open_connection_fails_once_its_certificate_expires() {
    let fixture = Fixture::new();
    let client = fixture.client(fixture.ca.client("ada", day()));
    let mut link = visit(&client, &fixture.node(), Port::Client).await.unwrap();
    link.server.write_all(b"in time").await.unwrap();
    fixture.env.clock.simulate_suspend(Duration::from_secs(2 * 86_400));
    assert_refused(link.server.write_all(b"too late").await, "has expired");
    assert_refused(link.server.read_u8().await, "has expired");
}

#[tokio::test]
async fn ca_rotation_keeps_connections_until_the_old_ca_is_removed() {
    let fixture = Fixture::new();
    let (node, dir) = (fixture.node(), fixture.dir.path());
    fixture.ca.client("ada", day()).unwrap().write(dir, "ada").unwrap();
    let client = fixture.anonymous().identity_files(dir.join("ada.pem"), dir.join("ada.key"));
    let client = client.unwrap();
    let mut old = visit(&client, &node, Port::Client).await.unwrap();
    let mut peer = link(|network| node.wrap(network), ADDR, &node, Port::Peer).await.unwrap();

    let next = Authority::new("next", day()).unwrap();
    let next_pem = &next.issued().cert_pem;
    fixture.write("ca.pem", &format!("{}{next_pem}", fixture.ca.issued().cert_pem));
    next.node(&HOSTS, day()).unwrap().write(dir, "node").unwrap();
    next.client("ada", day()).unwrap().write(dir, "ada").unwrap();
    node.reload().await;
    old.server.write_all(b"still trusted").await.unwrap();
    let mut new = visit(&client, &node, Port::Client).await.unwrap();

    // Kubernetes replaces a symbolic link.
    fixture.write("next.pem", next_pem);
    symlink(dir.join("next.pem"), dir.join("link")).unwrap();
    RealDisk.rename(&dir.join("link"), &dir.join("ca.pem")).unwrap();
    node.reload().await;
    assert_refused(old.server.write_all(b"?").await, "no longer trusted");
    assert_refused(peer.client.write_all(b"?").await, "no longer trusted");
    new.server.write_all(b"trusted").await.unwrap();
}

#[tokio::test]
async fn bad_files_are_named_and_leave_the_previous_ones_in_use() {
    let fixture = Fixture::new();
    let (node, client) = (fixture.node(), fixture.anonymous());
    let now_s = fixture.env.clock.wall_ms() / 1_000;
    let good = fixture.ca.node(&HOSTS, Validity::between(0, now_s + 3_600)).unwrap();
    let with_cert = |cert: &str| Issued { cert_pem: cert.to_owned(), ..good.clone() };
    let with_key = |key: &str| Issued { key_pem: key.to_owned(), ..good.clone() };
    let foreign = Authority::new("other", day()).unwrap().node(&HOSTS, day()).unwrap();
    let expiry = node.expires_at_ms();
    for (bad, cause) in [
        (with_cert(""), "node.pem has no PEM certificate"),
        (with_cert(&good.cert_pem[..200]), "node.pem has a truncated or corrupt"),
        (with_key(&good.cert_pem), "node.key has no complete PEM private key"),
        (with_key(&good.key_pem.replace("PRIVATE", "ENCRYPTED PRIVATE")), "encrypted key"),
        (with_key(&foreign.key_pem), "node.key is not the key of"),
        (foreign, "unknown CA"),
        (fixture.ca.issued().clone(), "is a CA certificate"),
        (fixture.ca.client(NODE_NAME, day()).unwrap(), "is not a node certificate"),
        (
            fixture.ca.node(&HOSTS, Validity::between(0, 60)).unwrap(),
            "expired at 1970-01-01T00:01:00Z",
        ),
    ] {
        bad.write(fixture.dir.path(), "node").unwrap();
        assert_refused(NodeTls::open(&fixture.env, fixture.options()), cause);
        node.reload().await;
        assert!(node.has_reload_error() && node.expires_at_ms() == expiry, "{cause}");
    }
    fixture.write("ca.pem", "half written");
    assert!(visit(&client, &node, Port::Client).await.is_ok());

    fixture.ca.issued().write(fixture.dir.path(), "ca").unwrap();
    good.write(fixture.dir.path(), "node").unwrap();
    node.reload().await;
    assert!(!node.has_reload_error() && node.expires_at_ms() < expiry);
}

#[test]
fn pem_reads_the_same_however_it_was_saved() {
    let issued = Authority::new("ca", day()).unwrap().issued().clone();
    let clean = format!("{0}{1}{0}", issued.cert_pem, issued.key_pem);
    let expected = Pem::new(String::new(), clean.as_bytes());
    assert_eq!(pem::key_pair(&expected, &expected).unwrap().cert.len(), 2);
    for seed in 0..200 {
        let mut random = fastrand::Rng::with_seed(seed);
        let mut text = String::new();
        for line in clean.lines() {
            text += ["", "  ", "\u{feff}"][random.usize(..3)];
            text += line;
            let endings = ["\n", "\r\n", " \t\n\n", ""];
            text += endings[random.usize(..if line.starts_with("-----END") { 4 } else { 3 })];
        }
        let wide: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let bytes = if random.bool() { text.as_bytes() } else { &wide };
        assert!(Pem::new(String::new(), bytes) == expected, "seed {seed}");
    }
}

#[test]
fn keys_are_private_on_disk_and_in_debug_output() {
    let fixture = Fixture::new();
    let mode = fixture.path("node.key").metadata().unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    let issued = fixture.ca.client("ada", day()).unwrap();
    let shown = format!("{issued:?} {:?}", fixture.client(Ok(issued.clone())));
    assert!(!shown.contains(issued.key_pem.lines().nth(2).unwrap()), "{shown}");
    assert_refused(ClientTls::from_ca_file(issued.key_pem), "got its contents");
}
