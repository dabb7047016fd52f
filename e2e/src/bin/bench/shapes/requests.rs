//! The requests that are measured on each kind of store contents (`Shape`).

use proto::etcdserverpb::{
    Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest,
    PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest, WatchRequest,
    WatchResponse,
    compare::{CompareResult, CompareTarget, TargetUnion},
    kv_client::KvClient,
    lease_client::LeaseClient,
    range_request::{SortOrder, SortTarget},
    request_op,
    response_op::Response,
    watch_client::WatchClient,
    watch_request::RequestUnion,
};
use proto::keys::range_end;
use tokio::task::JoinSet;
use tonic::{Streaming, transport::Channel};

use super::steps::{PREFIX, object_put};
use crate::{
    cluster::{Cluster, MAX_RESPONSE_BYTES, VALUE_BYTES, half_compressible_put, put},
    workload::{RangeSummary, send_range},
};

/// The number of keys in the store for the workloads that write.
pub const PLAIN_KEYS: u64 = 100_000;
/// The number of keys in the store of [`Request::SpreadPut`].
pub const LARGE_STORE_KEYS: u64 = 10_000_000;
/// The number of keys in the store of [`Request::AnyPage`]: 330 MB.
pub const MANY_OBJECTS: u64 = 30_000;
/// The number of keys that [`Request::UpdateObject`] writes.
const OBJECT_KEYS: u64 = 5000;
const OBJECT_PREFIX: &str = "objects/";
/// Just below etcd's limit for a request.
const LARGE_VALUE_BYTES: usize = 1_400_000;
/// The number of idle watchers during [`Request::PutBesideWatchers`].
const IDLE_WATCHERS: usize = 10_000;
const CLIENTS: usize = 16;
/// The limit of Kubernetes' pages.
const PAGE_KEYS: i64 = 500;
/// The limit of a long list.
const LIST_KEYS: i64 = 5000;
/// The number of keys that [`Request::Batch`] and [`Request::Session`] create.
const CREATED_KEYS: u64 = 100;

/// Revisions of a shaped store.
#[derive(Clone, Copy, Debug)]
pub struct Revisions {
    /// The revision at which the past is read.
    pub past: i64,
    /// The last put under [`PREFIX`] before the measurements.
    pub last: i64,
}

/// What both servers must answer alike.
#[derive(Debug, PartialEq, Eq)]
pub enum Answer {
    Range(RangeSummary),
    /// The number of keys or events.
    Length(usize),
}

/// What a client repeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Request {
    /// One key, which some histories have deleted.
    Get,
    PastGet,
    /// The first keys of the prefix.
    Page {
        limit: i64,
    },
    /// The same at the past revision, as Kubernetes reads the later pages of a list.
    PastPage {
        limit: i64,
    },
    /// A page of 10 keys at any revision from the past on. If there are many, a cached count rarely serves it.
    FirstPastPage,
    /// A page from any key of a store of [`MANY_OBJECTS`], which mostly misses the engine's cache.
    AnyPage,
    /// A page without its values.
    KeysOnly,
    PageInTransaction,
    /// A long list in the chunks of `RangeStream`.
    Stream,
    Count,
    /// The key of the prefix that was created first.
    OldestKey,
    /// The highest key of the prefix, after which the writer of a queue puts its item.
    LastKey,
    /// A new watch of the prefix, from the past revision until it has caught up.
    WatchFromPast {
        prev_kv: bool,
    },
    /// See [`lock_and_unlock`].
    Lock,
    /// Four gets for each put.
    MixedGetsAndPuts,
    /// A put of any key of a large store, which the writer has not cached.
    SpreadPut,
    LargePut,
    /// A transaction with a value of 2 to 20 KB, for a watcher that wants previous values, as Kubernetes writes.
    UpdateObject,
    /// A put while many other prefixes are watched.
    PutBesideWatchers,
    /// A transaction that creates many keys, and a delete that returns them.
    Batch,
    /// A lease that gets many keys, is asked for them, and is revoked.
    Session,
}

impl Request {
    /// The requests for most stores, as (name, request). The lock comes last, because it changes the store.
    pub const ON_EACH_SHAPE: &[(&str, Self)] = &[
        ("get", Self::Get),
        ("past-get", Self::PastGet),
        ("head", Self::Page { limit: 1 }),
        ("page-500", Self::Page { limit: PAGE_KEYS }),
        ("page-5000", Self::Page { limit: LIST_KEYS }),
        ("past-10", Self::PastPage { limit: 10 }),
        ("past-500", Self::PastPage { limit: PAGE_KEYS }),
        ("past-first", Self::FirstPastPage),
        ("keys-500", Self::KeysOnly),
        ("txn-500", Self::PageInTransaction),
        ("stream", Self::Stream),
        ("count", Self::Count),
        ("oldest", Self::OldestKey),
        ("last", Self::LastKey),
        ("watch", Self::WatchFromPast { prev_kv: false }),
        ("watch-prev", Self::WatchFromPast { prev_kv: true }),
        ("lock", Self::Lock),
    ];
    pub const ON_PLAIN_STORE: &[(&str, Self)] = &[
        ("mixed", Self::MixedGetsAndPuts),
        ("put-watchers", Self::PutBesideWatchers),
        ("object", Self::UpdateObject),
        ("batch", Self::Batch),
        ("session", Self::Session),
        ("put-1.4mb", Self::LargePut),
    ];

    pub const ON_MANY_OBJECTS: &[(&str, Self)] = &[("any-500", Self::AnyPage)];
    pub const ON_LARGE_STORE: &[(&str, Self)] = &[("put", Self::SpreadPut)];

    /// The goal for the CPU per request as a multiple of etcd's, if it is not just to use less.
    pub fn max_cpu_ratio(self) -> Option<f64> {
        matches!(self, Self::MixedGetsAndPuts | Self::SpreadPut).then_some(0.35)
    }

    pub fn clients(self) -> usize {
        match self {
            // etcd reads the history once for all watchers that are behind, so several clients would share its cost.
            Self::WatchFromPast { .. } => 1,
            Self::LargePut | Self::Page { limit: LIST_KEYS } | Self::Stream => 4,
            // As in the lines of `make bench` with only gets or only puts.
            Self::MixedGetsAndPuts | Self::SpreadPut => 256,
            _ => CLIENTS,
        }
    }

    /// Opens the watchers that run beside the request, until the result is dropped.
    pub async fn open_watchers(self, cluster: &Cluster) -> JoinSet<()> {
        let create_requests: Vec<_> = match self {
            Self::UpdateObject => vec![WatchCreateRequest {
                prev_kv: true,
                ..watch_prefix(OBJECT_PREFIX)
            }],
            Self::PutBesideWatchers => (0..IDLE_WATCHERS)
                .map(|number| watch_prefix(&format!("idle/{number}/")))
                .collect(),
            _ => return JoinSet::new(),
        };
        let mut responses = open_watch(cluster.channel(0), create_requests).await;
        let mut reader = JoinSet::new();
        reader.spawn(async move { while let Ok(Some(_)) = responses.message().await {} });
        reader
    }

    /// Sends the request. Returns a summary to compare between servers, or `None` if it has none that they share.
    pub async fn send(self, channel: Channel, revisions: Revisions) -> Option<Answer> {
        let mut kv = KvClient::new(channel.clone()).max_decoding_message_size(MAX_RESPONSE_BYTES);
        let random_put = || put(PREFIX, rand::random_range(0..PLAIN_KEYS), VALUE_BYTES);
        let range = match self {
            Self::Get => one_key(),
            Self::PastGet => RangeRequest {
                revision: revisions.past,
                ..one_key()
            },
            Self::Page { limit } => page(limit),
            Self::PastPage { limit } => RangeRequest {
                revision: revisions.past,
                ..page(limit)
            },
            Self::AnyPage => {
                let first = rand::random_range(0..MANY_OBJECTS - PAGE_KEYS as u64);
                RangeRequest {
                    key: put(PREFIX, first, 0).key,
                    range_end: put(PREFIX, first + PAGE_KEYS as u64, 0).key,
                    ..RangeRequest::default()
                }
            }
            Self::KeysOnly => RangeRequest {
                keys_only: true,
                ..page(PAGE_KEYS)
            },
            Self::PageInTransaction => return Some(Answer::Length(read_in_txn(kv).await)),
            Self::Stream => return Some(Answer::Length(read_stream(kv).await)),
            Self::FirstPastPage => {
                let first_page = RangeRequest {
                    revision: rand::random_range(revisions.past..revisions.last),
                    ..page(10)
                };
                send_range(channel, first_page).await.unwrap();
                return None;
            }
            Self::Count => RangeRequest {
                count_only: true,
                ..whole_prefix()
            },
            Self::OldestKey => oldest_key_request(),
            Self::LastKey => RangeRequest {
                sort_order: SortOrder::Descend.into(),
                ..page(1)
            },
            Self::MixedGetsAndPuts if rand::random_ratio(4, 5) => {
                let get = RangeRequest {
                    key: random_put().key,
                    ..RangeRequest::default()
                };
                kv.range(get).await.unwrap();
                return None;
            }
            Self::WatchFromPast { prev_kv } => {
                return Some(Answer::Length(catch_up(channel, revisions, prev_kv).await));
            }
            Self::MixedGetsAndPuts | Self::PutBesideWatchers => {
                kv.put(random_put()).await.unwrap();
                return None;
            }
            Self::SpreadPut => {
                let key = rand::random_range(0..LARGE_STORE_KEYS);
                kv.put(put(PREFIX, key, VALUE_BYTES)).await.unwrap();
                return None;
            }
            Self::LargePut => {
                kv.put(half_compressible_put("large/", 0, LARGE_VALUE_BYTES))
                    .await
                    .unwrap();
                return None;
            }
            Self::UpdateObject => {
                kv.txn(update_object_txn()).await.unwrap();
                return None;
            }
            Self::Batch => return Some(Answer::Length(create_and_delete(kv).await)),
            Self::Session => return Some(Answer::Length(use_lease(channel).await)),
            Self::Lock => {
                lock_and_unlock(channel).await;
                return None;
            }
        };
        Some(Answer::Range(send_range(channel, range).await.unwrap()))
    }
}

fn whole_prefix() -> RangeRequest {
    RangeRequest {
        key: PREFIX.into(),
        range_end: range_end(PREFIX.as_bytes()).into(),
        ..RangeRequest::default()
    }
}

fn page(limit: i64) -> RangeRequest {
    RangeRequest {
        limit,
        ..whole_prefix()
    }
}

fn one_key() -> RangeRequest {
    RangeRequest {
        key: put(PREFIX, 0, 0).key,
        ..RangeRequest::default()
    }
}

fn oldest_key_request() -> RangeRequest {
    RangeRequest {
        sort_target: SortTarget::Create.into(),
        sort_order: SortOrder::Ascend.into(),
        ..page(1)
    }
}

/// A transaction without a comparison.
fn txn_of(requests: impl IntoIterator<Item = request_op::Request>) -> TxnRequest {
    let operation = |request| RequestOp {
        request: Some(request),
    };
    TxnRequest {
        success: requests.into_iter().map(operation).collect(),
        ..TxnRequest::default()
    }
}

fn create_keys_txn(prefix: &str, lease: i64) -> TxnRequest {
    txn_of((0..CREATED_KEYS).map(|key| {
        request_op::Request::RequestPut(PutRequest {
            lease,
            ..put(prefix, key, VALUE_BYTES)
        })
    }))
}

/// Returns the number of keys in the page.
async fn read_in_txn(mut kv: KvClient<Channel>) -> usize {
    let read = txn_of([request_op::Request::RequestRange(page(PAGE_KEYS))]);
    let responses = kv.txn(read).await.unwrap().into_inner().responses;
    let Some(Response::ResponseRange(range)) = &responses[0].response else {
        panic!("a range got {responses:?}");
    };
    range.kvs.len()
}

/// Returns the number of keys in all chunks.
async fn read_stream(mut kv: KvClient<Channel>) -> usize {
    let mut chunks = kv.range_stream(page(LIST_KEYS)).await.unwrap().into_inner();
    let mut keys = 0;
    while let Some(chunk) = chunks.message().await.unwrap() {
        keys += chunk.range_response.unwrap().kvs.len();
    }
    keys
}

/// Returns the number of deleted keys.
async fn create_and_delete(mut kv: KvClient<Channel>) -> usize {
    let prefix = format!("batch/{:x}/", rand::random::<u64>());
    kv.txn(create_keys_txn(&prefix, 0)).await.unwrap();
    let delete = DeleteRangeRequest {
        range_end: range_end(prefix.as_bytes()).into(),
        key: prefix.into(),
        prev_kv: true,
    };
    let deleted = kv.delete_range(delete).await.unwrap().into_inner();
    deleted.prev_kvs.len()
}

/// Grants a lease, creates keys with it, and revokes it. Returns the number of keys that it had.
async fn use_lease(channel: Channel) -> usize {
    let mut leases = LeaseClient::new(channel.clone());
    let grant = LeaseGrantRequest { ttl: 60, id: 0 };
    let id = leases.lease_grant(grant).await.unwrap().into_inner().id;
    let create = create_keys_txn(&format!("session/{id:x}/"), id);
    KvClient::new(channel).txn(create).await.unwrap();
    let with_keys = LeaseTimeToLiveRequest { id, keys: true };
    let lease = leases.lease_time_to_live(with_keys).await.unwrap();
    leases
        .lease_revoke(LeaseRevokeRequest { id })
        .await
        .unwrap();
    lease.into_inner().keys.len()
}

/// A transaction that compares the key's revision and writes it. The comparison always holds, so no client retries.
fn update_object_txn() -> TxnRequest {
    let put = object_put(OBJECT_PREFIX, rand::random_range(0..OBJECT_KEYS));
    let compare = Compare {
        key: put.key.clone(),
        target: CompareTarget::Mod.into(),
        result: CompareResult::Less.into(),
        target_union: Some(TargetUnion::ModRevision(i64::MAX)),
        ..Compare::default()
    };
    TxnRequest {
        compare: vec![compare],
        ..txn_of([request_op::Request::RequestPut(put)])
    }
}

/// Sends the requests with which etcd's Go client takes and releases a free lock: it creates a key, reads the oldest
/// key of the prefix, and deletes its key. Unlike that client, it does not wait if another key is older.
async fn lock_and_unlock(channel: Channel) {
    let mut kv = KvClient::new(channel);
    let key = format!("{PREFIX}{:x}", rand::random::<u64>());
    let create = PutRequest {
        key: key.clone().into(),
        ..PutRequest::default()
    };
    let lock = txn_of([
        request_op::Request::RequestPut(create),
        request_op::Request::RequestRange(oldest_key_request()),
    ]);
    kv.txn(lock).await.unwrap();
    let unlock = DeleteRangeRequest {
        key: key.into(),
        ..DeleteRangeRequest::default()
    };
    kv.delete_range(unlock).await.unwrap();
}

fn watch_prefix(prefix: &str) -> WatchCreateRequest {
    WatchCreateRequest {
        key: prefix.to_owned().into(),
        range_end: range_end(prefix.as_bytes()).into(),
        ..WatchCreateRequest::default()
    }
}

/// Opens a stream, and waits until its watchers are created.
async fn open_watch(
    channel: Channel,
    watchers: Vec<WatchCreateRequest>,
) -> Streaming<WatchResponse> {
    let count = watchers.len();
    let requests = watchers.into_iter().map(|create| WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    });
    // The stream of requests must end. Otherwise it would keep the watchers open after their responses are dropped, and
    // the server that has served more watches would pay for more events in the next line.
    let requests = tokio_stream::iter(requests);
    let mut client = WatchClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES);
    let mut responses = client.watch(requests).await.unwrap().into_inner();
    for _ in 0..count {
        let response = responses.message().await.unwrap().unwrap();
        assert!(response.created && !response.canceled, "{response:?}");
    }
    responses
}

/// Watches the prefix from `revisions.past` until the event of `revisions.last` arrives. Returns the number of events.
async fn catch_up(channel: Channel, revisions: Revisions, prev_kv: bool) -> usize {
    let watcher = WatchCreateRequest {
        start_revision: revisions.past + 1,
        prev_kv,
        ..watch_prefix(PREFIX)
    };
    let mut responses = open_watch(channel, vec![watcher]).await;
    let mut events = 0;
    loop {
        let response = responses.message().await.unwrap().unwrap();
        assert!(!response.canceled, "{response:?}");
        events += response.events.len();
        let last_event_kv = response.events.last().and_then(|event| event.kv.as_ref());
        if last_event_kv.is_some_and(|kv| kv.mod_revision >= revisions.last) {
            return events;
        }
    }
}
