//! One call of a tool: its identity, its cancellation, and the requests that it sends to the store.

use std::sync::Arc;

use bytes::Bytes;
use client::Reply;
use futures::stream;
use inspect::Cluster;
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
    layout::{KeyLayout, KeyRange, Space},
    limits::MAX_STORE_RESPONSE_BYTES,
    server::Shared,
    txn,
};

/// The context of one tool call.
#[derive(Clone)]
pub(crate) struct Call {
    pub shared: Arc<Shared>,
    pub identity: Identity,
    /// Set when the client cancels the call or disconnects.
    pub cancel_token: CancellationToken,
    /// Whether the tool changes the keys that it names.
    pub is_write: bool,
}

/// A granted lease.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Lease {
    pub id: i64,
    pub ttl_seconds: i64,
}

impl Call {
    pub fn layout(&self) -> &KeyLayout {
        &self.shared.layout
    }

    /// Validates `name`, and returns its key if the caller's roles allow it. `argument` is what errors call the name.
    pub fn key(&self, space: Space, argument: &str, name: &str) -> Result<KeyRange> {
        self.permit(self.layout().key(space, argument, name)?)
    }

    /// All keys whose names begin with `prefix`, if the caller's roles allow them.
    pub fn key_range(&self, space: Space, prefix: &str) -> Result<KeyRange> {
        self.permit(self.layout().range(space, prefix)?)
    }

    /// Checks the roles of the caller's groups. The store checks those of the etcd user.
    pub fn permit(&self, range: KeyRange) -> Result<KeyRange> {
        if let Some(permissions) = &self.identity.permissions {
            permissions.check(&range, self.is_write)?;
        }
        Ok(range)
    }

    /// The store as the caller's etcd user, for the crate `inspect`.
    pub fn cluster(&self) -> Arc<Cluster> {
        Arc::new(Cluster {
            members: Arc::clone(&self.shared.store),
            login: self.identity.login.clone(),
            on_behalf_of: self.identity.on_behalf_of.as_deref().map(str::to_owned),
            // An agent gets the delay in its error instead.
            max_limit_wait: std::time::Duration::ZERO,
            pages: None,
        })
    }

    /// Runs `wait`, but fails as soon as the call is cancelled or the server stops. Do not use it for writes: an
    /// interrupted write could not revoke the lease that it has granted.
    pub async fn interruptible<T>(&self, wait: impl Future<Output = Result<T>>) -> Result<T> {
        tokio::select! {
            biased;
            () = self.cancel_token.cancelled() => Err(Error::cancelled()),
            () = self.shared.stopping.cancelled() => Err(Error::unavailable("this server is shutting down")),
            result = wait => result,
        }
    }

    /// Sends a request to the store as the caller's etcd user, and names the caller for the audit stream.
    pub async fn send<Q: Clone, T, F: Future<Output = std::result::Result<T, Status>>>(
        &self,
        request: Q,
        rpc: impl Fn(Channel, Request<Q>) -> F,
    ) -> std::result::Result<Reply<T>, Status> {
        let login = self.identity.login.as_deref();
        let rpc_with_caller = |channel, mut request: Request<Q>| {
            if let Some(name) = &self.identity.on_behalf_of {
                let name = MetadataValue::from_bytes(name.as_bytes());
                request.metadata_mut().insert_bin(proto::ON_BEHALF_OF, name);
            }
            rpc(channel, request)
        };
        self.shared
            .store
            .send(login, request, rpc_with_caller)
            .await
    }

    pub async fn range(&self, request: RangeRequest) -> std::result::Result<RangeResponse, Status> {
        let pending_reply = self.send(request, |channel, request| async {
            kv_client(channel).range(request).await
        });
        Ok(pending_reply.await?.response.into_inner())
    }

    /// Reads one key linearizably. Returns its key-value pair, if it exists, and the revision of the store.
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
        let pending_reply = self.send(request, |channel, request| async {
            Ok(kv_client(channel).txn(request).await?.into_inner())
        });
        Ok(pending_reply.await?)
    }

    /// Grants a lease with this ID. A lease that already exists counts as granted.
    pub async fn grant_lease(&self, id: i64, ttl_seconds: i64) -> Result<Lease> {
        let request = LeaseGrantRequest {
            ttl: ttl_seconds,
            id,
        };
        let pending_reply = self.send(request, |channel, request| async {
            LeaseClient::new(channel).lease_grant(request).await
        });
        let ttl_seconds = match pending_reply.await {
            Ok(reply) => reply.response.get_ref().ttl,
            // An earlier attempt was applied, and its response was lost.
            Err(status) if status.message().contains("lease already exists") => ttl_seconds,
            Err(status) => return Err(status.into()),
        };
        Ok(Lease { id, ttl_seconds })
    }

    /// Renews a lease. Returns its time to live in seconds, which is 0 if it has expired.
    pub async fn keep_alive(&self, id: i64) -> Result<i64> {
        let pending_reply = self.send(LeaseKeepAliveRequest { id }, |channel, request| async {
            // The RPC is a stream. This one carries a single request and its response.
            let request = request.map(|first| stream::iter([first]));
            let responses = LeaseClient::new(channel).lease_keep_alive(request).await?;
            responses
                .into_inner()
                .message()
                .await?
                .ok_or_else(|| Status::unavailable("the member closed the stream"))
        });
        Ok(pending_reply.await?.response.ttl)
    }

    /// Returns the remaining time of a lease. If `list_keys` is set, the response also has the attached keys.
    pub async fn inspect_lease(&self, id: i64, list_keys: bool) -> Result<LeaseTimeToLiveResponse> {
        let request = LeaseTimeToLiveRequest {
            id,
            keys: list_keys,
        };
        let pending_reply = self.send(request, |channel, request| async {
            LeaseClient::new(channel).lease_time_to_live(request).await
        });
        Ok(pending_reply.await?.response.into_inner())
    }

    /// Revokes a lease, if it exists.
    pub async fn revoke(&self, id: i64) -> Result<()> {
        let pending_reply = self.send(LeaseRevokeRequest { id }, |channel, request| async {
            LeaseClient::new(channel).lease_revoke(request).await
        });
        match pending_reply.await {
            Err(status) if status.code() != tonic::Code::NotFound => Err(status.into()),
            _ => Ok(()),
        }
    }
}

fn kv_client(channel: Channel) -> KvClient<Channel> {
    KvClient::new(channel).max_decoding_message_size(MAX_STORE_RESPONSE_BYTES)
}
