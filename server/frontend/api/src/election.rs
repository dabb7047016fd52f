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
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Response, Status};

use crate::{
    Keys, Leases,
    concurrency::{
        Client, Event, QueueEntry, first_in_queue, get, get_op, header_revision, put_op, queue_key,
        queue_prefix, range_kvs, unknown_status,
    },
    gate,
    stream::LeaderLoss,
};

/// Error texts of etcd's server and its Go package.
const NO_LEADER_KEY: &str = "\"leader\" field must be provided";
const NOT_LEADER: &str = "election: not leader";
const NO_LEADER: &str = "election: no leader";
/// Responses buffered for a slow client. When the buffer is full, observing pauses.
const BUFFERED_RESPONSES: usize = 1;

type LeaderSender = mpsc::Sender<Result<LeaderResponse, Status>>;

pub(crate) struct ElectionService<B>(pub B);

impl<B: Keys + Leases> ElectionService<B> {
    async fn client<T: Sync>(&self, request: &Request<T>) -> Result<Client<B>, Status> {
        gate::admit_on_voter(&self.0, request.metadata()).await?;
        Ok(Client::from_request(&self.0, request))
    }
}

#[tonic::async_trait]
impl<B: Keys + Leases> Election for ElectionService<B> {
    async fn campaign(
        &self,
        request: Request<CampaignRequest>,
    ) -> Result<Response<CampaignResponse>, Status> {
        let client = self.client(&request).await?;
        let CampaignRequest {
            mut name,
            lease,
            value,
        } = request.into_inner();
        let lease = client.lease(lease).await?;
        let prefix = queue_prefix(&name);
        // The caller may wait for a long time, so keep only one copy of the name.
        name = prefix.slice(..name.len());
        let key = queue_key(&prefix, lease);

        // Join the queue, unless the key exists: a create revision of 0 means that it does not.
        let then = vec![put_op(&key, &value, lease)];
        let joined = client
            .txn(&key, 0, then, vec![get_op(get(&key))])
            .await
            .map_err(unknown_status)?;
        let mut leader = LeaderKey {
            name,
            key: key.clone(),
            rev: header_revision(joined.header.as_ref()),
            lease,
        };

        // An existing candidate keeps its place and gets the new value.
        if let (false, Some(existing)) = (joined.succeeded, range_kvs(&joined, 0).first()) {
            leader.rev = existing.create_revision;
            if existing.value != value
                && let Err(refusal) = proclaim(&client, &leader, value.clone(), lease).await
            {
                // Report the first error, not that of the cleanup.
                let _ = client.leave_queue(&key, leader.rev).await;
                return Err(refusal);
            }
        }

        let header = joined.header;
        drop((joined.responses, value));
        let mut entry = QueueEntry::new(client, prefix, key, leader.rev);
        entry.wait_turn().await.map_err(unknown_status)?;
        entry.keep_key();
        Ok(Response::new(CampaignResponse {
            header,
            leader: Some(leader),
        }))
    }

    async fn proclaim(
        &self,
        request: Request<ProclaimRequest>,
    ) -> Result<Response<ProclaimResponse>, Status> {
        let client = self.client(&request).await?;
        let ProclaimRequest { leader, value } = request.into_inner();
        let leader = leader.ok_or_else(|| Status::unknown(NO_LEADER_KEY))?;
        let lease = client.lease(leader.lease).await?;
        let response = proclaim(&client, &leader, value, lease).await?;
        let header = response.header;
        Ok(Response::new(ProclaimResponse { header }))
    }

    async fn leader(
        &self,
        request: Request<LeaderRequest>,
    ) -> Result<Response<LeaderResponse>, Status> {
        let client = self.client(&request).await?;
        let prefix = queue_prefix(&request.into_inner().name);
        let found = client
            .range(first_in_queue(&prefix))
            .await
            .map_err(unknown_status)?;
        let leader = found
            .kvs
            .into_iter()
            .next()
            .ok_or_else(|| Status::unknown(NO_LEADER))?;
        Ok(Response::new(LeaderResponse {
            header: found.header,
            kv: Some(leader),
        }))
    }

    type ObserveStream = ReceiverStream<Result<LeaderResponse, Status>>;

    async fn observe(
        &self,
        request: Request<LeaderRequest>,
    ) -> Result<Response<Self::ObserveStream>, Status> {
        let client = self.client(&request).await?;
        let leader_loss = LeaderLoss::new(&self.0, request.metadata());
        let prefix = queue_prefix(&request.into_inner().name);
        let counted = self
            .0
            .budget()
            .hold_waiting(prefix.len())
            .map_err(|_| unknown_status(state::Error::TooManyRequests))?;
        let (leaders, receiver) = mpsc::channel(BUFFERED_RESPONSES);
        let stream = observe(client, prefix, leaders.clone());
        tokio::spawn(async move {
            let _counted = counted;
            let status = tokio::select! {
                () = stream => return,
                status = leader_loss.wait() => status,
                () = leaders.closed() => return,
            };
            // The send fails only if the client has disconnected.
            let _ = leaders.send(Err(status)).await;
        });
        Ok(Response::new(ReceiverStream::new(receiver)))
    }

    async fn resign(
        &self,
        request: Request<ResignRequest>,
    ) -> Result<Response<ResignResponse>, Status> {
        let client = self.client(&request).await?;
        let leader = request
            .into_inner()
            .leader
            .ok_or_else(|| Status::unknown(NO_LEADER_KEY))?;
        // The lease is unused, as in etcd. So a caller at its limit of leases can resign without one.
        if let Err(status) = client.lease(leader.lease).await
            && status.code() != Code::ResourceExhausted
        {
            return Err(status);
        }
        // Resigning is a no-op for a caller that is not the leader.
        let header = client
            .leave_queue(&leader.key, leader.rev)
            .await
            .map_err(unknown_status)?
            .header;
        Ok(Response::new(ResignResponse { header }))
    }
}

/// Updates the value of a leader or candidate.
async fn proclaim<B: Keys + Leases>(
    client: &Client<B>,
    leader: &LeaderKey,
    value: Bytes,
    lease: i64,
) -> Result<TxnResponse, Status> {
    let then = vec![put_op(&leader.key, &value, lease)];
    let response = client
        .txn(&leader.key, leader.rev, then, Vec::new())
        .await
        .map_err(unknown_status)?;
    if response.succeeded {
        Ok(response)
    } else {
        Err(Status::unknown(NOT_LEADER))
    }
}

/// Streams each leader and each of its values, until the client disconnects or the backend fails. As in etcd, the
/// stream then ends without an error.
async fn observe<B: Keys + Leases>(client: Client<B>, prefix: Bytes, leaders: LeaderSender) {
    let send_leader = async |header: Option<ResponseHeader>, kv: KeyValue| {
        let leader = LeaderResponse {
            header,
            kv: Some(kv),
        };
        leaders.send(Ok(leader)).await.map_err(|_| ObserveEnded)
    };

    let send_until_ended = async || -> Result<(), ObserveEnded> {
        loop {
            let found = client.range(first_in_queue(&prefix)).await?;
            let (header, leader) = match found.kvs.into_iter().next() {
                Some(leader) => (found.header, leader),
                None => {
                    let start_revision = header_revision(found.header.as_ref());
                    let put = wait_for_first_put(&client, &prefix, start_revision).await?;
                    let header = put.header.map(|header| ResponseHeader {
                        // The revision of this leader's event, not of the whole batch.
                        revision: put.kv.mod_revision,
                        ..header
                    });
                    (header, put.kv)
                }
            };

            let key = leader.key.clone();
            let start_revision = header_revision(header.as_ref()) + 1;
            send_leader(header, leader).await?;
            let mut events = client.watch(&key, Bytes::new(), start_revision).await?;
            'leadership: loop {
                for event in events.next().await? {
                    if event.kind == EventType::Delete {
                        break 'leadership;
                    }
                    send_leader(event.header, event.kv).await?;
                }
            }
        }
    };
    // The client gets no error.
    let _ = send_until_ended().await;
}

/// Observing has ended: the client disconnected, or the backend returned an error.
struct ObserveEnded;

impl From<state::Error> for ObserveEnded {
    fn from(_: state::Error) -> Self {
        Self
    }
}

/// Waits for the first key of a prefix.
async fn wait_for_first_put<B: Keys + Leases>(
    client: &Client<B>,
    prefix: &Bytes,
    start_revision: i64,
) -> Result<Event, state::Error> {
    let mut events = client.watch_prefix(prefix, start_revision).await?;
    loop {
        let events = events.next().await?;
        let is_put = |event: &Event| event.kind == EventType::Put;
        if let Some(put) = events.into_iter().find(is_put) {
            return Ok(put);
        }
    }
}
