//! Converts the settings for TLS and access control into the options of their packages.

use std::path::{Path, PathBuf};

use annulus_auth::JwtOptions;
use annulus_runtime::Env;
use annulus_tls::{NodeTls, NodeTlsOptions, TlsError, TlsMode};

use super::{Config, Problem};

pub(super) fn is_set(path: &Path) -> bool {
    !path.as_os_str().is_empty()
}

fn optional(path: &Path) -> Option<PathBuf> {
    is_set(path).then(|| path.to_owned())
}

impl Config {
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
        let host =
            |(advertised, listen): (&String, _)| match super::advertised_addr(advertised, listen)
                .rsplit_once(':')
            {
                Some((host, _)) => Some(host.to_owned()),
                None => Some(listen.get().ip())
                    .filter(|ip| !ip.is_unspecified())
                    .map(|ip| ip.to_string()),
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

    pub(super) fn auth_options(&self) -> annulus_auth::Options {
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
        let cases: [(String, &[&str]); 12] = [
            (format!("{tls}{public}"), &[]),
            (format!("{files}tls-peer-ca = 'p'"), &[]),
            (format!("{tls}{public}tls-mode = 'dial'"), &["listen"]),
            (format!("{tls}{public}tls-mode = 'accept'\ninsecure = true"), &[]),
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
