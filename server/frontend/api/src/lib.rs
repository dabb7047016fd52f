//! The API layer: gRPC services and HTTP endpoints.
//!
//! Owns: what clients see of the server: request validation, etcd's errors as gRPC statuses, response headers, streams,
//! health and metrics over HTTP. It calls the traits of [`backend`] for everything else.
//!
//! Must never know: raft, the engine, how the store keeps its rows, or sockets.
//!
//! Start reading in `backend.rs`, then [`RouterConfig::router`] and `kv.rs`. `layer.rs` wraps every service, and
//! `hot.rs` is the fast path for small KV calls. `interceptor.rs` adds limits and the audit stream.
//! `methods.rs` is the table of access. `http_health.rs` serves `/health`, `/livez` and `/readyz`.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod access;
mod auth;
pub mod backend;
mod caller;
pub mod checks;
mod cluster;
mod concurrency;
mod deadline;
mod draining;
mod election;
mod endpoints;
pub mod eviction;
mod gate;
mod go_errors;
mod grpc_health;
mod hot;
mod http_health;
mod interceptor;
mod journal;
mod kv;
mod layer;
mod lease;
mod lock;
mod maintenance;
mod messages;
mod meter;
mod methods;
mod range_stream;
mod request_body;
mod site;
mod slow;
mod snapshot;
mod status;
mod stream;
mod traffic;
mod usage;
mod watch;

use std::sync::Arc;

use axum::{Router, extract::Request, response::IntoResponse};
use budget::Budget;
use http::{HeaderValue, Version, header};
use proto::{
    cairnpb::{journal_server::JournalServer, site_server::SiteServer, usage_server::UsageServer},
    etcdserverpb::{
        auth_server::AuthServer, cluster_server::ClusterServer, kv_server::KvServer,
        lease_server::LeaseServer, maintenance_server::MaintenanceServer,
        watch_server::WatchServer,
    },
    health::health_server::HealthServer,
    v3electionpb::election_server::ElectionServer,
    v3lockpb::lock_server::LockServer,
};
use rest::Gateway;
use spans::Tracer;
use tonic::{Status, codec::CompressionEncoding, service::Routes};

pub use access::{Access, OverTls};
pub use backend::{
    AuthBackend, Backend, ClusterBackend, FullBackend, InterceptorBackend, KvBackend, LeaseBackend,
    MaintenanceBackend,
};
pub use caller::{Caller, CommonName};
pub use draining::with_draining;
pub use endpoints::{error_response, get, versions_json};
pub use hot::{HotCalls, Origin};
use interceptor::Intercepted;
pub use interceptor::Interceptor;
pub use meter::Meter;
pub use slow::{Remote, SlowThresholds};
pub use snapshot::SnapshotFile;

/// Bytes that a request may have beyond `max_request_bytes`, for framing and metadata, as in etcd.
const REQUEST_OVERHEAD: usize = 512 << 10;
/// Maximum size of a response, as in etcd.
const MAX_RESPONSE_BYTES: usize = i32::MAX as usize;

/// What a client port serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Serves {
    /// gRPC and HTTP.
    All,
    /// Only gRPC, because HTTP has its own ports.
    Grpc,
    /// Only HTTP.
    Http,
}

/// The settings of the API layer.
#[derive(Clone, Debug)]
pub struct RouterConfig {
    /// The allowed origins and hosts of HTTP requests.
    pub access: Access,
    /// Whether the JSON gateway is enabled.
    pub gateway: bool,
    /// Creates spans for gRPC calls, if tracing is enabled.
    pub tracer: Option<Tracer>,
    /// Additional endpoints for HTTP ports.
    pub extra_routes: Router,
}

impl RouterConfig {
    /// The router of a client port.
    ///
    /// # Errors
    /// The gateway cannot be built, which is a bug.
    pub fn router<B: FullBackend>(
        &self,
        backend: B,
        serves: Serves,
    ) -> Result<Router, rest::Error> {
        let services = services(backend.clone(), self.tracer.clone());
        if serves == Serves::Grpc {
            return Ok(services.fallback(respond_unknown));
        }
        let mut http_routes =
            endpoints::client_port_routes(backend.clone()).merge(self.extra_routes.clone());
        if self.gateway {
            let max_message_bytes = backend.limits().max_request_bytes + REQUEST_OVERHEAD;
            let grpc = services.clone().fallback(respond_unknown);
            let gateway = Gateway::new(grpc, max_message_bytes)?;
            http_routes = http_routes.merge(gateway.router());
        }
        let check_access =
            axum::middleware::from_fn_with_state(backend.clone(), gate::check_http::<B>);
        let http_routes = http_routes.route_layer(check_access);
        let http_routes = self.access.add_host_and_origin_checks(
            http_routes.fallback(respond_unknown),
            backend,
            self.gateway,
        );
        Ok(match serves {
            Serves::Http => http_routes,
            _ => services.merge(http_routes),
        })
    }

    /// The fast path for KV calls on a client port. `None` if the port serves no gRPC, or if tracing is enabled,
    /// because the fast path creates no spans.
    pub fn hot_calls<B: KvBackend>(&self, backend: B, serves: Serves) -> Option<Arc<dyn HotCalls>> {
        if serves == Serves::Http || self.tracer.is_some() {
            return None;
        }
        Some(Arc::new(kv::KvService { backend }))
    }
}

/// All gRPC services, wrapped in metrics and tracing.
fn services<B: FullBackend>(backend: B, tracer: Option<Tracer>) -> Router {
    let max_request_bytes = backend.limits().max_request_bytes + REQUEST_OVERHEAD;
    // Builds a tonic server with etcd's message size limits and gzip support.
    macro_rules! grpc_server {
        ($server:ident, $service:expr) => {
            $server::new($service)
                .max_decoding_message_size(max_request_bytes)
                .accept_compressed(CompressionEncoding::Gzip)
                .max_encoding_message_size(MAX_RESPONSE_BYTES)
        };
    }

    let mut routes = Routes::builder();
    routes
        .add_service(grpc_server!(
            KvServer,
            Intercepted(kv::KvService {
                backend: backend.clone()
            })
        ))
        // Watch streams are not wrapped, because each new watcher is intercepted on its own.
        .add_service(grpc_server!(
            WatchServer,
            watch::WatchService {
                backend: backend.clone()
            }
        ))
        .add_service(grpc_server!(
            LeaseServer,
            Intercepted(lease::LeaseService {
                backend: backend.clone()
            })
        ))
        .add_service(grpc_server!(
            AuthServer,
            Intercepted(auth::AuthService {
                backend: backend.clone()
            })
        ))
        .add_service(grpc_server!(
            ClusterServer,
            Intercepted(cluster::ClusterService {
                backend: backend.clone()
            })
        ))
        .add_service(grpc_server!(
            MaintenanceServer,
            Intercepted(maintenance::MaintenanceService {
                backend: backend.clone()
            })
        ))
        .add_service(grpc_server!(
            JournalServer,
            Intercepted(journal::JournalService {
                backend: backend.clone()
            })
        ))
        .add_service(grpc_server!(
            SiteServer,
            Intercepted(site::SiteService {
                backend: backend.clone()
            })
        ))
        .add_service(grpc_server!(
            UsageServer,
            Intercepted(usage::UsageService {
                backend: backend.clone()
            })
        ))
        .add_service(grpc_server!(
            LockServer,
            Intercepted(lock::LockService {
                backend: backend.clone()
            })
        ))
        .add_service(grpc_server!(
            ElectionServer,
            Intercepted(election::ElectionService {
                backend: backend.clone()
            })
        ))
        .add_service(grpc_server!(
            HealthServer,
            grpc_health::HealthService {
                backend: backend.clone()
            }
        ));

    // Remove tonic's fallback. The caller adds its own, which also covers HTTP paths.
    let services = routes.routes().into_axum_router().reset_fallback();
    let meter = Arc::clone(backend.meter());
    let budget = backend.budget().clone();
    with_metrics(services, meter, budget, backend.limits().slow, tracer)
}

/// Wraps a router so that its gRPC calls are counted, traced, and logged if they are slow.
pub fn with_metrics(
    router: Router,
    meter: Arc<Meter>,
    budget: Budget,
    slow: SlowThresholds,
    tracer: Option<Tracer>,
) -> Router {
    let state = layer::LayerState {
        meter,
        budget,
        slow,
        tracer,
    };
    router.layer(axum::middleware::from_fn_with_state(
        state,
        layer::track_call,
    ))
}

/// The endpoints of a port for metrics and probes.
pub fn metrics_router<B: KvBackend>(backend: B) -> Router {
    endpoints::metrics_port_routes(backend).fallback(respond_unknown)
}

/// Responds to an unknown path, with a gRPC status if the request is gRPC.
async fn respond_unknown(request: Request) -> axum::response::Response {
    if is_grpc(&request) {
        let service = request
            .uri()
            .path()
            .trim_start_matches('/')
            .split('/')
            .next()
            .unwrap_or_default();
        return Status::unimplemented(format!("unknown service {service}")).into_http();
    }
    endpoints::not_found().into_response()
}

/// Whether a request is a gRPC call. HTTP/1.1 does not count, or a web page could use it to skip the origin check.
fn is_grpc<T>(request: &http::Request<T>) -> bool {
    let grpc = HeaderValue::from_static("application/grpc");
    let content_type = request.headers().get(header::CONTENT_TYPE);
    request.version() == Version::HTTP_2
        && content_type
            .is_some_and(|content_type| content_type.as_bytes().starts_with(grpc.as_bytes()))
}
