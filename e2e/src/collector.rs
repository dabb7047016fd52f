//! A collector of OpenTelemetry's traces.

use std::{io, sync::Arc};

use opentelemetry_proto::tonic::{
    collector::trace::v1::{
        ExportTraceServiceRequest, ExportTraceServiceResponse,
        trace_service_server::{TraceService, TraceServiceServer},
    },
    trace::v1::ResourceSpans,
};
use parking_lot::Mutex;
use tokio::{net::TcpListener, task::JoinHandle};
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Request, Response, Status, transport};

/// Stores the spans that it receives. Clones share them.
#[derive(Clone, Default)]
pub struct Collector(Arc<Mutex<Vec<ResourceSpans>>>);

#[tonic::async_trait]
impl TraceService for Collector {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        self.0.lock().extend(request.into_inner().resource_spans);
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

impl Collector {
    /// Listens on a local port until its task is aborted.
    ///
    /// # Errors
    /// If the port is in use.
    pub async fn serve(port: u16) -> io::Result<(Self, JoinHandle<()>)> {
        let collector = Self::default();
        let listener = TcpListener::bind(("127.0.0.1", port)).await?;
        let server = transport::Server::builder()
            .add_service(TraceServiceServer::new(collector.clone()))
            .serve_with_incoming(TcpListenerStream::new(listener));
        let server = tokio::spawn(async move {
            // It ends only with its task.
            let _ = server.await;
        });
        Ok((collector, server))
    }

    /// The spans received so far.
    pub fn seen(&self) -> Vec<ResourceSpans> {
        self.0.lock().clone()
    }

    /// Removes and returns the spans received so far.
    pub fn take(&self) -> Vec<ResourceSpans> {
        std::mem::take(&mut self.0.lock())
    }
}
