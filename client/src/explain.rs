//! Stage times and trace context. Both belong to a handle of the client, so they apply to every kind of call.
//!
//! Invariant: every call of an [explained](crate::Client::explained) handle that ends is recorded or counted as dropped. If it
//! lacks the stages of a node, its record says why.

use std::sync::Arc;
use std::time::Duration;

use annulus_proto::convert::{Header, TraceContext};
use annulus_proto::v1;
use annulus_runtime::Clock;
use annulus_types::NodeId;
use parking_lot::Mutex;

const MAX_EXPLANATIONS: usize = 1_024;
const FAILED: &str = "the call failed, or its reply was lost";
const NOT_REPORTED: &str =
    "a node is of release 0.1.3 or older, or the reply has no receipt from the executing node";

/// Collects the stage times of calls; see [`Client::explained`](crate::Client::explained). Clones share one list of at
/// most 1,024 calls.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Explainer(Arc<Mutex<Collected>>);

#[derive(Debug, Default)]
struct Collected {
    explanations: Vec<Explanation>,
    dropped: u64,
}

impl Explainer {
    /// Removes and returns the calls that have ended, in that order. A multi-get, scan or other call that is divided
    /// into several requests has one entry for each.
    #[must_use]
    pub fn take(&self) -> Vec<Explanation> {
        std::mem::take(&mut self.0.lock().explanations)
    }

    /// The number of calls that were not recorded, because the list was full.
    #[must_use]
    pub fn dropped(&self) -> u64 {
        self.0.lock().dropped
    }

    fn add(&self, explanation: Explanation) {
        let mut collected = self.0.lock();
        if collected.explanations.len() < MAX_EXPLANATIONS {
            collected.explanations.push(explanation);
        } else {
            collected.dropped += 1;
        }
    }
}

/// Where one call spent its time.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Explanation {
    /// The name of the RPC in snake case, such as `put`.
    pub operation: &'static str,
    /// The duration of the whole call, including retries.
    pub took: Duration,
    /// The number of requests that the client sent.
    pub attempts: u32,
    /// The stages, which add up to `took`. `client` is the time before the last attempt, and `network` is the part of
    /// that attempt that no node accounts for. See "Stage times" in `docs/protocol.md` for the others.
    pub stages: Vec<Stage>,
    /// Why the stages of the executing node are missing, if they are.
    pub missing: Option<&'static str>,
}

/// One part of an [`Explanation`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Stage {
    /// The name, such as `replicate`.
    pub name: &'static str,
    /// The node that measured the stage, or `None` for the client.
    pub node: Option<NodeId>,
    /// The duration.
    pub took: Duration,
}

/// The explainer and the trace context of a client handle.
#[derive(Clone, Debug, Default)]
pub(crate) struct Probes {
    pub(crate) explainer: Option<Explainer>,
    pub(crate) trace: Option<TraceContext>,
}

/// One call of a handle that has [`Probes`].
pub(crate) struct Observation {
    probes: Arc<Probes>,
    clock: Clock,
    operation: &'static str,
    started_us: u64,
    last: Mutex<Attempt>,
}

#[derive(Clone, Copy)]
struct Attempt {
    number: u32,
    sent_us: u64,
    /// `None` without a reply, and all zero if the reply has no stage times.
    reported: Option<v1::Explanation>,
}

impl Observation {
    pub(crate) fn start(probes: &Arc<Probes>, clock: &Clock, operation: &'static str) -> Box<Self> {
        let (probes, started_us) = (Arc::clone(probes), clock.monotonic_us());
        let last = Mutex::new(Attempt { number: 0, sent_us: started_us, reported: None });
        Box::new(Self { probes, clock: clock.clone(), operation, started_us, last })
    }

    fn send(&self, header: &mut Header) {
        header.explain |= self.probes.explainer.is_some();
        header.trace = self.probes.trace.or(header.trace);
        let (mut last, sent_us) = (self.last.lock(), self.clock.monotonic_us());
        *last = Attempt { number: last.number + 1, sent_us, reported: None };
    }

    /// Takes the first receipt of the attempt's reply.
    pub(crate) fn receive(&self, receipt: Option<&v1::Receipt>) {
        let reported = receipt.and_then(|receipt| receipt.explanation);
        self.last.lock().reported = Some(reported.unwrap_or_default());
    }

    pub(crate) fn finish(&self) {
        let Some(explainer) = &self.probes.explainer else { return };
        let (Attempt { number, sent_us, reported }, now_us) =
            (*self.last.lock(), self.clock.monotonic_us());
        let sent_us = if number == 0 { now_us } else { sent_us };
        let stage = |name, node, us| Stage { name, node, took: Duration::from_micros(us) };
        let at_nodes = || reported.iter().flat_map(v1::Explanation::stages);
        let nodes_us = at_nodes().map(|(_, _, us)| u64::from(us)).sum();
        let mut stages = vec![
            stage("client", None, sent_us - self.started_us),
            stage("network", None, (now_us - sent_us).saturating_sub(nodes_us)),
        ];
        stages
            .extend(at_nodes().map(|(name, node, us)| stage(name, Some(NodeId(node)), us.into())));
        explainer.add(Explanation {
            operation: self.operation,
            took: Duration::from_micros(now_us - self.started_us),
            attempts: number,
            stages,
            missing: reported.map_or(Some(FAILED), |it| (it.node == 0).then_some(NOT_REPORTED)),
        });
    }
}

/// Encodes the header of an attempt that starts now.
pub(crate) fn wire_header(mut header: Header, call: Option<&Observation>) -> v1::RequestHeader {
    if let Some(call) = call {
        call.send(&mut header);
    }
    v1::RequestHeader::from(&header)
}
