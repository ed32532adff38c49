//! The calls of one stream: which the transport has taken, and who waits for which answer. Pure.
//!
//! # Invariants
//!
//! - A call ends once: with its answer, or with the verdict that is true at that moment. One that the
//!   transport has not taken did not leave the process (W4).
//! - Ids are not used again while anybody may still answer them: they carry a count.

use std::collections::VecDeque;

use annulus_proto::v1;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_types::limits::{PIPELINE_CALLS, PIPELINE_MESSAGE_BYTES};
use slab::Slab;
use tokio::sync::oneshot;

use crate::channels::Letter;

/// Calls of one message: few enough that the node begins with the first while the next are written.
const MESSAGE_CALLS: usize = 512;

/// What became of a call.
#[derive(Debug)]
pub(crate) enum Ending {
    /// The node has answered, perhaps with a refusal.
    Answered(Answer),
    /// The connection is over, and it did not leave this process.
    NeverLeft,
    /// Its time is over, and it did not leave this process.
    Waited,
    /// The stream broke.
    Broken,
    /// The node says nothing any more, and must.
    Silent,
    /// The node does not know pipelines, and has not looked at the call.
    Unspoken,
}

/// A call that is to be sent.
#[derive(Debug)]
pub(crate) struct Outgoing {
    /// The call.
    pub(crate) letter: Letter,
    /// When the node must have answered, microseconds of the monotonic clock.
    pub(crate) end_us: u64,
    /// The most time that the node may spend on it.
    pub(crate) work_us: u64,
    /// Its size.
    pub(crate) bytes: usize,
}

struct Waiting {
    id: u64,
    taken: bool,
    repeatable: bool,
    end: oneshot::Sender<Ending>,
}

/// See the module.
#[derive(Default)]
pub(crate) struct Calls {
    queue: VecDeque<(u64, Outgoing)>,
    waiting: Slab<Waiting>,
    count: u32,
    /// Calls that the transport has taken and nobody has answered.
    unanswered: usize,
}

fn place_of(id: u64) -> usize {
    // The lower half was a place of the slab.
    usize::try_from(id & u64::from(u32::MAX)).unwrap_or(usize::MAX)
}

impl Calls {
    /// Queues a call and returns its id.
    pub(crate) fn add(&mut self, outgoing: Outgoing, end: oneshot::Sender<Ending>) -> u64 {
        self.count = self.count.wrapping_add(1);
        let vacant = self.waiting.vacant_entry();
        let id = u64::from(self.count) << 32 | vacant.key() as u64;
        vacant.insert(Waiting { id, taken: false, repeatable: outgoing.letter.repeatable, end });
        self.queue.push_back((id, outgoing));
        id
    }

    fn remove(&mut self, id: u64) -> Option<Waiting> {
        self.waiting.get(place_of(id)).filter(|waiting| waiting.id == id)?;
        let waiting = self.waiting.remove(place_of(id));
        self.unanswered -= usize::from(waiting.taken);
        Some(waiting)
    }

    /// Nobody waits for the call any more. Returns whether it may have left the process.
    pub(crate) fn forget(&mut self, id: u64) -> bool {
        self.remove(id).is_none_or(|waiting| waiting.taken)
    }

    /// The next message; `None` when nothing is queued.
    pub(crate) fn take(&mut self, now_us: u64) -> Option<v1::PipelineRequest> {
        let mut sections: Vec<v1::PipelineSection> = Vec::new();
        let (mut calls, mut bytes) = (0, 0);
        while calls < MESSAGE_CALLS && bytes < PIPELINE_MESSAGE_BYTES {
            let Some((id, next)) = self.queue.pop_front() else { break };
            // One that was given up meanwhile stays here for certain.
            let Some(waiting) = self.waiting.get_mut(place_of(id)).filter(|it| it.id == id) else {
                continue;
            };
            waiting.taken = true;
            self.unanswered += 1;
            calls += 1;
            bytes += next.bytes;
            let left_ms =
                next.end_us.saturating_sub(now_us).min(next.work_us).div_ceil(1_000).max(1);
            let limit_ms = u32::try_from(left_ms).unwrap_or(u32::MAX);
            let Letter { header, op, call, .. } = next.letter;
            let call = v1::PipelineCall { id, limit_ms, op, call: Some(call) };
            let like = sections.iter_mut().find(|other| other.header.as_ref() == Some(&header));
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

    /// The node has said something.
    pub(crate) fn heard(&mut self, reply: v1::PipelineReply) {
        for v1::PipelineAnswer { id, answer } in reply.answers {
            let Some(waiting) = self.remove(id) else { continue };
            // An answer of a kind that is not known here says nothing.
            let end = answer.map_or(Ending::Broken, Ending::Answered);
            // A caller that has gone away needs none.
            let _ = waiting.end.send(end);
        }
    }

    /// Whether the transport has calls that are not answered.
    pub(crate) fn is_asking(&self) -> bool {
        self.unanswered > 0
    }

    /// Ends every call that can be repeated elsewhere. The others wait on: their answer may still come.
    pub(crate) fn give_up_silent(&mut self) {
        let places: Vec<u64> = self
            .waiting
            .iter()
            .filter(|(_, waiting)| waiting.repeatable || !waiting.taken)
            .map(|(_, waiting)| waiting.id)
            .collect();
        for waiting in places.into_iter().filter_map(|id| self.remove(id)) {
            let _ =
                waiting.end.send(if waiting.taken { Ending::Silent } else { Ending::NeverLeft });
        }
        self.queue.clear();
    }

    /// Ends every call, by whether the transport has taken it.
    pub(crate) fn end(&mut self, end_of: impl Fn(bool) -> Ending) {
        self.unanswered = 0;
        self.queue.clear();
        for waiting in self.waiting.drain() {
            let _ = waiting.end.send(end_of(waiting.taken));
        }
    }
}

/// Permits that a call of this size takes of [`ROOM`].
pub(crate) fn room_of(bytes: usize) -> u32 {
    u32::try_from(bytes.div_ceil(ROOM_BYTES).clamp(1, ROOM)).unwrap_or(u32::MAX)
}

/// What the unanswered calls of a stream may take: a permit for each begun [`ROOM_BYTES`], and at least one.
pub(crate) const ROOM: usize = PIPELINE_CALLS;
/// So many calls of this size are as much as a node takes in bytes.
const ROOM_BYTES: usize = annulus_types::limits::PIPELINE_BYTES / PIPELINE_CALLS;

#[cfg(test)]
mod tests {
    use annulus_proto::v1::pipeline_call::Call;

    use super::*;

    fn outgoing(key: &'static str, repeatable: bool) -> Outgoing {
        let call = Call::Get(v1::GetRequest { key: key.into(), ..Default::default() });
        let letter = Letter { header: v1::RequestHeader::default(), op: None, call, repeatable };
        Outgoing { letter, end_us: 2_500, work_us: 2_500, bytes: key.len() }
    }

    fn add(calls: &mut Calls, key: &'static str) -> (u64, oneshot::Receiver<Ending>) {
        let (end, ended) = oneshot::channel();
        (calls.add(outgoing(key, true), end), ended)
    }

    fn answer(id: u64) -> v1::PipelineReply {
        let answer = Some(Answer::Found(v1::GetReply::default()));
        v1::PipelineReply { answers: vec![v1::PipelineAnswer { id, answer }] }
    }

    #[test]
    fn a_message_takes_all_that_waits_and_tells_what_time_is_left() {
        let mut calls = Calls::default();
        let ids: Vec<u64> = ["a", "b", "c"].map(|key| add(&mut calls, key).0).into();
        calls.forget(ids[1]);
        let message = calls.take(1_000).unwrap();
        let [section] = message.sections.as_slice() else { panic!("{message:?}") };
        let sent: Vec<(u64, u32)> = section.calls.iter().map(|it| (it.id, it.limit_ms)).collect();
        assert_eq!(sent, [(ids[0], 2), (ids[2], 2)]);
        assert!(calls.take(1_000).is_none());
    }

    #[test]
    fn a_message_ends_with_the_call_that_fills_it() {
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
    fn a_late_answer_reaches_nobody_else() {
        let mut calls = Calls::default();
        let (first, _) = add(&mut calls, "a");
        calls.take(0);
        assert!(calls.forget(first), "it may have left");
        let (second, mut ended) = add(&mut calls, "b");
        calls.take(0);
        calls.heard(answer(first));
        assert!(ended.try_recv().is_err());
        calls.heard(answer(second));
        assert!(matches!(ended.try_recv(), Ok(Ending::Answered(_))));
        assert!(!calls.is_asking());
    }

    #[test]
    fn only_what_was_taken_is_in_doubt() {
        let mut calls = Calls::default();
        let (_, mut taken) = add(&mut calls, "a");
        calls.take(0);
        let (waiting, mut queued) = add(&mut calls, "b");
        calls.end(|taken| if taken { Ending::Broken } else { Ending::NeverLeft });
        assert!(matches!(taken.try_recv(), Ok(Ending::Broken)));
        assert!(matches!(queued.try_recv(), Ok(Ending::NeverLeft)));
        assert!(calls.take(0).is_none());
        assert!(calls.forget(waiting), "of what is not known here nothing is certain");
    }

    #[test]
    fn silence_ends_what_can_be_repeated() {
        let mut calls = Calls::default();
        let (_, mut repeatable) = add(&mut calls, "a");
        let (end, mut patient) = oneshot::channel();
        let patient_id = calls.add(outgoing("b", false), end);
        calls.take(0);
        calls.give_up_silent();
        assert!(matches!(repeatable.try_recv(), Ok(Ending::Silent)));
        assert!(patient.try_recv().is_err() && calls.is_asking());
        calls.heard(answer(patient_id));
        assert!(matches!(patient.try_recv(), Ok(Ending::Answered(_))));
    }
}
