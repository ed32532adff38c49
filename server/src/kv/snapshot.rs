//! Opens, reads and closes snapshots (R7).
//!
//! A read goes to the node that its token names. It needs no proof of freshness and waits for no transaction, because
//! the cut has settled both.
//!
//! Invariant: a read comes from the views of its cut, or fails. Nothing in this module looks up a live shard for it.

use std::sync::Arc;

use annulus_engine::EngineError;
use annulus_proto::convert::SnapshotToken;
use annulus_proto::v1;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_types::limits::VALUE_BYTES;
use annulus_types::{Error, ErrorKind, Mode, Receipt, Role, ServedBy, Token, token_of};
use bytes::Bytes;
use tokio::time::{Instant, timeout};

use super::KvService;
use super::admit::Context;
use super::budget::Charge;
use super::readers::Readers;
use super::scan::{MIN_LARGE_BYTES, hides_count, may_yield};
use crate::operation::get;
use crate::operation::scan_slices::SliceScan;
use crate::serving::{Serving, stale_route};
use crate::shards::CutShard;
use crate::snapshots::{Claim, Cut};

impl KvService {
    pub(super) async fn open_snapshot_here(
        &self,
        serving: &Arc<Serving>,
        context: &Context,
        ttl_ms: u64,
    ) -> Result<Answer, Error> {
        // With one coordinator, cuts do not collide, and their pauses have one budget.
        let (shard, group) = serving.locate(Token(0))?;
        let grant = group.read_grant(false, context.remaining()).await?;
        let (owner, deadline) = (context.caller.owner(), context.deadline);
        let token = self.cuts.open_snapshot(serving, owner, ttl_ms, deadline).await?;
        let receipt = Receipt {
            mode: Mode::Any,
            shard: shard.id,
            epoch: shard.epoch,
            node: serving.node,
            replica: group.replica(),
            role: grant.role,
            served_by: ServedBy::Local,
            term: grant.term,
            revision: annulus_types::Revision(0),
            staleness_bound_us: None,
            shard_time_ms: 0,
            table_version: serving.tables.version(),
        };
        let (snapshot, receipt) = (token.as_str().to_owned(), Some((&receipt).into()));
        Ok(Answer::SnapshotOpened(v1::OpenSnapshotReply { snapshot, receipt }))
    }

    pub(super) async fn close_snapshot_everywhere(
        &self,
        context: &Context,
        token: &str,
    ) -> Result<(), Error> {
        let serving = self.serving.get(&context.header)?;
        let token = SnapshotToken::parse("snapshot", token)?;
        if token.cluster() != serving.cluster() {
            return Err(Error::refused(ErrorKind::WrongCluster { actual: serving.cluster() }));
        }
        let claims = vec![Claim { id: token.id(), owner: context.caller.owner(), ttl_ms: 0 }];
        let closed = self.cuts.close_snapshots(serving, token.nodes(), claims);
        // A node that is slow to reply closes its part later.
        let Ok(closed) = timeout(context.remaining() / 2, closed).await else { return Ok(()) };
        let closed = closed.unwrap_or_else(|_| Err(Error::not_ready("the node is stopping")));
        closed.map_err(|error| audited(context, "close_snapshot", error))
    }

    pub(super) async fn get_from_snapshot(
        &self,
        context: &Context,
        key: Bytes,
        charge: &Charge<'_>,
    ) -> Result<v1::GetReply, Error> {
        let read = SnapshotRead::new(self, context, "get", token_of(&key))?;
        charge.add(0)?;
        let namespace = context.header.namespace;
        let job = move |shard: &CutShard| shard.get(namespace, &key);
        let value = read.run(&self.readers, VALUE_BYTES, job).await?;
        charge.add(value.as_ref().map_or(0, |found| found.value.len()))?;
        Ok(get::reply(&read.receipt(), value))
    }

    pub(super) async fn scan_snapshot(
        &self,
        context: &Context,
        scan: SliceScan,
        charge: &Charge<'_>,
    ) -> Result<v1::ScanSlicesReply, Error> {
        let read = SnapshotRead::new(self, context, "scan_slices", scan.token)?;
        let (pacer, yields) = (&read.serving.shards.scan_pacer, may_yield(&scan));
        let _turn = if yields { pacer.wait_turn(context.deadline).await } else { None };
        let hides_count = hides_count(context, &scan);
        let scanners =
            if scan.range.token().is_some() { &self.tag_scanners } else { &self.scanners };
        let started = Instant::now();
        let observer = Arc::clone(&self.observer);
        let job = move |shard: &CutShard| {
            let started = Instant::now();
            shard.scan(&scan).inspect(|reply| observer.scanned(&scan, reply, started.elapsed()))
        };
        let reply = read.run(scanners, 0, job).await?;
        if yields && reply.size() >= MIN_LARGE_BYTES {
            pacer.note_large_scan(started);
        }
        charge.add(reply.size())?;
        let count = if hides_count { 0 } else { reply.count };
        Ok(v1::ScanSlicesReply { receipt: Some((&read.receipt()).into()), count, ..reply })
    }
}

/// Records the refusal of a caller who does not own the snapshot.
fn audited(context: &Context, call: &str, error: Error) -> Error {
    if error.kind == ErrorKind::Forbidden { context.caller.refuse_ownership(call) } else { error }
}

/// A read from one shard of the header's snapshot.
struct SnapshotRead<'a> {
    serving: &'a Serving,
    deadline: Instant,
    cut: Arc<Cut>,
    /// A key hash for which the cut has a shard.
    token: Token,
}

impl<'a> SnapshotRead<'a> {
    fn new(
        service: &'a KvService,
        context: &Context,
        call: &str,
        token: Token,
    ) -> Result<Self, Error> {
        let serving = service.serving.get(&context.header)?;
        let snapshot = context.header.snapshot.as_ref().expect("the call is a snapshot read");
        if snapshot.node_of(token) != serving.node {
            return Err(stale_route());
        }
        let found = serving.snapshots.find(snapshot.id(), context.caller.owner(), serving.node);
        let cut = found.map_err(|error| audited(context, call, error))?;
        if cut.shard(token).is_none() {
            return Err(Error::bad_request("header.snapshot", "names a node that lacks the shard"));
        }
        Ok(Self { serving, deadline: context.deadline, cut, token })
    }

    /// Runs `read` on a blocking thread. Its failure ends the cut, but says nothing about the live replica.
    async fn run<T: Send + 'static>(
        &self,
        readers: &Readers,
        max_bytes: usize,
        read: impl FnOnce(&CutShard) -> Result<T, EngineError> + Send + 'static,
    ) -> Result<T, Error> {
        const REASON: &str = "could not read its data";
        let (cut, token) = (Arc::clone(&self.cut), self.token);
        let job = move || read(cut.shard(token).expect("the cut has the shard"));
        readers.run(self.deadline, max_bytes, job).await?.map_err(|error| {
            tracing::warn!(%error, "could not read a snapshot");
            self.serving.snapshots.end(&self.cut, REASON);
            Error::snapshot_ended(&format!("node {} {REASON}", self.serving.node))
        })
    }

    fn receipt(&self) -> Receipt {
        let shard = self.cut.shard(self.token).expect("the cut has the shard");
        Receipt {
            mode: Mode::Any,
            shard: shard.id,
            epoch: shard.head.epoch,
            node: self.serving.node,
            replica: shard.replica,
            role: Role::Leader,
            served_by: ServedBy::Local,
            term: shard.term,
            revision: shard.head.revision,
            staleness_bound_us: Some(
                self.serving.env.clock.boot().0.saturating_sub(self.cut.as_of.0),
            ),
            shard_time_ms: shard.time_ms,
            table_version: self.serving.tables.version(),
        }
    }
}
