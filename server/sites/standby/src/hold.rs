//! Each member's part in a promotion. The member that leads it sends these requests to the peer ports, also to its own.
//!
//! A member takes part in one attempt at a time, and that is in its memory. It records only that it was stopped at a
//! fence, which the primary must then keep. The first step that cannot be undone is the record of a member that has the
//! state at the fork. Only after it may a member give up its data.
//!
//! The peer port needs no further authorization. A caller that reaches it could as well send raft's messages later.

use std::{sync::Arc, time::Duration};

use anyhow::{Context, anyhow, bail, ensure};
use axum::{
    Json, Router,
    body::Bytes,
    extract::State,
    http::StatusCode,
    routing::{get, post},
};
use datadir::role::{Following, Record};
use process::format_error;
use prost::Message;
use proto::cairnpb::{FirstMember, FollowResponse, Fork, SiteStatus};
use serde::{Deserialize, Serialize};
use serde_json::json;
use succession::{
    Token,
    fork::{Relation, relate},
};
use tokio::{
    task::AbortHandle,
    time::{Instant, sleep},
};
use tracing::warn;

use crate::{
    Standby, digest, find_migration_fence,
    role::new_cluster,
    standby::{Control, initial_cluster},
};

const PATH: &str = "/cairn/standby";
/// On the peer port of a member with any role, a GET of this path returns JSON with its `status`.
pub const REPORT_PATH: &str = "/cairn/site";
/// A member that needs longer to answer counts as down.
pub(crate) const PEER_TIMEOUT: Duration = Duration::from_secs(2);
/// An attempt ends after this time without a request, because the member that led it has stopped.
pub(crate) const HOLD_TIMEOUT: Duration = Duration::from_secs(15);
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A request to a member of a standby. Numbers name the attempt.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Request {
    /// Take part in an attempt, and report. It is repeated to poll. The list must be the member's own, unless it is empty.
    Reserve(u64, Vec<FirstMember>),
    /// Receive entries up to a goal, apply them, and stop.
    Drain(u64, Goal),
    /// Follow again.
    Release(u64),
    /// Become the first member of a fork.
    Begin(u64, Fork),
    /// Become a member of a fork that has its first member, with or without data.
    Join(Fork),
    /// Send the entries after this index, as a `FollowResponse`.
    Entries(u64),
}

/// Up to where a member receives entries.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Goal {
    /// The state with this token.
    Token(String),
    /// All that these feeds have.
    Rest { journal: bool, archive: bool },
    /// The entry at this index, from the member with these peer URLs.
    Peer(u64, Vec<String>),
}

/// The response to all requests but [`Request::Entries`]. At [`REPORT_PATH`], a member that is no standby sends
/// only `status`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Report {
    pub status: SiteStatus,
    /// The digest of the state, once the member has stopped at it.
    pub digest: Option<u32>,
    pub warnings: Vec<String>,
    /// The members that it would form a cluster with, and those in its flag.
    pub members: Vec<FirstMember>,
    pub initial_cluster: Vec<FirstMember>,
    /// Why a cluster with it would accept no writes.
    pub refusal: Option<String>,
    pub has_migration_fence: bool,
    pub record: Following,
}

/// A member's part in an attempt.
pub(crate) struct Hold {
    attempt: u64,
    last_request: Instant,
    drain: Option<AbortHandle>,
    drained: Option<Report>,
    /// Whether the attempt is over for this member, in one way or the other.
    is_ending: bool,
}

/// Sends a request to a member, and returns the response's body.
pub(crate) async fn send(
    peers: &peer::Client,
    urls: &[String],
    request: &Request,
) -> anyhow::Result<Bytes> {
    let response = peers.post(urls, PATH, serde_json::to_vec(request)?).await;
    response.map_err(anyhow::Error::msg)
}

/// Tells a member that has missed its promotion about it. Only a member that has the fork's state may call this.
///
/// # Errors
/// The member is down, or has other data.
pub async fn announce(
    peers: &peer::Client,
    member: &FirstMember,
    fork: &Fork,
) -> anyhow::Result<()> {
    send(peers, &member.peer_urls, &Request::Join(fork.clone()))
        .await
        .map(drop)
}

/// The route by which a member that is no standby hears [`announce`].
pub fn announcement_router<F: Future<Output = anyhow::Result<()>> + Send + 'static>(
    join: impl Fn(Fork) -> F + Clone + Send + Sync + 'static,
) -> Router {
    let serve = move |body: Bytes| async move {
        let served = match serde_json::from_slice(&body) {
            Ok(Request::Join(fork)) => join(fork).await,
            _ => Err(anyhow!("it is no standby")),
        };
        served.map_err(|error| (StatusCode::CONFLICT, format_error(&error)))
    };
    Router::new().route(PATH, post(serve))
}

impl Standby {
    /// The routes of the peer port.
    pub fn peer_router(self: &Arc<Self>) -> Router {
        let serve = async |State(standby): State<Arc<Self>>, body: Bytes| {
            // A task of its own, so that a caller that hangs up cannot stop it halfway.
            let served =
                tokio::spawn(async move { standby.serve(serde_json::from_slice(&body)?).await });
            let served = served.await.unwrap_or_else(|panic| Err(panic.into()));
            served.map_err(|error| (StatusCode::CONFLICT, format_error(&error)))
        };
        let report = async |State(standby): State<Arc<Self>>| {
            let status = standby
                .status()
                .await
                .map_err(|_| StatusCode::INTERNAL_SERVER_ERROR);
            status.map(|status| Json(standby.report_with(status)))
        };
        // The operator asks each port for this, to see which certificates it accepts.
        let version = json!({ "etcdserver": state::version::SERVER.to_string(), "etcdcluster": "not_decided" });
        Router::new()
            .route("/version", get(version.to_string()))
            .route(PATH, post(serve))
            .route(REPORT_PATH, get(report))
            .with_state(Arc::clone(self))
    }

    pub(crate) fn is_held(&self) -> bool {
        self.hold.lock().is_some()
    }

    async fn serve(self: Arc<Self>, request: Request) -> anyhow::Result<Vec<u8>> {
        match request {
            Request::Reserve(attempt, members) => {
                if !self.is_held() {
                    self.check_restart().await?;
                }
                self.reserve(attempt, &members)?;
            }
            Request::Drain(attempt, goal) => self.begin_drain(attempt, goal)?,
            Request::Release(attempt) => {
                self.release(attempt).await?;
                self.remember(|following| {
                    _ = following.stopped_by.take_if(|(by, _)| *by == attempt)
                })?;
            }
            Request::Begin(attempt, fork) => self.begin_fork(attempt, fork)?,
            Request::Join(fork) => self.join_fork(fork).await?,
            Request::Entries(after) => {
                let entries = self.log.read(after, self.log.extent().last_index()).await?;
                let mut response = FollowResponse::default();
                response.entries.extend(entries);
                return Ok(response.encode_to_vec());
            }
        }
        let drained = (self.hold.lock().as_ref()).and_then(|hold| hold.drained.clone());
        let report = match drained {
            Some(report) => report,
            None => self.report_with(self.status().await?),
        };
        Ok(serde_json::to_vec(&report)?)
    }

    fn report_with(&self, status: SiteStatus) -> Report {
        Report {
            status,
            members: self.members(),
            initial_cluster: initial_cluster(&self.config),
            refusal: self.find_refusal(),
            has_migration_fence: find_migration_fence(&self.host.state()).is_some(),
            record: self.following(),
            ..Report::default()
        }
    }

    fn reserve(self: &Arc<Self>, attempt: u64, members: &[FirstMember]) -> anyhow::Result<()> {
        ensure!(
            members.is_empty() || members == self.members(),
            "it has another list of members. Give all the same --initial-cluster, or name the members with --members"
        );
        let mut hold = self.hold.lock();
        match &mut *hold {
            Some(hold) if hold.attempt == attempt && !hold.is_ending => {
                hold.last_request = Instant::now()
            }
            Some(_) => {
                bail!("another promotion is in progress. If that has died, wait {HOLD_TIMEOUT:?}")
            }
            None => {
                *hold = Some(Hold {
                    attempt,
                    last_request: Instant::now(),
                    drain: None,
                    drained: None,
                    is_ending: false,
                });
                tokio::spawn(Arc::clone(self).release_when_abandoned(attempt));
            }
        }
        Ok(())
    }

    async fn release_when_abandoned(self: Arc<Self>, attempt: u64) {
        while let Ok(last_request) = self.with_hold(attempt, |hold| hold.last_request) {
            if last_request.elapsed() >= HOLD_TIMEOUT {
                warn!("a promotion was not completed; following the primary again");
                let _ = self.release(attempt).await;
            }
            tokio::time::sleep_until(last_request + HOLD_TIMEOUT).await;
        }
    }

    fn with_hold<T>(&self, attempt: u64, work: impl FnOnce(&mut Hold) -> T) -> anyhow::Result<T> {
        let mut hold = self.hold.lock();
        let hold = hold
            .as_mut()
            .filter(|hold| hold.attempt == attempt && !hold.is_ending);
        hold.map(work)
            .context("it has restarted, or the promotion took too long")
    }

    async fn release(&self, attempt: u64) -> anyhow::Result<()> {
        self.with_hold(attempt, Hold::end)?;
        self.log.set_closed(false).await?;
        self.control.send_replace(Control::default());
        *self.hold.lock() = None;
        Ok(())
    }

    fn begin_drain(self: &Arc<Self>, attempt: u64, goal: Goal) -> anyhow::Result<()> {
        self.with_hold(attempt, |hold| {
            hold.drain.take().inspect(AbortHandle::abort);
            let earlier = hold.drained.take().unwrap_or_default();
            let standby = Arc::clone(self);
            let drain = tokio::spawn(async move {
                match standby.drain(attempt, goal, earlier.warnings).await {
                    Ok(report) => {
                        _ = standby.with_hold(attempt, |hold| hold.drained = Some(report))
                    }
                    Err(error) => warn!(
                        error = format_error(&error),
                        "could not prepare for the promotion"
                    ),
                }
            });
            hold.drain = Some(drain.abort_handle());
        })
    }

    async fn drain(
        &self,
        attempt: u64,
        goal: Goal,
        mut warnings: Vec<String>,
    ) -> anyhow::Result<Report> {
        if let Goal::Token(token) = &goal
            && self.delay_millis() > 0
        {
            self.wait_for_fence(token.parse::<Token>().map_err(anyhow::Error::msg)?.fence)
                .await?;
        }
        self.control.send_replace(Control {
            stops_feeds: !matches!(goal, Goal::Token(_)),
            skips_delay: true,
        });
        self.log.set_closed(false).await?;
        match goal {
            Goal::Token(token) => {
                while self.status().await?.token != token {
                    sleep(POLL_INTERVAL).await;
                }
            }
            Goal::Rest { journal, archive } => {
                warnings.extend(self.read_rest(journal, archive).await)
            }
            // A member that cannot catch up gets a snapshot later.
            Goal::Peer(index, urls) => _ = self.catch_up(index, &urls).await,
        }
        let (status, digest) = self.stop_following().await?;

        // The report lets another member be promoted. After a crash, this one must still object to `cancel`.
        self.remember(|following| {
            following.was_stopped = true;
            if !status.token.is_empty() && !following.is_stopped_at(&status.token) {
                following.stopped_by = Some((attempt, status.token.clone()));
            }
        })?;
        Ok(Report {
            digest: Some(digest),
            warnings,
            ..self.report_with(status)
        })
    }

    async fn catch_up(&self, index: u64, urls: &[String]) -> anyhow::Result<()> {
        while !self.needs_base() && self.log.extent().last_index() < index {
            let request = Request::Entries(self.log.extent().last_index());
            let entries = FollowResponse::decode(send(&self.peers, urls, &request).await?)?.entries;
            ensure!(!entries.is_empty(), "its log begins later");
            self.log.append(entries).await?;
        }
        Ok(())
    }

    /// Applies what was received, and makes that state final and durable. Returns its status and digest.
    async fn stop_following(&self) -> anyhow::Result<(SiteStatus, u32)> {
        self.control.send_replace(Control {
            stops_feeds: true,
            skips_delay: true,
        });
        self.log.set_closed(true).await?;
        self.finish_replay().await;
        Ok((self.status().await?, digest(self.host.state()).await?))
    }

    fn begin_fork(&self, attempt: u64, fork: Fork) -> anyhow::Result<()> {
        new_cluster(&fork, &self.config.name)?;
        self.with_hold(attempt, |hold| {
            let report = hold.drained.as_ref().context("it has not stopped")?;
            ensure!(
                report.is_at(&fork),
                "it does not have the state at the fork"
            );
            hold.end();
            Ok(())
        })??;
        self.restart_as(&Record::Promoting(fork))
    }

    async fn join_fork(&self, fork: Fork) -> anyhow::Result<()> {
        new_cluster(&fork, &self.config.name)?;
        let (source, site) = (self.source(), self.site());
        ensure!(
            fork.site == site
                && (source.is_empty() || source == fork.source || self.applied() == 0),
            "it follows cluster {source} at site {site}"
        );
        let drained = self.hold.lock().as_mut().and_then(|hold| {
            hold.end();
            hold.drained.take()
        });
        let (status, digest) = match drained {
            Some(Report {
                status,
                digest: Some(digest),
                ..
            }) if !self.has_moved_from(&status) => (status, digest),
            _ => self.stop_following().await?,
        };
        // The indexes of another log say nothing about what the fork has.
        let has_diverged = self.following().has_diverged;
        self.restart_as(&match relate(&status, digest, &fork) {
            Relation::Equal if !status.differs && status.index > 0 => Record::Promoting(fork),
            relation => Record::Joining {
                fork,
                keep_data: relation == Relation::Ahead || has_diverged,
            },
        })
    }

    /// Whether the state can have changed since it had this status, because the attempt was given up.
    fn has_moved_from(&self, status: &SiteStatus) -> bool {
        !self.log.extent().is_closed || self.applied() != status.index
    }
}

impl Hold {
    fn end(&mut self) {
        self.is_ending = true;
        self.drain.take().inspect(AbortHandle::abort);
    }
}

impl Report {
    /// Whether the member has stopped at the state of a fork.
    pub fn is_at(&self, fork: &Fork) -> bool {
        let is_equal = |digest| relate(&self.status, digest, fork) == Relation::Equal;
        self.status.cluster_id == fork.source && self.digest.is_some_and(is_equal)
    }
}
