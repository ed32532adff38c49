//! Certificates and an access policy for a test cluster, set up the way an operator would.
//!
//! One directory holds the CA bundle, a certificate that all nodes share, and the certificates of [`ADMIN`] and
//! [`USER`]. Nodes and clients read these files, so replacing them rotates the certificates.

use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::process::Output;
use std::time::Duration;

use annulus_client::{Client, ClientTls};
use annulus_tls::issue::{Authority, NODE_NAME, Validity};
use anyhow::{Context as _, Result, ensure};

use crate::cluster::{Cluster, READY};
use crate::process::{WorkDir, wait_for};

/// The default name of a certificate that always has the admin role.
pub const ADMIN: &str = "admin";
/// A user who may only read and write one prefix.
pub const USER: &str = "app";

#[derive(Debug)]
pub struct Certificates {
    dir: WorkDir,
}

/// Creates a CA for certificates that are valid for a day.
pub fn authority(name: &str) -> Result<Authority> {
    Ok(Authority::new(name, Validity::days(1))?)
}

impl Certificates {
    /// Writes all files, with `ca` as the only CA.
    pub fn new(ca: &Authority) -> Result<Self> {
        let certificates = Self { dir: WorkDir::new("certificates")? };
        certificates.trust(&[ca])?;
        certificates.issue(ca)?;
        Ok(certificates)
    }

    /// Replaces the CA bundle.
    pub fn trust(&self, authorities: &[&Authority]) -> Result<()> {
        let pems: Vec<_> = authorities.iter().map(|ca| ca.issued().cert_pem.as_str()).collect();
        let mut bundle = authorities.first().context("a bundle needs a CA")?.issued().clone();
        bundle.cert_pem = pems.concat();
        Ok(bundle.write(self.dir.path(), "ca")?)
    }

    /// Replaces the certificates of the nodes and of both users.
    pub fn issue(&self, ca: &Authority) -> Result<()> {
        ca.node(&["127.0.0.1"], Validity::days(1))?.write(self.dir.path(), "node")?;
        for user in [ADMIN, USER] {
            ca.client(user, Validity::days(1))?.write(self.dir.path(), user)?;
        }
        Ok(())
    }

    fn file(&self, name: &str, extension: &str) -> PathBuf {
        self.dir.path().join(name).with_extension(extension)
    }

    /// The flags `{start}ca`, `{start}cert` and `{start}key` for one certificate.
    fn flags(&self, start: &str, name: &str) -> Vec<String> {
        let files = [("ca", "ca", "pem"), ("cert", name, "pem"), ("key", name, "key")];
        let flag = |(flag, name, extension)| {
            format!("{start}{flag}={}", self.file(name, extension).display())
        };
        files.map(flag).to_vec()
    }

    /// The flags of `annulus start` for a TLS mode.
    #[must_use]
    pub fn node_flags(&self, mode: &str) -> Vec<String> {
        let rest = vec![format!("--tls-node-names={NODE_NAME}"), format!("--tls-mode={mode}")];
        [self.flags("--tls-", "node"), rest].concat()
    }

    /// The flags that make `kvctl` use the administrator's certificate.
    #[must_use]
    pub fn admin_flags(&self) -> Vec<String> {
        self.flags("--", ADMIN)
    }

    /// The TLS settings of a client with the certificate of `user`.
    pub fn client_tls(&self, user: &str) -> Result<ClientTls> {
        let tls = ClientTls::from_ca_file(self.file("ca", "pem"))?;
        Ok(tls.identity_files(self.file(user, "pem"), self.file(user, "key"))?)
    }

    /// Connects a client that has a token and no certificate.
    pub async fn token_client(&self, cluster: &Cluster, token: &str) -> Result<Client> {
        let tls = ClientTls::from_ca_file(self.file("ca", "pem"))?;
        Ok(Client::builder().endpoints(cluster.endpoints()).tls(tls).token(token).connect().await?)
    }
}

/// Runs `kvctl` against a cluster.
#[derive(Debug)]
pub struct Operator {
    program: PathBuf,
    endpoints: String,
    /// Further global flags, such as [`Certificates::admin_flags`].
    pub flags: Vec<String>,
}

impl Operator {
    #[must_use]
    pub fn new(program: &Path, cluster: &Cluster, flags: Vec<String>) -> Self {
        Self { program: program.to_owned(), endpoints: cluster.endpoints().join(","), flags }
    }

    /// Runs a command, whose words are separated by spaces, and accepts any exit code.
    pub(crate) async fn attempt(&self, command: &str) -> Result<Output> {
        let mut kvctl = tokio::process::Command::new(&self.program);
        kvctl.args(["kvctl", "--endpoints", &self.endpoints]).args(&self.flags);
        let running = kvctl.args(command.split(' ')).kill_on_drop(true).output();
        let output = tokio::time::timeout(READY, running).await;
        Ok(output.with_context(|| format!("kvctl {command} timed out"))??)
    }

    /// Runs a command, whose words are separated by spaces, and returns its output.
    pub async fn run(&self, command: &str) -> Result<String> {
        let output = self.attempt(command).await?;
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "kvctl {command} failed: {}", errors.trim());
        Ok(String::from_utf8(output.stdout)?.trim().to_owned())
    }

    /// Like [`Operator::run`], with a timeout for each request, and parses the JSON output.
    pub(crate) async fn json(&self, timeout: Duration, command: &str) -> Result<serde_json::Value> {
        let command = format!("-o json --timeout {}ms {command}", timeout.as_millis());
        Ok(serde_json::from_str(&self.run(&command).await?)?)
    }

    /// Changes a setting of the cluster, and retries until the manager has accepted it.
    pub(crate) async fn set(&self, setting: &str, value: impl Display) -> Result<()> {
        let command = format!("settings set {setting} {value} --yes");
        wait_for("the manager accepts the setting", READY, || self.run(&command)).await.map(drop)
    }

    /// Creates both users, without enforcing the policy. Returns a token of [`USER`], who gets access to `prefix`.
    pub async fn create_users(&self, prefix: &str) -> Result<String> {
        self.run(&format!("auth user add {ADMIN} admin --yes")).await?;
        self.run(&format!("auth role grant data readwrite --prefix {prefix} --yes")).await?;
        self.run(&format!("auth user add {USER} data --yes")).await?;
        self.run(&format!("auth token create {USER} --yes -o value")).await
    }

    /// Enables access control, and checks that `user` is then refused outside its prefix.
    pub async fn enable_auth(&self, user: &Client) -> Result<()> {
        self.run("auth enable --yes").await?;
        let refusal = user.get("forbidden").await.err().map(|error| error.kind);
        let is_refused = refusal == Some(annulus_client::ErrorKind::Forbidden);
        ensure!(
            is_refused,
            "a read outside the user's prefix should be forbidden, got {refusal:?}"
        );
        Ok(())
    }
}
