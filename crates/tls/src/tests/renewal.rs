//! Which certificate limits a chain, which files a reload accepts, and which CAs can issue certificates.

use std::io::Write as _;
use std::os::fd::AsRawFd as _;

use rcgen::{ExtendedKeyUsagePurpose as Purpose, GeneralSubtree, KeyUsagePurpose, NameConstraints};

use super::*;

const DAY: Duration = Duration::from_secs(86_400);

type Signer = CertifiedIssuer<'static, KeyPair>;

/// The parameters of a CA that expires after `days`, which may be negative.
fn ca_params(name: &str, days: i32) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let now = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_millis(Clock::real().wall_ms());
    let span = DAY * days.unsigned_abs();
    params.not_after = if days < 0 { now - span } else { now + span };
    params
}

fn sign(params: CertificateParams, parent: Option<&Signer>) -> Signer {
    let key = KeyPair::generate().unwrap();
    match parent {
        Some(parent) => CertifiedIssuer::signed_by(params, key, parent).unwrap(),
        None => CertifiedIssuer::self_signed(params, key).unwrap(),
    }
}

fn node_params(days: i32) -> CertificateParams {
    let mut params = ca_params(NODE_NAME, days);
    params.is_ca = IsCa::ExplicitNoCa;
    params.subject_alt_names =
        CertificateParams::new(HOSTS.map(Into::into)).unwrap().subject_alt_names;
    params
}

fn changed(mut params: CertificateParams, change: fn(&mut CertificateParams)) -> CertificateParams {
    change(&mut params);
    params
}

fn only_for_crls(params: &mut CertificateParams) {
    params.key_usages = vec![KeyUsagePurpose::CrlSign];
}

impl Fixture {
    fn install(&self, leaf: &Signer, intermediates: &str, cas: &str) {
        self.write("node.key", &leaf.key().serialize_pem());
        self.write("node.pem", &(leaf.pem() + intermediates));
        self.write("ca.pem", cas);
    }

    fn renew(&self, hosts: &[&str], validity: Validity) {
        self.ca.node(hosts, validity).unwrap().write(self.dir.path(), "node").unwrap();
    }

    fn advertising(&self, hosts: &[&str]) -> NodeTls {
        let hosts = hosts.iter().map(ToString::to_string).collect();
        NodeTls::open(&self.env, NodeTlsOptions { hosts, ..self.options() }).unwrap()
    }

    fn authority(&self, ca: &Signer, above: &str) -> Result<Authority, TlsError> {
        self.write("issuer.pem", &(ca.pem() + above));
        self.write("issuer.key", &(ca.pem() + &ca.key().serialize_pem()));
        Authority::open(&self.path("issuer.pem"), &self.path("issuer.key"))
    }
}

async fn assert_rejected(node: &NodeTls, cause: &str, blocks_start: bool) {
    let before = node.earliest_expiry();
    node.reload().await;
    let rejected = node.rejected_files().expect(cause);
    assert!(rejected.reason.contains(cause), "expected {cause:?} in {rejected:?}");
    assert_eq!((rejected.blocks_start, node.earliest_expiry()), (blocks_start, before), "{cause}");
}

async fn assert_applied(node: &NodeTls) {
    node.reload().await;
    assert_eq!(node.rejected_files(), None);
}

#[test]
fn expiry_is_that_of_the_first_certificate_that_the_chain_needs() {
    let fixture = Fixture::new();
    let root = sign(ca_params("root", 20), None);
    let mid = sign(ca_params("mid", 10), Some(&root));
    let (short, long) = (sign(node_params(5), Some(&mid)), sign(node_params(50), Some(&mid)));
    let root_for = |days| ca_params("root", days).self_signed(root.key()).unwrap().pem();
    let renewed = ca_params("mid", 40).signed_by(mid.key(), &root).unwrap().pem();
    let unused = sign(ca_params("unused", -1), None).pem();
    let namesake = sign(ca_params("root", 90), None).pem();
    let (root, mid) = (root.pem(), mid.pem());
    for (leaf, intermediates, cas, days, name) in [
        (&short, mid.clone(), root.clone(), 5, "the certificate \"CN=annulus-node\""),
        (&long, mid.clone(), root.clone(), 10, "the intermediate CA \"CN=mid\""),
        (&long, mid.clone() + &unused, unused.clone() + &root, 10, "CN=mid"),
        (&long, mid.clone() + &renewed, root.clone(), 20, "the CA \"CN=root\""),
        (&long, renewed.clone(), root.clone() + &namesake, 20, "CN=root"),
        (&long, renewed.clone() + &root_for(2), root_for(-1) + &root_for(30), 30, "ca.pem"),
        (&long, String::new(), renewed.clone(), 40, "the CA \"CN=mid\""),
        (&long, String::new(), renewed.clone() + &root, 20, "CN=root"),
        (&long, mid.clone(), renewed.clone() + &root, 10, "the intermediate CA \"CN=mid\""),
        (&long, mid.clone(), root_for(-3), -3, "CN=root"),
    ] {
        fixture.install(leaf, &intermediates, &cas);
        let (node, now_ms) = (fixture.node(), fixture.env.clock.wall_ms());
        let Expiry { at_ms, certificate } = node.earliest_expiry();
        let left_ms = at_ms.cast_signed() - now_ms.cast_signed();
        assert_eq!((left_ms + 43_200_000).div_euclid(86_400_000), days, "{certificate}");
        assert!(certificate.contains(name), "{certificate}");
        assert_eq!((node.expires_at_ms(), node.is_expired(now_ms)), (at_ms, false));
        // Nodes ignore the dates in their CA file, which may also have the intermediate.
        let is_trusted = certificate.starts_with("the CA") || cas.contains(&renewed);
        assert_eq!(node.is_expired(at_ms), !is_trusted, "{certificate}");
        assert!(!node.is_expired(at_ms - 1));
    }
}

#[test]
fn fingerprint_depends_only_on_the_trusted_cas() {
    let fixture = Fixture::new();
    let (own, other) = (&fixture.ca.issued().cert_pem, sign(ca_params("other", 1), None));
    let renewed = ca_params("other", 9).self_signed(other.key()).unwrap().pem();
    let of = |cas: String, peer_ca: Option<PathBuf>| {
        fixture.write("users.pem", &cas);
        let options =
            NodeTlsOptions { ca: fixture.path("users.pem"), peer_ca, ..fixture.options() };
        NodeTls::open(&fixture.env, options).unwrap().trust_fingerprint()
    };
    let both = of(other.pem() + own, None);
    assert_eq!(both, of(format!("{own}{renewed}{own}"), None));
    assert_ne!(both, of(own.clone(), None));
    assert_ne!(both, of(sign(ca_params("other", 1), None).pem() + own, None));
    assert_ne!(both, of(other.pem() + own, Some(fixture.path("ca.pem"))));
}

#[tokio::test]
async fn reload_refuses_files_that_are_worse() {
    let fixture = Fixture::new();
    let root = sign(ca_params("root", 20), None);
    let good = sign(node_params(5), Some(&root));
    fixture.install(&good, "", &root.pem());
    let node = fixture.advertising(&["one.db.test", "[::1]"]);

    let leaf = |change| sign(changed(node_params(9), change), Some(&root));
    for (leaf, cause, blocks_start) in [
        (leaf(|it| it.subject_alt_names.truncate(2)), "not valid for the name ::1", false),
        (leaf(|it| it.subject_alt_names.clear()), "not valid for the name one.db.test", false),
        (leaf(|it| it.key_usages = vec![KeyUsagePurpose::KeyAgreement]), "digitalSignature", false),
        (leaf(|it| it.extended_key_usages = vec![Purpose::ServerAuth]), "clientAuth", true),
        (leaf(|it| it.distinguished_name.push(DnType::CommonName, "x")), "tls-node-names", true),
    ] {
        fixture.install(&leaf, "", &root.pem());
        assert_rejected(&node, cause, blocks_start).await;
        assert_eq!(NodeTls::open(&fixture.env, fixture.options()).is_err(), blocks_start);
    }
    let for_clients =
        changed(ca_params("mid", 9), |it| it.extended_key_usages = vec![Purpose::ClientAuth]);
    let mid = sign(for_clients, Some(&root));
    fixture.install(&sign(node_params(9), Some(&mid)), &mid.pem(), &root.pem());
    assert_rejected(&node, "serverAuth", false).await;
    let mid = sign(changed(ca_params("mid", 9), only_for_crls), Some(&root));
    fixture.install(&sign(node_params(9), Some(&mid)), &mid.pem(), &root.pem());
    assert_rejected(&node, "keyCertSign", false).await;
    let mid = sign(ca_params("mid", -1), Some(&root));
    let renewed = ca_params("mid", 9).signed_by(mid.key(), &root).unwrap().pem();
    fixture.install(&sign(node_params(9), Some(&mid)), &mid.pem(), &(root.pem() + &renewed));
    assert_rejected(&node, "node.pem expired at", false).await;
    fixture.install(&sign(node_params(9), Some(&mid)), "", &(root.pem() + &renewed));
    assert_rejected(&node, "not followed by the intermediates", false).await;
    fixture.install(&good, "", &ca_params("root", -1).self_signed(root.key()).unwrap().pem());
    assert_rejected(&node, "ca.pem expired at", false).await;
    fixture.install(&good, "", &fixture.ca.issued().cert_pem);
    assert_rejected(&node, "unknown CA", true).await;
    RealDisk.remove_file(&fixture.path("ca.pem")).unwrap();
    assert_rejected(&node, "cannot read", true).await;

    fixture.install(&good, "", &root.pem());
    assert_applied(&node).await;
}

#[tokio::test]
async fn flaw_of_the_old_certificate_does_not_block_its_renewal() {
    let fixture = Fixture::new();
    let node = fixture.advertising(&["127.0.0.1", "proxy.test"]);
    fixture.renew(&["127.0.0.1"], Validity::days(3));
    assert_applied(&node).await;
    fixture.renew(&["proxy.test"], Validity::days(9));
    assert_rejected(&node, "name 127.0.0.1", false).await;

    // Only the CA has expired, so nodes still accept the old certificate.
    fixture.env.clock.simulate_suspend(2 * DAY);
    assert_rejected(&node, "name 127.0.0.1", false).await;
    fixture.env.clock.simulate_suspend(2 * DAY);
    assert_applied(&node).await;
}

#[tokio::test]
async fn certificate_is_applied_once_it_becomes_valid() {
    let fixture = Fixture::new();
    let (node, now_s) = (fixture.node(), fixture.env.clock.wall_ms() / 1_000);
    fixture.renew(&HOSTS, Validity::between(now_s + 3_600, now_s + 7_200));
    assert_rejected(&node, "not valid before", true).await;
    fixture.env.clock.simulate_suspend(Duration::from_secs(3_600));
    assert_applied(&node).await;
    assert_eq!(node.expires_at_ms(), (now_s + 7_201) * 1_000);
}

#[tokio::test]
async fn poll_ignores_files_that_are_still_changing() {
    let fixture = Fixture::new();
    let (own, other) = (&fixture.ca.issued().cert_pem, sign(ca_params("other", 1), None).pem());
    fixture.write("ca.pem", &format!("{own}{other}"));
    let node = fixture.node();
    let both = node.trust_fingerprint();
    for partial in ["", own, &format!("{own}{other}"), own] {
        fixture.write("ca.pem", partial);
        node.check_files(true).await;
        assert_eq!((node.trust_fingerprint(), node.rejected_files()), (both.clone(), None));
    }
    node.check_files(true).await;
    assert_ne!(node.trust_fingerprint(), both);
}

#[tokio::test]
async fn intermediate_issues_certificates_that_its_root_accepts() {
    let fixture = Fixture::new();
    let root = sign(ca_params("root", 2), None);
    let ca = fixture.authority(&sign(ca_params("mid", 9), Some(&root)), &root.pem()).unwrap();
    let issued = ca.node(&HOSTS, Validity::days(5)).unwrap();
    let limit = ca.verify(&issued, Some(&HOSTS.map(Into::into))).unwrap().unwrap();
    assert!(limit.contains("CN=root"), "{limit:?}");
    assert_eq!(ca.verify(&ca.client("ada", day()).unwrap(), None), Ok(None));
    issued.write(fixture.dir.path(), "node").unwrap();
    fixture.write("ca.pem", &root.pem());
    visit(&fixture.anonymous(), &fixture.node(), Port::Client).await.unwrap();
}

#[test]
fn unusable_certificates_fail_verification() {
    let fixture = Fixture::new();
    let constrained = changed(ca_params("root", 9), |it| {
        let permitted_subtrees = vec![GeneralSubtree::DnsName("db.test".to_owned())];
        it.name_constraints =
            Some(NameConstraints { permitted_subtrees, excluded_subtrees: vec![] });
    });
    let root = sign(constrained, None);
    let mid = sign(ca_params("mid", 9), Some(&root));
    let issue = |ca: &Signer, above: &str, host: &str| {
        let (ca, hosts) = (fixture.authority(ca, above)?, [host.to_owned()]);
        ca.verify(&ca.node(&hosts, day())?, Some(&hosts))
    };
    assert_eq!(issue(&mid, &root.pem(), "*.db.test"), Ok(None));
    assert_refused(issue(&root, "", "other.test"), "name constraints of its CA");
    assert_refused(issue(&mid, &root.pem(), "other.test"), "name constraints");
    assert_refused(issue(&mid, "", "*.test"), "not valid for the name");
    for (ca, problem) in [
        (ca_params("old", -1), "expired at"),
        (
            changed(ca_params("later", 9), |it| it.not_before = it.not_after - DAY),
            "is not valid yet",
        ),
        (changed(ca_params("crl", 9), only_for_crls), "keyCertSign"),
    ] {
        let note = issue(&sign(ca, None), "", "a.test").unwrap().unwrap();
        assert!(note.contains("will refuse") && note.contains(problem), "{note}");
    }
}

#[test]
fn node_certificate_lasts_at_most_825_days() {
    let limit = Validity::between(100, 100 + 825 * 86_400 - 1);
    assert_eq!(Validity::between(100, u64::MAX).for_server(), limit);
    assert_eq!(limit.for_server(), limit);
    let longest = Validity::days(824);
    assert_eq!(longest.for_server(), longest);
}

#[tokio::test]
async fn files_from_pipes_stay_in_use_while_a_regular_file_is_reloaded() {
    let fixture = Fixture::new();
    let pipes = ["node.pem", "node.key", "ca.pem"].map(|name| {
        let (reader, mut writer) = io::pipe().unwrap();
        let pem = Pem::read(&RealDisk, &fixture.path(name)).unwrap();
        writer.write_all(pem.text.as_bytes()).unwrap();
        reader
    });
    let [cert, key, ca] =
        pipes.each_ref().map(|pipe| PathBuf::from(format!("/dev/fd/{}", pipe.as_raw_fd())));
    let node =
        NodeTls::open(&fixture.env, NodeTlsOptions { cert, key, ..fixture.options() }).unwrap();
    let fingerprint = node.trust_fingerprint();

    let second = Authority::new("second", day()).unwrap();
    fixture
        .write("ca.pem", &format!("{}{}", fixture.ca.issued().cert_pem, second.issued().cert_pem));
    node.reload().await;
    assert_eq!(node.rejected_files(), None);
    assert_ne!(node.trust_fingerprint(), fingerprint);
    visit(&ClientTls::from_ca_file(ca).unwrap(), &node, Port::Client).await.unwrap();
}
