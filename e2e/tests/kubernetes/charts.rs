//! The charts as helm renders them, without Kubernetes: the objects for given values, the values that are rejected, and
//! consistency with the CRD and with the operator's permissions.

mod conventions;
mod docs;
pub(crate) mod monitoring;
mod schema;
mod upgrade;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::PathBuf,
};

use e2e::{Helm, root};
use serde_json::{Value, json};

const OPERATOR_CHART: &str = "charts/cairn-operator";
/// The file beside the CRDs that has the policies for `spec.deletionProtection`.
const POLICY_FILE: &str = "deletion-protection.yaml";
const CLUSTER_CHART: &str = "charts/cairn-cluster";
const NAMESPACE: &str = "etcd-system";

/// The values files in `ci/` of a chart, each with a configuration that the tests cover.
fn values_files(chart: &str) -> Vec<PathBuf> {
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

/// Turns floats such as 50.0 into integers, because YAML and Kubernetes treat both as equal.
fn normalize_numbers(value: &mut Value) {
    match value {
        Value::Number(number) => {
            let whole_number = number.as_f64().filter(|float| float.fract() == 0.0);
            if number.is_f64()
                && let Some(integer) = whole_number
            {
                *value = json!(integer as i64);
            }
        }
        Value::Array(items) => items.iter_mut().for_each(normalize_numbers),
        Value::Object(entries) => entries.values_mut().for_each(normalize_numbers),
        _ => {}
    }
}

/// The first YAML document of a file in the repository.
fn read_yaml(path: &str) -> Value {
    let text = fs::read_to_string(root().join(path)).unwrap();
    documents(&text).remove(0)
}

/// The output of `helm template`, or its error.
fn try_render(chart: &str, helm_flags: &[&str]) -> Result<Vec<Value>, String> {
    let mut arguments = vec!["template", "test", chart, "--namespace", NAMESPACE];
    arguments.extend(helm_flags);
    let output = Helm::new().run(&arguments);
    if output.success {
        Ok(documents(&output.out))
    } else {
        Err(output.err)
    }
}

fn render(chart: &str, helm_flags: &[&str]) -> Vec<Value> {
    try_render(chart, helm_flags).unwrap_or_else(|error| panic!("{chart} {helm_flags:?}: {error}"))
}

/// Renders both charts with each of their values files. Returns the path of each file with the rendered objects.
fn render_all() -> Vec<(String, Vec<Value>)> {
    let mut all = Vec::new();
    for chart in [OPERATOR_CHART, CLUSTER_CHART] {
        for values in values_files(chart) {
            let values = values.display().to_string();
            let rendered = render(chart, &["--values", &values]);
            all.push((values, rendered));
        }
    }
    all
}

/// The string at a JSON pointer, which must exist.
fn text_at<'a>(value: &'a Value, pointer: &str) -> &'a str {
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

fn only_of_kind<'a>(objects: &'a [Value], kind: &str) -> &'a Value {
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

/// The spec of the pod that an object creates, if any.
fn pod_spec(object: &Value) -> Option<&Value> {
    match text_at(object, "/kind") {
        "Pod" => Some(&object["spec"]),
        "Deployment" => Some(&object["spec"]["template"]["spec"]),
        kind if KINDS_WITHOUT_PODS.contains(&kind) => None,
        other => panic!("{other}: add this kind here, as one with or without pods"),
    }
}

#[test]
fn charts_lint_without_warnings() {
    let helm = Helm::new();
    for chart in [OPERATOR_CHART, CLUSTER_CHART] {
        for values in values_files(chart) {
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
    for chart in [OPERATOR_CHART, CLUSTER_CHART] {
        let metadata = read_yaml(&format!("{chart}/Chart.yaml"));
        assert_eq!(text_at(&metadata, "/appVersion"), env!("CARGO_PKG_VERSION"));
    }
}

/// Checks a pod spec against the Pod Security Standard "restricted", and against this project's additional rules.
fn check_restricted(pod: &Value) -> Result<(), String> {
    let refuse = |what: &str| Err(format!("{what}: {pod:#}"));
    for forbidden_field in ["hostNetwork", "hostPID", "hostIPC", "initContainers"] {
        if pod.get(forbidden_field).is_some() {
            return refuse(forbidden_field);
        }
    }
    let mut volumes = pod["volumes"].as_array().into_iter().flatten();
    if volumes.any(|volume| volume.get("secret").is_none()) {
        return refuse("mounts a volume that is not a Secret");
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
            return refuse("has an image that is not pinned");
        }
        let requests = &container["resources"]["requests"];
        if requests["cpu"].is_null() || requests["memory"].is_null() {
            return refuse("has no resource requests");
        }
    }
    Ok(())
}

#[test]
fn every_pod_is_restricted() {
    let mut checked_pods = 0;
    for (values, objects) in render_all() {
        for object in &objects {
            let Some(pod) = pod_spec(object) else {
                continue;
            };
            check_restricted(pod).unwrap_or_else(|error| panic!("{values}: {error}"));
            checked_pods += 1;
        }
    }
    assert!(checked_pods > 0);
}

/// `every_pod_is_restricted` would also pass if `check_restricted` checked nothing.
#[test]
fn unrestricted_pod_is_detected() {
    let objects = render(OPERATOR_CHART, &[]);
    let restricted_pod = pod_spec(only_of_kind(&objects, "Deployment")).unwrap();
    check_restricted(restricted_pod).unwrap();
    let container = "/containers/0";
    // (JSON pointer into the pod spec, a value there that must be refused)
    for (pointer, forbidden_value) in [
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
        let mut pod = restricted_pod.clone();
        let (parent, name) = pointer.rsplit_once('/').unwrap();
        pod.pointer_mut(parent).unwrap()[name] = forbidden_value;
        assert!(check_restricted(&pod).is_err(), "{pointer}");
    }
}

#[test]
fn chart_crds_match_generated_and_are_kept() {
    let file_names = |folder: &str| -> BTreeSet<String> {
        let files = fs::read_dir(root().join(folder)).unwrap();
        files
            .map(|entry| entry.unwrap().file_name())
            .map(|name| name.into_string().unwrap())
            .collect()
    };
    let chart_folder = format!("{OPERATOR_CHART}/files/crds");
    let mut crd_files = file_names("crds/yaml");
    crd_files.retain(|name| name != POLICY_FILE);
    assert_eq!(crd_files, file_names(&chart_folder));
    for name in crd_files.clone() {
        let original = fs::read(root().join("crds/yaml").join(&name)).unwrap();
        let copy = fs::read(root().join(&chart_folder).join(&name)).unwrap();
        assert!(original == copy, "{name}: run `make generate`");
    }

    let keep_annotation = "helm.sh/resource-policy";
    let rendered = render(OPERATOR_CHART, &[]);
    let crds = of_kind(&rendered, "CustomResourceDefinition");
    assert_eq!(crds.len(), crd_files.len());
    for mut crd in crds.into_iter().cloned() {
        assert_eq!(crd["metadata"]["annotations"][keep_annotation], "keep");
        // Without this annotation and the labels, which the chart adds, the CRD equals the generated file.
        let annotations = crd["metadata"]["annotations"].as_object_mut().unwrap();
        annotations.remove(keep_annotation);
        let metadata = crd["metadata"].as_object_mut().unwrap();
        metadata.remove("labels").unwrap();
        let plural = text_at(&crd, "/spec/names/plural");
        let generated = read_yaml(&format!("crds/yaml/{plural}.yaml"));
        assert!(crd == generated, "helm changes the CRD on its way through");
    }

    let rendered = render(OPERATOR_CHART, &["--set", "crds.keep=false"]);
    for crd in of_kind(&rendered, "CustomResourceDefinition") {
        assert!(
            crd["metadata"]["annotations"]
                .get(keep_annotation)
                .is_none()
        );
    }
    let rendered = render(OPERATOR_CHART, &["--set", "crds.enabled=false"]);
    assert!(of_kind(&rendered, "CustomResourceDefinition").is_empty());
}

/// The environment of the operator's container.
fn environment(objects: &[Value]) -> BTreeMap<String, Value> {
    let pod = pod_spec(only_of_kind(objects, "Deployment")).unwrap();
    pod["containers"][0]["env"]
        .as_array()
        .unwrap()
        .iter()
        .map(|variable| {
            let value = variable.get("value").unwrap_or(&variable["valueFrom"]);
            (text_at(variable, "/name").to_owned(), value.clone())
        })
        .collect()
}

#[test]
fn values_set_operator_environment() {
    let objects = render(OPERATOR_CHART, &[]);
    let name = text_at(only_of_kind(&objects, "Deployment"), "/metadata/name");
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
    let container = &pod_spec(only_of_kind(&objects, "Deployment")).unwrap()["containers"][0];
    assert_eq!(
        container["image"],
        concat!("cairn-operator:", env!("CARGO_PKG_VERSION"))
    );

    // The expected values below come from full-values.yaml.
    let full_values = root().join(OPERATOR_CHART).join("ci/full-values.yaml");
    let objects = render(OPERATOR_CHART, &["--values", full_values.to_str().unwrap()]);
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

    let pod = pod_spec(only_of_kind(&objects, "Deployment")).unwrap();
    let image = text_at(pod, "/containers/0/image");
    let expected = "registry.example:5000/mirror/tools/cairn-operator@sha256:0123456789abcdef";
    assert!(image.starts_with(expected), "{image}");
    assert_eq!(pod["serviceAccountName"], "etcd-operator");
    assert_eq!(pod["securityContext"]["runAsUser"], 1000);
    assert!(pod["securityContext"].get("runAsGroup").is_none());
    for (pointer, value) in [
        // In a JSON pointer, `~1` stands for a slash.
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
    // The cluster of the chart's helm test pulls its server image with the same Secret.
    let secrets = &only_of_kind(&objects, "EtcdCluster")["spec"]["image"]["pullSecrets"];
    assert_eq!(*secrets, json!([{"name": "registry"}]));
}

/// Whether `labels` contain all labels of a selector, which must not be empty.
fn selects(selector: &Value, labels: &Value) -> bool {
    let selector = selector.as_object().unwrap();
    !selector.is_empty() && selector.iter().all(|(name, value)| &labels[name] == value)
}

#[test]
fn selectors_match_only_operator_pods() {
    for (values, objects) in render_all() {
        // Skip the cluster chart, which has no Deployment.
        let [deployment] = of_kind(&objects, "Deployment")[..] else {
            continue;
        };
        let labels = &deployment["spec"]["template"]["metadata"]["labels"];
        let mut selectors = vec![&deployment["spec"]["selector"]["matchLabels"]];
        for service in of_kind(&objects, "Service") {
            selectors.push(&service["spec"]["selector"]);
            let port = text_at(service, "/spec/ports/0/targetPort");
            let pod = pod_spec(deployment).unwrap();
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
        // Each selector matches the operator's pods, and not the pod of the helm test.
        for selector in selectors {
            assert!(selects(selector, labels), "{values}: {selector} {labels}");
            for other in of_kind(&objects, "Pod") {
                let labels = &other["metadata"]["labels"];
                assert!(!selects(selector, labels), "{values}: {selector} {labels}");
            }
        }
    }
    // Check that `selects` can return false.
    assert!(!selects(&json!({"a": "b"}), &json!({"a": "c"})));
}

#[test]
fn chart_labels_override_custom_labels() {
    let full_values = root().join(OPERATOR_CHART).join("ci/full-values.yaml");
    let objects = render(OPERATOR_CHART, &["--values", full_values.to_str().unwrap()]);
    for object in &objects {
        let labels = &object["metadata"]["labels"];
        assert_eq!(labels["team"], "storage", "{object:#}");
        assert_eq!(labels["app.kubernetes.io/part-of"], "cairn", "{object:#}");
        assert_eq!(labels["app.kubernetes.io/instance"], "test", "{object:#}");
    }
    let deployment = only_of_kind(&objects, "Deployment");
    let labels = &deployment["spec"]["template"]["metadata"]["labels"];
    assert_eq!(labels["app.kubernetes.io/name"], "op");
}

#[test]
fn disruption_budget_needs_two_replicas() {
    for (replicas, expected_budgets) in [("0", 0), ("1", 0), ("2", 1), ("3", 1)] {
        let objects = render(OPERATOR_CHART, &["--set", &format!("replicas={replicas}")]);
        let found = of_kind(&objects, "PodDisruptionBudget").len();
        assert_eq!(found, expected_budgets, "{replicas}");
    }
    let off = ["--set", "replicas=2,podDisruptionBudget.enabled=false"];
    let objects = render(OPERATOR_CHART, &off);
    assert!(of_kind(&objects, "PodDisruptionBudget").is_empty());
}

/// This must also hold with helm 3, which considers a Deployment ready while `maxUnavailable` pods are missing.
#[test]
fn operator_update_keeps_one_replica_ready() {
    for (replicas, max_surge, max_unavailable) in [("1", 1, 0), ("2", 0, 1), ("3", 0, 1)] {
        let objects = render(OPERATOR_CHART, &["--set", &format!("replicas={replicas}")]);
        let strategy = &only_of_kind(&objects, "Deployment")["spec"]["strategy"]["rollingUpdate"];
        assert_eq!(strategy["maxSurge"], max_surge, "{replicas}");
        assert_eq!(strategy["maxUnavailable"], max_unavailable, "{replicas}");
    }
}

#[test]
fn disabled_features_render_nothing() {
    let minimal = root().join(OPERATOR_CHART).join("ci/minimal-values.yaml");
    let objects = render(OPERATOR_CHART, &["--values", minimal.to_str().unwrap()]);
    let kinds: Vec<&str> = objects
        .iter()
        .map(|object| text_at(object, "/kind"))
        .collect();
    assert_eq!(kinds, ["Deployment"]);
    let pod = pod_spec(&objects[0]).unwrap();
    assert_eq!(pod["serviceAccountName"], "given");
}

#[test]
#[expect(clippy::too_many_lines, reason = "a plain table")]
fn invalid_values_are_rejected_with_reason() {
    // (chart, invalid value, texts that helm's error must contain)
    let cases: &[(&str, &str, &[&str])] = &[
        (OPERATOR_CHART, "replica=2", &["replica", "not allowed"]),
        (
            OPERATOR_CHART,
            "metrics.serviceMonitor.enabled=true,metrics.service.enabled=false",
            &["needs a Service"],
        ),
        (
            OPERATOR_CHART,
            "replicas=two",
            &["/replicas", "want integer"],
        ),
        (OPERATOR_CHART, "replicas=-1", &["/replicas", "minimum"]),
        (
            OPERATOR_CHART,
            "image.tags=1",
            &["/image", "tags", "not allowed"],
        ),
        (
            OPERATOR_CHART,
            "image.pullPolicy=Sometimes",
            &["/image/pullPolicy", "IfNotPresent"],
        ),
        (
            OPERATOR_CHART,
            "image.digest=sha256:12",
            &["/image/digest", "pattern"],
        ),
        (
            OPERATOR_CHART,
            "image.registry=https://registry",
            &["/image/registry", "pattern"],
        ),
        (OPERATOR_CHART, "image.repository=", &["/image/repository"]),
        (
            OPERATOR_CHART,
            "serverImage.tag=1",
            &["/serverImage", "tag", "not allowed"],
        ),
        // (chart, invalid value, texts that helm's error must contain)
        (
            OPERATOR_CHART,
            "crds.keep=sometimes",
            &["/crds/keep", "want boolean"],
        ),
        (OPERATOR_CHART, "logLevel=loud", &["/logLevel", "debug"]),
        (OPERATOR_CHART, "logFormat=xml", &["/logFormat", "json"]),
        (
            OPERATOR_CHART,
            "tracing.address=http://collector:4317",
            &["/tracing/address", "pattern"],
        ),
        (
            OPERATOR_CHART,
            "concurrency=0",
            &["/concurrency", "minimum"],
        ),
        (
            OPERATOR_CHART,
            "metrics.port=80",
            &["/metrics/port", "minimum"],
        ),
        (
            OPERATOR_CHART,
            "metrics.podMonitor.interval=often",
            &["/interval", "pattern"],
        ),
        (OPERATOR_CHART, "runAsUser=0", &["/runAsUser", "minimum"]),
        (
            OPERATOR_CHART,
            "watchNamespaces={Upper}",
            &["/watchNamespaces", "pattern"],
        ),
        // (chart, invalid value, texts that helm's error must contain)
        (
            OPERATOR_CHART,
            "metrics.alerts.runbookURL=here",
            &["/runbookURL", "pattern"],
        ),
        (
            OPERATOR_CHART,
            "resources.limit.cpu=1",
            &["/resources", "limit", "not allowed"],
        ),
        (
            OPERATOR_CHART,
            "resources.requests.cpu=lots",
            &["/resources/requests/cpu"],
        ),
        (
            OPERATOR_CHART,
            "podLabels.a=1",
            &["/podLabels/a", "want string"],
        ),
        (
            OPERATOR_CHART,
            "fullnameOverride=Upper",
            &["/fullnameOverride", "pattern"],
        ),
        (
            OPERATOR_CHART,
            "serviceAccount.create=false",
            &["serviceAccount.name"],
        ),
        // (chart, invalid value, texts that helm's error must contain)
        (
            CLUSTER_CHART,
            "spec.replicas=2",
            &["/spec/replicas", "1, 3, 5, 7, 9"],
        ),
        (CLUSTER_CHART, "spec.replicas=11", &["/spec/replicas"]),
        (
            CLUSTER_CHART,
            "spec.replica=3",
            &["/spec", "replica", "not allowed"],
        ),
        (CLUSTER_CHART, "replicas=3", &["replicas", "not allowed"]),
        (
            CLUSTER_CHART,
            "spec.storage.size=big",
            &["/spec/storage/size", "pattern"],
        ),
        (
            CLUSTER_CHART,
            "spec.storage.retain.onDelete=Keep",
            &["/onDelete", "Retain"],
        ),
        (
            CLUSTER_CHART,
            "spec.etcd.logLevel=loud",
            &["/spec/etcd/logLevel", "debug"],
        ),
        // (chart, invalid value, texts that helm's error must contain)
        (
            CLUSTER_CHART,
            "spec.etcd.snapshotCounts=1",
            &["snapshotCounts", "not allowed"],
        ),
        (
            CLUSTER_CHART,
            "spec.etcd.heartbeatInterval=1",
            &["/heartbeatInterval", "minimum"],
        ),
        (
            CLUSTER_CHART,
            "spec.pod.resources.limit.cpu=1",
            &["/spec/pod/resources", "limit"],
        ),
        (
            CLUSTER_CHART,
            "spec.pod.antiAffinity=Sometimes",
            &["/antiAffinity", "Preferred"],
        ),
        (
            CLUSTER_CHART,
            "spec.pod.terminationGracePeriodSeconds=1",
            &["minimum"],
        ),
        (
            CLUSTER_CHART,
            "spec.image.digest=latest",
            &["/spec/image/digest", "pattern"],
        ),
        // (chart, invalid value, texts that helm's error must contain)
        (
            CLUSTER_CHART,
            "spec.version=latest",
            &["/spec/version", "pattern"],
        ),
        (
            CLUSTER_CHART,
            "spec.paused=maybe",
            &["/spec/paused", "want boolean"],
        ),
        (
            CLUSTER_CHART,
            "spec.networkPolicy.from=all",
            &["/spec/networkPolicy", "from"],
        ),
        (CLUSTER_CHART, "name=-x", &["/name", "pattern"]),
        (
            CLUSTER_CHART,
            "test.timeoutSeconds=1",
            &["/test/timeoutSeconds", "minimum"],
        ),
    ];
    for (chart, values, expected_texts) in cases {
        let error = try_render(chart, &["--set", values])
            .err()
            .unwrap_or_else(|| panic!("{values} is wrongly accepted"));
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
    // The cluster is named after the release, unless the value `name` is set.
    let too_long = "a".repeat(43);
    for (release, expected) in [
        (too_long.as_str(), "at most 42"),
        ("1st", "starts with a letter"),
    ] {
        let output = helm.run(["template", release, CLUSTER_CHART]);
        assert!(
            !output.success && output.err.contains(expected),
            "{}",
            output.err
        );
        let output = helm.run(["template", release, CLUSTER_CHART, "--set", "name=fine"]);
        assert!(output.success, "{}", output.err);
    }
}

/// Names are valid in Kubernetes, also for the longest release name.
#[test]
fn names_fit_kubernetes_length_limits() {
    // helm allows release names of up to 53 characters.
    let release = format!("r{}", "x".repeat(52));
    for extra_flag in ["", "--set=fullnameOverride=o"] {
        let mut arguments = vec!["template", &release, OPERATOR_CHART, "--set", "replicas=2"];
        if !extra_flag.is_empty() {
            arguments.push(extra_flag);
        }
        let output = Helm::new().run(&arguments);
        assert!(output.success, "{}", output.err);
        for object in documents(&output.out) {
            let kind = text_at(&object, "/kind");
            let name = text_at(&object, "/metadata/name");
            // Kubernetes allows 253 characters in a DNS subdomain, and 63 in a DNS label or a label value. The limit
            // of 42 is the CRD's own.
            let max_length = match kind {
                "CustomResourceDefinition" | "ClusterRole" | "ClusterRoleBinding" => 253,
                "ValidatingAdmissionPolicy" | "ValidatingAdmissionPolicyBinding" => 253,
                "EtcdCluster" => 42,
                _ => 63,
            };
            assert!(name.len() <= max_length, "{kind} {name}");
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
    let strings_of = |rule: &Value, field: &str| -> Vec<String> {
        rule[field]
            .as_array()
            .into_iter()
            .flatten()
            .map(|item| item.as_str().unwrap().to_owned())
            .collect()
    };
    let mut permissions = BTreeSet::new();
    for rule in role["rules"].as_array().unwrap() {
        assert!(rule.get("nonResourceURLs").is_none(), "{rule}");
        let names = strings_of(rule, "resourceNames");
        for group in strings_of(rule, "apiGroups") {
            for resource in strings_of(rule, "resources") {
                for verb in strings_of(rule, "verbs") {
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

/// The operator's cluster-scoped permissions, as (API group, resource, verbs). `operator/tests/model/rights.rs` checks
/// the permissions for a cluster's objects against the requests that the operator makes.
const CLUSTER_SCOPED_PERMISSIONS: &[(&str, &str, &[&str])] = &[
    ("", "nodes", &["get", "list", "watch"]),
    ("storage.k8s.io", "storageclasses", &["get"]),
    (
        "apiextensions.k8s.io",
        "customresourcedefinitions/=etcdclusters.cairn.dev",
        &["get"],
    ),
];
/// The operator's permissions in its own namespace. `LEASE` stands for the name of its Lease.
const LEASE_PERMISSIONS: &[(&str, &str, &[&str])] = &[
    ("coordination.k8s.io", "leases", &["create"]),
    ("coordination.k8s.io", "leases/=LEASE", &["get", "update"]),
];

/// Expands a table of (API group, resource, verbs) into one permission for each verb.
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

/// The permissions of the role that a binding refers to. Asserts that it binds only the operator's ServiceAccount.
fn granted_by_binding(objects: &[Value], binding: &Value) -> BTreeSet<Permission> {
    let account = only_of_kind(objects, "ServiceAccount");
    let name = text_at(account, "/metadata/name");
    let subject = json!([{"kind": "ServiceAccount", "name": name, "namespace": NAMESPACE}]);
    assert_eq!(binding["subjects"], subject);
    let roles = of_kind(objects, text_at(binding, "/roleRef/kind"));
    let role = roles.into_iter().find(|role| {
        text_at(role, "/metadata/name") == text_at(binding, "/roleRef/name")
            && role["metadata"]["namespace"] == binding["metadata"]["namespace"]
    });
    granted_by(role.unwrap())
}

#[test]
fn namespaced_install_has_same_permissions_only_there() {
    for values in ["replicas=1", "fullnameOverride=other,nameOverride=name"] {
        let cluster_wide = render(OPERATOR_CHART, &["--set", values]);
        let namespaced_values = format!("{values},watchNamespaces={{a,b}}");
        let namespaced = render(OPERATOR_CHART, &["--set", &namespaced_values]);
        let all_permissions = granted_by_binding(
            &cluster_wide,
            only_of_kind(&cluster_wide, "ClusterRoleBinding"),
        );
        // No permission has a wildcard.
        assert!(all_permissions.iter().all(|(group, resource, verb)| {
            [group, resource, verb]
                .iter()
                .all(|part| !part.contains('*'))
        }));
        // An install for some namespaces creates none of these cluster-scoped objects.
        for kind in ["ClusterRole", "ClusterRoleBinding"] {
            assert!(of_kind(&namespaced, kind).is_empty());
        }
        assert_eq!(environment(&namespaced)["CAIRN_WATCH_NAMESPACES"], "a,b");
        assert!(!environment(&cluster_wide).contains_key("CAIRN_WATCH_NAMESPACES"));

        // In its own namespace, the operator may use only its Lease.
        let lease = environment(&namespaced)["CAIRN_LEASE_NAME"].clone();
        let lease = lease.as_str().unwrap();
        let lease_permissions: BTreeSet<Permission> = permissions(LEASE_PERMISSIONS)
            .into_iter()
            .map(|(group, resource, verb)| (group, resource.replace("LEASE", lease), verb))
            .collect();
        let mut by_namespace = BTreeMap::new();
        for binding in of_kind(&namespaced, "RoleBinding") {
            let namespace = text_at(binding, "/metadata/namespace");
            by_namespace.insert(namespace, granted_by_binding(&namespaced, binding));
        }
        assert_eq!(by_namespace.remove(NAMESPACE), Some(lease_permissions));
        // In each of the two watched namespaces, it lacks only the cluster-scoped permissions.
        assert_eq!(by_namespace.len(), 2);
        for (namespace, granted) in by_namespace {
            let missing: BTreeSet<Permission> =
                all_permissions.difference(&granted).cloned().collect();
            assert_eq!(
                missing,
                permissions(CLUSTER_SCOPED_PERMISSIONS),
                "{namespace}"
            );
            assert!(granted.is_subset(&all_permissions), "{namespace}");
        }
    }
}

#[test]
fn deletion_protection_comes_with_the_crds_or_is_refused() {
    let policies = |values: &str| -> Vec<Value> {
        let objects = render(OPERATOR_CHART, &["--set", values]);
        of_kind(&objects, "ValidatingAdmissionPolicy")
            .into_iter()
            .cloned()
            .collect()
    };
    let by_hand = fs::read_to_string(root().join("crds/yaml").join(POLICY_FILE)).unwrap();
    let by_hand: Vec<Value> = serde_saphyr::from_multiple(&by_hand).unwrap();
    for values in ["crds.keep=true", "watchNamespaces={a}"] {
        let policies = policies(values);
        assert_eq!(policies.len(), 2, "{values}");
        for policy in policies {
            assert_eq!(
                policy["metadata"]["annotations"]["helm.sh/resource-policy"],
                "keep"
            );
            assert!(
                by_hand.iter().any(|copy| copy["spec"] == policy["spec"]),
                "{policy}"
            );
            // The namespace controller's user differs between Kubernetes distributions.
            assert!(!policy.to_string().contains("userInfo"), "{policy}");
        }
    }
    // This release needs no right outside of its namespaces.
    assert!(policies("watchNamespaces={a},crds.enabled=false").is_empty());

    assert!(policies("deletionProtection=false").is_empty());
    let objects = render(OPERATOR_CHART, &["--set", "deletionProtection=false"]);
    let rule = "/spec/versions/0/schema/openAPIV3Schema/properties/spec/properties/deletionProtection/x-kubernetes-validations/0/rule";
    let rules: Vec<&Value> = objects.iter().filter_map(|crd| crd.pointer(rule)).collect();
    assert_eq!(rules, ["!self"]);
}

#[test]
fn aggregated_roles_grant_cluster_access() {
    let aggregation_label = |role: &str| format!("rbac.authorization.k8s.io/aggregate-to-{role}");
    let objects = render(OPERATOR_CHART, &[]);
    // Collect the permissions that the chart adds to each of Kubernetes' user-facing roles.
    let mut granted = BTreeMap::new();
    for role in of_kind(&objects, "ClusterRole") {
        for user_role in ["view", "edit", "admin"] {
            if role["metadata"]["labels"][aggregation_label(user_role)] == "true" {
                let permissions: &mut BTreeSet<Permission> = granted.entry(user_role).or_default();
                permissions.extend(granted_by(role));
            }
        }
    }

    let permission =
        |resource: &str, verb: &str| ("cairn.dev".to_owned(), resource.to_owned(), verb.to_owned());
    for user_role in ["view", "edit", "admin"] {
        for verb in ["get", "list", "watch"] {
            assert!(
                granted[user_role].contains(&permission("etcdclusters", verb)),
                "{user_role} {verb}"
            );
        }
        for verb in ["create", "update", "patch", "delete"] {
            let can_write = granted[user_role].contains(&permission("etcdclusters", verb));
            assert_eq!(can_write, user_role != "view", "{user_role} {verb}");
            for kind in ["etcdusers", "etcdroles"] {
                assert_eq!(
                    granted[user_role].contains(&permission(kind, verb)),
                    can_write,
                    "{kind}"
                );
                // Users may not write the status: it records which user or role in etcd an object may change.
                assert!(!granted[user_role].contains(&permission(&format!("{kind}/status"), verb)));
            }
        }
        let can_scale = granted[user_role].contains(&permission("etcdclusters/scale", "update"));
        assert_eq!(can_scale, user_role != "view", "{user_role}");
        // Only the operator may write a cluster's status.
        assert!(!granted[user_role].contains(&permission("etcdclusters/status", "update")));
    }

    let objects = render(OPERATOR_CHART, &["--set", "rbac.aggregate=false"]);
    assert_eq!(of_kind(&objects, "ClusterRole").len(), 1);
}

/// Collects all field paths of a schema, with `*` for the items of lists and maps.
fn collect_schema_fields(schema: &Value, path: &str, found: &mut BTreeSet<String>) {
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
        let is_extra = path == "/pod/env" || path.starts_with("/pod/volumes/");
        if !OPAQUE_TYPES.contains(&name.as_str()) && !is_extra {
            collect_schema_fields(schema, &path, found);
        }
        found.insert(path);
    }
    for inner in ["items", "additionalProperties"] {
        if schema[inner].is_object() {
            collect_schema_fields(&schema[inner], &format!("{path}/*"), found);
        }
    }
}

/// Collects the paths of the fields that `value` sets, with `*` for the items of lists and maps.
fn collect_given_fields(schema: &Value, value: &Value, path: &str, found: &mut BTreeSet<String>) {
    match value {
        Value::Object(entries) => {
            for (name, value) in entries {
                let (path, schema) = match schema["properties"].get(name) {
                    Some(schema) => (format!("{path}/{name}"), schema),
                    None => (format!("{path}/*"), &schema["additionalProperties"]),
                };
                collect_given_fields(schema, value, &path, found);
                found.insert(path);
            }
        }
        Value::Array(items) => {
            for item in items {
                collect_given_fields(&schema["items"], item, &format!("{path}/*"), found);
            }
        }
        _ => {}
    }
}

#[test]
fn cluster_chart_passes_every_spec_field() {
    let crd = read_yaml("crds/yaml/etcdclusters.yaml");
    let schema = crd
        .pointer("/spec/versions/0/schema/openAPIV3Schema/properties/spec")
        .unwrap();
    let mut schema_fields = BTreeSet::new();
    collect_schema_fields(schema, "", &mut schema_fields);

    // The chart copies the values into the EtcdCluster unchanged.
    let values = format!("{CLUSTER_CHART}/ci/full-values.yaml");
    let given_values = read_yaml(&values);
    let objects = render(CLUSTER_CHART, &["--values", &values]);
    let cluster = only_of_kind(&objects, "EtcdCluster");
    assert_eq!(cluster["spec"], given_values["spec"]);
    assert_eq!(text_at(cluster, "/metadata/name"), "orders");
    assert_eq!(
        cluster["metadata"]["annotations"],
        given_values["annotations"]
    );
    let labels = &cluster["metadata"]["labels"];
    assert_eq!(labels["team"], "shop");
    assert_eq!(labels["app.kubernetes.io/name"], "cairn-cluster");

    let mut given_fields = BTreeSet::new();
    // Together, the values files set every field of the CRD. Some fields exclude each other, so no single file has all.
    for values in values_files(CLUSTER_CHART) {
        let objects = render(CLUSTER_CHART, &["--values", values.to_str().unwrap()]);
        collect_given_fields(
            schema,
            &only_of_kind(&objects, "EtcdCluster")["spec"],
            "",
            &mut given_fields,
        );
    }
    let forgotten: Vec<_> = schema_fields.difference(&given_fields).collect();
    assert!(forgotten.is_empty(), "{values} lacks {forgotten:?}");
}

/// The names of the Secrets from which a probe pod mounts its CA bundle, its certificate and its key, in this order.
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
    let find_item = |list: &Value, key: &str, value: &str| {
        list.as_array()
            .unwrap()
            .iter()
            .find(|item| item[key] == value)
            .unwrap()
            .clone()
    };
    let secret_of_file = |file: &str| {
        let (folder, _) = file.rsplit_once('/').unwrap();
        let mount = find_item(&container["volumeMounts"], "mountPath", folder);
        let volume = find_item(&probe["spec"]["volumes"], "name", text_at(&mount, "/name"));
        text_at(&volume, "/secret/secretName").to_owned()
    };
    files.map(secret_of_file).collect()
}

#[test]
fn helm_tests_probe_client_service() {
    let full_values = format!("{CLUSTER_CHART}/ci/full-values.yaml");
    let zones_values = format!("{CLUSTER_CHART}/ci/zones-values.yaml");
    let default_image = "cairn-operator:";
    let mirrored_image = "registry.example:5000/cairn-operator@sha256:";
    // The Secrets with the CA bundle, the certificate and the key, in this order.
    let operator_secrets = ["test-cairn-operator-test-client-tls"; 3];
    let external_secrets = ["orders-ca", "orders-operator", "orders-operator"];

    // (chart, helm flags, and the namespace, Secrets and image that the probe pod must have)
    for (chart, helm_flags, namespace, secrets, image) in [
        (
            OPERATOR_CHART,
            ["--set", "replicas=1"],
            NAMESPACE,
            &operator_secrets[..],
            default_image,
        ),
        (
            OPERATOR_CHART,
            ["--set", "watchNamespaces={shop,orders}"],
            "shop",
            &operator_secrets,
            default_image,
        ),
        (
            CLUSTER_CHART,
            ["--set", "name=x"],
            NAMESPACE,
            &["x-client-tls"; 3],
            default_image,
        ),
        // Without TLS, the probe pod mounts no Secret.
        (
            CLUSTER_CHART,
            ["--set", "spec.tls.enabled=false"],
            NAMESPACE,
            &[],
            default_image,
        ),
        (
            CLUSTER_CHART,
            ["--values", &full_values],
            NAMESPACE,
            &external_secrets,
            mirrored_image,
        ),
        (
            CLUSTER_CHART,
            ["--values", &zones_values],
            NAMESPACE,
            &external_secrets,
            default_image,
        ),
    ] {
        let objects = render(chart, &helm_flags);
        let cluster = only_of_kind(&objects, "EtcdCluster");
        let probe = only_of_kind(&objects, "Pod");
        for object in [cluster, probe] {
            assert_eq!(text_at(object, "/metadata/namespace"), namespace);
        }
        let cluster_name = text_at(cluster, "/metadata/name");
        assert_eq!(probe["metadata"]["annotations"]["helm.sh/hook"], "test");
        let container = &probe["spec"]["containers"][0];
        let scheme = if secrets.is_empty() { "http" } else { "https" };
        let endpoint = format!("--endpoint={scheme}://{cluster_name}-client.{namespace}.svc:2379");
        assert_eq!(container["args"][0], "probe");
        assert_eq!(container["args"][1], endpoint);
        assert_eq!(secrets_by_file(probe), secrets);
        assert!(text_at(container, "/image").starts_with(image));
        let without_test = render(
            chart,
            &[&helm_flags[..], &["--set", "test.enabled=false"]].concat(),
        );
        assert!(of_kind(&without_test, "Pod").is_empty());
    }

    // The operator's helm test deletes the PVC of its cluster.
    let objects = render(OPERATOR_CHART, &[]);
    let cluster = only_of_kind(&objects, "EtcdCluster");
    assert_eq!(cluster["metadata"]["annotations"]["helm.sh/hook"], "test");
    assert_eq!(cluster["spec"]["storage"]["retain"]["onDelete"], "Delete");
}

/// The notes that `helm install` prints, from a dry run.
fn notes(chart: &str, helm_flags: &[&str]) -> String {
    let mut arguments = vec!["install", "test", chart, "--namespace", NAMESPACE];
    arguments.extend(["--dry-run=client"]);
    arguments.extend(helm_flags);
    let output = Helm::new().run(&arguments);
    assert!(output.success, "{}", output.err);
    let (_, notes) = output.out.split_once("\nNOTES:\n").unwrap();
    notes.to_owned()
}

#[test]
fn operator_notes_contain_valid_example_cluster() {
    let notes = notes(OPERATOR_CHART, &[]);
    // The notes contain an EtcdCluster in a here-document, for users to paste.
    let (_, example) = notes.split_once("<<'EOF'\n").unwrap();
    let (example, _) = example.split_once("\nEOF\n").unwrap();
    let cluster = documents(example).remove(0);
    assert_eq!(text_at(&cluster, "/apiVersion"), "cairn.dev/v1alpha1");
    assert_eq!(text_at(&cluster, "/kind"), "EtcdCluster");
    // The schema of the cluster chart accepts it too, with the same fields and types.
    let folder = tempfile::tempdir().unwrap();
    let values = folder.path().join("values.yaml");
    fs::write(&values, json!({"spec": cluster["spec"]}).to_string()).unwrap();
    let objects = render(CLUSTER_CHART, &["--values", values.to_str().unwrap()]);
    assert_eq!(
        only_of_kind(&objects, "EtcdCluster")["spec"],
        cluster["spec"]
    );

    let name = text_at(&cluster, "/metadata/name");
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
    let notes = notes(OPERATOR_CHART, &["--set", "watchNamespaces={shop,orders}"]);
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
    let default_notes = notes(CLUSTER_CHART, &[]);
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

    let plaintext_notes = notes(CLUSTER_CHART, &["--set", "spec.tls.enabled=false"]);
    let address = "http://test-client.etcd-system.svc:2379";
    assert!(plaintext_notes.contains(address), "{plaintext_notes}");

    let full_values = format!("{CLUSTER_CHART}/ci/full-values.yaml");
    let full_notes = notes(CLUSTER_CHART, &["--values", &full_values]);
    for expected in [
        "get secret orders-ca",
        "get secret orders-operator",
        "the CAs in the Secret orders-ca",
        "spec.networkPolicy.clientFrom must let that pod in",
        r#"patch etcd orders --type=merge --patch '{"spec":{"deletionProtection":false}}'"#,
    ] {
        assert!(
            full_notes.contains(expected),
            "no {expected:?} in: {full_notes}"
        );
    }
    assert!(!full_notes.contains("client-tls"), "{full_notes}");
    assert!(!default_notes.contains("clientFrom"), "{default_notes}");
    assert!(
        !default_notes.contains("deletionProtection"),
        "{default_notes}"
    );

    let deleting_notes = notes(
        CLUSTER_CHART,
        &["--set", "spec.storage.retain.onDelete=Delete"],
    );
    assert!(
        deleting_notes.contains("deletes the cluster and its data"),
        "{deleting_notes}"
    );
}
