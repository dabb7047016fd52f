//! What a member reports about its role.

use std::sync::Arc;

use config::Config;
use metrics::Text;
use proto::{
    cairnpb::{SiteRole, SiteStatus},
    etcdserverpb::AlarmType,
};
use succession::{Fence, Owner, Token, handover::JOURNAL};

use crate::{Standby, State, now, run_blocking};

/// The status of a member of the primary `cluster_id` that has this state. It reads the leases if the state is fenced.
///
/// # Errors
/// The engine fails.
pub async fn describe(
    config: &Config,
    cluster_id: String,
    state: Arc<State>,
) -> anyhow::Result<SiteStatus> {
    let mut status = SiteStatus {
        site: config.site.name.clone(),
        member: config.name.clone(),
        cluster_id,
        index: state.applied.index,
        term: state.applied.term,
        revision: state.view.revision(),
        histories: state.histories.to_vec(),
        knows_other_site: Some(config.site.remote.is_some() || config.site.archive.is_some()),
        clock: now(),
        ..SiteStatus::default()
    };
    run_blocking(move || {
        status.forks = state::site::forks(&state.view)?;
        if let Some(fence) = state.alarms.fence() {
            let token = Token {
                cluster_id: status.cluster_id.clone(),
                revision: status.revision,
                digest: state::site::digest(&state.view)?,
                fence,
            };
            status.token = token.to_string();
            status.set_role(SiteRole::Fenced);
        }
        Ok(status)
    })
    .await
}

/// The digest of a state, as in a token.
///
/// # Errors
/// The engine fails.
pub async fn digest(state: Arc<State>) -> anyhow::Result<u32> {
    run_blocking(move || Ok(state::site::digest(&state.view)?)).await
}

/// Describes the fence of a migration, if the state has one. A promotion drops all alarms, so it would lift it.
pub fn find_migration_fence(state: &State) -> Option<String> {
    let alarms = state.alarms.of(AlarmType::Corrupt);
    let mut fences = alarms
        .iter()
        .filter_map(|alarm| Fence::of_alarm(alarm.alarm, alarm.member_id));
    fences
        .find(|fence| fence.owner() != Owner::Site)
        .map(Fence::describe)
}

impl Standby {
    /// The member's status.
    ///
    /// # Errors
    /// The engine fails.
    pub async fn status(&self) -> anyhow::Result<SiteStatus> {
        let state = self.host.state();
        let source = (state.applied.index > 0).then(|| self.source());
        let described = describe(&self.config, source.unwrap_or_default(), state).await?;
        let (mut status, following) = (self.add_progress(described), self.following());
        status.has_unfinished_promotion =
            !status.token.is_empty() && following.is_stopped_at(&status.token);
        status.histories = self.histories();
        if self.config.guard.is_none() {
            status.members = self.members();
        }
        status.has_returned = self.has_returned();
        // The advice of a feed is wrong for a member that its own site has left behind.
        let successor = following.successor;
        if successor.is_some_and(|fork| fork.site == status.site) && !status.problem.is_empty() {
            status.problem = format!("{}. Its feed: {}", status.obstacle, status.problem);
        }
        Ok(status)
    }

    fn add_progress(&self, status: SiteStatus) -> SiteStatus {
        let (is_promoting, primary_now) = (self.is_held(), self.primary_now());
        let received = self.log.extent().last_index();
        let progress = self.progress.lock();
        let current_at = progress.times.current_at(status.index);
        let since_start = self.started_at.elapsed().as_millis() as i64;
        let silence = progress.last_contact.unwrap_or(self.started_at).elapsed();
        let mut status = SiteStatus {
            role: SiteRole::Standby.into(),
            feed: progress.feed.to_owned(),
            lag_entries: progress
                .primary_index
                .max(received)
                .saturating_sub(status.index),
            current_at: current_at.unwrap_or_default(),
            // Without the primary, a restart leaves the difference of the clocks unknown.
            lag_millis: current_at
                .map_or(since_start, |time| primary_now.saturating_sub(time))
                .max(silence.as_millis() as i64),
            delay_millis: self.delay_millis(),
            compared_revision: progress.compared_revision,
            differs: progress.differs,
            is_loading: progress.is_loading || self.remote.is_rejoining(),
            is_promoting,
            problem: progress.problem.text.clone(),
            needs_rejoin: Some(progress.problem.needs_rejoin),
            failed_promotion: progress.failed_promotion.clone(),
            promotion_failure: progress.promotion_failure.clone(),
            ..status
        };
        drop(progress);

        let blocker = self.find_blocker();
        status.blocks_handover = blocker.is_some();
        let obstacle = blocker.or_else(|| self.find_obstacle(&status));
        status.obstacle = obstacle.unwrap_or_default();
        status
    }

    /// Appends the metrics of a standby.
    pub fn write_metrics(&self, text: &mut Text) {
        let status = self.add_progress(SiteStatus {
            index: self.applied(),
            ..SiteStatus::default()
        });
        let seconds = |millis: i64| millis as f64 / 1000.0;
        text.gauge(
            "cairn_standby_lag_seconds",
            "The age of the newest moment up to which the copy has all writes. It includes the delay.",
            seconds(status.lag_millis),
        );
        text.gauge(
            "cairn_standby_lag_entries",
            "The number of the primary's entries that are known and not applied.",
            status.lag_entries as f64,
        );
        text.gauge(
            "cairn_standby_delay_seconds",
            "The configured delay.",
            seconds(status.delay_millis),
        );
        text.gauge(
            "cairn_standby_follows_journal",
            "Whether the entries come from the primary's journal.",
            f64::from(status.feed == JOURNAL),
        );
        text.gauge(
            "cairn_standby_has_problem",
            "Whether a feed fails, or a promotion would; 'cairn standby status' shows why.",
            f64::from(!status.problem.is_empty() || !status.obstacle.is_empty()),
        );
        text.gauge(
            "cairn_standby_differs",
            "Whether the hashes of the copy and the primary have differed.",
            f64::from(status.differs),
        );
        text.counter(
            "cairn_standby_bases_total",
            "The number of whole copies that were loaded.",
            self.progress.lock().bases as f64,
        );
    }
}
