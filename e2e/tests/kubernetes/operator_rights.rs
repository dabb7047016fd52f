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
    Collector, Kind, Process, Server, free_port,
    k8s::{ApiServer, helm},
    process::page,
    root, target_folder,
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
const LIMIT: Duration = Duration::from_secs(120);
const STEP: Duration = Duration::from_millis(200);

async fn eventually<T>(what: &str, mut look: impl AsyncFnMut() -> Option<T>) -> T {
    let began = Instant::now();
    loop {
        if let Some(found) = look().await {
            return found;
        }
        assert!(began.elapsed() < LIMIT, "{what}");
        sleep(STEP).await;
    }
}

struct Cluster {
    server: ApiServer,
    client: Client,
}

impl Cluster {
    async fn start(folder: &Path, store: &Server) -> Self {
        let owners = "--enable-admission-plugins=OwnerReferencesPermissionEnforcement";
        let server = ApiServer::start(folder, &[store.url()], &[owners]).unwrap();
        let config = Kubeconfig::read_from(server.kubeconfig()).unwrap();
        let options = KubeConfigOptions::default();
        let config = Config::from_custom_kubeconfig(config, &options)
            .await
            .unwrap();
        let client = Client::try_from(config).unwrap();
        eventually("kube-apiserver is not ready", async || {
            let asked = http::Request::get("/readyz").body(Vec::new()).unwrap();
            client.request_text(asked).await.ok()
        })
        .await;
        Self { server, client }
    }

    async fn create(&self, path: &str, object: Value) {
        let what = format!("{path} takes no {object}");
        eventually(&what, async || {
            let body = serde_json::to_vec(&object).unwrap();
            let request = http::Request::post(path).header("content-type", "application/json");
            let request = request.body(body).unwrap();
            self.client.request::<Value>(request).await.ok()
        })
        .await;
    }

    /// Installs the chart, and runs the operator with the chart's service account.
    async fn operate(&self, folder: &Path, namespace: &str, values: &str) -> (Process, u16) {
        let chart = root().join("charts/cairn-operator");
        let installed = Command::new(helm().unwrap())
            .args(["install", "cairn-operator", "--namespace", namespace])
            .args(["--set", values])
            .arg(chart)
            .env("KUBECONFIG", self.server.kubeconfig())
            .env("HOME", folder)
            .output()
            .unwrap();
        let found = String::from_utf8_lossy(&installed.stderr);
        assert!(installed.status.success(), "{found}");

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

        let port = free_port();
        let found = pod.containers[0].env.clone().unwrap();
        let found = found
            .into_iter()
            .filter_map(|set| Some((set.name, set.value?)));
        let mut environment: Vec<(String, String)> = found.collect();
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
        (Process::of::<&str>(program, &log, &[], &environment), port)
    }

    /// Creates an EtcdCluster.
    async fn ask_for_etcd(&self, namespace: &str) {
        let path = format!("/apis/cairn.dev/v1alpha1/namespaces/{namespace}/etcdclusters");
        let cluster = json!({
            "apiVersion": "cairn.dev/v1alpha1", "kind": "EtcdCluster",
            "metadata": { "name": "db" }, "spec": { "replicas": 3, "auth": { "serviceAccounts": {} } },
        });
        self.create(&path, cluster).await;
    }

    /// Waits until the members of a cluster have the keys of ServiceAccounts.
    async fn wait_for_keys(&self, namespace: &str) {
        let maps: Api<ConfigMap> = Api::namespaced(self.client.clone(), namespace);
        eventually("the keys of ServiceAccounts are not copied", async || {
            let map = maps.get_opt("db-access").await.unwrap()?;
            map.data?.remove("kubernetes.jwks")
        })
        .await;
    }

    async fn sets(&self, namespace: &str) -> usize {
        let sets: Api<StatefulSet> = Api::namespaced(self.client.clone(), namespace);
        sets.list(&Default::default()).await.unwrap().items.len()
    }
}

/// Requests that were rejected for lack of permission.
fn forbidden(port: u16) -> Vec<String> {
    let (_, metrics) = page(port, "/metrics").unwrap();
    assert!(
        metrics.contains("cairn_operator_api_requests_total"),
        "{metrics}"
    );
    let refused = metrics.lines().filter(|line| line.contains("code=\"403\""));
    refused.map(str::to_owned).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_the_rights_of_its_chart_nothing_is_forbidden() {
    let folder = tempfile::tempdir().unwrap();
    let store = Server::start(Kind::Cairn, folder.path(), &[]);
    let cluster = Cluster::start(&folder.path().join("kubernetes"), &store).await;
    for name in ["everywhere", "named", "orders", "shop"] {
        let space = json!({
            "apiVersion": "v1", "kind": "Namespace", "metadata": { "name": name },
        });
        cluster.create("/api/v1/namespaces", space).await;
    }

    let (mut first, port) = cluster
        .operate(folder.path(), "everywhere", "replicas=1")
        .await;
    first.wait_for("acquired the lease");
    cluster.ask_for_etcd("orders").await;
    let what = "no member is made with the ClusterRole";
    eventually(what, async || {
        (cluster.sets("orders").await == 1).then_some(())
    })
    .await;
    cluster.wait_for_keys("orders").await;
    assert_eq!(forbidden(port), Vec::<String>::new(), "{}", first.log());
    // The series of a deleted cluster are removed. Otherwise its alerts would keep firing.
    let shown = || {
        page(port, "/metrics")
            .unwrap()
            .1
            .contains("namespace=\"orders\"")
    };
    assert!(shown());
    let clusters = "/apis/cairn.dev/v1alpha1/namespaces/orders/etcdclusters/db";
    let delete = http::Request::delete(clusters).body(Vec::new()).unwrap();
    cluster.client.request::<Value>(delete).await.unwrap();
    eventually("its series stay", async || (!shown()).then_some(())).await;
    first.kill();

    // A second operator, which has permissions in one namespace and ignores the others. It works without the CRDs of
    // users and roles, which an administrator may not have installed yet.
    for kind in ["etcdusers", "etcdroles"] {
        let crd =
            format!("/apis/apiextensions.k8s.io/v1/customresourcedefinitions/{kind}.cairn.dev");
        eventually("a CRD stays", async || {
            let delete = http::Request::delete(&crd).body(Vec::new()).unwrap();
            let deleted = cluster.client.request::<Value>(delete).await;
            matches!(deleted, Err(kube::Error::Api(status)) if status.is_not_found()).then_some(())
        })
        .await;
    }
    let values = "crds.enabled=false,watchNamespaces={shop}";
    let (mut second, port) = cluster.operate(folder.path(), "named", values).await;
    second.wait_for("acquired the lease");
    cluster.ask_for_etcd("named").await;
    cluster.ask_for_etcd("shop").await;
    let what = "no member is made with the Role";
    eventually(what, async || {
        (cluster.sets("shop").await == 1).then_some(())
    })
    .await;
    cluster.wait_for_keys("shop").await;
    assert_eq!(forbidden(port), Vec::<String>::new(), "{}", second.log());
    assert_eq!(cluster.sets("named").await, 0);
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
async fn reconciliations_are_traced_to_a_collector() {
    let folder = tempfile::tempdir().unwrap();
    let store = Server::start(Kind::Cairn, folder.path(), &[]);
    let cluster = Cluster::start(&folder.path().join("kubernetes"), &store).await;
    let space =
        json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": { "name": "traced" } });
    cluster.create("/api/v1/namespaces", space).await;
    let port = free_port();
    let (collector, serving) = Collector::serve(port).await.unwrap();
    let values = format!("replicas=1,tracing.address=127.0.0.1:{port}");
    let (mut operator, _) = cluster.operate(folder.path(), "traced", &values).await;
    operator.wait_for("acquired the lease");
    cluster.ask_for_etcd("traced").await;
    eventually("no member is made", async || {
        (cluster.sets("traced").await == 1).then_some(())
    })
    .await;
    // The operator flushes its last traces when it exits.
    operator.signal("TERM");
    assert!(operator.wait_end().success(), "{}", operator.log());
    serving.abort();
    let scopes = collector.take().into_iter().flat_map(|of| of.scope_spans);
    let spans: Vec<Span> = scopes.flat_map(|scope| scope.spans).collect();
    let outer = |span: &Span| {
        let mut all = spans.iter();
        all.find(|outer| outer.span_id == span.parent_span_id)
            .unwrap_or_else(|| panic!("{span:?} is part of nothing"))
    };

    let path = "/apis/apps/v1/namespaces/traced/statefulsets";
    let created = |span: &&Span| span.name == "POST" && attribute_text(span, "url.path") == path;
    let request = spans.iter().find(created).unwrap();
    assert_eq!(attribute_text(request, "http.response.status_code"), "201");
    let step = outer(request);
    assert_eq!(step.name, "CreateSet");
    let whole = outer(step);
    assert_eq!(whole.name, "reconcile");
    assert_eq!(attribute_text(whole, "cairn.cluster"), "db");
    // The log uses the same name for the operation.
    let log = operator.log();
    let mut lines = log
        .lines()
        .map(|line| serde_json::from_str::<Value>(line).unwrap());
    let done = lines.find(|line| line["message"] == "done" && line["step"] == "CreateSet");
    let operation = attribute_text(step, "cairn.operation");
    assert_eq!(done.unwrap()["span"]["operation"], operation);
    assert!(!operation.is_empty());
}
