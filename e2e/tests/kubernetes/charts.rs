//! The charts as helm renders them, without Kubernetes: the objects for given values, the values that are rejected, and
//! consistency with the CRD and with the operator's permissions.

mod conventions;
mod docs;
mod monitoring;
mod schema;
mod upgrade;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::PathBuf,
};

use e2e::{Helm, root};
use serde_json::{Value, json};

const OPERATOR: &str = "charts/cairn-operator";
const CLUSTER: &str = "charts/cairn-cluster";
const NAMESPACE: &str = "etcd-system";

/// The files in `ci/` of a chart: its values in the variations that matter.
fn variations(chart: &str) -> Vec<PathBuf> {
    let folder = fs::read_dir(root().join(chart).join("ci")).unwrap();
    let mut files: Vec<PathBuf> = folder.map(|entry| entry.unwrap().path()).collect();
    files.sort();
    assert!(!files.is_empty(), "{chart}/ci is empty");
    files
}

fn documents(yaml: &str) -> Vec<Value> {
    let parsed = serde_saphyr::from_multiple(yaml);
    let mut documents = parsed.unwrap_or_else(|error| panic!("{error}\n{yaml}"));
    documents.iter_mut().for_each(normalize_numbers);
    documents
}

/// YAML and Kubernetes treat 50.0 as 50.
fn normalize_numbers(value: &mut Value) {
    match value {
        Value::Number(number) => {
            let integer = number.as_f64().filter(|float| float.fract() == 0.0);
            if let (true, Some(integer)) = (number.is_f64(), integer) {
                *value = json!(integer as i64);
            }
        }
        Value::Array(items) => items.iter_mut().for_each(normalize_numbers),
        Value::Object(entries) => entries.values_mut().for_each(normalize_numbers),
        _ => {}
    }
}

fn file(path: &str) -> Value {
    let text = fs::read_to_string(root().join(path)).unwrap();
    documents(&text).remove(0)
}

/// The output of `helm template`, or its error.
fn try_render(chart: &str, more: &[&str]) -> Result<Vec<Value>, String> {
    let mut arguments = vec!["template", "test", chart, "--namespace", NAMESPACE];
    arguments.extend(more);
    let output = Helm::new().run(&arguments);
    if output.success {
        Ok(documents(&output.out))
    } else {
        Err(output.err)
    }
}

fn render(chart: &str, more: &[&str]) -> Vec<Value> {
    try_render(chart, more).unwrap_or_else(|error| panic!("{chart} {more:?}: {error}"))
}

/// Every chart with each of its variations, rendered.
fn render_all() -> Vec<(String, Vec<Value>)> {
    let mut all = Vec::new();
    for chart in [OPERATOR, CLUSTER] {
        for values in variations(chart) {
            let values = values.display().to_string();
            let rendered = render(chart, &["--values", &values]);
            all.push((values, rendered));
        }
    }
    all
}

fn text<'a>(value: &'a Value, pointer: &str) -> &'a str {
    value
        .pointer(pointer)
        .and_then(Value::as_str)
        .unwrap_or_else(|| panic!("no text at {pointer} of {value:#}"))
}

fn of_kind<'a>(objects: &'a [Value], kind: &str) -> Vec<&'a Value> {
    objects
        .iter()
        .filter(|object| object["kind"] == kind)
        .collect()
}

fn only<'a>(objects: &'a [Value], kind: &str) -> &'a Value {
    let found = of_kind(objects, kind);
    assert_eq!(found.len(), 1, "{kind}: {found:#?}");
    found[0]
}

/// Kinds that create no pods.
const KINDS_WITHOUT_PODS: &[&str] = &[
    "ClusterRole",
    "ClusterRoleBinding",
    "ConfigMap",
    "CustomResourceDefinition",
    "EtcdCluster",
    "PodDisruptionBudget",
    "PodMonitor",
    "PrometheusRule",
    "Role",
    "RoleBinding",
    "Service",
    "ServiceAccount",
    "ValidatingAdmissionPolicy",
    "ValidatingAdmissionPolicyBinding",
];

/// The pod that an object creates, if any.
fn pod(object: &Value) -> Option<&Value> {
    match text(object, "/kind") {
        "Pod" => Some(&object["spec"]),
        "Deployment" => Some(&object["spec"]["template"]["spec"]),
        inert if KINDS_WITHOUT_PODS.contains(&inert) => None,
        other => panic!("{other}: decide here whether it runs something"),
    }
}

#[test]
fn charts_lint_without_warnings() {
    let helm = Helm::new();
    for chart in [OPERATOR, CLUSTER] {
        for values in variations(chart) {
            let values = values.display().to_string();
            let output = helm.run(["lint", "--strict", chart, "--values", &values]);
            assert!(output.success, "{values}: {}{}", output.out, output.err);
            assert!(
                !output.out.contains("[WARNING]"),
                "{values}: {}",
                output.out
            );
        }
    }
}

#[test]
fn chart_app_version_matches_package() {
    for chart in [OPERATOR, CLUSTER] {
        let metadata = file(&format!("{chart}/Chart.yaml"));
        assert_eq!(text(&metadata, "/appVersion"), env!("CARGO_PKG_VERSION"));
    }
}

/// Checks the `check_restricted` Pod Security Standard, and this project's additional rules.
fn check_restricted(pod: &Value) -> Result<(), String> {
    let refuse = |what: &str| Err(format!("{what}: {pod:#}"));
    for host in ["hostNetwork", "hostPID", "hostIPC", "initContainers"] {
        if pod.get(host).is_some() {
            return refuse(host);
        }
    }
    let volumes = pod["volumes"].as_array();
    let is_not_secret = |volume: &&Value| volume.get("secret").is_none();
    if volumes
        .into_iter()
        .flatten()
        .any(|volume| is_not_secret(&volume))
    {
        return refuse("mounts what is no Secret");
    }
    let security = &pod["securityContext"];
    if security["runAsNonRoot"] != true || security["runAsUser"] == 0 {
        return refuse("may run as root");
    }
    if security["seccompProfile"] != json!({"type": "RuntimeDefault"}) {
        return refuse("has no seccomp profile");
    }

    let containers = pod["containers"].as_array();
    for container in containers.into_iter().flatten() {
        let required = json!({
            "allowPrivilegeEscalation": false,
            "readOnlyRootFilesystem": true,
            "capabilities": {"drop": ["ALL"]},
        });
        if container["securityContext"] != required {
            return refuse("has more rights than it needs");
        }
        let image = container["image"].as_str().unwrap_or_default();
        let image_name = image.rsplit('/').next().unwrap_or_default();
        if !image_name.contains([':', '@']) || image_name.ends_with(":latest") {
            return refuse("may run another image tomorrow");
        }
        let requests = &container["resources"]["requests"];
        if requests["cpu"].is_null() || requests["memory"].is_null() {
            return refuse("asks for nothing and is evicted first");
        }
    }
    Ok(())
}

#[test]
fn every_pod_is_restricted() {
    let mut pods = 0;
    for (values, objects) in render_all() {
        for object in &objects {
            let Some(pod) = pod(object) else { continue };
            check_restricted(pod).unwrap_or_else(|error| panic!("{values}: {error}"));
            pods += 1;
        }
    }
    assert!(pods > 0);
}

/// The test above would also pass if `check_restricted` checked nothing.
#[test]
fn unrestricted_pod_is_detected() {
    let objects = render(OPERATOR, &[]);
    let good = pod(only(&objects, "Deployment")).unwrap();
    check_restricted(good).unwrap();
    let container = "/containers/0";
    for (pointer, bad) in [
        ("/securityContext/runAsNonRoot".to_owned(), json!(false)),
        ("/securityContext/runAsUser".to_owned(), json!(0)),
        ("/securityContext/seccompProfile".to_owned(), Value::Null),
        (
            format!("{container}/securityContext/privileged"),
            json!(true),
        ),
        (
            format!("{container}/securityContext/capabilities/add"),
            json!(["NET_RAW"]),
        ),
        (
            format!("{container}/securityContext/readOnlyRootFilesystem"),
            json!(false),
        ),
        (format!("{container}/image"), json!("registry:5000/cairn")),
        (format!("{container}/resources"), Value::Null),
        ("/hostNetwork".to_owned(), json!(true)),
        ("/volumes".to_owned(), json!([{"hostPath": {"path": "/"}}])),
    ] {
        let mut pod = good.clone();
        let (parent, name) = pointer.rsplit_once('/').unwrap();
        pod.pointer_mut(parent).unwrap()[name] = bad;
        assert!(check_restricted(&pod).is_err(), "{pointer}");
    }
}

#[test]
fn chart_crds_match_generated_and_are_kept() {
    let names = |folder: &str| -> BTreeSet<String> {
        let files = fs::read_dir(root().join(folder)).unwrap();
        files
            .map(|entry| entry.unwrap().file_name())
            .map(|name| name.into_string().unwrap())
            .collect()
    };
    let copies = format!("{OPERATOR}/files/crds");
    assert_eq!(names("crds/yaml"), names(&copies));
    for name in names("crds/yaml") {
        let original = fs::read(root().join("crds/yaml").join(&name)).unwrap();
        let copy = fs::read(root().join(&copies).join(&name)).unwrap();
        assert!(
            original == copy,
            "{name}: run `cargo run -p crds --bin crdgen`"
        );
    }

    let keep = "helm.sh/resource-policy";
    let rendered = render(OPERATOR, &[]);
    let crds = of_kind(&rendered, "CustomResourceDefinition");
    assert_eq!(crds.len(), names("crds/yaml").len());
    for mut crd in crds.into_iter().cloned() {
        assert_eq!(crd["metadata"]["annotations"][keep], "keep");
        // helm adds only metadata.
        let annotations = crd["metadata"]["annotations"].as_object_mut().unwrap();
        annotations.remove(keep);
        let metadata = crd["metadata"].as_object_mut().unwrap();
        metadata.remove("labels").unwrap();
        let same = crd
            == file(&format!(
                "crds/yaml/{}.yaml",
                text(&crd, "/spec/names/plural")
            ));
        assert!(same, "helm changes the CRD on its way through");
    }

    let rendered = render(OPERATOR, &["--set", "crds.keep=false"]);
    for crd in of_kind(&rendered, "CustomResourceDefinition") {
        assert!(crd["metadata"]["annotations"].get(keep).is_none());
    }
    let rendered = render(OPERATOR, &["--set", "crds.enabled=false"]);
    assert!(of_kind(&rendered, "CustomResourceDefinition").is_empty());
}

/// The environment of the operator's container.
fn environment(objects: &[Value]) -> BTreeMap<String, Value> {
    let pod = pod(only(objects, "Deployment")).unwrap();
    pod["containers"][0]["env"]
        .as_array()
        .unwrap()
        .iter()
        .map(|variable| {
            let value = variable.get("value").unwrap_or(&variable["valueFrom"]);
            (text(variable, "/name").to_owned(), value.clone())
        })
        .collect()
}

#[test]
fn values_set_operator_environment() {
    let objects = render(OPERATOR, &[]);
    let name = text(only(&objects, "Deployment"), "/metadata/name");
    let variables = environment(&objects);
    for (variable, value) in [
        ("CAIRN_SERVER_IMAGE", "cairn"),
        ("CAIRN_METRICS_ADDRESS", "0.0.0.0:8080"),
        ("CAIRN_CLUSTER_DOMAIN", "cluster.local"),
        ("CAIRN_LEASE_NAME", name),
        ("CAIRN_CONCURRENCY", "8"),
        ("CAIRN_LOG_LEVEL", "info"),
        ("CAIRN_LOG_FORMAT", "json"),
    ] {
        assert_eq!(variables[variable], value, "{variable}");
    }
    assert!(!variables.contains_key("CAIRN_TRACING_ADDRESS"));
    let field = |path: &str| json!({"fieldRef": {"fieldPath": path}});
    assert_eq!(variables["POD_NAME"], field("metadata.name"));
    assert_eq!(variables["POD_NAMESPACE"], field("metadata.namespace"));
    let container = &pod(only(&objects, "Deployment")).unwrap()["containers"][0];
    assert_eq!(
        container["image"],
        concat!("cairn-operator:", env!("CARGO_PKG_VERSION"))
    );

    let full = root().join(OPERATOR).join("ci/full-values.yaml");
    let objects = render(OPERATOR, &["--values", full.to_str().unwrap()]);
    let variables = environment(&objects);
    for (variable, value) in [
        (
            "CAIRN_SERVER_IMAGE",
            "registry.example:5000/mirror/tools/cairn",
        ),
        ("CAIRN_METRICS_ADDRESS", "0.0.0.0:9090"),
        ("CAIRN_CLUSTER_DOMAIN", "k8s.example"),
        ("CAIRN_CONCURRENCY", "2"),
        ("CAIRN_LOG_LEVEL", "debug"),
        ("CAIRN_LOG_FORMAT", "console"),
        ("CAIRN_TRACING_ADDRESS", "collector.observability.svc:4317"),
        ("CAIRN_TRACING_SAMPLING_RATE", "1000000"),
        ("HTTPS_PROXY", "http://proxy.example:3128"),
    ] {
        assert_eq!(variables[variable], value, "{variable}");
    }

    let pod = pod(only(&objects, "Deployment")).unwrap();
    let image = text(pod, "/containers/0/image");
    let expected = "registry.example:5000/mirror/tools/cairn-operator@sha256:0123456789abcdef";
    assert!(image.starts_with(expected), "{image}");
    assert_eq!(pod["serviceAccountName"], "etcd-operator");
    assert_eq!(pod["securityContext"]["runAsUser"], 1000);
    assert!(pod["securityContext"].get("runAsGroup").is_none());
    for (pointer, value) in [
        ("/nodeSelector/kubernetes.io~1os", json!("linux")),
        ("/tolerations/0/key", json!("control-plane")),
        ("/topologySpreadConstraints/0/maxSkew", json!(1)),
        ("/priorityClassName", json!("system-cluster-critical")),
        ("/imagePullSecrets", json!([{"name": "registry"}])),
        ("/containers/0/imagePullPolicy", json!("Always")),
        ("/containers/0/resources/limits/memory", json!("256Mi")),
    ] {
        assert_eq!(pod.pointer(pointer), Some(&value), "{pointer}");
    }
    assert!(pod["affinity"].get("podAntiAffinity").is_some());
    // The server of the chart's test comes from the same registry.
    let secrets = &only(&objects, "EtcdCluster")["spec"]["image"]["pullSecrets"];
    assert_eq!(*secrets, json!([{"name": "registry"}]));
}

/// Whether `labels` contain all labels of a selector.
fn selects(selector: &Value, labels: &Value) -> bool {
    let selector = selector.as_object().unwrap();
    !selector.is_empty() && selector.iter().all(|(name, value)| &labels[name] == value)
}

#[test]
fn selectors_match_only_operator_pods() {
    for (values, objects) in render_all() {
        let [deployment] = of_kind(&objects, "Deployment")[..] else {
            continue;
        };
        let labels = &deployment["spec"]["template"]["metadata"]["labels"];
        let mut selectors = vec![&deployment["spec"]["selector"]["matchLabels"]];
        for service in of_kind(&objects, "Service") {
            selectors.push(&service["spec"]["selector"]);
            let port = text(service, "/spec/ports/0/targetPort");
            let pod = pod(deployment).unwrap();
            assert_eq!(pod["containers"][0]["ports"][0]["name"], port);
        }
        for kind in ["PodDisruptionBudget", "PodMonitor"] {
            let is_in_own_namespace =
                |object: &&Value| object["spec"]["namespaceSelector"].is_null();
            for object in of_kind(&objects, kind)
                .into_iter()
                .filter(is_in_own_namespace)
            {
                selectors.push(&object["spec"]["selector"]["matchLabels"]);
            }
        }
        for selector in selectors {
            assert!(selects(selector, labels), "{values}: {selector} {labels}");
            for other in of_kind(&objects, "Pod") {
                let labels = &other["metadata"]["labels"];
                assert!(!selects(selector, labels), "{values}: {selector} {labels}");
            }
        }
    }
    // The label check can fail.
    assert!(!selects(&json!({"a": "b"}), &json!({"a": "c"})));
}

#[test]
fn chart_labels_override_custom_labels() {
    let full = root().join(OPERATOR).join("ci/full-values.yaml");
    let objects = render(OPERATOR, &["--values", full.to_str().unwrap()]);
    for object in &objects {
        let labels = &object["metadata"]["labels"];
        assert_eq!(labels["team"], "storage", "{object:#}");
        assert_eq!(labels["app.kubernetes.io/part-of"], "cairn", "{object:#}");
        assert_eq!(labels["app.kubernetes.io/instance"], "test", "{object:#}");
    }
    let deployment = only(&objects, "Deployment");
    let labels = &deployment["spec"]["template"]["metadata"]["labels"];
    assert_eq!(labels["app.kubernetes.io/name"], "op");
}

#[test]
fn disruption_budget_needs_two_replicas() {
    for (replicas, budgets) in [("0", 0), ("1", 0), ("2", 1), ("3", 1)] {
        let objects = render(OPERATOR, &["--set", &format!("replicas={replicas}")]);
        let found = of_kind(&objects, "PodDisruptionBudget").len();
        assert_eq!(found, budgets, "{replicas}");
    }
    let off = ["--set", "replicas=2,podDisruptionBudget.enabled=false"];
    let objects = render(OPERATOR, &off);
    assert!(of_kind(&objects, "PodDisruptionBudget").is_empty());
}

/// Also with helm 3, whose `--wait` tolerates `maxUnavailable` missing pods.
#[test]
fn operator_update_keeps_one_replica_ready() {
    for (replicas, surge, unavailable) in [("1", 1, 0), ("2", 0, 1), ("3", 0, 1)] {
        let objects = render(OPERATOR, &["--set", &format!("replicas={replicas}")]);
        let strategy = &only(&objects, "Deployment")["spec"]["strategy"]["rollingUpdate"];
        assert_eq!(strategy["maxSurge"], surge, "{replicas}");
        assert_eq!(strategy["maxUnavailable"], unavailable, "{replicas}");
    }
}

#[test]
fn disabled_features_render_nothing() {
    let minimal = root().join(OPERATOR).join("ci/minimal-values.yaml");
    let objects = render(OPERATOR, &["--values", minimal.to_str().unwrap()]);
    let kinds: Vec<&str> = objects.iter().map(|object| text(object, "/kind")).collect();
    assert_eq!(kinds, ["Deployment"]);
    let pod = pod(&objects[0]).unwrap();
    assert_eq!(pod["serviceAccountName"], "given");
}

#[test]
#[expect(clippy::too_many_lines, reason = "a plain table")]
fn invalid_values_are_rejected_with_reason() {
    // Chart, values, and the words that the error must contain.
    let cases: &[(&str, &str, &[&str])] = &[
        (OPERATOR, "replica=2", &["replica", "not allowed"]),
        (
            OPERATOR,
            "metrics.serviceMonitor.enabled=true,metrics.service.enabled=false",
            &["needs a Service"],
        ),
        (OPERATOR, "replicas=two", &["/replicas", "want integer"]),
        (OPERATOR, "replicas=-1", &["/replicas", "minimum"]),
        (OPERATOR, "image.tags=1", &["/image", "tags", "not allowed"]),
        (
            OPERATOR,
            "image.pullPolicy=Sometimes",
            &["/image/pullPolicy", "IfNotPresent"],
        ),
        (
            OPERATOR,
            "image.digest=sha256:12",
            &["/image/digest", "pattern"],
        ),
        (
            OPERATOR,
            "image.registry=https://registry",
            &["/image/registry", "pattern"],
        ),
        (OPERATOR, "image.repository=", &["/image/repository"]),
        (
            OPERATOR,
            "serverImage.tag=1",
            &["/serverImage", "tag", "not allowed"],
        ),
        (
            OPERATOR,
            "crds.keep=sometimes",
            &["/crds/keep", "want boolean"],
        ),
        (OPERATOR, "logLevel=loud", &["/logLevel", "debug"]),
        (OPERATOR, "logFormat=xml", &["/logFormat", "json"]),
        (
            OPERATOR,
            "tracing.address=http://collector:4317",
            &["/tracing/address", "pattern"],
        ),
        (OPERATOR, "concurrency=0", &["/concurrency", "minimum"]),
        (OPERATOR, "metrics.port=80", &["/metrics/port", "minimum"]),
        (
            OPERATOR,
            "metrics.podMonitor.interval=often",
            &["/interval", "pattern"],
        ),
        (OPERATOR, "runAsUser=0", &["/runAsUser", "minimum"]),
        (
            OPERATOR,
            "watchNamespaces={Upper}",
            &["/watchNamespaces", "pattern"],
        ),
        (
            OPERATOR,
            "metrics.alerts.runbookURL=here",
            &["/runbookURL", "pattern"],
        ),
        (
            OPERATOR,
            "resources.limit.cpu=1",
            &["/resources", "limit", "not allowed"],
        ),
        (
            OPERATOR,
            "resources.requests.cpu=lots",
            &["/resources/requests/cpu"],
        ),
        (OPERATOR, "podLabels.a=1", &["/podLabels/a", "want string"]),
        (
            OPERATOR,
            "fullnameOverride=Upper",
            &["/fullnameOverride", "pattern"],
        ),
        (
            OPERATOR,
            "serviceAccount.create=false",
            &["serviceAccount.name"],
        ),
        (
            CLUSTER,
            "spec.replicas=2",
            &["/spec/replicas", "1, 3, 5, 7, 9"],
        ),
        (CLUSTER, "spec.replicas=11", &["/spec/replicas"]),
        (
            CLUSTER,
            "spec.replica=3",
            &["/spec", "replica", "not allowed"],
        ),
        (CLUSTER, "replicas=3", &["replicas", "not allowed"]),
        (
            CLUSTER,
            "spec.storage.size=big",
            &["/spec/storage/size", "pattern"],
        ),
        (
            CLUSTER,
            "spec.storage.retain.onDelete=Keep",
            &["/onDelete", "Retain"],
        ),
        (
            CLUSTER,
            "spec.etcd.logLevel=loud",
            &["/spec/etcd/logLevel", "debug"],
        ),
        (
            CLUSTER,
            "spec.etcd.snapshotCounts=1",
            &["snapshotCounts", "not allowed"],
        ),
        (
            CLUSTER,
            "spec.etcd.heartbeatInterval=1",
            &["/heartbeatInterval", "minimum"],
        ),
        (
            CLUSTER,
            "spec.pod.resources.limit.cpu=1",
            &["/spec/pod/resources", "limit"],
        ),
        (
            CLUSTER,
            "spec.pod.antiAffinity=Sometimes",
            &["/antiAffinity", "Preferred"],
        ),
        (
            CLUSTER,
            "spec.pod.terminationGracePeriodSeconds=1",
            &["minimum"],
        ),
        (
            CLUSTER,
            "spec.image.digest=latest",
            &["/spec/image/digest", "pattern"],
        ),
        (
            CLUSTER,
            "spec.version=latest",
            &["/spec/version", "pattern"],
        ),
        (
            CLUSTER,
            "spec.paused=maybe",
            &["/spec/paused", "want boolean"],
        ),
        (
            CLUSTER,
            "spec.defrag.schedule=daily",
            &["/spec/defrag/schedule", "pattern"],
        ),
        (
            CLUSTER,
            "spec.networkPolicy.from=all",
            &["/spec/networkPolicy", "from"],
        ),
        (CLUSTER, "name=-x", &["/name", "pattern"]),
        (
            CLUSTER,
            "test.timeoutSeconds=1",
            &["/test/timeoutSeconds", "minimum"],
        ),
    ];
    for (chart, values, expected_texts) in cases {
        let error = try_render(chart, &["--set", values])
            .err()
            .unwrap_or_else(|| panic!("{values} is taken"));
        for expected in *expected_texts {
            assert!(
                error.contains(expected),
                "{values}: no {expected:?} in: {error}"
            );
        }
    }
}

#[test]
fn invalid_cluster_name_is_rejected() {
    let helm = Helm::new();
    let long = "a".repeat(43);
    for (release, expected) in [
        (long.as_str(), "at most 42"),
        ("1st", "starts with a letter"),
    ] {
        let output = helm.run(["template", release, CLUSTER]);
        assert!(
            !output.success && output.err.contains(expected),
            "{}",
            output.err
        );
        let output = helm.run(["template", release, CLUSTER, "--set", "name=fine"]);
        assert!(output.success, "{}", output.err);
    }
}

/// Names are valid in Kubernetes, also for the longest release name.
#[test]
fn names_fit_kubernetes_length_limits() {
    let release = format!("r{}", "x".repeat(52));
    for name in ["", "--set=fullnameOverride=o"] {
        let mut arguments = vec!["template", &release, OPERATOR, "--set", "replicas=2"];
        arguments.extend(Some(name).filter(|name| !name.is_empty()));
        let output = Helm::new().run(&arguments);
        assert!(output.success, "{}", output.err);
        for object in documents(&output.out) {
            let kind = text(&object, "/kind");
            let name = text(&object, "/metadata/name");
            let longest = match kind {
                "CustomResourceDefinition" | "ClusterRole" | "ClusterRoleBinding" => 253,
                "ValidatingAdmissionPolicy" | "ValidatingAdmissionPolicyBinding" => 253,
                "EtcdCluster" => 42,
                _ => 63,
            };
            assert!(name.len() <= longest, "{kind} {name}");
            for (label, value) in object["metadata"]["labels"].as_object().unwrap() {
                assert!(
                    value.as_str().unwrap().len() <= 63,
                    "{kind} {label} {value}"
                );
            }
        }
    }
}

/// One permission: group, resource, verb. `resource/=name` limits it to one object.
type Permission = (String, String, String);

/// What the rules of a role grant.
fn granted_by(role: &Value) -> BTreeSet<Permission> {
    let list = |rule: &Value, what: &str| -> Vec<String> {
        rule[what]
            .as_array()
            .into_iter()
            .flatten()
            .map(|item| item.as_str().unwrap().to_owned())
            .collect()
    };
    let mut permissions = BTreeSet::new();
    for rule in role["rules"].as_array().unwrap() {
        assert!(rule.get("nonResourceURLs").is_none(), "{rule}");
        let names = list(rule, "resourceNames");
        for group in list(rule, "apiGroups") {
            for resource in list(rule, "resources") {
                for verb in list(rule, "verbs") {
                    let mut resource = resource.clone();
                    if !names.is_empty() {
                        resource = format!("{resource}/={}", names.join(","));
                    }
                    permissions.insert((group.clone(), resource, verb));
                }
            }
        }
    }
    permissions
}

/// The operator's cluster-scoped permissions. `operator/tests/model/rights.rs` checks the permissions for a cluster's
/// objects against the requests that the operator makes.
const CLUSTER_SCOPED_PERMISSIONS: &[(&str, &str, &[&str])] = &[
    ("", "nodes", &["get", "list", "watch"]),
    ("storage.k8s.io", "storageclasses", &["get"]),
    (
        "apiextensions.k8s.io",
        "customresourcedefinitions/=etcdclusters.cairn.dev",
        &["get"],
    ),
];
/// The operator's permissions in its own namespace.
const LEASE_PERMISSIONS: &[(&str, &str, &[&str])] = &[
    ("coordination.k8s.io", "leases", &["create"]),
    ("coordination.k8s.io", "leases/=LEASE", &["get", "update"]),
];

fn permissions(table: &[(&str, &str, &[&str])]) -> BTreeSet<Permission> {
    table
        .iter()
        .flat_map(|(group, resource, verbs)| {
            verbs
                .iter()
                .map(|verb| (group.to_string(), resource.to_string(), verb.to_string()))
        })
        .collect()
}

/// The permissions of the role that a binding refers to.
fn granted_by_binding(objects: &[Value], binding: &Value) -> BTreeSet<Permission> {
    let account = only(objects, "ServiceAccount");
    let name = text(account, "/metadata/name");
    let subject = json!([{"kind": "ServiceAccount", "name": name, "namespace": NAMESPACE}]);
    assert_eq!(binding["subjects"], subject);
    let roles = of_kind(objects, text(binding, "/roleRef/kind"));
    let role = roles.into_iter().find(|role| {
        text(role, "/metadata/name") == text(binding, "/roleRef/name")
            && role["metadata"]["namespace"] == binding["metadata"]["namespace"]
    });
    granted_by(role.unwrap())
}

#[test]
fn namespaced_install_has_same_permissions_only_there() {
    for values in ["replicas=1", "fullnameOverride=other,nameOverride=name"] {
        let cluster_wide = render(OPERATOR, &["--set", values]);
        let namespaced = format!("{values},watchNamespaces={{a,b}}");
        let namespaced = render(OPERATOR, &["--set", &namespaced]);
        let all = granted_by_binding(&cluster_wide, only(&cluster_wide, "ClusterRoleBinding"));
        assert!(all.iter().all(|(group, resource, verb)| {
            [group, resource, verb]
                .iter()
                .all(|expected| !expected.contains('*'))
        }));
        for kind in [
            "ClusterRole",
            "ClusterRoleBinding",
            "ValidatingAdmissionPolicy",
        ] {
            assert!(of_kind(&namespaced, kind).is_empty());
        }
        assert_eq!(environment(&namespaced)["CAIRN_WATCH_NAMESPACES"], "a,b");
        assert!(!environment(&cluster_wide).contains_key("CAIRN_WATCH_NAMESPACES"));

        let lease = environment(&namespaced)["CAIRN_LEASE_NAME"].clone();
        let lease = lease.as_str().unwrap();
        let lease_permissions: BTreeSet<Permission> = permissions(LEASE_PERMISSIONS)
            .into_iter()
            .map(|(group, resource, verb)| (group, resource.replace("LEASE", lease), verb))
            .collect();
        let mut by_namespace = BTreeMap::new();
        for binding in of_kind(&namespaced, "RoleBinding") {
            let namespace = text(binding, "/metadata/namespace");
            by_namespace.insert(namespace, granted_by_binding(&namespaced, binding));
        }
        assert_eq!(by_namespace.remove(NAMESPACE), Some(lease_permissions));
        assert_eq!(by_namespace.len(), 2);
        for (namespace, granted) in by_namespace {
            let missing: BTreeSet<Permission> = all.difference(&granted).cloned().collect();
            assert_eq!(
                missing,
                permissions(CLUSTER_SCOPED_PERMISSIONS),
                "{namespace}"
            );
            assert!(granted.is_subset(&all), "{namespace}");
        }
    }
}

#[test]
fn deletion_protection_policy_is_rendered() {
    let objects = render(OPERATOR, &[]);
    let policy = only(&objects, "ValidatingAdmissionPolicy");
    let binding = only(&objects, "ValidatingAdmissionPolicyBinding");
    assert_eq!(
        text(binding, "/spec/policyName"),
        text(policy, "/metadata/name")
    );
    let rule = &policy["spec"]["matchConstraints"]["resourceRules"][0];
    assert_eq!(rule["operations"], json!(["DELETE"]));
    // The CRD has the field.
    let crd = file("crds/yaml/etcdclusters.yaml");
    let spec = "/spec/versions/0/schema/openAPIV3Schema/properties/spec/properties";
    assert!(crd.pointer(spec).unwrap()["deletionProtection"].is_object());
    let expression = text(policy, "/spec/validations/0/expression");
    assert!(
        expression.contains("oldObject.spec.deletionProtection"),
        "{expression}"
    );
    // Deleting a namespace deletes its clusters, whichever user the namespace controller runs as.
    let namespace_is_terminating = "has(namespaceObject.metadata.deletionTimestamp)";
    assert!(
        expression.contains(namespace_is_terminating),
        "{expression}"
    );
    assert!(!policy.to_string().contains("userInfo"), "{policy}");
    let objects = render(OPERATOR, &["--set", "deletionProtection=false"]);
    assert!(of_kind(&objects, "ValidatingAdmissionPolicy").is_empty());
}

#[test]
fn aggregated_roles_grant_cluster_access() {
    let label = |role: &str| format!("rbac.authorization.k8s.io/aggregate-to-{role}");
    let objects = render(OPERATOR, &[]);
    let mut found = BTreeMap::new();
    for role in of_kind(&objects, "ClusterRole") {
        for user in ["view", "edit", "admin"] {
            if role["metadata"]["labels"][label(user)] == "true" {
                let permissions: &mut BTreeSet<Permission> = found.entry(user).or_default();
                permissions.extend(granted_by(role));
            }
        }
    }

    let permission =
        |resource: &str, verb: &str| ("cairn.dev".to_owned(), resource.to_owned(), verb.to_owned());
    for user in ["view", "edit", "admin"] {
        for verb in ["get", "list", "watch"] {
            assert!(
                found[user].contains(&permission("etcdclusters", verb)),
                "{user} {verb}"
            );
        }
        for verb in ["create", "update", "patch", "delete"] {
            let can_write = found[user].contains(&permission("etcdclusters", verb));
            assert_eq!(can_write, user != "view", "{user} {verb}");
            for kind in ["etcdusers", "etcdroles"] {
                assert_eq!(
                    found[user].contains(&permission(kind, verb)),
                    can_write,
                    "{kind}"
                );
                // The status records which name in etcd an object may change.
                assert!(!found[user].contains(&permission(&format!("{kind}/status"), verb)));
            }
        }
        let can_scale = found[user].contains(&permission("etcdclusters/scale", "update"));
        assert_eq!(can_scale, user != "view", "{user}");
        // Only the operator may write a cluster's status.
        assert!(!found[user].contains(&permission("etcdclusters/status", "update")));
    }

    let objects = render(OPERATOR, &["--set", "rbac.aggregate=false"]);
    assert_eq!(of_kind(&objects, "ClusterRole").len(), 1);
}

/// Collects all field paths of a schema, with `*` for the items of lists and maps.
fn fields(schema: &Value, path: &str, found: &mut BTreeSet<String>) {
    // Large types of Kubernetes, which the chart and the operator pass on whole.
    const OPAQUE_TYPES: [&str; 4] = [
        "affinity",
        "containerSecurityContext",
        "securityContext",
        "topologySpreadConstraints",
    ];
    let properties = schema["properties"].as_object().into_iter().flatten();
    for (name, schema) in properties {
        let path = format!("{path}/{name}");
        if !OPAQUE_TYPES.contains(&name.as_str()) {
            fields(schema, &path, found);
        }
        found.insert(path);
    }
    for inner in ["items", "additionalProperties"] {
        if schema[inner].is_object() {
            fields(&schema[inner], &format!("{path}/*"), found);
        }
    }
}

/// Collects the field paths that a value sets.
fn used(schema: &Value, value: &Value, path: &str, found: &mut BTreeSet<String>) {
    match value {
        Value::Object(entries) => {
            for (name, value) in entries {
                let (path, schema) = match schema["properties"].get(name) {
                    Some(schema) => (format!("{path}/{name}"), schema),
                    None => (format!("{path}/*"), &schema["additionalProperties"]),
                };
                used(schema, value, &path, found);
                found.insert(path);
            }
        }
        Value::Array(items) => {
            for item in items {
                used(&schema["items"], item, &format!("{path}/*"), found);
            }
        }
        _ => {}
    }
}

#[test]
fn cluster_chart_passes_every_spec_field() {
    let crd = file("crds/yaml/etcdclusters.yaml");
    let schema = crd
        .pointer("/spec/versions/0/schema/openAPIV3Schema/properties/spec")
        .unwrap();
    let mut known = BTreeSet::new();
    fields(schema, "", &mut known);

    let values = format!("{CLUSTER}/ci/full-values.yaml");
    let given = file(&values);
    let objects = render(CLUSTER, &["--values", &values]);
    let cluster = only(&objects, "EtcdCluster");
    assert_eq!(cluster["spec"], given["spec"]);
    assert_eq!(text(cluster, "/metadata/name"), "orders");
    assert_eq!(cluster["metadata"]["annotations"], given["annotations"]);
    let labels = &cluster["metadata"]["labels"];
    assert_eq!(labels["team"], "shop");
    assert_eq!(labels["app.kubernetes.io/name"], "cairn-cluster");

    let mut given_fields = BTreeSet::new();
    // Some fields exclude each other, so no single file has all.
    for values in variations(CLUSTER) {
        let objects = render(CLUSTER, &["--values", values.to_str().unwrap()]);
        used(
            schema,
            &only(&objects, "EtcdCluster")["spec"],
            "",
            &mut given_fields,
        );
    }
    let forgotten: Vec<_> = known.difference(&given_fields).collect();
    assert!(forgotten.is_empty(), "{values} lacks {forgotten:?}");
}

/// The Secrets that provide a probe's CA bundle, certificate and key.
fn secrets_by_file(probe: &Value) -> Vec<String> {
    let container = &probe["spec"]["containers"][0];
    let arguments = container["args"]
        .as_array()
        .unwrap()
        .iter()
        .map(|argument| argument.as_str().unwrap());
    let files = ["--cacert=", "--cert=", "--key="]
        .into_iter()
        .filter_map(|flag| {
            arguments
                .clone()
                .find_map(|argument| argument.strip_prefix(flag))
        });
    let find = |list: &Value, key: &str, value: &str| {
        list.as_array()
            .unwrap()
            .iter()
            .find(|item| item[key] == value)
            .unwrap()
            .clone()
    };
    let secret = |file: &str| {
        let (folder, _) = file.rsplit_once('/').unwrap();
        let mount = find(&container["volumeMounts"], "mountPath", folder);
        let volume = find(&probe["spec"]["volumes"], "name", text(&mount, "/name"));
        text(&volume, "/secret/secretName").to_owned()
    };
    files.map(secret).collect()
}

#[test]
fn helm_tests_probe_client_service() {
    let full_values = format!("{CLUSTER}/ci/full-values.yaml");
    let zones_values = format!("{CLUSTER}/ci/zones-values.yaml");
    let default_image = "cairn-operator:";
    let mirrored_image = "registry.example:5000/cairn-operator@sha256:";
    // The Secrets with the CAs, the certificate and its key; none without TLS.
    let operator_secrets = ["test-cairn-operator-test-client-tls"; 3];
    let external_secrets = ["orders-ca", "orders-operator", "orders-operator"];

    // Chart, helm flags, and the namespace, Secrets and image that the probe must have.
    for (chart, more, namespace, secrets, image) in [
        (
            OPERATOR,
            ["--set", "replicas=1"],
            NAMESPACE,
            &operator_secrets[..],
            default_image,
        ),
        (
            OPERATOR,
            ["--set", "watchNamespaces={shop,orders}"],
            "shop",
            &operator_secrets,
            default_image,
        ),
        (
            CLUSTER,
            ["--set", "name=x"],
            NAMESPACE,
            &["x-client-tls"; 3],
            default_image,
        ),
        (
            CLUSTER,
            ["--set", "spec.tls.enabled=false"],
            NAMESPACE,
            &[],
            default_image,
        ),
        (
            CLUSTER,
            ["--values", &full_values],
            NAMESPACE,
            &external_secrets,
            mirrored_image,
        ),
        (
            CLUSTER,
            ["--values", &zones_values],
            NAMESPACE,
            &external_secrets,
            default_image,
        ),
    ] {
        let objects = render(chart, &more);
        let cluster = only(&objects, "EtcdCluster");
        let probe = only(&objects, "Pod");
        for object in [cluster, probe] {
            assert_eq!(text(object, "/metadata/namespace"), namespace);
        }
        let cluster = text(cluster, "/metadata/name");
        assert_eq!(probe["metadata"]["annotations"]["helm.sh/hook"], "test");
        let container = &probe["spec"]["containers"][0];
        let scheme = if secrets.is_empty() { "http" } else { "https" };
        let endpoint = format!("--endpoint={scheme}://{cluster}-client.{namespace}.svc:2379");
        assert_eq!(container["args"][0], "probe");
        assert_eq!(container["args"][1], endpoint);
        assert_eq!(secrets_by_file(probe), secrets);
        assert!(text(container, "/image").starts_with(image));
        let without_test = render(
            chart,
            &[&more[..], &["--set", "test.enabled=false"]].concat(),
        );
        assert!(of_kind(&without_test, "Pod").is_empty());
    }

    // The operator's helm test deletes the PVC of its cluster.
    let objects = render(OPERATOR, &[]);
    let cluster = only(&objects, "EtcdCluster");
    assert_eq!(cluster["metadata"]["annotations"]["helm.sh/hook"], "test");
    assert_eq!(cluster["spec"]["storage"]["retain"]["onDelete"], "Delete");
}

fn notes(chart: &str, more: &[&str]) -> String {
    let mut arguments = vec!["install", "test", chart, "--namespace", NAMESPACE];
    arguments.extend(["--dry-run=client"]);
    arguments.extend(more);
    let output = Helm::new().run(&arguments);
    assert!(output.success, "{}", output.err);
    let (_, notes) = output.out.split_once("\nNOTES:\n").unwrap();
    notes.to_owned()
}

#[test]
fn operator_notes_contain_valid_example_cluster() {
    let notes = notes(OPERATOR, &[]);
    let (_, pasted) = notes.split_once("<<'EOF'\n").unwrap();
    let (pasted, _) = pasted.split_once("\nEOF\n").unwrap();
    let cluster = documents(pasted).remove(0);
    assert_eq!(text(&cluster, "/apiVersion"), "cairn.dev/v1alpha1");
    assert_eq!(text(&cluster, "/kind"), "EtcdCluster");
    // The schema of the cluster chart accepts it too, with the same fields and types.
    let folder = tempfile::tempdir().unwrap();
    let values = folder.path().join("values.yaml");
    fs::write(&values, json!({"spec": cluster["spec"]}).to_string()).unwrap();
    let objects = render(CLUSTER, &["--values", values.to_str().unwrap()]);
    assert_eq!(only(&objects, "EtcdCluster")["spec"], cluster["spec"]);

    let name = text(&cluster, "/metadata/name");
    for command in [
        format!("get etcd {name}"),
        format!("service/{name}-client 2379"),
        format!("helm -n {NAMESPACE} test test"),
        "put greeting hello".to_owned(),
    ] {
        assert!(notes.contains(&command), "no {command:?} in: {notes}");
    }
}

#[test]
fn operator_notes_use_watched_namespace() {
    let notes = notes(OPERATOR, &["--set", "watchNamespaces={shop,orders}"]);
    for expected in [
        "  namespace: shop\n",
        "kubectl -n shop get etcd my-etcd",
        "https://my-etcd-client.shop.svc:2379",
    ] {
        assert!(notes.contains(expected), "no {expected:?} in: {notes}");
    }
    assert!(!notes.contains("default"), "{notes}");
}

#[test]
fn cluster_notes_explain_access_and_retention() {
    let default_notes = notes(CLUSTER, &[]);
    for expected in [
        "kubectl -n etcd-system wait etcd/test --for=condition=Ready",
        "service/test-client 2379",
        "put greeting hello",
        "https://test-client.etcd-system.svc:2379",
        "secret test-client-tls",
        concat!("with the image cairn-operator:", env!("CARGO_PKG_VERSION")),
        "helm -n etcd-system test test",
        "keeps its disks",
    ] {
        assert!(
            default_notes.contains(expected),
            "no {expected:?} in: {default_notes}"
        );
    }

    let plain = notes(CLUSTER, &["--set", "spec.tls.enabled=false"]);
    let address = "http://test-client.etcd-system.svc:2379";
    assert!(plain.contains(address), "{plain}");

    let given = format!("{CLUSTER}/ci/full-values.yaml");
    let given = notes(CLUSTER, &["--values", &given]);
    for expected in [
        "get secret orders-ca",
        "get secret orders-operator",
        "the CAs in the Secret orders-ca",
        "spec.networkPolicy.clientFrom must let that pod in",
        r#"patch etcd orders --type=merge --patch '{"spec":{"deletionProtection":false}}'"#,
    ] {
        assert!(given.contains(expected), "no {expected:?} in: {given}");
    }
    assert!(!given.contains("client-tls"), "{given}");
    assert!(!default_notes.contains("clientFrom"), "{default_notes}");
    assert!(
        !default_notes.contains("deletionProtection"),
        "{default_notes}"
    );

    let deleting_notes = notes(CLUSTER, &["--set", "spec.storage.retain.onDelete=Delete"]);
    assert!(
        deleting_notes.contains("deletes the cluster and its data"),
        "{deleting_notes}"
    );
}
