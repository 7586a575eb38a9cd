//! Exports the spans of requests over OTLP, as the standard `OTEL_*` variables say.
//!
//! The SDK queues finished spans, and drops them while its queue is full. Its own thread sends
//! them, on a runtime of its own. So a collector that hangs costs only spans.

mod variables;

use std::{
    path::Path,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::{HeaderMap, Request, Response, Uri, client::conn::http1, header::HOST};
use hyper_util::rt::TokioIo;
use opentelemetry::KeyValue;
use opentelemetry_http::{HttpClient, HttpError};
use opentelemetry_otlp::{Protocol, WithExportConfig, WithHttpConfig, WithTonicConfig};
use opentelemetry_sdk::{
    Resource,
    error::{OTelSdkError, OTelSdkResult},
    resource::TelemetryResourceDetector,
    trace::{SdkTracerProvider, SpanData, SpanExporter},
};
use tokio::{runtime::Runtime, time::timeout};
use tonic::{metadata::MetadataMap, transport::Endpoint};

use self::variables::{is_true, is_wanted, otlp, variable};
use crate::{
    credentials::to_foreign,
    error::Result,
    net::{Connector, DialTls},
    observe::tracing::{self as log, LogFormat},
};

/// How long the end of the process waits for the collector.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// The most bytes that are read of the collector's response.
const MAX_RESPONSE_BYTES: usize = 64 * 1024;

/// The runtime of all exports. It is never dropped, because an export may still run when the
/// process ends.
static RUNTIME: OnceLock<Runtime> = OnceLock::new();
/// Set if traces are exported, so that `finish` can flush them.
static PROVIDER: OnceLock<SdkTracerProvider> = OnceLock::new();

/// Starts the log, and the export of spans if the variables ask for it.
///
/// Wrong variables only cause a warning, as OpenTelemetry's specification says: an operator often
/// injects them into all pods.
///
/// # Errors
/// As [`log::init`].
pub(crate) fn start_with_log(level: &str, format: LogFormat) -> Result<()> {
    let provider = is_wanted().and_then(|is_wanted| is_wanted.then(provider).transpose());
    log::init(level, format, provider.as_ref().ok().and_then(Option::as_ref))?;
    match provider {
        Ok(None) => {}
        Ok(Some(provider)) => {
            PROVIDER.get_or_init(|| provider);
            tracing::info!("traces are exported over OTLP");
            variables::warnings().iter().for_each(|warning| tracing::warn!("{warning}"));
        }
        Err(why) => tracing::warn!("no traces are exported: {why}"),
    }
    Ok(())
}

/// Sends the spans that are still queued. Call it before the process ends.
pub(crate) fn finish() {
    if let Some(provider) = PROVIDER.get() {
        // The exporter has logged its failure.
        drop(provider.shutdown_with_timeout(FLUSH_TIMEOUT));
    }
}

/// Builds the SDK's tracer provider from the variables. The error says why it cannot.
fn provider() -> Result<SdkTracerProvider, String> {
    variables::check_queue()?;
    let sampler = variables::sampler()?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| format!("cannot start a runtime: {error}"))?;
    let runtime = RUNTIME.get_or_init(|| runtime);
    let _entered = runtime.enter();
    let (collector, limit) = (Collector::from_variables()?, variables::export_timeout());
    // Build an exporter only to check the settings, so that an error shows at startup.
    collector.exporter(limit)?;
    let exporter =
        Exporter { collector, resource: resource(), runtime, limit, is_failing: false.into() };
    let builder = SdkTracerProvider::builder().with_resource(resource()).with_sampler(sampler);
    let builder = builder.with_max_attributes_per_span(variables::attribute_limit());
    Ok(builder.with_batch_exporter(exporter).build())
}

/// Describes this process. The variables win over the defaults.
fn resource() -> Resource {
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let defaults = [
        KeyValue::new("service.name", "larder"),
        KeyValue::new("service.version", env!("CARGO_PKG_VERSION")),
        KeyValue::new("host.name", host),
        KeyValue::new("process.pid", i64::from(std::process::id())),
    ];
    let name = variable("OTEL_SERVICE_NAME").map(|name| KeyValue::new("service.name", name));
    Resource::builder_empty()
        .with_attributes(defaults)
        .with_detector(Box::new(TelemetryResourceDetector))
        .with_attributes(variables::resource_attributes())
        .with_attributes(name)
        .build()
}

/// Where the spans go.
#[derive(Debug)]
enum Collector {
    Http(Target),
    Grpc(Target),
}

/// An endpoint, with the headers of each request.
#[derive(Debug, Clone)]
struct Target {
    connector: Connector,
    /// The scheme, the host and the port. It has no credentials.
    origin: Uri,
    headers: HeaderMap,
}

impl Collector {
    fn from_variables() -> Result<Self, String> {
        match otlp("PROTOCOL").map(|name| name.to_ascii_lowercase()).as_deref() {
            None | Some("http/protobuf") => {
                let endpoint = otlp("ENDPOINT").unwrap_or_else(|| "http://localhost:4318".into());
                Ok(Self::Http(target(&endpoint, b"http/1.1")?))
            }
            Some("grpc") => {
                let endpoint = match otlp("ENDPOINT") {
                    None => "http://localhost:4317".into(),
                    Some(endpoint) if endpoint.contains("://") => endpoint,
                    Some(address) if is_true(otlp("INSECURE")) => format!("http://{address}"),
                    Some(address) => format!("https://{address}"),
                };
                Ok(Self::Grpc(target(&endpoint, b"h2")?))
            }
            Some(other) => {
                Err(format!("OTEL_EXPORTER_OTLP_PROTOCOL is {other:?}; give http/protobuf or grpc"))
            }
        }
    }

    /// Builds the library's exporter, with the timeout `limit`. It uses Larder's own connections,
    /// because the library's would bring a second TLS implementation.
    fn exporter(&self, limit: Duration) -> Result<opentelemetry_otlp::SpanExporter, String> {
        let builder = opentelemetry_otlp::SpanExporter::builder();
        let built = match self {
            Self::Http(target) => {
                let builder = builder.with_http().with_protocol(Protocol::HttpBinary);
                builder.with_http_client(target.clone()).with_timeout(limit).build()
            }
            Self::Grpc(target) => {
                let Target { connector, origin, headers } = target.clone();
                let channel = Endpoint::from(origin).connect_with_connector_lazy(connector);
                let builder =
                    builder.with_tonic().with_metadata(MetadataMap::from_headers(headers));
                builder.with_channel(channel).with_timeout(limit).build()
            }
        };
        built.map_err(|error| error.to_string())
    }
}

/// Parses an endpoint's URL and prepares its connector. With TLS, the connector asks for the
/// protocol `alpn`.
fn target(endpoint: &str, alpn: &[u8]) -> Result<Target, String> {
    // The message leaves the text out, because it may have credentials.
    let invalid = || "OTEL_EXPORTER_OTLP_ENDPOINT is no URL such as http://collector:4318";
    let uri: Uri = endpoint.parse().map_err(|_| invalid())?;
    let (Some(scheme @ ("http" | "https")), Some(host)) = (uri.scheme_str(), uri.host()) else {
        return Err(invalid().into());
    };
    let port = uri.port_u16().unwrap_or(if scheme == "https" { 443 } else { 80 });
    let mut connector = Connector::system(&format!("{host}:{port}"));
    if scheme == "https" {
        let (trusted, name) = (otlp("CERTIFICATE"), host.trim_matches(['[', ']']));
        let mut tls = to_foreign(trusted.as_deref().map(Path::new), name)
            .map_err(|error| format!("OTEL_EXPORTER_OTLP_CERTIFICATE: {error}"))?;
        Arc::make_mut(&mut tls.config).alpn_protocols = vec![alpn.to_vec()];
        connector = connector.with_tls(Some(DialTls::new(move || Ok(tls.clone()))));
    }
    let authority = uri.authority().map_or(host, |authority| authority.as_str());
    let (user, address) = authority.rsplit_once('@').unzip();
    let origin = format!("{scheme}://{}", address.unwrap_or(authority));
    let origin = origin.parse().map_err(|_| invalid())?;
    Ok(Target { connector, origin, headers: variables::headers(user) })
}

/// Sends each request over a new connection. That is cheap, because a request carries a whole batch
/// of spans.
#[async_trait]
impl HttpClient for Target {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let (mut head, body) = request.into_parts();
        let host = self.origin.authority().ok_or("the endpoint has no host")?.as_str().parse()?;
        head.headers.extend(self.headers.clone());
        head.headers.insert(HOST, host);
        head.uri = head.uri.path_and_query().map_or("/", |path| path.as_str()).parse()?;
        let socket = TokioIo::new(self.connector.open().await?);
        let (mut sender, connection) = http1::handshake(socket).await?;
        // This task ends when the sender is dropped.
        tokio::spawn(connection);
        let response = sender.send_request(Request::from_parts(head, Full::new(body))).await?;
        let (head, body) = response.into_parts();
        let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await?.to_bytes();
        Ok(Response::from_parts(head, body))
    }
}

/// Limits the time of each export, and logs when exports begin and cease to fail.
#[derive(Debug)]
struct Exporter {
    collector: Collector,
    resource: Resource,
    runtime: &'static Runtime,
    limit: Duration,
    is_failing: AtomicBool,
}

impl SpanExporter for Exporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let export = async {
            // Each batch gets a new connection: the collector may have closed an idle one.
            let mut otlp =
                self.collector.exporter(self.limit).map_err(OTelSdkError::InternalFailure)?;
            otlp.set_resource(&self.resource);
            timeout(self.limit, otlp.export(batch))
                .await
                .unwrap_or(Err(OTelSdkError::Timeout(self.limit)))
        };
        let done = self.runtime.block_on(export);
        match (self.is_failing.swap(done.is_err(), Relaxed), &done) {
            (false, Err(error)) => {
                tracing::warn!(%error, "spans are dropped; check the OpenTelemetry collector");
            }
            (true, Ok(())) => tracing::info!("the OpenTelemetry collector takes spans again"),
            _ => {}
        }
        done
    }
}
