//! The last results of the checks of a node's files and memory, and its plain-text clients.

use std::sync::Arc;

use annulus_proto::v1;
use annulus_runtime::Clock;
use parking_lot::Mutex;

use super::plain_text::PlainTextClients;

const MAX_PROBLEMS: usize = 16;
const MAX_PROBLEM_CHARS: usize = 1_024;

pub(crate) struct Setup {
    pub(crate) file_problems: Mutex<Vec<v1::FileProblem>>,
    pub(crate) memory_limit_bytes: Mutex<Option<u64>>,
    pub(crate) plain_text: Arc<PlainTextClients>,
}

impl Setup {
    pub(crate) fn new(clock: Clock) -> Self {
        Self {
            file_problems: Mutex::default(),
            memory_limit_bytes: Mutex::default(),
            plain_text: Arc::new(PlainTextClients::new(clock)),
        }
    }

    /// Replaces the problems, and logs the new ones.
    pub(crate) fn set_problems(&self, mut problems: Vec<v1::FileProblem>) {
        problems.truncate(MAX_PROBLEMS);
        for it in &mut problems {
            // A parser's further lines quote the file.
            let text = it.problem.chars().take_while(|c| *c != '\n').filter(|c| !c.is_control());
            it.problem = text.take(MAX_PROBLEM_CHARS).collect();
        }
        let before = std::mem::replace(&mut *self.file_problems.lock(), problems.clone());
        for it in problems.iter().filter(|it| !before.contains(it)) {
            tracing::warn!(
                problem = it.problem,
                blocks_start = it.blocks_start,
                "a file is unusable"
            );
        }
    }
}
