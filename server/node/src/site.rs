//! The role of a member's site: what it refuses, and the changes that a primary makes. A primary is fenced before a
//! switchover, and watches the other site for a successor. `site/host.rs` connects a standby to the node.

pub(crate) mod heartbeat;
pub(crate) mod host;
pub(crate) mod neighbours;

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicI64, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, anyhow, bail, ensure};
use axum::{Json, Router, extract::State, http::StatusCode, routing::get};
use client::Member;
use config::Config;
use datadir::role::Record;
use metrics::Text;
use parking_lot::Mutex;
use process::format_error;
use proto::{
    cairnpb::{
        FirstMember, Fork, SiteChanged, SiteRole, SiteStatus, promote::Way, site_change::Change,
    },
    etcdserverpb::{AlarmRequest, AlarmType, InternalRaftRequest, alarm_request::AlarmAction},
};
use standby::{Rejoin, Remote, Role, Standby, describe, find_full_quota, find_migration_fence};
use state::Error;
use succession::{
    Fence, Token,
    fork::{Relation, find_abandoned, find_successor, has_missed, relate, yield_to},
    handover::Handover,
    text::{describe_newer_copy, describe_own_successor},
};
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use crate::{
    addresses,
    backend::NodeBackend,
    journal,
    security::MemberTls,
    shared::{Shared, StopReason},
};

/// How often a primary asks the other site for a successor, and tells absent members of its own promotion.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// A member's site.
pub(crate) struct Site {
    config: Config,
    pub remote: Arc<Remote>,
    pub is_standby: bool,
    /// Set during the start of a standby.
    pub standby: OnceLock<Arc<Standby>>,
    /// Whether the published state has a fence.
    pub is_fenced: AtomicBool,
    /// Whether the start has yet to look at the other site. An expired lease would count as a restore's first write.
    pub is_unchecked: AtomicBool,
    /// The fork that has replaced this cluster.
    successor: OnceLock<Fork>,
    /// Whether that was known at the start. Otherwise a restart follows.
    has_started_superseded: bool,
    /// Held while this member checks whether it may lift the fence, and lifts it.
    cancellation: tokio::sync::RwLock<()>,
    /// Whether the record names the next role.
    is_restarting: Mutex<bool>,
    other: Mutex<OtherSite>,
    /// Describes a voter of this cluster that lacks the settings of the site.
    missing_setting: Mutex<Option<String>>,
    /// The ID of a cluster that accepts writes at the other site, if only its archive shows that.
    archived_rival: Mutex<Option<String>>,
    /// The highest revision that the other site has shown. A restore may have raised it.
    other_revision: AtomicI64,
}

/// What a primary has found when it last asked the other site.
#[derive(Clone, Default)]
struct OtherSite {
    /// Why no member has answered, or one has refused the login.
    error: Option<String>,
    /// The ID of a cluster that accepts writes there.
    rival: Option<String>,
}

impl Site {
    pub fn new(config: &Config, role: &Role) -> anyhow::Result<Self> {
        Ok(Self {
            config: config.clone(),
            remote: Arc::new(Remote::new(&config.site)?),
            is_standby: role.is_standby(),
            standby: OnceLock::new(),
            is_fenced: AtomicBool::new(false),
            is_unchecked: AtomicBool::new(!config.site.name.is_empty()),
            successor: (role.successor().cloned()).map_or_else(OnceLock::new, OnceLock::from),
            has_started_superseded: role.successor().is_some(),
            cancellation: tokio::sync::RwLock::default(),
            is_restarting: Mutex::new(false),
            other: Mutex::default(),
            missing_setting: Mutex::default(),
            archived_rival: Mutex::default(),
            other_revision: AtomicI64::new(0),
        })
    }

    fn name(&self) -> &str {
        &self.config.site.name
    }

    pub fn has_name(&self) -> bool {
        !self.name().is_empty()
    }

    pub fn is_superseded(&self) -> bool {
        self.successor.get().is_some()
    }

    /// Whether this member has found its successor, and has yet to restart for that.
    pub fn is_giving_way(&self) -> bool {
        self.is_superseded() && !self.has_started_superseded
    }

    /// Whether this member handles logins without its cluster.
    pub fn is_alone(&self) -> bool {
        self.is_standby || self.is_superseded()
    }

    /// Fails unless this site may change data and vouch for it.
    pub fn check_primary(&self) -> Result<(), Error> {
        if self.is_standby {
            Err(Error::Standby)
        } else if self.is_fenced.load(Ordering::Acquire) || self.is_superseded() {
            Err(Error::Fenced)
        } else {
            Ok(())
        }
    }

    pub fn allows_stale_reads(&self) -> bool {
        self.is_standby && self.config.site.stale_reads
    }

    /// Names the other site, for clients.
    pub fn describe_other(&self) -> Option<String> {
        let successor = self
            .successor
            .get()
            .map(|fork| format!("site {}", fork.site));
        let endpoints = self
            .remote
            .endpoints()
            .map(|endpoints| format!("the primary at {endpoints}"));
        let archive = self.config.site.archive.as_ref();
        successor
            .or(endpoints)
            .or(archive.map(|archive| format!("the primary whose archive is {archive}")))
    }

    fn role(&self) -> SiteRole {
        match self.check_primary() {
            Ok(()) => SiteRole::Primary,
            Err(Error::Standby) => SiteRole::Standby,
            Err(_) if self.is_superseded() => SiteRole::Superseded,
            Err(_) => SiteRole::Fenced,
        }
    }

    /// Appends the metrics of a member that has a site, or was fenced by one.
    pub fn write_metrics(&self, text: &mut Text) {
        let own = self.role();
        if !self.has_name() && own == SiteRole::Primary {
            return;
        }
        text.family(
            "cairn_site_role",
            "gauge",
            "Whether the member has this role in a pair of sites.",
        );
        for role in [
            SiteRole::Primary,
            SiteRole::Fenced,
            SiteRole::Superseded,
            SiteRole::Standby,
        ] {
            let labels = format!("role=\"{}\"", role.as_str_name().to_lowercase());
            text.value("cairn_site_role", &labels, f64::from(role == own));
        }
        if let Some(standby) = self.standby.get() {
            standby.write_metrics(text);
        }
    }
}

/// The refusal of a fence because the cluster has another successor.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct OtherSuccessor(String);

/// Reaches the other members of the site before the node has started.
pub(crate) fn peer_client(config: &Config) -> anyhow::Result<peer::Client> {
    let tls = MemberTls::load(config, tls::ExpectedName::Host)?;
    Ok(peer::Client::new(
        tls.peer(),
        config.raft_write_timeout,
        addresses::local_address(config),
    ))
}

fn cluster_id(shared: &Shared) -> String {
    format!("{:x}", shared.settings.cluster_id)
}

pub(crate) async fn status(shared: &Shared) -> anyhow::Result<SiteStatus> {
    let site = &shared.site;
    // Read before the state: a cancellation that has ended by then shows in the role.
    let is_cancelling = site.cancellation.try_read().is_err();
    let state = shared.published.load_full();
    let mut status = match site.standby.get() {
        Some(standby) => standby.status().await?,
        None => describe(&site.config, cluster_id(shared), state).await?,
    };
    status.has_leader = shared.leader() != 0;
    status.is_cancelling = is_cancelling;
    if !site.is_standby {
        let OtherSite { error, rival } = site.other.lock().clone();
        let rival = rival.or_else(|| site.archived_rival.lock().clone());
        let blind =
            error.map(|error| format!("it may not notice a primary at the other site: {error}"));
        let doubled = rival.as_ref().map(|id| {
            format!("cluster {id} accepts writes at the other site too: stop one of the two")
        });
        let blocker =
            find_migration_fence(&shared.published.load()).or(site.missing_setting.lock().clone());
        status.blocks_handover = blocker.is_some();
        status.obstacle = blocker.or(doubled).or(blind).unwrap_or_default();
        status.rival = rival.unwrap_or_default();
        status.members = own_members(shared);
        status.is_loading = site.remote.is_rejoining();
    }
    if let Some(fork) = site.successor.get() {
        status.set_role(SiteRole::Superseded);
        status.successor = Some(fork.clone());
    }
    Ok(status)
}

/// Shows this member's role to the members of its site that are still a standby, and hears of their promotion.
pub(crate) fn peer_router(shared: &Arc<Shared>) -> Router {
    let report = async |State(shared): State<Arc<Shared>>| {
        let status = status(&shared)
            .await
            .map_err(|_| StatusCode::INTERNAL_SERVER_ERROR);
        status.map(|status| Json(serde_json::json!({ "status": status })))
    };
    let own = Arc::clone(shared);
    Router::new()
        .route(standby::REPORT_PATH, get(report))
        .with_state(Arc::clone(shared))
        .merge(standby::announcement_router(move |fork| {
            join_late(Arc::clone(&own), fork)
        }))
}

/// Joins the cluster that this site has become. Without a quorum the client port may stay closed, so no command could do it.
async fn join_late(shared: Arc<Shared>, fork: Fork) -> anyhow::Result<()> {
    ensure!(
        has_missed(&status(&shared).await?, &fork),
        "it belongs to cluster {}",
        cluster_id(&shared)
    );
    let keep_data = true;
    restart_as(&shared, &Record::Joining { fork, keep_data })
}

/// Executes a user's change. The error says what to do.
pub(crate) async fn change(shared: Arc<Shared>, change: Change) -> anyhow::Result<SiteChanged> {
    let mut changed = SiteChanged::default();
    match (change, shared.site.standby.get()) {
        (Change::Promote(request), Some(standby)) => {
            // The process must not restart before the other members are notified.
            let _no_restart = shared.restart_lock.read().await;
            changed = standby.promote(request).await?;
        }
        (Change::Rejoin(request), Some(standby)) => standby.rejoin(request.keep_data).await?,
        (_, Some(_)) => bail!("this is a standby: give the endpoints of the primary"),
        (Change::Promote(request), None) => {
            let own = status(&shared).await?;
            if let Some(successor) = find_abandoned(&own, &request) {
                prepare_return(&shared, &own, &successor, request.without_claim).await?;
            } else {
                changed.fork = Some(find_promotion(own, request.way)?);
                let refusal = find_write_refusal(&shared);
                changed.warnings.extend(
                    refusal.map(|reason| format!("the new cluster accepts no writes: {reason}")),
                );
            }
        }
        (Change::Rejoin(request), None) => rejoin(&shared, request.keep_data).await?,
        (Change::Fence(successor), None) => {
            changed.warnings = Vec::from_iter(check_demotion(&shared, &successor).await?);
            fence(&shared, &successor).await?;
        }
        (Change::TakeOver(successor), None) => fence(&shared, &successor).await?,
        (Change::Unfence(request), None) => {
            unfence(&shared, request.force).await?;
            changed.warnings.extend(find_write_refusal(&shared));
        }
        (Change::Supersede(fork), None) => {
            let own = status(&shared).await?;
            ensure!(
                find_successor(&own, std::slice::from_ref(&fork)).is_some(),
                "the promotion is not one of this cluster"
            );
            // Any writer of the archive can cause this, so it never replaces data.
            let may_clear = false;
            give_way(&shared, fork, may_clear).await?;
        }
    }
    changed.status = Some(status(&shared).await?);
    Ok(changed)
}

/// Restarts a superseded member as a standby with a new copy.
async fn rejoin(shared: &Shared, keep_data: bool) -> anyhow::Result<()> {
    let site = &shared.site;
    let successor = (site.successor.get())
        .context("this is a primary that no site has replaced, so it keeps its data")?;
    ensure!(
        site.has_name(),
        "a standby needs --cairn-site and --cairn-remote: restart this member with them"
    );
    let (own, remote) = (status(shared).await?, &site.remote);
    let Err(error) = remote.check_rejoin(&successor.cluster_id, own.role()).await else {
        let rejoin = Rejoin {
            config: &site.config,
            own,
            log: None,
            keep_data,
        };
        return rejoin.run(remote, |next| restart_as(shared, next)).await;
    };

    // Without a primary, the promotion of a neighbour's copy gives it the data.
    if neighbours::find_copy(shared, successor).await.is_none() {
        ensure!(
            successor.site != own.site,
            describe_own_successor(successor)
        );
        return Err(error);
    }
    let members = own.members;
    restart_as(shared, &Record::Clearing { keep_data, members })
}

/// Restarts a superseded or fenced member as a standby with its own data, which a forced promotion can then use.
async fn prepare_return(
    shared: &Shared,
    own: &SiteStatus,
    successor: &Fork,
    without_claim: bool,
) -> anyhow::Result<()> {
    ensure!(
        shared.site.has_name(),
        "this member has no --cairn-site: start it with the name of its site"
    );
    let remote = &shared.site.remote;
    remote.check_return(own, successor, without_claim).await?;
    if let Some(member) = neighbours::find_copy(shared, successor).await {
        bail!(describe_newer_copy(&member));
    }

    // Only the engine is kept.
    wait_for_replay(shared, shared.settings.request_timeout()).await;
    host::flush(shared).await;
    let seen_revision = shared.site.other_revision.load(Ordering::Relaxed);
    let record = Record::returning(successor, own_members(shared), seen_revision);
    restart_as(shared, &record)
}

/// Waits until the log is applied. Its last entries need an election to count as committed, which gets `patience`.
pub(crate) async fn wait_for_replay(shared: &Shared, patience: Duration) {
    let committed = shared.raft.committed.load(Ordering::Acquire);
    shared.wait_applied(committed).await;
    let (_, last_index) = shared.log.last_synced().unwrap_or_default();
    let _ = timeout(patience, shared.wait_applied(last_index)).await;
}

/// Fails with the advice for a superseded member of the site `own_site`.
fn check_not_replaced(own_site: &str, successor: Option<&Fork>) -> anyhow::Result<()> {
    if let Some(fork @ Fork { site, .. }) = successor {
        ensure!(site != own_site, describe_own_successor(fork));
        bail!(
            "site {site} has replaced this cluster. 'cairn standby rejoin' makes it a standby. If {site} is gone, run \
             'cairn standby promote --abandon {}'",
            fork.cluster_id
        );
    }
    Ok(())
}

/// The promotion that a repeated request has asked for.
fn find_promotion(mut own: SiteStatus, way: Option<Way>) -> anyhow::Result<Fork> {
    check_not_replaced(&own.site, own.successor.as_ref())?;
    let source = match way {
        Some(Way::Token(token)) => token.parse::<Token>().ok().map(|token| token.cluster_id),
        Some(Way::Abandon(cluster_id)) => Some(cluster_id),
        _ => None,
    };
    let is_primary = own.role() == SiteRole::Primary;
    let is_done =
        |fork: &Fork| Some(&fork.source) == source.as_ref() && fork.cluster_id == own.cluster_id;
    let fork = own.forks.pop().filter(is_done).filter(|_| is_primary);
    fork.context("this is no standby: give the endpoints of the site that is to become the primary")
}

/// Why a cluster that has replaced an etcd no longer serves in its place.
pub(crate) fn find_end_of_migration(shared: &Shared) -> Option<String> {
    let fence = Fence::for_return(shared.settings.cluster_id).alarm();
    let alarms = shared.published.load().alarms.of(AlarmType::Corrupt);
    let problem = if alarms.contains(&fence) {
        "'cairn migrate back' has fenced this cluster, so it lacks the later writes of etcd. To migrate again, stop its \
         members, delete their data, and start them"
    } else {
        shared.site.check_primary().err()?;
        "this cluster is fenced for another site: run 'cairn standby status'"
    };
    Some(problem.to_owned())
}

/// Why a primary refuses writes.
fn find_write_refusal(shared: &Shared) -> Option<String> {
    let state = shared.published.load();
    let alarm = [AlarmType::Corrupt, AlarmType::Nospace]
        .into_iter()
        .find(|alarm| state.alarms.is_raised(*alarm));
    let alarm = alarm.map(|alarm| {
        format!(
            "it has the alarm {}. Remove its cause, and run 'cairn alarm disarm'",
            alarm.as_str_name()
        )
    });
    let full = find_full_quota(state.view.size_in_use(), shared.settings.quota_bytes);
    find_migration_fence(&state).or(alarm).or(full)
}

/// Refuses a demotion that no promotion could follow. Returns a warning if the successor cannot be asked.
async fn check_demotion(shared: &Shared, successor: &str) -> anyhow::Result<Option<String>> {
    let (own, answers) = (status(shared).await?, shared.site.remote.ask().await);
    let others: Vec<_> = answers.statuses.iter().map(|(_, status)| status).collect();
    // `fence` answers a repeated request, and one for this site.
    if own.role() != SiteRole::Primary || own.site == successor {
        return Ok(None);
    }
    // A member that has just started, or lacks the site's name, has not heard of its neighbours' settings.
    let voters = neighbours::ask_voters(shared).await;
    let voters = voters.iter().filter(|voter| voter.member != own.member);
    let primary = Vec::from_iter(voters.chain([&own]));
    let obstacles =
        Handover::TwoSteps.find_obstacles(&primary, successor, &others, answers.errors.len());
    ensure!(
        obstacles.is_empty(),
        "{}. The primary is unchanged",
        obstacles.join("; ")
    );
    Ok(others.is_empty().then(|| {
        format!("site {successor} cannot be asked, so it is unchecked, and 'cairn standby cancel' needs --force")
    }))
}

async fn fence(shared: &Arc<Shared>, successor: &str) -> anyhow::Result<()> {
    config::check_site_name(successor).map_err(anyhow::Error::msg)?;
    ensure!(
        successor != shared.site.config.site.name,
        "{successor} is the name of the primary's own site, and a standby needs another one"
    );
    if let Some(Fork { site, .. }) = shared.site.successor.get() {
        let problem = format!("another site, {site}, has replaced this cluster");
        ensure!(site == successor, OtherSuccessor(problem));
    }
    if let Some(problem) = find_migration_fence(&shared.published.load()) {
        bail!(OtherSuccessor(problem));
    }
    match propose_alarm(shared, AlarmAction::Activate, Fence::for_site(successor)).await {
        Err(Error::Fenced) => bail!(OtherSuccessor(format!(
            "the primary is fenced for another site than {successor}. 'cairn standby cancel' there lifts that fence"
        ))),
        result => result.context("the fence may or may not be raised")?,
    }
    info!(successor, "this cluster is fenced for a successor");
    Ok(())
}

async fn unfence(shared: &Arc<Shared>, force: bool) -> anyhow::Result<()> {
    neighbours::look_for_successor(shared).await?;
    check_not_replaced(shared.site.name(), shared.site.successor.get())?;
    let _cancelling = shared.site.cancellation.write().await;
    api::Backend::wait_linearizable(&NodeBackend::new(Arc::clone(shared))).await?;
    let Some(fence) = shared.published.load().alarms.fence() else {
        return find_migration_fence(&shared.published.load())
            .map_or(Ok(()), |problem| Err(anyhow!(problem)));
    };
    if !force {
        check_successor_is_standby(shared, fence).await?;
    }
    propose_alarm(shared, AlarmAction::Deactivate, fence).await?;
    info!("the fence is lifted");
    Ok(())
}

/// A member that does not answer may be the first of a promotion, so all must answer.
async fn check_successor_is_standby(shared: &Shared, fence: Fence) -> anyhow::Result<()> {
    let answers = shared.site.remote.ask().await;
    let mut statuses = answers.statuses.iter();
    let obstacle = statuses.find_map(|(member, status)| {
        let obstacle = match () {
            () if Fence::for_site(&status.site) != fence => "is not the successor",
            () if status.role() != SiteRole::Standby => "is no standby",
            () if status.is_promoting => "is being promoted",
            () if status.has_unfinished_promotion => "has an unfinished promotion",
            () => return None,
        };
        Some(format!("{} {obstacle}", member.endpoint))
    });
    let unasked = (answers.statuses.is_empty()).then(|| "this member has no --cairn-remote".into());
    match obstacle.or(answers.errors.first().cloned()).or(unasked) {
        Some(reason) => Err(anyhow!(
            "the successor may be the primary by now: {reason}. If you know that it was not promoted, and will not be with this token, add --force. \
             If it was promoted and is gone, run 'cairn standby promote --abandon {} --without-claim' here",
            cluster_id(shared)
        )),
        None => Ok(()),
    }
}

async fn propose_alarm(
    shared: &Arc<Shared>,
    action: AlarmAction,
    fence: Fence,
) -> Result<(), Error> {
    let alarm = fence.alarm();
    let request = InternalRaftRequest {
        alarm: Some(AlarmRequest {
            action: action.into(),
            member_id: alarm.member_id,
            alarm: alarm.alarm,
        }),
        ..InternalRaftRequest::default()
    };
    let backend = NodeBackend::new(Arc::clone(shared));
    let caller = api::Caller::server();
    backend.propose_as_caller(&caller, request).await.map(drop)
}

/// The voters of this cluster. They form the new cluster when this site is promoted again.
fn own_members(shared: &Shared) -> Vec<FirstMember> {
    let published = shared.published.load();
    let mut members: Vec<_> = (published.members.iter())
        .filter(|member| !member.is_learner && !member.name.is_empty())
        .map(|member| FirstMember {
            name: member.name.clone(),
            peer_urls: member.peer_urls.clone(),
        })
        .collect();
    members.sort_by(|a, b| a.name.cmp(&b.name));
    members
}

/// Acts on the fork that has replaced this cluster. With `may_clear`, a member that only lacks entries gets a new copy.
async fn give_way(shared: &Arc<Shared>, fork: Fork, may_clear: bool) -> anyhow::Result<()> {
    let site = &shared.site;
    // The other site can show a promotion of this one too. A member joins that when it is notified, and never follows it.
    if fork.site == site.config.site.name {
        return supersede(shared, fork);
    }
    let state = shared.published.load_full();
    let own = describe(&site.config, cluster_id(shared), Arc::clone(&state)).await?;
    let digest = standby::digest(state).await?;
    let can_follow = site.has_name();
    let members = own_members(shared);
    match relate(&own, digest, &fork) {
        // Without the fence, the log may have writes that are not applied yet.
        Relation::Equal if can_follow && own.role() == SiteRole::Fenced => {
            info!(
                site = fork.site,
                "the successor serves; restarting as its standby"
            );
            host::flush(shared).await;
            restart_as(shared, &Record::Demoting(fork, members))
        }
        // The fence changes no key, so a member that lacks only that entry looks equal.
        // A member that has only just started may still get the fence from its own log.
        Relation::Behind | Relation::Equal
            if can_follow
                && own.index < fork.index
                && may_clear
                && !fork.is_forced
                && shared.now() > shared.settings.request_timeout() =>
        {
            info!(
                site = fork.site,
                "this member has missed a switchover; restarting as a standby with a new copy"
            );
            // A cluster that was restored with the ID of the old primary looks the same.
            let keep_data = true;
            restart_as(shared, &Record::Clearing { keep_data, members })
        }
        _ => supersede(shared, fork),
    }
}

/// Stops serving, and keeps the data. Only the first call counts.
fn supersede(shared: &Shared, fork: Fork) -> anyhow::Result<()> {
    if shared.site.successor.set(fork.clone()).is_err() {
        return Ok(());
    }
    warn!(
        site = fork.site,
        revision = fork.revision,
        "another site has replaced this cluster, which now refuses clients"
    );
    // The restart closes the watches, which would otherwise wait here for ever.
    restart_as(shared, &Record::Superseded(fork))
}

/// Gives way to a second primary, and keeps the data. Without the fence, a write during this member's restart could make
/// the others decide differently.
async fn fence_and_give_way(shared: &Arc<Shared>, fork: Fork) -> anyhow::Result<()> {
    raise_fence(shared, &fork).await;
    let may_clear = false;
    give_way(shared, fork, may_clear).await
}

/// Records the next role, and restarts to get it. Only the first call counts.
fn restart_as(shared: &Shared, record: &Record) -> anyhow::Result<()> {
    let mut is_restarting = shared.site.is_restarting.lock();
    if !*is_restarting {
        record.write(&shared.site.config)?;
        *is_restarting = true;
        failpoint::SITE_AFTER_RECORD.hit();
        shared.stop_node(StopReason::NewRole);
    }
    Ok(())
}

/// A member that joins knows no ancestors before its snapshot. It would take one of them for its successor.
fn has_state(shared: &Shared) -> bool {
    shared.published.load().applied.index > 0
}

/// Asks the other site once whether it has replaced this cluster, and acts on that.
pub(crate) async fn look_for_successor(shared: &Arc<Shared>) -> anyhow::Result<()> {
    if !has_state(shared) {
        return Ok(());
    }
    let (site, own_id) = (&shared.site, cluster_id(shared));
    let answers = site.remote.ask().await;
    let others = || answers.statuses.iter().map(|(_, status)| status);
    let highest = others().map(|other| other.revision).max().unwrap_or(0);
    site.other_revision.fetch_max(highest, Ordering::Relaxed);
    let rival = others().find(|other| {
        other.role() == SiteRole::Primary && other.has_leader && other.site != site.name()
    });
    let neighbour = answers.statuses.iter().find(|(_, other)| {
        other.role() != SiteRole::Standby && other.site == site.name() && other.cluster_id == own_id
    });
    let mistake = neighbour.map(|(Member { endpoint, .. }, _)| {
        format!("its --cairn-remote has {endpoint}, which is a member of its own site")
    });
    let is_blind = answers.statuses.is_empty() || answers.is_login_refused;
    let error = (is_blind && !answers.errors.is_empty()).then(|| answers.errors.join("; "));
    *site.other.lock() = OtherSite {
        error: error.or(mistake),
        rival: rival.map(|rival| rival.cluster_id.clone()),
    };

    let mut forks: Vec<Fork> = others().flat_map(|other| other.forks.clone()).collect();
    if answers.is_login_refused {
        forks.extend(site.remote.ask_for_successors(&own_id).await);
    }
    let known = site.successor.get();
    if forks.is_empty() && known.is_none() && rival.is_none() {
        return Ok(());
    }
    let own = status(shared).await?;
    let winner = rival.and_then(|rival| yield_to(&own, rival));
    match (find_successor(&own, &forks), known, winner) {
        (Some(fork), ..) => give_way(shared, fork.clone(), true).await,
        (None, Some(fork), _) => give_way(shared, fork.clone(), false).await,
        (None, None, Some(fork)) => fence_and_give_way(shared, fork).await,
        (None, None, None) => {
            if rival.is_some() {
                shared.site.remote.supersede(&answers, &own.forks).await;
            }
            Ok(())
        }
    }
}

/// The task of a primary's member that looks for a successor.
pub(crate) async fn watch(shared: Arc<Shared>) {
    loop {
        sleep(WATCH_INTERVAL).await;
        if let Err(error) = look_for_successor(&shared).await {
            return shared.fail_node(format_error(&error));
        }
        journal::name_history(&shared).await;
        if let Some(fork) = shared.site.successor.get() {
            raise_fence(&shared, fork).await;
        }
    }
}

/// Stops the members that do not know the successor yet. After a failure, [`watch`] tries again.
async fn raise_fence(shared: &Arc<Shared>, successor: &Fork) {
    if !shared.site.is_fenced.load(Ordering::Acquire) && shared.leader() != 0 {
        let fence = Fence::for_site(&successor.site);
        let _ = propose_alarm(shared, AlarmAction::Activate, fence).await;
    }
}

/// Tells the members that have missed this cluster's promotion about it, until all have started. One that has started
/// is left out: after the loss of its disk it would come back without its votes.
pub(crate) async fn announce_promotion(shared: Arc<Shared>) {
    let forks = state::site::forks(&shared.published.load().view).unwrap_or_default();
    let (Some(fork), Some(transport)) = (forks.last(), shared.transport()) else {
        return;
    };
    while fork.cluster_id == cluster_id(&shared) {
        let is_absent = |first: &&FirstMember| {
            let published = shared.published.load();
            let mut members = published.members.iter();
            first.name != shared.settings.name
                && members.any(|member| member.name == first.name && member.client_urls.is_empty())
        };
        let absent: Vec<_> = fork.members.iter().filter(is_absent).collect();
        if absent.is_empty() {
            return;
        }
        let announce = |member| standby::announce(transport.client(), member, fork);
        futures::future::join_all(absent.into_iter().map(announce)).await;
        sleep(WATCH_INTERVAL).await;
    }
}
