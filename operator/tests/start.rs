//! Tests the start of the process. With an older CRD it reports that, exits, and makes no other request.

use std::{
    fs,
    net::{TcpListener, TcpStream},
    process::{Child, Command, Stdio},
    sync::{Arc, Mutex, mpsc},
    thread,
    time::{Duration, Instant},
};

use axum::{
    Router,
    body::Bytes,
    extract::State,
    http::{Method, StatusCode, Uri},
    response::{IntoResponse, Response},
};
use crds::manifests::{SCHEMA, SCHEMA_ANNOTATION};
use planner::names::CRD;
use serde_json::{Value, json};

/// Timeout for the process on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/default/leases";

/// An API server that has a CRD and a lease.
struct FakeApi {
    crd: Value,
    /// The CRD that replaces it when the Lease is acquired.
    crd_after_lease: Option<Value>,
    lease: Option<Value>,
    requests: Vec<String>,
}

type Shared = Arc<Mutex<FakeApi>>;

fn crd(schema: Option<&str>) -> Value {
    let mut annotations = json!({});
    if let Some(schema) = schema {
        annotations[SCHEMA_ANNOTATION] = json!(schema);
    }
    json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": { "name": CRD, "annotations": annotations },
        "spec": {
            "group": "cairn.dev", "scope": "Namespaced", "versions": [],
            "names": { "plural": "etcdclusters", "kind": "EtcdCluster" },
        },
        "status": { "conditions": [{ "type": "Established", "status": "True" }] },
    })
}

async fn handle_request(
    State(shared): State<Shared>,
    method: Method,
    uri: Uri,
    body: Bytes,
) -> Response {
    let mut server = shared.lock().unwrap();
    let path = uri.path();
    server.requests.push(format!("{method} {path}"));
    let not_found = || {
        let status = json!({
            "kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure",
            "reason": "NotFound", "message": "not found", "code": 404,
        });
        (StatusCode::NOT_FOUND, status.to_string()).into_response()
    };
    let found = match (method.as_str(), path) {
        ("GET", path) if path.ends_with(CRD) => Some(server.crd.clone()),
        ("GET", path) if path.starts_with(LEASES) => server.lease.clone(),
        ("POST" | "PUT", path) if path.starts_with(LEASES) => {
            server.lease = serde_json::from_slice(&body).ok();
            if let Some(crd_after_lease) = server.crd_after_lease.take() {
                server.crd = crd_after_lease;
            }
            server.lease.clone()
        }
        _ => None,
    };
    found.map_or_else(not_found, |found| found.to_string().into_response())
}

/// Kills the process when the test ends or fails.
struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Runs the operator against a fake API server. Returns its success and log when it exits, or `None` if `until` holds
/// first.
fn run_operator(
    server: FakeApi,
    until: impl Fn(&FakeApi) -> bool,
) -> (Shared, Option<(bool, String)>) {
    run_operator_with_metrics("127.0.0.1:0", server, until)
}

/// Like [`run_operator`], with an address for metrics and health checks.
fn run_operator_with_metrics(
    metrics: &str,
    server: FakeApi,
    until: impl Fn(&FakeApi) -> bool,
) -> (Shared, Option<(bool, String)>) {
    let shared = Arc::new(Mutex::new(server));
    let (address_sender, address_receiver) = mpsc::channel();
    let router = Router::new()
        .fallback(handle_request)
        .with_state(shared.clone());
    thread::spawn(move || {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        runtime.block_on(async {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            address_sender.send(listener.local_addr().unwrap()).unwrap();
            axum::serve(listener, router).await.unwrap();
        });
    });
    let address = address_receiver.recv().unwrap();

    let folder = tempfile::tempdir().unwrap();
    let config = folder.path().join("kubeconfig");
    let text = json!({
        "apiVersion": "v1", "kind": "Config", "current-context": "c",
        "clusters": [{ "name": "c", "cluster": { "server": format!("http://{address}") } }],
        "contexts": [{ "name": "c", "context": { "cluster": "c", "user": "u" } }],
        "users": [{ "name": "u", "user": {} }],
    });
    fs::write(&config, text.to_string()).unwrap();

    let log = folder.path().join("log");
    let child = Command::new(env!("CARGO_BIN_EXE_cairn-operator"))
        .args(["--metrics-address", metrics, "--identity=it"])
        .env_clear()
        .env("KUBECONFIG", &config)
        .stdout(Stdio::null())
        .stderr(fs::File::create(&log).unwrap())
        .spawn();
    let mut running = KillOnDrop(child.unwrap());

    let started_at = Instant::now();
    loop {
        if let Some(status) = running.0.try_wait().unwrap() {
            let logged = fs::read_to_string(&log).unwrap();
            return (shared, Some((status.success(), logged)));
        }
        if until(&shared.lock().unwrap()) {
            return (shared, None);
        }
        let requests = shared.lock().unwrap().requests.join("\n");
        assert!(started_at.elapsed() < TIMEOUT, "still waiting:\n{requests}");
        thread::sleep(Duration::from_millis(20));
    }
}

fn api_with_crd(crd: Value) -> FakeApi {
    FakeApi {
        crd,
        crd_after_lease: None,
        lease: None,
        requests: Vec::new(),
    }
}

/// Whether the operator has listed EtcdClusters.
fn has_listed_clusters(server: &FakeApi) -> bool {
    let is_list = |request: &String| request.ends_with("/apis/cairn.dev/v1alpha1/etcdclusters");
    server.requests.iter().any(is_list)
}

#[test]
fn older_crd_stops_operator_before_other_requests() {
    let older = SCHEMA - 1;
    let older_text = older.to_string();
    for (schema, found) in [
        (None, 0),
        (Some("none"), 0),
        (Some(older_text.as_str()), older),
    ] {
        let (shared, exit) = run_operator(api_with_crd(crd(schema)), has_listed_clusters);
        let (success, logged) = exit.unwrap_or_else(|| panic!("it works under {schema:?}"));
        assert!(!success);
        for expected in [
            format!("has schema {found} and this operator needs {SCHEMA}"),
            "Upgrade the CRD first".to_owned(),
        ] {
            assert!(logged.contains(&expected), "no {expected:?} in: {logged}");
        }
        let requests = shared.lock().unwrap().requests.clone();
        let crd_request =
            format!("GET /apis/apiextensions.k8s.io/v1/customresourcedefinitions/{CRD}");
        assert_eq!(requests, [crd_request], "{schema:?}");
    }
}

/// The check above would also pass if the operator ended for another reason.
#[test]
fn current_or_newer_crd_starts_operator() {
    for schema in [SCHEMA, SCHEMA + 1] {
        let (shared, exit) = run_operator(
            api_with_crd(crd(Some(&schema.to_string()))),
            has_listed_clusters,
        );
        assert_eq!(exit, None, "{schema}");
        let lease = shared.lock().unwrap().lease.clone().unwrap();
        assert_eq!(lease["spec"]["holderIdentity"], "it");
    }
}

#[test]
fn crd_downgrade_during_lease_wait_is_refused() {
    let mut changing = api_with_crd(crd(Some(&SCHEMA.to_string())));
    changing.crd_after_lease = Some(crd(None));
    let (shared, exit) = run_operator(changing, has_listed_clusters);
    let (success, logged) = exit.expect("it works under an older CRD");
    assert!(!success);
    assert!(logged.contains("Upgrade the CRD first"), "{logged}");
    // The Lease is released, so another operator need not wait for it to expire.
    let lease = shared.lock().unwrap().lease.clone().unwrap();
    assert_eq!(lease["spec"]["holderIdentity"], "", "{lease}");
    assert!(!has_listed_clusters(&shared.lock().unwrap()));
}

/// The kubelet probes over IPv6 if that is the pod's primary address family.
#[test]
fn wildcard_metrics_address_listens_on_ipv6() {
    let Ok(probe) = TcpListener::bind("[::1]:0") else {
        println!("this machine has no IPv6");
        return;
    };
    let port = probe.local_addr().unwrap().port();
    drop(probe);
    let is_listening = |host: &str| TcpStream::connect((host, port)).is_ok();
    let current = api_with_crd(crd(Some(&SCHEMA.to_string())));
    let (_, exit) = run_operator_with_metrics(&format!("0.0.0.0:{port}"), current, |_| {
        is_listening("::1") && is_listening("127.0.0.1")
    });
    assert_eq!(exit, None);
}
