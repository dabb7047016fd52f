//! The copy, for the tasks of a follower. Its work runs on blocking threads, one piece at a time.

use std::sync::Arc;

use anyhow::Context;
use cutover::Contents;
use engine::{RocksEngine, RocksSnapshot};
use parking_lot::Mutex;
use tokio::{sync::RwLock, task::spawn_blocking};

use crate::follower::Interruption;

pub(crate) type Replica = state::Replica<RocksEngine>;

/// The copy, if there is one.
#[derive(Default)]
pub(crate) struct SharedReplica {
    replica: Arc<Mutex<Option<Replica>>>,
    /// Held for reading while a thread hashes. That thread keeps the engine open, even if its task is dropped.
    hashing: Arc<RwLock<()>>,
}

impl SharedReplica {
    pub fn set(&self, replica: Replica) {
        *self.replica.lock() = Some(replica);
    }

    pub fn exists(&self) -> bool {
        self.replica.lock().is_some()
    }

    /// Does one piece of work. Each failure is fatal.
    pub async fn with<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Replica) -> anyhow::Result<T> + Send + 'static,
    ) -> Result<T, Interruption> {
        let replica = Arc::clone(&self.replica);
        run_blocking(move || work(replica.lock().as_mut().context("the copy is closed")?)).await
    }

    /// The hash at a revision, and the compacted revision that it depends on. Other work continues meanwhile.
    pub async fn hash(&self, revision: i64) -> Result<mvcc::KeyValueHash, Interruption> {
        let guard = Arc::clone(&self.hashing).read_owned().await;
        let view = self.with(|replica| Ok(replica.view())).await?;
        run_blocking(move || {
            let hash = view
                .map_snapshot(RocksSnapshot::without_cache_fill)
                .hash_kv(revision);
            drop((view, guard));
            Ok(hash?)
        })
        .await
    }

    /// Waits for all work, and returns the copy. Dropping that closes the engine.
    pub async fn take(&self) -> Option<Replica> {
        let _no_hash = self.hashing.write().await;
        self.replica.lock().take()
    }
}

/// Runs work for the disk on a blocking thread. Each failure is fatal.
pub(crate) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> anyhow::Result<T> + Send + 'static,
) -> Result<T, Interruption> {
    let result = spawn_blocking(work).await;
    let result = result.unwrap_or_else(|panic| Err(panic.into()));
    result.map_err(Interruption::Fatal)
}

/// Summarizes a copy. It reads the leases and users, and no keys.
pub(crate) fn contents_of(replica: &Replica) -> anyhow::Result<Contents> {
    let view = replica.view();
    let auth = replica.auth()?;
    let leases = replica.leases()?;
    let numbers = leases.iter().flat_map(|(id, ttl)| [id, ttl]);
    Ok(Contents {
        revision: view.revision(),
        compact_revision: view.compact_revision(),
        keys: view.key_count(),
        leases: leases.len() as u64,
        lease_checksum: numbers.fold(0, |crc, number| {
            crc32c::crc32c_append(crc, &number.to_be_bytes())
        }),
        auth_revision: auth.revision(),
        auth_enabled: auth.is_enabled(),
    })
}
