//! Converts the settings into the options of the node, of TLS and of access control.

use std::path::{Path, PathBuf};

use annulus_auth::JwtOptions;
use annulus_runtime::Env;
use annulus_tls::{NodeTls, NodeTlsOptions, TlsError, TlsMode};
use annulus_types::NodeId;

use super::listen::ListenAddr;
use super::problem::Problem;
use super::schema::{Config, ConsoleKeys, Role, Timing};

pub(super) fn is_set(path: &Path) -> bool {
    !path.as_os_str().is_empty()
}

fn optional(path: &Path) -> Option<PathBuf> {
    is_set(path).then(|| path.to_owned())
}

/// The address to advertise. Empty means the bound address.
fn advertised_addr(advertised: &str, listen: &ListenAddr) -> String {
    if advertised.is_empty() { listen.name().unwrap_or_default() } else { advertised }.to_owned()
}

impl Config {
    /// Converts the settings. The caller sets `tls` from [`Config::open_tls`].
    #[must_use]
    pub fn node_options(&self) -> annulus_node::Options {
        let memory = annulus_node::MemoryBudget::of(self.memory.budget().0);
        annulus_node::Options {
            node_id: NodeId(self.node_id),
            data_dir: self.data_dir.clone(),
            listen: self.listen.get(),
            peer_listen: self.peer_listen.get(),
            http_listen: self.http_listen.get(),
            advertise: advertised_addr(&self.advertise, &self.listen),
            peer_advertise: advertised_addr(&self.peer_advertise, &self.peer_listen),
            join: self.join.clone(),
            zone: self.zone.clone(),
            weight: self.weight.0,
            is_storage: self.roles.contains(&Role::Storage),
            is_manager: self.roles.contains(&Role::Manager),
            engine: self.engine,
            timing: self.timing(),
            memory,
            engine_override: None,
            log_budget: self.wal.budget.0,
            log: annulus_wal::Options {
                segment_bytes: self.wal.segment_bytes.0,
                tail_bytes: memory.log_tail,
                checked_bytes: self.checked_log_bytes(),
            },
            snapshot_rate: self.snapshot_rate.0,
            log_driver: std::sync::Arc::new(annulus_node::LogThread),
            verify_interval: (!self.verify_every.get().is_zero()).then(|| self.verify_every.get()),
            slow_apply: std::time::Duration::from_millis(self.unsafe_slow_apply_ms),
            ignores_broken_links: false,
            target_machine_version: self.unsafe_machine_version,
            tls: None,
            auth: self.auth_options(),
            console_keys: (self.console_keys != ConsoleKeys::Auto)
                .then_some(self.console_keys == ConsoleKeys::On),
            http_kv: self.http_kv,
            http_hosts: self.http_hosts.clone(),
            observer: annulus_server::kv::ObserverOptions {
                has_metrics: self.request_metrics,
                slow_request: Some(self.slow_request.get()).filter(|span| !span.is_zero()),
            },
        }
    }

    /// How many bytes of the write-ahead log are read in full and verified at startup.
    fn checked_log_bytes(&self) -> u64 {
        annulus_wal::Options::default().checked_bytes.min(self.wal.budget.0 / 4)
    }

    /// Converts the timing settings to the type that the Raft layer uses.
    pub(super) fn timing(&self) -> annulus_peers::Timing {
        let Timing { heartbeat, election_min, lease, ping } = &self.timing;
        annulus_peers::Timing {
            heartbeat: heartbeat.get(),
            election_min: election_min.get(),
            lease: lease.get(),
            ping: ping.get(),
            // The other timing values are not configurable, and nodes need not agree on them.
            ..annulus_peers::Timing::default()
        }
    }

    /// Whether the node refuses plain text.
    #[must_use]
    pub fn requires_tls(&self) -> bool {
        is_set(&self.tls_cert) && self.tls_mode == TlsMode::Require
    }

    /// Reads the TLS files, if TLS is on.
    pub fn open_tls(&self, env: &Env) -> Result<Option<NodeTls>, TlsError> {
        let options = optional(&self.tls_cert).map(|cert| NodeTlsOptions {
            cert,
            key: self.tls_key.clone(),
            ca: self.tls_ca.clone(),
            peer_ca: optional(&self.tls_peer_ca),
            node_names: self.tls_node_names.clone(),
            mode: self.tls_mode,
            hosts: self.advertised_hosts(),
        });
        options.map(|options| NodeTls::open(env, options)).transpose()
    }

    /// Returns the hosts at which clients and other nodes are told to reach this node.
    fn advertised_hosts(&self) -> Vec<String> {
        let ports = [(&self.advertise, &self.listen), (&self.peer_advertise, &self.peer_listen)];
        let host = |(advertised, listen): (&String, _)| match advertised_addr(advertised, listen)
            .rsplit_once(':')
        {
            Some((host, _)) => Some(host.to_owned()),
            None => {
                Some(listen.get().ip()).filter(|ip| !ip.is_unspecified()).map(|ip| ip.to_string())
            }
        };
        let mut hosts: Vec<_> = ports.into_iter().filter_map(host).collect();
        hosts.dedup();
        hosts
    }

    /// Returns why a node could not currently use its TLS files.
    #[must_use]
    pub fn tls_problem(&self, env: &Env) -> Option<Problem> {
        let error = self.open_tls(env).err()?;
        Some(Problem { setting: "tls".to_owned(), reason: error.to_string() })
    }

    fn auth_options(&self) -> annulus_auth::Options {
        annulus_auth::Options {
            requires_tls: self.requires_tls(),
            admin_names: self.tls_admin_names.clone(),
            node_names: self.tls_node_names.clone(),
            jwt: optional(&self.jwks_file).map(|jwks_file| JwtOptions {
                jwks_file,
                issuer: self.jwt_issuer.clone(),
                audience: self.jwt_audience.clone(),
                roles_claim: self.jwt_roles_claim.clone(),
            }),
            audit_log: optional(&self.audit_log),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problems(toml: &str) -> Vec<String> {
        let config: Config =
            toml::from_str(&format!("node-id = 1\ndata-dir = 'd'\n{toml}")).unwrap();
        let problems = config.validate().err().into_iter().flat_map(|errors| errors.problems);
        problems.map(|problem| problem.setting).collect()
    }

    #[test]
    fn incomplete_security_settings_are_rejected() {
        let files = "tls-cert = 'c'\ntls-key = 'k'\ntls-ca = 'a'\n";
        let tls = format!("{files}tls-node-names = ['n']\n");
        let public = "listen = '0.0.0.0:7400'\n";
        let cases: [(String, &[&str]); 13] = [
            (format!("{tls}{public}"), &[]),
            (format!("{files}tls-peer-ca = 'p'"), &[]),
            (format!("{tls}{public}tls-mode = 'dial'"), &["listen"]),
            (format!("{tls}{public}tls-mode = 'accept'\ninsecure = true"), &[]),
            ("http-hosts = ['a.b', 'a.b:80', '*.b', '']".to_owned(), &["http-hosts"; 3]),
            ("tls-cert = 'c'".to_owned(), &["tls-key", "tls-ca", "tls-node-names"]),
            ("tls-ca = 'a'\ntls-mode = 'dial'".to_owned(), &["tls-ca", "tls-mode"]),
            (format!("{files}tls-node-names = ['*', '*.a', '']"), &["tls-node-names"; 2]),
            (format!("{tls}tls-admin-names = ['*.a', ' b']"), &["tls-admin-names"; 2]),
            (format!("{tls}jwks-file = 'j'"), &["jwt-issuer", "jwt-audience"]),
            (format!("{tls}jwt-roles-claim = 'groups'"), &["jwt-roles-claim"]),
            (format!("{tls}jwt-issuer = 'i'"), &["jwt-issuer"]),
            ("jwks-file = 'j'\njwt-issuer = 'i'\njwt-audience = 'a'".to_owned(), &["jwks-file"]),
        ];
        for (toml, expected) in cases {
            assert_eq!(problems(&toml), expected, "{toml}");
        }
    }
}
