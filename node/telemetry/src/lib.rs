//! Logs, metrics and traces. None of them may contain a value or a credential.
//!
//! Logs are text on a terminal and JSON otherwise. Spans are exported only if an OTLP endpoint is
//! set. `main` initializes both once; a node never does, because many nodes share a test process.

mod exporter;
mod http_client;
pub mod masking;
pub mod methods;
pub mod metrics;
mod queue;
pub mod recent;
pub mod request;
mod resource;
mod sampling;
pub mod stderr;
pub mod trace;

use std::{io::IsTerminal, time::Duration};

use opentelemetry::trace::TracerProvider;
use opentelemetry_otlp::ExporterBuildError;
use opentelemetry_sdk::trace::{Sampler, SdkTracerProvider};
use tracing::level_filters::LevelFilter;
use tracing_subscriber::{
    EnvFilter, Layer, Registry, filter::Targets, fmt::writer::MakeWriterExt as _,
    layer::SubscriberExt, util::SubscriberInitExt,
};

pub use self::recent::recent;
use self::{exporter::Exporter, recent::RecentLogWriter, sampling::Sampling, stderr::QueuedStderr};

const SAMPLER: &str = "OTEL_TRACES_SAMPLER";
const SAMPLER_ARGUMENT: &str = "OTEL_TRACES_SAMPLER_ARG";
const SERVICE_NAME: &str = "holdfastd";
/// The filter if `RUST_LOG` is unset. openraft warns about every message to a dead peer, and the
/// replica logs the outcome anyway. Request spans are only for export.
const LOG_DEFAULT: &str = "info,holdfast_telemetry=warn,holdfast_request::operation::waits=warn,holdfast_raft::consensus::spans=warn,openraft=error,h2=warn,hyper=warn,hyper_util=warn,tonic=warn,tower=warn";
/// The target prefix of exported spans. Spans of the exporter's own crates would cause a feedback
/// loop, and log lines with their own targets only repeat a span.
const EXPORTED: &str = "holdfast";
/// The longest that an unresponsive collector can delay shutdown.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, thiserror::Error)]
pub enum TelemetryError {
    #[error("RUST_LOG: {0}")]
    Filter(#[from] tracing_subscriber::filter::ParseError),
    #[error("OpenTelemetry: {0}")]
    Exporter(#[from] ExporterBuildError),
    #[error("logging is already initialized")]
    Twice(#[from] tracing_subscriber::util::TryInitError),
}

/// A handle to the log and the span exporter, to be flushed before exit.
#[derive(Debug)]
#[must_use = "log lines and spans are lost unless it is flushed"]
pub struct Telemetry {
    spans: Option<SdkTracerProvider>,
}

impl Telemetry {
    /// Installs the global subscriber. Call it once, inside a runtime, which the exporter needs.
    pub fn init() -> Result<Self, TelemetryError> {
        let filter = match std::env::var("RUST_LOG") {
            Ok(directives) if !directives.trim().is_empty() => EnvFilter::try_new(directives)?,
            _ => EnvFilter::try_new(LOG_DEFAULT)?,
        }
        // Audit lines, and the report of dropped lines, are logged regardless of the filter.
        .add_directive("audit=info".parse()?)
        .add_directive(format!("{}=warn", stderr::TARGET).parse()?);
        let mut warnings = Vec::new();
        let spans = Exporter::from_env(&mut warnings)?.map(provider);
        let exporting = spans.as_ref().map(|provider| {
            let wanted = Targets::new().with_target(EXPORTED, LevelFilter::INFO);
            tracing_opentelemetry::layer()
                .with_tracer(provider.tracer(SERVICE_NAME))
                // Source location, thread and busy time are noise in a trace.
                .with_location(false)
                .with_target(false)
                .with_threads(false)
                .with_tracked_inactivity(false)
                // Only `tracing` tracks the current span.
                .with_context_activation(false)
                .with_filter(wanted)
        });
        tracing_subscriber::registry()
            .with(logs().with_filter(filter))
            .with(exporting)
            .try_init()?;
        for warning in warnings {
            tracing::warn!("{warning}");
        }
        if spans.is_some() {
            let _ = trace::SAMPLING.set(sampling());
        }
        Ok(Self { spans })
    }

    /// Exports the remaining spans and writes the remaining log lines, within a bounded time.
    pub async fn flush(self) {
        self.flush_spans().await;
        let _ = holdfast_raft::task::blocking(stderr::flush).await;
    }

    async fn flush_spans(self) {
        let Some(spans) = self.spans else { return };
        let flushed =
            holdfast_raft::task::blocking(move || spans.shutdown_with_timeout(FLUSH_TIMEOUT));
        match tokio::time::timeout(FLUSH_TIMEOUT, flushed).await {
            Ok(Ok(Ok(()))) => {}
            Ok(Ok(Err(error))) => {
                tracing::warn!(%error, "the last spans did not reach the collector")
            }
            Ok(Err(_)) | Err(_) => tracing::warn!("the last spans did not reach the collector"),
        }
    }
}

fn logs() -> Box<dyn Layer<Registry> + Send + Sync> {
    let writer = QueuedStderr.and(|| RecentLogWriter);
    let to_stderr = tracing_subscriber::fmt::layer().with_writer(writer);
    if std::io::stderr().is_terminal() {
        to_stderr.boxed()
    } else {
        to_stderr
            .with_ansi(false)
            .json()
            .flatten_event(true)
            .with_span_list(false)
            .boxed()
    }
}

fn provider(exporter: Exporter) -> SdkTracerProvider {
    SdkTracerProvider::builder()
        .with_batch_exporter(exporter)
        // Sampling happens earlier: an unsampled request creates no span.
        .with_sampler(Sampler::AlwaysOn)
        .with_resource(resource::from_env())
        .build()
}

/// Reads the standard sampler variables. An invalid value causes a warning, not a failure.
fn sampling() -> Sampling {
    let Ok(sampler) = std::env::var(SAMPLER) else {
        return Sampling::default();
    };
    let argument = std::env::var(SAMPLER_ARGUMENT).ok();
    Sampling::parse(sampler.trim(), argument.as_deref()).unwrap_or_else(|| {
        tracing::warn!(
            sampler,
            argument,
            "invalid {SAMPLER} or sampler argument; following the caller's sampling decision and recording all other traces"
        );
        Sampling::default()
    })
}

#[cfg(test)]
mod tests {
    use opentelemetry::Context;

    use super::*;

    /// Does not end while its sender lives.
    #[derive(Debug)]
    struct Stuck(std::sync::Mutex<std::sync::mpsc::Receiver<()>>);

    impl opentelemetry_sdk::trace::SpanProcessor for Stuck {
        fn on_start(&self, _: &mut opentelemetry_sdk::trace::Span, _: &Context) {}

        fn on_end(&self, _: opentelemetry_sdk::trace::SpanData) {}

        fn force_flush(&self) -> opentelemetry_sdk::error::OTelSdkResult {
            Ok(())
        }

        fn shutdown_with_timeout(&self, _: Duration) -> opentelemetry_sdk::error::OTelSdkResult {
            let _ = self.0.lock().unwrap().recv();
            Ok(())
        }
    }

    #[tokio::test]
    async fn a_collector_that_hangs_holds_a_stop_up_for_a_second_at_most() {
        let (held, stuck) = std::sync::mpsc::channel();
        let spans = SdkTracerProvider::builder()
            .with_span_processor(Stuck(std::sync::Mutex::new(stuck)))
            .build();
        let flushed = tokio::time::timeout(
            Duration::from_millis(1500),
            Telemetry { spans: Some(spans) }.flush(),
        )
        .await;
        drop(held);
        flushed.expect("flushing is bounded");
    }
}
