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
    k8s::{ApiServer, vendors},
    process::page,
    root, target_folder, tool,
};
use k8s_openapi::api::{
    apps::v1::{Deployment, StatefulSet},
    core::v1::{ConfigMap, Service},
};
use kube::{
    Api, Client, Config,
    api::Patch,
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
        let admission = folder.with_extension("admission.json");
        fs::write(&admission, vendors::admission_config().to_string()).unwrap();
        let admission = format!("--admission-control-config-file={}", admission.display());
        let server = ApiServer::start(folder, &[store.url()], &[&admission]).unwrap();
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

    /// Waits until the API server's check of owner references knows the CRD. It looks for new kinds every 30 s, and
    /// until then forbids what the operator in this namespace may do.
    async fn wait_until_clusters_can_own(&self, namespace: &str) {
        let owner = json!({
            "apiVersion": "cairn.dev/v1alpha1", "kind": "EtcdCluster", "name": "db", "uid": "1", "blockOwnerDeletion": true,
        });
        let secret = json!({ "metadata": { "name": "owned", "ownerReferences": [owner] } });
        eventually("an EtcdCluster cannot own a Secret", async || {
            let request = http::Request::post("/api/v1/namespaces/orders/secrets?dryRun=All")
                .header("content-type", "application/json")
                .header(
                    "impersonate-user",
                    format!("system:serviceaccount:{namespace}:cairn-operator"),
                )
                .body(serde_json::to_vec(&secret).unwrap());
            self.client.request::<Value>(request.unwrap()).await.ok()
        })
        .await;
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
    control_plane
        .wait_until_clusters_can_own("everywhere")
        .await;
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

impl ControlPlane {
    /// Waits until the API server refuses this object from `user`, and checks why.
    async fn assert_refused(&self, path: &str, user: &str, object: Value, expected: &str) {
        let refusal = eventually(expected, async || {
            let request = http::Request::post(format!("{path}?dryRun=All"))
                .header("content-type", "application/json")
                .header("impersonate-user", user)
                .body(object.to_string().into_bytes());
            let refusal = self.client.request::<Value>(request.unwrap()).await.err()?;
            Some(refusal.to_string()).filter(|refusal| !refusal.contains("cannot create resource"))
        })
        .await;
        assert!(refusal.contains(expected), "{refusal}");
    }

    /// Creates the vendors' policies, and checks that they refuse what the vendors refuse.
    async fn enforce_rules_of_vendors(&self) {
        for object in vendors::policies() {
            let kind = object["kind"].as_str().unwrap().to_lowercase();
            let plural = format!("{kind}s").replace("policys", "policies");
            self.create(
                &format!("/apis/admissionregistration.k8s.io/v1/{plural}"),
                object,
            )
            .await;
        }
        let rbac = "/apis/rbac.authorization.k8s.io/v1/namespaces/shop";
        let metadata = json!({ "name": "default" });
        let rule = json!({ "apiGroups": ["*"], "resources": ["pods", "endpointslices"], "verbs": ["create"] });
        self.create(
            &format!("{rbac}/roles"),
            json!({ "metadata": metadata, "rules": [rule] }),
        )
        .await;
        let binding = json!({
            "metadata": metadata, "roleRef": { "kind": "Role", "name": "default" }, "subjects": [{ "kind": "User", "name": "ann" }],
        });
        self.create(&format!("{rbac}/rolebindings"), binding).await;
        self.create(
            "/api/v1/namespaces/shop/serviceaccounts",
            json!({ "metadata": metadata }),
        )
        .await;

        let pods = "/api/v1/namespaces/shop/pods";
        let pod = |field: &str, value: Value| json!({ "metadata": metadata, "spec": { "containers": [{ "name": "a", "image": "a" }], field: value } });
        let mut scratch = pod("volumes", json!([{ "name": "scratch", "emptyDir": {} }]));
        self.assert_refused(pods, "ann", scratch.clone(), "on GKE Autopilot")
            .await;
        scratch["spec"]["containers"][0]["resources"] =
            json!({ "requests": { "ephemeral-storage": "6Gi" } });
        let critical = pod("priorityClassName", json!("system-cluster-critical"));
        self.assert_refused(pods, "ann", critical, "insufficient quota")
            .await;
        self.create(pods, scratch).await;

        let slices = "/apis/discovery.k8s.io/v1/namespaces/shop/endpointslices";
        let addresses = json!([{ "addresses": ["10.96.0.9"] }]);
        let slice = json!({ "metadata": metadata, "addressType": "IPv4", "endpoints": addresses });
        self.assert_refused(slices, "ann", slice.clone(), "on OpenShift")
            .await;
        self.create(slices, slice).await;
        self.create(
            slices,
            json!({ "metadata": { "name": "empty" }, "addressType": "IPv4" }),
        )
        .await;
    }

    async fn merge(&self, path: &str, patch: Value) {
        let request = http::Request::patch(path)
            .header("content-type", "application/merge-patch+json")
            .body(patch.to_string().into_bytes());
        self.client
            .request::<Value>(request.unwrap())
            .await
            .unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "starts another API server: make full SHARD=operator-gitops"]
async fn services_follow_the_rules_of_vendors() {
    let folder = tempfile::tempdir().unwrap();
    let store = Server::start(Kind::Cairn, folder.path(), &[]);
    let control_plane = ControlPlane::start(&folder.path().join("kubernetes"), &store).await;
    control_plane
        .create(
            "/api/v1/namespaces",
            json!({ "metadata": { "name": "shop" } }),
        )
        .await;
    control_plane.enforce_rules_of_vendors().await;
    let (operator, metrics_port) = control_plane
        .start_operator(folder.path(), "shop", "replicas=1,deletionProtection=false")
        .await;
    control_plane.create_etcd_cluster("shop").await;
    let services: Api<Service> = Api::namespaced(control_plane.client.clone(), "shop");
    let wait_for = async |name: &str, what: &str, is_done: &dyn Fn(&Value) -> bool| {
        let read = async || Some(json!(services.get_opt(name).await.unwrap()?)).filter(is_done);
        eventually(what, read).await
    };

    // A backup tool restores a Service without its owner. No member serves here, so the test creates the client Service.
    let peer = wait_for("db-peer", "no peer Service", &|_| true).await;
    let restored = json!({
        "metadata": { "name": "db-client", "labels": peer["metadata"]["labels"] },
        "spec": { "ports": [{ "name": "client", "port": 2379 }] },
    });
    control_plane
        .create("/api/v1/namespaces/shop/services", restored)
        .await;
    let is_adopted = |service: &Value| {
        service["metadata"]["ownerReferences"].is_array() && service["spec"]["selector"].is_object()
    };
    let old = wait_for("db-client", "the Service is not adopted", &is_adopted).await;
    let edit = Patch::Merge(json!({ "spec": { "type": "LoadBalancer" } }));
    let refusal = services
        .patch("db-client", &Default::default(), &edit)
        .await
        .unwrap_err();
    assert!(refusal.to_string().contains("on AWS"), "{refusal}");

    let cluster = "/apis/cairn.dev/v1alpha1/namespaces/shop/etcdclusters/db";
    let client = json!({ "type": "LoadBalancer", "annotations": { "scheme": "internal" }, "loadBalancerSourceRanges": ["10.0.0.0/8"] });
    control_plane
        .merge(
            cluster,
            json!({ "spec": { "services": { "client": client } } }),
        )
        .await;
    let new = wait_for("db-client", "no load balancer", &|service| {
        service["spec"]["type"] == "LoadBalancer"
    })
    .await;
    assert_eq!(new["spec"]["clusterIP"], old["spec"]["clusterIP"]);
    assert_eq!(new["metadata"]["annotations"]["scheme"], "internal");

    // An edit removes what the Service was created with.
    control_plane
        .merge(cluster, json!({ "spec": { "services": null } }))
        .await;
    let reverted = wait_for("db-client", "the load balancer stays", &|service| {
        service["spec"]["type"] == "ClusterIP"
    })
    .await;
    assert_eq!(reverted["metadata"]["uid"], new["metadata"]["uid"]);
    assert_eq!(reverted["metadata"]["annotations"]["scheme"], Value::Null);
    assert!(
        forbidden_requests(metrics_port).is_empty(),
        "{}",
        operator.log()
    );

    // This release has no policies for the protection.
    let protect = http::Request::patch(cluster)
        .header("content-type", "application/merge-patch+json")
        .body(br#"{"spec":{"deletionProtection":true}}"#.to_vec());
    let refusal = control_plane
        .client
        .request::<Value>(protect.unwrap())
        .await
        .unwrap_err();
    assert!(
        refusal.to_string().contains("deletionProtection: false"),
        "{refusal}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "the API server takes 30 s to find a new CRD for a policy: make full SHARD=operator-gitops"]
async fn protected_cluster_keeps_its_namespace() {
    let folder = tempfile::tempdir().unwrap();
    let store = Server::start(Kind::Cairn, folder.path(), &[]);
    let control_plane = ControlPlane::start(&folder.path().join("kubernetes"), &store).await;
    for name in ["shop", "other"] {
        control_plane
            .create(
                "/api/v1/namespaces",
                json!({ "metadata": { "name": name } }),
            )
            .await;
    }
    let _operator = control_plane
        .start_operator(folder.path(), "shop", "watchNamespaces={shop}")
        .await;
    control_plane.create_etcd_cluster("shop").await;
    let cluster = "/apis/cairn.dev/v1alpha1/namespaces/shop/etcdclusters/db";
    let protect = |is_on: bool| json!({ "spec": { "deletionProtection": is_on } });
    let try_delete = async |path: &str| {
        let request = http::Request::delete(format!("{path}?dryRun=All")).body(Vec::new());
        control_plane
            .client
            .request::<Value>(request.unwrap())
            .await
    };

    control_plane.merge(cluster, protect(true)).await;
    for path in [cluster, "/api/v1/namespaces/shop"] {
        let refusal = eventually(path, async || try_delete(path).await.err()).await;
        assert!(
            refusal
                .to_string()
                .contains("spec.deletionProtection is set"),
            "{refusal}"
        );
    }
    try_delete("/api/v1/namespaces/other").await.unwrap();

    control_plane.merge(cluster, protect(false)).await;
    eventually("the namespace stays protected", async || {
        try_delete("/api/v1/namespaces/shop").await.ok()
    })
    .await;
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
