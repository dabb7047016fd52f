//! The Election service: elections that the server runs for clients without etcd's Go package.

use bytes::Bytes;
use proto::{
    etcdserverpb::{ResponseHeader, TxnResponse},
    mvccpb::{KeyValue, event::EventType},
    v3electionpb::{
        CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse,
        ProclaimRequest, ProclaimResponse, ResignRequest, ResignResponse,
        election_server::Election,
    },
};
use tonic::{Code, Request, Response, Status};

use crate::{
    KvBackend, LeaseBackend,
    caller::Spawner,
    concurrency::{
        CallerBackend, Event, QueueEntry, first_in_queue, get_op, get_request, header_revision,
        put_op, queue_key, queue_prefix, range_kvs, with_code_unknown,
    },
    stream::{RaftLeaderMonitor, ResponseQueue, Responses},
};

/// Error texts of etcd's server and its Go package.
const NO_LEADER_KEY: &str = "\"leader\" field must be provided";
const NOT_LEADER: &str = "election: not leader";
const NO_LEADER: &str = "election: no leader";

pub(crate) struct ElectionService<B> {
    pub backend: B,
}

#[tonic::async_trait]
impl<B: KvBackend + LeaseBackend> Election for ElectionService<B> {
    async fn campaign(
        &self,
        request: Request<CampaignRequest>,
    ) -> Result<Response<CampaignResponse>, Status> {
        let caller_backend = CallerBackend::from_request(&self.backend, &request);
        let CampaignRequest {
            mut name,
            lease,
            value,
        } = request.into_inner();
        let lease = caller_backend.lease_or_grant(lease).await?;
        let prefix = queue_prefix(&name);
        // The caller may wait for a long time, so keep only one copy of the name.
        name = prefix.slice(..name.len());
        let key = queue_key(&prefix, lease);

        // Join the queue, unless the key exists: a create revision of 0 means that it does not.
        let then = vec![put_op(&key, &value, lease)];
        let join_response = caller_backend
            .txn_if_created_at(&key, 0, then, vec![get_op(get_request(&key))])
            .await
            .map_err(with_code_unknown)?;
        let mut leader = LeaderKey {
            name,
            key: key.clone(),
            rev: header_revision(join_response.header.as_ref()),
            lease,
        };

        // An existing candidate keeps its place and gets the new value.
        if !join_response.succeeded
            && let Some(existing) = range_kvs(&join_response, 0).first()
        {
            leader.rev = existing.create_revision;
            if existing.value != value
                && let Err(refusal) = proclaim(&caller_backend, &leader, value.clone(), lease).await
            {
                // Report the first error, not that of the cleanup.
                let _ = caller_backend.leave_queue(&key, leader.rev).await;
                return Err(refusal);
            }
        }

        let header = join_response.header;
        // Release these buffers before the wait, which may be long.
        drop((join_response.responses, value));
        let mut entry = QueueEntry::new(caller_backend, prefix, key, leader.rev);
        entry.wait_turn().await.map_err(with_code_unknown)?;
        entry.keep_key_on_drop();
        Ok(Response::new(CampaignResponse {
            header,
            leader: Some(leader),
        }))
    }

    async fn proclaim(
        &self,
        request: Request<ProclaimRequest>,
    ) -> Result<Response<ProclaimResponse>, Status> {
        let caller_backend = CallerBackend::from_request(&self.backend, &request);
        let ProclaimRequest { leader, value } = request.into_inner();
        let leader = leader.ok_or_else(|| Status::unknown(NO_LEADER_KEY))?;
        let lease = caller_backend.lease_or_grant(leader.lease).await?;
        let response = proclaim(&caller_backend, &leader, value, lease).await?;
        let header = response.header;
        Ok(Response::new(ProclaimResponse { header }))
    }

    async fn leader(
        &self,
        request: Request<LeaderRequest>,
    ) -> Result<Response<LeaderResponse>, Status> {
        let caller_backend = CallerBackend::from_request(&self.backend, &request);
        let prefix = queue_prefix(&request.into_inner().name);
        let queue_head_response = caller_backend
            .range(first_in_queue(&prefix))
            .await
            .map_err(with_code_unknown)?;
        let leader = queue_head_response
            .kvs
            .into_iter()
            .next()
            .ok_or_else(|| Status::unknown(NO_LEADER))?;
        Ok(Response::new(LeaderResponse {
            header: queue_head_response.header,
            kv: Some(leader),
        }))
    }

    type ObserveStream = Responses<LeaderResponse>;

    async fn observe(
        &self,
        request: Request<LeaderRequest>,
    ) -> Result<Response<Self::ObserveStream>, Status> {
        let caller_backend = CallerBackend::from_request(&self.backend, &request);
        let must_end = RaftLeaderMonitor::new(&self.backend, request.metadata()).wait();
        let spawner = Spawner::of(&request);
        let prefix = queue_prefix(&request.into_inner().name);
        let memory_hold = self
            .backend
            .budget()
            .hold_blocked_request(caller_backend.client(), prefix.len())
            .map_err(|_| with_code_unknown(state::Error::TooManyRequests))?;
        let (sender, leaders) =
            ResponseQueue::new(self.backend.budget().clone(), caller_backend.client());
        let send_leaders = observe(caller_backend, prefix, sender.clone());
        spawner.spawn(async move {
            let _memory_hold = memory_hold;
            let status = tokio::select! {
                () = send_leaders => return,
                status = must_end => status,
                () = sender.closed() => return,
            };
            sender.send(Err(status)).await;
        });
        Ok(Response::new(leaders))
    }

    async fn resign(
        &self,
        request: Request<ResignRequest>,
    ) -> Result<Response<ResignResponse>, Status> {
        let caller_backend = CallerBackend::from_request(&self.backend, &request);
        let leader = request
            .into_inner()
            .leader
            .ok_or_else(|| Status::unknown(NO_LEADER_KEY))?;
        // Like etcd, grant a lease if the request has none, although resigning does not use it. A caller that has
        // reached its lease limit must still be able to resign, so that error is ignored.
        if let Err(status) = caller_backend.lease_or_grant(leader.lease).await
            && status.code() != Code::ResourceExhausted
        {
            return Err(status);
        }
        // Resigning is a no-op for a caller that is not the leader.
        let header = caller_backend
            .leave_queue(&leader.key, leader.rev)
            .await
            .map_err(with_code_unknown)?
            .header;
        Ok(Response::new(ResignResponse { header }))
    }
}

/// Updates the value of a leader or candidate.
async fn proclaim<B: KvBackend + LeaseBackend>(
    caller_backend: &CallerBackend<B>,
    leader: &LeaderKey,
    value: Bytes,
    lease: i64,
) -> Result<TxnResponse, Status> {
    let then = vec![put_op(&leader.key, &value, lease)];
    let response = caller_backend
        .txn_if_created_at(&leader.key, leader.rev, then, Vec::new())
        .await
        .map_err(with_code_unknown)?;
    if response.succeeded {
        Ok(response)
    } else {
        Err(Status::unknown(NOT_LEADER))
    }
}

/// Streams each leader and each of its values, until the client disconnects or the backend fails. As in etcd, the
/// stream then ends without an error.
async fn observe<B: KvBackend + LeaseBackend>(
    caller_backend: CallerBackend<B>,
    prefix: Bytes,
    leader_sender: ResponseQueue<LeaderResponse>,
) {
    let send_leader = async |header: Option<ResponseHeader>, kv: KeyValue| {
        let leader = LeaderResponse {
            header,
            kv: Some(kv),
        };
        leader_sender.send(Ok(leader)).await;
    };

    let send_until_ended = async || -> Result<(), state::Error> {
        loop {
            let queue_head_response = caller_backend.range(first_in_queue(&prefix)).await?;
            let (header, leader) = match queue_head_response.kvs.into_iter().next() {
                Some(leader) => (queue_head_response.header, leader),
                None => {
                    // There is no candidate, so the first one to join becomes the leader.
                    let start_revision = header_revision(queue_head_response.header.as_ref());
                    let put = wait_for_first_put(&caller_backend, &prefix, start_revision).await?;
                    let header = put.header.map(|header| ResponseHeader {
                        // The revision of this leader's event, not of the whole batch.
                        revision: put.kv.mod_revision,
                        ..header
                    });
                    (header, put.kv)
                }
            };

            // Send the leader and each update of its value. When its key is deleted, look for the next leader.
            // As a slice, the key would keep the value in memory.
            let key = Bytes::copy_from_slice(&leader.key);
            let start_revision = header_revision(header.as_ref()) + 1;
            send_leader(header, leader).await;
            let mut events = caller_backend
                .watch(&key, Bytes::new(), start_revision)
                .await?;
            'leadership: loop {
                for event in events.next().await? {
                    if event.kind == EventType::Delete {
                        break 'leadership;
                    }
                    send_leader(event.header, event.kv).await;
                }
            }
        }
    };
    // As in etcd, the stream ends without an error even if the backend has failed.
    let _ = send_until_ended().await;
}

/// Waits for the first put under `prefix` at or after `start_revision`.
async fn wait_for_first_put<B: KvBackend + LeaseBackend>(
    caller_backend: &CallerBackend<B>,
    prefix: &Bytes,
    start_revision: i64,
) -> Result<Event, state::Error> {
    let mut events = caller_backend.watch_prefix(prefix, start_revision).await?;
    loop {
        let batch = events.next().await?;
        let is_put = |event: &Event| event.kind == EventType::Put;
        if let Some(put) = batch.into_iter().find(is_put) {
            return Ok(put);
        }
    }
}
