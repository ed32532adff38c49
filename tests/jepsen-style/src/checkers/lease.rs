//! Lease checker: a lease outlives every promise to its holder, and its keys do not outlive the lease.
//!
//! A *promise* says that the lease lives until some time, unless it is revoked. Any sign of its end that arrived before
//! that time, and before a revocation was sent, is a violation. Each key is written once, so a key that is missing
//! after its acknowledged put is such a sign. All leases have ended when the run does, so no key may remain.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

use super::Violations;
use crate::journal::Entry;

/// An operation on the lease with the given number. One process makes all calls for a lease, one after the other.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Call {
    pub lease: u64,
    pub action: Action,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Action {
    Grant,
    KeepAlive,
    Inspect,
    /// Asks the client library whether the holder may still rely on the lease.
    AskHandle,
    Revoke,
    Put {
        key: u64,
    },
    Get {
        key: u64,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Response {
    /// The call succeeded, and says nothing about the lease's remaining time.
    Done,
    /// The lease lives at least this long after the call was invoked.
    Promised { ms: u64 },
    /// The cluster reported that the lease has ended.
    Ended,
    /// The key does not exist.
    Absent,
}

/// The evidence that a check has verified.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    pub promises: u64,
    /// Leases whose end was observed without a revocation.
    pub expired: u64,
    pub revoked: u64,
    pub keys: u64,
}

#[derive(Default)]
struct Observed {
    promised_until_us: u64,
    is_revoked: bool,
    /// The arrival of the first sign that the lease had expired.
    expired_us: Option<u64>,
    keys: BTreeSet<u64>,
}

/// Checks a history in invocation order. `remaining` has the keys that still existed long after all leases had ended.
pub fn check(
    history: &[Entry<Call, Response>],
    remaining: &[String],
) -> Result<Summary, Violations> {
    let (mut leases, mut summary) = (BTreeMap::<u64, Observed>::new(), Summary::default());
    for op in history {
        let lease = leases.entry(op.call.lease).or_default();
        lease.is_revoked |= op.call.action == Action::Revoke;
        let Some((response, at_us)) = op.response() else { continue };
        match (op.call.action, *response) {
            (_, Response::Promised { ms }) => {
                summary.promises += 1;
                lease.promised_until_us = lease.promised_until_us.max(op.invoked_us + ms * 1_000);
            }
            (Action::Put { key }, Response::Done) => {
                summary.keys += 1;
                lease.keys.insert(key);
            }
            (Action::Get { key }, Response::Absent) if !lease.keys.contains(&key) => {}
            (_, Response::Ended | Response::Absent) if !lease.is_revoked => {
                lease.expired_us = lease.expired_us.or(Some(at_us));
            }
            _ => {}
        }
    }
    let mut violations = Vec::new();
    for (number, Observed { promised_until_us, is_revoked, expired_us, .. }) in leases {
        summary.revoked += u64::from(is_revoked);
        let Some(expired_us) = expired_us else { continue };
        summary.expired += 1;
        if expired_us < promised_until_us {
            violations.push(format!(
                "lease {number} ended early: by {expired_us} us, but it was promised until {promised_until_us} us"
            ));
        }
    }
    violations.extend(remaining.iter().map(|key| format!("{key} outlived its lease")));
    Violations::verdict(violations).map(|()| summary)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checkers::in_sequence;
    use crate::journal::Completion;

    const PUT: (Action, Response) = (Action::Put { key: 0 }, Response::Done);
    const MISSING: (Action, Response) = (Action::Get { key: 0 }, Response::Absent);
    const RENEWED: (Action, Response) = (Action::KeepAlive, Response::Promised { ms: 750 });
    const HELD: (Action, Response) = (Action::AskHandle, Response::Promised { ms: 0 });

    fn passes(steps: &[(Action, Response)]) -> bool {
        let op = |&(action, response)| (Call { lease: 1, action }, Completion::Ok(response));
        check(&in_sequence(steps.iter().map(op)), &[]).is_ok()
    }

    #[test]
    fn lease_may_end_only_after_its_promises_or_a_revocation() {
        assert!(passes(&[PUT, HELD, MISSING]));
        assert!(passes(&[RENEWED, MISSING]), "the key was never written");
        assert!(passes(&[PUT, RENEWED, (Action::Revoke, Response::Done), MISSING]));
        assert!(!passes(&[PUT, RENEWED, MISSING]));
        assert!(!passes(&[PUT, MISSING, HELD]));
        assert!(!passes(&[(Action::Inspect, Response::Ended), RENEWED]));
    }

    #[test]
    fn remaining_key_is_a_violation() {
        assert!(check(&[], &["leased/1/0".to_owned()]).is_err());
    }
}
