//! The test's own client, with which it reads and changes the store without going through a recipe.

use std::time::{Duration, Instant};

use etcd_client::{Client, GetOptions, KeyValue, PutOptions, SortOrder, SortTarget};
use tokio::runtime::Runtime;

use super::driver::STEP_TIMEOUT;

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Polls until `check` returns a value.
#[track_caller]
pub fn wait_for<T>(what: &str, mut check: impl FnMut() -> Option<T>) -> T {
    let began = Instant::now();
    loop {
        if let Some(found) = check() {
            return found;
        }
        assert!(began.elapsed() < STEP_TIMEOUT, "timed out: {what}");
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// A blocking client.
pub struct StoreClient {
    client: Client,
    runtime: Runtime,
}

impl StoreClient {
    pub fn connect(url: &str) -> Self {
        let runtime = Runtime::new().unwrap();
        let client = runtime.block_on(Client::connect([url], None)).unwrap();
        Self { client, runtime }
    }

    /// Runs one call, which must succeed.
    #[track_caller]
    pub fn call<T>(
        &self,
        operation: impl AsyncFnOnce(&mut Client) -> Result<T, etcd_client::Error>,
    ) -> T {
        let mut client = self.client.clone();
        let limited = async { tokio::time::timeout(STEP_TIMEOUT, operation(&mut client)).await };
        self.runtime.block_on(limited).unwrap().unwrap()
    }

    /// Puts a key, and returns the revision of the write.
    pub fn put(&self, key: &str, value: &str) -> i64 {
        self.call(async |client| client.put(key, value, None).await)
            .header()
            .unwrap()
            .revision()
    }

    /// The keys below a prefix, oldest first.
    pub fn list(&self, prefix: &str) -> Vec<KeyValue> {
        let options = GetOptions::new()
            .with_prefix()
            .with_sort(SortTarget::Create, SortOrder::Ascend);
        self.call(async |client| client.get(prefix, Some(options)).await)
            .take_kvs()
    }

    /// The value of a key, and how often it was written.
    pub fn get(&self, key: &str) -> Option<(String, i64)> {
        let found = self.call(async |client| client.get(key, None).await);
        let kv = found.kvs().first()?;
        Some((kv.value_str().unwrap().to_owned(), kv.version()))
    }

    /// Waits until a prefix has exactly this number of keys, and returns them.
    #[track_caller]
    pub fn wait_for_keys(&self, prefix: &str, count: usize) -> Vec<KeyValue> {
        let what = format!("{count} keys below {prefix}");
        wait_for(&what, || {
            Some(self.list(prefix)).filter(|kvs| kvs.len() == count)
        })
    }

    /// Compacts all earlier changes. It is no error if another thread has already compacted further.
    pub fn compact(&self) {
        // This put only provides a revision to compact at.
        let revision = self.put("compaction", "");
        self.call(async |client| match client.compact(revision, None).await {
            Err(error) if !error.to_string().contains("has been compacted") => Err(error),
            _ => Ok(()),
        });
    }

    /// Grants a lease and waits until it has expired. This waits for `ttl` seconds by the server's clock.
    pub fn sleep_by_server_clock(&self, ttl: i64) {
        let lease = self
            .call(async |client| client.lease_grant(ttl, None).await)
            .id();
        let key = format!("timers/{lease}/");
        let options = PutOptions::new().with_lease(lease);
        // A failed put is ignored: it means that the lease has expired already.
        self.call(async |client| Ok(client.put(&*key, "", Some(options)).await.is_ok()));
        self.wait_for_keys(&key, 0);
    }
}
