//! Serves many calls over one stream (`Kv.Pipeline`).
//!
//! Polling the reply stream does all the work. Each poll admits the calls that have arrived, proposes their writes in
//! one batch per group, starts their reads, and returns the answers that are ready. Only a call that waits for a
//! disk, a lock or another shard gets a task. A client that does not read its answers is not read from.
//!
//! # Invariants
//!
//! - Every call is answered once, by id and in any order, so a group without a leader delays no other.
//! - Writes with the same routing key in one message reach their group in order. If the node rejects one, it also
//!   rejects the later ones.
//! - Unsent answers hold at most [`MAX_UNSENT_BYTES`] plus the output of one read job.
//! - At most one unsent answer has a routing table. A client that misses it fetches the table itself.
//! - While calls are outstanding, the node sends a message at least every [`PIPELINE_KEEPALIVE_INTERVAL`].
//! - After an oversized or malformed message, the node answers the earlier calls and ends the stream with that error.

mod outbox;
mod reads;
mod remote;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{self, Poll, ready};
use std::time::Duration;

use annulus_auth::Caller;
use annulus_proto::calls::KvRequest as _;
use annulus_proto::convert::standard_status_of;
use annulus_proto::v1;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_raft::{Group, Proposal};
use annulus_types::limits::{
    PIPELINE_BYTES, PIPELINE_CALLS, PIPELINE_KEEPALIVE_INTERVAL, PIPELINE_MESSAGE_BYTES,
    PIPELINE_MESSAGE_CALLS,
};
use annulus_types::{Error, ErrorKind, Limit, Token};
use futures_util::Stream;
use slab::Slab;
use tokio::time::{Instant, Sleep, sleep};
use tonic::{Status, Streaming};

use self::outbox::WriteOutbox;
use self::reads::Reads;
use self::remote::{HeldWrite, RemoteJobs, RemoteResult};
use super::KvService;
use super::admit::{self, Admitted, Context, Write};
use super::budget::{RETRY_AFTER_MS, ReplyBudget, Reservation, Unsent};
use super::explain;
use super::metrics::Timer;
use super::trace::TraceParent;
use super::write::{PendingWrite, Routed};
use crate::serving::Serving;

/// The stream takes no new requests while its unsent replies exceed this size.
const MAX_UNSENT_BYTES: usize = 4 * 1024 * 1024;
/// The stream yields after this many messages, so that a flooding client cannot delay the node's heartbeats.
const MAX_MESSAGES_PER_POLL: usize = 4;
/// The approximate size of a call's reply without its values.
const ANSWER_OVERHEAD_BYTES: usize = 64;

/// A call that has not been answered yet.
#[derive(Clone, Copy)]
struct OpenCall {
    id: u64,
    /// The encoded size of the request.
    bytes: usize,
    timer: Timer,
}

/// The writes of one request message.
#[derive(Default)]
struct WriteBatch {
    proposals: Vec<(Arc<Group>, Vec<Proposal>)>,
    /// The key hashes of rejected writes. Later writes with the same hash must not overtake them.
    blocked: BTreeSet<Token>,
    /// The writes that wait for a lease check, by key hash.
    held: BTreeMap<Token, Vec<HeldWrite<OpenCall>>>,
    /// Set once the stream has too many open calls. It answers the rest of the message, at little cost per call.
    overflow: Option<Answer>,
}

impl WriteBatch {
    fn check_order(&self, token: Option<Token>) -> Result<(), Error> {
        if token.is_some_and(|token| self.blocked.contains(&token)) {
            let reason = "an earlier write to this key in the same message was rejected";
            return Err(Error::not_ready(reason));
        }
        Ok(())
    }
}

/// The reply stream of one `Kv.Pipeline` RPC.
pub struct Pipeline {
    service: KvService,
    /// The identity that opened the stream. Its rights are checked again for each call.
    sender: Caller,
    trace: TraceParent,
    requests: Option<Streaming<v1::PipelineRequest>>,
    /// Why the request stream failed.
    failure: Option<Status>,
    outbox: Arc<WriteOutbox>,
    writes: Slab<(OpenCall, PendingWrite)>,
    reads: Reads<OpenCall>,
    remote: RemoteJobs<OpenCall>,
    open_calls: usize,
    open_bytes: usize,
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
        requests: Streaming<v1::PipelineRequest>,
        budget: ReplyBudget,
        unsent: Unsent,
    ) -> Self {
        Self {
            service: service.clone(),
            sender,
            trace,
            requests: Some(requests),
            failure: None,
            outbox: Arc::default(),
            writes: Slab::new(),
            reads: Reads::new(service.clone(), budget.clone()),
            remote: RemoteJobs::new(),
            open_calls: 0,
            open_bytes: 0,
            answers: VecDeque::new(),
            answers_bytes: 0,
            answers_to_table: 0,
            budget,
            unsent,
            keepalive: Box::pin(sleep(PIPELINE_KEEPALIVE_INTERVAL)),
            last_sent: Instant::now(),
        }
    }

    fn start_message(&mut self, message: v1::PipelineRequest) {
        let calls: usize = message.sections.iter().map(|section| section.calls.len()).sum();
        if calls > PIPELINE_MESSAGE_CALLS {
            let reason = format!(
                "a message has {calls}, above the limit of {PIPELINE_MESSAGE_CALLS}; send smaller messages"
            );
            let failure = standard_status_of(&Error::bad_request("calls", reason));
            (self.requests, self.failure) = (None, Some(failure));
            return;
        }
        let mut batch = WriteBatch::default();
        for section in message.sections {
            self.start_section(section, &mut batch);
        }
        self.submit(batch);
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

    /// Starts calls that share a header.
    fn start_section(&mut self, section: v1::PipelineSection, batch: &mut WriteBatch) {
        let (now, header) = (Instant::now(), section.header.as_ref());
        let mut shared = Context::new(header, &self.sender, now).and_then(|context| {
            Ok((Arc::clone(self.service.serving.get(&context.header)?), context))
        });
        let (mut reads, mut read_deadline) = ((Vec::new(), Vec::new()), now);
        for v1::PipelineCall { id, limit_ms, op, call } in section.calls {
            let Some(mut call) = call else {
                self.push_answer(id, refusal(&Error::refused(ErrorKind::Unimplemented)), None);
                continue;
            };
            if batch.overflow.is_some() || self.open_calls >= PIPELINE_CALLS {
                self.shed(id, &self.service.observer.start(call.spec(), header, now), batch);
                continue;
            }
            if let Ok((serving, _)) = &shared {
                serving.place_lease(&mut call);
            }
            let (spec, bytes) = (call.spec(), call.encoded_len());
            let open =
                OpenCall { id, bytes, timer: self.service.observer.start(spec, header, now) };
            let is_full = self.open_bytes + bytes > PIPELINE_BYTES;
            self.open_calls += 1;
            self.open_bytes += bytes;
            // Use the call's own operation id for a write, and the one in the shared header for a read.
            let token = spec.effect.uses_log().then(|| call.token());
            let op = if token.is_some() { op } else { header.and_then(|header| header.op) };
            let room = if is_full {
                Err(Error::overloaded(Limit::Pipeline, RETRY_AFTER_MS))
            } else {
                batch.check_order(token)
            };
            let started = room.and_then(|()| {
                let (serving, context) = shared.as_mut().map_err(|error| error.clone())?;
                let timeout = (limit_ms != 0).then(|| Duration::from_millis(limit_ms.into()));
                context.deadline = admit::deadline_for(now, timeout);
                let sample = self.service.observer.sample(&call, now);
                let admitted = admit::admit(context, serving.cluster(), op.as_ref(), call)?;
                self.service.observer.record(sample, &context.header);
                match admitted {
                    Admitted::Read(key) => {
                        reads.extend([(open, key)]);
                        read_deadline = read_deadline.max(context.deadline);
                    }
                    Admitted::Scan(scan) => self.reads.start_scan(open, context.clone(), *scan),
                    Admitted::Lease(query) => {
                        self.remote.query(Arc::clone(serving), open, context.clone(), query);
                    }
                    Admitted::Transaction(write, mutation) => {
                        self.remote.commit(
                            Arc::clone(serving),
                            open,
                            context.clone(),
                            write,
                            mutation,
                        );
                    }
                    Admitted::Write(write)
                        if write.lease.is_some() || batch.held.contains_key(&write.token) =>
                    {
                        let held = batch.held.entry(write.token).or_default();
                        held.push(HeldWrite { call: open, context: context.clone(), write });
                    }
                    Admitted::Write(write) => {
                        self.add_write(serving, context.deadline - now, open, write, batch)?;
                    }
                }
                Ok(())
            });
            if let Err(error) = started {
                batch.blocked.extend(token);
                self.finish([(open, Err(error))]);
            }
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

    /// Rejects a call without looking at its keys, because the stream is full.
    fn shed(&mut self, id: u64, timer: &Timer, batch: &mut WriteBatch) {
        let error = Error::overloaded(Limit::Pipeline, RETRY_AFTER_MS);
        self.service.observer.finish(timer, Some(&error), &self.trace, timer.started);
        self.push_answer(id, batch.overflow.get_or_insert_with(|| refusal(&error)).clone(), None);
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
        let shard = pending.shard;
        let ticket = self.writes.insert((open, pending)) as u64;
        let answer = annulus_raft::Answer::to_outbox(Arc::clone(&self.outbox) as _, ticket);
        let proposal = Proposal { shard, body, limit, answer };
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
            self.service.observer.finish(&call.timer, result.as_ref().err(), &self.trace, now);
            if call.timer.explains
                && let (Ok(answer), Some(serving)) = (&mut result, self.service.serving.peek())
            {
                explain::executed(answer.receipt_mut(), &call.timer, serving.node);
            }
            let (answer, held) = match result {
                Ok(answer) => (answer, None),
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
        if self.answers.is_empty() {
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
        Some(v1::PipelineReply { answers })
    }

    fn poll_requests(&mut self, cx: &mut task::Context<'_>) {
        for _ in 0..MAX_MESSAGES_PER_POLL {
            if self.answers_bytes >= MAX_UNSENT_BYTES {
                return;
            }
            let Some(requests) = &mut self.requests else { return };
            match Pin::new(requests).poll_next(cx) {
                Poll::Ready(Some(Ok(message))) => self.start_message(message),
                Poll::Ready(end) => {
                    (self.requests, self.failure) = (None, end.and_then(Result::err))
                }
                Poll::Pending => return,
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
        let mut results = Vec::new();
        for (ticket, result) in self.outbox.take(cx.waker()) {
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
        if reply.is_none() && this.open_calls > 0 && this.poll_keepalive(cx).is_ready() {
            reply = Some(v1::PipelineReply::default());
        }
        match reply {
            Some(reply) => {
                this.last_sent = Instant::now();
                Poll::Ready(Some(Ok(reply)))
            }
            None if this.requests.is_none() && this.open_calls == 0 => {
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
        Answer::BatchWritten(written) => 9 * written.versions.len(),
        Answer::Transacted(reply) => prost::Message::encoded_len(reply),
        Answer::TxnRead(reply) => prost::Message::encoded_len(reply),
        Answer::TxnStepped(reply) => reply.outcome.len(),
        // An error may carry a routing table.
        Answer::Error(error) => prost::Message::encoded_len(error),
        _ => 0,
    };
    ANSWER_OVERHEAD_BYTES + variable
}
