//! Many calls over one stream (`Kv.Pipeline`).
//!
//! The stream of answers is all there is: whenever the transport asks it for a message, it reads the requests
//! that have come, hands mutations to their groups, reads what is in memory, leaves other reads to the readers, and
//! says what is ready. No task and no timer belongs to a single call. A caller that does not take its answers is
//! not read from.
//!
//! # Invariants
//!
//! - Every call is answered once, by its id, in any order: a group without a leader delays nobody else.
//! - Mutations of one routing key in one message reach their group in their order; behind one that was
//!   refused here, the others of the message are refused too.
//! - Answers that wait to be sent hold [`ANSWERS_BYTES`] and what was read at once, not more.
//! - While calls are unanswered, something is said every [`PIPELINE_BEAT`].
//! - After a message that is too large or malformed, earlier calls are answered, and the stream ends with that error.

mod outbox;
mod reads;

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use annulus_proto::v1;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_proto::v1::pipeline_call::Call;
use annulus_raft::{Answer as Way, Fate, Group, Proposal};
use annulus_types::limits::{
    DEADLINE_DEFAULT, DEADLINE_MOST, PIPELINE_BEAT, PIPELINE_BYTES, PIPELINE_CALLS,
    PIPELINE_MESSAGE_BYTES,
};
use annulus_types::{Error, ErrorKind, ReplicaId, ShardId};
use futures_util::Stream;
use prost::Message as _;
use slab::Slab;
use tokio::time::{Instant, Sleep, sleep};
use tonic::{Status, Streaming};

use self::outbox::Fates;
use self::reads::{Asked, Reads};
use super::admit::{self, Ready};
use super::budget::{ReplyBudget, Reservation, Unsent, overloaded};
use super::write::Judged;
use super::{KvService, Serving, ServingCell};
use crate::deadline::working_limit;

/// Bytes of answers that wait to be sent, above which no further requests are begun.
const ANSWERS_BYTES: usize = 4 * 1024 * 1024;
/// Messages that are read before other tasks have their turn: a caller who sends more than can be done must not
/// keep the node from its heartbeats.
const MESSAGES_AT_ONCE: usize = 4;
/// What an answer takes besides its values, about.
const ANSWER_REST_BYTES: usize = 64;

/// Which answer a mutation gets.
pub(super) enum Kind {
    Write,
    Count,
    /// Of each item, whether it sets its key.
    Batch(Vec<bool>),
    OpenWriter,
    CloseWriter,
    OpStatus,
}

/// A mutation that its group has not judged yet.
struct Pending {
    id: u64,
    kind: Kind,
    shard: ShardId,
    replica: ReplicaId,
    bytes: usize,
}

/// The mutations of one message for one group.
struct GroupLot {
    group: Arc<Group>,
    proposals: Vec<Proposal>,
}

/// See the module.
pub struct Pipeline {
    serving: Arc<ServingCell>,
    requests: Option<Streaming<v1::PipelineRequest>>,
    /// Why the request stream failed.
    failure: Option<Status>,
    fates: Arc<Fates>,
    pending: Slab<Pending>,
    reads: Reads,
    /// Unanswered calls, and their bytes.
    open: (usize, usize),
    /// The last answer of a read job carries the reservation for all of its values.
    answers: VecDeque<(v1::PipelineAnswer, Option<Reservation>)>,
    unsent: Unsent,
    answers_bytes: usize,
    beat: Pin<Box<Sleep>>,
    said: Instant,
}

impl Pipeline {
    pub(super) fn new(
        service: &KvService,
        requests: Streaming<v1::PipelineRequest>,
        budget: ReplyBudget,
        unsent: Unsent,
    ) -> Self {
        Self {
            serving: Arc::clone(&service.serving),
            requests: Some(requests),
            failure: None,
            unsent,
            fates: Arc::default(),
            pending: Slab::new(),
            reads: Reads::new(Arc::clone(&service.readers), budget),
            open: (0, 0),
            answers: VecDeque::new(),
            answers_bytes: 0,
            beat: Box::pin(sleep(PIPELINE_BEAT)),
            said: Instant::now(),
        }
    }

    fn answer(&mut self, id: u64, bytes: usize, answer: Answer) {
        self.open.0 -= 1;
        self.open.1 -= bytes;
        self.answers_bytes += size_of_answer(&answer);
        self.answers.push_back((v1::PipelineAnswer { id, answer: Some(answer) }, None));
    }

    fn refuse(&mut self, id: u64, bytes: usize, error: &Error) {
        self.answer(id, bytes, Answer::Error(error.into()));
    }

    /// Begins the calls of a message.
    fn begin(&mut self, message: v1::PipelineRequest) {
        let mut lots = Vec::new();
        // Routing keys whose mutations are refused from here on.
        let mut barred = Vec::new();
        for v1::PipelineSection { header, calls } in message.sections {
            let header = header.unwrap_or_default();
            let mut reads = Vec::new();
            for v1::PipelineCall { id, limit_ms, op, call } in calls {
                let Some(call) = call else {
                    self.open.0 += 1;
                    self.refuse(id, 0, &Error::refused(ErrorKind::Unimplemented));
                    continue;
                };
                let (bytes, limit) = (call.encoded_len(), limit_of(limit_ms));
                let is_full = self.open.0 >= PIPELINE_CALLS || self.open.1 + bytes > PIPELINE_BYTES;
                self.open.0 += 1;
                self.open.1 += bytes;
                if let Call::Get(v1::GetRequest { key, .. }) = call {
                    let is_free = if is_full { Err(overloaded()) } else { Ok(()) };
                    match is_free.and_then(|()| admit::check_key("key", &key)) {
                        Ok(()) => reads.push(Asked { id, bytes, key, limit }),
                        Err(error) => self.refuse(id, bytes, &error),
                    }
                    continue;
                }
                // The order of mutations goes by it.
                let token = call.token();
                let header = v1::RequestHeader { op, ..header.clone() };
                let begun = match barred.contains(&token) {
                    _ if is_full => Err(overloaded()),
                    true => Err(behind()),
                    false => self.mutate(id, bytes, limit, header, call, &mut lots),
                };
                if let Err(error) = begun {
                    barred.push(token);
                    self.refuse(id, bytes, &error);
                }
            }
            if !reads.is_empty() {
                for (id, bytes, refusal) in self.reads.begin(&self.serving, &header, reads) {
                    self.answer(id, bytes, refusal);
                }
            }
        }
        for GroupLot { group, proposals } in lots {
            group.propose_all(proposals);
        }
    }

    /// Adds a mutation to what is proposed to its group.
    fn mutate(
        &mut self,
        id: u64,
        bytes: usize,
        limit: Duration,
        header: v1::RequestHeader,
        call: Call,
        lots: &mut Vec<GroupLot>,
    ) -> Result<(), Error> {
        let (ready, kind) = admitted(Some(header), call)?;
        let serving: &Serving = self.serving.get(&ready.header)?;
        let (shard, group) = serving.aim(&ready)?;
        let (shard, replica) = (shard.id, group.replica());
        let ticket = self.pending.insert(Pending { id, kind, shard, replica, bytes });
        let fates = Arc::clone(&self.fates);
        let answer = Way::to_outbox(fates, ticket as u64);
        let proposal = Proposal { shard, body: ready.body, limit, answer };
        match lots.iter_mut().find(|lot| lot.group.id() == group.id()) {
            Some(lot) => lot.proposals.push(proposal),
            None => lots.push(GroupLot { group, proposals: vec![proposal] }),
        }
        Ok(())
    }

    /// A group has judged a mutation.
    fn judged(&mut self, ticket: u64, fate: Fate) {
        let Some(place) = usize::try_from(ticket).ok().filter(|at| self.pending.contains(*at))
        else {
            return;
        };
        let Pending { id, kind, shard, replica, bytes } = self.pending.remove(place);
        let Some(serving) = self.serving.peek() else { return };
        let answer = fate
            .and_then(|proposed| serving.judged(shard, replica, proposed))
            .and_then(|judged| answer_of(&judged, &kind));
        let answer = answer.unwrap_or_else(|error| Answer::Error((&error).into()));
        self.answer(id, bytes, answer);
    }

    /// The next message, if something is to be said.
    fn say(&mut self) -> Option<v1::PipelineReply> {
        if self.answers.is_empty() {
            return None;
        }
        let (mut answers, mut bytes) = (Vec::with_capacity(self.answers.len()), 0);
        while bytes < PIPELINE_MESSAGE_BYTES
            && let Some((next, held)) = self.answers.pop_front()
        {
            bytes += next.answer.as_ref().map_or(0, size_of_answer);
            answers.push(next);
            if let Some(held) = held {
                self.unsent.push(held);
            }
        }
        self.answers_bytes -= bytes;
        Some(v1::PipelineReply { answers })
    }

    /// Reads the requests that have come, a few at a time.
    fn poll_requests(&mut self, cx: &mut Context<'_>) {
        for _ in 0..MESSAGES_AT_ONCE {
            if self.answers_bytes >= ANSWERS_BYTES {
                return;
            }
            let Some(requests) = &mut self.requests else { return };
            match Pin::new(requests).poll_next(cx) {
                Poll::Ready(Some(Ok(message))) => self.begin(message),
                Poll::Ready(end) => {
                    (self.requests, self.failure) = (None, end.and_then(Result::err))
                }
                Poll::Pending => return,
            }
        }
        // There may be more.
        cx.waker().wake_by_ref();
    }

    fn poll_answers(&mut self, cx: &mut Context<'_>) {
        for (ticket, fate) in self.fates.take(cx.waker()) {
            self.judged(ticket, fate);
        }
        // What is left when a message is full has its turn after the other tasks.
        while self.answers_bytes < PIPELINE_MESSAGE_BYTES
            && let Poll::Ready(Some((read, held))) = self.reads.poll_next(cx)
        {
            for (id, bytes, answer) in read {
                self.answer(id, bytes, answer);
            }
            if let Some((_, slot @ None)) = self.answers.back_mut() {
                *slot = held;
            }
        }
    }

    /// Ready when a sign of life is due.
    fn poll_beat(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            ready!(self.beat.as_mut().poll(cx));
            let due = self.said + PIPELINE_BEAT;
            if due <= Instant::now() {
                return Poll::Ready(());
            }
            self.beat.as_mut().reset(due);
        }
    }
}

impl Stream for Pipeline {
    type Item = Result<v1::PipelineReply, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = &mut *self;
        this.poll_requests(cx);
        this.poll_answers(cx);
        let mut said = this.say();
        if said.is_none() && this.open.0 > 0 && this.poll_beat(cx).is_ready() {
            said = Some(v1::PipelineReply::default());
        }
        match said {
            Some(reply) => {
                this.said = Instant::now();
                Poll::Ready(Some(Ok(reply)))
            }
            None if this.requests.is_none() && this.open.0 == 0 => {
                Poll::Ready(this.failure.take().map(Err))
            }
            None => Poll::Pending,
        }
    }
}

fn behind() -> Error {
    let reason = "an earlier change of this key in the same message was refused".to_owned();
    Error::not_ready(reason)
}

fn limit_of(limit_ms: u32) -> Duration {
    let whole = match limit_ms {
        0 => DEADLINE_DEFAULT,
        limit_ms => Duration::from_millis(u64::from(limit_ms)).min(DEADLINE_MOST),
    };
    working_limit(whole)
}

/// Checks a mutation.
pub(super) fn admitted(
    header: Option<v1::RequestHeader>,
    call: Call,
) -> Result<(Ready, Kind), Error> {
    Ok(match call {
        Call::Put(call) => (admit::put(v1::PutRequest { header, ..call })?, Kind::Write),
        Call::Delete(call) => (admit::delete(v1::DeleteRequest { header, ..call })?, Kind::Write),
        Call::Cas(call) => (admit::cas(v1::CasRequest { header, ..call })?, Kind::Write),
        Call::Incr(call) => (admit::incr(v1::IncrRequest { header, ..call })?, Kind::Count),
        Call::Batch(call) => {
            let (ready, sets) = admit::batch(v1::BatchRequest { header, ..call })?;
            (ready, Kind::Batch(sets))
        }
        Call::OpenWriter(call) => {
            let call = v1::OpenWriterRequest { header, ..call };
            (admit::open_writer(call)?, Kind::OpenWriter)
        }
        Call::CloseWriter(call) => {
            let call = v1::CloseWriterRequest { header, ..call };
            (admit::close_writer(call)?, Kind::CloseWriter)
        }
        Call::OpStatus(call) => {
            let call = v1::OpStatusRequest { header, ..call };
            (admit::op_status(call)?, Kind::OpStatus)
        }
        Call::Get(_) => return Err(Error::refused(ErrorKind::Unimplemented)),
    })
}

pub(super) fn answer_of(judged: &Judged<'_>, kind: &Kind) -> Result<Answer, Error> {
    Ok(match kind {
        Kind::Write => Answer::Written(judged.written()?),
        Kind::Count => Answer::Counted(judged.counted()?),
        Kind::Batch(sets) => Answer::BatchWritten(judged.batch_written(sets)?),
        Kind::OpenWriter => Answer::WriterOpened(judged.writer_opened()?),
        Kind::CloseWriter => Answer::WriterClosed(judged.writer_closed()?),
        Kind::OpStatus => Answer::OpStatus(judged.status()?),
    })
}

/// What an answer takes in a message, about.
fn size_of_answer(answer: &Answer) -> usize {
    let rest = match answer {
        Answer::Found(found) => found.value.len(),
        Answer::BatchWritten(written) => 9 * written.versions.len(),
        // Routes may be in it.
        Answer::Error(error) => error.encoded_len(),
        _ => 0,
    };
    ANSWER_REST_BYTES + rest
}
