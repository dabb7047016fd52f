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
        Client, QueueEntry, first_in_queue, get, get_op, header_revision, put_op, queue_key,
        queue_prefix, range_kvs, unknown_status,
    },
    gate, status,
};

/// The error text of etcd's Go package.
const SESSION_EXPIRED: &str = "mutex: session is expired";

pub(crate) struct LockService<B>(pub B);

#[tonic::async_trait]
impl<B: Keys + Leases> Lock for LockService<B> {
    async fn lock(&self, request: Request<LockRequest>) -> Result<Response<LockResponse>, Status> {
        gate::admit_on_voter(&self.0, request.metadata()).await?;
        let client = Client::from_request(&self.0, &request);
        let LockRequest { name, lease } = request.into_inner();
        let lease = client.lease(lease).await?;
        let prefix = queue_prefix(&name);
        // Names may be long, and the prefix already holds a copy while the caller waits.
        drop(name);
        let key = queue_key(&prefix, lease);

        let get_owner = get_op(first_in_queue(&prefix));
        // Join the queue, unless the key exists (its create revision is not 0): a session that has the lock keeps it.
        let joined = client
            .txn(
                &key,
                0,
                vec![put_op(&key, &Bytes::new(), lease), get_owner.clone()],
                vec![get_op(get(&key)), get_owner],
            )
            .await
            .map_err(unknown_status)?;
        let create_revision = match (joined.succeeded, range_kvs(&joined, 0).first()) {
            (false, Some(own_key)) => own_key.create_revision,
            _ => header_revision(joined.header.as_ref()),
        };

        let owner = range_kvs(&joined, 1).first();
        if owner.is_none_or(|owner| owner.create_revision == create_revision) {
            let header = joined.header;
            return Ok(Response::new(LockResponse { header, key }));
        }

        drop(joined);
        let mut entry = QueueEntry::new(client.clone(), prefix, key.clone(), create_revision);
        entry.wait_turn().await.map_err(unknown_status)?;
        // The lease may have expired meanwhile, which deletes the key.
        let own_key = client.range(get(&key)).await.map_err(unknown_status)?;
        if own_key.kvs.is_empty() {
            return Err(Status::unknown(SESSION_EXPIRED));
        }
        entry.keep_key();
        let header = own_key.header;
        Ok(Response::new(LockResponse { header, key }))
    }

    async fn unlock(
        &self,
        request: Request<UnlockRequest>,
    ) -> Result<Response<UnlockResponse>, Status> {
        gate::admit_on_voter(&self.0, request.metadata()).await?;
        let caller = Caller::for_unary(&self.0, &request);
        let request = DeleteRangeRequest {
            key: request.into_inner().key,
            ..DeleteRangeRequest::default()
        };
        checks::delete_range(&request).map_err(unknown_status)?;
        let mut header = self
            .0
            .delete_range(&caller, request)
            .await
            .map_err(unknown_status)?
            .header;
        status::fill_header(&self.0, &mut header);
        Ok(Response::new(UnlockResponse { header }))
    }
}
