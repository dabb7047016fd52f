//! etcd's health checks over HTTP: `/health`, and `/livez` and `/readyz` for liveness and readiness probes.

use std::collections::HashSet;

use axum::{
    Router,
    extract::{RawQuery, State},
    response::{IntoResponse, Response},
};
use http::{StatusCode, header};
use proto::etcdserverpb::{AlarmType, RangeRequest};
use serde_json::json;
use tracing::warn;

use crate::{
    Keys,
    caller::Caller,
    endpoints::{NO_SNIFF, TEXT, error_response, get},
};

/// Routes `/health`, `/livez` and `/readyz`. Each single check has a path too, such as `/readyz/non_learner`.
pub(crate) fn router<B: Keys>(backend: B) -> Router {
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

    fn values_of(&self, key: &str) -> HashSet<&str> {
        self.0
            .iter()
            .filter(|(name, _)| name == key)
            .map(|(_, value)| value.as_str())
            .collect()
    }

    fn without(mut self, key: &str) -> Self {
        self.0.retain(|(name, _)| name != key);
        self
    }

    fn has(&self, key: &str) -> bool {
        self.0.iter().any(|(name, _)| name == key)
    }
}

async fn health<B: Keys>(State(backend): State<B>, query: RawQuery) -> Response {
    let query = Query::parse(query);
    let serializable = query
        .0
        .iter()
        .find(|(name, _)| name == "serializable")
        .is_some_and(|(_, value)| value == "true");
    let reason = find_health_problem(&backend, &query.values_of("exclude"), serializable).await;
    backend.meter().health(reason.is_none());
    let is_healthy = reason.is_none();
    let reason = json!(reason.unwrap_or_default());
    // Keep etcd's field order: some probes compare the body as text.
    let body = format!("{{\"health\":\"{is_healthy}\",\"reason\":{reason}}}");
    if is_healthy {
        ([(header::CONTENT_TYPE, TEXT)], body).into_response()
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

async fn find_health_problem<B: Keys>(
    backend: &B,
    excluded: &HashSet<&str>,
    serializable: bool,
) -> Option<String> {
    for alarm in backend.alarms() {
        let name = AlarmType::try_from(alarm.alarm).map_or("UNKNOWN", |alarm| alarm.as_str_name());
        if !excluded.contains(name) {
            return Some(format!("ALARM {name}"));
        }
    }
    if !serializable && backend.member_state().leader == 0 {
        return Some("RAFT NO LEADER".to_owned());
    }
    let error = read_one_key(backend, serializable).await.err()?;
    Some(format!("RANGE ERROR:{error}"))
}

/// The cheapest possible read.
async fn read_one_key<B: Keys>(backend: &B, serializable: bool) -> Result<(), state::Error> {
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

    async fn run<B: Keys>(self, backend: &B) -> Result<(), String> {
        match self {
            Self::DataCorruption => {
                let corrupt = AlarmType::Corrupt as i32;
                if backend.alarms().iter().any(|alarm| alarm.alarm == corrupt) {
                    Err("alarm activated: CORRUPT".to_owned())
                } else {
                    Ok(())
                }
            }
            Self::SerializableRead => read_one_key(backend, true).await.map_err(|e| e.to_string()),
            Self::LinearizableRead => read_one_key(backend, false)
                .await
                .map_err(|e| e.to_string()),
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

async fn run_checks<B: Keys>(
    backend: &B,
    probe_name: &'static str,
    checks: &[Check],
    query: Query,
) -> Response {
    let excluded = query.values_of("exclude");
    let mut lines = String::new();
    let mut has_failed = false;
    for check in checks {
        let name = check.name();
        if excluded.contains(name) {
            continue;
        }
        let result = check.run(backend).await;
        backend.meter().check(probe_name, name, result.is_ok());
        match result {
            Ok(()) => lines += &format!("[+]{name} ok\n"),
            Err(error) => {
                has_failed = true;
                lines += &format!("[-]{name} failed: {error}\n");
            }
        }
    }

    if has_failed {
        let status = StatusCode::SERVICE_UNAVAILABLE;
        // etcd logs this as an error, but it is normal while a member starts or waits for a leader.
        warn!(
            path = format!("/{probe_name}"),
            reason = lines,
            "status-code" = status.as_u16(),
            "Health check error"
        );
        return error_response(status, lines);
    }

    let headers = [(header::CONTENT_TYPE, TEXT), (NO_SNIFF, "nosniff")];
    if !query.has("verbose") {
        lines.clear();
    }
    (StatusCode::OK, headers, lines + "ok\n").into_response()
}
