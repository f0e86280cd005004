//! The OTLP span exporter, configured by the standard OpenTelemetry environment variables.
//!
//! This module chooses the transport and sets up TLS. `opentelemetry_otlp` reads the variables for
//! headers and compression itself.

use std::{
    fmt::Display,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use holdfast_proto::{
    pem::{read_identity, read_roots},
    tls::ServerVerifier,
};
use holdfast_upstream::{
    cause,
    tls::{SystemRoots, Tls},
};
use http::Uri;
use opentelemetry_otlp::{
    ExporterBuildError, Protocol, WithExportConfig as _, WithHttpConfig as _, WithTonicConfig as _,
};
use opentelemetry_sdk::{
    Resource,
    error::OTelSdkResult,
    trace::{SpanData, SpanExporter},
};
use tonic::transport::{Channel, ClientTlsConfig, Endpoint, Identity};

use crate::http_client::{CollectorClient, LastError};

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

/// An OTLP exporter that logs when exports start to fail and when they recover.
#[derive(Debug)]
pub(crate) struct Exporter {
    otlp: opentelemetry_otlp::SpanExporter,
    transport_error: LastError,
    is_failing: AtomicBool,
}

/// An environment variable that is set and not empty.
struct Variable {
    name: String,
    value: String,
}

impl Exporter {
    /// Builds the exporter, or returns `None` if export is off.
    ///
    /// As the OpenTelemetry specification requires, an unsupported choice is ignored with a warning.
    /// It is added to `warnings`, because logging is not set up yet.
    pub(crate) fn from_env(warnings: &mut Vec<String>) -> Result<Option<Self>, ExporterBuildError> {
        if !is_enabled(warnings) {
            return Ok(None);
        }
        let Some(endpoint) = Variable::otlp("ENDPOINT") else {
            return Ok(None);
        };
        let is_http = uses_http(warnings);
        let uri = endpoint_uri(&endpoint, is_http)?;
        let is_tls = uri.scheme_str() == Some("https");
        let timeout = Variable::otlp("TIMEOUT").and_then(|ms| ms.value.parse::<u64>().ok());
        let timeout = timeout
            .filter(|ms| *ms > 0)
            .map_or(DEFAULT_TIMEOUT, Duration::from_millis);
        let builder = opentelemetry_otlp::SpanExporter::builder();
        let transport_error = LastError::default();
        let otlp = if is_http {
            let tls = if is_tls { tls()? } else { Tls::default() };
            let tls = tls
                .client(&SystemRoots::default())
                .map_err(|error| endpoint.invalid(error))?;
            builder
                .with_http()
                .with_protocol(Protocol::HttpBinary)
                .with_endpoint(uri.to_string())
                .with_timeout(timeout)
                .with_http_client(CollectorClient::new(tls, timeout, transport_error.clone()))
                .build()?
        } else {
            let mut channel = Channel::builder(uri)
                .connect_timeout(timeout)
                .timeout(timeout);
            if is_tls {
                channel = with_tls(channel, timeout, &endpoint)?;
            }
            builder
                .with_tonic()
                .with_timeout(timeout)
                .with_channel(channel.connect_lazy())
                .build()?
        };
        Ok(Some(Self {
            otlp,
            transport_error,
            is_failing: AtomicBool::new(false),
        }))
    }
}

impl SpanExporter for Exporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let result = self.otlp.export(batch).await;
        let cause = self.transport_error.lock().take();
        let was_failing = self.is_failing.swap(result.is_err(), Ordering::Relaxed);
        match &result {
            Err(error) if !was_failing => {
                tracing::warn!(%error, cause, "cannot export spans to the collector")
            }
            Ok(()) if was_failing => {
                tracing::warn!("span export resumed; spans from the outage were dropped")
            }
            _ => {}
        }
        result
    }

    fn shutdown_with_timeout(&self, timeout: Duration) -> OTelSdkResult {
        self.otlp.shutdown_with_timeout(timeout)
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.otlp.set_resource(resource);
    }
}

impl Variable {
    fn get(name: &str) -> Option<Self> {
        let value = std::env::var(name).ok()?.trim().to_owned();
        let name = name.to_owned();
        (!value.is_empty()).then_some(Self { name, value })
    }

    /// Reads an exporter option. The variable for traces overrides the general one.
    fn otlp(option: &str) -> Option<Self> {
        Self::get(&format!("OTEL_EXPORTER_OTLP_TRACES_{option}"))
            .or_else(|| Self::get(&format!("OTEL_EXPORTER_OTLP_{option}")))
    }

    fn is(&self, value: &str) -> bool {
        self.value.eq_ignore_ascii_case(value)
    }

    fn invalid(&self, reason: impl Display) -> ExporterBuildError {
        ExporterBuildError::InvalidConfiguration(format!("{}: {reason}", self.name))
    }

    fn unsupported(&self, consequence: &str) -> String {
        format!(
            "{}={} is not supported: {consequence}",
            self.name, self.value
        )
    }
}

fn is_enabled(warnings: &mut Vec<String>) -> bool {
    if Variable::get("OTEL_SDK_DISABLED").is_some_and(|disabled| disabled.is("true")) {
        return false;
    }
    match Variable::get("OTEL_TRACES_EXPORTER") {
        Some(exporter) if exporter.is("none") => return false,
        Some(exporter) if !exporter.is("otlp") => {
            warnings.push(exporter.unsupported("using `otlp`"))
        }
        _ => {}
    }
    true
}

fn uses_http(warnings: &mut Vec<String>) -> bool {
    let Some(protocol) = Variable::otlp("PROTOCOL") else {
        return false;
    };
    // Collectors accept both HTTP encodings at the same URL.
    let is_http = protocol.is("http/protobuf") || protocol.is("http/json");
    let used = if is_http { "http/protobuf" } else { "grpc" };
    if !protocol.is(used) {
        warnings.push(protocol.unsupported(&format!("using `{used}`")));
    }
    is_http
}

fn endpoint_uri(endpoint: &Variable, is_http: bool) -> Result<Uri, ExporterBuildError> {
    let mut text = endpoint.value.clone();
    if !text.contains("://") {
        let is_insecure = Variable::otlp("INSECURE").is_some_and(|insecure| insecure.is("true"));
        text.insert_str(0, if is_insecure { "http://" } else { "https://" });
    }
    // The general endpoint is a base URL. The one for traces is used as it is.
    if is_http && endpoint.name == "OTEL_EXPORTER_OTLP_ENDPOINT" {
        text = format!("{}/v1/traces", text.trim_end_matches('/'));
    }
    let uri = text.parse::<Uri>().ok();
    uri.filter(|uri| matches!(uri.scheme_str(), Some("http" | "https")))
        .ok_or_else(|| endpoint.invalid("expected a URL such as `https://collector:4317`"))
}

fn tls() -> Result<Tls, ExporterBuildError> {
    let roots = Variable::otlp("CERTIFICATE")
        .map(|ca| read_roots(Path::new(&ca.value)).map_err(|reason| ca.invalid(reason)));
    let identity = identity_files()?.map(|[certificate, key]| {
        read_identity(Path::new(&certificate.value), Path::new(&key.value))
            .map_err(|reason| certificate.invalid(reason))
    });
    Ok(Tls {
        roots: roots.transpose()?,
        identity: identity.transpose()?,
        files: Vec::new(),
    })
}

/// Returns the variables that name the client certificate and its key.
fn identity_files() -> Result<Option<[Variable; 2]>, ExporterBuildError> {
    match ["CLIENT_CERTIFICATE", "CLIENT_KEY"].map(Variable::otlp) {
        [Some(certificate), Some(key)] => Ok(Some([certificate, key])),
        [None, None] => Ok(None),
        [Some(only), None] | [None, Some(only)] => Err(only.invalid(
            "set both OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE and OTEL_EXPORTER_OTLP_CLIENT_KEY",
        )),
    }
}

fn with_tls(
    channel: Endpoint,
    timeout: Duration,
    endpoint: &Variable,
) -> Result<Endpoint, ExporterBuildError> {
    let roots = tls()?.roots.unwrap_or_else(|| SystemRoots::default().get());
    let mut config = ClientTlsConfig::new().timeout(timeout);
    // tonic takes an identity only as PEM.
    if let Some(files) = identity_files()? {
        let [certificate, key] =
            files.map(|file| std::fs::read(&file.value).map_err(|error| file.invalid(error)));
        config = config.identity(Identity::from_pem(certificate?, key?));
    }
    channel
        .tls_config_with_verifier(config, Arc::new(ServerVerifier::new(roots)))
        .map_err(|error| endpoint.invalid(cause::chain(&error)))
}
