//! Health checks and metrics of the proxy and its members.

use std::time::Duration;

use http::HeaderMap;
use http_body_util::{BodyExt, Limited};
use proto::etcdserverpb::{MemberListRequest, MemberListResponse, RangeRequest, RangeResponse};
use tokio::time::{sleep, timeout};
use tonic::{Code, Status};
use tracing::warn;

use super::{
    GrpcProxy, Proxy,
    call::Call,
    feeds::{CoalescingStats, WatchSpec},
};

/// The timeout of the health check's read, as in etcd.
const READ_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout for creating the health check's watch, as in etcd.
const WATCH_TIMEOUT: Duration = Duration::from_secs(3);
/// The key that probes read, as in etcd.
const PROBE_KEY: &str = "a";
/// Maximum size of a member's metrics page, in bytes.
const MAX_METRICS_BYTES: usize = 16 << 20;

impl GrpcProxy {
    /// Checks that members serve a read.
    ///
    /// # Errors
    /// The reason, in etcd's format.
    pub async fn health(&self) -> Result<(), String> {
        let mut request = RangeRequest {
            key: PROBE_KEY.into(),
            ..RangeRequest::default()
        };
        self.0.namespace.prefix_range(&mut request);
        let call = Call::new("/etcdserverpb.KV/Range", &HeaderMap::new(), &request);
        match timeout(READ_TIMEOUT, self.0.call_unary::<RangeResponse>(&call)).await {
            Ok(Ok(_)) => Ok(()),
            // A permission error still proves that the member responds.
            Ok(Err(status)) if status.code() == Code::PermissionDenied => Ok(()),
            Ok(Err(status)) => Err(format!("GET ERROR:{}", status.message())),
            Err(_) => Err("GET ERROR:context deadline exceeded".to_owned()),
        }
    }

    /// Checks that clients can read and watch through the proxy.
    ///
    /// # Errors
    /// The reason, in etcd's format.
    pub async fn proxy_health(&self) -> Result<(), String> {
        if self.0.advertised.url.is_empty() {
            return Err("no connection to proxy".to_owned());
        }
        self.health().await?;
        let spec = WatchSpec {
            key: PROBE_KEY.into(),
            end: bytes::Bytes::new(),
            prev_kv: false,
            needs_leader: false,
        };
        let headers = HeaderMap::new();
        let watch = async {
            // Start revision 0 means the current one. The first response confirms the creation of the watch.
            let (_requests, mut responses) = self.0.shared_watches.open(&spec, 0, &headers).await?;
            responses.message().await
        };
        match timeout(WATCH_TIMEOUT, watch).await {
            Ok(Ok(Some(_))) => Ok(()),
            _ => Err("WATCH TIMEOUT".to_owned()),
        }
    }

    /// Fetches the metrics page of one member. `headers` are those of the client's request, and serve to detect loops.
    ///
    /// # Errors
    /// No member is reachable, or its response is invalid.
    pub async fn member_metrics(&self, headers: &HeaderMap) -> Result<bytes::Bytes, Status> {
        let response = self.0.members.get_page("/metrics", headers).await?;
        let page = Limited::new(response.into_body(), MAX_METRICS_BYTES)
            .collect()
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(page.to_bytes())
    }

    /// Writes the proxy's own metrics in Prometheus' text form, under etcd's names.
    pub fn write_metrics(&self, text: &mut metrics::Text) {
        let cache = self.0.cache.stats();
        let CoalescingStats { watchers, events } = self.0.shared_watches.coalescing_stats();
        // (name, type, help, value). The types are etcd's too, although it declares some totals as gauges.
        for (name, kind, help, value) in [
            (
                "cache_hits_total",
                "gauge",
                "Total number of cache hits",
                cache.hits,
            ),
            (
                "cache_keys_total",
                "gauge",
                "Total number of keys/ranges cached",
                cache.responses as u64,
            ),
            (
                "cache_misses_total",
                "gauge",
                "Total number of cache misses",
                cache.misses,
            ),
            (
                "events_coalescing_total",
                "counter",
                "Total number of events coalescing",
                events,
            ),
            (
                "watchers_coalescing_total",
                "gauge",
                "Total number of current watchers coalescing",
                watchers as u64,
            ),
        ] {
            let name = format!("etcd_grpc_proxy_{name}");
            text.family(&name, kind, help);
            text.value(&name, "", value as f64);
        }
    }
}

impl Proxy {
    /// Refreshes the endpoints periodically from the member list. Only voters that have started are used.
    pub(super) async fn sync_members(&self, interval: Duration) {
        loop {
            sleep(interval).await;
            let request = MemberListRequest { linearizable: true };
            let call = Call::new(
                "/etcdserverpb.Cluster/MemberList",
                &HeaderMap::new(),
                &request,
            );
            match timeout(WATCH_TIMEOUT, self.call_unary::<MemberListResponse>(&call)).await {
                Ok(Ok(list)) => {
                    // A member has no name until it has started.
                    let urls = list
                        .members
                        .into_iter()
                        .filter(|member| !member.name.is_empty() && !member.is_learner)
                        .flat_map(|member| member.client_ur_ls);
                    self.members.replace(&urls.collect::<Vec<String>>());
                }
                Ok(Err(error)) => warn!(%error, "Auto sync endpoints failed."),
                Err(_) => warn!(
                    error = "context deadline exceeded",
                    "Auto sync endpoints failed."
                ),
            }
        }
    }
}
