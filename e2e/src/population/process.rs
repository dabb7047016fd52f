//! One process of a population: a connection, and what its role does on it.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures::{SinkExt, channel::mpsc, stream};
use proto::{
    etcdserverpb::{
        DeleteRangeRequest, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
        PutRequest, RangeRequest, WatchCreateRequest, WatchRequest, WatchResponse,
        kv_client::KvClient, lease_client::LeaseClient, watch_client::WatchClient,
        watch_request::RequestUnion,
    },
    v3lockpb::{LockRequest, UnlockRequest, lock_client::LockClient},
};
use tokio::task::JoinSet;
use tokio_stream::StreamExt;
use tonic::{
    Request, Streaming,
    transport::{Channel, Endpoint},
};

use super::{
    Role,
    wire::{self, Pace},
};

pub(super) const STREAMS: usize = 4;
const PAGE_KEYS: i64 = 500;
const SLOW_LISTS: usize = 8;
const SLOW_BYTE_TIME: Duration = Duration::from_micros(4);
const PAUSED_BYTE_TIME: Duration = Duration::from_secs(3600);
const WRITES: usize = 30;
const LEASE_SECONDS: i64 = 3600;
/// The key that announces a round, and the key that paused processes watch.
const ROUND_KEY: &str = "round";
const BUSY_KEY: &str = "busy";

/// What a process knows before it connects.
#[derive(Clone)]
pub(super) struct Plan {
    pub role: Role,
    pub endpoint: Endpoint,
    pub address: usize,
    pub token: Option<String>,
    pub keys: usize,
    pub paused_watchers: usize,
}

pub(super) struct Process {
    plan: Plan,
    channel: Channel,
    lease: i64,
    events: Option<Streaming<WatchResponse>>,
    renewals: Option<(
        mpsc::Sender<LeaseKeepAliveRequest>,
        Streaming<LeaseKeepAliveResponse>,
    )>,
    slow_lists: JoinSet<()>,
}

/// A request with a user's token.
pub fn as_user<T>(token: Option<&str>, message: T) -> Request<T> {
    let mut request = Request::new(message);
    if let Some(token) = token {
        request
            .metadata_mut()
            .insert("token", token.parse().unwrap());
    }
    request
}

/// Opens a stream with a watcher for each key, and waits until all are created.
///
/// # Errors
/// The stream or a watcher is refused.
pub async fn watch(
    channel: Channel,
    token: Option<&str>,
    keys: Vec<Bytes>,
) -> Result<Streaming<WatchResponse>> {
    let count = keys.len();
    let requests = stream::iter(keys).map(|key| WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(WatchCreateRequest {
            key,
            ..WatchCreateRequest::default()
        })),
    });
    let request = as_user(token, requests.chain(stream::pending()));
    let mut responses = WatchClient::new(channel).watch(request).await?.into_inner();
    let mut created = 0;
    while created < count {
        let response = responses.message().await?.context("the stream has ended")?;
        ensure!(!response.canceled, "{}", response.cancel_reason);
        created += usize::from(response.created);
    }
    Ok(responses)
}

fn all_data() -> RangeRequest {
    RangeRequest {
        key: "data/".into(),
        range_end: "data0".into(),
        ..RangeRequest::default()
    }
}

impl Process {
    pub async fn join(plan: Plan) -> Result<Self> {
        let pace = Pace::default();
        let channel = wire::connect(&plan.endpoint, plan.address, &pace).await?;
        let mut process = Self {
            plan,
            channel: channel.clone(),
            lease: 0,
            events: None,
            renewals: None,
            slow_lists: JoinSet::new(),
        };
        let (role, token) = (process.plan.role, process.plan.token.as_deref());
        if matches!(role, Role::Watch | Role::Agent) {
            process.events = Some(watch(channel.clone(), token, vec![ROUND_KEY.into()]).await?);
        }
        match role {
            Role::Watch => {}
            Role::Pause => {
                let keys = vec![BUSY_KEY.into(); process.plan.paused_watchers];
                process.events = Some(watch(channel, token, keys).await?);
                pace.get_or_init(|| PAUSED_BYTE_TIME);
            }
            Role::Renew | Role::Agent | Role::Lock => {
                let grant = as_user(
                    token,
                    LeaseGrantRequest {
                        ttl: LEASE_SECONDS,
                        id: 0,
                    },
                );
                process.lease = LeaseClient::new(channel)
                    .lease_grant(grant)
                    .await?
                    .into_inner()
                    .id;
                process.renew().await?;
            }
            Role::ReadSlowly => {
                pace.get_or_init(|| SLOW_BYTE_TIME);
                for _ in 0..SLOW_LISTS {
                    let page = RangeRequest {
                        limit: PAGE_KEYS,
                        ..all_data()
                    };
                    let (mut kv, request) = (process.kv(), process.request(page));
                    process
                        .slow_lists
                        .spawn(async move { drop(kv.range(request).await) });
                }
            }
            Role::Page | Role::List | Role::Stream | Role::Write => process.get().await?,
        }
        Ok(process)
    }

    /// Does what its role does in the round with this number.
    pub async fn act(&mut self, round: u8) -> Result<()> {
        match self.plan.role {
            Role::Pause | Role::ReadSlowly => return Ok(()),
            Role::Watch => self.wait_for_round(round).await?,
            Role::Renew => self.renew().await?,
            Role::Agent => {
                self.wait_for_round(round).await?;
                self.renew().await?;
            }
            Role::Lock => self.lock().await?,
            Role::Page => self.list(PAGE_KEYS).await?,
            Role::List => self.list(0).await?,
            Role::Stream => self.read_streams().await?,
            Role::Write => {
                self.put(ROUND_KEY, vec![round]).await?;
                for _ in 0..WRITES {
                    self.put(BUSY_KEY, vec![round; 100]).await?;
                }
            }
        }
        self.get().await
    }

    pub async fn delete_data(&mut self) -> Result<()> {
        let RangeRequest { key, range_end, .. } = all_data();
        let deletion = DeleteRangeRequest {
            key,
            range_end,
            prev_kv: false,
        };
        let deleted = self
            .kv()
            .delete_range(self.request(deletion))
            .await?
            .into_inner()
            .deleted;
        ensure!(
            deleted as usize == self.plan.keys,
            "{deleted} keys are deleted"
        );
        Ok(())
    }

    fn request<T>(&self, message: T) -> Request<T> {
        as_user(self.plan.token.as_deref(), message)
    }

    fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel.clone()).max_decoding_message_size(usize::MAX)
    }

    async fn get(&mut self) -> Result<()> {
        let request = RangeRequest {
            key: ROUND_KEY.into(),
            ..RangeRequest::default()
        };
        self.kv().range(self.request(request)).await?;
        Ok(())
    }

    async fn put(&mut self, key: &'static str, value: Vec<u8>) -> Result<()> {
        let request = PutRequest {
            key: key.into(),
            value: value.into(),
            ..PutRequest::default()
        };
        self.kv().put(self.request(request)).await?;
        Ok(())
    }

    async fn wait_for_round(&mut self, round: u8) -> Result<()> {
        let events = self.events.as_mut().context("no watch")?;
        loop {
            let response = events.message().await?.context("the stream has ended")?;
            ensure!(!response.canceled, "{}", response.cancel_reason);
            let mut values = response.events.iter().filter_map(|event| event.kv.as_ref());
            if values.any(|kv| kv.value[..] == [round]) {
                return Ok(());
            }
        }
    }

    async fn renew(&mut self) -> Result<()> {
        let renewal = LeaseKeepAliveRequest { id: self.lease };
        let responses = match &mut self.renewals {
            Some((requests, responses)) => {
                requests.send(renewal).await?;
                responses
            }
            None => {
                // etcd sends the headers of the stream only with its first response.
                let (mut requests, receiver) = mpsc::channel(1);
                requests.send(renewal).await?;
                let mut leases = LeaseClient::new(self.channel.clone());
                let responses = leases.lease_keep_alive(self.request(receiver)).await?;
                &mut self.renewals.insert((requests, responses.into_inner())).1
            }
        };
        let response = responses.message().await?.context("the stream has ended")?;
        ensure!(response.ttl > 0, "the lease is gone");
        Ok(())
    }

    async fn lock(&mut self) -> Result<()> {
        let mut locks = LockClient::new(self.channel.clone());
        let lock = LockRequest {
            name: "lock".into(),
            lease: self.lease,
        };
        let key = locks.lock(self.request(lock)).await?.into_inner().key;
        locks.unlock(self.request(UnlockRequest { key })).await?;
        Ok(())
    }

    async fn list(&mut self, limit: i64) -> Result<()> {
        let (mut request, mut keys) = (
            RangeRequest {
                limit,
                ..all_data()
            },
            0,
        );
        loop {
            let page = self
                .kv()
                .range(self.request(request.clone()))
                .await?
                .into_inner();
            keys += page.kvs.len();
            match page.kvs.last().filter(|_| page.more) {
                Some(last) => request.key = [&last.key[..], b"\0"].concat().into(),
                None => break,
            }
        }
        ensure!(keys == self.plan.keys, "{keys} keys are listed");
        Ok(())
    }

    async fn read_streams(&mut self) -> Result<()> {
        let mut streams = Vec::new();
        for _ in 0..STREAMS {
            streams.push(
                self.kv()
                    .range_stream(self.request(all_data()))
                    .await?
                    .into_inner(),
            );
        }
        for mut stream in streams.into_iter().rev() {
            let mut keys = 0;
            while let Some(part) = stream.message().await? {
                keys += part.range_response.map_or(0, |part| part.kvs.len());
            }
            ensure!(keys == self.plan.keys, "{keys} keys are streamed");
        }
        Ok(())
    }
}
