//! The calls that a pipeline rejects as overloaded. Each costs only its id, because the node has no time to spare.

use std::collections::VecDeque;

use annulus_proto::v1;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_types::Error;

/// The number of answers that one reply message gets.
const ANSWERS_PER_REPLY: usize = 2_048;

pub(super) struct Refused {
    id: u64,
    retry_after_ms: u32,
}

/// The unanswered calls, in runs whose errors differ only in their delay.
#[derive(Default)]
pub(super) struct Shed {
    runs: VecDeque<(Error, Vec<Refused>)>,
    count: usize,
}

impl Shed {
    pub(super) fn len(&self) -> usize {
        self.count
    }

    pub(super) fn add(&mut self, error: &Error, ids: impl IntoIterator<Item = u64>) {
        let is_alike = |known: &Error| {
            known.limit() == error.limit()
                && known.is_backlog() == error.is_backlog()
                && known.may_have_applied == error.may_have_applied
        };
        let index = self.runs.iter().position(|(known, _)| is_alike(known)).unwrap_or_else(|| {
            self.runs.push_back((error.clone(), Vec::new()));
            self.runs.len() - 1
        });
        for id in ids {
            self.runs[index].1.push(Refused { id, retry_after_ms: error.retry_after_ms });
            self.count += 1;
        }
    }

    /// Adds some of the answers to a reply. Only the first has the sentence that describes the limit.
    pub(super) fn answer(&mut self, answers: &mut Vec<v1::PipelineAnswer>) {
        let Some((error, mut calls)) = self.runs.pop_front() else { return };
        let mut detail = v1::ErrorDetail::from(&error);
        let count = calls.len().min(ANSWERS_PER_REPLY);
        answers.extend(calls.drain(..count).map(|Refused { id, retry_after_ms }| {
            let limit_message = std::mem::take(&mut detail.limit_message);
            let detail = v1::ErrorDetail { limit_message, retry_after_ms, ..detail.clone() };
            v1::PipelineAnswer { id, answer: Some(Answer::Error(detail)) }
        }));
        self.count -= count;
        if !calls.is_empty() {
            self.runs.push_back((error, calls));
        }
    }
}

#[cfg(test)]
mod tests {
    use annulus_types::{COMPACTION, REQUEST_MEMORY};

    use super::*;

    #[test]
    fn refusals_keep_limits_that_have_no_variant_apart() {
        let mut shed = Shed::default();
        shed.add(&Error::overloaded_at(REQUEST_MEMORY, 20), [1]);
        shed.add(&Error::overloaded_at(COMPACTION, 20), [2]);
        for limit in [REQUEST_MEMORY, COMPACTION] {
            let mut answers = Vec::new();
            shed.answer(&mut answers);
            let [v1::PipelineAnswer { answer: Some(Answer::Error(detail)), .. }] = &answers[..]
            else {
                panic!("expected one refusal for {limit}: {answers:?}");
            };
            assert_eq!(detail.limit, limit);
        }
    }
}
