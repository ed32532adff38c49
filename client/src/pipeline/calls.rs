//! Tracks the queued and in-flight calls of one pipeline. Performs no I/O.
//!
//! # Invariants
//!
//! - Each call completes once, with its reply or a failure. A call that the transport has not taken was not sent (W4).
//! - Ids include a counter, so a late reply cannot match a newer call in the same slab slot.

use std::collections::VecDeque;

use annulus_proto::v1;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_types::limits::{PIPELINE_CALLS, PIPELINE_MESSAGE_BYTES};
use slab::Slab;
use tokio::sync::oneshot;

use crate::channels::CallRequest;

/// Maximum calls per message: few enough that the node can start on one message while the next is being written.
const MAX_MESSAGE_CALLS: usize = 512;

/// The outcome of a pipelined call.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "a box would cost an allocation for every answer")]
pub(crate) enum Outcome {
    /// The node replied, possibly with an error.
    Answered(Answer),
    /// The pipeline closed before the call was sent.
    NotSent,
    /// The call timed out before it was sent.
    QueueTimeout,
    /// The call was not sent, because it had too little time left when the pipeline had room.
    Hopeless,
    /// The stream broke.
    Broken,
    /// The node stopped sending replies and keepalives.
    Stalled,
    /// The node does not support pipelining and did not process the call.
    Unsupported,
}

/// A queued call.
#[derive(Debug)]
pub(crate) struct Outgoing {
    pub(crate) request: CallRequest,
    /// The deadline for the node's reply, on the monotonic clock.
    pub(crate) end_us: u64,
    /// How long the node may spend processing the call.
    pub(crate) work_us: u64,
    pub(crate) bytes: usize,
}

struct Waiting {
    id: u64,
    taken: bool,
    retryable: bool,
    end: oneshot::Sender<Outcome>,
}

/// The send queue and the calls that await a reply.
#[derive(Default)]
pub(crate) struct Calls {
    queue: VecDeque<(u64, Outgoing)>,
    waiting: Slab<Waiting>,
    count: u32,
    /// The number of calls that the transport has taken and the node has not answered.
    unanswered: usize,
}

fn index_of(id: u64) -> usize {
    // The lower 32 bits are the slab index.
    usize::try_from(id & u64::from(u32::MAX)).unwrap_or(usize::MAX)
}

impl Calls {
    /// Queues a call and returns its id.
    pub(crate) fn add(&mut self, outgoing: Outgoing, end: oneshot::Sender<Outcome>) -> u64 {
        self.count = self.count.wrapping_add(1);
        let vacant = self.waiting.vacant_entry();
        let id = u64::from(self.count) << 32 | vacant.key() as u64;
        vacant.insert(Waiting { id, taken: false, retryable: outgoing.request.retryable, end });
        if outgoing.request.is_urgent {
            self.queue.push_front((id, outgoing));
        } else {
            self.queue.push_back((id, outgoing));
        }
        id
    }

    fn remove(&mut self, id: u64) -> Option<Waiting> {
        self.waiting.get(index_of(id)).filter(|waiting| waiting.id == id)?;
        let waiting = self.waiting.remove(index_of(id));
        self.unanswered -= usize::from(waiting.taken);
        Some(waiting)
    }

    /// Cancels a call and returns whether it may have been sent.
    pub(crate) fn cancel(&mut self, id: u64) -> bool {
        self.remove(id).is_none_or(|waiting| waiting.taken)
    }

    /// Builds the next message, or returns `None` if the queue is empty.
    pub(crate) fn take(&mut self, now_us: u64) -> Option<v1::PipelineRequest> {
        let mut sections: Vec<v1::PipelineSection> = Vec::new();
        let (mut calls, mut bytes) = (0, 0);
        while calls < MAX_MESSAGE_CALLS && bytes < PIPELINE_MESSAGE_BYTES {
            let Some((id, next)) = self.queue.pop_front() else { break };
            // Never send a call that was cancelled while queued.
            let Some(waiting) = self.waiting.get_mut(index_of(id)).filter(|it| it.id == id) else {
                continue;
            };
            waiting.taken = true;
            self.unanswered += 1;
            calls += 1;
            bytes += next.bytes;
            let left_ms =
                next.end_us.saturating_sub(now_us).min(next.work_us).div_ceil(1_000).max(1);
            let limit_ms = u32::try_from(left_ms).unwrap_or(u32::MAX);
            let CallRequest { header, op, call, .. } = next.request;
            let call = v1::PipelineCall { id, limit_ms, op, call: Some(call) };
            // Traced calls rarely share a header, and comparing all of them would take quadratic time.
            let first = if header.traceparent.is_empty() { 0 } else { sections.len().max(1) - 1 };
            let like = sections[first..].iter_mut().find(|it| it.header.as_ref() == Some(&header));
            match like {
                Some(section) => section.calls.push(call),
                None => {
                    let calls = vec![call];
                    sections.push(v1::PipelineSection { header: Some(header), calls });
                }
            }
        }
        (calls > 0).then(|| v1::PipelineRequest { sections })
    }

    /// Delivers the answers in a reply to their callers.
    pub(crate) fn on_reply(&mut self, reply: v1::PipelineReply) {
        for v1::PipelineAnswer { id, answer } in reply.answers {
            let Some(waiting) = self.remove(id) else { continue };
            // An unrecognized kind of answer leaves the outcome unknown.
            let end = answer.map_or(Outcome::Broken, Outcome::Answered);
            // The caller may have been dropped.
            let _ = waiting.end.send(end);
        }
    }

    pub(crate) fn has_in_flight(&self) -> bool {
        self.unanswered > 0
    }

    /// Fails every call that can be retried elsewhere. The others keep waiting, because their replies may still arrive.
    pub(crate) fn fail_retryable(&mut self) {
        let places: Vec<u64> = self
            .waiting
            .iter()
            .filter(|(_, waiting)| waiting.retryable || !waiting.taken)
            .map(|(_, waiting)| waiting.id)
            .collect();
        for waiting in places.into_iter().filter_map(|id| self.remove(id)) {
            let _ =
                waiting.end.send(if waiting.taken { Outcome::Stalled } else { Outcome::NotSent });
        }
        self.queue.clear();
    }

    /// Completes every call with the outcome from `end_of`, whose argument says whether the call may have been sent.
    pub(crate) fn end(&mut self, end_of: impl Fn(bool) -> Outcome) {
        self.unanswered = 0;
        self.queue.clear();
        for waiting in self.waiting.drain() {
            let _ = waiting.end.send(end_of(waiting.taken));
        }
    }
}

/// The number of in-flight semaphore permits that a call of this size needs.
pub(crate) fn permits_for(bytes: usize) -> u32 {
    u32::try_from(bytes.div_ceil(BYTES_PER_PERMIT).clamp(1, MAX_PERMITS)).unwrap_or(u32::MAX)
}

/// The size of a pipeline's semaphore. A call in flight holds one permit per [`BYTES_PER_PERMIT`], rounded up.
pub(crate) const MAX_PERMITS: usize = PIPELINE_CALLS - URGENT_PERMITS;
/// The rest of the node's limit is kept for urgent calls.
pub(crate) const URGENT_PERMITS: usize = 64;
/// Chosen so that all permits together equal the node's byte limit for a stream.
const BYTES_PER_PERMIT: usize = annulus_types::limits::PIPELINE_BYTES / PIPELINE_CALLS;

#[cfg(test)]
mod tests {
    use annulus_proto::v1::pipeline_call::Call;

    use super::*;

    fn outgoing(key: &'static str, retryable: bool) -> Outgoing {
        let call = Call::Get(v1::GetRequest { key: key.into(), ..Default::default() });
        let request = CallRequest {
            header: v1::RequestHeader::default(),
            op: None,
            call,
            retryable,
            is_urgent: false,
        };
        Outgoing { request, end_us: 2_500, work_us: 2_500, bytes: key.len() }
    }

    fn add(calls: &mut Calls, key: &'static str) -> (u64, oneshot::Receiver<Outcome>) {
        let (end, ended) = oneshot::channel();
        (calls.add(outgoing(key, true), end), ended)
    }

    fn answer(id: u64) -> v1::PipelineReply {
        let answer = Some(Answer::Found(v1::GetReply::default()));
        v1::PipelineReply { answers: vec![v1::PipelineAnswer { id, answer }] }
    }

    #[test]
    fn message_contains_all_queued_calls_and_their_remaining_timeouts() {
        let mut calls = Calls::default();
        let ids: Vec<u64> = ["a", "b", "c"].map(|key| add(&mut calls, key).0).into();
        calls.cancel(ids[1]);
        let message = calls.take(1_000).unwrap();
        let [section] = message.sections.as_slice() else { panic!("{message:?}") };
        let sent: Vec<(u64, u32)> = section.calls.iter().map(|it| (it.id, it.limit_ms)).collect();
        assert_eq!(sent, [(ids[0], 2), (ids[2], 2)]);
        assert!(calls.take(1_000).is_none());
    }

    #[test]
    fn message_takes_no_more_calls_once_it_reaches_the_byte_limit() {
        let mut calls = Calls::default();
        let large = Outgoing { bytes: PIPELINE_MESSAGE_BYTES, ..outgoing("large", true) };
        for next in [large, outgoing("small", true)] {
            calls.add(next, oneshot::channel().0);
        }
        let sent = [calls.take(0), calls.take(0), calls.take(0)];
        let sizes = sent.map(|message| message.map(|it| it.sections[0].calls.len()));
        assert_eq!(sizes, [Some(1), Some(1), None]);
    }

    #[test]
    fn late_reply_does_not_reach_another_call() {
        let mut calls = Calls::default();
        let (first, _) = add(&mut calls, "a");
        calls.take(0);
        assert!(calls.cancel(first), "the call may have been sent");
        let (second, mut ended) = add(&mut calls, "b");
        calls.take(0);
        calls.on_reply(answer(first));
        assert!(ended.try_recv().is_err());
        calls.on_reply(answer(second));
        assert!(matches!(ended.try_recv(), Ok(Outcome::Answered(_))));
        assert!(!calls.has_in_flight());
    }

    #[test]
    fn only_sent_calls_have_an_unknown_outcome() {
        let mut calls = Calls::default();
        let (_, mut taken) = add(&mut calls, "a");
        calls.take(0);
        let (waiting, mut queued) = add(&mut calls, "b");
        calls.end(|taken| if taken { Outcome::Broken } else { Outcome::NotSent });
        assert!(matches!(taken.try_recv(), Ok(Outcome::Broken)));
        assert!(matches!(queued.try_recv(), Ok(Outcome::NotSent)));
        assert!(calls.take(0).is_none());
        assert!(calls.cancel(waiting), "a call with an unknown id must count as possibly sent");
    }

    #[test]
    fn stalled_connection_fails_only_the_calls_that_can_be_retried() {
        let mut calls = Calls::default();
        let (_, mut retryable) = add(&mut calls, "a");
        let (end, mut patient) = oneshot::channel();
        let patient_id = calls.add(outgoing("b", false), end);
        calls.take(0);
        calls.fail_retryable();
        assert!(matches!(retryable.try_recv(), Ok(Outcome::Stalled)));
        assert!(patient.try_recv().is_err() && calls.has_in_flight());
        calls.on_reply(answer(patient_id));
        assert!(matches!(patient.try_recv(), Ok(Outcome::Answered(_))));
    }
}
