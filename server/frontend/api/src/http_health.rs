//! etcd's health checks over HTTP: `/health`, and `/livez` and `/readyz` for liveness and readiness probes.

use std::collections::HashSet;

use axum::{
    Router,
    extract::{RawQuery, State},
    response::{IntoResponse, Response},
};
use http::{StatusCode, header};
use proto::etcdserverpb::{AlarmMember, AlarmType, RangeRequest};
use serde_json::json;
use state::Error;
use succession::Fence;
use tracing::warn;

use crate::{
    KvBackend,
    caller::Caller,
    endpoints::{CONTENT_TYPE_OPTIONS, PLAIN_TEXT_TYPE, error_response, get},
};

/// Routes `/health`, `/livez` and `/readyz`. Each single check has a path too, such as `/readyz/non_learner`.
pub(crate) fn router<B: KvBackend>(backend: B) -> Router {
    let mut router = Router::new().route("/health", get(health::<B>));
    for (probe_name, checks) in [("livez", LIVEZ), ("readyz", READYZ)] {
        let all_checks = move |State(backend): State<B>, query: RawQuery| async move {
            run_checks(&backend, probe_name, checks, Query::parse(query)).await
        };
        router = router.route(&format!("/{probe_name}"), get(all_checks));
        for check in checks {
            let single_check = move |State(backend): State<B>, query: RawQuery| async move {
                // `exclude` does not apply to a check that is requested by name.
                let query = Query::parse(query).without("exclude");
                run_checks(&backend, probe_name, &[*check], query).await
            };
            router = router.route(
                &format!("/{probe_name}/{}", check.name()),
                get(single_check),
            );
        }
    }
    router.with_state(backend)
}

/// A parsed query string. A key may occur more than once.
struct Query(Vec<(String, String)>);

impl Query {
    fn parse(raw: RawQuery) -> Self {
        let raw = raw.0.unwrap_or_default();
        Self(
            url::form_urlencoded::parse(raw.as_bytes())
                .into_owned()
                .collect(),
        )
    }

    /// All values of a key.
    fn values_of(&self, key: &str) -> HashSet<&str> {
        let Self(pairs) = self;
        pairs
            .iter()
            .filter(|(name, _)| name == key)
            .map(|(_, value)| value.as_str())
            .collect()
    }

    fn without(mut self, key: &str) -> Self {
        self.0.retain(|(name, _)| name != key);
        self
    }

    /// The first value of a key.
    fn first_value(&self, key: &str) -> Option<&str> {
        let Self(pairs) = self;
        let (_, value) = pairs.iter().find(|(name, _)| name == key)?;
        Some(value.as_str())
    }

    fn has(&self, key: &str) -> bool {
        self.first_value(key).is_some()
    }
}

/// Serves `/health`. The query may list alarms to `exclude`, and may make the check `serializable`.
async fn health<B: KvBackend>(State(backend): State<B>, query: RawQuery) -> Response {
    let query = Query::parse(query);
    let serializable = query.first_value("serializable") == Some("true");
    let reason = find_health_problem(&backend, &query.values_of("exclude"), serializable).await;
    let is_healthy = reason.is_none();
    backend.meter().count_health(is_healthy);
    let reason = json!(reason.unwrap_or_default());
    // Keep etcd's field order: some probes compare the body as text.
    let body = format!("{{\"health\":\"{is_healthy}\",\"reason\":{reason}}}");
    if is_healthy {
        ([(header::CONTENT_TYPE, PLAIN_TEXT_TYPE)], body).into_response()
    } else {
        let status = StatusCode::SERVICE_UNAVAILABLE;
        warn!(
            output = body,
            "status-code" = status.as_u16(),
            "/health error"
        );
        error_response(status, body)
    }
}

/// Why this member is unhealthy, if it is. `excluded_alarms` are ignored. A serializable check needs no leader.
async fn find_health_problem<B: KvBackend>(
    backend: &B,
    excluded_alarms: &HashSet<&str>,
    serializable: bool,
) -> Option<String> {
    for alarm in alarms(backend) {
        let name = AlarmType::try_from(alarm.alarm).map_or("UNKNOWN", |alarm| alarm.as_str_name());
        if !excluded_alarms.contains(name) {
            return Some(format!("ALARM {name}"));
        }
    }
    if !serializable && backend.member_state().leader == 0 {
        return Some("RAFT NO LEADER".to_owned());
    }
    if !serializable && let Some(problem) = backend.probe_problem().await {
        return Some(problem);
    }
    let error = read_one_key(backend, serializable).await.err()?;
    Some(format!("RANGE ERROR:{error}"))
}

/// The alarms without the fence between two sites. That makes the linearizable read fail, with a clearer reason.
fn alarms<B: KvBackend>(backend: &B) -> impl Iterator<Item = AlarmMember> {
    let alarms = backend.alarms().into_iter();
    alarms.filter(|alarm| Fence::of_site_alarm(alarm.alarm, alarm.member_id).is_none())
}

/// Runs the cheapest possible read, to find out whether this member can serve reads.
async fn read_one_key<B: KvBackend>(backend: &B, serializable: bool) -> Result<(), Error> {
    let request = RangeRequest {
        keys_only: true,
        limit: 1,
        serializable,
        ..RangeRequest::default()
    };
    backend.range(&Caller::server(), request).await.map(|_| ())
}

/// One check of `/livez` or `/readyz`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Check {
    DataCorruption,
    SerializableRead,
    LinearizableRead,
    NonLearner,
}

const LIVEZ: &[Check] = &[Check::SerializableRead];
const READYZ: &[Check] = &[
    Check::DataCorruption,
    Check::SerializableRead,
    Check::LinearizableRead,
    Check::NonLearner,
];

impl Check {
    fn name(self) -> &'static str {
        match self {
            Self::DataCorruption => "data_corruption",
            Self::SerializableRead => "serializable_read",
            Self::LinearizableRead => "linearizable_read",
            Self::NonLearner => "non_learner",
        }
    }

    async fn run<B: KvBackend>(self, backend: &B, query: &Query) -> Result<(), String> {
        match self {
            Self::DataCorruption => {
                let corrupt = AlarmType::Corrupt as i32;
                if alarms(backend).any(|alarm| alarm.alarm == corrupt) {
                    Err("alarm activated: CORRUPT".to_owned())
                } else {
                    Ok(())
                }
            }
            Self::SerializableRead | Self::LinearizableRead => {
                let serializable = self == Self::SerializableRead;
                if !serializable && let Some(problem) = backend.probe_problem().await {
                    return Err(problem);
                }
                // With this, a member stays behind its load balancer while its site is a standby, or hands over to one.
                let accepts_standby =
                    query.first_value("standby") == Some("true") && !backend.is_superseded();
                match read_one_key(backend, serializable).await {
                    Err(Error::Standby | Error::Fenced) if accepts_standby => Ok(()),
                    result => result.map_err(|error| error.to_string()),
                }
            }
            Self::NonLearner => {
                if backend.member_state().is_learner {
                    Err("not supported for learner".to_owned())
                } else {
                    Ok(())
                }
            }
        }
    }
}

/// Runs the checks that the query does not exclude. The response lists them after a failure, or if `verbose` is set.
async fn run_checks<B: KvBackend>(
    backend: &B,
    probe_name: &'static str,
    checks: &[Check],
    query: Query,
) -> Response {
    let excluded = query.values_of("exclude");
    let mut report = String::new();
    let mut has_failed = false;
    for check in checks {
        let name = check.name();
        if excluded.contains(name) {
            continue;
        }
        let result = check.run(backend, &query).await;
        backend
            .meter()
            .count_probe_check(probe_name, name, result.is_ok());
        match result {
            Ok(()) => report += &format!("[+]{name} ok\n"),
            Err(error) => {
                has_failed = true;
                report += &format!("[-]{name} failed: {error}\n");
            }
        }
    }

    if has_failed {
        let status = StatusCode::SERVICE_UNAVAILABLE;
        // etcd logs this as an error, but it is normal while a member starts or waits for a leader.
        warn!(
            path = format!("/{probe_name}"),
            reason = report,
            "status-code" = status.as_u16(),
            "Health check error"
        );
        return error_response(status, report);
    }

    let headers = [
        (header::CONTENT_TYPE, PLAIN_TEXT_TYPE),
        (CONTENT_TYPE_OPTIONS, "nosniff"),
    ];
    if !query.has("verbose") {
        report.clear();
    }
    (StatusCode::OK, headers, report + "ok\n").into_response()
}
