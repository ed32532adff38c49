//! `annulus certs`: a small CA in a directory, for clusters that have no other source of certificates.
//!
//! Each certificate is a pair of files, `NAME.pem` and `NAME.key`. Existing files are replaced only with `--force`.
//! A certificate is written only if nodes would accept it. The options that use it go to standard output.
//!
//! Exit codes: 2 for a usage error or an unusable certificate, 3 if a file cannot be read or written.

use std::path::{Path, PathBuf};

use annulus_runtime::Clock;
use annulus_text::units::count_in;
use annulus_tls::issue::{Authority, Issued, MAX_SERVER_DAYS, NODE_NAME, Validity, has_expired};
use anyhow::Context as _;
use clap::{Args, Subcommand};

use crate::cluster::{UsageError, exit_code};
use crate::config::DEFAULT_ADMIN;
use crate::out::shell_quote;

const CA: &str = "ca";
const LOCAL_NODE: &str = "node";
const LOCAL_HOSTS: [&str; 3] = ["localhost", "127.0.0.1", "::1"];
const CA_DAYS: u32 = 3_650;
const LEAF_DAYS: u32 = 365;

const EXAMPLES: &str = "\
Examples:
  annulus certs ca
  annulus certs node db1.example.com 10.0.0.1
  annulus certs client admin
  annulus certs client billing --days 30 --force

Keep ca.key private and off the nodes: it can issue a certificate for any node or user.";

// No doc comment here: clap would use it as the help of the enclosing command.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct CertsArgs {
    #[command(subcommand)]
    action: Action,
    /// Directory of the CA and the new files
    #[arg(long, global = true, value_name = "DIR", default_value = "certs")]
    dir: PathBuf,
    /// Validity in days, 1 to 36500 [default: 3650 for `ca` and `dev`, otherwise 365; a node gets at most 825]
    #[arg(long, global = true, value_name = "N", value_parser = count_in(1..=36_500_u32))]
    days: Option<u32>,
    /// Replace existing files
    #[arg(long, global = true)]
    force: bool,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Create a CA: ca.pem and ca.key
    Ca,
    /// Issue a node certificate
    Node {
        /// Every DNS name, wildcard or IP address under which clients and other nodes reach the node
        #[arg(value_name = "HOST", required = true, value_delimiter = ',')]
        hosts: Vec<String>,
        /// File name without the extension [default: the first host]
        #[arg(long, value_name = "NAME")]
        name: Option<String>,
    },
    /// Issue a client certificate; by default, the user `admin` has the admin role
    Client {
        /// The user name
        #[arg(value_name = "USER")]
        user: String,
        /// File name without the extension [default: the user name]
        #[arg(long, value_name = "NAME")]
        name: Option<String>,
    },
    /// Create a CA, a node certificate for localhost and an admin certificate
    Dev,
}

pub(crate) fn run(args: &CertsArgs) -> u8 {
    match args.execute() {
        Ok(()) => 0,
        Err(error) => {
            eprintln!("annulus certs: {error:#}");
            exit_code(&error)
        }
    }
}

impl CertsArgs {
    fn execute(&self) -> anyhow::Result<()> {
        let validity = |default| Validity::days(self.days.unwrap_or(default));
        let invalid = |error| UsageError(format!("{error}"));
        match &self.action {
            Action::Ca => {
                self.check_free(CA)?;
                create_ca(&self.dir, validity(CA_DAYS))?;
                self.report(CA);
                eprintln!("next, run `annulus certs node HOST` and `annulus certs client admin`");
            }
            Action::Node { hosts, name } => {
                let first = hosts.first().map(|host| host.replace('*', "wildcard"));
                let name = name.clone().or(first).unwrap_or_default();
                let ca = self.issuer_for(&name)?;
                let issued = ca.node(hosts, validity(LEAF_DAYS).for_server()).map_err(invalid)?;
                write_verified(&ca, &issued, Some(hosts), &self.dir, &name)?;
                self.report_node(&name);
            }
            Action::Client { user, name } => {
                let is_jwt =
                    ["jwt:", annulus_auth::GROUP_PREFIX].iter().any(|it| user.starts_with(it));
                if user.eq_ignore_ascii_case(NODE_NAME) || is_jwt {
                    let why =
                        format!("{user:?} is reserved for nodes or JWTs; choose another user name");
                    return Err(UsageError(why).into());
                }
                let name = name.as_ref().unwrap_or(user);
                let ca = self.issuer_for(name)?;
                let issued = ca.client(user, validity(LEAF_DAYS)).map_err(invalid)?;
                write_verified(&ca, &issued, None, &self.dir, name)?;
                self.report_client(name);
            }
            Action::Dev => {
                for name in [CA, LOCAL_NODE, DEFAULT_ADMIN] {
                    self.check_free(name)?;
                }
                create_local(&self.dir, validity(CA_DAYS))?;
                self.report(CA);
                self.report_node(LOCAL_NODE);
                self.report_client(DEFAULT_ADMIN);
            }
        }
        Ok(())
    }

    /// Opens the CA, after checking that the files of `name` may be written.
    fn issuer_for(&self, name: &str) -> anyhow::Result<Authority> {
        if name.is_empty() || name.contains('/') || name.eq_ignore_ascii_case(CA) {
            let why = format!("{name:?} cannot be the file name; choose one with --name");
            return Err(UsageError(why).into());
        }
        self.check_free(name)?;
        let [cert, key] = files(&self.dir, CA);
        if !cert.exists() {
            let dir = shell_quote(&self.dir);
            let why =
                format!("there is no CA in {dir}; create it with `annulus certs ca --dir {dir}`");
            return Err(UsageError(why).into());
        }
        Authority::open(&cert, &key).context("cannot use the CA")
    }

    fn check_free(&self, name: &str) -> Result<(), UsageError> {
        match files(&self.dir, name).iter().find(|path| path.exists()) {
            Some(path) if !self.force => {
                let loss = match name {
                    CA => {
                        ", which destroys the CA's key; nodes that trust only this CA refuse new certificates"
                    }
                    _ => " and its key",
                };
                Err(UsageError(format!(
                    "{} exists; pass --force to replace it{loss}",
                    path.display()
                )))
            }
            _ => Ok(()),
        }
    }

    fn quoted_files(&self, name: &str) -> [String; 2] {
        files(&self.dir, name).map(|path| shell_quote(&path))
    }

    fn report(&self, name: &str) {
        let [cert, key] = self.quoted_files(name);
        eprintln!("wrote {cert} and {key}");
    }

    fn report_node(&self, name: &str) {
        self.report(name);
        let ([cert, key], [ca, _]) = (self.quoted_files(name), self.quoted_files(CA));
        if self.days.is_some_and(|days| days > MAX_SERVER_DAYS) {
            eprintln!(
                "note: it is valid for only {MAX_SERVER_DAYS} days, the most that macOS accepts of a server"
            );
        }
        eprintln!("options for `annulus start`:");
        println!("--tls-cert {cert} --tls-key {key} --tls-ca {ca} --tls-node-names {NODE_NAME}");
    }

    fn report_client(&self, name: &str) {
        self.report(name);
        let ([cert, key], [ca, _]) = (self.quoted_files(name), self.quoted_files(CA));
        eprintln!("options for `kvctl` and `annulus init`:");
        println!("--ca {ca} --cert {cert} --key {key}");
    }
}

fn files(dir: &Path, name: &str) -> [PathBuf; 2] {
    ["pem", "key"].map(|extension| dir.join(format!("{name}.{extension}")))
}

/// Writes a node's certificate for `hosts`, or a client's without them, unless it is unusable.
fn write_verified(
    ca: &Authority,
    issued: &Issued,
    hosts: Option<&[String]>,
    dir: &Path,
    name: &str,
) -> anyhow::Result<()> {
    let refused = |error| UsageError(format!("nothing was written: {error}"));
    if let Some(note) = ca.verify(issued, hosts).map_err(refused)? {
        eprintln!("note: {note}");
    }
    Ok(issued.write(dir, name)?)
}

fn create_ca(dir: &Path, validity: Validity) -> anyhow::Result<Authority> {
    // During a rotation two CAs share a bundle, and some TLS libraries tell them apart only by name.
    let ca = Authority::new(&format!("Annulus CA {}", Clock::real().wall_ms()), validity)?;
    ca.issued().write(dir, CA)?;
    Ok(ca)
}

fn create_local(dir: &Path, validity: Validity) -> anyhow::Result<()> {
    issue_local(&create_ca(dir, validity)?, dir, validity, |_| true)
}

fn issue_local(
    ca: &Authority,
    dir: &Path,
    validity: Validity,
    is_wanted: impl Fn(&str) -> bool,
) -> anyhow::Result<()> {
    if is_wanted(LOCAL_NODE) {
        let hosts = LOCAL_HOSTS.map(str::to_owned);
        write_verified(
            ca,
            &ca.node(&hosts, validity.for_server())?,
            Some(&hosts),
            dir,
            LOCAL_NODE,
        )?;
    }
    if is_wanted(DEFAULT_ADMIN) {
        write_verified(ca, &ca.client(DEFAULT_ADMIN, validity)?, None, dir, DEFAULT_ADMIN)?;
    }
    Ok(())
}

/// Creates those certificates of `annulus certs dev` that are missing, and renews an expired node certificate.
pub(crate) fn ensure_local(dir: &Path) -> anyhow::Result<()> {
    let is_missing = |name: &str| !dir.join(format!("{name}.pem")).exists();
    let has_node_expired = has_expired(&files(dir, LOCAL_NODE)[0]).unwrap_or(false);
    let is_wanted = |name: &str| is_missing(name) || (name == LOCAL_NODE && has_node_expired);
    let validity = Validity::days(CA_DAYS);
    if is_missing(CA) {
        create_local(dir, validity)?;
    } else if is_wanted(LOCAL_NODE) || is_wanted(DEFAULT_ADMIN) {
        let [cert, key] = files(dir, CA);
        issue_local(&Authority::open(&cert, &key)?, dir, validity, is_wanted)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct Line {
        #[command(flatten)]
        certs: CertsArgs,
    }

    #[test]
    fn files_are_replaced_only_with_force_and_reserved_names_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        for (line, code) in [
            ("client app", 2),
            ("ca", 0),
            ("ca", 2),
            ("dev", 2),
            ("client app", 0),
            ("client app", 2),
            ("client app --force", 0),
            ("client Annulus-Node", 2),
            ("client jwt:app", 2),
            ("client ca --force", 2),
            ("client a/b", 2),
            ("client a/b --name b", 0),
            ("node db1:7400", 2),
            ("node *.com --name bad", 2),
            ("node *.example.com,10.0.0.1", 0),
        ] {
            let words = ["certs", "--dir", dir.path().to_str().unwrap()].into_iter();
            let args = Line::try_parse_from(words.chain(line.split(' '))).unwrap().certs;
            assert_eq!(run(&args), code, "{line}");
        }
        let words = ["certs", "--dir", dir.path().to_str().unwrap(), "ca"];
        let refusal = Line::try_parse_from(words).unwrap().certs.execute().unwrap_err();
        assert!(refusal.to_string().contains("destroys the CA's key"), "{refusal}");
        assert!(dir.path().join("wildcard.example.com.key").exists());
        assert!(files(dir.path(), "bad").iter().all(|path| !path.exists()));
    }

    #[test]
    fn dev_cluster_renews_its_expired_node_certificate() {
        let dir = tempfile::tempdir().unwrap();
        let ca = create_ca(dir.path(), Validity::days(CA_DAYS)).unwrap();
        let expired = ca.node(&LOCAL_HOSTS, Validity::between(1, 2)).unwrap();
        expired.write(dir.path(), LOCAL_NODE).unwrap();
        let [cert, _] = files(dir.path(), LOCAL_NODE);
        assert!(has_expired(&cert).unwrap());
        ensure_local(dir.path()).unwrap();
        assert!(!has_expired(&cert).unwrap());
    }
}
