//! What the scripts of one job may spend.

use std::cell::Cell;
use std::rc::Rc;

use tokio::time::Instant;

use crate::limits::{LUA_PATTERN_BYTES, LUA_PATTERN_STEPS, SCRIPT_INSTRUCTIONS, SCRIPT_TIME};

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

    /// Lua's matcher backtracks, recurses and cannot be interrupted, so its worst case must be small. `mode` is
    /// the name of the function, or `plain`.
    pub(super) fn allow_search(
        &self,
        text_bytes: usize,
        pattern: &[u8],
        mode: &str,
    ) -> Result<(), String> {
        let is_plain = mode == "plain" || !pattern.iter().any(|byte| b"^$*+?.([%-".contains(byte));
        if !is_plain && pattern.len() > LUA_PATTERN_BYTES {
            return Err(format!("a pattern may have at most {LUA_PATTERN_BYTES} bytes"));
        }
        let (repeats, options) = if is_plain { (0, 0) } else { choices(pattern) };
        let is_anchored = !is_plain && mode != "gmatch" && pattern.starts_with(b"^");
        // The start and each repetition divide the text, in (n + k choose k) ways.
        let cuts = (repeats + i32::from(!is_anchored)).max(1);
        let ways = (1..=cuts).map(|k| 1.0 + text_bytes as f64 / f64::from(k)).product::<f64>();
        if ways * 2_f64.powi(options) * pattern.len() as f64 > LUA_PATTERN_STEPS {
            return Err(format!(
                "a search of {text_bytes} bytes could take over {LUA_PATTERN_STEPS} steps; use a shorter string, or \
                 fewer repetitions in the pattern"
            ));
        }
        self.spend(0)
    }
}

/// Counts the items of a pattern that can take any length, and those that are optional. It may count too many.
fn choices(mut pattern: &[u8]) -> (i32, i32) {
    let (mut repeats, mut options) = (0, 0);
    while let [first, rest @ ..] = pattern {
        pattern = match (first, rest) {
            (b'%', [b'b', _, _, rest @ ..] | [b'1'..=b'9', rest @ ..]) => {
                repeats += 1;
                rest
            }
            (b'%', [_, rest @ ..]) => rest,
            (b'[', _) => after_set(rest),
            _ => {
                // Nothing after a final repetition can fail, so it never backtracks.
                let is_final = rest.iter().all(|byte| *byte == b')');
                repeats += i32::from(b"*+-".contains(first) && !is_final);
                options += i32::from(*first == b'?');
                rest
            }
        };
    }
    (repeats, options)
}

/// Skips the members of a set, of which the first can be `]`.
fn after_set(set: &[u8]) -> &[u8] {
    let mut rest = set.strip_prefix(b"^").unwrap_or(set);
    loop {
        rest = match rest {
            [] => return rest,
            [b'%', _, rest @ ..] | [_, rest @ ..] => rest,
        };
        if let [b']', rest @ ..] = rest {
            return rest;
        }
    }
}
