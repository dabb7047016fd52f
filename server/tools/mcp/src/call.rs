//! One call of a tool: its identity, its cancellation, and the requests that it sends to the store.

use std::sync::Arc;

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
use tokio_util::sync::CancellationToken;
use tonic::{Request, Status, metadata::MetadataValue, transport::Channel};

use crate::{
    error::{Error, Result},
    identity::Identity,
    layout::Layout,
    limits::MAX_STORE_RESPONSE_BYTES,
    server::Shared,
    store::Reply,
    txn,
};

/// The metadata that names the caller in the audit stream of Cairn. etcd ignores it.
const ON_BEHALF_OF: &str = "cairn-on-behalf-of-bin";

/// What a tool works with.
#[derive(Clone)]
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
            biased;
            () = self.cancelled.cancelled() => Err(Error::cancelled()),
            () = self.shared.stopping.cancelled() => Err(Error::unavailable("this server is shutting down")),
            done = wait => done,
        }
    }

    pub async fn send<Q: Clone, T, F: Future<Output = std::result::Result<T, Status>>>(
        &self,
        request: Q,
        rpc: impl Fn(Channel, Request<Q>) -> F,
    ) -> std::result::Result<Reply<T>, Status> {
        let login = self.identity.login.as_deref();
        let rpc = |channel, mut request: Request<Q>| {
            if let Some(name) = &self.identity.on_behalf_of {
                let name = MetadataValue::from_bytes(name.as_bytes());
                request.metadata_mut().insert_bin(ON_BEHALF_OF, name);
            }
            rpc(channel, request)
        };
        self.shared.store.send(login, request, rpc).await
    }

    pub async fn range(&self, request: RangeRequest) -> std::result::Result<RangeResponse, Status> {
        Ok(self
            .send(request, |channel, request| async {
                kv_client(channel).range(request).await
            })
            .await?
            .response
            .into_inner())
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
        Ok(self
            .send(request, |channel, request| async {
                Ok(kv_client(channel).txn(request).await?.into_inner())
            })
            .await?)
    }

    /// Grants a lease, unless it exists.
    pub async fn grant(&self, id: i64, ttl_seconds: i64) -> Result<Lease> {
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
        Ok(self
            .send(LeaseKeepAliveRequest { id }, |channel, request| async {
                let request = request.map(|first| stream::iter([first]));
                let responses = LeaseClient::new(channel).lease_keep_alive(request).await?;
                responses
                    .into_inner()
                    .message()
                    .await?
                    .ok_or_else(|| Status::unavailable("the member closed the stream"))
            })
            .await?
            .response
            .ttl)
    }

    /// The remaining time of a lease, and with `keys` its keys.
    pub async fn inspect_lease(&self, id: i64, keys: bool) -> Result<LeaseTimeToLiveResponse> {
        let request = LeaseTimeToLiveRequest { id, keys };
        Ok(self
            .send(request, |channel, request| async {
                LeaseClient::new(channel).lease_time_to_live(request).await
            })
            .await?
            .response
            .into_inner())
    }

    /// Revokes a lease, if it exists.
    pub async fn revoke(&self, id: i64) -> Result<()> {
        let sent = self.send(LeaseRevokeRequest { id }, |channel, request| async {
            LeaseClient::new(channel).lease_revoke(request).await
        });
        match sent.await {
            Err(status) if status.code() != tonic::Code::NotFound => Err(status.into()),
            _ => Ok(()),
        }
    }
}

fn kv_client(channel: Channel) -> KvClient<Channel> {
    KvClient::new(channel).max_decoding_message_size(MAX_STORE_RESPONSE_BYTES)
}
