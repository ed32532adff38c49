//! Sets up the export of OpenTelemetry traces from the standard `OTEL_*` variables.
//!
//! Spans wait in a bounded queue for the exporter's own thread. A slow or missing collector only loses spans.

/// Whether the variables name a collector, and do not turn tracing off.
fn is_requested() -> bool {
    let variable = |name| std::env::var(name).unwrap_or_default().trim().to_ascii_lowercase();
    let endpoints = ["OTEL_EXPORTER_OTLP_ENDPOINT", "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT"];
    endpoints.into_iter().any(|name| !variable(name).is_empty())
        && variable("OTEL_SDK_DISABLED") != "true"
        && variable("OTEL_TRACES_EXPORTER") != "none"
}

/// Runs `work`, which cannot be traced in this build.
#[cfg(not(feature = "otel"))]
pub(crate) fn during<T>(_node_id: u32, work: impl FnOnce() -> T) -> T {
    if is_requested() {
        tracing::warn!(
            "an OTLP endpoint is set, but this binary exports no traces; build it with --features otel"
        );
    }
    work()
}

/// Exports traces while `work` runs, and then sends the remaining ones. Must not run on an async runtime.
#[cfg(feature = "otel")]
pub(crate) fn during<T>(node_id: u32, work: impl FnOnce() -> T) -> T {
    use opentelemetry::trace::TracerProvider as _;
    use opentelemetry::{Key, KeyValue};
    use opentelemetry_sdk::Resource;
    use opentelemetry_sdk::trace::SdkTracerProvider;

    const FLUSH_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(1);

    if !is_requested() {
        return work();
    }
    // The HTTP client needs a default provider. It is an error only if one is installed already.
    #[expect(
        deprecated,
        reason = "ring is the provider in this build; it lacks post-quantum key exchange"
    )]
    let _ = rustls::crypto::ring::default_provider().install_default();
    let exporter = match opentelemetry_otlp::SpanExporter::builder().build() {
        Ok(exporter) => exporter,
        Err(error) => {
            tracing::warn!(%error, "no traces are exported; check the OTEL_* variables, and use OTLP over HTTP");
            return work();
        }
    };
    let given = Resource::builder().build().get(&Key::new("service.name"));
    let name =
        given.map(|name| name.to_string()).filter(|name| !name.starts_with("unknown_service"));
    let resource = Resource::builder()
        .with_service_name(name.unwrap_or_else(|| "annulus".to_owned()))
        .with_attribute(KeyValue::new("annulus.node", i64::from(node_id)));
    let provider = SdkTracerProvider::builder()
        .with_resource(resource.build())
        .with_batch_exporter(exporter)
        .build();
    annulus_server::kv::export_traces(provider.tracer("annulus"));
    let result = work();
    if let Err(error) = provider.shutdown_with_timeout(FLUSH_TIMEOUT) {
        tracing::warn!(%error, "failed to export the last traces");
    }
    result
}
