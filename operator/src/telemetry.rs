//! The operator's metrics, and its liveness and readiness endpoints.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{self, Poll},
    time::Duration,
};

use axum::{Router, http::StatusCode, routing::get};
use crds::{
    EtcdClusterStatus,
    status::{Phase, condition},
};
use futures::{FutureExt, future::BoxFuture};
use http::{Request, Response};
use parking_lot::Mutex;
use prometheus_client::{
    encoding::{EncodeLabelSet, text::encode},
    metrics::{
        counter::Counter,
        family::Family,
        gauge::Gauge,
        histogram::{Histogram, exponential_buckets},
    },
    registry::{Metric, Registry},
};
use spans::attribute;
use tower::{Layer, Service};

/// The metrics. Clones share them.
#[derive(Clone)]
pub struct Telemetry(Arc<Inner>);

struct Inner {
    registry: Registry,
    leader: Gauge,
    reconciles: Family<ResultLabel, Counter>,
    reconcile_durations: Histogram,
    steps: Family<StepLabel, Counter>,
    rules: Family<RuleLabel, Counter>,
    api_requests: Family<RequestLabel, Counter>,
    clusters_by_phase: Family<PhaseLabel, Gauge>,
    members: Family<ClusterLabel, Gauge>,
    ready_members: Family<ClusterLabel, Gauge>,
    conditions: Family<ConditionLabel, Gauge>,
    operation_start_times: Family<ClusterLabel, Gauge>,
    next_base_backup_times: Family<ClusterLabel, Gauge>,
    resident_memory_bytes: Gauge,
    /// The phase of each cluster, by namespace and name.
    phase_by_cluster: Mutex<HashMap<(String, String), Phase>>,
    is_ready: AtomicBool,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct ResultLabel {
    result: String,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct StepLabel {
    step: String,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct RuleLabel {
    rule: &'static str,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct RequestLabel {
    method: String,
    code: String,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct PhaseLabel {
    phase: String,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct ClusterLabel {
    namespace: String,
    name: String,
}

impl ClusterLabel {
    /// The labels for one of the operator's conditions. Returns `None` for a condition that another controller added,
    /// because the number of those is unbounded.
    fn with_condition(&self, condition: &str) -> Option<ConditionLabel> {
        condition::ALL.contains(&condition).then(|| ConditionLabel {
            namespace: self.namespace.clone(),
            name: self.name.clone(),
            condition: condition.to_owned(),
        })
    }
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct ConditionLabel {
    namespace: String,
    name: String,
    condition: String,
}

impl Default for Telemetry {
    fn default() -> Self {
        Self::new()
    }
}

impl Telemetry {
    /// Registers all metrics.
    pub fn new() -> Self {
        let mut registry = Registry::with_prefix("cairn_operator");
        // 14 buckets that double from 5 ms to about 41 s.
        let reconcile_durations = Histogram::new(exponential_buckets(0.005, 2.0, 14));
        let inner = Inner {
            leader: register(
                &mut registry,
                "leader",
                "Whether this operator holds the lease",
            ),
            reconciles: register(&mut registry, "reconciles", "Reconciliations by result"),
            reconcile_durations: {
                registry.register(
                    "reconcile_duration_seconds",
                    "Duration of a reconciliation",
                    reconcile_durations.clone(),
                );
                reconcile_durations
            },
            steps: register(&mut registry, "steps", "Steps that were started"),
            rules: register(
                &mut registry,
                "rules",
                "Reconciliation passes by the deciding planner rule",
            ),
            api_requests: register(&mut registry, "api_requests", "Requests to the API server"),
            clusters_by_phase: register(&mut registry, "clusters", "Clusters by phase"),
            members: register(
                &mut registry,
                "cluster_members",
                "Voting members of a cluster",
            ),
            ready_members: register(
                &mut registry,
                "cluster_ready_members",
                "Voting members of a cluster that are ready",
            ),
            conditions: register(
                &mut registry,
                "cluster_condition",
                "Whether a condition of a cluster is True",
            ),
            operation_start_times: register(
                &mut registry,
                "cluster_operation_start_time_seconds",
                "Start time of the current operation as Unix time; 0 if there is none",
            ),
            next_base_backup_times: register(
                &mut registry,
                "cluster_next_base_time_seconds",
                "When the next base of a cluster's backup is due as Unix time; 0 if none is",
            ),
            resident_memory_bytes: register(
                &mut registry,
                "resident_memory_bytes",
                "Resident memory of the operator",
            ),
            registry,
            phase_by_cluster: Mutex::default(),
            is_ready: AtomicBool::new(false),
        };

        let telemetry = Self(Arc::new(inner));
        // Export a zero for each phase from the start.
        telemetry.set_phase_gauges(&HashMap::new());
        telemetry
    }

    /// Counts a reconciliation.
    pub fn record_reconciliation(&self, result: &str, duration: Duration) {
        let label = ResultLabel {
            result: result.to_owned(),
        };
        self.0.reconciles.get_or_create(&label).inc();
        self.0.reconcile_durations.observe(duration.as_secs_f64());
    }

    /// Counts a step.
    pub fn record_step(&self, step: &str) {
        let label = StepLabel {
            step: step.to_owned(),
        };
        self.0.steps.get_or_create(&label).inc();
    }

    /// Counts a reconciliation pass under the planner rule that chose its step.
    pub fn record_rule(&self, rule: &'static str) {
        self.0.rules.get_or_create(&RuleLabel { rule }).inc();
    }

    /// Updates the metrics of a cluster from its status.
    pub fn record_cluster(&self, namespace: &str, name: &str, status: &EtcdClusterStatus) {
        let label = ClusterLabel {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        };
        // The members of a standby do not vote, and must not look like a cluster without a quorum.
        let is_standby = status
            .replication
            .as_ref()
            .is_some_and(|site| site.role == crds::replication::SiteRole::Standby);
        let voting = |count: i32| if is_standby { 0 } else { count.into() };
        self.0
            .members
            .get_or_create(&label)
            .set(voting(status.replicas));
        self.0
            .ready_members
            .get_or_create(&label)
            .set(voting(status.ready_replicas));

        for reported in &status.conditions {
            if let Some(label) = label.with_condition(&reported.type_) {
                let is_true = reported.status == "True";
                self.0.conditions.get_or_create(&label).set(is_true.into());
            }
        }
        // The series of the backup condition exists only while backups are due, because 0 fires an alert.
        let backups = status.condition(condition::BACKUP_HEALTHY);
        if backups.is_none_or(|backups| backups.reason == planner::message::Reason::Standby)
            && let Some(label) = label.with_condition(condition::BACKUP_HEALTHY)
        {
            self.0.conditions.remove(&label);
        }

        let started_at = status
            .operation
            .as_ref()
            .map_or(0, |operation| operation.started_at.0.as_second());
        self.0
            .operation_start_times
            .get_or_create(&label)
            .set(started_at);
        let next_base_backup_at = status
            .backup
            .as_ref()
            .and_then(|backup| backup.next_base.as_ref())
            .map_or(0, |time| time.0.as_second());
        self.0
            .next_base_backup_times
            .get_or_create(&label)
            .set(next_base_backup_at);

        if let Some(phase) = status.phase {
            let mut phase_by_cluster = self.0.phase_by_cluster.lock();
            phase_by_cluster.insert((label.namespace, label.name), phase);
            self.set_phase_gauges(&phase_by_cluster);
        }
    }

    /// Drops the metrics of a deleted cluster.
    pub fn forget_cluster(&self, namespace: &str, name: &str) {
        let label = ClusterLabel {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        };
        self.0.members.remove(&label);
        self.0.ready_members.remove(&label);
        self.0.operation_start_times.remove(&label);
        self.0.next_base_backup_times.remove(&label);
        for condition_type in condition::ALL {
            if let Some(condition_label) = label.with_condition(condition_type) {
                self.0.conditions.remove(&condition_label);
            }
        }
        let mut phase_by_cluster = self.0.phase_by_cluster.lock();
        phase_by_cluster.remove(&(label.namespace, label.name));
        self.set_phase_gauges(&phase_by_cluster);
    }

    /// Sets the number of clusters in each phase, including the phases that have none.
    fn set_phase_gauges(&self, phase_by_cluster: &HashMap<(String, String), Phase>) {
        for phase in Phase::ALL {
            let count = phase_by_cluster
                .values()
                .filter(|current| **current == phase)
                .count();
            let label = PhaseLabel {
                phase: format!("{phase:?}"),
            };
            let count = i64::try_from(count).unwrap_or(i64::MAX);
            self.0.clusters_by_phase.get_or_create(&label).set(count);
        }
    }

    /// Records that this process holds the Lease, which it does until it exits.
    pub fn record_leadership(&self) {
        self.0.leader.set(1);
    }

    /// Makes `/readyz` report success.
    pub fn mark_ready(&self) {
        self.0.is_ready.store(true, Ordering::Relaxed);
    }

    /// Encodes all metrics as OpenMetrics text.
    pub fn text(&self) -> String {
        if let Some(bytes) = resident_memory() {
            self.0.resident_memory_bytes.set(bytes);
        }
        let mut text = String::new();
        // Writing into a String cannot fail.
        let _ = encode(&mut text, &self.0.registry);
        text
    }

    /// `/metrics`, `/livez` and `/readyz`.
    pub fn router(&self) -> Router {
        let metrics = self.clone();
        let readiness = self.clone();
        let content_type = "application/openmetrics-text; version=1.0.0; charset=utf-8";
        Router::new()
            .route(
                "/metrics",
                get(move || async move { ([("content-type", content_type)], metrics.text()) }),
            )
            .route("/livez", get(|| async { "ok\n" }))
            .route(
                "/readyz",
                get(move || async move {
                    if readiness.0.is_ready.load(Ordering::Relaxed) {
                        (StatusCode::OK, "ok\n")
                    } else {
                        (
                            StatusCode::SERVICE_UNAVAILABLE,
                            "the operator is starting\n",
                        )
                    }
                }),
            )
    }
}

/// Creates a metric and registers it.
fn register<M: Metric + Clone + Default>(registry: &mut Registry, name: &str, help: &str) -> M {
    let metric = M::default();
    registry.register(name, help, metric.clone());
    metric
}

/// The resident memory of this process, in bytes.
fn resident_memory() -> Option<i64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:"))?;
    let kibibytes: i64 = line.split_whitespace().next()?.parse().ok()?;
    kibibytes.checked_mul(1024)
}

/// Counts the requests of a client.
#[derive(Clone)]
pub struct RequestCounterLayer(pub Telemetry);

/// A client whose requests are counted.
#[derive(Clone)]
pub struct RequestCounter<S> {
    inner: S,
    telemetry: Telemetry,
}

impl<S> Layer<S> for RequestCounterLayer {
    type Service = RequestCounter<S>;

    fn layer(&self, inner: S) -> Self::Service {
        RequestCounter {
            inner,
            telemetry: self.0.clone(),
        }
    }
}

impl<S, A, B> Service<Request<A>> for RequestCounter<S>
where
    S: Service<Request<A>, Response = Response<B>>,
    S::Future: Send + 'static,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<S::Response, S::Error>>;

    fn poll_ready(&mut self, context: &mut task::Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<A>) -> Self::Future {
        let method = request.method().to_string();
        let uri = request.uri().clone();
        let api_requests = self.telemetry.0.api_requests.clone();
        let response_future = self.inner.call(request);
        async move {
            // The span starts inside this future, because only the future runs in the caller's task and trace.
            let span = spans::request(|| {
                let path = attribute("url.path", uri.path().to_owned());
                let http_method = attribute("http.request.method", method.clone());
                (method.clone(), [http_method, path])
            });
            let result = response_future.await;
            let code = match &result {
                Ok(response) => response.status().as_str().to_owned(),
                Err(_) => "error".to_owned(),
            };
            if let Ok(response) = &result {
                let code = i64::from(response.status().as_u16());
                span.add_attribute(|| attribute("http.response.status_code", code));
            }
            api_requests
                .get_or_create(&RequestLabel { method, code })
                .inc();
            result
        }
        .boxed()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn deleted_cluster_leaves_no_series() {
        let telemetry = Telemetry::new();
        let status = EtcdClusterStatus {
            phase: Some(Phase::Running),
            replicas: 3,
            ..EtcdClusterStatus::default()
        };
        telemetry.record_cluster("prod", "db", &status);
        let series = r#"cairn_operator_cluster_members{namespace="prod",name="db"} 3"#;
        let running = r#"cairn_operator_clusters{phase="Running"} "#;
        assert!(telemetry.text().contains(series), "{}", telemetry.text());
        assert!(telemetry.text().contains(&format!("{running}1")));
        telemetry.forget_cluster("prod", "db");
        assert!(!telemetry.text().contains("prod"));
        assert!(telemetry.text().contains(&format!("{running}0")));
    }

    /// The reference page must have a row for each metric family: its name (with `_total` for a counter), its labels
    /// and its help text.
    #[test]
    fn every_metric_is_documented() {
        // Record a value in each family, so that its labels appear in the output.
        let telemetry = Telemetry::new();
        let status = serde_json::from_value(json!({
            "phase": "Running",
            "conditions": [{
                "type": condition::READY, "status": "True", "reason": "", "message": "",
                "lastTransitionTime": "2026-01-01T00:00:00Z",
            }],
        }));
        telemetry.record_cluster("prod", "db", &status.unwrap());
        telemetry.record_reconciliation("success", Duration::ZERO);
        telemetry.record_step("Hold");
        telemetry.record_rule("ScaleOut");
        // API requests have no `record_` method, because the client's middleware counts them.
        let request = RequestLabel {
            method: String::new(),
            code: String::new(),
        };
        telemetry.0.api_requests.get_or_create(&request).inc();

        // Build the expected rows from the OpenMetrics text.
        let text = telemetry.text();
        let mut rows = Vec::new();
        for family in text.split("# HELP ").skip(1) {
            let (head, series) = family.split_once("\n").unwrap();
            let (name, help) = head.split_once(' ').unwrap();
            let is_counter = series.starts_with(&format!("# TYPE {name} counter"));
            let first_sample = series.lines().find(|line| !line.starts_with('#')).unwrap();
            let labels = first_sample
                .split_once('{')
                .map_or("", |(_, labels)| labels);
            let labels: Vec<String> = labels
                .split("\",")
                .filter_map(|label| label.split_once('='))
                .map(|(label, _)| label)
                // `le` is the bucket bound of a histogram.
                .filter(|label| *label != "le")
                .map(|label| format!("`{label}`"))
                .collect();
            let suffix = if is_counter { "_total" } else { "" };
            let help = help.trim_end_matches('.');
            rows.push(format!(
                "| `{name}{suffix}` | {} | {help} |",
                labels.join(", ")
            ));
        }

        let page = include_str!("../../docs/reference/operator-metrics.md");
        let documented: Vec<&str> = page
            .lines()
            // The server's tests check the archiver's metrics.
            .filter(|line| line.starts_with("| `") && !line.starts_with("| `cairn_backup_"))
            .collect();
        assert_eq!(
            documented,
            rows,
            "docs/reference/operator-metrics.md wants these rows:\n{}",
            rows.join("\n")
        );
    }

    #[test]
    fn unknown_backups_are_zero_except_on_a_standby() {
        let telemetry = Telemetry::new();
        let label = ClusterLabel {
            namespace: "prod".into(),
            name: "db".into(),
        };
        let label = label.with_condition(condition::BACKUP_HEALTHY).unwrap();
        for (reason, expected) in [("RequestRefused", Some(0)), ("Standby", None)] {
            let status = serde_json::from_value(json!({ "conditions": [{
                "type": condition::BACKUP_HEALTHY, "status": "Unknown", "reason": reason, "message": "",
                "lastTransitionTime": "2026-01-01T00:00:00Z",
            }] }));
            telemetry.record_cluster("prod", "db", &status.unwrap());
            assert_eq!(
                telemetry.0.conditions.get(&label).map(|gauge| gauge.get()),
                expected
            );
        }
    }
}
