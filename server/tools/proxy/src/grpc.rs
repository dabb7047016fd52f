//! etcd's gRPC proxy. It forwards calls to members, caches reads, and coalesces watches and lease renewals.

mod cache;
mod call;
mod cluster;
mod feeds;
mod health;
mod kv;
mod lease;
mod leasing;
mod members;
mod namespace;
mod outbox;
#[cfg(test)]
mod tests;
mod watch;

use std::{
    sync::{Arc, atomic::AtomicI64},
    time::Duration,
};

use axum::{
    Router,
    extract::{Request, State},
    response::Response,
};
use http::{HeaderValue, StatusCode, header};
use hyper::body::Incoming;
use prost::Message;
use tokio::task::JoinSet;
use tonic::Status;
use tower::ServiceExt;

use cache::Cache;
use call::{CacheCallback, Call, MemoryBudget};
pub use cluster::AdvertiseOptions;
use cluster::KnownProxies;
use feeds::SharedWatches;
use lease::Renewals;
use leasing::Leasing;
use members::Members;
pub use members::{BadEndpoint, MemberOptions};
use namespace::Namespace;

/// The settings of a gRPC proxy.
#[derive(Clone, Debug)]
pub struct GrpcOptions {
    /// How to connect to members.
    pub members: MemberOptions,
    /// The prefix added to all keys.
    pub namespace: String,
    /// The key prefix that records the owners of keys; empty disables leasing.
    pub leasing_prefix: String,
    /// Whether a serializable read never returns an older revision than clients have already seen.
    pub monotonic_reads: bool,
    /// What the proxy returns as the member list.
    pub advertised: AdvertiseOptions,
}

/// A gRPC proxy. Clones are cheap and share their state.
#[derive(Clone, Debug)]
pub struct GrpcProxy(Arc<Proxy>);

#[derive(Debug)]
struct Proxy {
    members: Members,
    max_send_bytes: usize,
    max_recv_bytes: usize,
    namespace: Namespace,
    monotonic_reads: bool,
    /// The highest revision that any client has seen. With `monotonic_reads`, no read may return an older one.
    seen_revision: AtomicI64,
    budget: MemoryBudget,
    leasing: Option<Leasing>,
    cache: Arc<Cache>,
    shared_watches: Arc<SharedWatches>,
    renewals: Renewals,
    advertised: AdvertiseOptions,
    known_proxies: KnownProxies,
}

impl GrpcProxy {
    /// Creates a proxy. It does not connect yet.
    ///
    /// # Errors
    /// An endpoint is invalid.
    pub fn new(options: &GrpcOptions) -> Result<Self, BadEndpoint> {
        let members = Members::new(&options.members)?;
        let namespace = Namespace::new(&options.namespace);
        let max_recv_bytes = options.members.max_recv_bytes;
        Ok(Self(Arc::new(Proxy {
            shared_watches: SharedWatches::new(members.clone(), namespace.clone(), max_recv_bytes),
            members,
            max_send_bytes: options.members.max_send_bytes,
            max_recv_bytes,
            namespace,
            monotonic_reads: options.monotonic_reads,
            seen_revision: AtomicI64::new(0),
            budget: MemoryBudget::default(),
            leasing: Leasing::new(&options.leasing_prefix),
            cache: Arc::default(),
            renewals: Renewals::default(),
            advertised: options.advertised.clone(),
            known_proxies: KnownProxies::default(),
        })))
    }

    /// Starts the background tasks that are configured: refreshing the member list every `sync_interval`, maintaining
    /// key ownership, registering this proxy, and following other proxies. Dropping the result ends the tasks.
    pub fn start(&self, sync_interval: Option<Duration>) -> JoinSet<()> {
        let mut tasks = JoinSet::new();
        if let Some(interval) = sync_interval {
            let proxy = Arc::clone(&self.0);
            tasks.spawn(async move { proxy.sync_members(interval).await });
        }
        let proxy = Arc::clone(&self.0);
        tasks.spawn(async move {
            if let Some(leasing) = &proxy.leasing {
                proxy.maintain_ownership(leasing).await;
            }
        });
        let AdvertiseOptions { url, prefix, .. } = &self.0.advertised;
        if !url.is_empty() && !prefix.is_empty() {
            let proxy = Arc::clone(&self.0);
            tasks.spawn(async move { proxy.register().await });
            let proxy = Arc::clone(&self.0);
            tasks.spawn(async move { proxy.follow_proxies().await });
        }
        tasks
    }

    /// Serves gRPC, and passes other requests to `fallback`. `wrap` adds middleware in front of the gRPC services.
    /// Requests reach it by path alone, so the middleware must refuse those that are not gRPC calls.
    pub fn router(&self, wrap: impl FnOnce(Router) -> Router, fallback: Router) -> Router {
        let proxy = Arc::clone(&self.0);
        let serve_call = move |request| Arc::clone(&proxy).serve(request);
        let grpc_router = wrap(Router::new().fallback(serve_call));
        let members = self.0.members.clone();
        let serve = move |State((grpc_router, fallback)): State<(Router, Router)>,
                          request: Request| {
            // A request that this proxy has already forwarded came back through its own endpoints.
            let is_loop = members.has_forwarded(request.headers());
            async move {
                let is_grpc = is_grpc(&request);
                if is_loop {
                    let mut response = members::loop_detected().into_http();
                    if !is_grpc {
                        *response.status_mut() = StatusCode::LOOP_DETECTED;
                    }
                    return response;
                }
                // An unknown service is an error for a gRPC client. Other clients get the HTTP pages, such as /metrics.
                let router = match check_service(request.uri().path()) {
                    Ok(()) => grpc_router,
                    Err(status) if is_grpc => return status.into_http(),
                    Err(_) => fallback,
                };
                router
                    .oneshot(request)
                    .await
                    .unwrap_or_else(|never| match never {})
            }
        };
        Router::new()
            .fallback(serve)
            .with_state((grpc_router, fallback))
    }
}

fn is_grpc(request: &Request) -> bool {
    let grpc_type = HeaderValue::from_static("application/grpc");
    let content_type = request.headers().get(header::CONTENT_TYPE);
    content_type.is_some_and(|value| value.as_bytes().starts_with(grpc_type.as_bytes()))
}

/// Services whose calls go to members.
const SERVICES: [&str; 8] = [
    "etcdserverpb.Auth",
    "etcdserverpb.Cluster",
    "etcdserverpb.KV",
    "etcdserverpb.Lease",
    "etcdserverpb.Maintenance",
    "etcdserverpb.Watch",
    "v3electionpb.Election",
    "v3lockpb.Lock",
];

/// Fails unless a path of the form `/SERVICE/METHOD` names one of [`SERVICES`].
fn check_service(path: &str) -> Result<(), Status> {
    let service = path
        .trim_start_matches('/')
        .split('/')
        .next()
        .unwrap_or_default();
    if SERVICES.contains(&service) {
        Ok(())
    } else {
        Err(Status::unimplemented(format!("unknown service {service}")))
    }
}

impl Proxy {
    async fn serve(self: Arc<Self>, request: Request) -> Response {
        let result = match request.uri().path() {
            "/etcdserverpb.Watch/Watch" => return self.watch(request).await,
            "/etcdserverpb.Lease/LeaseKeepAlive" => return self.keep_alive(request).await,
            _ => self.serve_unary(request).await,
        };
        result.unwrap_or_else(|status| status.into_http())
    }

    /// Serves a call that has a single request.
    async fn serve_unary(&self, request: Request) -> Result<Response, Status> {
        let path = request.uri().path().to_owned();
        let call = Call::read(request, self.max_send_bytes, &self.budget).await?;
        match path.as_str() {
            "/etcdserverpb.KV/Range" => self.range(call).await,
            "/etcdserverpb.KV/Put" => self.put(call).await,
            "/etcdserverpb.KV/DeleteRange" => self.delete_range(call).await,
            "/etcdserverpb.KV/Txn" => self.txn(call).await,
            "/etcdserverpb.KV/Compact" => self.compact(call).await,
            "/etcdserverpb.KV/RangeStream" => self.range_stream(call).await,
            "/etcdserverpb.Lease/LeaseTimeToLive" => self.time_to_live(call).await,
            "/etcdserverpb.Cluster/MemberList" => self.member_list(&call).await,
            _ => self.forward(&call).await,
        }
    }

    /// Forwards a call and its responses unchanged.
    async fn forward(&self, call: &Call) -> Result<Response, Status> {
        let response = self.members.send_call(call).await?;
        Ok(self.stream_through(response, None))
    }

    fn stream_through(
        &self,
        response: http::Response<Incoming>,
        on_complete: Option<CacheCallback>,
    ) -> Response {
        call::stream_through(response, self.max_recv_bytes, on_complete)
    }

    /// Sends a unary call to a member and decodes the response.
    async fn call_unary<M: Message + Default>(&self, call: &Call) -> Result<M, Status> {
        let response = self.members.send_call(call).await?;
        call::decode_response(response, self.max_recv_bytes).await
    }
}
