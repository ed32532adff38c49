//! The effective caller of an `Admin` request, and the audit record of its outcome.
//!
//! A forwarded request is checked and audited on both nodes, each time with the original user.

use annulus_auth::{Caller, Requirement, requirement};
use annulus_proto::convert::{error_of, status_of};
use annulus_proto::v1;
use annulus_types::{Error, ErrorKind};
use tonic::{Request, Status};

/// A call of an `Admin` method that its user may make.
pub(super) struct Permit {
    pub(super) caller: Caller,
    path: String,
}

impl Permit {
    /// Checks the rights of the user for whom the request is made.
    pub(super) fn check<Q>(
        method: &str,
        request: &Request<Q>,
        header: Option<&v1::RequestHeader>,
    ) -> Result<Self, Status> {
        let path = format!("/annulus.v1.Admin/{method}");
        let check = || -> Result<Caller, Error> {
            let sender = request.extensions().get::<Caller>();
            let sender = sender.ok_or_else(|| Error::refused(ErrorKind::Unauthenticated))?;
            let caller = sender.on_behalf_of(header.map_or("", |it| it.on_behalf_of.as_str()))?;
            caller.check_method(&path)?;
            Ok(caller.into_owned())
        };
        Ok(Self { caller: check().map_err(|error| status_of(&error))?, path })
    }

    /// Runs `work`, and audits it unless monitors may call the method.
    pub(super) async fn audit<R>(
        &self,
        detail: String,
        work: impl Future<Output = Result<R, Status>>,
    ) -> Result<R, Status> {
        if requirement(&self.path) == Some(Requirement::Monitor) {
            return work.await;
        }
        let mut action = self.caller.action(&self.path, detail.clone());
        // A recovery is idempotent, and its progress is followed by repeating the call.
        if self.path.ends_with("/Recover") {
            action = action.in_series(detail);
        }
        let result = work.await;
        action.end(result.as_ref().err().map(error_of).as_ref());
        result
    }
}
