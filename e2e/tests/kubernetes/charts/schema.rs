//! The CRD and the deletion protection policy on a real kube-apiserver. Common mistakes are rejected with the correct
//! spelling, objects older than a rule stay usable, and a protected cluster lets a terminating namespace end.

use std::time::{Duration, Instant};

use e2e::{Kind, Server, client::LIMIT, k8s::ApiServer};
use http::{Method, Request};
use kube::{
    Client, Config,
    config::{KubeConfigOptions, Kubeconfig},
};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{OPERATOR_CHART, of_kind, read_yaml, render};

const CRDS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const POLICIES: &str = "/apis/admissionregistration.k8s.io/v1";
const CLUSTERS: &str = "/apis/cairn.dev/v1alpha1/namespaces/prod/etcdclusters";
const NAMESPACES: &str = "/api/v1/namespaces";

/// The API server's response, or its error.
async fn call_api(
    client: &Client,
    method: Method,
    path: &str,
    body: &Value,
) -> Result<Value, String> {
    let content_type = match method {
        Method::PATCH => "application/merge-patch+json",
        _ => "application/json",
    };
    let request = Request::builder()
        .method(method)
        .uri(path)
        .header("content-type", content_type);
    let body = match body {
        Value::Null => Vec::new(),
        body => body.to_string().into_bytes(),
    };
    let request = request.body(body).unwrap();
    client
        .request::<Value>(request)
        .await
        .map_err(|error| error.to_string())
}

/// Polls until there is a result, and panics with `failure_message` on timeout. A schema takes effect a moment after it
/// is written.
async fn poll_or_fail_with(
    failure_message: &str,
    mut poll: impl AsyncFnMut() -> Option<Value>,
) -> Value {
    let began = Instant::now();
    loop {
        if let Some(found) = poll().await {
            return found;
        }
        assert!(began.elapsed() < LIMIT, "{failure_message}");
        sleep(Duration::from_millis(200)).await;
    }
}

fn cluster(name: &str, spec: &Value) -> Value {
    json!({
        "apiVersion": "cairn.dev/v1alpha1", "kind": "EtcdCluster",
        "metadata": { "name": name }, "spec": spec,
    })
}

/// Removes all validation rules, to simulate an older CRD.
fn remove_validation_rules(schema: &mut Value) {
    match schema {
        Value::Object(fields) => {
            fields.remove("x-kubernetes-validations");
            fields.values_mut().for_each(remove_validation_rules);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_validation_rules),
        _ => {}
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn api_server_rejects_common_spec_mistakes() {
    let folder = tempfile::tempdir().unwrap();
    let store = Server::start(Kind::Cairn, folder.path(), &[]);
    let kubernetes = folder.path().join("kubernetes");
    let server = ApiServer::start(&kubernetes, &[store.url()], &[]).unwrap();
    let config = Kubeconfig::read_from(server.kubeconfig()).unwrap();
    let config = Config::from_custom_kubeconfig(config, &KubeConfigOptions::default()).await;
    let client = &Client::try_from(config.unwrap()).unwrap();

    let namespace =
        json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": { "name": "prod" } });
    poll_or_fail_with("the namespace cannot be created", async || {
        call_api(client, Method::POST, NAMESPACES, &namespace)
            .await
            .ok()
    })
    .await;

    // Under an older CRD without validation rules, store a cluster whose size lacks a unit.
    let current_crd = read_yaml("crds/yaml/etcdclusters.yaml");
    let mut older_crd = current_crd.clone();
    remove_validation_rules(&mut older_crd["spec"]["versions"]);
    call_api(client, Method::POST, CRDS, &older_crd)
        .await
        .unwrap();
    let unitless_cluster = cluster("old", &json!({ "storage": { "size": 2 } }));
    poll_or_fail_with(
        "the older CRD still rejects a size without a unit",
        async || {
            call_api(client, Method::POST, CLUSTERS, &unitless_cluster)
                .await
                .ok()
        },
    )
    .await;

    // Upgrade the CRD, and wait until its rules reject the same spec.
    let path = format!("{CRDS}/etcdclusters.cairn.dev");
    let patch = json!({ "spec": current_crd["spec"] });
    call_api(client, Method::PATCH, &path, &patch)
        .await
        .unwrap();
    let dry_run = format!("{CLUSTERS}?dryRun=All");
    poll_or_fail_with("a size without a unit is still accepted", async || {
        call_api(
            client,
            Method::POST,
            &dry_run,
            &cluster("new", &unitless_cluster["spec"]),
        )
        .await
        .err()
        .map(Value::String)
    })
    .await;
    check_spec_validation(client, &dry_run).await;

    // A stored object stays usable until the invalid field itself is changed.
    let cluster_path = format!("{CLUSTERS}/old");
    let unrelated_patch = json!({ "spec": { "replicas": 5 } });
    let changed = call_api(client, Method::PATCH, &cluster_path, &unrelated_patch)
        .await
        .unwrap();
    assert_eq!(changed["spec"]["storage"]["size"], 2);
    let invalid_patch = json!({ "spec": { "storage": { "size": 3 } } });
    let refusal = call_api(client, Method::PATCH, &cluster_path, &invalid_patch)
        .await
        .unwrap_err();
    assert!(refusal.contains("Write 8Gi, not 8"), "{refusal}");
    let valid_patch = json!({ "spec": { "storage": { "size": "2Gi" } } });
    call_api(client, Method::PATCH, &cluster_path, &valid_patch)
        .await
        .unwrap();

    delete_namespace_with_protected_cluster(client).await;
}

/// Checks invalid specs, each with a part of the API server's error, and similar specs that are valid.
async fn check_spec_validation(client: &Client, dry_run: &str) {
    for (spec, expected) in [
        (json!({ "storage": { "size": 2 } }), "Write 8Gi, not 8"),
        (json!({ "storage": { "size": "8GB" } }), "Write 8Gi, not 8"),
        (json!({ "storage": { "size": "8g" } }), "Write 8Gi, not 8"),
        (json!({ "storage": { "size": "800m" } }), "Write 8Gi, not 8"),
        (
            json!({ "etcd": { "quotaBackendBytes": 8 } }),
            "Write 8Gi, not 8",
        ),
        (
            json!({ "defrag": { "rule": { "freeSpaceAbove": 200 } } }),
            "Write 8Gi, not 8",
        ),
        (
            json!({ "pod": { "resources": { "limits": { "memory": "512m" } } } }),
            "Write 512Mi",
        ),
        (
            json!({ "pod": { "resources": { "requests": { "cpu": 500 } } } }),
            "Write 500m",
        ),
        (
            json!({ "image": { "repository": "registry.example:5000/cairn:0.1.0" } }),
            "spec.version is the tag",
        ),
        (
            json!({ "tls": { "client": { "extraSANs": ["etcd.example.com:2379"] } } }),
            "without a port",
        ),
        (
            json!({ "defrag": { "schedule": "daily" } }),
            "schedule has five fields",
        ),
        (
            json!({ "defrag": { "schedule": "* 3 * * *" } }),
            "Write 0 3 * * *",
        ),
        (
            json!({ "maintenanceWindows": [{ "schedule": "0 2 * * 6", "duration": "0h" }] }),
            "never opens",
        ),
        (json!({ "repair": { "diskGrace": "5" } }), "diskGrace"),
    ] {
        let refusal = call_api(client, Method::POST, dry_run, &cluster("new", &spec)).await;
        let refusal = refusal.map_or_else(
            |refusal| refusal,
            |accepted| format!("accepted as {}", accepted["spec"]),
        );
        assert!(refusal.contains(expected), "{spec}: {refusal}");
    }
    // These specs resemble the mistakes above, but are valid.
    for spec in [
        json!({ "storage": { "size": 8_589_934_592_u64 } }),
        json!({ "storage": { "size": "8589934592" } }),
        json!({ "storage": { "size": "1.5Gi" }, "etcd": { "quotaBackendBytes": "1Gi" } }),
        json!({ "etcd": { "quotaBackendBytes": null } }),
        json!({ "pod": { "resources": {
            "requests": { "cpu": "500m", "memory": "1Gi" }, "limits": { "cpu": 4 },
        } } }),
        json!({ "image": { "repository": "registry.example:5000/cairn" } }),
        json!({ "tls": { "client": { "extraSANs": ["*.example.com", "10.0.0.9", "fd00::9"] } } }),
        json!({ "defrag": { "schedule": "*/30 3 * * 0" } }),
        json!({ "defrag": { "schedule": "@daily" } }),
    ] {
        let accepted = call_api(client, Method::POST, dry_run, &cluster("new", &spec)).await;
        accepted.unwrap_or_else(|refusal| panic!("{spec}: {refusal}"));
    }
    // Null means the default, not 0 bytes.
    let null_size = json!({ "storage": { "size": null } });
    let accepted = call_api(client, Method::POST, dry_run, &cluster("new", &null_size)).await;
    assert_eq!(accepted.unwrap()["spec"]["storage"]["size"], "8704Mi");
}

/// A protected cluster can be deleted once its namespace is terminating. That must hold for any user, because the
/// namespace controller's user differs between Kubernetes distributions. Here the administrator deletes it.
async fn delete_namespace_with_protected_cluster(client: &Client) {
    let objects = render(OPERATOR_CHART, &[]);
    for (kind, plural) in [
        ("ValidatingAdmissionPolicy", "validatingadmissionpolicies"),
        (
            "ValidatingAdmissionPolicyBinding",
            "validatingadmissionpolicybindings",
        ),
    ] {
        let path = format!("{POLICIES}/{plural}");
        // The second policy would keep the namespace.
        let created = call_api(client, Method::POST, &path, of_kind(&objects, kind)[0]).await;
        created.unwrap();
    }

    // Wait until the policy refuses to delete a protected cluster.
    let protected_cluster = cluster("kept", &json!({ "deletionProtection": true }));
    call_api(client, Method::POST, CLUSTERS, &protected_cluster)
        .await
        .unwrap();
    let cluster_path = format!("{CLUSTERS}/kept");
    let dry_run = format!("{cluster_path}?dryRun=All");
    poll_or_fail_with("a protected cluster can be deleted", async || {
        let refusal = call_api(client, Method::DELETE, &dry_run, &Value::Null)
            .await
            .err()?;
        assert!(
            refusal.contains("spec.deletionProtection is set"),
            "{refusal}"
        );
        Some(Value::Null)
    })
    .await;

    // Once the namespace is terminating, the same deletion succeeds.
    let namespace = format!("{NAMESPACES}/prod");
    call_api(client, Method::DELETE, &namespace, &Value::Null)
        .await
        .unwrap();
    poll_or_fail_with("the protection blocks namespace deletion", async || {
        call_api(client, Method::DELETE, &cluster_path, &Value::Null)
            .await
            .ok()
    })
    .await;
}
