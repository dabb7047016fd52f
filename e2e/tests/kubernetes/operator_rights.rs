//! The operator against a real kube-apiserver, with only the permissions that its chart grants: for all namespaces, and
//! for one. None of its requests is forbidden, and a collector receives spans for all of them. There is no node, so a
//! cluster only gets as far as the StatefulSet of its first member.

use std::{
    fs,
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

use e2e::{
    Collector, Kind, Process, Server, free_port, k8s::ApiServer, process::page, root,
    target_folder, tool,
};
use k8s_openapi::api::{
    apps::v1::{Deployment, StatefulSet},
    core::v1::ConfigMap,
};
use kube::{
    Api, Client, Config,
    config::{KubeConfigOptions, Kubeconfig},
};
use opentelemetry_proto::tonic::{common::v1::any_value::Value as Text, trace::v1::Span};
use serde_json::{Value, json};
use tokio::time::sleep;

/// Timeout for any successful step on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Polls until there is a result, and panics with `failure_message` on timeout.
async fn eventually<T>(failure_message: &str, mut poll: impl AsyncFnMut() -> Option<T>) -> T {
    let began = Instant::now();
    loop {
        if let Some(found) = poll().await {
            return found;
        }
        assert!(began.elapsed() < TIMEOUT, "{failure_message}");
        sleep(POLL_INTERVAL).await;
    }
}

/// A kube-apiserver without nodes, and an administrator's client for it.
struct ControlPlane {
    server: ApiServer,
    client: Client,
}

impl ControlPlane {
    async fn start(folder: &Path, store: &Server) -> Self {
        let enforce_owner_permissions =
            "--enable-admission-plugins=OwnerReferencesPermissionEnforcement";
        let server =
            ApiServer::start(folder, &[store.url()], &[enforce_owner_permissions]).unwrap();
        let config = Kubeconfig::read_from(server.kubeconfig()).unwrap();
        let options = KubeConfigOptions::default();
        let config = Config::from_custom_kubeconfig(config, &options)
            .await
            .unwrap();
        let client = Client::try_from(config).unwrap();
        eventually("kube-apiserver is not ready", async || {
            let request = http::Request::get("/readyz").body(Vec::new()).unwrap();
            client.request_text(request).await.ok()
        })
        .await;
        Self { server, client }
    }

    /// Posts an object to `path`, and retries until the API server accepts it.
    async fn create(&self, path: &str, object: Value) {
        let failure_message = format!("{path} rejects {object}");
        eventually(&failure_message, async || {
            let body = serde_json::to_vec(&object).unwrap();
            let request = http::Request::post(path)
                .header("content-type", "application/json")
                .body(body)
                .unwrap();
            self.client.request::<Value>(request).await.ok()
        })
        .await;
    }

    /// Installs the chart, and runs the operator locally with the chart's ServiceAccount. Returns the process
    /// and its metrics port.
    async fn start_operator(&self, folder: &Path, namespace: &str, values: &str) -> (Process, u16) {
        let chart = root().join("charts/cairn-operator");
        let installed = Command::new(tool("helm"))
            .args(["install", "cairn-operator", "--namespace", namespace])
            .args(["--set", values])
            .arg(chart)
            .env("KUBECONFIG", self.server.kubeconfig())
            .env("HOME", folder)
            .output()
            .unwrap();
        let errors = String::from_utf8_lossy(&installed.stderr);
        assert!(installed.status.success(), "{errors}");

        // Write a kubeconfig in which the administrator impersonates the Deployment's ServiceAccount.
        let deployments: Api<Deployment> = Api::namespaced(self.client.clone(), namespace);
        let deployment = deployments.get("cairn-operator").await.unwrap();
        let pod = deployment.spec.unwrap().template.spec.unwrap();
        let account = pod.service_account_name.unwrap();
        let config = fs::read_to_string(self.server.kubeconfig()).unwrap();
        let mut config: Value = serde_saphyr::from_str(&config).unwrap();
        let account = format!("system:serviceaccount:{namespace}:{account}");
        config["users"][0]["user"]["as"] = json!(account);
        let kubeconfig = folder.join(format!("{namespace}.kubeconfig"));
        fs::write(&kubeconfig, config.to_string()).unwrap();

        // Give the process the container's environment, with a local metrics address.
        let port = free_port();
        let variables = pod.containers[0]
            .env
            .clone()
            .unwrap()
            .into_iter()
            .filter_map(|variable| Some((variable.name, variable.value?)));
        let mut environment: Vec<(String, String)> = variables.collect();
        environment.retain(|(name, _)| name != "CAIRN_METRICS_ADDRESS");
        environment.extend([
            (
                "CAIRN_METRICS_ADDRESS".to_owned(),
                format!("127.0.0.1:{port}"),
            ),
            ("POD_NAMESPACE".to_owned(), namespace.to_owned()),
            ("KUBECONFIG".to_owned(), kubeconfig.display().to_string()),
        ]);
        let environment: Vec<(&str, &str)> = environment
            .iter()
            .map(|(name, value)| (name.as_str(), value.as_str()))
            .collect();
        let program = Command::new(target_folder().join("cairn-operator"));
        let log = folder.join(format!("{namespace}.log"));
        (
            Process::spawn::<&str>(program, &log, &[], &environment),
            port,
        )
    }

    /// Creates the EtcdCluster `db`, which accepts the tokens of ServiceAccounts.
    async fn create_etcd_cluster(&self, namespace: &str) {
        let path = format!("/apis/cairn.dev/v1alpha1/namespaces/{namespace}/etcdclusters");
        let cluster = json!({
            "apiVersion": "cairn.dev/v1alpha1", "kind": "EtcdCluster",
            "metadata": { "name": "db" }, "spec": { "replicas": 3, "auth": { "serviceAccounts": {} } },
        });
        self.create(&path, cluster).await;
    }

    /// Waits until the operator has copied the keys that sign ServiceAccount tokens into the cluster's ConfigMap.
    async fn wait_for_service_account_keys(&self, namespace: &str) {
        let maps: Api<ConfigMap> = Api::namespaced(self.client.clone(), namespace);
        eventually("the keys of ServiceAccounts are not copied", async || {
            maps.get_opt("db-access")
                .await
                .unwrap()?
                .data?
                .remove("kubernetes.jwks")
        })
        .await;
    }

    async fn count_stateful_sets(&self, namespace: &str) -> usize {
        let stateful_sets: Api<StatefulSet> = Api::namespaced(self.client.clone(), namespace);
        stateful_sets
            .list(&Default::default())
            .await
            .unwrap()
            .items
            .len()
    }
}

/// The operator's metrics lines that count requests which the API server rejected with 403 Forbidden.
fn forbidden_requests(metrics_port: u16) -> Vec<String> {
    let (_, metrics) = page(metrics_port, "/metrics").unwrap();
    assert!(
        metrics.contains("cairn_operator_api_requests_total"),
        "{metrics}"
    );
    metrics
        .lines()
        .filter(|line| line.contains("code=\"403\""))
        .map(str::to_owned)
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn chart_permissions_allow_every_request() {
    let folder = tempfile::tempdir().unwrap();
    let store = Server::start(Kind::Cairn, folder.path(), &[]);
    let control_plane = ControlPlane::start(&folder.path().join("kubernetes"), &store).await;
    for name in ["everywhere", "named", "orders", "shop"] {
        let namespace = json!({
            "apiVersion": "v1", "kind": "Namespace", "metadata": { "name": name },
        });
        control_plane.create("/api/v1/namespaces", namespace).await;
    }

    // The first operator has permissions in all namespaces.
    let (mut cluster_wide_operator, metrics_port) = control_plane
        .start_operator(folder.path(), "everywhere", "replicas=1")
        .await;
    cluster_wide_operator.wait_for("acquired the lease");
    control_plane.create_etcd_cluster("orders").await;
    let failure_message = "no member was created with the ClusterRole";
    eventually(failure_message, async || {
        (control_plane.count_stateful_sets("orders").await == 1).then_some(())
    })
    .await;
    control_plane.wait_for_service_account_keys("orders").await;
    assert_eq!(
        forbidden_requests(metrics_port),
        Vec::<String>::new(),
        "{}",
        cluster_wide_operator.log()
    );

    // The series of a deleted cluster are removed. Otherwise its alerts would keep firing.
    let has_series = || {
        let (_, metrics) = page(metrics_port, "/metrics").unwrap();
        metrics.contains("namespace=\"orders\"")
    };
    assert!(has_series());
    let cluster_path = "/apis/cairn.dev/v1alpha1/namespaces/orders/etcdclusters/db";
    let delete = http::Request::delete(cluster_path)
        .body(Vec::new())
        .unwrap();
    control_plane.client.request::<Value>(delete).await.unwrap();
    eventually("its metrics are still exported", async || {
        (!has_series()).then_some(())
    })
    .await;
    cluster_wide_operator.kill();

    // A second operator, which has permissions in one namespace and ignores the others. It works without the CRDs of
    // users and roles, which an administrator may not have installed yet.
    for kind in ["etcdusers", "etcdroles"] {
        let crd =
            format!("/apis/apiextensions.k8s.io/v1/customresourcedefinitions/{kind}.cairn.dev");
        eventually("a CRD still exists", async || {
            let delete = http::Request::delete(&crd).body(Vec::new()).unwrap();
            let deleted = control_plane.client.request::<Value>(delete).await;
            matches!(deleted, Err(kube::Error::Api(status)) if status.is_not_found()).then_some(())
        })
        .await;
    }

    let values = "crds.enabled=false,watchNamespaces={shop}";
    let (mut namespaced_operator, metrics_port) = control_plane
        .start_operator(folder.path(), "named", values)
        .await;
    namespaced_operator.wait_for("acquired the lease");
    control_plane.create_etcd_cluster("named").await;
    control_plane.create_etcd_cluster("shop").await;
    let failure_message = "no member was created with the Role";
    eventually(failure_message, async || {
        (control_plane.count_stateful_sets("shop").await == 1).then_some(())
    })
    .await;
    control_plane.wait_for_service_account_keys("shop").await;
    assert_eq!(
        forbidden_requests(metrics_port),
        Vec::<String>::new(),
        "{}",
        namespaced_operator.log()
    );
    assert_eq!(control_plane.count_stateful_sets("named").await, 0);
}

/// An attribute of a span, as text.
fn attribute_text(span: &Span, key: &str) -> String {
    let mut attributes = span.attributes.iter();
    let found = attributes.find(|found| found.key == key);
    match found.and_then(|found| found.value.as_ref()?.value.as_ref()) {
        Some(Text::StringValue(text)) => text.clone(),
        Some(Text::IntValue(number)) => number.to_string(),
        other => format!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reconciliations_are_traced_to_collector() {
    let folder = tempfile::tempdir().unwrap();
    let store = Server::start(Kind::Cairn, folder.path(), &[]);
    let control_plane = ControlPlane::start(&folder.path().join("kubernetes"), &store).await;
    let namespace =
        json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": { "name": "traced" } });
    control_plane.create("/api/v1/namespaces", namespace).await;
    let collector_port = free_port();
    let (collector, collector_task) = Collector::serve(collector_port).await.unwrap();
    let values = format!("replicas=1,tracing.address=127.0.0.1:{collector_port}");
    let (mut operator, _) = control_plane
        .start_operator(folder.path(), "traced", &values)
        .await;
    operator.wait_for("acquired the lease");
    control_plane.create_etcd_cluster("traced").await;

    eventually("no member was created", async || {
        (control_plane.count_stateful_sets("traced").await == 1).then_some(())
    })
    .await;
    // The operator flushes its last traces when it exits.
    operator.signal("TERM");
    assert!(operator.wait_for_exit().success(), "{}", operator.log());
    collector_task.abort();
    let scopes = collector
        .take()
        .into_iter()
        .flat_map(|resource| resource.scope_spans);
    let spans: Vec<Span> = scopes.flat_map(|scope| scope.spans).collect();
    let parent_of = |span: &Span| {
        spans
            .iter()
            .find(|parent| parent.span_id == span.parent_span_id)
            .unwrap_or_else(|| panic!("{span:?} is part of nothing"))
    };

    // The request that creates the StatefulSet is a child of its step, which is a child of a reconciliation.
    let path = "/apis/apps/v1/namespaces/traced/statefulsets";
    let is_creation =
        |span: &&Span| span.name == "POST" && attribute_text(span, "url.path") == path;
    let request = spans.iter().find(is_creation).unwrap();
    assert_eq!(attribute_text(request, "http.response.status_code"), "201");
    let step = parent_of(request);
    assert_eq!(step.name, "CreateSet");
    let reconciliation = parent_of(step);
    assert_eq!(reconciliation.name, "reconcile");
    assert_eq!(attribute_text(reconciliation, "cairn.cluster"), "db");

    // The log uses the same name for the operation.
    let log = operator.log();
    let mut lines = log
        .lines()
        .map(|line| serde_json::from_str::<Value>(line).unwrap());
    let log_line = lines.find(|line| line["message"] == "done" && line["step"] == "CreateSet");
    let operation = attribute_text(step, "cairn.operation");
    assert_eq!(log_line.unwrap()["span"]["operation"], operation);
    assert!(!operation.is_empty());
}
