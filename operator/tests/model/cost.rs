//! Measures the operator's memory and API requests with healthy clusters: `make operator-cost`. The real process runs
//! with 200 clusters on the model's API server, and with 20 on a real one. It has its own network namespace, in which
//! each pod has an address.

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
    NAME, Run,
    api::Api,
    created, plan,
    real::Mirror,
    served,
    world::{Members, NAMESPACE, World},
};

/// Maximum memory of the operator with 200 clusters.
const BUDGET_BYTES: f64 = 100.0 * 1024.0 * 1024.0;
/// How long requests are counted.
const COUNTED: Duration = Duration::from_secs(120);
/// Timeout for the first reconciliation of all clusters.
const LIMIT: Duration = Duration::from_secs(300);
/// Set when the test runs in its own network namespace.
const INSIDE: &str = "CAIRN_COST_INSIDE";

/// The local address of a connection, which identifies the target pod.
#[derive(Clone, Copy)]
struct LocalAddress(SocketAddr);

impl Connected<IncomingStream<'_, TcpListener>> for LocalAddress {
    fn connect_info(stream: IncomingStream<'_, TcpListener>) -> Self {
        Self(stream.io().local_addr().unwrap())
    }
}

/// Kills the process when the test ends or fails.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn name(cluster: usize) -> String {
    format!("c{cluster:03}")
}

fn address(cluster: usize, member: usize) -> String {
    format!("10.1.{cluster}.{}", member + 1)
}

/// Replaces the one cluster with copies that have different names and addresses.
fn multiply(world: &mut World, pods: &[String], clusters: usize) {
    let objects = world.store.objects.clone();
    for cluster in 0..clusters {
        for ((plural, namespace, own), object) in &objects {
            if !own.starts_with(NAME) {
                continue;
            }
            let mut text = object.to_string();
            for (member, uid) in pods.iter().enumerate() {
                let [old, new] = [uid, &address(cluster, member)]
                    .map(|address| json!({ "podIP": address }).to_string());
                text = text.replace(old.trim_matches(['{', '}']), new.trim_matches(['{', '}']));
            }
            let text = text
                .replace(&format!("\"{NAME}\""), &format!("\"{}\"", name(cluster)))
                .replace(&format!("{NAME}-"), &format!("{}-", name(cluster)))
                .replace(&format!("\"{NAME}."), &format!("\"{}.", name(cluster)))
                .replace("uid-", &format!("uid-{cluster}-"));
            let key = (
                plural.clone(),
                namespace.clone(),
                own.replacen(NAME, &name(cluster), 1),
            );
            let copy: Value = serde_json::from_str(&text).unwrap();
            world.store.objects.insert(key, Arc::new(copy));
        }
    }
    world
        .store
        .objects
        .retain(|(_, _, own), _| !own.starts_with(NAME));
}

/// Serves the model's API server over HTTP. Watches stay open and send no events.
async fn serve_api(world: Arc<Mutex<World>>, listener: TcpListener) {
    let handle = move |request: Request<Body>| {
        let mut api = Api(world.clone());
        async move {
            let query = request.uri().query().unwrap_or_default();
            if query.contains("watch=true") {
                let silence = stream::pending::<Result<Bytes, std::io::Error>>();
                return Response::new(Body::from_stream(silence));
            }
            let (head, body) = request.into_parts();
            let body = body.collect().await.unwrap().to_bytes();
            let body = kube::client::Body::from(body.to_vec());
            let answer = api.call(Request::from_parts(head, body)).await;
            answer.unwrap().map(Body::new)
        }
    };
    axum::serve(listener, Router::new().fallback(handle))
        .await
        .unwrap();
}

/// Encodes a message as a gRPC response.
fn reply(message: impl Message) -> Response<Body> {
    let bytes = message.encode_to_vec();
    let mut frame = vec![0];
    frame.extend(u32::try_from(bytes.len()).unwrap().to_be_bytes());
    frame.extend(bytes);
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", HeaderValue::from_static("0"));
    let body = Full::new(Bytes::from(frame)).with_trailers(async move { Some(Ok(trailers)) });
    let mut response = Response::new(Body::new(body));
    let kind = HeaderValue::from_static("application/grpc");
    response.headers_mut().insert("content-type", kind);
    response
}

/// Serves all members. Each responds like the member that it is a copy of.
async fn serve_members(world: Arc<Mutex<World>>, pods: Vec<String>, listener: TcpListener) {
    let handle = move |ConnectInfo(LocalAddress(meant)): ConnectInfo<LocalAddress>,
                       request: Request<Body>| {
        let (members, pods) = (Members::of(&world), pods.clone());
        async move {
            let IpAddr::V4(ip) = meant.ip().to_canonical() else {
                panic!("{meant}");
            };
            let [_, _, cluster, member] = ip.octets().map(usize::from);
            if request.uri().path().ends_with("/MemberList") {
                let list = members.members(&pods).await.unwrap().into_iter();
                let renamed = |text: String| text.replace(NAME, &name(cluster));
                let list = list.map(|line| pb::Member {
                    id: line.id,
                    name: renamed(line.name),
                    peer_ur_ls: line.peer_urls.into_iter().map(renamed).collect(),
                    ..pb::Member::default()
                });
                return reply(pb::MemberListResponse {
                    members: list.collect(),
                    ..pb::MemberListResponse::default()
                });
            }
            let status = members.status(&pods[member - 1], Duration::MAX);
            let answer = status.await.unwrap();
            reply(pb::StatusResponse {
                header: Some(ResponseHeader {
                    cluster_id: answer.cluster_id,
                    member_id: answer.member_id,
                    ..ResponseHeader::default()
                }),
                version: answer.version,
                leader: answer.leader,
                db_size: i64::try_from(answer.db_size).unwrap(),
                raft_index: answer.raft_index,
                ..pb::StatusResponse::default()
            })
        }
    };
    let router = Router::new().fallback(handle);
    let service = router.into_make_service_with_connect_info::<LocalAddress>();
    axum::serve(listener, service).await.unwrap();
}

/// Values of the operator's metrics, by series.
async fn metrics(port: u16) -> BTreeMap<String, f64> {
    let text = Command::new("curl")
        .args(["--silent", &format!("http://127.0.0.1:{port}/metrics")])
        .output()
        .unwrap();
    let text = String::from_utf8(text.stdout).unwrap();
    let lines = text.lines().filter_map(|line| line.rsplit_once(' '));
    lines
        .filter_map(|(series, value)| Some((series.to_owned(), value.parse().ok()?)))
        .collect()
}

fn requests(metrics: &BTreeMap<String, f64>) -> f64 {
    let counted = metrics.iter();
    let counted = counted.filter(|(name, _)| name.starts_with("cairn_operator_api_requests_total"));
    counted.map(|(_, count)| count).sum()
}

/// Runs the named test again in its own network namespace. Returns false inside that namespace.
fn rerun_in_network_namespace(test: &str) -> bool {
    if env::var_os(INSIDE).is_some() {
        return false;
    }
    let own = env::current_exe().unwrap();
    let network =
        "ip link set lo up && ip route add local 10.1.0.0/16 dev lo && exec \"$0\" \"$@\"";
    let ended = Command::new("unshare")
        .args(["--net", "sh", "-c", network])
        .arg(own)
        .args(["--ignored", "--nocapture", test])
        .env(INSIDE, "yes")
        .status();
    assert!(ended.unwrap().success());
    true
}

/// Creates this many healthy clusters. Also returns the pod addresses of the original.
fn copies(clusters: usize) -> (Arc<Mutex<World>>, Vec<String>) {
    let run = crate::model::runtime().block_on(async {
        let mut run = Run::new(plan);
        let played = run.play(&vec![created(3)]).await;
        played.unwrap_or_else(|story| panic!("{story}"));
        run
    });
    let mut world = run.world.lock();
    let pods = world.store.all("pods").into_iter();
    let pods: Vec<String> = pods
        .map(|pod| pod["status"]["podIP"].as_str().unwrap().to_owned())
        .collect();
    multiply(&mut world, &pods, clusters);
    (run.world.clone(), pods)
}

#[test]
#[ignore = "takes minutes and needs root: make operator-cost"]
fn two_hundred_clusters_cost_little() {
    if rerun_in_network_namespace("two_hundred_clusters_cost_little") {
        return;
    }
    let (world, pods) = copies(200);
    let crd = served(SCHEMA);
    world
        .lock()
        .store
        .create("customresourcedefinitions", "", crd);
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let api = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server = format!("http://{}", api.local_addr().unwrap());
        tokio::spawn(serve_api(world.clone(), api));
        let folder = tempfile::tempdir().unwrap();
        let config = folder.path().join("kubeconfig");
        let text = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "c",
            "clusters": [{ "name": "c", "cluster": { "server": server } }],
            "contexts": [{ "name": "c", "context": { "cluster": "c", "user": "u", "namespace": NAMESPACE } }],
            "users": [{ "name": "u", "user": {} }],
        });
        fs::write(&config, text.to_string()).unwrap();
        let bytes = measure(world, pods, &config, 200).await;
        assert!(
            bytes < BUDGET_BYTES,
            "{bytes} bytes are more than the budget"
        );
    });
}

#[test]
#[ignore = "takes minutes and needs root: make operator-cost"]
fn twenty_clusters_cost_little_at_a_real_api_server() {
    if rerun_in_network_namespace("twenty_clusters_cost_little_at_a_real_api_server") {
        return;
    }
    let (world, pods) = copies(20);
    let mut mirror = Mirror::start();
    mirror.follow(&world.lock().store);
    let config: PathBuf = mirror.kubeconfig();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let bytes = runtime.block_on(measure(world, pods, &config, 20));
    assert!(bytes < BUDGET_BYTES);
}

/// Runs the operator until it has reconciled all clusters, and some minutes longer. Returns its resident memory in
/// bytes.
async fn measure(
    world: Arc<Mutex<World>>,
    pods: Vec<String>,
    config: &Path,
    clusters: usize,
) -> f64 {
    let members = TcpListener::bind("0.0.0.0:2379").await.unwrap();
    tokio::spawn(serve_members(world, pods, members));
    let folder = tempfile::tempdir().unwrap();
    let port = 8080;
    let log = folder.path().join("log");
    let _running = Running(
        Command::new(env!("CARGO_BIN_EXE_cairn-operator"))
            .arg(format!("--metrics-address=127.0.0.1:{port}"))
            .arg(format!("--lease-namespace={NAMESPACE}"))
            .env_clear()
            .env("KUBECONFIG", config)
            .stdout(Stdio::null())
            .stderr(fs::File::create(&log).unwrap())
            .spawn()
            .unwrap(),
    );
    let running = "cairn_operator_clusters{phase=\"Running\"}";
    let began = Instant::now();
    loop {
        let now = metrics(port).await;
        if now
            .get(running)
            .is_some_and(|count| *count == clusters as f64)
        {
            break;
        }
        let log = fs::read_to_string(&log).unwrap();
        let last = log.lines().rev().take(5).collect::<Vec<_>>().join("\n");
        assert!(began.elapsed() < LIMIT, "{now:?}\n{last}");
        sleep(Duration::from_secs(1)).await;
    }
    // By then the operator has corrected the differences in the copies.
    sleep(Duration::from_secs(40)).await;
    let (before, began) = (metrics(port).await, Instant::now());
    sleep(COUNTED).await;
    let after = metrics(port).await;
    let minutes = began.elapsed().as_secs_f64() / 60.0;
    let bytes = after["cairn_operator_resident_memory_bytes"];
    println!(
        "{clusters} clusters of 3 members: {:.0} MiB, {:.0} requests to the API server a minute",
        bytes / 1024.0 / 1024.0,
        (requests(&after) - requests(&before)) / minutes
    );
    assert_eq!(after[running], clusters as f64);
    bytes
}
