//! The four lease calls. None has an operation id, because all are safe to retry: a repeated grant only leaves an
//! unused lease, which expires.

use std::time::Duration;

use annulus_proto::convert::ConvertError;
use annulus_proto::v1;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_proto::v1::pipeline_call::Call as Message;
use annulus_types::limits::{MAX_LEASE_TTL_MS, MIN_LEASE_TTL_MS};
use annulus_types::{Error, LeaseId, Receipt, token_of};

use super::{Call, receipt, ttl_ms, unexpected_answer};
use crate::client::Client;

impl Client {
    /// Creates a lease that ends unless it is kept alive every `ttl`, which must be between 1 s and one day. To have it
    /// renewed in the background, use [`Client::lease`].
    pub fn grant_lease(&self, ttl: Duration) -> GrantLease {
        // The token is chosen here, so that the request can be routed.
        let token = self.env().random.u64() as u32;
        GrantLease { client: self.clone(), deadline: None, ttl, token }
    }

    /// Restarts the TTL of a lease once.
    pub fn keep_alive(&self, id: LeaseId) -> LeaseCall {
        let request = v1::KeepAliveRequest { header: None, lease: id.to_string() };
        self.lease_call(Message::KeepAlive(request))
    }

    /// Returns the state of a lease without renewing it.
    pub fn inspect_lease(&self, id: LeaseId) -> LeaseCall {
        let request = v1::InspectLeaseRequest { lease: id.to_string(), ..Default::default() };
        self.lease_call(Message::InspectLease(request))
    }

    /// Ends a lease. Its keys are deleted within about a second. Revoking a lease that has ended succeeds.
    pub fn revoke_lease(&self, id: LeaseId) -> LeaseCall {
        self.revoke_lease_for(id, String::new())
    }

    /// Like [`Client::revoke_lease`], but with an audit record that states the `purpose`. Not part of the stable API.
    #[doc(hidden)]
    pub fn revoke_lease_for(&self, id: LeaseId, purpose: String) -> LeaseCall {
        let request = v1::RevokeLeaseRequest { header: None, lease: id.to_string(), purpose };
        self.lease_call(Message::RevokeLease(request))
    }

    fn lease_call(&self, message: Message) -> LeaseCall {
        LeaseCall { client: self.clone(), deadline: None, message }
    }
}

/// The state of a lease. A lease that has ended is not an error.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LeaseStatus {
    /// The lease's id.
    pub id: LeaseId,
    /// False once the lease has expired or was revoked, which is final.
    pub alive: bool,
    /// The granted TTL, or zero if the lease has ended.
    pub ttl: Duration,
    /// Unless it is revoked, the lease lives at least this long from the start of the call.
    pub remaining: Duration,
    /// Where and how the call was served.
    pub receipt: Receipt,
}

/// A request for a new lease, created by [`Client::grant_lease`].
#[derive(Clone, Debug)]
#[must_use = "a call does nothing until it is awaited"]
#[non_exhaustive]
pub struct GrantLease {
    client: Client,
    deadline: Option<Duration>,
    ttl: Duration,
    token: u32,
}

/// A call about an existing lease, created by [`Client::keep_alive`], [`Client::inspect_lease`] or
/// [`Client::revoke_lease`].
#[derive(Clone, Debug)]
#[must_use = "a call does nothing until it is awaited"]
#[non_exhaustive]
pub struct LeaseCall {
    client: Client,
    deadline: Option<Duration>,
    message: Message,
}

awaitable!(GrantLease => LeaseStatus, LeaseCall => LeaseStatus);

impl GrantLease {
    /// Stores the lease in the shard of `key` instead of a random one. Keys in that shard are normally deleted in the
    /// same step that ends the lease.
    pub fn near(mut self, key: impl AsRef<[u8]>) -> Self {
        self.token = token_of(key.as_ref()).0;
        self
    }
}

fn decode_status(answer: Answer) -> Result<LeaseStatus, ConvertError> {
    let Answer::Lease(reply) = answer else { return Err(unexpected_answer(&answer)) };
    let invalid = |_| ConvertError { field: "lease", problem: "is not a lease id".to_owned() };
    Ok(LeaseStatus {
        id: reply.lease.parse().map_err(invalid)?,
        alive: reply.alive,
        ttl: Duration::from_millis(reply.ttl_ms),
        remaining: Duration::from_millis(reply.remaining_ms),
        receipt: receipt(reply.receipt)?,
    })
}

impl Call for GrantLease {
    type Output = LeaseStatus;

    fn check(&self) -> Result<(), Error> {
        let millis = ttl_ms(self.ttl);
        if (MIN_LEASE_TTL_MS..=MAX_LEASE_TTL_MS).contains(&millis) {
            return Ok(());
        }
        let message = format!("must be {MIN_LEASE_TTL_MS} to {MAX_LEASE_TTL_MS} ms, got {millis}");
        Err(Error::bad_request("ttl_ms", message))
    }

    fn message(&self) -> Message {
        // Token 0 would ask the node for a random shard. Token 1 is in the same shard.
        let (ttl_ms, token) = (ttl_ms(self.ttl), self.token.max(1));
        Message::GrantLease(v1::GrantLeaseRequest { header: None, ttl_ms, token })
    }

    fn decode(&self, answer: Answer, _attempts: u32) -> Result<LeaseStatus, ConvertError> {
        decode_status(answer)
    }

    fn receipt(output: &LeaseStatus) -> &Receipt {
        &output.receipt
    }
}

impl Call for LeaseCall {
    type Output = LeaseStatus;

    const REPORTS_UNKNOWN_OUTCOME: bool = true;

    fn message(&self) -> Message {
        self.message.clone()
    }

    fn decode(&self, answer: Answer, _attempts: u32) -> Result<LeaseStatus, ConvertError> {
        decode_status(answer)
    }

    fn receipt(output: &LeaseStatus) -> &Receipt {
        &output.receipt
    }
}
