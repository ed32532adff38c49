//! Adds stage times to the receipt of a call whose header has `explain`.
//!
//! The code that runs a stage records it in the receipt. The node then accounts for the rest of its time, once the
//! reply is ready.
//!
//! Invariant: a stage that the call went through is at least 1 µs, and every other one is 0.

use std::time::Duration;

use annulus_proto::v1;
use annulus_raft::WriteStages;
use annulus_types::NodeId;
use tokio::time::Instant;

use super::metrics::Timer;

/// The most that an explanation adds to an encoded reply.
pub(super) const MAX_BYTES: usize = 64;

pub(super) fn stage_us(took: Duration) -> u32 {
    u32::try_from(took.as_micros()).unwrap_or(u32::MAX).max(1)
}

pub(super) fn of_write(stages: WriteStages) -> v1::Explanation {
    let [queue_us, replicate_us, apply_us] = stages.named_us().map(|(_, us)| us.max(1));
    v1::Explanation { queue_us, replicate_us, apply_us, ..Default::default() }
}

/// Completes the explanation of a call that `node` has executed.
#[inline]
pub(super) fn executed(receipt: Option<&mut v1::Receipt>, timer: &Timer, node: NodeId) {
    let Some(receipt) = receipt.filter(|_| timer.explains) else { return };
    if timer.stages != WriteStages::default() {
        receipt.explanation = Some(of_write(timer.stages));
    }
    let explanation = receipt.explanation.get_or_insert_default();
    (explanation.node, explanation.other_us) = (node.0, rest_us(explanation, timer));
}

/// Adds the time that `node` spent on forwarding a call. The executing node may be too old to report its own.
pub(super) fn forwarded(receipt: Option<&mut v1::Receipt>, timer: &Timer, node: NodeId) {
    let Some(receipt) = receipt.filter(|_| timer.explains) else { return };
    let explanation = receipt.explanation.get_or_insert_default();
    (explanation.forwarder, explanation.forward_us) = (node.0, rest_us(explanation, timer));
}

fn rest_us(explanation: &v1::Explanation, timer: &Timer) -> u32 {
    let known_us = explanation.stages().map(|(_, _, us)| u64::from(us)).sum();
    stage_us((Instant::now() - timer.started).saturating_sub(Duration::from_micros(known_us)))
}

#[cfg(test)]
mod tests {
    use annulus_proto::calls::KvRequest as _;

    use super::*;

    fn timer(explain: bool) -> Timer {
        let header = v1::RequestHeader { explain, ..Default::default() };
        Timer::new(v1::PutRequest::default().spec(), Some(&header), Instant::now())
    }

    fn stages(receipt: &v1::Receipt) -> Vec<(&'static str, u32, u32)> {
        receipt.explanation.iter().flat_map(v1::Explanation::stages).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn stages_add_up_to_the_time_at_the_forwarding_node() {
        let (mut receipt, at_forwarder) = (v1::Receipt::default(), timer(true));
        tokio::time::advance(Duration::from_millis(2)).await;
        let mut at_leader = timer(true);
        at_leader.stages = WriteStages { queue_us: 0, replicate_us: 4_000, apply_us: 99 };
        tokio::time::advance(Duration::from_millis(5)).await;
        executed(Some(&mut receipt), &at_leader, NodeId(1));
        forwarded(Some(&mut receipt), &at_forwarder, NodeId(3));
        let expected = [
            ("forward", 3, 2_000),
            ("queue", 1, 1),
            ("replicate", 1, 4_000),
            ("apply", 1, 99),
            ("other", 1, 900),
        ];
        assert_eq!(stages(&receipt), expected);

        let mut of_older_node = v1::Receipt::default();
        forwarded(Some(&mut of_older_node), &at_forwarder, NodeId(3));
        assert_eq!(stages(&of_older_node), [("forward", 3, 7_000)]);
    }

    #[tokio::test]
    async fn receipt_is_unchanged_unless_the_header_asks() {
        let (mut receipt, timer) = (v1::Receipt::default(), timer(false));
        executed(Some(&mut receipt), &timer, NodeId(1));
        forwarded(Some(&mut receipt), &timer, NodeId(3));
        assert_eq!(receipt, v1::Receipt::default());
    }
}
