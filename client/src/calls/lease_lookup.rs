//! Lists leases and their keys, and finds the lease of a key. A listing visits the shards in turn, page by page.

use std::time::Duration;

use annulus_proto::convert::ConvertError;
use annulus_proto::v1;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_proto::v1::pipeline_call::Call as Message;
use annulus_types::{LeaseId, Receipt, Revision};
use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _};

use super::{Call, receipt, unexpected_answer};
use crate::client::Client;
use crate::error::Error;

impl Client {
    /// Lists the leases that this client may inspect. A lease that exists throughout the listing appears exactly once.
    ///
    /// The client's deadline applies to each request. The stream ends after an error, for example if a shard is
    /// unavailable, or with `Unimplemented` if a node runs 0.1.3 or older.
    pub fn list_leases(&self) -> BoxStream<'static, Result<ListedLease, Error>> {
        self.list(String::new(), |page| page.leases)
    }

    /// Lists the keys that are attached to a lease, from all shards and in no particular order. It fails like
    /// [`Client::list_leases`], and with `Forbidden` if this client may not inspect the lease or read one of its keys.
    pub fn lease_keys(&self, id: LeaseId) -> BoxStream<'static, Result<Bytes, Error>> {
        self.list(id.to_string(), |page| page.keys)
    }

    fn list<T: Send + 'static>(
        &self,
        keys_of: String,
        entries: fn(Page) -> Vec<T>,
    ) -> BoxStream<'static, Result<T, Error>> {
        let first = v1::ListLeasesRequest { header: None, cursor: None, keys_of };
        let pages = stream::try_unfold(Some((self.clone(), first)), move |next| async move {
            let Some((client, request)) = next else { return Ok::<_, Error>(None) };
            let mut page = client.run(&request, None).await?;
            let follow = |cursor| v1::ListLeasesRequest { cursor: Some(cursor), ..request };
            let next = page.next.take().map(|cursor| (client, follow(cursor)));
            Ok(Some((stream::iter(entries(page)).map(Ok), next)))
        });
        pages.try_flatten().boxed()
    }

    /// Whether a lock's key still has the version `token`, or was updated under the lock's own `lease`. Not part of the
    /// stable API.
    #[doc(hidden)]
    pub async fn holds_lock(
        &self,
        key: &Bytes,
        token: Revision,
        lease: LeaseId,
        deadline: Duration,
    ) -> Result<bool, Error> {
        let found = self.get(key.clone()).deadline(deadline).await?;
        if found.version == token || found.value.is_none() {
            return Ok(found.version == token);
        }
        let request = v1::GetKeyLeaseRequest { header: None, key: key.clone() };
        match self.run(&request, Some(deadline)).await {
            Ok((found, ..)) => Ok(found.is_some_and(|it| it.lease == Some(lease))),
            // A node of release 0.1.3 cannot say whose write it was.
            Err(error) if error.kind == annulus_types::ErrorKind::Unimplemented => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Reads a key together with its lease.
    pub(crate) async fn key_lease(&self, key: Bytes) -> Result<Option<KeyLease>, Error> {
        Ok(self.run(&v1::GetKeyLeaseRequest { header: None, key }, None).await?.0)
    }
}

/// A lease that [`Client::list_leases`] found.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ListedLease {
    /// The lease's id.
    pub id: LeaseId,
    /// The granted TTL.
    pub ttl: Duration,
    /// The time that the lease had left when it was read. Zero if it is about to end.
    pub remaining: Duration,
    /// The user who owns it, or `sha256:` and the start of the name's hash if the user is unknown. `None` if the lease
    /// was granted while access control was off.
    pub owner: Option<String>,
}

pub(crate) struct Page {
    receipt: Receipt,
    leases: Vec<ListedLease>,
    keys: Vec<Bytes>,
    next: Option<v1::LeaseCursor>,
}

pub(crate) struct KeyLease {
    pub(crate) value: Bytes,
    pub(crate) version: Revision,
    pub(crate) lease: Option<LeaseId>,
}

fn lease_id(text: &str) -> Result<LeaseId, ConvertError> {
    text.parse().map_err(|_| ConvertError { field: "lease", problem: "is not a lease id".into() })
}

impl Call for v1::ListLeasesRequest {
    type Output = Page;

    fn message(&self) -> Message {
        Message::ListLeases(self.clone())
    }

    fn decode(&self, answer: Answer, _attempts: u32) -> Result<Page, ConvertError> {
        let Answer::LeasesListed(reply) = answer else { return Err(unexpected_answer(&answer)) };
        let leases = reply.leases.into_iter().map(|listed| {
            Ok(ListedLease {
                id: lease_id(&listed.lease)?,
                ttl: Duration::from_millis(listed.ttl_ms),
                remaining: Duration::from_millis(listed.remaining_ms),
                owner: Some(listed.owner).filter(|owner| !owner.is_empty()),
            })
        });
        let leases = leases.collect::<Result<_, ConvertError>>()?;
        Ok(Page { receipt: receipt(reply.receipt)?, leases, keys: reply.keys, next: reply.next })
    }

    fn receipt(page: &Page) -> &Receipt {
        &page.receipt
    }
}

impl Call for v1::GetKeyLeaseRequest {
    type Output = (Option<KeyLease>, Receipt);

    fn message(&self) -> Message {
        Message::GetKeyLease(self.clone())
    }

    fn decode(&self, answer: Answer, _attempts: u32) -> Result<Self::Output, ConvertError> {
        let Answer::KeyLease(reply) = answer else { return Err(unexpected_answer(&answer)) };
        if crc32fast::hash(&reply.value) != reply.value_crc32 {
            return Err(ConvertError { field: "value_crc32", problem: "checksum mismatch".into() });
        }
        let lease = (!reply.lease.is_empty()).then(|| lease_id(&reply.lease)).transpose()?;
        let found = KeyLease { value: reply.value, version: Revision(reply.version), lease };
        Ok(((reply.version != 0).then_some(found), receipt(reply.receipt)?))
    }

    fn receipt((_, receipt): &Self::Output) -> &Receipt {
        receipt
    }
}
