//! OpenTelemetry spans of requests, if the cargo feature `otel` is enabled. Without it, this module does nothing.

#[cfg(feature = "otel")]
mod otel;

#[cfg(feature = "otel")]
pub(super) use self::otel::TraceParent;
#[cfg(feature = "otel")]
pub use self::otel::export_traces;

/// The trace context of an RPC.
#[cfg(not(feature = "otel"))]
pub(super) struct TraceParent;

#[cfg(not(feature = "otel"))]
impl TraceParent {
    pub(super) fn of(_: &tonic::metadata::MetadataMap) -> Self {
        Self
    }

    pub(super) fn start_early(
        &self,
        _: &super::metrics::Timer,
    ) -> Option<annulus_proto::convert::TraceContext> {
        None
    }

    pub(super) fn record(
        &self,
        _: &super::metrics::Timer,
        _: Option<&annulus_types::Error>,
        _: std::time::Duration,
    ) {
    }
}
