//! Copies what events do not show, which is compactions and leases, and proves that the copy equals the source.
//!
//! A hash stalls a member of etcd while it reads all data. So hashes are compared only once for each copy and start,
//! and once before each fence. Behind the fence, nothing reads all data.

use std::{convert::Infallible, time::Duration};

use anyhow::anyhow;
use cutover::{Attempt, Contents, Phase, Vote};
use datadir::{check_disk, folder_of};
use mvcc::Engine;
use succession::Fence;
use tokio::time::{sleep, timeout};
use tracing::info;

use crate::{
    Alarm, AuthState, Follower, Voter, alarms_of,
    follower::{Interruption, Task},
    replica::contents_of,
};

/// How often the source is asked for a new compaction.
const COMPACTION_INTERVAL: Duration = Duration::from_secs(2);
/// The pause after a failure behind the fence.
const FENCED_RETRY_DELAY: Duration = Duration::from_millis(50);
/// How often users are compared while the source is being stopped.
const USERS_INTERVAL: Duration = Duration::from_millis(100);
/// The pause before unequal hashes are compared again. etcd's hash of a store without keys changes while it compacts.
const SECOND_HASH_DELAY: Duration = Duration::from_secs(1);
/// Up to this many leases are all looked up again behind the fence, because a client may have granted an ID again with
/// another TTL. With more, only new IDs are.
const FEW_LEASES: usize = 256;

impl Follower {
    /// Does the comparison that is due, or else copies compactions. One task does both, because hashes are comparable
    /// only at the same compacted revision.
    pub(crate) async fn compare_when_due(&self) -> Result<Infallible, Interruption> {
        let mut wake = self.wake.subscribe();
        loop {
            let result = self.compare_once().await;
            let is_in_pause = self.progress.lock().is_verify_requested;
            let delay = match result {
                Ok(()) => {
                    self.report(Task::Compare, None);
                    if self.vote().phase == Phase::Holding {
                        USERS_INTERVAL
                    } else {
                        COMPACTION_INTERVAL
                    }
                }
                Err(Interruption::Retry(error)) => {
                    self.report(Task::Compare, Some(&error));
                    if is_in_pause {
                        FENCED_RETRY_DELAY
                    } else {
                        COMPACTION_INTERVAL
                    }
                }
                Err(interruption) => return Err(interruption),
            };
            let _ = timeout(delay, wake.changed()).await;
        }
    }

    async fn compare_once(&self) -> Result<(), Interruption> {
        let status = self.status();
        if status.vote.phase == Phase::Holding {
            return self.abort_if_users_changed(status.vote).await;
        }
        if status.vote.is_holding() || (status.verified.is_some() && !status.is_pausing) {
            return Ok(());
        }
        let is_attempt_open = status.vote.phase == Phase::Prepared;
        if status.compared_revision.is_none() || (is_attempt_open && !status.is_prepared) {
            self.check_source_for_operator().await?;
            self.check_other_site().await?;
            self.check_protection(&self.choose_voter().await?).await?;
        }
        let voter = self.choose_voter().await?;
        let is_verify_requested = self.progress.lock().is_verify_requested;

        // A result counts only if the vote has not changed meanwhile.
        match status.compared_revision {
            _ if is_attempt_open && !status.is_prepared => {
                self.prepare(&voter).await?;
                let own = &mut self.progress.lock().status;
                own.is_prepared = own.vote == status.vote;
            }
            Some(compared) if is_attempt_open && status.is_pausing => {
                self.pause(&voter, status.vote.attempt, compared).await?;
            }
            Some(compared) if is_attempt_open && is_verify_requested => {
                let contents = self.verify(&voter, status.vote.attempt, compared).await?;
                failpoint::FOLLOW_AFTER_VERIFY.hit();
                let own = &mut self.progress.lock().status;
                own.verified = (own.vote == status.vote).then_some(contents);
            }
            Some(_) => {
                self.copy_compaction(&voter, voter.revision().await?)
                    .await?
            }
            None => self.compare_hashes(&voter).await?,
        }
        Ok(())
    }

    /// The fence does not stop changes of users.
    async fn abort_if_users_changed(&self, vote: Vote) -> Result<(), Interruption> {
        let source = self.whole_source.lock().clone();
        let cluster_id = self.status().clusters.map(|clusters| clusters.source);
        match async {
            self.compare_auth(&source.choose_voter(cluster_id).await?)
                .await
        }
        .await
        {
            Err(Interruption::Stale(reason)) => Ok(self.abort(vote, reason)?),
            // The source is expected to stop.
            Err(Interruption::Retry(_)) => Ok(()),
            result => result,
        }
    }

    /// Does all that can be done before the fence, and refuses a member that could not serve afterwards.
    async fn prepare(&self, voter: &Voter) -> Result<(), Interruption> {
        let size = self
            .replica
            .with(|replica| Ok(replica.view().size()))
            .await?;
        self.check_quota(size)?;
        for folder in [&self.paths.folder, folder_of(&self.paths.log)] {
            check_disk(folder, 0)?;
        }

        // The operator sees the pods end, and then gives their names to the new cluster.
        if self.config.guard.is_none() {
            self.set_source_urls(voter.member_urls().await?);
        }
        self.compare_auth(voter).await?;
        self.compare_hashes(voter).await?;
        let leases = voter.leases(voter.lease_ids().await?).await?;
        self.replica
            .with(move |replica| {
                replica.replace_leases(&leases)?;
                // The flush behind the fence then has little to write.
                let wait = true;
                Ok(replica.engine().flush_all(wait)?)
            })
            .await
    }

    async fn compare_hashes(&self, voter: &Voter) -> Result<(), Interruption> {
        let mut revision = self.find_equal_hash(voter).await?;
        if revision.is_none() {
            sleep(SECOND_HASH_DELAY).await;
            revision = self.find_equal_hash(voter).await?;
        }
        let revision = revision.ok_or(Interruption::Stale(
            "the hashes of the copy and the source differ",
        ))?;
        info!(revision, "the hashes of the copy and the source are equal");
        self.progress.lock().status.compared_revision = Some(revision);
        Ok(())
    }

    /// Compares hashes at the source's newest revision, and returns that if they are equal.
    async fn find_equal_hash(&self, voter: &Voter) -> Result<Option<i64>, Interruption> {
        // After this read, the member has each compaction that was copied from another one.
        voter.revision().await?;
        let theirs = voter.hash(0).await?;
        let revision = theirs.header.unwrap_or_default().revision;
        let compacted = theirs.compact_revision;
        self.wait_for_revision(revision).await;
        self.replica
            .with(move |replica| Ok(replica.compact(compacted)?))
            .await?;

        let own = self.replica.hash(revision).await?;
        Ok(((own.hash, own.compact_revision) == (theirs.hash, compacted)).then_some(revision))
    }

    /// Only a snapshot has the hashes of passwords, so any change of users needs a new one.
    async fn compare_auth(&self, voter: &Voter) -> Result<(), Interruption> {
        let auth = self.replica.with(|replica| Ok(replica.auth()?)).await?;
        let own = AuthState {
            enabled: auth.is_enabled(),
            revision: auth.revision(),
        };
        if voter.auth().await? != own {
            return Err(Interruption::Stale("users or roles have changed"));
        }
        Ok(())
    }

    /// Copies the source's compaction, as far as the copy has revisions. The source has reached `source_revision`.
    async fn copy_compaction(
        &self,
        voter: &Voter,
        source_revision: i64,
    ) -> Result<(), Interruption> {
        let known = self
            .replica
            .with(|replica| Ok(replica.view().compact_revision()))
            .await?;
        let newest = source_revision.min(*self.revision.borrow());
        if let Some(compacted) = voter.compaction_after(known, newest).await? {
            self.replica
                .with(move |replica| Ok(replica.compact(compacted)?))
                .await?;
        }
        Ok(())
    }

    /// Makes the copy durably equal to the fenced source. Hashes were equal at the revision `compared`. Each later
    /// event was checked against the version of its key.
    pub(crate) async fn verify(
        &self,
        voter: &Voter,
        attempt: Attempt,
        compared: i64,
    ) -> Result<Contents, Interruption> {
        let clusters = self.status().clusters;
        let fence =
            clusters.map(|clusters| Alarm::Fence(Fence::for_cutover(clusters.target.0, attempt)));
        let alarms = alarms_of(&voter.current_status().await?);
        if alarms != fence.as_slice() {
            return Err(anyhow!(
                "the source should have only this cut-over's fence, and has the alarms {alarms:?}"
            )
            .into());
        }

        let revision = voter.revision().await?;
        self.wait_for_revision(revision).await;
        tokio::try_join!(
            self.copy_compaction(voter, revision),
            self.copy_final_leases(voter),
            self.compare_auth(voter),
        )?;
        let contents = self.replica.with(|replica| {
            let wait = true;
            replica.engine().flush_all(wait)?;
            contents_of(replica)
        });
        let contents = contents.await?;

        // A missing delete contradicts no later event. Old releases omit one only at a compacted revision.
        if contents.compact_revision > compared && voter.key_count().await? != contents.keys {
            return Err(Interruption::Stale(
                "the copy and the source have different numbers of keys",
            ));
        }
        if [voter.revision().await?, contents.revision] != [revision; 2] {
            return Err(anyhow!("the source accepts writes in spite of the fence").into());
        }
        Ok(contents)
    }

    async fn copy_final_leases(&self, voter: &Voter) -> Result<(), Interruption> {
        let ids = voter.lease_ids().await?;
        let mut known = self.replica.with(|replica| Ok(replica.leases()?)).await?;
        if ids.len() <= FEW_LEASES {
            known.clear();
        }

        let new_ids = ids.iter().copied().filter(|id| !known.contains_key(id));
        let mut leases = voter.leases(new_ids.collect()).await?;
        leases.extend(ids.iter().filter_map(|id| Some((*id, *known.get(id)?))));
        // Nothing is revoked behind the fence. A lease without a TTL would leave keys that never expire.
        if leases.len() != ids.len() {
            return Err(anyhow!("the source lists leases for which it has no TTL").into());
        }
        self.replica
            .with(move |replica| Ok(replica.replace_leases(&leases)?))
            .await
    }

    pub(crate) async fn wait_for_revision(&self, revision: i64) {
        // This cannot fail, because `self` holds the sender.
        let _ = self
            .revision
            .subscribe()
            .wait_for(|own| *own >= revision)
            .await;
    }
}
