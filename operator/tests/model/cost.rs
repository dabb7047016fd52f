//! Measures the operator's memory and API requests with healthy clusters: `make operator-cost`. The operator binary
//! manages 200 clusters on the in-memory API server, and 20 on a kube-apiserver. The test runs in its own network
//! namespace, in which each pod has an address.

use std::{
    collections::BTreeMap,
    env, fs,
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::Arc,
    time::{Duration, Instant},
};

use axum::{
    Router,
    body::{Body, Bytes},
    extract::{ConnectInfo, connect_info::Connected},
    http::{HeaderMap, HeaderValue, Request, Response},
    serve::IncomingStream,
};
use crds::manifests::SCHEMA;
use futures::stream;
use http_body_util::{BodyExt, Full};
use operator::etcd::Etcd;
use parking_lot::Mutex;
use prost::Message;
use proto::etcdserverpb::{self as pb, ResponseHeader};
use serde_json::{Value, json};
use tokio::{net::TcpListener, time::sleep};
use tower::Service;

use crate::model::{
    CLUSTER_NAME,
    api::ModelApi,
    operator_process::established_crd,
    real::mirror::Mirror,
    scenario::create_cluster_with_replicas,
    simulation::{Simulation, paused_clock_runtime},
    world::{CLUSTER_SCOPED, NAMESPACE, World, members::ModelEtcd},
};

/// Maximum memory of the operator with 200 clusters.
const MEMORY_BUDGET_BYTES: f64 = 100.0 * 1024.0 * 1024.0;
/// How long requests are counted.
const MEASURING_TIME: Duration = Duration::from_secs(120);
/// Timeout for the first reconciliation of all clusters.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(300);
/// Set when the test runs in its own network namespace.
const INSIDE_NAMESPACE_VARIABLE: &str = "CAIRN_COST_INSIDE";

/// The local address of a connection, which identifies the target pod.
#[derive(Clone, Copy)]
struct LocalAddress(SocketAddr);

impl Connected<IncomingStream<'_, TcpListener>> for LocalAddress {
    fn connect_info(stream: IncomingStream<'_, TcpListener>) -> Self {
        Self(stream.io().local_addr().unwrap())
    }
}

/// Kills the process when the test ends or fails.
struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn cluster_name(cluster: usize) -> String {
    format!("c{cluster:03}")
}

fn pod_address(cluster: usize, member: usize) -> String {
    format!("10.1.{cluster}.{}", member + 1)
}

/// Replaces the one cluster with copies that have different names and addresses.
fn copy_cluster(world: &mut World, original_ips: &[String], cluster_count: usize) {
    let objects = world.store.objects.clone();
    for cluster in 0..cluster_count {
        for ((plural, namespace, name), object) in &objects {
            if !name.starts_with(CLUSTER_NAME) {
                continue;
            }

            // Rewrite the pod addresses, the cluster's name and the UIDs in the object's JSON.
            let mut json = object.to_string();
            for (member, original_address) in original_ips.iter().enumerate() {
                let [old, new] = [original_address, &pod_address(cluster, member)]
                    .map(|address| json!({ "podIP": address }).to_string());
                // Without its braces, the text matches the field inside the pod's status.
                json = json.replace(old.trim_matches(['{', '}']), new.trim_matches(['{', '}']));
            }
            let json = json
                .replace(
                    &format!("\"{CLUSTER_NAME}\""),
                    &format!("\"{}\"", cluster_name(cluster)),
                )
                .replace(
                    &format!("{CLUSTER_NAME}-"),
                    &format!("{}-", cluster_name(cluster)),
                )
                .replace(
                    &format!("\"{CLUSTER_NAME}."),
                    &format!("\"{}.", cluster_name(cluster)),
                )
                .replace("uid-", &format!("uid-{cluster}-"));
            let key = (
                plural.clone(),
                namespace.clone(),
                name.replacen(CLUSTER_NAME, &cluster_name(cluster), 1),
            );
            let copy: Value = serde_json::from_str(&json).unwrap();
            world.store.objects.insert(key, Arc::new(copy));
        }
    }

    // Remove the original cluster.
    world
        .store
        .objects
        .retain(|(_, _, name), _| !name.starts_with(CLUSTER_NAME));
}

/// Serves the model's API server over HTTP. Watches stay open and send no events.
async fn serve_api(world: Arc<Mutex<World>>, listener: TcpListener) {
    let handle = move |request: Request<Body>| {
        let mut api = ModelApi(world.clone());
        async move {
            let query = request.uri().query().unwrap_or_default();
            if query.contains("watch=true") {
                let silence = stream::pending::<Result<Bytes, std::io::Error>>();
                return Response::new(Body::from_stream(silence));
            }
            let (head, body) = request.into_parts();
            let body = body.collect().await.unwrap().to_bytes();
            let body = kube::client::Body::from(body.to_vec());
            let response = api.call(Request::from_parts(head, body)).await;
            response.unwrap().map(Body::new)
        }
    };
    axum::serve(listener, Router::new().fallback(handle))
        .await
        .unwrap();
}

/// Encodes a message as a gRPC response.
fn grpc_response(message: impl Message) -> Response<Body> {
    let bytes = message.encode_to_vec();
    // A gRPC frame: a flag for "not compressed", the length, the message.
    let mut frame = vec![0];
    frame.extend(u32::try_from(bytes.len()).unwrap().to_be_bytes());
    frame.extend(bytes);
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", HeaderValue::from_static("0"));
    let body = Full::new(Bytes::from(frame)).with_trailers(async move { Some(Ok(trailers)) });
    let mut response = Response::new(Body::new(body));
    let content_type = HeaderValue::from_static("application/grpc");
    response.headers_mut().insert("content-type", content_type);
    response
}

/// Serves the members of all copied clusters. Each responds like the corresponding member of the original cluster.
async fn serve_members(world: Arc<Mutex<World>>, original_ips: Vec<String>, listener: TcpListener) {
    let handle = move |ConnectInfo(LocalAddress(local_address)): ConnectInfo<LocalAddress>,
                       request: Request<Body>| {
        let etcd = ModelEtcd::new(&world);
        let original_ips = original_ips.clone();
        async move {
            let IpAddr::V4(ip) = local_address.ip().to_canonical() else {
                panic!("{local_address}");
            };
            // `pod_address` encodes the cluster and the member in the last two octets. Members count from 1.
            let [_, _, cluster, member] = ip.octets().map(usize::from);

            if request.uri().path().ends_with("/MemberList") {
                let list = etcd.members(&original_ips).await.unwrap().into_iter();
                let with_cluster_name =
                    |text: String| text.replace(CLUSTER_NAME, &cluster_name(cluster));
                let list = list.map(|entry| pb::Member {
                    id: entry.id,
                    name: with_cluster_name(entry.name),
                    peer_ur_ls: entry.peer_urls.into_iter().map(with_cluster_name).collect(),
                    ..pb::Member::default()
                });
                return grpc_response(pb::MemberListResponse {
                    members: list.collect(),
                    ..pb::MemberListResponse::default()
                });
            }

            let status = etcd
                .status(&original_ips[member - 1], Duration::MAX)
                .await
                .unwrap();
            grpc_response(pb::StatusResponse {
                header: Some(ResponseHeader {
                    cluster_id: status.cluster_id,
                    member_id: status.member_id,
                    ..ResponseHeader::default()
                }),
                version: status.version,
                leader: status.leader,
                db_size: i64::try_from(status.db_size).unwrap(),
                raft_index: status.raft_index,
                ..pb::StatusResponse::default()
            })
        }
    };

    let router = Router::new().fallback(handle);
    let service = router.into_make_service_with_connect_info::<LocalAddress>();
    axum::serve(listener, service).await.unwrap();
}

/// Values of the operator's metrics, by series.
async fn fetch_metrics(port: u16) -> BTreeMap<String, f64> {
    let output = Command::new("curl")
        .args(["--silent", &format!("http://127.0.0.1:{port}/metrics")])
        .output()
        .unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    text.lines()
        .filter_map(|line| line.rsplit_once(' '))
        .filter_map(|(series, value)| Some((series.to_owned(), value.parse().ok()?)))
        .collect()
}

fn api_request_count(metrics: &BTreeMap<String, f64>) -> f64 {
    metrics
        .iter()
        .filter(|(name, _)| name.starts_with("cairn_operator_api_requests_total"))
        .map(|(_, count)| count)
        .sum()
}

/// Runs the named test again in its own network namespace, and returns true: the caller has nothing left to do. Inside
/// that namespace it returns false.
fn rerun_in_network_namespace(test: &str) -> bool {
    if env::var_os(INSIDE_NAMESPACE_VARIABLE).is_some() {
        return false;
    }
    let test_program = env::current_exe().unwrap();
    // The route makes all pod addresses local, so that one listener serves all members.
    let setup_script =
        "ip link set lo up && ip route add local 10.1.0.0/16 dev lo && exec \"$0\" \"$@\"";
    let status = Command::new("unshare")
        .args(["--net", "sh", "-c", setup_script])
        .arg(test_program)
        .args(["--ignored", "--nocapture", test])
        .env(INSIDE_NAMESPACE_VARIABLE, "yes")
        .status();
    assert!(status.unwrap().success());
    true
}

/// Creates one healthy cluster, and replaces it by this many copies. Also returns the original's pod addresses.
fn world_with_clusters(cluster_count: usize) -> (Arc<Mutex<World>>, Vec<String>) {
    let sim = paused_clock_runtime().block_on(async {
        let mut sim = Simulation::new();
        sim.run_steps(&vec![create_cluster_with_replicas(3)]).await;
        sim
    });
    let mut world = sim.world.lock();
    let original_ips: Vec<String> = world
        .store
        .list_objects("pods")
        .into_iter()
        .map(|pod| pod["status"]["podIP"].as_str().unwrap().to_owned())
        .collect();
    copy_cluster(&mut world, &original_ips, cluster_count);
    (sim.world.clone(), original_ips)
}

#[test]
#[ignore = "takes minutes and needs root: make operator-cost"]
fn two_hundred_clusters_cost_little() {
    if rerun_in_network_namespace("two_hundred_clusters_cost_little") {
        return;
    }
    let (world, original_ips) = world_with_clusters(200);
    let crd = established_crd(SCHEMA);
    world
        .lock()
        .store
        .create("customresourcedefinitions", CLUSTER_SCOPED, crd);

    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let api = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server = format!("http://{}", api.local_addr().unwrap());
        tokio::spawn(serve_api(world.clone(), api));

        let folder = tempfile::tempdir().unwrap();
        let kubeconfig = folder.path().join("kubeconfig");
        let text = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "c",
            "clusters": [{ "name": "c", "cluster": { "server": server } }],
            "contexts": [{ "name": "c", "context": { "cluster": "c", "user": "u", "namespace": NAMESPACE } }],
            "users": [{ "name": "u", "user": {} }],
        });
        fs::write(&kubeconfig, text.to_string()).unwrap();

        let resident_bytes = measure_resident_bytes(world, original_ips, &kubeconfig, 200).await;
        assert!(
            resident_bytes < MEMORY_BUDGET_BYTES,
            "{resident_bytes} bytes are more than the budget"
        );
    });
}

#[test]
#[ignore = "takes minutes and needs root: make operator-cost"]
fn twenty_clusters_cost_little_at_a_real_api_server() {
    if rerun_in_network_namespace("twenty_clusters_cost_little_at_a_real_api_server") {
        return;
    }
    let (world, original_ips) = world_with_clusters(20);
    let mut mirror = Mirror::start();
    mirror.sync_from(&world.lock().store);
    let kubeconfig: PathBuf = mirror.kubeconfig();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let resident_bytes =
        runtime.block_on(measure_resident_bytes(world, original_ips, &kubeconfig, 20));
    assert!(resident_bytes < MEMORY_BUDGET_BYTES);
}

/// Runs the operator until it has reconciled all clusters, and some minutes longer. Returns its resident memory in
/// bytes.
async fn measure_resident_bytes(
    world: Arc<Mutex<World>>,
    original_ips: Vec<String>,
    kubeconfig: &Path,
    cluster_count: usize,
) -> f64 {
    let listener = TcpListener::bind("0.0.0.0:2379").await.unwrap();
    tokio::spawn(serve_members(world, original_ips, listener));

    let folder = tempfile::tempdir().unwrap();
    let port = 8080;
    let log = folder.path().join("log");
    let _operator = KillOnDrop(
        Command::new(env!("CARGO_BIN_EXE_cairn-operator"))
            .arg(format!("--metrics-address=127.0.0.1:{port}"))
            .arg(format!("--lease-namespace={NAMESPACE}"))
            .env_clear()
            .env("KUBECONFIG", kubeconfig)
            .stdout(Stdio::null())
            .stderr(fs::File::create(&log).unwrap())
            .spawn()
            .unwrap(),
    );

    // Wait until the operator reports all clusters as running.
    let running_series = "cairn_operator_clusters{phase=\"Running\"}";
    let started_at = Instant::now();
    loop {
        let metrics = fetch_metrics(port).await;
        if metrics
            .get(running_series)
            .is_some_and(|count| *count == cluster_count as f64)
        {
            break;
        }
        let log = fs::read_to_string(&log).unwrap();
        let log_tail = log.lines().rev().take(5).collect::<Vec<_>>().join("\n");
        assert!(
            started_at.elapsed() < STARTUP_TIMEOUT,
            "{metrics:?}\n{log_tail}"
        );
        sleep(Duration::from_secs(1)).await;
    }

    // The copied clusters differ from what the operator would have created, and it corrects that first. Wait, so that
    // those requests are not counted.
    sleep(Duration::from_secs(40)).await;
    let before = fetch_metrics(port).await;
    let started_at = Instant::now();
    sleep(MEASURING_TIME).await;
    let after = fetch_metrics(port).await;

    let minutes = started_at.elapsed().as_secs_f64() / 60.0;
    let resident_bytes = after["cairn_operator_resident_memory_bytes"];
    println!(
        "{cluster_count} clusters of 3 members: {:.0} MiB, {:.0} requests to the API server a minute",
        resident_bytes / 1024.0 / 1024.0,
        (api_request_count(&after) - api_request_count(&before)) / minutes
    );
    assert_eq!(after[running_series], cluster_count as f64);
    resident_bytes
}
