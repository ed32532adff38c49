//! Records one span per request, with a child for each stage of a write. Spans never contain keys or values.
//!
//! A span is created when its request has finished, from the times that the metrics have taken anyway. Its parent is
//! the W3C `traceparent` of the RPC, which all calls of a pipeline share.

use std::collections::HashMap;
use std::sync::OnceLock;
use std::time::{Duration, SystemTime};

use annulus_raft::WriteStages;
use annulus_types::Error;
use opentelemetry::propagation::TextMapPropagator as _;
use opentelemetry::trace::{Span as _, SpanBuilder, SpanKind, Status, TraceContextExt as _};
use opentelemetry::{Context, KeyValue};
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::SdkTracer;
use tonic::metadata::MetadataMap;

use crate::kv::metrics::{Timer, is_fault};

static TRACER: OnceLock<SdkTracer> = OnceLock::new();

/// Starts tracing the requests of this process. Only the first call has an effect.
pub fn export_traces(tracer: SdkTracer) {
    TRACER.get_or_init(|| tracer);
}

/// The trace context of an RPC, or `None` while nothing is traced.
pub(in crate::kv) struct TraceParent(Option<Context>);

impl TraceParent {
    /// An invalid `traceparent` is ignored, as the standard requires.
    pub(in crate::kv) fn of(metadata: &MetadataMap) -> Self {
        Self(TRACER.get().map(|_| {
            let header =
                |name: &str| Some((name.to_owned(), metadata.get(name)?.to_str().ok()?.to_owned()));
            let headers: HashMap<_, _> =
                ["traceparent", "tracestate"].into_iter().filter_map(header).collect();
            TraceContextPropagator::new().extract_with_context(&Context::new(), &headers)
        }))
    }

    #[inline]
    pub(in crate::kv) fn record(&self, timer: &Timer, error: Option<&Error>, took: Duration) {
        if let Some(parent) = &self.0
            && let Some(tracer) = TRACER.get()
        {
            record(tracer, parent, timer, error, took);
        }
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "spans need microseconds, and simulations export none"
)]
fn record(
    tracer: &SdkTracer,
    parent: &Context,
    timer: &Timer,
    error: Option<&Error>,
    took: Duration,
) {
    let ([operation, mode], end) = (timer.labels(), SystemTime::now());
    let request = SpanBuilder::from_name(operation).with_kind(SpanKind::Server);
    let mut span = request.with_start_time(end - took).start_with_context(tracer, parent);
    if !span.is_recording() {
        return;
    }
    span.set_attributes([
        KeyValue::new("db.system.name", "annulus"),
        KeyValue::new("db.operation.name", operation),
        KeyValue::new("annulus.mode", mode),
    ]);
    if let Some(error) = error {
        span.set_attribute(KeyValue::new("error.type", error.kind.name()));
        if is_fault(error) {
            span.set_status(Status::error(error.kind.name()));
        }
    }
    if timer.stages != WriteStages::default() {
        let parent = Context::new().with_remote_span_context(span.span_context().clone());
        // The reply follows the last stage at once, so the stages are laid out backwards from the end.
        let mut until = end;
        for (name, took_us) in timer.stages.named_us().into_iter().rev() {
            let from = until - Duration::from_micros(took_us.into());
            let stage = SpanBuilder::from_name(name).with_start_time(from);
            stage.start_with_context(tracer, &parent).end_with_timestamp(until);
            until = from;
        }
    }
    span.end_with_timestamp(end);
}
