//! The Lock service: locks that the server takes for clients without etcd's Go package.

use bytes::Bytes;
use proto::{
    etcdserverpb::DeleteRangeRequest,
    v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse, lock_server::Lock},
};
use tonic::{Request, Response, Status};

use crate::{
    Keys, Leases,
    caller::Caller,
    checks,
    concurrency::{
        Client, QueueEntry, first, get, get_op, key_of, prefix_of, put_op, range_of, revision_of,
        unknown_status,
    },
    gate, status,
};

/// The error text of etcd's Go package.
const SESSION_EXPIRED: &str = "mutex: session is expired";

pub(crate) struct LockService<B>(pub B);

#[tonic::async_trait]
impl<B: Keys + Leases> Lock for LockService<B> {
    async fn lock(&self, request: Request<LockRequest>) -> Result<Response<LockResponse>, Status> {
        gate::admit_call(&self.0, request.metadata(), false).await?;
        let client = Client::of(&self.0, &request);
        let LockRequest { name, lease } = request.into_inner();
        let lease = client.lease(lease).await?;
        let prefix = prefix_of(&name);
        // Names may be long, and the prefix already holds a copy while the caller waits.
        drop(name);
        let key = key_of(&prefix, lease);
        let owner = get_op(first(&prefix));
        // A session that has the lock keeps it.
        let taken = client.txn(
            &key,
            0,
            vec![put_op(&key, &Bytes::new(), lease), owner.clone()],
            vec![get_op(get(&key)), owner],
        );
        let taken = taken.await.map_err(unknown_status)?;
        let created = match (taken.succeeded, range_of(&taken, 0).first()) {
            (false, Some(own)) => own.create_revision,
            _ => revision_of(taken.header.as_ref()),
        };
        let owner = range_of(&taken, 1).first();
        if owner.is_none_or(|owner| owner.create_revision == created) {
            let header = taken.header;
            return Ok(Response::new(LockResponse { header, key }));
        }
        drop(taken);
        let mut place = QueueEntry::new(client.clone(), prefix, key.clone(), created);
        place.wait_turn().await.map_err(unknown_status)?;
        // The lease may have expired meanwhile, which deletes the key.
        let own = client.range(get(&key)).await.map_err(unknown_status)?;
        if own.kvs.is_empty() {
            return Err(Status::unknown(SESSION_EXPIRED));
        }
        place.keep_key();
        let header = own.header;
        Ok(Response::new(LockResponse { header, key }))
    }

    async fn unlock(
        &self,
        request: Request<UnlockRequest>,
    ) -> Result<Response<UnlockResponse>, Status> {
        gate::admit_call(&self.0, request.metadata(), false).await?;
        let caller = Caller::of(&self.0, &request);
        let request = DeleteRangeRequest {
            key: request.into_inner().key,
            ..DeleteRangeRequest::default()
        };
        checks::delete_range(&request).map_err(unknown_status)?;
        let deleted = self.0.delete_range(&caller, request).await;
        let mut header = deleted.map_err(unknown_status)?.header;
        status::fill_header(&self.0, &mut header);
        Ok(Response::new(UnlockResponse { header }))
    }
}
