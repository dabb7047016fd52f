//! Samples the cluster while the console runs, for the overview and its plots.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::{Duration, Instant},
};

use client::{Member, Members, describe_status};
use futures::future::join_all;
use inspect::{CallError, Cluster, Metrics, Store};
use proto::cairnpb::{SiteRole, SiteStatus};
use proto::etcdserverpb::{self as pb, RangeRequest, StatusResponse};
use tokio::{sync::watch, time::sleep};
use tonic::Code;

pub(crate) const INTERVAL: Duration = Duration::from_secs(2);
/// The plots show five minutes.
const KEPT_POINTS: usize = 150;
/// A member that needs longer counts as unreachable in this sample.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// The newest sample, and the plots up to it.
#[derive(Default)]
pub(crate) struct Picture {
    /// The cluster's member list.
    pub members: Vec<pb::Member>,
    /// The health of each of them, by its ID.
    pub health: BTreeMap<u64, Health>,
    pub endpoints: Vec<Endpoint>,
    /// The roles of the endpoints that belong to one of two sites.
    pub sites: Vec<(String, SiteStatus)>,
    /// Why a linearizable read failed.
    pub read_problem: Option<String>,
    /// The oldest first.
    pub points: VecDeque<Point>,
}

/// What is known of a member.
#[derive(PartialEq)]
pub(crate) enum Health {
    Well,
    /// It runs, and reports this reason.
    Unhealthy(String),
    /// It does not answer from here, but a member that does is connected to it.
    Connected,
    Down,
    Unknown,
}

impl Health {
    /// An etcd stays connected to a peer that is frozen.
    pub fn is_unproven(&self) -> bool {
        matches!(self, Self::Connected | Self::Unknown)
    }
}

/// What one endpoint has answered.
pub(crate) struct Endpoint {
    pub url: String,
    pub status: Result<StatusResponse, String>,
    counters: Option<Counters>,
    metrics: Option<Metrics>,
}

/// The values of the plots at one time; `None` where they could not be measured.
#[derive(Clone, Copy)]
pub(crate) struct Point {
    pub at: Instant,
    pub revisions_per_second: Option<f64>,
    pub requests_per_second: Option<f64>,
    pub read_millis: Option<f64>,
    pub sync_millis: Option<f64>,
}

/// Sums from a member's `/metrics`, which Cairn and etcd both have.
#[derive(Clone, Copy, Default)]
struct Counters {
    kv_requests: f64,
    syncs: f64,
    sync_seconds: f64,
    quota_bytes: f64,
}

pub(crate) struct Monitor(watch::Receiver<Option<Arc<Picture>>>);

impl Monitor {
    pub fn start(cluster: Cluster, members: Members) -> Self {
        let (sender, receiver) = watch::channel(None);
        let cluster = Cluster {
            max_limit_wait: CALL_TIMEOUT,
            ..cluster
        };
        let members = members.with_call_timeout(CALL_TIMEOUT);
        tokio::spawn(async move {
            let mut picture = Arc::default();
            // The loop ends with the console.
            while !sender.is_closed() {
                picture = Arc::new(sample(&cluster, &members, &picture).await);
                sender.send_replace(Some(Arc::clone(&picture)));
                sleep(INTERVAL).await;
            }
        });
        Self(receiver)
    }

    /// Waits only for the very first sample.
    pub async fn picture(&self) -> Arc<Picture> {
        let mut receiver = self.0.clone();
        let newest = receiver.wait_for(Option::is_some).await;
        newest
            .ok()
            .and_then(|picture| picture.clone())
            .unwrap_or_default()
    }
}

impl Picture {
    /// The status of an endpoint if none belongs to a primary that accepts writes.
    pub fn passive_site(&self) -> Option<&SiteStatus> {
        let mut statuses = self.sites.iter().map(|(_, status)| status);
        let first = statuses.clone().next()?;
        statuses
            .all(|status| status.role() != SiteRole::Primary)
            .then_some(first)
    }

    pub fn statuses(&self) -> impl Iterator<Item = &StatusResponse> {
        self.endpoints
            .iter()
            .filter_map(|endpoint| endpoint.status.as_ref().ok())
    }

    pub fn revision(&self) -> Option<i64> {
        self.statuses()
            .filter_map(|status| Some(status.header?.revision))
            .max()
    }
}

impl Endpoint {
    /// etcd reports its quota in the status only from 3.6 on.
    pub fn quota_bytes(&self) -> Option<u64> {
        let reported = self.status.as_ref().ok()?.db_size_quota;
        let quota = self
            .counters
            .map_or(reported, |counters| counters.quota_bytes as i64);
        u64::try_from(quota).ok().filter(|bytes| *bytes > 0)
    }
}

async fn sample(cluster: &Cluster, members: &Members, previous: &Picture) -> Picture {
    let current = members.current().await;
    let endpoints = join_all(current.iter().map(|member| ask_endpoint(members, member)));
    let list = cluster.list_members();
    let (endpoints, list, read, sites) =
        tokio::join!(endpoints, list, time_read(cluster), members.site_statuses());
    let sites = sites
        .statuses
        .into_iter()
        .map(|(member, status)| (member.endpoint, status));
    let list = list.unwrap_or_else(|_| previous.members.clone());
    let health = join_all(
        list.iter()
            .map(|member| find_health(members, &endpoints, member)),
    )
    .await;
    let mut picture = Picture {
        health: list.iter().map(|member| member.id).zip(health).collect(),
        sites: sites
            .filter(|(_, status)| !status.site.is_empty() || status.role() != SiteRole::Primary)
            .collect(),
        members: list,
        endpoints,
        read_problem: read.as_ref().err().map(ToString::to_string),
        points: previous.points.clone(),
    };

    // A member that has restarted counts from zero again, so its difference is left out.
    let increase = |counter: fn(&Counters) -> f64| {
        let increases = picture.endpoints.iter().filter_map(|now| {
            let before = previous
                .endpoints
                .iter()
                .find(|before| before.url == now.url)?;
            Some(counter(&now.counters?) - counter(&before.counters?))
                .filter(|increase| *increase >= 0.0)
        });
        increases.reduce(|a, b| a + b)
    };
    let seconds = previous
        .points
        .back()
        .map(|point| point.at.elapsed().as_secs_f64());
    let per_second = |increase: Option<f64>| Some(increase? / seconds?);
    let revisions = picture
        .revision()
        .zip(previous.revision())
        .map(|(now, before)| (now - before).max(0) as f64);
    let syncs = increase(|counters| counters.sync_seconds).zip(increase(|counters| counters.syncs));
    let point = Point {
        at: Instant::now(),
        revisions_per_second: per_second(revisions),
        requests_per_second: per_second(increase(|counters| counters.kv_requests)),
        read_millis: read.ok().map(|took| took.as_secs_f64() * 1000.0),
        sync_millis: syncs
            .filter(|(_, count)| *count > 0.0)
            .map(|(seconds, count)| seconds * 1000.0 / count),
    };
    picture.points.push_back(point);
    if picture.points.len() > KEPT_POINTS {
        picture.points.pop_front();
    }
    picture
}

async fn ask_endpoint(members: &Members, member: &Member) -> Endpoint {
    let (status, metrics) = tokio::join!(members.status(member), Metrics::fetch(members, member));
    Endpoint {
        url: member.endpoint.clone(),
        status: status.map_err(|error| describe_status(member, &error)),
        counters: metrics.as_ref().map(read_counters),
        metrics,
    }
}

/// The time of a linearizable read, which needs a quorum.
async fn time_read(cluster: &Cluster) -> anyhow::Result<Duration> {
    let began = Instant::now();
    let request = RangeRequest {
        key: "health".into(),
        count_only: true,
        ..RangeRequest::default()
    };
    match cluster.range(request).await {
        // A member checks the permission only after the quorum has answered.
        Err(error) if !matches!(error.downcast_ref(), Some(CallError(status)) if status.code() == Code::PermissionDenied) => {
            Err(error)
        }
        _ => Ok(began.elapsed()),
    }
}

fn read_counters(metrics: &Metrics) -> Counters {
    let sum = |name, label| metrics.sum(name, label).unwrap_or(0.0);
    Counters {
        kv_requests: sum("grpc_server_started_total", "\"etcdserverpb.KV\""),
        syncs: sum("etcd_disk_wal_fsync_duration_seconds_count", ""),
        sync_seconds: sum("etcd_disk_wal_fsync_duration_seconds_sum", ""),
        quota_bytes: sum("etcd_server_quota_backend_bytes", ""),
    }
}

/// A member outside of the endpoints is asked only for its metrics, so it gets no password.
async fn find_health(members: &Members, endpoints: &[Endpoint], member: &pb::Member) -> Health {
    let judge = |reason: Option<&str>, has_leader: bool| {
        reason
            .or((!has_leader).then_some("NoLeader"))
            .map_or(Health::Well, |reason| Health::Unhealthy(reason.to_owned()))
    };
    let mut statuses = endpoints.iter().flat_map(|endpoint| &endpoint.status);
    if let Some(status) =
        statuses.find(|status| status.header.unwrap_or_default().member_id == member.id)
    {
        return judge(
            status
                .errors
                .iter()
                .find_map(|error| contract::health::reason(error)),
            status.leader != 0,
        );
    }
    if let Some(metrics) = Metrics::fetch_listed(members, member).await {
        let raised = metrics
            .series("cairn_member_unhealthy")
            .find(|(_, value)| *value > 0.0);
        return judge(
            raised.and_then(|(labels, _)| labels.split('"').nth(1)),
            metrics.sum("etcd_server_has_leader", "") == Some(1.0),
        );
    }

    let remote = format!("Remote=\"{:x}\"", member.id);
    let witnesses = endpoints.iter().flat_map(|endpoint| &endpoint.metrics);
    match witnesses
        .map(|metrics| metrics.sum("etcd_network_active_peers", &remote) == Some(1.0))
        .max()
    {
        Some(true) => Health::Connected,
        Some(false) => Health::Down,
        None => Health::Unknown,
    }
}
