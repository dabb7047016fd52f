//! A collector of OpenTelemetry's traces and logs.

use std::{io, sync::Arc};

use opentelemetry_proto::tonic::{
    collector::logs::v1::{
        ExportLogsServiceRequest, ExportLogsServiceResponse,
        logs_service_server::{LogsService, LogsServiceServer},
    },
    collector::trace::v1::{
        ExportTraceServiceRequest, ExportTraceServiceResponse,
        trace_service_server::{TraceService, TraceServiceServer},
    },
    logs::v1::LogRecord,
    trace::v1::ResourceSpans,
};
use parking_lot::Mutex;
use tokio::{net::TcpListener, task::JoinHandle};
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Request, Response, Status, transport};

/// Stores the spans and log records that it receives. Clones share them.
#[derive(Clone, Default)]
pub struct Collector {
    spans: Arc<Mutex<Vec<ResourceSpans>>>,
    logs: Arc<Mutex<Vec<LogRecord>>>,
}

#[tonic::async_trait]
impl LogsService for Collector {
    async fn export(
        &self,
        request: Request<ExportLogsServiceRequest>,
    ) -> Result<Response<ExportLogsServiceResponse>, Status> {
        let resources = request.into_inner().resource_logs.into_iter();
        let scopes = resources.flat_map(|resource| resource.scope_logs);
        self.logs
            .lock()
            .extend(scopes.flat_map(|scope| scope.log_records));
        Ok(Response::new(ExportLogsServiceResponse::default()))
    }
}

#[tonic::async_trait]
impl TraceService for Collector {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        self.spans
            .lock()
            .extend(request.into_inner().resource_spans);
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

impl Collector {
    /// Starts a collector on a local port. It serves until the returned task is aborted.
    ///
    /// # Errors
    /// If the port is in use.
    pub async fn serve(port: u16) -> io::Result<(Self, JoinHandle<()>)> {
        let collector = Self::default();
        let listener = TcpListener::bind(("127.0.0.1", port)).await?;
        let server = transport::Server::builder()
            .add_service(TraceServiceServer::new(collector.clone()))
            .add_service(LogsServiceServer::new(collector.clone()))
            .serve_with_incoming(TcpListenerStream::new(listener));
        let server = tokio::spawn(async move {
            // The server has no shutdown signal: tests abort this task. So there is no result to check.
            let _ = server.await;
        });
        Ok((collector, server))
    }

    /// The log records received so far.
    pub fn logs(&self) -> Vec<LogRecord> {
        self.logs.lock().clone()
    }

    /// The spans received so far.
    pub fn spans(&self) -> Vec<ResourceSpans> {
        self.spans.lock().clone()
    }

    /// Removes and returns the spans received so far.
    pub fn take(&self) -> Vec<ResourceSpans> {
        std::mem::take(&mut self.spans.lock())
    }
}
