//! What an attempt refuses before its first change.

use anyhow::{anyhow, ensure};
use process::format_error;
use proto::cairnpb::Fork;
use succession::{
    Token,
    agreement::{Ballot, Outcome, decide},
    fork::{first_revision, has_copy_of, is_same_standby},
    history,
    text::describe_newer_copy,
};

use super::{Attempt, VOID_TOKEN};
use crate::{hold::Report, remote::WITHOUT_CLAIM_HINT};

impl Attempt<'_> {
    /// Returns the claim that the archive has already.
    pub(super) async fn check_archive(&mut self, is_forced: bool) -> anyhow::Result<Option<Fork>> {
        if !self.claims {
            return Ok(None);
        }
        let check = self.standby.check_archive().await;
        let (check, mismatch) =
            check.map_err(|error| anyhow!("{}. {WITHOUT_CLAIM_HINT}", format_error(&error)))?;
        if let Some(claim) = &check.earlier {
            let own = self.blank_fork();
            ensure!(is_same_standby(claim, &own), describe_rival(claim, &own));
        }
        if let Some(mismatch) = mismatch {
            ensure!(
                !is_forced || !mismatch.has_running_cluster,
                mismatch.problem
            );
            self.warnings.push(mismatch.problem);
        }
        if !check.is_exclusive {
            self.warn("the archive's store has no conditional writes: check that no other standby is promoted");
        }
        Ok(check.earlier)
    }

    /// A full store still serves reads and deletions, which is better than a primary that is gone.
    pub(super) async fn check_room(&mut self, is_forced: bool) -> anyhow::Result<()> {
        let full = self.reports().find_map(|report| {
            let (name, refusal) = (&report.status.member, report.refusal.as_ref()?);
            Some(format!(
                "the new cluster accepts no writes because of member {name}: {refusal}"
            ))
        });
        if let Some(problem) = full {
            ensure!(is_forced, problem);
            let primary = self.standby.ask_primary().await;
            ensure!(primary.iter().all(|(_, own)| !own.has_leader), problem);
            self.warn(problem);
        }
        Ok(())
    }

    /// After `cairn migrate back`, etcd is the successor.
    pub(super) fn check_migration_fence(&self) -> anyhow::Result<()> {
        ensure!(
            self.ignores_successors || !self.reports().any(|report| report.has_migration_fence),
            "a migration has fenced the primary, so etcd may have replaced it. 'cairn migrate abort' lifts that fence. If \
             the primary is gone, and you know that no etcd serves in its place, add --without-claim"
        );
        Ok(())
    }

    /// Members may have returned long ago, in an attempt that failed. Newer data may have come back since.
    pub(super) async fn check_return(&self) -> anyhow::Result<()> {
        if !self.statuses().any(|status| status.has_returned) {
            return Ok(());
        }
        for status in self.statuses() {
            ensure!(
                !has_copy_of(status, &self.source),
                describe_newer_copy(&status.member)
            );
        }
        let own_site = self.standby.site();
        self.standby.remote.check_gone(own_site).await.map(drop)
    }

    pub(super) fn check_histories(&self) -> anyhow::Result<()> {
        for status in self.statuses() {
            // The newest copy is chosen by its index, which means nothing in another log.
            for newer in self.statuses() {
                ensure!(
                    newer.index < status.index
                        || history::continues(&newer.histories, &status.histories, status.index)
                            != Some(false),
                    "the members {} and {} have copied different histories. Name those with the right data in --members",
                    status.member,
                    newer.member
                );
            }
        }
        Ok(())
    }

    /// Refuses a second successor of one cluster.
    pub(super) fn check_successors(&mut self) -> anyhow::Result<()> {
        let known = self
            .reports()
            .filter_map(|own| own.record.successor.clone());
        let newest = known
            .filter(|fork| !self.has_never_served(fork))
            .max_by_key(first_revision);
        if let Some(fork) = newest {
            ensure!(
                self.ignores_successors,
                describe_rival(&fork, &self.blank_fork())
            );
            self.used_revision = first_revision(&fork);
            self.warnings.push(format!(
                "cluster {} of site {} was promoted before: keep it stopped",
                fork.cluster_id, fork.site
            ));
        }
        Ok(())
    }

    /// Whether a fork is that of an interrupted attempt: its members that are not here could form no quorum.
    fn has_never_served(&self, fork: &Fork) -> bool {
        let report_of = |member| self.reserved.iter().find(|(own, _)| own == member);
        let reports = fork.members.iter().map(report_of);
        let ballots = (reports.clone()).map(|own| own.map_or(Ballot::Open, |_| Ballot::Against));
        decide(ballots) == Some(Outcome::Aborted)
            && reports.flatten().any(|(_, Report { status, record, .. })| {
                status.has_unfinished_promotion || record.was_stopped
            })
    }

    /// To look for a token, a delayed member applies all that waits. It cannot take that back.
    pub(super) async fn check_token_before_delay_ends(&self, token: &str) -> anyhow::Result<()> {
        if self.statuses().any(|status| status.delay_millis > 0) {
            let primary = self.standby.ask_primary().await;
            ensure!(
                primary.is_empty() || primary.iter().any(|(_, status)| status.token == token),
                VOID_TOKEN
            );
            // After a second demotion, the log ends behind the same fence.
            if primary.is_empty()
                && let Ok((_, beat)) = self.standby.remote.current_history().await
                && history::is_same(
                    history::ids(&beat.lineage),
                    history::ids(&self.standby.histories()),
                )
            {
                let token: Token = token.parse().map_err(anyhow::Error::msg)?;
                ensure!(beat.revision <= token.revision, VOID_TOKEN);
            }
        }
        Ok(())
    }

    /// The highest revision that another history is known to have reached, or 0 if that is not above `revision`.
    pub(super) fn used_revision_above(&self, revision: i64) -> i64 {
        let recorded = self.reports().map(|own| own.record.used_revision);
        let used = recorded.fold(self.used_revision, i64::max);
        if used > revision { used } else { 0 }
    }
}

pub(super) fn describe_rival(rival: &Fork, own: &Fork) -> String {
    let Fork {
        site,
        source,
        cluster_id,
        ..
    } = rival;
    let advice = if *site == own.site {
        "Delete the data of these members, and add them to that cluster"
    } else {
        "Make this standby follow that site"
    };
    format!(
        "site {site} has claimed the succession of cluster {source} already, as cluster {cluster_id}. {advice}. If it is \
         gone for good, promote with --abandon {source} --without-claim"
    )
}
