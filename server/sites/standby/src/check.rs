//! What a promotion needs beside a current copy. Each member checks it all the time for its status, and the member that
//! leads a promotion once more before the first change.

use std::{convert::Infallible, sync::Arc, time::Duration};

use anyhow::{Context, bail, ensure};
use futures::future::join_all;
use process::format_error;
use proto::cairnpb::{FirstMember, Fork, SiteRole, SiteStatus};
use succession::{
    fork::{SKIPPED_REVISIONS, find_successor},
    handover::{JOURNAL, find_missing_setting},
};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    Answer, Standby, find_migration_fence,
    hold::{PEER_TIMEOUT, REPORT_PATH, Report},
    now,
    remote::{ClaimCheck, is_recent},
    run_blocking,
    standby::initial_cluster,
};

/// The time between two checks of the members of both sites.
const MEMBERS_INTERVAL: Duration = Duration::from_secs(1);
/// The same for the archive, whose requests are billed: after a success, and at most after a failure.
const ARCHIVE_INTERVAL: Duration = Duration::from_secs(600);
const MAX_ARCHIVE_RETRY_DELAY: Duration = Duration::from_secs(30);
/// The same for the heartbeat of the primary's archiver.
const ARCHIVER_INTERVAL: Duration = Duration::from_secs(20);
/// The same for the files that a restart reads.
const RESTART_INTERVAL: Duration = Duration::from_secs(5);
/// An idle primary and its archiver show far more often that they run.
const MAX_SILENCE: Duration = Duration::from_secs(60);
/// A larger difference of the clocks is reported. Heartbeats in the archive are judged by the reader's own clock.
const MAX_CLOCK_DIFFERENCE_MILLIS: i64 = 3000;
/// A store with less room below its quota counts as full.
const MIN_FREE_BYTES: i64 = 4096;
/// A forced promotion skips far more revisions, so a smaller lead of the other site needs no record.
const NOTABLE_LEAD: i64 = SKIPPED_REVISIONS / 100;

/// The results of the last checks; `None` before the first.
#[derive(Clone, Default)]
pub(crate) struct Checks {
    members: Option<Result<(), String>>,
    archive: Option<Result<(), String>>,
    restart_failure: Option<String>,
    is_archiver_silent: bool,
    /// The size of the primary's data, which a delayed copy has after a promotion.
    primary_bytes: i64,
}

/// How the archive fails to be that of the followed cluster.
pub(crate) struct Mismatch {
    pub problem: String,
    /// Whether another cluster writes to it now.
    pub has_running_cluster: bool,
}

impl Standby {
    /// Why each planned promotion would be refused, whatever its flags.
    pub(crate) fn find_blocker(&self) -> Option<String> {
        self.find_refusal()
            .or_else(|| find_migration_fence(&self.host.state()))
            .or_else(|| self.progress.lock().checks.restart_failure.clone())
    }

    /// Why else a promotion may fail now, or would be unsafe.
    pub(crate) fn find_obstacle(&self, status: &SiteStatus) -> Option<String> {
        let checks = self.progress.lock().checks.clone();
        let failure = |result: Option<Result<(), String>>| {
            result.map_or(Some("it has not been checked yet".to_owned()), Result::err)
        };
        let replaced = self.following().successor.map(|fork| {
            let advice = if fork.site != status.site {
                "Give this member the endpoints and the archive of that site"
            } else {
                "If that was interrupted, repeat it. Otherwise delete this member's data, and add it to that cluster"
            };
            format!("site {} was promoted as cluster {}. {advice}", fork.site, fork.cluster_id)
        });
        let lacks_hash =
            status.feed == JOURNAL && status.delay_millis == 0 && status.compared_revision == 0;
        // The lag of a delayed member would show a dead feed only after the delay.
        let is_silent = status.delay_millis > 0
            && self.started_at.elapsed() > MAX_SILENCE
            && !self.has_contact(MAX_SILENCE);
        let silence = "its feed has been silent for a minute. Check the primary and its archiver";
        let unclaimed = "the primary's archiver has been silent for a minute, so a claim would not stop the primary. \
                         Start 'cairn backup run' there";
        replaced
            .or_else(|| is_silent.then(|| silence.to_owned()))
            .or(failure(checks.archive).filter(|_| self.remote.has_archive()))
            .or(failure(checks.members))
            .or_else(|| checks.is_archiver_silent.then(|| unclaimed.to_owned()))
            .or_else(|| lacks_hash.then(|| "it has not compared its hash yet".to_owned()))
            .or_else(|| self.find_other_clock(status))
    }

    /// Without a route to the primary, only a time in the future shows that the clocks differ.
    fn find_other_clock(&self, status: &SiteStatus) -> Option<String> {
        let lead = self.progress.lock().clock_lead_millis.saturating_abs();
        let difference = lead.max(status.current_at.saturating_sub(now()));
        (difference > MAX_CLOCK_DIFFERENCE_MILLIS).then(|| {
            let limit = MAX_CLOCK_DIFFERENCE_MILLIS / 1000;
            format!("its clock differs from the primary's by more than {limit} s. Synchronize the clocks of both sites")
        })
    }

    /// Why a cluster with this member would accept no writes.
    pub(crate) fn find_refusal(&self) -> Option<String> {
        let primary_bytes = self.progress.lock().checks.primary_bytes;
        let size = self.host.state().view.size_in_use().max(primary_bytes);
        find_full_quota(size, self.config.quota_bytes)
    }

    /// The members of the followed cluster that answer, the newest first.
    pub(crate) async fn ask_primary(&self) -> Vec<Answer> {
        self.members_of_source(self.remote.ask().await.statuses)
    }

    /// Lets the entries that wait for the delay count against the quota.
    pub(crate) async fn measure_primary(&self, primary: &[Answer]) {
        if self.delay_millis() > 0
            && let (Some(members), Some((member, _))) = (&self.remote.members, primary.first())
            && let Ok(status) = members.with_call_timeout(PEER_TIMEOUT).status(member).await
        {
            self.progress.lock().checks.primary_bytes = status.db_size_in_use;
        }
    }

    pub(crate) async fn keep_checking_restart(&self) -> anyhow::Result<Infallible> {
        loop {
            sleep(RESTART_INTERVAL).await;
            let _ = self.check_restart().await;
        }
    }

    /// A promotion ends with a restart, and by then the primary is fenced.
    pub(crate) async fn check_restart(&self) -> anyhow::Result<()> {
        let host = Arc::clone(&self.host);
        let checked = run_blocking(move || host.check_restart()).await;
        let checked = checked.context("a promotion restarts it, and it may not start again");
        self.progress.lock().checks.restart_failure = checked.as_ref().err().map(format_error);
        checked
    }

    pub(crate) async fn keep_checking_archive(&self) -> anyhow::Result<Infallible> {
        let (mut checked_at, mut retry_delay) = (Instant::now(), Duration::ZERO);
        loop {
            // A promotion may have found a failure meanwhile.
            let has_passed = self.progress.lock().checks.archive == Some(Ok(()));
            let delay = if has_passed {
                ARCHIVE_INTERVAL
            } else {
                retry_delay
            };
            if self.remote.has_archive() && self.applied() > 0 && checked_at.elapsed() >= delay {
                retry_delay = match self.check_archive().await {
                    Ok((_, None)) => Duration::ZERO,
                    _ => (retry_delay + MEMBERS_INTERVAL).min(MAX_ARCHIVE_RETRY_DELAY),
                };
                checked_at = Instant::now();
            }
            sleep(MEMBERS_INTERVAL).await;
        }
    }

    /// The archiver tells its cluster of a claim. A primary without a site name writes no heartbeat.
    pub(crate) async fn keep_checking_archiver(&self) -> anyhow::Result<Infallible> {
        loop {
            sleep(ARCHIVER_INTERVAL).await;
            if let Ok((_, beat)) = self.remote.current_history().await {
                let age = self.primary_now().saturating_sub(beat.time);
                self.progress.lock().checks.is_archiver_silent =
                    beat.time > 0 && age > MAX_SILENCE.as_millis() as i64;
            }
        }
    }

    pub(crate) async fn check_archive(&self) -> anyhow::Result<(ClaimCheck, Option<Mismatch>)> {
        let (source, forks) = (self.source(), self.status().await?.forks);
        let (check, mismatch) = tokio::join!(
            self.remote.check_claim(&source, &forks),
            self.find_mismatch(&source, &forks)
        );
        self.progress.lock().checks.archive = Some(match (&check, &mismatch) {
            (Err(error), _) => Err(format_error(error)),
            (_, Some(mismatch)) => Err(mismatch.problem.clone()),
            _ => Ok(()),
        });
        let check = check?;
        self.note_successor(check.earlier.as_slice()).await?;
        Ok((check, mismatch))
    }

    /// While the journal works, no feed would show that the archive is the wrong one.
    async fn find_mismatch(&self, source: &str, forks: &[Fork]) -> Option<Mismatch> {
        let mismatch = |problem: String| {
            Some(Mismatch {
                problem,
                has_running_cluster: false,
            })
        };
        let unfenced = |reason: String| {
            mismatch(format!(
                "a claim may not fence the primary: {reason}. Start its archiver, or correct --cairn-remote-archive"
            ))
        };
        let (history, heartbeat) = match self.remote.current_history().await {
            Ok(current) => current,
            Err(error) => return unfenced(format_error(&error)),
        };
        let (id, site) = (&history.cluster_id, self.site());
        if heartbeat.site == site {
            return unfenced(format!(
                "the archive is that of site {site}, which is this one"
            ));
        }
        if id != source && !forks.iter().any(|fork| fork.source == *id) {
            return Some(Mismatch {
                problem: format!(
                    "the archive is that of cluster {id}, which a claim would not fence. Correct --cairn-remote-archive. If \
                     that is the restored primary, run 'cairn standby rejoin' here, or stop it and wait a minute"
                ),
                has_running_cluster: is_recent(heartbeat.time),
            });
        }
        let archive = self.remote.archive().await.ok()?;
        archive.check_key(&history).err()?;
        mismatch("no --cairn-remote-archive-key-file fits the newest backups, so their last writes cannot be read".into())
    }

    pub(crate) async fn keep_checking_members(&self) -> anyhow::Result<Infallible> {
        loop {
            let began = Instant::now();
            let (own, other) = tokio::join!(self.check_own_site(), self.check_other_site());
            self.progress.lock().checks.members =
                Some(own.and(other).map_err(|error| format_error(&error)));
            // A login that times out still costs a busy primary its hash, so slow checks are rare.
            sleep(MEMBERS_INTERVAL + 4 * began.elapsed().min(PEER_TIMEOUT)).await;
        }
    }

    /// An open journal proves neither that a new login works, nor that the primary would notice its successor.
    async fn check_other_site(&self) -> anyhow::Result<()> {
        let (asked_at, answers) = (now(), self.remote.ask().await);
        self.note_clock(&answers.statuses, asked_at);
        for (_, status) in &answers.statuses {
            self.note_revision(status.revision)?;
            self.note_successor(status.successor.as_slice()).await?;
            self.note_successor(&status.forks).await?;
        }
        ensure!(
            !answers.statuses.is_empty() || answers.errors.is_empty(),
            "the primary does not answer: {}",
            answers.errors.join("; ")
        );
        let primary = self.members_of_source(answers.statuses);
        self.measure_primary(&primary).await;
        // On Kubernetes a standby is created first, and is ready before its primary gets a name.
        let statuses: Vec<_> = primary.iter().map(|(_, status)| status).collect();
        let needs_name =
            self.config.guard.is_none() || statuses.iter().any(|own| !own.site.is_empty());
        if let Some(missing) = find_missing_setting(&statuses).filter(|_| needs_name) {
            bail!(missing);
        }
        if let Some(status) = statuses.first() {
            ensure!(status.has_leader, "the primary has no leader");
            ensure!(
                status.site != self.config.site.name,
                "the primary has the same --cairn-site: give this site another name"
            );
            let problem = format!(
                "member {} of the primary: {}",
                status.member, status.obstacle
            );
            ensure!(status.obstacle.is_empty(), problem);
        }
        Ok(())
    }

    /// Measures the clock of the member that stamps the journal. It was read between `asked_at` and now, so a slow answer
    /// only leaves the last measurement as it is.
    fn note_clock(&self, answers: &[Answer], asked_at: i64) {
        let mut progress = self.progress.lock();
        let sender = answers
            .iter()
            .find(|(member, _)| member.endpoint == progress.journal_endpoint);
        if let Some((_, status)) = sender.or(answers.first()) {
            let (least, most) = (status.clock - now(), status.clock - asked_at);
            progress.clock_lead_millis = progress.clock_lead_millis.max(least).min(most);
        }
    }

    async fn check_own_site(&self) -> anyhow::Result<()> {
        // The operator watches the members itself, and names them in each promotion.
        if self.config.guard.is_some() {
            return Ok(());
        }
        self.adopt_initial_cluster().await?;
        let members = self.members();
        let advice = "give all members the same --initial-cluster";
        // A learner of a former primary is not among them.
        ensure!(
            members.iter().any(|member| member.name == self.config.name),
            "it is not among the members that a promotion would have: stop it, or {advice}"
        );
        let reports = self.check_not_promoted(&members).await?;
        for FirstMember { name, .. } in &members {
            let Some(report) = reports.iter().find(|own| own.status.member == *name) else {
                bail!(
                    "member {name} does not answer at its peer URL. If it was replaced, {advice}"
                );
            };
            ensure!(
                report.status.role() == SiteRole::Standby,
                "member {name} is no standby"
            );
            ensure!(
                report.members == members,
                "member {name} has another list of members: {advice}"
            );
        }
        Ok(())
    }

    /// Replaces the list from the time of the demotion, once all members in `--initial-cluster` run with that very flag.
    async fn adopt_initial_cluster(&self) -> anyhow::Result<()> {
        let (members, listed) = (self.members(), initial_cluster(&self.config));
        // The first members of a cluster that has grown agree on their old flag too.
        if members == listed || listed.len() < members.len() {
            return Ok(());
        }
        let reports = ask_members(&self.peers, self.site(), &listed).await;
        let agreeing = reports.iter().filter(|own| own.initial_cluster == listed);
        if agreeing.count() == listed.len() {
            self.remember(|following| following.members = listed)?;
        }
        Ok(())
    }

    /// Fails if one of these members has succeeded the primary already, or is one. Returns the reports of those that answer.
    pub(crate) async fn check_not_promoted(
        &self,
        members: &[FirstMember],
    ) -> anyhow::Result<Vec<Report>> {
        let own = self.status().await?;
        let reports = ask_members(&self.peers, self.site(), members).await;
        for Report { status, .. } in &reports {
            if let Some(fork) = find_successor(&own, &status.forks) {
                self.note_successor(&status.forks).await?;
                bail!(
                    "member {} belongs to cluster {}, which has replaced the primary already. Unless this member joins by \
                     itself, delete its data, and add it to that cluster",
                    status.member,
                    fork.cluster_id
                );
            }
            ensure!(
                status.role() != SiteRole::Primary || !status.has_leader,
                "member {} of this site serves as a primary. Stop it first. Or delete the data of this member, and add it \
                 to that cluster",
                status.member
            );
        }
        Ok(reports)
    }

    /// Remembers the one of `forks` that replaces the followed cluster. Its members may be down during a later promotion.
    pub(crate) async fn note_successor(&self, forks: &[Fork]) -> anyhow::Result<()> {
        if !forks.is_empty()
            && let Some(fork) = find_successor(&self.status().await?, forks)
        {
            self.remember(|following| _ = following.successor.get_or_insert_with(|| fork.clone()))?;
        }
        Ok(())
    }

    /// Remembers a revision of the other site, which a forced promotion must pass. A restore may have raised it.
    pub(crate) fn note_revision(&self, revision: i64) -> anyhow::Result<()> {
        let own = self.host.state().view.revision();
        self.remember(|following| {
            if revision.saturating_sub(own.max(following.used_revision)) > NOTABLE_LEAD {
                following.used_revision = revision;
            }
        })
    }
}

/// Why a store of `size` bytes accepts no writes with this `--quota-backend-bytes`.
pub fn find_full_quota(size: i64, quota_bytes: i64) -> Option<String> {
    let quota = state::cost::quota(quota_bytes)?;
    (size + MIN_FREE_BYTES > quota).then(|| {
        format!("its {size} bytes fill its quota of {quota}. Raise its --quota-backend-bytes")
    })
}

/// The statuses of those members of the site that answer.
pub async fn ask_neighbours(
    peers: &peer::Client,
    site: &str,
    members: &[FirstMember],
) -> Vec<SiteStatus> {
    let reports = ask_members(peers, site, members).await;
    reports.into_iter().map(|report| report.status).collect()
}

/// The same, whichever site they name.
pub async fn ask_voters(peers: &peer::Client, members: &[FirstMember]) -> Vec<SiteStatus> {
    ask_all(peers, members)
        .await
        .map(|own| own.status)
        .collect()
}

async fn ask_members(peers: &peer::Client, site: &str, members: &[FirstMember]) -> Vec<Report> {
    let reports = ask_all(peers, members).await;
    reports.filter(|own| own.status.site == site).collect()
}

async fn ask_all(peers: &peer::Client, members: &[FirstMember]) -> impl Iterator<Item = Report> {
    let ask = async |member: &FirstMember| {
        let body = timeout(PEER_TIMEOUT, peers.get(&member.peer_urls, REPORT_PATH)).await;
        let report: Report = serde_json::from_slice(&body.ok()??).ok()?;
        (report.status.member == member.name).then_some(report)
    };
    let reports = join_all(members.iter().map(ask)).await;
    reports.into_iter().flatten()
}
