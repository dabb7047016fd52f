//! Direct access to the store, to act as another client and to see what the tools have done.

use e2e::{
    client::{LIMIT, eventually},
    process::page,
};
use etcd_client::{Client, Event, GetOptions, KeyValue, PutOptions, Txn, TxnOp, WatchOptions};
use tokio::{runtime::Runtime, time::timeout};

use super::harness::wait_until;

/// The lease ID of a key that has no lease.
pub const NO_LEASE: i64 = 0;

/// A blocking etcd client for one member.
pub struct StoreClient {
    client: Client,
    runtime: Runtime,
    port: u16,
}

impl StoreClient {
    pub fn new(url: &str) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        Self {
            client: runtime.block_on(Client::connect([url], None)).unwrap(),
            runtime,
            port: url.rsplit_once(':').unwrap().1.parse().unwrap(),
        }
    }

    fn run<T>(&self, call: impl AsyncFnOnce(Client) -> Result<T, etcd_client::Error>) -> T {
        let call = async { timeout(LIMIT, call(self.client.clone())).await };
        self.runtime.block_on(call).unwrap().unwrap()
    }

    /// The keys with a prefix.
    pub fn list(&self, prefix: &str) -> Vec<KeyValue> {
        let options = GetOptions::new().with_prefix();
        let list = async || self.client.clone().get(prefix, Some(options.clone())).await;
        self.runtime.block_on(eventually("a list", list)).take_kvs()
    }

    /// Writes the same value to all `keys` in one transaction, and returns its revision.
    pub fn put(&self, keys: &[&str], value: &[u8], lease: i64) -> i64 {
        let put = |key: &&str| TxnOp::put(*key, value, Some(PutOptions::new().with_lease(lease)));
        let txn = Txn::new().and_then(keys.iter().map(put).collect::<Vec<_>>());
        self.run(async |mut client| client.txn(txn).await)
            .header()
            .unwrap()
            .revision()
    }

    pub fn compact(&self, revision: i64) {
        self.run(async |mut client| client.compact(revision, None).await);
    }

    /// Grants a lease with a TTL in seconds, and returns its ID.
    pub fn grant(&self, ttl: i64) -> i64 {
        self.run(async |mut client| client.lease_grant(ttl, None).await)
            .id()
    }

    pub fn leases(&self) -> Vec<i64> {
        self.run(async |mut client| client.leases().await)
            .leases()
            .iter()
            .map(|lease| lease.id())
            .collect()
    }

    /// All events below a prefix since the first revision. It writes a marker key, and watches up to that write.
    pub fn history(&self, prefix: &str) -> Vec<Event> {
        let end = format!("{prefix}end");
        let put = async || self.client.clone().put(&*end, "", None).await;
        self.runtime.block_on(eventually("a put", put));
        self.run(async |mut client| {
            let options = WatchOptions::new().with_prefix().with_start_revision(1);
            let mut stream = client.watch(prefix, Some(options)).await?;
            let mut events = Vec::new();
            loop {
                for event in stream.message().await?.unwrap().events() {
                    if event.kv().unwrap().key() == end.as_bytes() {
                        return Ok(events);
                    }
                    events.push(event.clone());
                }
            }
        })
    }

    pub fn count_watchers(&self) -> usize {
        let (_, metrics) = page(self.port, "/metrics").unwrap();
        let mut lines = metrics.lines();
        lines
            .find_map(|line| line.strip_prefix("etcd_debugging_mvcc_watcher_total "))
            .unwrap()
            .parse()
            .unwrap()
    }

    /// Waits until the member has this many watchers. Each blocked `wait` or `claim` call has one.
    #[track_caller]
    pub fn wait_for_watchers(&self, count: usize) {
        wait_until(&format!("there are {count} watchers"), || {
            self.count_watchers() == count
        });
    }
}
