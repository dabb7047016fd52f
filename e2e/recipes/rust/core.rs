//! What all recipes share: a lease, a fenced write, and a view of a prefix.

use std::time::Duration;

use etcd_client::{
    Client, Compare, CompareOp, ConnectOptions, GetOptions, KeyValue, PutOptions, ResponseHeader,
    SortOrder, SortTarget, Txn, TxnOp, WatchOptions,
};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

pub type Error = Box<dyn std::error::Error + Send + Sync>;
pub type Result<T> = std::result::Result<T, Error>;

const CALL_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// A [`PrefixView`] reads its keys again after this long without an event, in case its watch hangs without an error.
const RESYNC_INTERVAL: Duration = Duration::from_secs(60);

/// Connects to a cluster. Calls time out, and fail on a member that has no leader.
pub async fn connect(endpoints: &[&str]) -> Result<Client> {
    let options = ConnectOptions::new()
        .with_timeout(CALL_TIMEOUT)
        .with_connect_timeout(CALL_TIMEOUT)
        .with_keep_alive(CALL_TIMEOUT, CALL_TIMEOUT)
        .with_require_leader(true);
    Ok(Client::connect(endpoints, Some(options)).await?)
}

/// A lease that is kept alive. Dropping it revokes the lease in the background.
pub struct Session {
    client: Client,
    pub lease: i64,
    /// This token is cancelled when the lease may be lost.
    pub lost: CancellationToken,
}

impl Session {
    /// Grants a lease of `ttl` seconds, and renews it in a background task.
    pub async fn open(client: &Client, ttl: i64) -> Result<Self> {
        let mut client = client.clone();
        // The TTL is counted from before the request, so the client gives the lease up before the server does.
        let sent_at = Instant::now();
        let granted = client.lease_grant(ttl, None).await?;
        let lease = granted.id();
        let lost = CancellationToken::new();
        let ttl = Duration::from_secs(granted.ttl().try_into()?);
        let session = Self {
            client: client.clone(),
            lease,
            lost: lost.clone(),
        };
        tokio::spawn(async move {
            lost.run_until_cancelled(keep_alive(&mut client, lease, ttl, sent_at))
                .await;
            lost.cancel();
            // If the revocation fails, the lease expires after its TTL.
            let _ = client.lease_revoke(lease).await;
        });
        Ok(session)
    }

    /// The option that attaches a key to this lease.
    pub fn put_options(&self) -> Option<PutOptions> {
        Some(PutOptions::new().with_lease(self.lease))
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.lost.cancel();
    }
}

/// Renews the lease three times in each TTL. Returns when it is gone, or when a TTL has passed without a renewal.
async fn keep_alive(client: &mut Client, lease: i64, ttl: Duration, mut renewed_at: Instant) {
    let mut delay = ttl / 3;
    loop {
        let renewal = async {
            sleep(delay).await;
            // Opening the stream renews the lease once.
            (Instant::now(), client.lease_keep_alive(lease).await)
        };
        match timeout_at(renewed_at + ttl, renewal).await {
            Ok((sent_at, Ok(_))) => {
                renewed_at = sent_at;
                delay = ttl / 3;
            }
            // The server no longer has the lease, or the TTL has passed.
            Ok((_, Err(etcd_client::Error::LeaseKeepAliveError(_)))) | Err(_) => return,
            // Any other error may be temporary.
            Ok((_, Err(_))) => delay = RETRY_DELAY,
        }
    }
}

/// A lock, a leadership or a claim on a task. Dropping it releases it in the background.
pub struct Hold {
    pub session: Session,
    pub key: String,
    /// The fencing token: the revision at which `key` was created. Each later holder has a larger one.
    pub token: i64,
}

impl Hold {
    /// Applies the operations only if this hold still exists. Returns whether it did.
    pub async fn commit(&self, operations: impl Into<Vec<TxnOp>>) -> Result<bool> {
        let fenced_txn = Txn::new().when([has_create_revision(&self.key, self.token)]);
        let mut kv = self.session.client.kv_client();
        Ok(kv.txn(fenced_txn.and_then(operations)).await?.succeeded())
    }

    /// Releases the hold and waits for the server's response. Use this before the program exits.
    pub async fn release(self) -> Result<()> {
        self.session
            .client
            .kv_client()
            .delete(self.key, None)
            .await?;
        Ok(())
    }
}

/// A view of the keys below a prefix.
pub struct PrefixView {
    client: Client,
    prefix: String,
    /// The revision of the last read. `None` at the start and after an error: the next read then happens at once.
    revision: Option<i64>,
}

impl PrefixView {
    pub fn new(client: &Client, prefix: &str) -> Self {
        Self {
            client: client.clone(),
            prefix: prefix.to_owned(),
            revision: None,
        }
    }

    /// Returns the keys, oldest first: at once in the first call, and then after each change.
    pub async fn next(&mut self) -> Vec<KeyValue> {
        loop {
            match self.wait_and_read().await {
                Ok(kvs) => return kvs,
                Err(error) => back_off(&self.prefix, error).await,
            }
        }
    }

    async fn wait_and_read(&mut self) -> Result<Vec<KeyValue>> {
        // The revision is cleared, so that after an error the next call reads at once.
        if let Some(revision) = self.revision.take() {
            // A timeout is no error: the keys are simply read again.
            timeout(RESYNC_INTERVAL, self.wait_for_change(revision))
                .await
                .unwrap_or(Ok(()))?;
        }
        let oldest_first = GetOptions::new()
            .with_prefix()
            .with_sort(SortTarget::Create, SortOrder::Ascend);
        let mut response = self.client.get(&*self.prefix, Some(oldest_first)).await?;
        self.revision = response.header().map(ResponseHeader::revision);
        Ok(response.take_kvs())
    }

    /// Waits for the first change below the prefix after `revision`.
    async fn wait_for_change(&mut self, revision: i64) -> Result<()> {
        let options = WatchOptions::new()
            .with_prefix()
            .with_start_revision(revision + 1);
        let mut stream = self.client.watch(&*self.prefix, Some(options)).await?;
        while let Some(response) = stream
            .message()
            .await?
            .filter(|response| !response.canceled())
        {
            if !response.events().is_empty() {
                return Ok(());
            }
        }
        Err("the watch ended, or its revision is compacted".into())
    }
}

/// Logs an error, and delays the next attempt.
pub async fn back_off(what: &str, error: Error) {
    eprintln!("{what} failed; retrying: {error}");
    sleep(RETRY_DELAY).await;
}

/// The condition that `key` was created at `revision`. With revision 0, it holds if the key does not exist.
pub fn has_create_revision(key: &str, revision: i64) -> Compare {
    Compare::create_revision(key, CompareOp::Equal, revision)
}

pub fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
