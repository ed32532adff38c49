//! The table of `Kv` calls: the only place that says what kind of call each RPC is.
//!
//! Clients decide from it how to route and retry a call. Nodes decide from it which keys to check and how to label
//! metrics. Both generate their dispatch code from it with [`for_each_call!`](crate::for_each_call), so an RPC
//! without a row does not compile, and neither does a row without an implementation.
//!
//! This module is shared by our client and server. It is not part of the stable interface.

use annulus_types::{LeaseId, Token, token_of};
use bytes::Bytes;

use crate::v1;
use crate::v1::pipeline_answer::Answer;
use crate::v1::pipeline_call::Call;

/// Invokes a macro with the table of calls.
///
/// A row has the RPC with its request and reply, their variants of `PipelineCall` and `PipelineAnswer`, and then the
/// [`Effect`], the [`Routing`], the minimum state machine version and the request fields that hold keys. The first
/// field selects the shard; it may be a token or a lease id instead of a key. The rows after the `;` cannot be pipelined.
#[doc(hidden)]
#[macro_export]
macro_rules! for_each_call {
    ($($callback:ident)::+ $(, $argument:tt)?) => {
        $($callback)::+! { $($argument)?
            get(GetRequest) -> GetReply, Get -> Found
                { Read, Consistency, 1, key }
            scan_slices(ScanSlicesRequest) -> ScanSlicesReply, ScanSlices -> Scanned
                { Read, Consistency, 1, token }
            put(PutRequest) -> WriteReply, Put -> Written
                { Mutation, Leader, 1, key }
            delete(DeleteRequest) -> WriteReply, Delete -> Written
                { Mutation, Leader, 1, key }
            cas(CasRequest) -> WriteReply, Cas -> Written
                { Mutation, Leader, 1, key }
            incr(IncrRequest) -> IncrReply, Incr -> Counted
                { Mutation, Leader, 1, key }
            incr_with_ttl(IncrWithTtlRequest) -> IncrReply, IncrWithTtl -> Counted
                { Mutation, Leader, 3, key }
            append(AppendValueRequest) -> IncrReply, Append -> Counted
                { Mutation, Leader, 3, prefix }
            batch(BatchRequest) -> BatchReply, Batch -> BatchWritten
                { Mutation, Leader, 1, keys, guard_keys }
            purge(PurgeRequest) -> PurgeReply, Purge -> Purged
                { Mutation, Leader, 3, keys }
            advance(AdvanceRequest) -> AdvanceReply, Advance -> Advanced
                { Control, Leader, 3, token }
            open_writer(OpenWriterRequest) -> OpenWriterReply, OpenWriter -> WriterOpened
                { Control, Leader, 1, token }
            close_writer(CloseWriterRequest) -> CloseWriterReply, CloseWriter -> WriterClosed
                { Control, Leader, 1, token }
            op_status(OpStatusRequest) -> OpStatusReply, OpStatus -> OpStatus
                { Control, Leader, 1, token }
            grant_lease(GrantLeaseRequest) -> LeaseReply, GrantLease -> Lease
                { Control, Leader, 3, token }
            keep_alive(KeepAliveRequest) -> LeaseReply, KeepAlive -> Lease
                { Read, Leader, 3, lease }
            inspect_lease(InspectLeaseRequest) -> LeaseReply, InspectLease -> Lease
                { Read, Leader, 3, lease }
            revoke_lease(RevokeLeaseRequest) -> LeaseReply, RevokeLease -> Lease
                { Control, Leader, 3, lease }
            list_leases(ListLeasesRequest) -> ListLeasesReply, ListLeases -> LeasesListed
                { Read, Leader, 3, cursor }
            get_key_lease(GetKeyLeaseRequest) -> GetKeyLeaseReply, GetKeyLease -> KeyLease
                { Read, Leader, 3, key }
            txn(TxnRequest) -> TxnReply, Txn -> Transacted
                { Mutation, Leader, 4, items, guards }
            txn_get(TxnGetRequest) -> TxnGetReply, TxnGet -> TxnRead
                { Read, Leader, 4, keys }
            txn_step(TxnStepRequest) -> TxnStepReply, TxnStep -> TxnStepped
                { Control, Leader, 4, token }
            expire(ExpireRequest) -> WriteReply, Expire -> Written
                { Mutation, Leader, 4, key }
            open_snapshot(OpenSnapshotRequest) -> OpenSnapshotReply, OpenSnapshot -> SnapshotOpened
                { Read, Leader, 1, ttl_ms }
            ;
            multi_get(MultiGetRequest) -> MultiGetReply
                { Read, Consistency, 1, keys }
            scan(ScanRequest) -> ScanReply
                { Read, Consistency, 1, range }
            count(CountRequest) -> CountReply
                { Read, Consistency, 1, range }
            delete_range(DeleteRangeRequest) -> DeleteRangeReply
                { Mutation, Leader, 3, range }
            close_snapshot(CloseSnapshotRequest) -> CloseSnapshotReply
                { Read, Consistency, 1, snapshot }
        }
    };
}

/// The effect of a call on its shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Effect {
    /// Changes nothing and does not go through the log.
    Read,
    /// Changes keys. After an unknown outcome it may be retried only with an operation id (W3).
    Mutation,
    /// Goes through the log but changes no key, such as opening a writer. It is always safe to retry.
    Control,
}

// Other crates use these methods instead of matching, so that a new variant must be classified here.
impl Effect {
    #[must_use]
    pub fn uses_log(self) -> bool {
        match self {
            Self::Read => false,
            Self::Mutation | Self::Control => true,
        }
    }

    #[must_use]
    pub fn is_mutation(self) -> bool {
        match self {
            Self::Mutation => true,
            Self::Read | Self::Control => false,
        }
    }
}

/// Which replicas can execute a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Routing {
    /// Only the leader of the shard's group.
    Leader,
    /// Any replica that satisfies the consistency in the request header.
    Consistency,
}

impl Routing {
    #[must_use]
    pub fn needs_leader(self) -> bool {
        match self {
            Self::Leader => true,
            Self::Consistency => false,
        }
    }
}

/// The static properties of a call.
#[derive(Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CallSpec {
    /// The position in [`CALLS`].
    pub index: usize,
    /// The RPC name in snake case.
    pub name: &'static str,
    pub effect: Effect,
    pub routing: Routing,
    /// The lowest state machine version that can apply the call (W8).
    pub min_machine_version: u16,
}

/// A request to the `Kv` service: a [`Call`], or a request that cannot be pipelined.
pub trait KvRequest {
    fn spec(&self) -> &'static CallSpec;

    /// Visits every key that the request touches, with the name of its field, and stops at the first error.
    fn try_for_each_key<E>(
        &self,
        visit: impl FnMut(&'static str, &Bytes) -> Result<(), E>,
    ) -> Result<(), E>;

    /// The request header. A pipelined call has none; it uses the header of its `PipelineSection`.
    fn header(&self) -> Option<&v1::RequestHeader>;

    /// The request header, which is added if it is absent.
    fn ensure_header(&mut self) -> &mut v1::RequestHeader;
}

/// A request that can be pipelined, and so has a variant in [`Call`].
pub trait Pipelined {
    type Reply;

    fn into_call(self) -> Call;
    fn answer(reply: Self::Reply) -> Answer;
    /// Extracts this request's reply. Returns `None` if the answer is an error or belongs to another kind of call.
    fn reply(answer: Answer) -> Option<Self::Reply>;
}

/// A request field that selects a shard.
trait KeyField {
    fn keys(&self) -> impl Iterator<Item = &Bytes> {
        std::iter::empty()
    }

    fn token(&self) -> Token {
        self.keys().next().map(|key| token_of(key)).unwrap_or_default()
    }
}

impl KeyField for Bytes {
    fn keys(&self) -> impl Iterator<Item = &Bytes> {
        std::iter::once(self)
    }
}

impl KeyField for Vec<Bytes> {
    fn keys(&self) -> impl Iterator<Item = &Bytes> {
        self.iter()
    }
}

impl KeyField for Vec<v1::TxnItem> {
    fn keys(&self) -> impl Iterator<Item = &Bytes> {
        self.iter().map(|item| &item.key)
    }
}

impl KeyField for Vec<v1::TxnGuard> {
    fn keys(&self) -> impl Iterator<Item = &Bytes> {
        self.iter().map(|guard| &guard.key)
    }
}

impl KeyField for Option<v1::KeyRange> {}

/// The TTL of a snapshot, which is opened at token 0.
impl KeyField for u64 {}

impl KeyField for u32 {
    fn token(&self) -> Token {
        Token(*self)
    }
}

impl KeyField for Option<v1::LeaseCursor> {
    fn token(&self) -> Token {
        Token(self.as_ref().map_or(0, |cursor| cursor.token))
    }
}

/// A lease id. A malformed one is rejected wherever it is routed.
impl KeyField for String {
    fn token(&self) -> Token {
        self.parse().map(|lease: LeaseId| lease.token()).unwrap_or_default()
    }
}

macro_rules! specs {
    ($($rpc:ident $request:ident { $effect:ident, $routing:ident, $version:literal, $($field:ident),+ })+) => {
        #[expect(clippy::enum_variant_names, reason = "named after the request types")]
        enum Index { $($request),+ }

        /// All calls of the `Kv` service.
        pub static CALLS: &[CallSpec] = &[$(CallSpec {
            index: Index::$request as usize,
            name: stringify!($rpc),
            effect: Effect::$effect,
            routing: Routing::$routing,
            min_machine_version: $version,
        }),+];

        $(impl KvRequest for v1::$request {
            fn spec(&self) -> &'static CallSpec {
                &CALLS[Index::$request as usize]
            }

            fn try_for_each_key<E>(
                &self,
                mut visit: impl FnMut(&'static str, &Bytes) -> Result<(), E>,
            ) -> Result<(), E> {
                $(self.$field.keys().try_for_each(|key| visit(stringify!($field), key))?;)+
                Ok(())
            }

            fn header(&self) -> Option<&v1::RequestHeader> {
                self.header.as_ref()
            }

            fn ensure_header(&mut self) -> &mut v1::RequestHeader {
                self.header.get_or_insert_default()
            }
        })+
    };
}

macro_rules! calls {
    (
        $($rpc:ident($request:ident) -> $reply:ident, $call:ident -> $answer:ident
            { $effect:ident, $routing:ident, $version:literal, $first:ident $(, $field:ident)* })+ ;
        $($unary_rpc:ident($unary_request:ident) -> $unary_reply:ident $unary_spec:tt)+
    ) => {
        specs! {
            $($rpc $request { $effect, $routing, $version, $first $(, $field)* })+
            $($unary_rpc $unary_request $unary_spec)+
        }

        $(impl Pipelined for v1::$request {
            type Reply = v1::$reply;

            fn into_call(self) -> Call {
                Call::$call(self)
            }

            fn answer(reply: v1::$reply) -> Answer {
                Answer::$answer(reply)
            }

            fn reply(answer: Answer) -> Option<v1::$reply> {
                if let Answer::$answer(reply) = answer { Some(reply) } else { None }
            }
        })+

        impl KvRequest for Call {
            fn spec(&self) -> &'static CallSpec {
                match self { $(Self::$call(request) => request.spec()),+ }
            }

            fn try_for_each_key<E>(
                &self,
                visit: impl FnMut(&'static str, &Bytes) -> Result<(), E>,
            ) -> Result<(), E> {
                match self { $(Self::$call(request) => request.try_for_each_key(visit)),+ }
            }

            fn header(&self) -> Option<&v1::RequestHeader> {
                match self { $(Self::$call(request) => request.header()),+ }
            }

            fn ensure_header(&mut self) -> &mut v1::RequestHeader {
                self.header_mut().get_or_insert_default()
            }
        }

        impl Call {
            /// The request header. A pipelined call has none; it uses the header of its `PipelineSection`.
            pub const fn header_mut(&mut self) -> &mut Option<v1::RequestHeader> {
                match self { $(Self::$call(request) => &mut request.header),+ }
            }

            /// The key hash that selects the shard. A batch uses its first key.
            #[must_use]
            pub fn token(&self) -> Token {
                match self {
                    Self::Txn(txn) if txn.items.is_empty() => txn.guards.token(),
                    $(Self::$call(request) => request.$first.token()),+
                }
            }
        }
    };
}

for_each_call!(calls);

impl Answer {
    /// The receipt, unless the answer is an error.
    #[must_use]
    pub const fn receipt(&self) -> Option<&v1::Receipt> {
        match self {
            Self::Written(reply) => reply.receipt.as_ref(),
            Self::Found(reply) => reply.receipt.as_ref(),
            Self::Scanned(reply) => reply.receipt.as_ref(),
            Self::Counted(reply) => reply.receipt.as_ref(),
            Self::BatchWritten(reply) => reply.receipt.as_ref(),
            Self::Purged(reply) => reply.receipt.as_ref(),
            Self::Advanced(reply) => reply.receipt.as_ref(),
            Self::WriterOpened(reply) => reply.receipt.as_ref(),
            Self::WriterClosed(reply) => reply.receipt.as_ref(),
            Self::OpStatus(reply) => reply.receipt.as_ref(),
            Self::Lease(reply) => reply.receipt.as_ref(),
            Self::LeasesListed(reply) => reply.receipt.as_ref(),
            Self::KeyLease(reply) => reply.receipt.as_ref(),
            Self::Transacted(reply) => reply.receipt.as_ref(),
            Self::TxnRead(reply) => match reply.results.as_slice() {
                [first, ..] => first.receipt.as_ref(),
                [] => None,
            },
            Self::TxnStepped(reply) => reply.receipt.as_ref(),
            Self::SnapshotOpened(reply) => reply.receipt.as_ref(),
            Self::Error(_) => None,
        }
    }

    /// The receipt that carries the stage times.
    #[doc(hidden)]
    pub fn receipt_mut(&mut self) -> Option<&mut v1::Receipt> {
        match self {
            Self::Written(reply) => reply.receipt.as_mut(),
            Self::Found(reply) => reply.receipt.as_mut(),
            Self::Scanned(reply) => reply.receipt.as_mut(),
            Self::Counted(reply) => reply.receipt.as_mut(),
            Self::BatchWritten(reply) => reply.receipt.as_mut(),
            Self::Purged(reply) => reply.receipt.as_mut(),
            Self::Advanced(reply) => reply.receipt.as_mut(),
            Self::WriterOpened(reply) => reply.receipt.as_mut(),
            Self::WriterClosed(reply) => reply.receipt.as_mut(),
            Self::OpStatus(reply) => reply.receipt.as_mut(),
            Self::Lease(reply) => reply.receipt.as_mut(),
            Self::LeasesListed(reply) => reply.receipt.as_mut(),
            Self::KeyLease(reply) => reply.receipt.as_mut(),
            Self::Transacted(reply) => reply.receipt.as_mut(),
            Self::TxnRead(reply) => match reply.results.as_mut_slice() {
                [first, ..] => first.receipt.as_mut(),
                [] => None,
            },
            Self::TxnStepped(reply) => reply.receipt.as_mut(),
            Self::SnapshotOpened(reply) => reply.receipt.as_mut(),
            Self::Error(_) => None,
        }
    }
}

/// Implements the unary methods of the `Kv` trait. Each one that can be pipelined calls `self.$handler(request)`,
/// which is generic over [`Pipelined`]. Use it as `for_each_call!(unary_methods, handler)` inside the `impl`.
#[doc(hidden)]
#[macro_export]
macro_rules! unary_methods {
    ($handler:ident $($rpc:ident($request:ident) -> $reply:ident, $call:ident -> $answer:ident $spec:tt)+ ; $($rest:tt)*) => {$(
        // This is the signature that `async_trait` gives to an `async fn`.
        fn $rpc<'s: 'f, 'f>(
            &'s self,
            request: tonic::Request<$crate::v1::$request>,
        ) -> futures_util::future::BoxFuture<'f, Result<tonic::Response<$crate::v1::$reply>, tonic::Status>> {
            Box::pin(self.$handler(request))
        }
    )+};
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;

    #[test]
    fn every_unary_rpc_is_listed_in_the_table_of_calls() {
        let files = prost_types::FileDescriptorSet::decode(crate::DESCRIPTORS).unwrap().file;
        let kv = files.iter().flat_map(|file| &file.service).find(|it| it.name() == "Kv").unwrap();
        let unary = kv.method.iter().filter(|method| !method.client_streaming());
        let mut rpcs: Vec<String> = unary.map(|method| method.name().to_lowercase()).collect();
        let mut rows: Vec<String> = CALLS.iter().map(|spec| spec.name.replace('_', "")).collect();
        rpcs.sort();
        rows.sort();
        assert_eq!(rows, rpcs);
    }

    #[test]
    fn batch_lists_its_precondition_keys_and_is_routed_by_its_first_key() {
        let (keys, guard_keys) = (vec!["a".into(), "b".into()], vec!["c".into()]);
        let call = v1::BatchRequest { keys, guard_keys, ..Default::default() }.into_call();
        let mut seen = Vec::new();
        let Ok(()) = call.try_for_each_key(|field, key| {
            seen.push((field, key[0]));
            Ok::<_, std::convert::Infallible>(())
        });
        assert_eq!(seen, [("keys", b'a'), ("keys", b'b'), ("guard_keys", b'c')]);
        assert_eq!((call.token(), call.spec().effect), (token_of(b"a"), Effect::Mutation));
    }
}
