//! Tests the start of the operator's process. If the installed CRD is too old, the operator must log an error and exit
//! without making any other request.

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
const LEASES_PATH: &str = "/apis/coordination.k8s.io/v1/namespaces/default/leases";

/// An API server that has a CRD and a lease.
struct FakeApi {
    crd: Value,
    /// The CRD that replaces `crd` when the operator acquires the Lease.
    crd_after_lease: Option<Value>,
    lease: Option<Value>,
    requests: Vec<String>,
}

type SharedFakeApi = Arc<Mutex<FakeApi>>;

/// The EtcdCluster CRD, with this schema number in its annotation.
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
    State(fake_api): State<SharedFakeApi>,
    method: Method,
    uri: Uri,
    body: Bytes,
) -> Response {
    let mut server = fake_api.lock().unwrap();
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
        ("GET", path) if path.starts_with(LEASES_PATH) => server.lease.clone(),
        ("POST" | "PUT", path) if path.starts_with(LEASES_PATH) => {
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

/// How the operator's process ended.
#[derive(Debug, PartialEq)]
struct Exit {
    success: bool,
    log: String,
}

/// Runs the operator against a fake API server until it exits or `stop_when` holds. Returns that server, and how the
/// operator exited, or `None` if it was still running.
fn run_operator(
    server: FakeApi,
    stop_when: impl Fn(&FakeApi) -> bool,
) -> (SharedFakeApi, Option<Exit>) {
    run_operator_with_metrics("127.0.0.1:0", server, stop_when)
}

/// Like [`run_operator`], with an address for metrics and health checks.
fn run_operator_with_metrics(
    metrics_address: &str,
    server: FakeApi,
    stop_when: impl Fn(&FakeApi) -> bool,
) -> (SharedFakeApi, Option<Exit>) {
    let fake_api = Arc::new(Mutex::new(server));
    let (address_sender, address_receiver) = mpsc::channel();
    let router = Router::new()
        .fallback(handle_request)
        .with_state(fake_api.clone());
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
    let kubeconfig = json!({
        "apiVersion": "v1", "kind": "Config", "current-context": "c",
        "clusters": [{ "name": "c", "cluster": { "server": format!("http://{address}") } }],
        "contexts": [{ "name": "c", "context": { "cluster": "c", "user": "u" } }],
        "users": [{ "name": "u", "user": {} }],
    });
    fs::write(&config, kubeconfig.to_string()).unwrap();

    let log = folder.path().join("log");
    let child = Command::new(env!("CARGO_BIN_EXE_cairn-operator"))
        .args(["--metrics-address", metrics_address, "--identity=it"])
        .env_clear()
        .env("KUBECONFIG", &config)
        .stdout(Stdio::null())
        .stderr(fs::File::create(&log).unwrap())
        .spawn();
    let mut running = KillOnDrop(child.unwrap());

    let started_at = Instant::now();
    loop {
        if let Some(status) = running.0.try_wait().unwrap() {
            let exit = Exit {
                success: status.success(),
                log: fs::read_to_string(&log).unwrap(),
            };
            return (fake_api, Some(exit));
        }
        if stop_when(&fake_api.lock().unwrap()) {
            return (fake_api, None);
        }
        let requests = fake_api.lock().unwrap().requests.join("\n");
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
    // (the CRD's annotation, the schema number that the operator reports). A missing or invalid one counts as 0.
    for (schema, found) in [
        (None, 0),
        (Some("none"), 0),
        (Some(older_text.as_str()), older),
    ] {
        let (fake_api, exit) = run_operator(api_with_crd(crd(schema)), has_listed_clusters);
        let Exit { success, log } =
            exit.unwrap_or_else(|| panic!("the operator did not exit with schema {schema:?}"));
        assert!(!success);
        for expected in [
            format!("has schema {found} and this operator needs {SCHEMA}"),
            "Upgrade the CRD first".to_owned(),
        ] {
            assert!(log.contains(&expected), "no {expected:?} in: {log}");
        }
        let requests = fake_api.lock().unwrap().requests.clone();
        let crd_request =
            format!("GET /apis/apiextensions.k8s.io/v1/customresourcedefinitions/{CRD}");
        assert_eq!(requests, [crd_request], "{schema:?}");
    }
}

/// The control for the test with an older CRD, which would also pass if the operator ended for another reason.
#[test]
fn current_or_newer_crd_starts_operator() {
    for schema in [SCHEMA, SCHEMA + 1] {
        let (fake_api, exit) = run_operator(
            api_with_crd(crd(Some(&schema.to_string()))),
            has_listed_clusters,
        );
        assert_eq!(
            exit, None,
            "the operator must keep running with schema {schema}"
        );
        let lease = fake_api.lock().unwrap().lease.clone().unwrap();
        // The operator was started with `--identity=it`.
        assert_eq!(lease["spec"]["holderIdentity"], "it");
    }
}

#[test]
fn crd_downgrade_during_lease_wait_is_refused() {
    // The CRD is current when the operator starts, and has no schema number once the operator holds the Lease.
    let mut api = api_with_crd(crd(Some(&SCHEMA.to_string())));
    api.crd_after_lease = Some(crd(None));
    let (fake_api, exit) = run_operator(api, has_listed_clusters);
    let Exit { success, log } = exit.expect("the operator should exit with an older CRD");
    assert!(!success);
    assert!(log.contains("Upgrade the CRD first"), "{log}");
    // The Lease is released, so another operator need not wait for it to expire.
    let lease = fake_api.lock().unwrap().lease.clone().unwrap();
    assert_eq!(lease["spec"]["holderIdentity"], "", "{lease}");
    assert!(!has_listed_clusters(&fake_api.lock().unwrap()));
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
