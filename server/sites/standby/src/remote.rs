//! The other site: its members and its archive.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, anyhow, bail, ensure};
use archive::{Archive, Heartbeat, HeartbeatObject, History, Key, Keys, Location, Variables};
use client::{Member, Members, SiteStatuses};
use config::Site;
use parking_lot::Mutex;
use process::format_error;
use proto::cairnpb::{Fork, SiteRole, SiteStatus, site_change::Change};
use succession::{
    fork::find_successor,
    history::{ids, is_same},
};
use tokio::{
    sync::{OnceCell, RwLock},
    time::{sleep, timeout},
};

/// The timeout of a question to the other site. A forced promotion waits for it when that site is gone.
const ASK_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout of a short request to the archive, which would otherwise be retried for minutes.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(5);
/// An archiver whose heartbeat is younger counts as running.
const RECENT_MILLIS: i64 = 60_000;
/// A running archiver writes two heartbeats in this time.
pub const SILENCE: Duration = Duration::from_secs(12);
const HEARTBEAT_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of histories among which the current one is looked for, the newest first.
const MAX_COMPARED_HISTORIES: usize = 4;
pub(crate) const WITHOUT_CLAIM_HINT: &str =
    "If the archive is gone, and you know that no other standby is promoted, add --without-claim";

/// What a claim of the succession would meet.
pub(crate) struct ClaimCheck {
    /// The claim that is there.
    pub earlier: Option<Fork>,
    /// Whether the store refuses a second claim.
    pub is_exclusive: bool,
}

/// The ways to the other site.
pub struct Remote {
    pub(crate) members: Option<Members>,
    location: Option<Location>,
    /// Each key file, with the key that it had when it was last readable.
    keys: Mutex<Vec<(PathBuf, Key)>>,
    archive: OnceCell<Archive>,
    /// Whether the member restarts with a new copy. It is locked for writing while that is loaded.
    pub(crate) has_swapped: Arc<RwLock<AtomicBool>>,
}

impl Remote {
    /// Checks the flags. It connects to nothing.
    ///
    /// # Errors
    /// A flag or a file that it names is unusable.
    pub fn new(site: &Site) -> anyhow::Result<Self> {
        let connect = |remote| {
            Members::with_changing_password(move || {
                datadir::with_password(&remote, "--cairn-remote")
            })
        };
        let members = site.remote.clone().map(connect).transpose();
        let location = site.archive.as_deref().map(str::parse).transpose();
        let read = |path: &PathBuf| Key::read(path).map(|key| (path.clone(), key));
        let keys: Result<_, _> = site.archive_keys.iter().map(read).collect();
        Ok(Self {
            members: members.context("--cairn-remote cannot be used")?,
            location: location.context("--cairn-remote-archive cannot be used")?,
            keys: Mutex::new(keys.context("--cairn-remote-archive-key-file cannot be used")?),
            archive: OnceCell::new(),
            has_swapped: Arc::default(),
        })
    }

    /// Whether the member loads a new copy beside its data, or restarts with it.
    pub fn is_rejoining(&self) -> bool {
        let has_swapped = self.has_swapped.try_read().ok();
        has_swapped.is_none_or(|has_swapped| has_swapped.load(Ordering::Relaxed))
    }

    /// The other site's endpoints, separated by commas.
    pub fn endpoints(&self) -> Option<String> {
        let members = self.members.as_ref()?.configured().iter();
        Some(Vec::from_iter(members.map(|member| &member.endpoint[..])).join(","))
    }

    /// Asks all members of the other site for their roles. The one with the newest entry is the first.
    pub async fn ask(&self) -> SiteStatuses {
        let Some(members) = &self.members else {
            return SiteStatuses::default();
        };
        let mut answers = members.with_call_timeout(ASK_TIMEOUT).site_statuses().await;
        answers
            .statuses
            .sort_by_key(|(_, status)| std::cmp::Reverse(status.index));
        answers
    }

    /// The promotions that the other site knows to have replaced a cluster. That needs no login.
    pub async fn ask_for_successors(&self, cluster_id: &str) -> Vec<Fork> {
        match &self.members {
            Some(members) => members.successors_of(cluster_id, ASK_TIMEOUT).await,
            None => Vec::new(),
        }
    }

    pub(crate) fn members(&self) -> anyhow::Result<&Members> {
        self.members.as_ref().context("there is no --cairn-remote")
    }

    pub(crate) fn has_archive(&self) -> bool {
        self.location.is_some()
    }

    pub(crate) async fn archive(&self) -> anyhow::Result<Archive> {
        let location = self.location.as_ref();
        let location = location.context("there is no --cairn-remote-archive")?;
        let open = async || {
            let variables = std::env::vars_os();
            let variables: Variables = variables
                .filter_map(|(name, value)| {
                    Some((name.into_string().ok()?, value.into_string().ok()?))
                })
                .collect();
            let create = false;
            within_timeout(Archive::open(location, &variables, create)).await
        };
        let archive = self.archive.get_or_try_init(open).await?.clone();

        // The files may have changed, or have gone with the other site.
        let mut keys = Keys::default();
        for (path, key) in self.keys.lock().iter_mut() {
            if let Ok(current) = Key::read(path) {
                *key = current;
            }
            keys.former.push(key.clone());
        }
        Ok(archive.with_keys(keys))
    }

    /// Checks that the succession of a cluster with these ancestors could be claimed.
    pub(crate) async fn check_claim(
        &self,
        cluster_id: &str,
        ancestors: &[Fork],
    ) -> anyhow::Result<ClaimCheck> {
        let unreadable = "the primary's archive cannot be read";
        let archive = self.archive().await.context(unreadable)?;
        Ok(ClaimCheck {
            earlier: within_timeout(archive.successor(cluster_id, ancestors))
                .await
                .context(unreadable)?,
            is_exclusive: within_timeout(archive.try_claim())
                .await
                .context("a promotion must write to the primary's archive")?,
        })
    }

    /// The history that is being archived, with the heartbeat of its cluster. After a restore was undone, that is not the
    /// one that was created last.
    pub(crate) async fn current_history(&self) -> anyhow::Result<(History, Heartbeat)> {
        let archive = self.archive().await?;
        let histories = within_timeout(archive.list_histories()).await?;
        let newest = histories.last().context("the archive has no backup yet")?;
        let recent = histories.iter().rev().take(MAX_COMPARED_HISTORIES);
        let mut beats = BTreeMap::new();
        for cluster_id in BTreeSet::from_iter(recent.clone().map(|history| &history.cluster_id)) {
            let object = &mut HeartbeatObject::default();
            let beat = within_timeout(archive.heartbeat(cluster_id, object)).await?;
            beats.insert(cluster_id, beat.unwrap_or_default());
        }

        let last_activity = |history: &&History| {
            let beat = &beats[&history.cluster_id];
            let is_own = is_same(ids(&beat.lineage), ids(&history.lineage));
            (
                history.created.max(if is_own { beat.time } else { 0 }),
                history.created,
            )
        };
        let current = recent.max_by_key(last_activity).unwrap_or(newest);
        Ok((current.clone(), beats[&current.cluster_id].clone()))
    }

    /// Fences the members that one of `forks` has replaced. They may be unable to ask, as after a change of the password.
    pub async fn supersede(&self, answers: &SiteStatuses, forks: &[Fork]) {
        for (member, status) in &answers.statuses {
            if status.role() == SiteRole::Primary
                && let (Some(members), Some(fork)) = (&self.members, find_successor(status, forks))
            {
                // The caller's next round repeats it.
                let _ = members
                    .with_call_timeout(ASK_TIMEOUT)
                    .change_site(member, Change::Supersede(fork.clone()))
                    .await;
            }
        }
    }

    /// The primary that has last written to the other site's archive. `current_at` is the time of its heartbeat.
    pub async fn ask_archive(&self) -> Option<SiteStatus> {
        let (history, beat) = self.current_history().await.ok()?;
        (!beat.is_fenced && !beat.site.is_empty()).then(|| SiteStatus {
            site: beat.site,
            rival: beat.rival,
            cluster_id: history.cluster_id,
            revision: beat.revision,
            current_at: beat.time,
            histories: beat.lineage,
            forks: beat.forks,
            ..SiteStatus::default()
        })
    }

    /// The primary that shows a sign of life in the other site's archive. That site may have died after its last heartbeat.
    async fn wait_for_heartbeat(&self) -> Option<SiteStatus> {
        let first = self.ask_archive().await?;
        let age = u64::try_from(crate::now().saturating_sub(first.current_at)).unwrap_or_default();
        let next = async {
            loop {
                sleep(HEARTBEAT_POLL_INTERVAL).await;
                if let Some(other) = self.ask_archive().await
                    && other.current_at > first.current_at
                {
                    return other;
                }
            }
        };
        timeout(SILENCE.checked_sub(Duration::from_millis(age))?, next)
            .await
            .ok()
    }

    /// Whether the other site's archiver has run within the last minute, by the clocks of both.
    pub(crate) async fn has_recent_heartbeat(&self) -> bool {
        matches!(self.current_history().await, Ok((_, beat)) if is_recent(beat.time))
    }

    /// Checks that a member that gives up its data can get a new copy. `cluster_id` is that of the last known primary.
    ///
    /// # Errors
    /// Its data may be the last that is left.
    pub async fn check_rejoin(&self, cluster_id: &str, role: SiteRole) -> anyhow::Result<()> {
        let answers = self.ask().await;
        let has_source = if self.members.is_none() && role == SiteRole::Standby {
            // A primary without a site name writes no heartbeat. A successor always has a name.
            self.current_history().await.is_ok()
        } else if answers.statuses.is_empty() {
            self.has_recent_heartbeat().await
        } else {
            answers.statuses.iter().any(|(_, status)| leads(status))
        };
        if has_source {
            return Ok(());
        }
        check_no_refusal(&answers)?;
        if role == SiteRole::Superseded {
            check_no_later_copy(&answers, cluster_id)?;
        }
        bail!(
            "no primary is found at the other site, or it has no leader, so this member keeps its data. Start that site, or correct \
             --cairn-remote. If it is gone, run 'cairn standby promote --abandon {cluster_id}' here"
        )
    }

    /// Checks that the older data of `own_site` would replace no primary that serves. Returns the other site's answers.
    pub(crate) async fn check_gone(&self, own_site: &str) -> anyhow::Result<SiteStatuses> {
        let answers = self.ask().await;
        check_not_serving(&answers)?;
        if answers.statuses.is_empty()
            && let Some(other) = self.wait_for_heartbeat().await
        {
            ensure!(
                other.site == own_site,
                "site {} serves, as its archive shows, and all its writes would be lost. Run 'cairn standby rejoin' here, \
                 or stop that site first",
                other.site
            );
        }
        Ok(answers)
    }

    /// Checks that a superseded or fenced member may replace its successor.
    ///
    /// # Errors
    /// The successor serves, or the claim would fail.
    pub async fn check_return(
        &self,
        own: &SiteStatus,
        successor: &Fork,
        without_claim: bool,
    ) -> anyhow::Result<()> {
        let answers = self.check_gone(&own.site).await?;
        if own.successor.is_some() {
            check_no_later_copy(&answers, &successor.cluster_id)?;
        } else {
            // A standby that has lost its disks since its promotion looks like one that never had any.
            let is_idle_standby = |(_, other): &(Member, SiteStatus)| {
                other.role() == SiteRole::Standby
                    && !other.is_promoting
                    && !other.has_unfinished_promotion
                    && find_successor(own, &other.forks).is_none()
            };
            ensure!(
                answers.statuses.iter().all(is_idle_standby),
                "the other site is being promoted, or was. Look at its status"
            );
        }
        if self.has_archive() && !without_claim {
            let check = self.check_claim(&successor.cluster_id, &own.forks).await;
            let check =
                check.map_err(|error| anyhow!("{}. {WITHOUT_CLAIM_HINT}", format_error(&error)))?;
            if let Some(claim) = check.earlier {
                ensure!(
                    claim.site == own.site,
                    "site {} has claimed the succession. Make this site follow that one",
                    claim.site
                );
            }
        }
        Ok(())
    }
}

/// Whether a member can send a new copy. The survivor of a cluster without a quorum may lack what the old copy has.
pub(crate) fn leads(status: &SiteStatus) -> bool {
    matches!(status.role(), SiteRole::Primary | SiteRole::Fenced) && status.has_leader
}

/// Whether a heartbeat of this time was written within the last minute.
pub fn is_recent(time: i64) -> bool {
    crate::now().saturating_sub(time) < RECENT_MILLIS
}

/// Fails if the other site has a primary, which older data must not replace.
fn check_not_serving(answers: &SiteStatuses) -> anyhow::Result<()> {
    check_no_refusal(answers)?;
    for (_, other) in &answers.statuses {
        ensure!(
            other.role() != SiteRole::Primary || !other.has_leader,
            "site {} serves, and all its writes would be lost. Run 'cairn standby rejoin' here, or stop that site first",
            other.site
        );
    }
    Ok(())
}

/// A member that refuses the login is not gone, whatever the others say. They may be left over from an earlier cluster.
fn check_no_refusal(answers: &SiteStatuses) -> anyhow::Result<()> {
    ensure!(
        !answers.is_login_refused,
        "the other site runs, and may be the primary: {}. Correct the credentials for it, or stop it first",
        answers.errors.join("; ")
    );
    Ok(())
}

/// Fails if the other site is a standby with the writes of the cluster `successor`.
fn check_no_later_copy(answers: &SiteStatuses, successor: &str) -> anyhow::Result<()> {
    for (_, status) in &answers.statuses {
        ensure!(
            status.role() != SiteRole::Standby
                || !status.forks.iter().any(|fork| fork.cluster_id == successor),
            "site {} is a standby with the data of the successor, at revision {}. To keep that, run 'cairn standby \
             promote --abandon {}' there, and then 'cairn standby rejoin' here. To keep the data here instead, stop that \
             site, and run 'cairn standby promote --abandon {successor}' here",
            status.site,
            status.revision,
            status.cluster_id
        );
    }
    Ok(())
}

/// Gives up a short request to the archive soon.
pub(crate) async fn within_timeout<T>(
    request: impl Future<Output = Result<T, archive::Error>>,
) -> anyhow::Result<T> {
    let result = timeout(ARCHIVE_TIMEOUT, request).await;
    Ok(result.map_err(|_| anyhow!("the archive does not answer"))??)
}
