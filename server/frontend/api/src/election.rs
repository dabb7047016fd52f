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
        Change, Client, QueueEntry, first, get, get_op, key_of, prefix_of, put_op, range_of,
        revision_of, unknown_status,
    },
    gate,
    stream::Leaderless,
};

/// Error texts of etcd's server and its Go package.
const NO_LEADER_KEY: &str = "\"leader\" field must be provided";
const NOT_LEADER: &str = "election: not leader";
const NO_LEADER: &str = "election: no leader";
/// Responses buffered for a slow client. When the buffer is full, observing pauses.
const WAITING_LEADERS: usize = 1;

type Leaders = mpsc::Sender<Result<LeaderResponse, Status>>;

pub(crate) struct ElectionService<B>(pub B);

impl<B: Keys + Leases> ElectionService<B> {
    async fn client<T: Sync>(&self, request: &Request<T>) -> Result<Client<B>, Status> {
        gate::admit_call(&self.0, request.metadata(), false).await?;
        Ok(Client::of(&self.0, request))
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
        let prefix = prefix_of(&name);
        // The caller may wait for a long time, so keep only one copy of the name.
        name = prefix.slice(..name.len());
        let key = key_of(&prefix, lease);
        let then = vec![put_op(&key, &value, lease)];
        let stood = client.txn(&key, 0, then, vec![get_op(get(&key))]).await;
        let stood = stood.map_err(unknown_status)?;
        let mut leader = LeaderKey {
            name,
            key: key.clone(),
            rev: revision_of(stood.header.as_ref()),
            lease,
        };
        // An existing candidate keeps its place and gets the new value.
        if let (false, Some(own)) = (stood.succeeded, range_of(&stood, 0).first()) {
            leader.rev = own.create_revision;
            if own.value != value
                && let Err(refusal) = proclaim(&client, &leader, value.clone(), lease).await
            {
                // Report the first error, not that of the cleanup.
                let _ = client.leave_queue(&key, leader.rev).await;
                return Err(refusal);
            }
        }
        let header = stood.header;
        drop((stood.responses, value));
        let mut place = QueueEntry::new(client, prefix, key, leader.rev);
        place.wait_turn().await.map_err(unknown_status)?;
        place.keep_key();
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
        let prefix = prefix_of(&request.into_inner().name);
        let found = client.range(first(&prefix)).await.map_err(unknown_status)?;
        let leader = found.kvs.into_iter().next();
        let leader = leader.ok_or_else(|| Status::unknown(NO_LEADER))?;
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
        let leaderless = Leaderless::of(&self.0, request.metadata());
        let prefix = prefix_of(&request.into_inner().name);
        let counted = self
            .0
            .budget()
            .hold_waiting(prefix.len())
            .map_err(|_| unknown_status(state::Error::TooManyRequests))?;
        let (leaders, receiver) = mpsc::channel(WAITING_LEADERS);
        let stream = observe(client, prefix, leaders.clone());
        tokio::spawn(async move {
            let _counted = counted;
            let ended = tokio::select! {
                () = stream => return,
                ended = leaderless.wait() => ended,
                () = leaders.closed() => return,
            };
            // The send fails only if the client has disconnected.
            let _ = leaders.send(Err(ended)).await;
        });
        Ok(Response::new(ReceiverStream::new(receiver)))
    }

    async fn resign(
        &self,
        request: Request<ResignRequest>,
    ) -> Result<Response<ResignResponse>, Status> {
        let client = self.client(&request).await?;
        let leader = request.into_inner().leader;
        let leader = leader.ok_or_else(|| Status::unknown(NO_LEADER_KEY))?;
        // The lease is unused, as in etcd. So a caller at its limit of leases can resign without one.
        if let Err(status) = client.lease(leader.lease).await
            && status.code() != Code::ResourceExhausted
        {
            return Err(status);
        }
        // Resigning is a no-op for a caller that is not the leader.
        let left = client.leave_queue(&leader.key, leader.rev).await;
        let header = left.map_err(unknown_status)?.header;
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
    let done = client.txn(&leader.key, leader.rev, then, Vec::new()).await;
    let done = done.map_err(unknown_status)?;
    if done.succeeded {
        Ok(done)
    } else {
        Err(Status::unknown(NOT_LEADER))
    }
}

/// Streams each leader and each of its values, until the client disconnects or the backend fails. As in etcd, the
/// stream then ends without an error.
async fn observe<B: Keys + Leases>(client: Client<B>, prefix: Bytes, leaders: Leaders) {
    let send_leader = async |header: Option<ResponseHeader>, kv: KeyValue| {
        let leader = LeaderResponse {
            header,
            kv: Some(kv),
        };
        leaders.send(Ok(leader)).await.map_err(|_| Gone)
    };
    let until_gone = async || -> Result<(), Gone> {
        loop {
            let found = client.range(first(&prefix)).await?;
            let (header, leader) = match found.kvs.into_iter().next() {
                Some(leader) => (found.header, leader),
                None => {
                    let since = revision_of(found.header.as_ref());
                    let put = first_put(&client, &prefix, since).await?;
                    let header = put.header.map(|header| ResponseHeader {
                        // The revision of this leader's event, not of the whole batch.
                        revision: put.kv.mod_revision,
                        ..header
                    });
                    (header, put.kv)
                }
            };
            let (key, since) = (leader.key.clone(), revision_of(header.as_ref()) + 1);
            send_leader(header, leader).await?;
            let mut changes = client.watch(&key, Bytes::new(), since).await?;
            'leads: loop {
                for change in changes.next().await? {
                    if change.kind == EventType::Delete {
                        break 'leads;
                    }
                    send_leader(change.header, change.kv).await?;
                }
            }
        }
    };
    // The client gets no error.
    let _ = until_gone().await;
}

/// Observing has ended: the client disconnected, or the backend returned an error.
struct Gone;

impl From<state::Error> for Gone {
    fn from(_: state::Error) -> Self {
        Self
    }
}

/// Waits for the first key of a prefix.
async fn first_put<B: Keys + Leases>(
    client: &Client<B>,
    prefix: &Bytes,
    since: i64,
) -> Result<Change, state::Error> {
    let mut changes = client.watch_prefix(prefix, since).await?;
    loop {
        let changes = changes.next().await?;
        let put = |change: &Change| change.kind == EventType::Put;
        if let Some(put) = changes.into_iter().find(put) {
            return Ok(put);
        }
    }
}
