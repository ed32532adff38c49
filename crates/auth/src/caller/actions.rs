//! Audits what a caller does. A record always has the caller's own identity, and its `detail` must not contain secrets
//! or values.

use annulus_proto::v1;
use annulus_types::{Error, ErrorKind};

use super::Caller;
use crate::methods::Requirement;

/// The actions that clients perform with ordinary calls.
const DECLARABLE: [&str; 4] = ["delete_range", "import", "export", "restore"];

/// An action in progress. If it is dropped, its result is `Cancelled`, because it goes on without its caller.
#[must_use]
pub struct Action {
    caller: Caller,
    event: &'static str,
    call: String,
    detail: String,
    /// `None` if there is nothing to record.
    result: Option<&'static str>,
    is_limited: bool,
    series: Option<String>,
}

impl Caller {
    /// Starts an administrative action, which is always recorded.
    pub fn action(&self, call: &str, detail: String) -> Action {
        Action {
            caller: self.clone(),
            event: "action",
            call: call.to_owned(),
            detail,
            result: Some(ErrorKind::Cancelled.name()),
            is_limited: false,
            series: None,
        }
    }

    /// Starts an action that ordinary users can perform, so that its records have a rate limit.
    pub fn data_action(&self, call: &str, detail: String) -> Action {
        let mut action = self.action(call, detail);
        action.is_limited = true;
        action
    }

    /// Records an action that the caller says it is starting.
    ///
    /// # Errors
    /// `BadRequest` for an unknown action, and a refusal if the caller has no role.
    pub fn declare(&self, declaration: v1::Declaration) -> Result<(), Error> {
        let Some(call) = DECLARABLE.iter().find(|action| **action == declaration.action) else {
            let message = format!("must be one of {}", DECLARABLE.join(", "));
            return Err(Error::bad_request("declaration.action", message));
        };
        self.check(call, Requirement::User)?;
        let mut action = self.data_action(call, declaration.detail);
        (action.event, action.result) = ("declared", Some("started"));
        Ok(())
    }
}

impl Action {
    /// Marks the action as one of many calls that make up one act. A user's calls with the same `series` and result get
    /// one record per minute.
    pub fn in_series(mut self, series: String) -> Self {
        self.series = Some(series);
        self
    }

    /// Records the action with its error, if it failed.
    pub fn end(mut self, error: Option<&Error>) {
        self.result = Some(error.map_or("ok", |error| error.kind.name()));
    }

    /// Records nothing, because the call is redirected to another node.
    pub fn discard(mut self) {
        self.result = None;
    }
}

impl Drop for Action {
    fn drop(&mut self) {
        let Self { caller, event, call, detail, result: Some(result), is_limited, series } = self
        else {
            return;
        };
        let (audit, policy) = (&caller.0.authority.audit, caller.0.authority.policy.load());
        let user = caller.name(&policy).unwrap_or_default();
        let is_repeat =
            series.as_ref().is_some_and(|it| audit.is_repeat(&[user, call, result, it]));
        if !is_repeat && (!*is_limited || audit.admits_action(user)) {
            caller.record(&policy, event, call, result, detail);
        }
    }
}
