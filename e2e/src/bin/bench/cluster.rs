//! A Cairn or etcd cluster under test, with the benchmark client's connections to it.

use std::{
    path::Path,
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

use crate::threads::ThreadCpuSample;

/// The default size of a value. etcd's own benchmark reports use the same size.
pub const VALUE_BYTES: usize = 256;
/// The member count of a cluster without replication.
pub const SINGLE_MEMBER: usize = 1;
/// A server is idle when it uses less than this share of a core during [`IDLE_WINDOW`].
const IDLE_CPU_SHARE: f64 = 0.1;
const IDLE_WINDOW: Duration = Duration::from_millis(500);
/// Timeout for a server to become idle.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// The number of client connections, until a benchmark calls [`Cluster::connect`] with its own number.
const DEFAULT_CONNECTIONS: usize = 8;
/// Puts per transaction when filling the store. etcd allows 128.
const PUTS_PER_FILL_TXN: u64 = 100;
/// Concurrent transactions when filling the store.
const FILL_CLIENTS: usize = 32;
/// A quota of 32 GB, enough for the largest store that is measured.
pub const QUOTA_FLAG: &str = "--quota-backend-bytes=32000000000";
/// Maximum size of a response, in bytes.
pub const MAX_RESPONSE_BYTES: usize = 64 << 20;
/// Timeout for the first response of a new cluster.
const FIRST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// The index of the resident pages for [`Server::stat`]. proc(5) calls it field 24.
const STAT_RSS: usize = 21;
const PAGE_BYTES: f64 = 4096.0;

/// A running cluster of one or more members.
pub struct Cluster {
    kind: Kind,
    members: Vec<Member>,
    servers: Vec<Server>,
    /// The size of each value that the benchmark writes.
    value_bytes: usize,
    channels: Vec<Channel>,
    /// The client URLs of the voters, the leader's first.
    urls: Vec<String>,
    // Declared after the servers, so that they stop before their data is deleted.
    folder: tempfile::TempDir,
}

impl Cluster {
    /// Starts a cluster and waits until it responds. Each value that is written to it has `value_bytes` bytes.
    pub async fn start(kind: Kind, member_count: usize, value_bytes: usize) -> Self {
        Self::start_with(kind, member_count, value_bytes, &[]).await
    }

    /// Like [`Cluster::start`], with more flags.
    pub async fn start_with(
        kind: Kind,
        member_count: usize,
        value_bytes: usize,
        flags: &[String],
    ) -> Self {
        let members = (0..member_count).map(|index| member_config(kind, index, flags));
        let mut cluster = Self::start_unconnected(kind, members.collect(), value_bytes);
        cluster.connect(DEFAULT_CONNECTIONS).await;
        cluster
    }

    /// Starts a cluster for another program's clients.
    pub fn start_unconnected(kind: Kind, members: Vec<Member>, value_bytes: usize) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let servers = Server::start_cluster(folder.path(), &members);
        Self {
            kind,
            members,
            servers,
            value_bytes,
            channels: Vec::new(),
            urls: Vec::new(),
            folder,
        }
    }

    /// Puts `key_count` numbered keys under a prefix, as fast as possible.
    pub async fn fill(&self, prefix: &str, key_count: u64) {
        self.fill_with(prefix, key_count, put).await;
    }

    /// Like [`Cluster::fill`], but `build_put` creates each request from the prefix, the key number and the value size.
    pub async fn fill_with(
        &self,
        prefix: &str,
        key_count: u64,
        build_put: fn(&str, u64, usize) -> PutRequest,
    ) {
        let next_key = Arc::new(AtomicU64::new(0));
        let mut tasks = tokio::task::JoinSet::new();
        for client in 0..FILL_CLIENTS {
            let mut kv = self.kv(client);
            let next_key = Arc::clone(&next_key);
            let prefix = prefix.to_owned();
            let value_bytes = self.value_bytes;
            tasks.spawn(async move {
                loop {
                    let first_key = next_key.fetch_add(PUTS_PER_FILL_TXN, Ordering::Relaxed);
                    if first_key >= key_count {
                        return;
                    }
                    let puts =
                        (first_key..key_count.min(first_key + PUTS_PER_FILL_TXN)).map(|key| {
                            RequestOp {
                                request: Some(Request::RequestPut(build_put(
                                    &prefix,
                                    key,
                                    value_bytes,
                                ))),
                            }
                        });
                    let request = TxnRequest {
                        success: puts.collect(),
                        ..TxnRequest::default()
                    };
                    kv.txn(request).await.unwrap();
                }
            });
        }

        // `join_all` passes on the panic of any task, which ends the benchmark.
        tasks.join_all().await;
    }

    /// The size of each value that the benchmark writes, in bytes.
    pub fn value_bytes(&self) -> usize {
        self.value_bytes
    }

    /// Builds a put with this cluster's value size.
    pub fn put_request(&self, prefix: &str, key: u64) -> PutRequest {
        put(prefix, key, self.value_bytes)
    }

    /// Adds a learner and starts it. Does not wait until it has caught up.
    pub async fn add_learner(&mut self) {
        let learner = member_config(self.kind, self.members.len(), &[]);
        let request = MemberAddRequest {
            peer_ur_ls: vec![learner.peer_url().to_owned()],
            is_learner: true,
        };
        let mut client = ClusterClient::new(self.channel(0));
        client.member_add(request).await.unwrap();

        self.members.push(learner);
        let members: Vec<&Member> = self.members.iter().collect();
        let learner = members[members.len() - 1];
        let launched = learner.launch(self.folder.path(), &members, "existing");
        self.servers.push(launched);
    }

    /// Whether the newest member has caught up enough to serve.
    pub fn is_newest_member_ready(&mut self) -> bool {
        let newest = self.servers.last_mut().unwrap();
        assert!(newest.exit_status().is_none(), "{}", newest.log());
        newest.is_ready()
    }

    /// A KV client on the connection of client number `client`.
    pub fn kv(&self, client: usize) -> KvClient<Channel> {
        KvClient::new(self.channel(client)).max_decoding_message_size(MAX_RESPONSE_BYTES)
    }

    /// The connection of client number `client`. Clients share the connections in round-robin order.
    pub fn channel(&self, client: usize) -> Channel {
        self.channels[client % self.channels.len()].clone()
    }

    /// The running members.
    pub fn servers(&self) -> &[Server] {
        &self.servers
    }

    /// The client URL of the first member.
    pub fn url(&self) -> &str {
        self.servers[0].url()
    }

    /// The addresses that the client is connected to, separated by commas, as `--endpoints` takes them.
    pub fn endpoints(&self) -> String {
        let used: Vec<_> = self
            .urls
            .iter()
            .take(self.channels.len())
            .map(|url| url.trim_start_matches("http://"))
            .collect();
        used.join(",")
    }

    /// The store's current revision.
    pub fn revision(&self) -> impl Future<Output = i64> + use<> {
        let mut kv = self.kv(0);
        async move {
            let any_key = RangeRequest {
                key: "none".into(),
                ..RangeRequest::default()
            };
            let read = kv.range(any_key).await.unwrap().into_inner();
            read.header.unwrap().revision
        }
    }

    /// Compacts all history, and waits until its rows are deleted.
    pub fn compact(&self) -> impl Future<Output = ()> + use<> {
        let mut kv = self.kv(0);
        let revision = self.revision();
        async move {
            let request = CompactionRequest {
                revision: revision.await,
                physical: true,
            };
            kv.compact(request).await.unwrap();
        }
    }

    /// Defragments the leader, to which connection 0 goes.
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

    /// Restarts all members. Returns the seconds from their start until each connection has a response.
    pub async fn restart(&mut self) -> f64 {
        self.stop();
        let began = Instant::now();
        for server in &mut self.servers {
            server.restart();
        }
        self.connect(DEFAULT_CONNECTIONS).await;
        began.elapsed().as_secs_f64()
    }

    /// Waits until the servers use almost no CPU. After many writes the engine merges files in the background, and
    /// that work would otherwise be counted in the next measurement.
    pub async fn wait_until_idle(&self) {
        let began = Instant::now();
        loop {
            let cpu_before = self.cpu_seconds();
            tokio::time::sleep(IDLE_WINDOW).await;
            if self.cpu_seconds() - cpu_before < IDLE_CPU_SHARE * IDLE_WINDOW.as_secs_f64() {
                return;
            }
            assert!(
                began.elapsed() < IDLE_TIMEOUT,
                "the server does not become idle"
            );
        }
    }

    /// Seconds of CPU that the servers have used.
    pub fn cpu_seconds(&self) -> f64 {
        // Both figures can only be too low. The first counts whole ticks of 10 ms, the second misses ended threads.
        let cpu = |server: &Server| {
            server
                .cpu()
                .max(ThreadCpuSample::read(server.pid()).seconds())
        };
        self.servers.iter().map(cpu).sum()
    }

    /// The folder with the data and the logs of all members.
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// Seconds of CPU that the first member has used.
    pub fn first_member_cpu(&self) -> f64 {
        self.servers[0].cpu()
    }

    /// The CPU that each running thread of the first member has used.
    pub fn sample_thread_cpu(&self) -> ThreadCpuSample {
        ThreadCpuSample::read(self.servers[0].pid())
    }

    /// The resident memory of all servers together, in MiB.
    pub fn rss_mib(&self) -> f64 {
        let pages: f64 = self
            .servers
            .iter()
            .map(|server| server.stat(STAT_RSS))
            .sum();
        pages * PAGE_BYTES / f64::from(1 << 20)
    }

    /// Replaces all connections with `count` new ones, spread over the members, and waits for a response on each. The
    /// first goes to the leader, so that the latency of a single client does not depend on which member was elected.
    pub async fn connect(&mut self, count: usize) {
        let open_channel =
            |url: &String| Endpoint::from_shared(url.clone()).unwrap().connect_lazy();
        self.urls = self
            .servers
            .iter()
            .map(|server| server.url().to_owned())
            .collect();
        // Move the leader's URL to the front.
        for index in 1..self.urls.len() {
            let mut maintenance = MaintenanceClient::new(open_channel(&self.urls[index]));
            let status = maintenance
                .status(StatusRequest {})
                .await
                .unwrap()
                .into_inner();
            if status.header.unwrap().member_id == status.leader {
                self.urls.swap(0, index);
            }
        }

        self.channels = self
            .urls
            .iter()
            .cycle()
            .take(count)
            .map(open_channel)
            .collect();
        let began = Instant::now();
        for client in 0..count {
            let request = RangeRequest {
                key: "key".into(),
                ..RangeRequest::default()
            };
            while let Err(error) = self.kv(client).range(request.clone()).await {
                assert!(
                    began.elapsed() < FIRST_RESPONSE_TIMEOUT,
                    "no answer: {error}"
                );
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
    }
}

/// The configuration of the member with this number. It has the benchmark's quota and the given flags.
fn member_config(kind: Kind, number: usize, flags: &[String]) -> Member {
    Member::new(kind, &format!("m{number}")).with_flags([&[QUOTA_FLAG.to_owned()], flags].concat())
}

/// Builds a put of key number `key` under `prefix`. Its value is one repeated byte.
pub fn put(prefix: &str, key: u64, value_bytes: usize) -> PutRequest {
    PutRequest {
        key: format!("{prefix}{key:08}").into(),
        value: vec![b'v'; value_bytes].into(),
        ..PutRequest::default()
    }
}

/// A put whose value compresses to half of its size.
pub fn half_compressible_put(prefix: &str, key: u64, value_bytes: usize) -> PutRequest {
    let mut value = vec![b'v'; value_bytes];
    rand::rng().fill_bytes(&mut value[..value_bytes / 2]);
    PutRequest {
        value: value.into(),
        // Only the key is taken from this put, so its value may be empty.
        ..put(prefix, key, 0)
    }
}
