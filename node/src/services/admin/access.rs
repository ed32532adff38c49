//! The effective caller of an `Admin` request, and the audit record of its outcome.
//!
//! A forwarded request is checked and audited on both nodes, each time with the original user.

use annulus_auth::{Action, Caller, Requirement, requirement};
use annulus_proto::convert::{error_of, status_of};
use annulus_proto::v1;
use annulus_types::{Error, ErrorKind};
use tonic::{Extensions, Status};

/// A call of an `Admin` method that its user may make.
pub(super) struct Permit {
    pub(super) caller: Caller,
    path: String,
}

impl Permit {
    /// Checks the rights of the user for whom the request is made.
    pub(super) fn check(
        method: &str,
        extensions: &Extensions,
        header: Option<&v1::RequestHeader>,
    ) -> Result<Self, Status> {
        let path = format!("/annulus.v1.Admin/{method}");
        let check = || -> Result<Caller, Error> {
            let sender = extensions.get::<Caller>();
            let sender = sender.ok_or_else(|| Error::refused(ErrorKind::Unauthenticated))?;
            let caller = sender.on_behalf_of(header.map_or("", |it| it.on_behalf_of.as_str()))?;
            caller.check_method(&path)?;
            Ok(caller.into_owned())
        };
        Ok(Self { caller: check().map_err(|error| status_of(&error))?, path })
    }

    /// Starts the audit of the call, unless monitors may call the method.
    pub(super) fn begin_audit(&self, detail: String) -> Audit {
        if requirement(&self.path) == Some(Requirement::Monitor) {
            return Audit(None);
        }
        let mut action = self.caller.action(&self.path, detail.clone());
        // A recovery is idempotent, and its progress is followed by repeating the call.
        if self.path.ends_with("/Recover") {
            action = action.in_series(detail);
        }
        Audit(Some(action))
    }

    /// Runs `work`, and audits its outcome.
    pub(super) async fn audit<R>(
        &self,
        detail: String,
        work: impl Future<Output = Result<R, Status>>,
    ) -> Result<R, Status> {
        let audit = self.begin_audit(detail);
        let result = work.await;
        audit.end(result.as_ref().err());
        result
    }
}

/// The audit record of a call in progress, if it needs one.
pub(super) struct Audit(Option<Action>);

impl Audit {
    pub(super) fn end(self, failure: Option<&Status>) {
        if let Some(action) = self.0 {
            action.end(failure.map(error_of).as_ref());
        }
    }
}
