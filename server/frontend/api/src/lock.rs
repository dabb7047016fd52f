//! The Lock service: locks that the server takes for clients without etcd's Go package.

use bytes::Bytes;
use proto::{
    etcdserverpb::DeleteRangeRequest,
    v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse, lock_server::Lock},
};
use tonic::{Request, Response, Status};

use crate::{
    KvBackend, LeaseBackend,
    caller::Caller,
    checks,
    concurrency::{
        CallerBackend, QueueEntry, first_in_queue, get_op, get_request, header_revision, put_op,
        queue_key, queue_prefix, range_kvs, with_code_unknown,
    },
    status,
};

/// The error text of etcd's Go package.
const SESSION_EXPIRED: &str = "mutex: session is expired";

pub(crate) struct LockService<B> {
    pub backend: B,
}

#[tonic::async_trait]
impl<B: KvBackend + LeaseBackend> Lock for LockService<B> {
    async fn lock(&self, request: Request<LockRequest>) -> Result<Response<LockResponse>, Status> {
        let caller_backend = CallerBackend::from_request(&self.backend, &request);
        let LockRequest { name, lease } = request.into_inner();
        let lease = caller_backend.lease_or_grant(lease).await?;
        let prefix = queue_prefix(&name);
        // Free the name before the wait: it may be long, and the prefix holds a copy.
        drop(name);
        let key = queue_key(&prefix, lease);

        let get_owner = get_op(first_in_queue(&prefix));
        // Join the queue if the key does not exist (create revision 0). Otherwise read the key, so that the session
        // keeps its place. In both branches, the second operation reads the lock's owner.
        let join_response = caller_backend
            .txn_if_created_at(
                &key,
                0,
                vec![put_op(&key, &Bytes::new(), lease), get_owner.clone()],
                vec![get_op(get_request(&key)), get_owner],
            )
            .await
            .map_err(with_code_unknown)?;
        let create_revision = match range_kvs(&join_response, 0).first() {
            Some(existing_key) if !join_response.succeeded => existing_key.create_revision,
            _ => header_revision(join_response.header.as_ref()),
        };

        // The caller has the lock at once if its own key is the first in the queue.
        let owner = range_kvs(&join_response, 1).first();
        if owner.is_none_or(|owner| owner.create_revision == create_revision) {
            let header = join_response.header;
            return Ok(Response::new(LockResponse { header, key }));
        }

        // Release the response's buffers before the wait, which may be long.
        drop(join_response);
        let mut queue_entry =
            QueueEntry::new(caller_backend.clone(), prefix, key.clone(), create_revision);
        queue_entry.wait_turn().await.map_err(with_code_unknown)?;
        // The lease may have expired meanwhile, which deletes the key.
        let own_key_response = caller_backend
            .range(get_request(&key))
            .await
            .map_err(with_code_unknown)?;
        if own_key_response.kvs.is_empty() {
            return Err(Status::unknown(SESSION_EXPIRED));
        }
        queue_entry.keep_key_on_drop();
        let header = own_key_response.header;
        Ok(Response::new(LockResponse { header, key }))
    }

    async fn unlock(
        &self,
        request: Request<UnlockRequest>,
    ) -> Result<Response<UnlockResponse>, Status> {
        let caller = Caller::from_request_if_auth_enabled(&self.backend, &request);
        let request = DeleteRangeRequest {
            key: request.into_inner().key,
            ..DeleteRangeRequest::default()
        };
        checks::validate_delete_range(&request).map_err(with_code_unknown)?;
        let mut header = self
            .backend
            .delete_range(&caller, request)
            .await
            .map_err(with_code_unknown)?
            .header;
        status::fill_header(&self.backend, &mut header);
        Ok(Response::new(UnlockResponse { header }))
    }
}
