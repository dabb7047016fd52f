//! Exports spans to a collector. Sampled spans wait in a bounded queue, and a separate thread sends them in batches.
//! They are dropped while the collector is unreachable.

use std::{
    io,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};

use address::{Connector, DialOptions, Proxies};
use opentelemetry::KeyValue;
use opentelemetry_otlp::{
    ExporterBuildError, OTEL_EXPORTER_OTLP_TIMEOUT, OTEL_EXPORTER_OTLP_TIMEOUT_DEFAULT,
    OTEL_EXPORTER_OTLP_TRACES_TIMEOUT, SpanExporter, WithTonicConfig,
};
use opentelemetry_sdk::{
    Resource,
    error::OTelSdkResult,
    resource::EnvResourceDetector,
    trace::{Sampler, SdkTracerProvider, SpanData},
};
use tokio::runtime::{self, Runtime};
use tonic::transport::{Channel, Endpoint};
use tracing::{info, warn};

use crate::{Tracer, WorkTracer};

/// The denominator of [`Settings::samples_per_million`].
const MILLION: u32 = 1_000_000;
/// How long shutdown waits for the last spans to be sent.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);

/// The tracing settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// Host and port of a collector that speaks OTLP over gRPC, without TLS.
    pub address: String,
    /// The service name; the same for all members of a cluster.
    pub service_name: String,
    /// The instance ID, which distinguishes this member from the others.
    pub instance_id: Option<String>,
    /// The sampling rate: how many of a million calls without a parent span start a trace. It also applies to
    /// [`WorkTracer`]. A call with a parent span is sampled if its parent is.
    pub samples_per_million: u32,
}

/// Why tracing cannot start.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The address is not a host and a port.
    #[error("{0:?} is not the address of a collector: give its host and port, as localhost:4317")]
    Address(String),
    /// The exporter cannot be configured.
    #[error("could not set up the exporter for the collector {address}: {source}")]
    Exporter {
        /// The collector's address as given.
        address: String,
        /// The cause.
        source: ExporterBuildError,
    },
    /// The exporter's thread cannot be started.
    #[error("could not start the thread that sends spans: {source}")]
    Runtime {
        /// The cause.
        source: io::Error,
    },
}

/// Exports this process's spans. It must outlive the runtime that serves calls, because some calls end only with that
/// runtime.
#[derive(Debug)]
pub struct Collector {
    provider: SdkTracerProvider,
    /// Runs the connection to the collector.
    runtime: Runtime,
}

impl Collector {
    /// Starts exporting spans. It does not connect yet, so the collector may start later. This function and
    /// [`Self::shut_down`] block the thread, so do not call them within a runtime.
    ///
    /// # Errors
    /// The address or an OpenTelemetry environment variable is invalid, or the thread cannot be started.
    pub fn start(settings: &Settings) -> Result<Self, Error> {
        let address = settings.address.clone();
        let runtime = runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("spans")
            .enable_all()
            .build()
            .map_err(|source| Error::Runtime { source })?;

        // The gRPC channel spawns its task on the current runtime.
        let runtime_guard = runtime.enter();
        let exporter = SpanExporter::builder()
            .with_tonic()
            .with_channel(channel(&address)?)
            .build()
            .map_err(|source| Error::Exporter {
                address: address.clone(),
                source,
            })?;

        let provider = SdkTracerProvider::builder()
            .with_batch_exporter(LoggingExporter {
                exporter,
                address,
                is_unreachable: AtomicBool::new(false),
            })
            .with_sampler(Sampler::ParentBased(Box::new(sampler(
                settings.samples_per_million,
            ))))
            .with_resource(resource(settings))
            .build();
        drop(runtime_guard);
        Ok(Self { provider, runtime })
    }

    /// The tracer for calls.
    pub fn tracer(&self) -> Tracer {
        Tracer::new(&self.provider)
    }

    /// The tracer for this process's background work. `scope` is the instrumentation scope of its spans.
    pub fn background_tracer(&self, scope: &'static str) -> WorkTracer {
        WorkTracer::new(&self.provider, scope)
    }

    /// Flushes queued spans, for a few seconds at most.
    pub fn shut_down(self) {
        self.end_within(FLUSH_TIMEOUT);
    }

    /// Drops queued spans, so that a failing process exits without delay.
    pub fn abandon(self) {
        self.end_within(Duration::ZERO);
    }

    fn end_within(self, limit: Duration) {
        // Spans that were not sent in time are lost.
        let _ = self.provider.shutdown_with_timeout(limit);
        // Do not wait for the runtime's threads: a hanging DNS query would delay the shutdown.
        self.runtime.shutdown_background();
    }
}

/// A gRPC channel that connects on first use. It replaces the exporter's default channel, which cannot use a proxy.
fn channel(address: &str) -> Result<Channel, Error> {
    // The exporter applies these environment variables only to its default channel, so they are read here.
    let timeout_millis = [
        OTEL_EXPORTER_OTLP_TRACES_TIMEOUT,
        OTEL_EXPORTER_OTLP_TIMEOUT,
    ]
    .into_iter()
    .find_map(|name| std::env::var(name).ok()?.parse().ok());
    let timeout = timeout_millis.map_or(OTEL_EXPORTER_OTLP_TIMEOUT_DEFAULT, Duration::from_millis);

    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .map_err(|_| Error::Address(address.to_owned()))?;
    let connector = Connector::new(DialOptions {
        timeout,
        source_address: None,
        write_timeout: None,
    })
    .with_proxies(Proxies::from_environment().for_grpc());
    Ok(endpoint
        .timeout(timeout)
        .connect_with_connector_lazy(connector))
}

fn sampler(samples_per_million: u32) -> Sampler {
    match samples_per_million {
        0 => Sampler::AlwaysOff,
        _ => Sampler::TraceIdRatioBased(f64::from(samples_per_million) / f64::from(MILLION)),
    }
}

/// The attributes that identify this process in all its spans. Like etcd, Cairn omits OpenTelemetry's `telemetry.sdk.*`.
fn resource(settings: &Settings) -> Resource {
    let instance = settings.instance_id.clone();
    Resource::builder_empty()
        .with_detector(Box::new(EnvResourceDetector::new()))
        .with_service_name(settings.service_name.clone())
        .with_attributes(instance.map(|id| KeyValue::new("service.instance.id", id)))
        .build()
}

/// Logs once when the collector becomes unreachable, and once when it recovers.
#[derive(Debug)]
struct LoggingExporter {
    exporter: SpanExporter,
    address: String,
    is_unreachable: AtomicBool,
}

impl opentelemetry_sdk::trace::SpanExporter for LoggingExporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let result = self.exporter.export(batch).await;
        let was_unreachable = self.is_unreachable.swap(result.is_err(), Relaxed);
        match &result {
            Err(error) if !was_unreachable => warn!(
                address = self.address,
                %error,
                "could not send spans to the collector of --distributed-tracing-address; they are \
                 dropped until it can be reached"
            ),
            Ok(()) if was_unreachable => {
                info!(address = self.address, "the collector takes spans again")
            }
            _ => {}
        }
        result
    }

    fn shutdown_with_timeout(&self, timeout: Duration) -> OTelSdkResult {
        self.exporter.shutdown_with_timeout(timeout)
    }

    fn force_flush(&self) -> OTelSdkResult {
        self.exporter.force_flush()
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.exporter.set_resource(resource);
    }
}
