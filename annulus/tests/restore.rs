//! `kvctl restore` on real processes: the choice of the backup, the marker, `--prefix`, `--access` and `--settings`.

#![expect(clippy::disallowed_methods, reason = "the tests pass tokens in real files")]

use std::process::{Command, Stdio};
use std::time::Duration;

use annulus_client::{Client, KeyRange};
use annulus_harness::cluster::{Cluster, Layout, READY};
use annulus_harness::process::wait_until;
use annulus_tls::ClientTls;
use annulus_tls::issue::{Authority, NODE_NAME, Validity};
use futures_util::future::join_all;
use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::process::Child;

use crate::support::{Finished, connect, kvctl_command, run, signal, start_with_shards};

pub const TIMEOUT: Duration = Duration::from_secs(300);

/// A cluster of one node. `kvctl` runs in a directory that the clusters of a test share.
pub struct Site<'a> {
    pub cluster: Cluster,
    pub client: Client,
    pub dir: &'a TempDir,
    credentials: &'static str,
}

impl<'a> Site<'a> {
    pub async fn start(dir: &'a TempDir) -> Self {
        Self::start_with(dir, Layout::default(), "").await
    }

    /// Requires TLS, and has access control off.
    async fn start_with_tls(dir: &'a TempDir) -> Self {
        let path = |file| dir.path().join(file);
        if !path("ca.pem").exists() {
            let validity = Validity::days(1);
            let ca = Authority::new("test", validity).unwrap();
            ca.issued().write(dir.path(), "ca").unwrap();
            ca.node(&["127.0.0.1"], validity).unwrap().write(dir.path(), "node").unwrap();
            ca.client("admin", validity).unwrap().write(dir.path(), "admin").unwrap();
        }
        let files = [("cert", "node.pem"), ("key", "node.key"), ("ca", "ca.pem")];
        let flags = files.map(|(flag, file)| format!("--tls-{flag}={}", path(file).display()));
        let flags = flags.into_iter().chain([format!("--tls-node-names={NODE_NAME}")]).collect();
        let tls = ClientTls::from_ca_file(path("ca.pem")).unwrap();
        let client_tls = Some(tls.identity_files(path("admin.pem"), path("admin.key")).unwrap());
        let layout = Layout { flags, client_tls, ..Layout::default() };
        Self::start_with(dir, layout, "--ca ca.pem --cert admin.pem --key admin.key").await
    }

    pub async fn start_with(dir: &'a TempDir, layout: Layout, credentials: &'static str) -> Self {
        let layout = Layout { nodes: 1, ..layout };
        let cluster = Box::pin(start_with_shards("restore", &layout, layout.shards.max(4))).await;
        let client = match layout.client_tls {
            Some(tls) => {
                let builder = Client::builder().endpoints(cluster.endpoints()).deadline(READY);
                Box::pin(builder.tls(tls).connect()).await.unwrap()
            }
            None => connect(&cluster).await,
        };
        Self { cluster, client, dir, credentials }
    }

    pub fn command(&self, line: &str) -> Command {
        let words = self.credentials.split_whitespace().chain(line.split(' '));
        let mut command = kvctl_command(&self.cluster.endpoints(), words);
        command.current_dir(self.dir.path());
        command
    }

    pub async fn kvctl(&self, line: &str) -> Finished {
        run(self.command(line), TIMEOUT).await
    }

    pub async fn fill(&self, prefix: &str, keys: u32) {
        let puts = (0..keys)
            .map(|number| self.client.put(format!("{prefix}{number}"), "old").into_future());
        assert!(join_all(puts).await.iter().all(Result::is_ok));
    }

    pub async fn count(&self) -> u64 {
        self.client.count(KeyRange::all()).await.unwrap().count
    }

    async fn value(&self, key: &'static str) -> String {
        String::from_utf8(self.client.get(key).await.unwrap().value.unwrap().to_vec()).unwrap()
    }

    /// Creates a user and a role with this name, and a token in the file with this name.
    async fn add_user(&self, name: &str, grant: &str) {
        self.kvctl(&format!("auth role grant {name} {grant} --yes")).await.json();
        self.kvctl(&format!("auth user add {name} {name} --yes")).await.json();
        let created = self.kvctl(&format!("auth token create {name} --yes")).await.json();
        std::fs::write(self.dir.path().join(name), created["token"].as_str().unwrap()).unwrap();
    }

    async fn enable_access_control(&self) {
        self.kvctl("auth user add admin admin --yes").await.json();
        self.kvctl("auth enable --yes").await.json();
    }

    /// Starts a restore into an empty cluster, and returns once it has written a key of the backup.
    async fn spawn_restore(&self, line: &str) -> Child {
        let mut command = tokio::process::Command::from(self.command(line));
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
        let child = command.kill_on_drop(true).spawn().unwrap();
        wait_until("the restore writes", TIMEOUT, || async { self.count().await > 1 })
            .await
            .unwrap();
        child
    }
}

async fn finished(child: Child) -> Finished {
    let output = tokio::time::timeout(TIMEOUT, child.wait_with_output()).await.unwrap().unwrap();
    let stderr = String::from_utf8(output.stderr).unwrap();
    Finished { code: output.status.code().unwrap(), stdout: String::new(), stderr }
}

#[tokio::test]
async fn backup_of_a_replacement_cluster_is_not_taken_for_the_data() {
    let dir = &TempDir::new().unwrap();
    let (old, new) = tokio::join!(Site::start(dir), Site::start(dir));
    old.fill("k", 20).await;
    old.kvctl("backup backups").await.json();

    new.kvctl("backup backups").await.json();
    let refused = new.kvctl("restore backups").await;
    refused.assert(2, "the latest backup is empty; choose one with --id 1 (");
    new.fill("early", 1).await;
    new.kvctl("backup backups").await.json();
    new.kvctl("restore backups --force --yes").await.assert(2, "never restored into");
    for (flag, code) in [("--force", 2), ("--force --dry-run", 0)] {
        let shown = new.kvctl(&format!("restore backups --id 1 {flag}")).await;
        shown.assert(code, " old, from another cluster ");
        shown.assert(code, ", 20 keys)");
    }
    assert_eq!(new.value("early0").await, "old");

    new.kvctl("restore backups --id 1 --force --yes").await.json();
    assert_eq!(new.count().await, 20);
    new.kvctl("backup backups").await.json();
    for flag in ["--force", "--missing"] {
        let shown = new.kvctl(&format!("restore backups {flag} --dry-run")).await;
        shown.assert(0, "from this cluster");
        shown.assert(0, "several clusters");
    }
    new.kvctl("delete --prefix k1 --yes").await.json();
    new.kvctl("backup backups").await.json();
    new.kvctl("restore backups --force --dry-run").await.assert(0, "has only 9 keys");
}

#[tokio::test]
async fn prefix_restore_creates_missing_keys_and_spares_live_ones() {
    let dir = &TempDir::new().unwrap();
    let site = Site::start(dir).await;
    let client = &site.client;
    site.fill("{p}", 4).await;
    site.fill("other", 2).await;
    client.put("{p}ttl", "old").ttl(Duration::from_secs(3_600)).await.unwrap();
    client.put(&b"\xff\x00"[..], "binary").await.unwrap();
    site.kvctl("backup backups").await.json();
    for key in [&b"{p}0"[..], b"{p}3", b"{p}ttl", b"other0", b"\xff\x00"] {
        client.delete(key).await.unwrap();
    }
    client.put("{p}1", "new").await.unwrap();
    client.put("{p}added", "new").await.unwrap();
    let lock = client.lock("{p}3").await.unwrap();
    site.kvctl("backup backups").await.json();

    site.kvctl("restore backups --prefix=").await.assert(2, "is empty");
    site.kvctl("restore backups --prefix {p}0").await.assert(2, "an earlier one with --id");
    site.kvctl("restore backups --prefix {p}").await.assert(0, "an earlier one with --id");
    let counts = async |flags: &str| {
        let view = site.kvctl(&format!("restore backups --id 1 --prefix {flags}")).await.json();
        json!(["restored", "overwritten", "equal", "kept"].map(|name| &view[name]))
    };
    assert_eq!(counts("{p} --force --dry-run").await, json!([2, 1, 1, 1]));
    assert_eq!(counts("{p}").await, json!([2, 0, 1, 2]));
    assert_eq!((site.value("{p}0").await, site.value("{p}1").await), ("old".into(), "new".into()));
    site.kvctl("restore backups --id 1 --prefix {p} --force").await.assert(2, "overwrite 1");
    assert_eq!(counts("{p} --force --yes").await, json!([0, 1, 3, 1]));
    assert_eq!(counts("ff --hex").await, json!([1, 0, 0, 0]));

    assert_eq!(
        (site.value("{p}1").await, site.value("{p}added").await),
        ("old".into(), "new".into())
    );
    assert_eq!(client.get("other0").await.unwrap().value, None);
    assert_eq!(client.get("{p}3").await.unwrap().version, lock.token());
    let found = client.get("{p}ttl").await.unwrap();
    assert!(found.expires_in.is_some() && found.version.0 < 100, "{found:?}");
}

#[tokio::test]
async fn policy_and_settings_are_restored_on_request_and_never_dropped_silently() {
    let dir = &TempDir::new().unwrap();
    let (old, new, plain) =
        tokio::join!(Site::start_with_tls(dir), Site::start_with_tls(dir), Site::start(dir));
    tokio::join!(
        old.add_user("shop", "readwrite --prefix shop/"),
        old.add_user("job", "read --all")
    );
    old.enable_access_control().await;
    old.kvctl("settings set down_after_ms 77000 --yes").await.json();
    old.kvctl("settings set max_group_bytes 3GiB --yes").await.json();
    old.kvctl("settings set balance shards --yes").await.json();
    old.kvctl("settings set balance_after 7m --yes").await.json();
    old.fill("shop/", 3).await;
    old.kvctl("backup backups").await.json();
    old.kvctl("--token-file job backup backups").await.assert(0, "omits the access policy");

    new.kvctl("restore backups --access --yes").await.assert(2, "holds no access policy");
    new.kvctl("restore backups --settings --yes").await.assert(2, "holds no settings");
    new.kvctl("restore backups --dry-run").await.assert(0, "had access control, but it is off");
    new.kvctl("restore backups --id 1 --access").await.assert(2, "enable access control");
    plain.kvctl("restore backups --id 1 --access --yes").await.assert(2, "cannot be enabled");
    assert_eq!((new.count().await, plain.count().await), (0, 0));
    assert_eq!(plain.kvctl("auth user list").await.json(), json!([]));
    let restored = plain.kvctl("restore backups --id 1").await;
    restored.assert(0, "--id 1 --access --no-keys");
    restored.assert(0, "--id 1 --settings --no-keys");
    plain.kvctl("restore backups --id 1 --settings --no-keys --yes").await.json();

    new.kvctl("restore backups --id 1 --access --settings --yes").await.json();
    for query in ["auth user list", "auth role list", "auth token list", "settings get"] {
        assert_eq!(new.kvctl(query).await.json(), old.kvctl(query).await.json(), "{query}");
    }
    assert_eq!(plain.kvctl("settings get").await.json(), old.kvctl("settings get").await.json());
    assert_eq!(new.kvctl("auth status").await.json()["enabled"], Value::Bool(true));

    new.client.delete("shop/1").await.unwrap();
    let as_shop =
        async |flags: &str| new.kvctl(&format!("--token-file shop restore backups {flags}")).await;
    assert_eq!(as_shop("--prefix shop/").await.json()["restored"], 1);
    assert_eq!(as_shop("--prefix s --dry-run").await.code, 5);
    assert_eq!(new.kvctl("--token-file job restore backups --force --yes").await.code, 5);
    assert_eq!(new.count().await, 3);
}

#[tokio::test]
async fn unfinished_restore_is_never_backed_up_and_never_succeeds() {
    let dir = &TempDir::new().unwrap();
    let site = Site::start_with_tls(dir).await;
    site.add_user("slow", "readwrite --all").await;
    site.enable_access_control().await;
    site.fill("k", 60).await;
    site.kvctl("backup small").await.json();
    site.fill("k", 3_000).await;
    site.kvctl("backup large").await.json();
    // At this rate the large restore takes minutes, so it is still running whenever the test acts.
    site.kvctl("auth user limit slow 20 --yes").await.json();
    site.kvctl("delete --all --yes").await.json();

    let stopped = site.spawn_restore("--token-file slow restore large").await;
    site.kvctl("backup small").await.assert(3, "a restore is running");
    signal(&stopped, Signal::TERM);
    finished(stopped).await.assert(4, "run it again with --force, which deletes all keys");
    site.kvctl("backup small").await.assert(3, "a restore is running");
    site.kvctl("restore large").await.assert(2, "another restore is running or was interrupted");

    site.kvctl("delete --all --yes").await.json();
    let overtaken = site.spawn_restore("--token-file slow restore large").await;
    site.kvctl("restore large --force --yes").await.json();
    finished(overtaken).await.assert(4, "another restore has started");

    site.kvctl("delete --all --yes").await.json();
    site.kvctl("--token-file slow restore small").await.json();
    assert_eq!(site.count().await, 60);
}

#[tokio::test]
async fn backup_without_the_manager_succeeds_and_says_what_it_omits() {
    let roles = ["manager", "storage"].map(str::to_owned).to_vec();
    let layout = Layout { nodes: 2, roles, ..Layout::default() };
    let mut cluster = Box::pin(start_with_shards("restore", &layout, 4)).await;
    cluster.kill(1).unwrap();
    let dest = cluster.path().join("backups").display().to_string();
    let backup = kvctl_command(&[cluster.endpoint(2)], ["backup", &dest, "--timeout", "10s"]);
    let backup = run(backup, TIMEOUT).await;
    backup.assert(0, "omits the access policy");
    backup.assert(0, "omits the list of settings");
}
