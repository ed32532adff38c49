//! Serves many calls over one stream (`Kv.Pipeline`).
//!
//! Polling the reply stream does all the work. Each poll admits the calls that have arrived, proposes their writes in
//! one batch per group, starts their reads, and returns the answers that are ready. Only a call that waits for a
//! disk, a lock or another shard gets a task. A client that does not read its answers gets no calls started.
//!
//! # Invariants
//!
//! - Every call is answered once, by id and in any order, so a group without a leader delays no other.
//! - Writes with the same routing key in one message reach their group in order. If the node rejects one, it also
//!   rejects the later ones, unless the reason is a full prefix.
//! - Unsent answers hold at most [`MAX_UNSENT_BYTES`] plus the output of one read job.
//! - A call counts against the node's request memory until its answer is sent (N7).
//! - At most one unsent answer has a routing table. A client that misses it fetches the table itself.
//! - While calls are outstanding, the node sends a message at least every [`PIPELINE_KEEPALIVE_INTERVAL`].
//! - After an oversized or malformed message, the node answers the earlier calls and ends the stream with that error.

mod batch;
mod message;
mod outbox;
mod reads;
mod remote;
mod shed;

use std::collections::{BTreeMap, VecDeque};
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{self, Poll, ready};
use std::time::Duration;

use annulus_auth::Caller;
use annulus_proto::calls::KvRequest as _;
use annulus_proto::v1;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_raft::Proposal;
use annulus_runtime::logging::log_failure;
use annulus_types::limits::{
    PIPELINE_BYTES, PIPELINE_CALLS, PIPELINE_KEEPALIVE_INTERVAL, PIPELINE_MESSAGE_BYTES,
};
use annulus_types::{Error, ErrorKind, Limit};
use bytes::Bytes;
use futures_util::Stream;
use slab::Slab;
use tokio::time::{Instant, Sleep, sleep};
use tonic::Status;

use self::batch::WriteBatch;
use self::message::Decoded;
pub(super) use self::outbox::WriteOutbox;
use self::reads::Reads;
use self::remote::{HeldWrite, RemoteJobs, RemoteResult};
use self::shed::{Refused, Shed};
use super::KvService;
use super::admit::{self, Admitted, Context, Write};
use super::budget::{RETRY_AFTER_MS, ReplyBudget, Reservation, Unsent};
use super::explain;
use super::metrics::Timer;
use super::overload::Weight;
use super::trace::TraceParent;
use super::write::{PendingWrite, Routed};
use crate::intake::{Messages, RequestMemory, Sizes};
use crate::serving::Serving;

/// The stream takes no new requests while its unsent replies exceed this size.
const MAX_UNSENT_BYTES: usize = 4 * 1024 * 1024;
/// The stream yields once it has taken both this many messages and this many bytes, so that a flooding client cannot
/// delay the node's heartbeats. Independent callers send one call per message, and a busy node polls the stream too
/// rarely to keep up with them a few messages at a time.
const MESSAGES_PER_POLL: usize = 4;
const BYTES_PER_POLL: usize = 128 * 1024;
/// Even an empty message counts for this much.
const MIN_MESSAGE_BYTES: usize = 256;
/// The approximate size of a call's reply without its values.
const ANSWER_OVERHEAD_BYTES: usize = 64;
/// The approximate memory of an open call or an unsent answer, without keys and values.
const CALL_OVERHEAD_BYTES: usize = 512;
/// A message that was admitted may start this many calls, even if request memory has filled up since.
const MIN_CALLS_PER_MESSAGE: usize = 128;

/// A call that has not been answered yet.
#[derive(Clone, Copy)]
struct OpenCall {
    id: u64,
    /// The encoded size of the request.
    bytes: usize,
    /// Its request memory, and the size of its message, which selects the pool.
    charge: usize,
    message_bytes: usize,
    timer: Timer,
}

/// The reply stream of one `Kv.Pipeline` RPC.
pub struct Pipeline {
    service: KvService,
    /// The identity that opened the stream. Its rights are checked again for each call.
    sender: Caller,
    trace: TraceParent,
    requests: Messages,
    has_ended: bool,
    /// Why the request stream failed.
    failure: Option<Status>,
    outbox: Arc<WriteOutbox>,
    writes: Slab<(OpenCall, PendingWrite)>,
    reads: Reads<OpenCall>,
    remote: RemoteJobs<OpenCall>,
    open_calls: usize,
    open_bytes: usize,
    charged: Sizes,
    shed: Shed,
    /// The unsent replies. The last reply of a read job carries the memory reservation for all of the job's values.
    answers: VecDeque<(v1::PipelineAnswer, Option<Reservation>)>,
    answers_bytes: usize,
    /// The number of unsent replies up to the one that has a routing table, or 0 if none has.
    answers_to_table: usize,
    budget: ReplyBudget,
    unsent: Unsent,
    keepalive: Pin<Box<Sleep>>,
    last_sent: Instant,
}

impl Pipeline {
    pub(super) fn new(
        service: &KvService,
        sender: Caller,
        trace: TraceParent,
        requests: Messages,
        budget: ReplyBudget,
        unsent: Unsent,
    ) -> Self {
        Self {
            service: service.clone(),
            sender,
            trace,
            requests,
            has_ended: false,
            failure: None,
            outbox: Arc::default(),
            writes: Slab::new(),
            reads: Reads::new(service.clone(), budget.clone()),
            remote: RemoteJobs::new(),
            open_calls: 0,
            open_bytes: 0,
            charged: Sizes::default(),
            shed: Shed::default(),
            answers: VecDeque::new(),
            answers_bytes: 0,
            answers_to_table: 0,
            budget,
            unsent,
            keepalive: Box::pin(sleep(PIPELINE_KEEPALIVE_INTERVAL)),
            last_sent: Instant::now(),
        }
    }

    fn start_message(&mut self, message: &Bytes) -> Result<(), Status> {
        message::check_size(message)?;
        let room = (self.requests.spare_bytes() / CALL_OVERHEAD_BYTES).max(MIN_CALLS_PER_MESSAGE);
        let (mut batch, mut sections) = (WriteBatch { room, ..Default::default() }, &message[..]);
        let mut start = || {
            while let Some(section) = message::next_section(&mut sections)? {
                self.start_section(message, section, &mut batch)?;
            }
            Ok(())
        };
        // The calls before a malformed one have been started, and must complete.
        let started = start();
        self.submit(batch);
        started
    }

    fn submit(&mut self, batch: WriteBatch) {
        for (group, proposals) in batch.proposals {
            group.propose_all(proposals);
        }
        if let Some(serving) = self.service.serving.peek() {
            for writes in batch.held.into_values() {
                self.remote.check(Arc::clone(serving), writes);
            }
        }
    }

    /// Proposes writes with one routing key whose leases have been checked.
    fn release(&mut self, writes: Vec<(HeldWrite<OpenCall>, Result<(), Error>)>) {
        let Some(serving) = self.service.serving.peek().cloned() else { return };
        let mut batch = WriteBatch::default();
        for (HeldWrite { call, context, write }, checked) in writes {
            let token = write.token;
            let added = batch.check_order(Some(token)).and(checked).and_then(|()| {
                self.add_write(&serving, context.remaining(), call, write, &mut batch)
            });
            if let Err(error) = added {
                batch.blocked.insert(token);
                self.finish([(call, Err(error))]);
            }
        }
        self.submit(batch);
    }

    /// Starts calls that share a header, and sheds those for which there is no room.
    fn start_section(
        &mut self,
        message: &Bytes,
        mut section: &[u8],
        batch: &mut WriteBatch,
    ) -> Result<(), Status> {
        let (header, mut failure) = (message::header_of(section)?, None);
        if batch.room > 0 {
            let mut next = || {
                let call = message::next_call(&mut section)?;
                call.map(|call| message::decode(message, call)).transpose()
            };
            let calls =
                std::iter::from_fn(|| next().map_err(|status| failure = Some(status)).ok()?);
            self.start_calls(message.len(), header.as_ref(), calls, batch);
        }
        failure.map_or_else(|| self.shed(message, header.as_ref(), section, batch), Err)
    }

    /// Starts `calls` until there is no more room.
    fn start_calls(
        &mut self,
        message_bytes: usize,
        header: Option<&v1::RequestHeader>,
        mut calls: impl Iterator<Item = Decoded>,
        batch: &mut WriteBatch,
    ) {
        let now = Instant::now();
        let mut shared = Context::new(header, &self.sender, now).and_then(|context| {
            Ok((Arc::clone(self.service.serving.get(&context.header)?), context))
        });
        let serving = shared.as_ref().ok().map(|(serving, _)| Arc::clone(serving));
        let gate = serving.as_deref().and_then(Serving::overload_gate);
        let (mut reads, mut read_deadline) = ((Vec::new(), Vec::new()), now);
        while batch.room > 0
            && self.open_calls < PIPELINE_CALLS
            && let Some(Decoded { call, buffer_bytes, list_bytes }) = calls.next()
        {
            let v1::PipelineCall { id, limit_ms, op, call } = call;
            batch.room = batch.room.saturating_sub(1 + list_bytes / CALL_OVERHEAD_BYTES);
            let Some(mut call) = call else {
                self.push_answer(id, refusal(&Error::refused(ErrorKind::Unimplemented)), None);
                continue;
            };
            if let Ok((serving, _)) = &shared {
                serving.place_lease(&mut call);
            }
            let (spec, bytes) = (call.spec(), call.encoded_len());
            let timer = self.service.observer.start(spec, header, now);
            let open =
                OpenCall { id, bytes, charge: buffer_bytes + list_bytes, message_bytes, timer };
            let is_full = self.open_bytes + bytes > PIPELINE_BYTES;
            self.open_calls += 1;
            self.open_bytes += bytes;
            *self.charged.pool_for(message_bytes) += open.charge;
            // Use the call's own operation id for a write, and the one in the shared header for a read.
            let token = spec.effect.uses_log().then(|| call.token());
            let op = if token.is_some() { op } else { header.and_then(|header| header.op) };
            let room = if is_full {
                Err(Error::overloaded(Limit::Pipeline, RETRY_AFTER_MS))
            } else {
                Ok(())
            };
            let started = room.and_then(|()| {
                let (serving, context) = shared.as_mut().map_err(|error| error.clone())?;
                let timeout = (limit_ms != 0).then(|| Duration::from_millis(limit_ms.into()));
                context.deadline = admit::deadline_for(now, timeout);
                context.weight = Weight::of_connection(self.open_calls);
                if let Some(gate) = &gate {
                    let remaining = context.deadline - now;
                    gate.check(&call, context.weight, remaining, |group| batch.count_for(group))?;
                }
                batch.check_order(token)?;
                let sample = self.service.observer.sample(&call, now);
                let admitted =
                    admit::admit(context, serving.cluster(), &serving.quotas, op.as_ref(), call)?;
                self.service.observer.record(sample, &context.header);
                if let Some(key) = self.dispatch(serving, context, open, admitted, batch)? {
                    reads.extend([(open, key)]);
                    read_deadline = read_deadline.max(context.deadline);
                }
                Ok(())
            });
            if let Err(error) = started {
                // A client does not retry after a full prefix, so later writes cannot overtake this one.
                batch.blocked.extend(token.filter(|_| !error.kind.is_prefix_full()));
                self.finish([(open, Err(error))]);
            }
        }
        if self.open_calls == PIPELINE_CALLS {
            // Shed the rest of the message even if calls finish meanwhile, so that none overtakes a shed one.
            (batch.room, batch.is_stream_full) = (0, true);
        }
        if let Ok((serving, mut context)) = shared
            && !reads.0.is_empty()
        {
            // The reads run together under the latest deadline. Callers with earlier ones time out on their own.
            context.deadline = read_deadline;
            let rejected = self.reads.start(serving, context, reads);
            self.finish(rejected);
        }
    }

    /// Starts a call, or returns the key of a get, which runs together with the others of its section.
    #[inline]
    fn dispatch(
        &mut self,
        serving: &Arc<Serving>,
        context: &Context,
        open: OpenCall,
        admitted: Admitted,
        batch: &mut WriteBatch,
    ) -> Result<Option<Bytes>, Error> {
        match admitted {
            Admitted::Read(key) => return Ok(Some(key)),
            Admitted::Scan(scan) => self.reads.start_scan(open, context.clone(), *scan),
            Admitted::Write(write)
                if write.lease.is_some() || batch.held.contains_key(&write.token) =>
            {
                let held = batch.held.entry(write.token).or_default();
                held.push(HeldWrite { call: open, context: context.clone(), write });
            }
            Admitted::Write(write) => {
                self.add_write(serving, context.deadline - open.timer.started, open, write, batch)?;
            }
            other => {
                let (service, serving) = (self.service.clone(), Arc::clone(serving));
                let (context, budget) = (context.clone(), self.budget.clone());
                self.remote.answer(open, async move {
                    let (charge, stages) = (budget.charge(), OnceLock::new());
                    service.execute(&serving, &context, other, &charge, &stages).await
                });
            }
        }
        Ok(None)
    }

    /// Rejects the rest of a section. Only one call of each kind is decoded, to find its metrics.
    fn shed(
        &mut self,
        message: &Bytes,
        header: Option<&v1::RequestHeader>,
        mut section: &[u8],
        batch: &WriteBatch,
    ) -> Result<(), Status> {
        let (mut ids, mut kinds) = (Vec::new(), BTreeMap::new());
        while let Some(call) = message::next_call(&mut section)? {
            let (id, tag) = message::peek(call)?;
            ids.push(id);
            kinds.entry(tag).or_insert((call, 0)).1 += 1;
        }
        for (call, count) in kinds.into_values() {
            if let Some(call) = message::decode(message, call)?.call.call {
                self.service.observer.shed(&Timer::new(call.spec(), header, Instant::now()), count);
            }
        }
        if !ids.is_empty() {
            let error = if batch.is_stream_full {
                Error::overloaded(Limit::Pipeline, RETRY_AFTER_MS)
            } else {
                RequestMemory::exhausted()
            };
            log_failure("pipeline", &error);
            self.shed.add(&error, ids);
        }
        Ok(())
    }

    fn add_write(
        &mut self,
        serving: &Serving,
        limit: Duration,
        open: OpenCall,
        write: Write,
        batch: &mut WriteBatch,
    ) -> Result<(), Error> {
        let Routed { group, body, pending } = serving.route(write)?;
        let (shard, is_sheddable) = (pending.shard, pending.spec.effect.is_mutation());
        let ticket = self.writes.insert((open, pending)) as u64;
        let answer = annulus_raft::Answer::to_outbox(Arc::clone(&self.outbox) as _, ticket);
        let proposal = Proposal { shard, body, limit, is_sheddable, answer };
        match batch.proposals.iter_mut().find(|(known, _)| known.id() == group.id()) {
            Some((_, proposals)) => proposals.push(proposal),
            None => batch.proposals.push((group, vec![proposal])),
        }
        Ok(())
    }

    /// Records the results of calls and queues their replies.
    fn finish(&mut self, results: impl IntoIterator<Item = (OpenCall, Result<Answer, Error>)>) {
        let now = Instant::now();
        for (call, mut result) in results {
            self.open_calls -= 1;
            self.open_bytes -= call.bytes;
            *self.charged.pool_for(call.message_bytes) -= call.charge;
            self.service.observer.finish(&call.timer, result.as_ref().err(), &self.trace, now);
            if call.timer.explains
                && let (Ok(answer), Some(serving)) = (&mut result, self.service.serving.peek())
            {
                explain::executed(answer.receipt_mut(), &call.timer, serving.node);
            }
            let (answer, held) = match result {
                Ok(answer) => (answer, None),
                Err(error) if error.is_backlog() => {
                    self.shed.add(&error, [call.id]);
                    continue;
                }
                Err(error) => {
                    self.answer_with_table(&error).unwrap_or_else(|| (refusal(&error), None))
                }
            };
            self.push_answer(call.id, answer, held);
        }
    }

    /// Adds the routing table to a `StaleRoute` error, if no unsent reply has one and it fits the memory budget.
    fn answer_with_table(&mut self, error: &Error) -> Option<(Answer, Option<Reservation>)> {
        if !matches!(error.kind, ErrorKind::StaleRoute { .. }) || self.answers_to_table > 0 {
            return None;
        }
        // Set this even if the table does not fit, so that it is not built again for each call.
        self.answers_to_table = self.answers.len() + 1;
        let answer = refusal(&self.service.serving.peek()?.stale_route_with_table());
        let charge = self.budget.charge();
        charge.add(approximate_size(&answer)).ok()?;
        Some((answer, charge.finish()))
    }

    fn push_answer(&mut self, id: u64, answer: Answer, held: Option<Reservation>) {
        self.answers_bytes += approximate_size(&answer);
        self.answers.push_back((v1::PipelineAnswer { id, answer: Some(answer) }, held));
    }

    fn next_reply(&mut self) -> Option<v1::PipelineReply> {
        if self.answers.is_empty() && self.shed.len() == 0 {
            return None;
        }
        let (mut answers, mut bytes) = (Vec::with_capacity(self.answers.len()), 0);
        while bytes < PIPELINE_MESSAGE_BYTES
            && let Some((next, held)) = self.answers.pop_front()
        {
            bytes += next.answer.as_ref().map_or(0, approximate_size);
            answers.push(next);
            if let Some(held) = held {
                self.unsent.push(held);
            }
        }
        self.answers_bytes -= bytes;
        self.answers_to_table = self.answers_to_table.saturating_sub(answers.len());
        self.shed.answer(&mut answers);
        Some(v1::PipelineReply { answers })
    }

    /// Charges the open calls and unsent answers to the node's request memory.
    fn charge(&mut self) {
        if self.answers.is_empty() {
            self.answers.shrink_to(MIN_CALLS_PER_MESSAGE);
        }
        if self.writes.is_empty() && self.writes.capacity() > 8 * MIN_CALLS_PER_MESSAGE {
            self.writes = Slab::new();
        }
        let calls = (self.open_calls + self.answers.len()) * CALL_OVERHEAD_BYTES;
        self.requests.hold(self.charged.with_small(calls + self.shed.len() * size_of::<Refused>()));
    }

    fn poll_requests(&mut self, cx: &mut task::Context<'_>) {
        let (mut messages, mut bytes) = (0, 0);
        while messages < MESSAGES_PER_POLL || bytes < BYTES_PER_POLL {
            if self.has_ended
                || self.answers_bytes >= MAX_UNSENT_BYTES
                || self.shed.len() >= PIPELINE_CALLS
            {
                return;
            }
            let next = self.requests.poll_message(cx);
            let refused = self.requests.take_refused();
            if !refused.is_empty() {
                log_failure("pipeline", &RequestMemory::exhausted());
                self.shed.add(&RequestMemory::exhausted(), refused);
            }
            let Poll::Ready(next) = next else { return };
            messages += 1;
            if let Some(Ok(message)) = &next {
                bytes += message.len().max(MIN_MESSAGE_BYTES);
            }
            match next.map(|message| self.start_message(&message?)) {
                Some(Ok(())) => self.charge(),
                Some(Err(status)) => {
                    self.requests.abort(status.clone());
                    (self.has_ended, self.failure) = (true, Some(status));
                }
                None => self.has_ended = true,
            }
        }
        // More messages may be waiting.
        cx.waker().wake_by_ref();
    }

    fn poll_answers(&mut self, cx: &mut task::Context<'_>) {
        for result in self.remote.take(cx) {
            match result {
                RemoteResult::Answered(call, answer) => self.finish([(call, answer)]),
                RemoteResult::Checked(writes) => self.release(writes),
            }
        }
        let applied = self.outbox.take(cx.waker());
        let mut results = Vec::with_capacity(applied.len());
        for (ticket, result) in applied {
            let write = usize::try_from(ticket).ok().and_then(|key| self.writes.try_remove(key));
            if let (Some((mut open, pending)), Some(serving)) = (write, self.service.serving.peek())
            {
                open.timer.stages =
                    result.as_ref().map(|applied| applied.stages).unwrap_or_default();
                results.push((open, pending.finish(serving, result)));
            }
        }
        self.finish(results);
        // Stop at one full message, so that other tasks get their turn.
        while self.answers_bytes < PIPELINE_MESSAGE_BYTES
            && let Poll::Ready(Some((results, held))) = self.reads.poll_next(cx)
        {
            self.finish(results);
            if let Some((_, slot)) = self.answers.iter_mut().rfind(|(_, slot)| slot.is_none()) {
                *slot = held;
            }
        }
    }

    /// Ready when a keepalive message is due.
    fn poll_keepalive(&mut self, cx: &mut task::Context<'_>) -> Poll<()> {
        loop {
            ready!(self.keepalive.as_mut().poll(cx));
            let due = self.last_sent + PIPELINE_KEEPALIVE_INTERVAL;
            if due <= Instant::now() {
                return Poll::Ready(());
            }
            self.keepalive.as_mut().reset(due);
        }
    }
}

impl Stream for Pipeline {
    type Item = Result<v1::PipelineReply, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut task::Context<'_>) -> Poll<Option<Self::Item>> {
        let this = &mut *self;
        this.poll_requests(cx);
        this.poll_answers(cx);
        let mut reply = this.next_reply();
        this.charge();
        if reply.is_none() && this.open_calls > 0 && this.poll_keepalive(cx).is_ready() {
            reply = Some(v1::PipelineReply::default());
        }
        match reply {
            Some(reply) => {
                this.last_sent = Instant::now();
                Poll::Ready(Some(Ok(reply)))
            }
            None if this.has_ended && this.open_calls == 0 => {
                Poll::Ready(this.failure.take().map(Err))
            }
            None => Poll::Pending,
        }
    }
}

fn refusal(error: &Error) -> Answer {
    Answer::Error(error.into())
}

fn approximate_size(answer: &Answer) -> usize {
    let variable = match answer {
        Answer::Found(found) => found.value.len(),
        Answer::Scanned(read) => read.size(),
        Answer::LeasesListed(page) => prost::Message::encoded_len(page),
        Answer::KeyLease(found) => found.value.len(),
        Answer::SnapshotOpened(opened) => opened.snapshot.len(),
        Answer::BatchWritten(written) => 9 * written.versions.len(),
        Answer::Transacted(reply) => prost::Message::encoded_len(reply),
        Answer::TxnRead(reply) => prost::Message::encoded_len(reply),
        Answer::TxnStepped(reply) => prost::Message::encoded_len(reply),
        // An error may carry a routing table.
        Answer::Error(error) => prost::Message::encoded_len(error),
        _ => 0,
    };
    ANSWER_OVERHEAD_BYTES + variable
}

#[cfg(test)]
mod tests;
