//! Records one span per request, with a child for each stage of a write. Spans never contain keys or values.
//!
//! A span is created when its request has finished, from the times that the metrics have taken anyway. Only the span
//! of a forwarded request starts earlier, because the next node needs its id. The parent is the `traceparent` in the
//! request's header, or else that in the metadata of the RPC, which all calls of a pipeline share.

use std::collections::HashMap;
use std::sync::OnceLock;
use std::time::{Duration, SystemTime};

use annulus_proto::convert::TraceContext;
use annulus_raft::WriteStages;
use annulus_types::Error;
use opentelemetry::propagation::TextMapPropagator as _;
use opentelemetry::trace::{
    Span as _, SpanBuilder, SpanContext, SpanId, SpanKind, Status, TraceContextExt as _,
    TraceFlags, TraceId, TraceState,
};
use opentelemetry::{Context, KeyValue};
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{SdkTracer, Span};
use parking_lot::Mutex;
use tonic::metadata::MetadataMap;

use crate::kv::metrics::{Timer, is_fault};

static TRACER: OnceLock<SdkTracer> = OnceLock::new();

/// Starts tracing the requests of this process. Only the first call has an effect.
pub fn export_traces(tracer: SdkTracer) {
    TRACER.get_or_init(|| tracer);
}

/// The trace context of an RPC, or `None` while nothing is traced.
pub(in crate::kv) struct TraceParent(Option<Box<Traced>>);

struct Traced {
    tracer: &'static SdkTracer,
    parent: Context,
    /// The span of a unary RPC that has been started early.
    early: Mutex<Option<Span>>,
}

impl TraceParent {
    /// An invalid `traceparent` is ignored, as the standard requires.
    pub(in crate::kv) fn of(metadata: &MetadataMap) -> Self {
        Self(TRACER.get().map(|tracer| {
            let header =
                |name: &str| Some((name.to_owned(), metadata.get(name)?.to_str().ok()?.to_owned()));
            // The propagator accepts ids that are too short or signed.
            let parent = header("traceparent").filter(|it| it.1.parse::<TraceContext>().is_ok());
            let headers: HashMap<_, _> = parent.into_iter().chain(header("tracestate")).collect();
            let parent =
                TraceContextPropagator::new().extract_with_context(&Context::new(), &headers);
            Box::new(Traced { tracer, parent, early: Mutex::new(None) })
        }))
    }

    /// Starts the span of a unary RPC, unless it has been started, and returns the context for its children.
    pub(in crate::kv) fn start_early(&self, timer: &Timer) -> Option<TraceContext> {
        let traced = self.0.as_ref()?;
        let mut early = traced.early.lock();
        let start = || traced.start(timer, wall_time() - timer.started.elapsed());
        let context = early.get_or_insert_with(start).span_context();
        context.is_valid().then(|| TraceContext {
            trace: context.trace_id().to_bytes(),
            span: context.span_id().to_bytes(),
            flags: context.trace_flags().to_u8(),
        })
    }

    #[inline]
    pub(in crate::kv) fn record(&self, timer: &Timer, error: Option<&Error>, took: Duration) {
        if let Some(traced) = &self.0 {
            record(traced, timer, error, took);
        }
    }
}

impl Traced {
    fn start(&self, timer: &Timer, at: SystemTime) -> Span {
        let own = timer.parent.map(|TraceContext { trace, span, flags }| {
            let (trace, span) = (TraceId::from_bytes(trace), SpanId::from_bytes(span));
            let parent =
                SpanContext::new(trace, span, TraceFlags::new(flags), true, TraceState::default());
            Context::new().with_remote_span_context(parent)
        });
        let [operation, _] = timer.labels();
        let request = SpanBuilder::from_name(operation).with_kind(SpanKind::Server);
        let parent = own.as_ref().unwrap_or(&self.parent);
        request.with_start_time(at).start_with_context(self.tracer, parent)
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "spans need microseconds, and simulations export none"
)]
fn wall_time() -> SystemTime {
    SystemTime::now()
}

fn record(traced: &Traced, timer: &Timer, error: Option<&Error>, took: Duration) {
    let ([operation, mode], end) = (timer.labels(), wall_time());
    let early = traced.early.lock().take();
    let mut span = early.unwrap_or_else(|| traced.start(timer, end - took));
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
            stage.start_with_context(traced.tracer, &parent).end_with_timestamp(until);
            until = from;
        }
    }
    span.end_with_timestamp(end);
}
