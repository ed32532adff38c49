//! What the scripts of one job may spend.

use std::cell::Cell;
use std::rc::Rc;

use tokio::time::Instant;

use super::pattern;
use crate::limits::{LUA_PATTERN_BYTES, SCRIPT_INSTRUCTIONS, SCRIPT_TIME};

#[derive(Clone, Debug)]
pub struct Budget {
    instructions: Rc<Cell<u32>>,
    deadline: Instant,
}

impl Budget {
    pub fn new() -> Self {
        Self { instructions: Rc::default(), deadline: Instant::now() + SCRIPT_TIME }
    }

    /// Fails with the limit that has been reached.
    pub(super) fn spend(&self, instructions: u32) -> Result<(), String> {
        self.instructions.update(|spent| spent.saturating_add(instructions));
        if self.instructions.get() > SCRIPT_INSTRUCTIONS {
            return Err(format!("it may run at most {SCRIPT_INSTRUCTIONS} instructions"));
        }
        if Instant::now() > self.deadline {
            return Err(format!("it may run for at most {SCRIPT_TIME:?}"));
        }
        Ok(())
    }

    /// Spends an instruction for each step of a search. The arguments are those of `pattern::steps`.
    pub(super) fn spend_on_search(
        &self,
        function: &str,
        text: &[u8],
        pattern: &[u8],
        extra: f64,
    ) -> Result<(), String> {
        // Both matchers recurse for each item.
        if function != "plain" && pattern.len() > LUA_PATTERN_BYTES {
            return Err(format!("a pattern may have at most {LUA_PATTERN_BYTES} bytes"));
        }
        let steps = pattern::steps(function, text, pattern, extra, SCRIPT_INSTRUCTIONS as usize);
        self.spend(steps.try_into().unwrap_or(u32::MAX))
    }
}
