//! The calls that a pipeline rejects for lack of room. Each costs only its id, because the node has no time to spare.

use std::collections::VecDeque;

use annulus_proto::v1;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_types::Error;

/// The number of answers that one reply message gets.
const ANSWERS_PER_REPLY: usize = 2_048;

/// The unanswered ids, in runs with the same error.
#[derive(Default)]
pub(super) struct Shed {
    runs: VecDeque<(Error, Vec<u64>)>,
    count: usize,
}

impl Shed {
    pub(super) fn len(&self) -> usize {
        self.count
    }

    pub(super) fn add(&mut self, error: &Error, mut ids: Vec<u64>) {
        annulus_runtime::logging::log_failure("pipeline", error);
        self.count += ids.len();
        match self.runs.iter_mut().find(|(known, _)| known == error) {
            Some((_, known)) => known.append(&mut ids),
            None => self.runs.push_back((error.clone(), ids)),
        }
    }

    /// Adds some of the answers to a reply. Only the first has the sentence that describes the limit.
    pub(super) fn answer(&mut self, answers: &mut Vec<v1::PipelineAnswer>) {
        let Some((error, mut ids)) = self.runs.pop_front() else { return };
        let (mut detail, count) = (v1::ErrorDetail::from(&error), ids.len().min(ANSWERS_PER_REPLY));
        answers.extend(ids.drain(..count).map(|id| {
            let limit_message = std::mem::take(&mut detail.limit_message);
            let detail = v1::ErrorDetail { limit_message, ..detail.clone() };
            v1::PipelineAnswer { id, answer: Some(Answer::Error(detail)) }
        }));
        self.count -= count;
        if !ids.is_empty() {
            self.runs.push_back((error, ids));
        }
    }
}
