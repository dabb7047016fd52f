//! What a follower serves: its status and the coordinator's requests on the peer port, and its metrics.
//!
//! The peer port needs no further authorization. A caller that reaches it could as well send raft's messages later.

use std::sync::Arc;

use axum::{
    Json, Router,
    extract::State,
    http::{StatusCode, header},
    response::IntoResponse,
    routing::get,
};
use cutover::{Activity, PATH, Request, Status};
use datadir::role::Migration;
use metrics::Text;
use process::format_error;

use crate::Follower;

impl Follower {
    /// The routes of the peer port.
    pub fn peer_routes(self: &Arc<Self>) -> Router {
        let status = async |State(follower): State<Arc<Self>>| Json(follower.status());
        let routes = Router::new().route(PATH, get(status).post(execute));
        routes.with_state(Arc::clone(self))
    }

    /// The route `/metrics`, and under the operator `/readyz`.
    pub fn metrics_routes(self: &Arc<Self>) -> Router {
        let mut routes = Router::new().route("/metrics", get(metrics_page));
        if self.config.guard.is_some() {
            routes = routes.route("/readyz", get(readiness));
        }
        routes.with_state(Arc::clone(self))
    }
}

/// The route of a member that was promoted. Other followers learn the outcome from it, also after a long downtime.
/// `find_problem` says why its cluster no longer serves.
pub fn promoted_routes(
    name: &str,
    record: Migration,
    find_problem: impl Fn() -> Option<String> + Clone + Send + Sync + 'static,
) -> Router {
    let handover = record.vote.handover.unwrap_or_default();
    let status = Status {
        name: name.to_owned(),
        members: record.members,
        source_urls: record.source_urls,
        clusters: Some(record.clusters),
        activity: Activity::Promoted,
        revision: handover.contents.revision,
        source_revision: handover.contents.revision,
        vote: record.vote,
        ..Status::default()
    };
    // Requests have no effect any more, and get the status too.
    let respond = move || {
        std::future::ready(Json(Status {
            problem: find_problem(),
            ..status.clone()
        }))
    };
    Router::new().route(PATH, get(respond.clone()).post(respond))
}

async fn execute(
    State(follower): State<Arc<Follower>>,
    Json(request): Json<Request>,
) -> Result<Json<Status>, (StatusCode, String)> {
    match follower.execute(request) {
        Ok(()) => Ok(Json(follower.status())),
        Err(error) => Err((StatusCode::CONFLICT, format_error(&error))),
    }
}

/// A pod is ready from just before the pause on. Otherwise the pause would include the wait for the kubelet's probe.
async fn readiness(State(follower): State<Arc<Follower>>) -> (StatusCode, &'static str) {
    let status = follower.status();
    if status.is_prepared || status.vote.is_holding() {
        return (StatusCode::OK, "ok\n");
    }
    let body = "[-]started failed: the member follows an etcd until the cut-over\n\n";
    (StatusCode::SERVICE_UNAVAILABLE, body)
}

async fn metrics_page(State(follower): State<Arc<Follower>>) -> impl IntoResponse {
    let status = follower.status();
    let (last_contact, snapshots) = {
        let progress = follower.progress.lock();
        (progress.last_contact, progress.snapshots)
    };

    let mut text = Text::default();
    text.gauge(
        "cairn_migration_lag_revisions",
        "The number of the source's revisions that the copy lacks.",
        status.lag() as f64,
    );
    text.gauge(
        "cairn_migration_source_contact_age_seconds",
        "The time since the source last answered a linearizable read; infinite before the first.",
        last_contact.map_or(f64::INFINITY, |time| time.elapsed().as_secs_f64()),
    );
    text.gauge(
        "cairn_migration_has_problem",
        "Whether the follower cannot go on; 'cairn migrate status' shows why.",
        f64::from(status.problem.is_some()),
    );
    text.counter(
        "cairn_migration_snapshots_total",
        "The number of snapshots that were requested from the source.",
        snapshots as f64,
    );
    metrics::write_process_metrics(&mut text);
    ([(header::CONTENT_TYPE, metrics::CONTENT_TYPE)], text.0)
}
