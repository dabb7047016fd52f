//! Proves that the copy equals the primary, by the hash of all keys with their history.

use std::{convert::Infallible, time::Duration};

use archive::KeysHash;
use engine::RocksSnapshot;
use tokio::time::sleep;
use tracing::{error, info};

use crate::{Standby, feed::JOURNAL, run_blocking};

/// The time between two comparisons. Each makes a member of the primary read all keys.
const INTERVAL: Duration = Duration::from_secs(3600);
/// The first pause after a comparison that was not possible. It doubles up to [`INTERVAL`].
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(1);
/// How often the member looks whether it has a hash, and whether it has reached its revision.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Standby {
    pub(crate) async fn compare(&self) -> anyhow::Result<Infallible> {
        let mut last_archived = None;
        let mut retry_delay = FIRST_RETRY_DELAY;
        loop {
            sleep(POLL_INTERVAL).await;
            let (feed, archived, bases) = {
                let progress = self.progress.lock();
                (progress.feed, progress.archived_hash, progress.bases)
            };
            if self.needs_base() {
                continue;
            }

            if feed == JOURNAL {
                let was_compared = match self.ask_for_hash().await {
                    Some(theirs) => self.compare_with(theirs).await?,
                    None => false,
                };
                let pause = if was_compared { INTERVAL } else { retry_delay };
                retry_delay = if was_compared {
                    FIRST_RETRY_DELAY
                } else {
                    (2 * retry_delay).min(INTERVAL)
                };
                // A new copy is compared at once.
                let until = tokio::time::Instant::now() + pause;
                while tokio::time::Instant::now() < until && self.progress.lock().bases == bases {
                    sleep(FIRST_RETRY_DELAY).await;
                }
            } else if let Some(theirs) = archived.filter(|_| archived != last_archived) {
                last_archived = archived;
                self.compare_with(theirs).await?;
            }
        }
    }

    async fn ask_for_hash(&self) -> Option<KeysHash> {
        let (member, _) = self
            .members_of_source(self.remote.ask().await.statuses)
            .into_iter()
            .next()?;
        let response = self
            .remote
            .members
            .as_ref()?
            .hash_keys(&member)
            .await
            .ok()?;
        let is_of_source = format!("{:x}", response.header?.cluster_id) == self.source();
        is_of_source.then_some(KeysHash {
            revision: response.hash_revision,
            compact_revision: response.compact_revision,
            hash: response.hash,
        })
    }

    /// Waits for the revision of a hash, and compares. Returns false if a compaction has made that impossible.
    async fn compare_with(&self, theirs: KeysHash) -> anyhow::Result<bool> {
        let state = loop {
            let state = self.host.state();
            if state.view.revision() >= theirs.revision
                && state.view.compact_revision() >= theirs.compact_revision
            {
                break state;
            }
            sleep(POLL_INTERVAL).await;
        };
        if state.view.compact_revision() != theirs.compact_revision {
            return Ok(false);
        }
        let own = run_blocking(move || {
            // For the compacted revision, the store would return the hash that it took before that compaction.
            let newest = 0;
            let revision = if state.view.revision() == theirs.revision {
                newest
            } else {
                theirs.revision
            };
            Ok(state
                .view
                .map_snapshot(RocksSnapshot::without_cache_fill)
                .hash_kv(revision)?)
        })
        .await?;
        if own.compact_revision != theirs.compact_revision {
            return Ok(false);
        }

        let mut progress = self.progress.lock();
        progress.differs = own.hash != theirs.hash;
        if progress.differs {
            // The copy is not replaced, because the damage may be the primary's.
            error!(
                revision = theirs.revision,
                "the hashes of the copy and the primary differ"
            );
        } else {
            info!(
                revision = theirs.revision,
                "the hashes of the copy and the primary are equal"
            );
            progress.compared_revision = theirs.revision;
        }
        Ok(true)
    }
}
