//! Proves that the copy equals the primary, by the hash of all keys with their history.

use std::{convert::Infallible, time::Duration};

use archive::KeysHash;
use engine::RocksSnapshot;
use proto::cairnpb::SiteStatus;
use succession::handover::JOURNAL;
use tokio::time::sleep;
use tracing::{error, info};

use crate::{Standby, run_blocking};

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
                let newest = 0;
                let pause;
                (pause, retry_delay) = match self.ask_for_hash(newest).await {
                    Some(hash) if self.compare_with(hash).await? => (INTERVAL, FIRST_RETRY_DELAY),
                    _ => (retry_delay, (2 * retry_delay).min(INTERVAL)),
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

    /// Compares the copy before a base replaces it: a primary that has started from an old disk has kept its identity.
    pub(crate) async fn compare_before_base(&self, primary: &SiteStatus) -> anyhow::Result<()> {
        // After a start, the last writes may be only in the log.
        self.wait_until_replayed().await;
        let (revision, compacted) = {
            let state = self.host.state();
            (state.view.revision(), state.view.compact_revision())
        };
        // A load that fails is repeated every second, and each hash reads all keys.
        let attempt = Some((revision, primary.term));
        let is_repeated =
            std::mem::replace(&mut self.progress.lock().compared_for_base, attempt) == attempt;
        if !is_repeated
            && self.applied() > 0
            && revision > compacted
            && let Some(theirs) = self.ask_for_hash(revision).await
            && (theirs.revision, theirs.compact_revision) == (revision, compacted)
            && self
                .own_hash(theirs)
                .await?
                .is_some_and(|own| own != theirs.hash)
        {
            self.remember(|following| following.has_diverged = true)?;
        }
        Ok(())
    }

    async fn ask_for_hash(&self, revision: i64) -> Option<KeysHash> {
        let (member, _) = self.ask_primary().await.into_iter().next()?;
        let members = self.remote.members().ok()?;
        let response = members.hash_keys(&member, revision).await.ok()?;
        let is_of_source = format!("{:x}", response.header?.cluster_id) == self.source();
        is_of_source.then_some(KeysHash {
            revision: response.hash_revision,
            compact_revision: response.compact_revision,
            hash: response.hash,
        })
    }

    /// The hash of the copy at the revision of `theirs`, unless a compaction has made them incomparable.
    async fn own_hash(&self, theirs: KeysHash) -> anyhow::Result<Option<u32>> {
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
            return Ok(None);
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
        Ok((own.compact_revision == theirs.compact_revision).then_some(own.hash))
    }

    /// Waits for the revision of a hash, and compares. Returns false if a compaction has made that impossible.
    async fn compare_with(&self, theirs: KeysHash) -> anyhow::Result<bool> {
        let Some(own) = self.own_hash(theirs).await? else {
            return Ok(false);
        };
        let mut progress = self.progress.lock();
        progress.differs = own != theirs.hash;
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
