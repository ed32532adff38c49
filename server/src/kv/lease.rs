//! Connects the request path to [`crate::leases`].

use annulus_proto::v1::pipeline_answer::Answer;
use annulus_proto::v1::pipeline_call::Call;
use annulus_types::{Error, ErrorKind, LeaseId, Role, Token};

use super::admit::Context;
use crate::leases::{self, Query, Requester};
use crate::serving::Serving;

/// The number of random tokens that are tried to find a shard that this node leads.
const TOKEN_TRIES: usize = 16;

impl Serving {
    /// Chooses a random shard for a grant that names none. A shard that this node leads saves a redirect.
    pub(super) fn place_lease(&self, call: &mut Call) {
        let Call::GrantLease(grant) = call else { return };
        if grant.token != 0 {
            return;
        }
        for _ in 0..TOKEN_TRIES {
            grant.token = (self.env.random.u64() as u32).max(1);
            let found = self.find(Token(grant.token));
            if found.is_some_and(|(_, group)| group.role().0 == Role::Leader) {
                return;
            }
        }
    }

    /// Serves a keep-alive or an inspection.
    pub(super) async fn query_lease(
        &self,
        context: &Context,
        query: Query,
    ) -> Result<Answer, Error> {
        let caller = &context.caller;
        let is_node = caller.is_node() || !caller.is_enforced();
        let requester =
            Requester { owner: context.lease_owner(), is_admin: caller.is_admin(), is_node };
        let served = Box::pin(leases::serve(self, query, requester, context.deadline)).await;
        if let (Query::KeepAlive(lease), Ok(_)) = (query, &served) {
            self.shards.leader_requests.add(lease.token(), 1);
        }
        served.map(Answer::Lease).map_err(|error| audited(context, error))
    }

    /// Checks that the caller may attach a key with the hash `token` to `lease`, and that the lease is alive.
    pub(super) async fn check_lease(
        &self,
        context: &Context,
        token: Token,
        lease: Option<LeaseId>,
    ) -> Result<(), Error> {
        let Some(lease) = lease else { return Ok(()) };
        let (_, group) = self.locate(token)?;
        Box::pin(async {
            // A follower redirects the caller here, before it would contact the lease's home in vain.
            group.read_grant(false, context.remaining()).await?;
            leases::check_put(self, lease, context.lease_owner(), context.deadline).await
        })
        .await
        .map_err(|error| audited(context, error))
    }

    /// Checks that no other user owns `lease`. A lease that has ended has no owner.
    pub(super) async fn check_lease_owner(
        &self,
        context: &Context,
        lease: LeaseId,
    ) -> Result<(), Error> {
        match leases::check_put(self, lease, context.lease_owner(), context.deadline).await {
            Err(error) if !error.kind.is_lease_ended() => Err(audited(context, error)),
            _ => Ok(()),
        }
    }
}

fn audited(context: &Context, error: Error) -> Error {
    match error.kind {
        ErrorKind::Forbidden => context.caller.refuse_ownership("lease"),
        _ => error,
    }
}
