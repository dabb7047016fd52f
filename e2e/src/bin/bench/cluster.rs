//! The servers of one kind, with the client's connections to them.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use e2e::{Kind, Member, Server};
use proto::etcdserverpb::{
    CompactionRequest, DefragmentRequest, MemberAddRequest, PutRequest, RangeRequest, RequestOp,
    StatusRequest, TxnRequest, cluster_client::ClusterClient, kv_client::KvClient,
    maintenance_client::MaintenanceClient, request_op::Request,
};
use rand::RngCore;
use tonic::transport::{Channel, Endpoint};

use crate::threads::Threads;

/// Bytes of a value, as in the figures of etcd's own reports.
pub const VALUE_BYTES: usize = 256;
/// A server is idle when it uses less than this share of a core during [`IDLE_WINDOW`].
const IDLE_CPU_SHARE: f64 = 0.1;
const IDLE_WINDOW: Duration = Duration::from_millis(500);
/// Timeout for a server to become idle.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// Connections of the client until a line sets its own number.
const CONNECTIONS: usize = 8;
/// Puts per transaction when filling the store. etcd allows 128.
const FILL_PUTS: u64 = 100;
/// Concurrent transactions when filling the store.
const FILL_CLIENTS: usize = 32;
const QUOTA: &str = "--quota-backend-bytes=32000000000";
/// Maximum size of a response, in bytes.
pub const MAX_RESPONSE_BYTES: usize = 64 << 20;
/// Timeout for the first response of a new cluster.
const FIRST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// The field of `/proc/PID/stat` with the resident pages.
const STAT_RSS: usize = 21;
const PAGE_BYTES: f64 = 4096.0;

/// One member or one cluster.
pub struct Cluster {
    kind: Kind,
    members: Vec<Member>,
    servers: Vec<Server>,
    /// Bytes of a value.
    value: usize,
    channels: Vec<Channel>,
    /// The client URLs of the voters, the leader's first.
    urls: Vec<String>,
    // Declared after the servers, so that they stop before their data is deleted.
    folder: tempfile::TempDir,
}

impl Cluster {
    /// Starts `members` members and waits until they respond. Values have `value` bytes.
    pub async fn start(kind: Kind, members: usize, value: usize) -> Self {
        Self::start_with(kind, members, value, &[]).await
    }

    /// Like [`Cluster::start`], with more flags.
    pub async fn start_with(kind: Kind, members: usize, value: usize, flags: &[String]) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let members: Vec<Member> = (0..members).map(|n| member(kind, n, flags)).collect();
        let servers = Server::found(folder.path(), &members);
        let mut cluster = Self {
            kind,
            members,
            servers,
            value,
            channels: Vec::new(),
            urls: Vec::new(),
            folder,
        };
        cluster.connect(CONNECTIONS).await;
        cluster
    }

    /// Puts keys under a prefix, as fast as possible.
    pub async fn fill(&self, prefix: &str, keys: u64) {
        self.fill_with(prefix, keys, put).await;
    }

    /// Like [`Cluster::fill`], with the requests that `put` creates from prefix, key and size.
    pub async fn fill_with(
        &self,
        prefix: &str,
        keys: u64,
        put: fn(&str, u64, usize) -> PutRequest,
    ) {
        let next = Arc::new(AtomicU64::new(0));
        let mut tasks = tokio::task::JoinSet::new();
        for client in 0..FILL_CLIENTS {
            let mut kv = self.kv(client);
            let next = Arc::clone(&next);
            let prefix = prefix.to_owned();
            let value = self.value;
            tasks.spawn(async move {
                loop {
                    let from = next.fetch_add(FILL_PUTS, Ordering::Relaxed);
                    if from >= keys {
                        return;
                    }
                    let puts = (from..keys.min(from + FILL_PUTS)).map(|key| RequestOp {
                        request: Some(Request::RequestPut(put(&prefix, key, value))),
                    });
                    let request = TxnRequest {
                        success: puts.collect(),
                        ..TxnRequest::default()
                    };
                    kv.txn(request).await.unwrap();
                }
            });
        }

        // A task that failed ends the run here.
        tasks.join_all().await;
    }

    /// Bytes of a value.
    pub fn value(&self) -> usize {
        self.value
    }

    /// Builds a put with this side's value size.
    pub fn put(&self, prefix: &str, key: u64) -> PutRequest {
        put(prefix, key, self.value)
    }

    /// Adds a learner and starts it. Does not wait until it has caught up.
    pub async fn add_learner(&mut self) {
        let learner = member(self.kind, self.members.len(), &[]);
        let add = MemberAddRequest {
            peer_ur_ls: vec![learner.peer_url().to_owned()],
            is_learner: true,
        };
        let mut cluster = ClusterClient::new(self.channel(0));
        cluster.member_add(add).await.unwrap();

        self.members.push(learner);
        let all: Vec<&Member> = self.members.iter().collect();
        let launched = all[all.len() - 1].launch(self.folder.path(), &all, "existing");
        self.servers.push(launched);
    }

    /// Whether the newest member has caught up enough to serve.
    pub fn is_newest_member_ready(&mut self) -> bool {
        let newest = self.servers.last_mut().unwrap();
        assert!(newest.ended().is_none(), "{}", newest.log());
        newest.is_ready()
    }

    pub fn kv(&self, client: usize) -> KvClient<Channel> {
        KvClient::new(self.channel(client)).max_decoding_message_size(MAX_RESPONSE_BYTES)
    }

    pub fn channel(&self, client: usize) -> Channel {
        self.channels[client % self.channels.len()].clone()
    }

    /// The client URL of the first member.
    pub fn url(&self) -> &str {
        self.servers[0].url()
    }

    /// The addresses that the client's connections go to.
    pub fn endpoints(&self) -> String {
        let used: Vec<_> = self
            .urls
            .iter()
            .take(self.channels.len())
            .map(|url| url.trim_start_matches("http://"))
            .collect();
        used.join(",")
    }

    /// Compacts all history, and waits until its rows are deleted.
    pub fn compact(&self) -> impl Future<Output = ()> + use<> {
        let mut kv = self.kv(0);
        async move {
            let any_key = RangeRequest {
                key: "none".into(),
                ..RangeRequest::default()
            };
            let read = kv.range(any_key).await.unwrap().into_inner();
            let request = CompactionRequest {
                revision: read.header.unwrap().revision,
                physical: true,
            };
            kv.compact(request).await.unwrap();
        }
    }

    /// Defragments the leader.
    pub fn defragment(&self) -> impl Future<Output = ()> + use<> {
        let mut client = MaintenanceClient::new(self.channel(0));
        async move {
            client.defragment(DefragmentRequest {}).await.unwrap();
        }
    }

    /// Stops the members with SIGTERM.
    pub fn stop(&mut self) {
        for server in &mut self.servers {
            server.stop();
        }
    }

    /// Restarts the member. Returns the seconds from its start to the first response.
    pub async fn restart(&mut self) -> f64 {
        self.stop();
        let began = Instant::now();
        for server in &mut self.servers {
            server.restart();
        }
        self.connect(CONNECTIONS).await;
        began.elapsed().as_secs_f64()
    }

    /// Waits until the engine has merged the files of earlier writes. That work would count for the next requests.
    pub async fn wait_until_idle(&self) {
        let began = Instant::now();
        loop {
            let before = self.cpu();
            tokio::time::sleep(IDLE_WINDOW).await;
            if self.cpu() - before < IDLE_CPU_SHARE * IDLE_WINDOW.as_secs_f64() {
                return;
            }
            assert!(
                began.elapsed() < IDLE_TIMEOUT,
                "the server does not become idle"
            );
        }
    }

    /// Seconds of CPU that the servers have used.
    pub fn cpu(&self) -> f64 {
        self.servers.iter().map(Server::cpu).sum()
    }

    /// Seconds of CPU that the first member has used.
    pub fn first_member_cpu(&self) -> f64 {
        self.servers[0].cpu()
    }

    /// The CPU that each running thread of the first member has used.
    pub fn threads(&self) -> Threads {
        Threads::read(self.servers[0].pid())
    }

    /// Memory of the servers.
    pub fn rss_mib(&self) -> f64 {
        let pages: f64 = self
            .servers
            .iter()
            .map(|server| server.stat(STAT_RSS))
            .sum();
        pages * PAGE_BYTES / f64::from(1 << 20)
    }

    /// Opens `count` connections in place of the present ones, and waits for a response on each. They are spread over
    /// the members. The first goes to the leader, so that a single client is not placed by chance.
    pub async fn connect(&mut self, count: usize) {
        let open = |url: &String| Endpoint::from_shared(url.clone()).unwrap().connect_lazy();
        self.urls = self
            .servers
            .iter()
            .map(|server| server.url().to_owned())
            .collect();
        for index in 1..self.urls.len() {
            let mut client = MaintenanceClient::new(open(&self.urls[index]));
            let status = client.status(StatusRequest {}).await.unwrap().into_inner();
            if status.header.unwrap().member_id == status.leader {
                self.urls.swap(0, index);
            }
        }

        self.channels = self.urls.iter().cycle().take(count).map(open).collect();
        let began = Instant::now();
        for n in 0..count {
            let request = RangeRequest {
                key: "key".into(),
                ..RangeRequest::default()
            };
            while let Err(error) = self.kv(n).range(request.clone()).await {
                assert!(
                    began.elapsed() < FIRST_RESPONSE_TIMEOUT,
                    "no answer: {error}"
                );
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
    }
}

fn member(kind: Kind, number: usize, flags: &[String]) -> Member {
    Member::new(kind, &format!("m{number}")).with_flags([&[QUOTA.to_owned()], flags].concat())
}

/// Builds a put with a value of `value` bytes.
pub fn put(prefix: &str, key: u64, value: usize) -> PutRequest {
    PutRequest {
        key: format!("{prefix}{key:08}").into(),
        value: vec![b'v'; value].into(),
        ..PutRequest::default()
    }
}

/// A put whose value compresses to half of its size.
pub fn half_random_put(prefix: &str, key: u64, bytes: usize) -> PutRequest {
    let mut value = vec![b'v'; bytes];
    rand::rng().fill_bytes(&mut value[..bytes / 2]);
    PutRequest {
        value: value.into(),
        ..put(prefix, key, 0)
    }
}
