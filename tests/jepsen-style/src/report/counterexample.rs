//! Shows why a check failed: a diagram of operations that cannot be linearized, or the first few violations.

use maud::{Html, html};

use super::{duration, number};
use crate::checkers::Violations;
use crate::checkers::linearizable::Counterexample;
use crate::history::Operation;

const MAX_OPERATIONS: usize = 12;
const MAX_VIOLATIONS: usize = 5;
/// The horizontal extent of the bars.
const LEFT: usize = 250;
const RIGHT: usize = 790;
const ROW: usize = 30;

pub(super) fn violations(Violations(all): &Violations) -> Html {
    html! {
        ul.evidence { @for violation in all.iter().take(MAX_VIOLATIONS) { li { (violation) } } }
        @if all.len() > MAX_VIOLATIONS {
            p.hint { "These are the first " (MAX_VIOLATIONS) " of " (number(all.len() as u64)) " violations." }
        }
    }
}

pub(super) fn linearizability(example: &Counterexample) -> Html {
    let core = example.operations.iter().take(MAX_OPERATIONS).map(|it| (it, "violation"));
    let mut shown: Vec<(&Operation, &str)> =
        core.chain(example.related.iter().map(|it| (it, "refused"))).collect();
    shown.sort_by_key(|(operation, _)| operation.invoked_us);
    // Positions follow the order of the events, because a linear axis would shrink the operations to dots.
    let events = shown.iter().flat_map(|(operation, _)| [operation.invoked_us, end_us(operation)]);
    let mut events: Vec<u64> = events.collect();
    events.sort_unstable();
    let x = |at_us| {
        LEFT + (RIGHT - LEFT) * events.partition_point(|it| *it < at_us) / (events.len() - 1)
    };
    html! {
        p {
            "No order of these " (example.operations.len()) " operations on " code { (example.key) }
            " explains their results, whatever its other " (number((example.total - example.operations.len()) as u64))
            " operations did. Each must take effect within its bar, and a read must return the latest value."
        }
        .scroll {
            svg viewBox=(format!("0 0 1040 {}", shown.len() * ROW)) role="img" aria-label="The operations in time order" {
                @for (index, (operation, class)) in shown.iter().enumerate() {
                    @let (top, start) = (index * ROW, x(operation.invoked_us));
                    line.grid x1="0" x2="1040" y1=(top + ROW) y2=(top + ROW) {}
                    text x="0" y=(top + 20) { "client " (operation.process) }
                    text.heading x="64" y=(top + 20) { (operation.summary()) }
                    rect class=(class) x=(start) y=(top + 7) width=((x(end_us(operation)) - start).max(2)) height="16" rx="3" {}
                    text.end x="1040" y=(top + 20) {
                        "at " (format!("{:.6}", operation.invoked_us as f64 / 1e6)) " s, "
                        @match operation.completed_us {
                            Some(at_us) => { "took " (duration(at_us - operation.invoked_us)) }
                            None => "never answered",
                        }
                    }
                }
            }
        }
        p.hint {
            "Time runs from left to right, not to scale."
            @if !example.related.is_empty() { " Grey bars are other writes of the values that were seen." }
            @if example.operations.len() > MAX_OPERATIONS { " Only the first " (MAX_OPERATIONS) " operations are shown." }
        }
    }
}

fn end_us(operation: &Operation) -> u64 {
    operation.completed_us.unwrap_or(u64::MAX)
}
