//! Tells a caller who it is, and which permission it lacks.

use annulus_proto::v1;
use annulus_types::{Error, ErrorKind};

use super::Caller;
use crate::authority::Refusal;
use crate::identity::{Identity, TOO_LONG};
use crate::methods::{Requirement, requirement};
use crate::policy::ADMIN;

impl Caller {
    /// Describes the caller's identity and permissions.
    ///
    /// # Errors
    /// `Unauthenticated` if the caller presents an invalid credential, even while access control is off.
    pub fn who_am_i(&self) -> Result<v1::WhoAmIReply, Error> {
        let policy = self.0.authority.policy.load();
        self.check_has_policy(&policy)?;
        let mut reply = v1::WhoAmIReply {
            method: self.0.identity.method().to_owned(),
            enabled: policy.is_enabled(),
            ..Default::default()
        };
        if matches!(self.0.identity, Identity::Anonymous) {
            return Ok(reply);
        }
        let refuse = |why: &str| self.refuse(Refusal::Unauthenticated, "WhoAmI", || why.to_owned());
        let name = self.authenticate(&policy).map_err(refuse)?;
        reply.user = name.trim_ascii().to_owned();
        reply.groups =
            self.membership(&policy, name).map(|it| it.groups.clone()).unwrap_or_default();
        if let Some(source) = &policy.source {
            let is_own =
                |user: &&v1::AuthUser| user.name == name || reply.groups.contains(&user.name);
            reply.roles =
                source.users.iter().filter(is_own).flat_map(|it| it.roles.clone()).collect();
            reply.roles.sort();
            reply.roles.dedup();
            let roles = source.roles.iter().filter(|role| reply.roles.contains(&role.name));
            reply.grants = roles.flat_map(|role| role.grants.clone()).collect();
        }
        if self.is_admin() {
            reply.roles.retain(|role| role != ADMIN);
            reply.roles.insert(0, ADMIN.to_owned());
            reply.grants = vec![v1::PrefixGrant { read: true, write: true, ..Default::default() }];
        }
        if self.0.identity.is_always_admin() {
            reply.privileged_by =
                if self.is_node() { "node" } else { "tls-admin-names" }.to_owned();
        }
        Ok(reply)
    }

    /// The message for an `error` of [`Self::check_method`]. It names what the user lacks, and who can grant it. Of an
    /// invalid credential, it reveals only that it is too long.
    #[must_use]
    pub fn explain(&self, path: &str, error: &Error) -> String {
        let policy = self.0.authority.policy.load();
        let (ErrorKind::Forbidden, Some(name), Some(needed)) =
            (&error.kind, self.name(&policy), requirement(path))
        else {
            return match self.0.identity {
                Identity::Invalid(TOO_LONG) => format!("{error}: {TOO_LONG}"),
                _ => error.to_string(),
            };
        };
        let has_role = self.has_rights(&policy, |it| it.meets(Requirement::User)) == Ok(true);
        let remedy = "an admin can grant a role with `kvctl auth user add USER ROLE`";
        match needed {
            Requirement::AdminCertificate | Requirement::Node => {
                format!("{error}: the call needs {}", needed.describe())
            }
            _ if has_role => {
                format!("{error}: user {name:?} needs {}; {remedy}", needed.describe())
            }
            _ => format!("{error}: user {name:?} has no role; {remedy}"),
        }
    }
}
