//! Describes a node's access control settings and files for its diagnostics and for `annulus config check`.

use std::collections::BTreeSet;

use annulus_runtime::Disk;

use super::{Authority, OpenError, Options, read_jwks, unusable_audit_log};
use crate::audit::output::Output;
use crate::jwt::Jwks;

impl Options {
    /// Returns the errors that [`Authority::open`] would find, without creating a file. Blocks on disk I/O.
    #[must_use]
    pub fn check_files(&self, disk: &dyn Disk) -> Vec<OpenError> {
        let audit = self.audit_log.as_ref().and_then(|path| {
            Output::check(path).err().map(|error| unusable_audit_log(path, &error))
        });
        let jwks = self.jwt.as_ref().and_then(|jwt| {
            let reason = read_jwks(disk, jwt).and_then(|file| Jwks::parse(&file, jwt)).err()?;
            Some(OpenError { setting: "jwks-file", path: jwt.jwks_file.clone(), reason })
        });
        audit.into_iter().chain(jwks).collect()
    }
}

impl Authority {
    /// Whether the JWKS file in use has no keys. Such a file is valid, because it is the way to revoke the last key.
    #[must_use]
    pub fn has_empty_jwks(&self) -> bool {
        self.jwks.load().as_deref().is_some_and(Jwks::is_empty)
    }

    /// Returns the settings that all nodes should share, by name. They contain no secret.
    #[must_use]
    pub fn shared_settings(&self, has_tls: bool) -> Vec<(&'static str, String)> {
        let Options { admin_names, node_names, jwt, audit_log, .. } = &self.options;
        let sorted = |names: &[String]| {
            let names: BTreeSet<&str> = names.iter().map(String::as_str).collect();
            Vec::from_iter(names).join(",")
        };
        let audit = if audit_log.is_some() { "set" } else { "not set" };
        let mut settings = vec![("audit-log", audit.to_owned())];
        if has_tls {
            settings.extend([
                ("tls-admin-names", sorted(admin_names)),
                ("tls-node-names", sorted(node_names)),
                ("jwt-issuer", jwt.as_ref().map(|jwt| jwt.issuer.clone()).unwrap_or_default()),
            ]);
        }
        if let (Some(jwt), Some(jwks)) = (jwt, &*self.jwks.load()) {
            settings.extend([
                ("jwt-audience", jwt.audience.clone()),
                ("jwt-roles-claim", jwt.roles_claim.clone()),
                ("jwks-file", jwks.fingerprint()),
            ]);
        }
        settings
    }
}
