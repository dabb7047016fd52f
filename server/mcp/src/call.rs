//! One call of a tool: its identity, its cancellation, and the requests that it sends to the store.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::stream;
use proto::{
    etcdserverpb::{
        LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest,
        LeaseTimeToLiveResponse, RangeRequest, RangeResponse, TxnRequest, TxnResponse,
        kv_client::KvClient, lease_client::LeaseClient,
    },
    mvccpb::KeyValue,
};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Status, transport::Channel};

use crate::{
    error::{Error, Result},
    identity::Identity,
    layout::Layout,
    limits::MAX_STORE_RESPONSE_BYTES,
    server::Shared,
    store::Reply,
    txn,
};

/// How long an answer is delayed to revoke an unused lease. The lease expires by itself otherwise.
const REVOKE_TIMEOUT: Duration = Duration::from_secs(5);

/// What a tool works with.
pub(crate) struct Call {
    pub shared: Arc<Shared>,
    pub identity: Identity,
    /// Set when the client cancels the call or disconnects.
    pub cancelled: CancellationToken,
}

/// A granted lease.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Lease {
    pub id: i64,
    pub ttl_seconds: i64,
}

impl Call {
    pub fn layout(&self) -> &Layout {
        &self.shared.layout
    }

    /// Runs a wait until the call is cancelled or the server stops. Changes are never interrupted, so that they can
    /// clean up after themselves.
    pub async fn interruptible<T>(&self, wait: impl Future<Output = Result<T>>) -> Result<T> {
        tokio::select! {
            done = wait => done,
            () = self.cancelled.cancelled() => Err(Error::unavailable("the call was cancelled")),
            () = self.shared.stopping.cancelled() => Err(Error::unavailable("this server is shutting down")),
        }
    }

    pub async fn send<Q: Clone, T, F: Future<Output = std::result::Result<T, Status>>>(
        &self,
        request: Q,
        rpc: impl Fn(Channel, Request<Q>) -> F,
    ) -> std::result::Result<Reply<T>, Status> {
        let login = self.identity.login.as_deref();
        self.shared.store.send(login, request, rpc).await
    }

    pub async fn range(&self, request: RangeRequest) -> std::result::Result<RangeResponse, Status> {
        let sent = self.send(request, |channel, request| async {
            kv_client(channel).range(request).await
        });
        Ok(sent.await?.response.into_inner())
    }

    /// A linearizable read of one key, and the revision of the store.
    pub async fn get(&self, key: &Bytes) -> Result<(Option<KeyValue>, i64)> {
        let request = RangeRequest {
            key: key.clone(),
            ..RangeRequest::default()
        };
        let response = self.range(request).await?;
        let revision = txn::revision_of(response.header.as_ref());
        Ok((response.kvs.into_iter().next(), revision))
    }

    pub async fn txn(&self, request: TxnRequest) -> Result<Reply<TxnResponse>> {
        let sent = self.send(request, |channel, request| async {
            Ok(kv_client(channel).txn(request).await?.into_inner())
        });
        Ok(sent.await?)
    }

    /// Grants a lease with a random ID. The store's own IDs are consecutive, so handles could be guessed.
    pub async fn grant(&self, ttl_seconds: i64) -> Result<Lease> {
        let id = rand::random_range(1..=i64::MAX);
        let request = LeaseGrantRequest {
            ttl: ttl_seconds,
            id,
        };
        let sent = self.send(request, |channel, request| async {
            LeaseClient::new(channel).lease_grant(request).await
        });
        let ttl_seconds = match sent.await {
            Ok(reply) => reply.response.get_ref().ttl,
            // An earlier attempt was applied, and its response was lost.
            Err(status) if status.message().contains("lease already exists") => ttl_seconds,
            Err(status) => return Err(status.into()),
        };
        Ok(Lease { id, ttl_seconds })
    }

    /// Renews a lease. Returns its time to live in seconds, which is 0 if it has expired.
    pub async fn keep_alive(&self, id: i64) -> Result<i64> {
        let sent = self.send(LeaseKeepAliveRequest { id }, |channel, request| async {
            let request = request.map(|first| stream::iter([first]));
            let responses = LeaseClient::new(channel).lease_keep_alive(request).await?;
            let response = responses.into_inner().message().await?;
            response.ok_or_else(|| Status::unavailable("the member closed the stream"))
        });
        Ok(sent.await?.response.ttl)
    }

    /// The remaining time of a lease, and its keys.
    pub async fn inspect_lease(&self, id: i64) -> Result<LeaseTimeToLiveResponse> {
        let request = LeaseTimeToLiveRequest { id, keys: true };
        let sent = self.send(request, |channel, request| async {
            LeaseClient::new(channel).lease_time_to_live(request).await
        });
        Ok(sent.await?.response.into_inner())
    }

    /// Revokes a lease that this call granted.
    pub async fn revoke(&self, id: i64) {
        let sent = self.send(LeaseRevokeRequest { id }, |channel, request| async {
            LeaseClient::new(channel).lease_revoke(request).await
        });
        let _ = timeout(REVOKE_TIMEOUT, sent).await;
    }

    /// Revokes the lease of a handle, unless another client has attached keys to it.
    pub async fn revoke_if_unused(&self, id: i64) {
        let lease = timeout(REVOKE_TIMEOUT, self.inspect_lease(id)).await;
        if matches!(lease, Ok(Ok(lease)) if lease.keys.is_empty()) {
            self.revoke(id).await;
        }
    }
}

fn kv_client(channel: Channel) -> KvClient<Channel> {
    KvClient::new(channel).max_decoding_message_size(MAX_STORE_RESPONSE_BYTES)
}
