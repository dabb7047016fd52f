//! Advertises proxies as members. A member list request returns the proxies, which register under keys in the store.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use axum::response::Response;
use bytes::Bytes;
use http::HeaderMap;
use parking_lot::Mutex;
use proto::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, Member, MemberListResponse, PutRequest, RangeRequest,
    RangeResponse, RequestOp, TxnRequest, TxnResponse, request_op::Request,
};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;
use tracing::{info, warn};

use super::{
    Proxy,
    call::{self, Call},
    feeds::{WatchSpec, Watcher},
    outbox::Outbox,
};

/// The retry delay for registering and for watching other proxies, as in etcd.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How often the lease is renewed within its TTL.
const RENEWALS_PER_TTL: u32 = 3;
/// The timeout of the proxy's own calls.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The watch ID of the proxy's own watcher of registrations, which is alone in its stream.
const WATCH_ID: i64 = 0;

/// What the proxy returns as the member list.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AdvertiseOptions {
    /// This proxy's address. When empty, clients get the real members.
    pub url: String,
    /// This machine's name.
    pub host: String,
    /// The key prefix under which proxies register. When empty, each proxy lists only itself.
    pub prefix: String,
    /// The TTL of a registration, in seconds.
    pub ttl: i64,
}

/// All registered proxies, including this one, by the keys of their registrations.
#[derive(Debug, Default)]
pub(crate) struct KnownProxies(Mutex<BTreeMap<Bytes, Member>>);

impl Proxy {
    /// Returns the registered proxies as the member list, or only this one if none is known. Without an advertised URL,
    /// returns the real members.
    pub(super) async fn member_list(&self, call: &Call) -> Result<Response, Status> {
        let advertised = &self.advertised;
        if advertised.url.is_empty() {
            return self.forward(call).await;
        }
        let mut members: Vec<Member> = self.known_proxies.0.lock().values().cloned().collect();
        if members.is_empty() {
            members.push(member(&advertised.host, &advertised.url));
        }
        Ok(call::reply(&MemberListResponse {
            header: None,
            members,
        }))
    }

    /// Keeps this proxy registered for as long as it runs.
    pub(super) async fn register(&self) {
        let AdvertiseOptions { url, ttl, .. } = &self.advertised;
        loop {
            match self.begin_session().await {
                Ok(lease) => {
                    info!(
                        addr = url,
                        "lease-ttl" = ttl,
                        "registered session with lease"
                    );
                    self.renew_until_expired(lease).await;
                    warn!("session expired; possible network partition or server restart");
                    warn!("creating a new session to rejoin");
                }
                Err(status) => warn!(error = status.message(), "failed to create a session"),
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Registers this proxy in the store under a new lease, and returns the ID of the lease.
    async fn begin_session(&self) -> Result<i64, Status> {
        let AdvertiseOptions {
            url,
            host,
            prefix,
            ttl,
        } = &self.advertised;
        let grant = LeaseGrantRequest { ttl: *ttl, id: 0 };
        let granted: LeaseGrantResponse = self
            .call_as_proxy("/etcdserverpb.Lease/LeaseGrant", &grant)
            .await?;

        let name = json!({ "name": host }).to_string();
        // Write the JSON by hand, exactly as etcd's proxy does: `Op` 0 means "add", and `Metadata` is JSON in a string.
        let value = format!(
            "{{\"Op\":0,\"Addr\":{},\"Metadata\":{}}}",
            json!(url),
            json!(name)
        );
        let mut put = PutRequest {
            key: format!("{prefix}/{url}").into(),
            value: value.into(),
            lease: granted.id,
            ..PutRequest::default()
        };
        self.namespace.prefix_put(&mut put);

        let txn = TxnRequest {
            success: vec![RequestOp {
                request: Some(Request::RequestPut(put)),
            }],
            ..TxnRequest::default()
        };
        let _: TxnResponse = self.call_as_proxy("/etcdserverpb.KV/Txn", &txn).await?;
        Ok(granted.id)
    }

    /// Renews the lease until it is gone.
    async fn renew_until_expired(&self, lease: i64) {
        let ttl = Duration::from_secs(self.advertised.ttl.unsigned_abs());
        let mut expiry = Instant::now() + ttl;
        while Instant::now() < expiry {
            sleep(ttl / RENEWALS_PER_TTL).await;
            let headers = HeaderMap::new();
            let renewed = self.renewals.renew(&self.members, &headers, lease);
            match timeout(CALL_TIMEOUT, renewed).await {
                Ok(Ok(response)) if response.ttl > 0 => expiry = Instant::now() + ttl,
                // A TTL of 0 means that the lease has expired.
                Ok(Ok(_)) => return,
                // After an error or a timeout, retry until the lease would have expired.
                Ok(Err(_)) | Err(_) => {}
            }
        }
    }

    /// Keeps the list of registered proxies current.
    pub(super) async fn follow_proxies(&self) {
        loop {
            if let Err(status) = self.follow_until_error().await {
                let prefix = &self.advertised.prefix;
                let error = status.message();
                warn!(prefix, error, "failed to establish endpoint watch");
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Reads all registrations, and reads them again after each change. Returns when the watch or a read fails.
    async fn follow_until_error(&self) -> Result<(), Status> {
        let key = Bytes::from(format!("{}/", self.advertised.prefix));
        // '0' is the character after '/', so the range has all keys under the prefix.
        let end = Bytes::from(format!("{}0", self.advertised.prefix));
        let mut range = RangeRequest {
            key: key.clone(),
            range_end: end.clone(),
            ..RangeRequest::default()
        };
        self.namespace.prefix_range(&mut range);

        let outbox = Arc::new(Outbox::default());
        let spec = Arc::new(WatchSpec {
            key,
            end,
            prev_kv: false,
            needs_leader: false,
        });
        let mut is_watching = false;
        let stream_id = self.shared_watches.next_id();
        let _guard = WatcherGuard {
            proxy: self,
            spec: Arc::clone(&spec),
            outbox: Arc::clone(&outbox),
            stream_id,
        };

        loop {
            let registrations: RangeResponse =
                self.call_as_proxy("/etcdserverpb.KV/Range", &range).await?;
            let members = registrations.kvs.iter().filter_map(|kv| {
                let member = parse_registration(&kv.value);
                if member.is_none() {
                    let key = String::from_utf8_lossy(&kv.key);
                    warn!(%key, "unmarshal endpoint update failed");
                }
                Some((kv.key.clone(), member?))
            });
            *self.known_proxies.0.lock() = members.collect();

            // After the first read, watch for changes from the revision after it.
            if !is_watching {
                is_watching = true;
                self.shared_watches.join(Watcher {
                    stream_id,
                    id: WATCH_ID,
                    outbox: Arc::clone(&outbox),
                    headers: Arc::default(),
                    spec: Arc::clone(&spec),
                    next_revision: registrations.header.map_or(0, |header| header.revision) + 1,
                    no_put: false,
                    no_delete: false,
                    progress_notify: false,
                    fragment: false,
                });
            }

            // The events only trigger the next read. Their content is not needed.
            let batch = outbox.take().await?;
            if batch.responses.iter().any(|response| response.canceled) {
                return Err(Status::aborted("the watch was ended"));
            }
            // A watcher is parked when its buffer overflows. The buffer is drained now, so it can resume.
            for watcher in batch.parked {
                self.shared_watches.join(watcher);
            }
        }
    }

    /// Makes a call on the proxy's own behalf.
    pub(super) async fn call_as_proxy<M: prost::Message + Default>(
        &self,
        path: &'static str,
        request: &impl prost::Message,
    ) -> Result<M, Status> {
        let call = Call::new(path, &HeaderMap::new(), request);
        timeout(CALL_TIMEOUT, self.call_unary(&call))
            .await
            .unwrap_or_else(|_| Err(Status::deadline_exceeded("context deadline exceeded")))
    }
}

/// Removes the watcher of [`Proxy::follow_until_error`] when it is dropped.
struct WatcherGuard<'a> {
    proxy: &'a Proxy,
    spec: Arc<WatchSpec>,
    outbox: Arc<Outbox>,
    stream_id: u64,
}

impl Drop for WatcherGuard<'_> {
    fn drop(&mut self) {
        self.proxy
            .shared_watches
            .remove_watcher(&self.spec, self.stream_id, WATCH_ID);
        self.outbox.close();
    }
}

fn member(name: &str, url: &str) -> Member {
    Member {
        name: name.to_owned(),
        client_ur_ls: vec![url.to_owned()],
        ..Member::default()
    }
}

/// Parses a proxy's registration: its address, and its name as JSON nested in JSON.
fn parse_registration(value: &[u8]) -> Option<Member> {
    let value: Value = serde_json::from_slice(value).ok()?;
    let metadata_text = value["Metadata"].as_str().unwrap_or_default();
    let metadata: Value = serde_json::from_str(metadata_text).unwrap_or_default();
    let name = metadata["name"].as_str().unwrap_or_default();
    Some(member(name, value["Addr"].as_str()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn registration_of_etcd_proxy_is_parsed() {
        let value = br#"{"Op":0,"Addr":"127.0.0.1:1","Metadata":"{\"name\":\"a\"}"}"#;
        assert_eq!(parse_registration(value), Some(member("a", "127.0.0.1:1")));
        assert_eq!(parse_registration(b"{}"), None);
        assert_eq!(parse_registration(b"x"), None);
    }
}
