//! Corruption checks: Cairn and real etcd each run etcd's checks on members of both kinds. Healthy members raise no
//! false alarm.

use std::{
    io::{Read, Write},
    net::TcpStream,
    path::{Path, PathBuf},
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use e2e::{
    Kind, Member, Server,
    client::{channel, eventually, get, put, status},
    tool,
};
use proto::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmType, CompactionRequest, DeleteRangeRequest, HashKvRequest,
    MoveLeaderRequest, PutRequest, alarm_request::AlarmAction, kv_client::KvClient,
    maintenance_client::MaintenanceClient,
};

/// The value of the `serializable` argument of `get` that asks for a linearizable read.
const LINEARIZABLE: bool = false;

/// The timeout of every wait, long enough for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(90);
/// How long healthy members are observed.
const OBSERVATION_TIME: Duration = Duration::from_secs(20);
const NAMES: [&str; 3] = ["a", "b", "c"];
/// The value of `KEY` on the intact members, and on the corrupted member.
const INTACT_VALUE: &str = "the right value";
const CORRUPT_VALUE: &str = "the wrong value";
const KEY: &str = "a/key";
/// Flags for the periodic check of all keys, and for the check of compaction hashes.
const PERIODIC_CHECK: &[&str] = &["--corrupt-check-time=500ms"];
const COMPACTION_CHECK: &[&str] = &[
    "--feature-gates=CompactHashCheck=true",
    "--compact-hash-check-time=500ms",
];
/// Flags for the check that a member runs at its start.
const INITIAL_CHECK: &[&str] = &["--feature-gates=InitialCorruptCheck=true"];
/// What a member logs when its initial check fails.
const INCONSISTENT: &str = "found data inconsistency with peers";

/// The data directories of a stopped three-member etcd cluster. One row differs on the last member.
struct CorruptedData {
    folder: PathBuf,
    members: Vec<Member>,
}

impl CorruptedData {
    async fn create(folder: &Path) -> Self {
        let folder = folder.join("prepared");
        std::fs::create_dir(&folder).unwrap();
        let members: Vec<Member> = NAMES.map(|name| Member::new(Kind::Etcd, name)).into();
        let mut servers = Server::start_cluster(&folder, &members);
        // Build some history, with several versions of each key.
        for n in 0..20 {
            put(servers[0].url(), &format!("k{}", n % 7), &n.to_string()).await;
        }
        put(servers[0].url(), KEY, INTACT_VALUE).await;

        // Let all members apply the last write before they stop.
        let revision = revision_of(servers[0].url()).await;
        for server in &servers {
            wait_until("the last revision", async || {
                revision_of(server.url()).await >= revision
            })
            .await;
        }
        for server in &mut servers {
            server.stop();
        }

        // Change the value directly in the last member's database file.
        let database = folder.join(NAMES[2]).join("member/snap/db");
        let replaced = Command::new(tool("bolttool"))
            .arg("replace")
            .arg(&database)
            .args(["key", INTACT_VALUE, CORRUPT_VALUE]) // Bucket, old value, new value.
            .output()
            .unwrap();
        assert!(replaced.status.success(), "{replaced:?}");
        Self { folder, members }
    }

    /// Copies the data directories to `to`. Returns a stopped cluster whose members have the given kinds and flags.
    fn copy_to_cluster(&self, to: &Path, kinds_and_flags: [(Kind, &[&str]); 3]) -> Cluster {
        e2e::process::copy(&self.folder, to);
        let members =
            self.members
                .iter()
                .cloned()
                .zip(kinds_and_flags)
                .map(|(member, (kind, flags))| {
                    let flags = flags.iter().map(|&flag| flag.to_owned()).collect();
                    member.with_kind(kind).with_flags(flags)
                });
        Cluster {
            folder: to.to_owned(),
            members: members.collect(),
            servers: Vec::new(),
        }
    }
}

struct Cluster {
    folder: PathBuf,
    members: Vec<Member>,
    servers: Vec<Server>,
}

impl Cluster {
    fn launch(&self, member: usize) -> Server {
        let cluster: Vec<&Member> = self.members.iter().collect();
        self.members[member].launch(&self.folder, &cluster, "new")
    }

    /// Starts the first `count` members.
    fn start_first_members(&mut self, count: usize) {
        self.servers = (0..count).map(|member| self.launch(member)).collect();
        self.servers.iter_mut().for_each(Server::wait_ready);
    }

    fn url(&self, member: usize) -> &str {
        self.servers[member].url()
    }

    /// Transfers leadership to a member.
    async fn transfer_leadership(&self, member: usize) {
        let target_id = id_of(self.url(member)).await;
        wait_until("the leader", async || {
            for server in &self.servers {
                let status = status(server.url()).await;
                let member_id = status.header.unwrap_or_default().member_id;
                if status.leader == member_id && member_id != target_id {
                    let mut client = MaintenanceClient::new(channel(server.url()));
                    // The called member may no longer be the leader, so ignore an error and retry.
                    let _ = client.move_leader(MoveLeaderRequest { target_id }).await;
                }
            }
            status(self.url(member)).await.leader == target_id
        })
        .await;
    }

    fn log(&self, member: usize) -> String {
        self.servers[member].log()
    }
}

/// Polls until `holds` returns true. `what` names the condition in the timeout message.
async fn wait_until(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let began = Instant::now();
    while !holds().await {
        assert!(began.elapsed() < TIMEOUT, "timed out waiting for {what}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

async fn id_of(url: &str) -> u64 {
    status(url).await.header.unwrap().member_id
}

async fn revision_of(url: &str) -> i64 {
    status(url).await.header.unwrap().revision
}

async fn list_alarms(url: &str) -> Vec<AlarmMember> {
    let any_member = 0;
    send_alarm(url, AlarmAction::Get, any_member).await
}

/// Lists all alarms, or changes the CORRUPT alarm of a member. Returns the alarms of the response.
async fn send_alarm(url: &str, action: AlarmAction, member_id: u64) -> Vec<AlarmMember> {
    let kind = match action {
        AlarmAction::Get => AlarmType::None,
        _ => AlarmType::Corrupt,
    };
    let request = AlarmRequest {
        action: action as i32,
        member_id,
        alarm: kind as i32,
    };
    let mut client = MaintenanceClient::new(channel(url));
    eventually("alarms", async || client.alarm(request).await)
        .await
        .into_inner()
        .alarms
}

async fn compact(url: &str) {
    let revision = revision_of(url).await;
    let request = CompactionRequest {
        revision,
        physical: true,
    };
    let mut kv = KvClient::new(channel(url));
    // Another compaction may have come first.
    let _ = kv.compact(request).await;
}

/// Asserts that the leader's check raises a CORRUPT alarm for member 2, which has a differing row. Member 0 is the
/// leader, and the only member with the check's `flags`.
async fn assert_alarm_raised(
    corrupted_data: &CorruptedData,
    copy_path: &Path,
    kinds: [Kind; 3],
    flags: &[&str],
) {
    let case = format!("{kinds:?} {flags:?}");
    let mut cluster = corrupted_data.copy_to_cluster(
        copy_path,
        [(kinds[0], flags), (kinds[1], &[]), (kinds[2], &[])],
    );
    cluster.start_first_members(3);
    // Member 0 is the leader and runs the check. Member 2 is corrupt.
    cluster.transfer_leadership(0).await;
    let corrupt_id = id_of(cluster.url(2)).await;
    // A serializable read shows each member's own value.
    let serializable = true;
    assert_eq!(
        get(cluster.url(0), KEY, serializable).await.as_deref(),
        Some(INTACT_VALUE)
    );
    assert_eq!(
        get(cluster.url(2), KEY, serializable).await.as_deref(),
        Some(CORRUPT_VALUE)
    );

    // The check of compaction hashes needs a compaction. After the check, every member must know the alarm.
    let is_compaction_check = flags == COMPACTION_CHECK;
    if is_compaction_check {
        compact(cluster.url(0)).await;
    }
    for member in 0..3 {
        wait_until(&case, async || {
            !list_alarms(cluster.url(member)).await.is_empty()
        })
        .await;
    }

    let raised = list_alarms(cluster.url(1)).await;
    let expected = AlarmMember {
        member_id: corrupt_id,
        alarm: AlarmType::Corrupt as i32,
    };
    assert_eq!(raised, [expected], "{case}");
    let expected_text = if is_compaction_check {
        "Detected compaction hash mismatch"
    } else {
        "same compact revision then hashes must match"
    };
    assert!(
        cluster.log(0).contains(expected_text),
        "{case}: {}",
        cluster.log(0)
    );

    // Writes are refused, and reads are served.
    for member in 0..3 {
        let mut kv = KvClient::new(channel(cluster.url(member)));
        let write = PutRequest {
            key: "refused".into(),
            ..PutRequest::default()
        };
        let refused = kv.put(write).await.unwrap_err();
        assert_eq!(refused.code(), tonic::Code::DataLoss, "{case}");
        assert_eq!(refused.message(), "etcdserver: corrupt cluster", "{case}");
        let delete = DeleteRangeRequest {
            key: KEY.into(),
            ..DeleteRangeRequest::default()
        };
        assert!(kv.delete_range(delete).await.is_err(), "{case}");
        assert!(get(cluster.url(member), KEY, LINEARIZABLE).await.is_some());
        // Status is still served, and lists the alarm as an error.
        assert_eq!(status(cluster.url(member)).await.errors.len(), 1, "{case}");
    }

    // Once the corrupt member is stopped, the alarm can be disarmed and is not raised again.
    cluster.servers[2].kill();
    let cleared = send_alarm(cluster.url(0), AlarmAction::Deactivate, corrupt_id).await;
    assert_eq!(cleared, [expected], "{case}");
    put(cluster.url(1), "written", "1").await;
    assert_eq!(
        get(cluster.url(0), "written", LINEARIZABLE)
            .await
            .as_deref(),
        Some("1")
    );
    assert!(list_alarms(cluster.url(1)).await.is_empty());
}

/// Asserts that member 2, which has a differing row, fails its initial check and exits.
async fn assert_start_refused(corrupted_data: &CorruptedData, copy_path: &Path, kinds: [Kind; 3]) {
    let mut cluster = corrupted_data.copy_to_cluster(
        copy_path,
        [
            (kinds[0], &[]),
            (kinds[1], INITIAL_CHECK),
            (kinds[2], INITIAL_CHECK),
        ],
    );
    // Start the two intact members first, so that the corrupt one has peers to compare with.
    cluster.start_first_members(2);
    assert_eq!(
        get(cluster.url(0), KEY, LINEARIZABLE).await.as_deref(),
        Some(INTACT_VALUE)
    );

    let mut corrupt = cluster.launch(2);
    wait_until("the corrupt member's exit", async || {
        corrupt.exit_status().is_some()
    })
    .await;
    let log = corrupt.log();
    assert_eq!(
        corrupt.exit_status().unwrap().code(),
        Some(1),
        "{kinds:?}: {log}"
    );
    assert!(log.contains(INCONSISTENT), "{kinds:?}: {log}");
    assert!(
        log.contains("found different hash values from remote peer"),
        "{log}"
    );

    // A healthy member passes the same check, also while the third member is down.
    cluster.servers[1].kill();
    let mut restarted = cluster.launch(1);
    restarted.wait_ready();
    let passed = "initial corruption checking passed";
    assert!(
        restarted.log().contains(passed),
        "{kinds:?}: {}",
        restarted.log()
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_member_is_detected_by_cairn_and_etcd() {
    use Kind::{Cairn, Etcd};
    let folder = tempfile::tempdir().unwrap();
    let corrupted_data = CorruptedData::create(folder.path()).await;
    // The kinds of the leader, an intact follower and the corrupt member.
    for (case_index, kinds) in [
        [Cairn, Cairn, Cairn],
        [Cairn, Cairn, Etcd],
        [Etcd, Cairn, Cairn],
    ]
    .into_iter()
    .enumerate()
    {
        let folder_for = |check: &str| folder.path().join(format!("{check}{case_index}"));
        assert_alarm_raised(
            &corrupted_data,
            &folder_for("periodic"),
            kinds,
            PERIODIC_CHECK,
        )
        .await;
        assert_alarm_raised(
            &corrupted_data,
            &folder_for("compaction"),
            kinds,
            COMPACTION_CHECK,
        )
        .await;
    }

    // The initial check, with the corrupt member last.
    for (case_index, kinds) in [
        [Cairn, Cairn, Cairn],
        [Etcd, Cairn, Cairn],
        [Cairn, Cairn, Etcd],
    ]
    .into_iter()
    .enumerate()
    {
        let copy_path = folder.path().join(format!("initial{case_index}"));
        assert_start_refused(&corrupted_data, &copy_path, kinds).await;
    }
}

/// Members of both kinds return the same responses to the same peer requests, byte for byte.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "a minute and a half, since etcd keeps one of the streams open: make full SHARD=slow"]
async fn peer_endpoints_respond_like_etcd() {
    let folder = tempfile::tempdir().unwrap();
    let a = Member::new(Kind::Etcd, "a");
    let b = Member::new(Kind::Cairn, "b");
    let members = [&a, &b];
    let mut servers = members.map(|member| member.launch(folder.path(), &members, "new"));
    servers.iter_mut().for_each(Server::wait_ready);
    for n in 0..10 {
        put(servers[0].url(), &format!("k{}", n % 3), "v").await;
    }

    // Compact in the middle of the history, and wait until both members have applied everything.
    let mut kv = KvClient::new(channel(servers[0].url()));
    let request = CompactionRequest {
        revision: 5,
        physical: true,
    };
    kv.compact(request).await.unwrap();
    let last_revision = revision_of(servers[0].url()).await;
    for server in &servers {
        wait_until("the last revision", async || {
            revision_of(server.url()).await >= last_revision
        })
        .await;
        // Wait until the compaction has stored its hash. Only that hash has the compact revision -1 (none before it).
        wait_until("the hash of the compaction", async || {
            let mut client = MaintenanceClient::new(channel(server.url()));
            let hash = client.hash_kv(HashKvRequest { revision: 5 }).await;
            hash.unwrap().into_inner().compact_revision == -1
        })
        .await;
    }

    let id = status(servers[0].url()).await.header.unwrap().cluster_id;
    let cluster_header = format!("x-etcd-cluster-id: {id:x}");
    let request_hash_from_both = |method, header: &str, body| {
        members.map(|to| send_peer_request(to, method, "/members/hashkv", header, body))
    };
    // Hash requests: with a correct, missing or wrong cluster ID, then with valid and invalid revisions and bodies.
    for (header, body) in [
        (cluster_header.as_str(), "{}"),
        ("x-nothing: 1", "{}"),
        ("x-etcd-cluster-id: 1", "{}"),
        (&cluster_header, r#"{"revision":5}"#),
        (&cluster_header, r#"{"revision":4}"#),
        (&cluster_header, r#"{"revision":7,"more":1}"#),
        (&cluster_header, r#"{"revision":1000}"#),
        (&cluster_header, r#"{"revision":-1}"#),
        (&cluster_header, r#"{"revision":"7"}"#),
        (&cluster_header, "nothing"),
        (&cluster_header, ""),
    ] {
        let [etcd, cairn] = request_hash_from_both("GET", header, body);
        assert_eq!(etcd, cairn, "{header} {body}");
    }
    let [etcd, cairn] = request_hash_from_both("POST", &cluster_header, "{}");
    assert_eq!((etcd.status, cairn.status), (405, 405));

    // Faulty requests for raft streams: (sender ID, headers). No member has the ID 1. In order: no version headers, no
    // cluster ID, unknown sender, malformed sender, too high a minimum version, too old a server, a wrong recipient.
    let version_headers = "x-server-version: 3.7.0\r\nx-min-cluster-version: 3.0.0";
    for (from, headers) in [
        ("1", cluster_header.clone()),
        ("1", version_headers.to_owned()),
        ("1", format!("{cluster_header}\r\n{version_headers}")),
        ("x", format!("{cluster_header}\r\n{version_headers}")),
        (
            "1",
            format!(
                "{cluster_header}\r\n{}",
                version_headers.replace("3.0", "3.8")
            ),
        ),
        (
            "1",
            format!(
                "{cluster_header}\r\n{}",
                version_headers.replace("3.7", "2.3")
            ),
        ),
        (
            "1",
            format!("{cluster_header}\r\n{version_headers}\r\nx-raft-to: 1"),
        ),
    ] {
        for stream in ["message", "msgapp"] {
            let path = format!("/raft/stream/{stream}/{from}");
            let [etcd, cairn] = members.map(|to| send_peer_request(to, "GET", &path, &headers, ""));
            assert_eq!(etcd, cairn, "{path} {headers}");
        }
    }

    // Requests from the other member, but addressed to a wrong member ID.
    let mut misaddressed = Vec::new();
    for (to, other) in [(&a, &servers[1]), (&b, &servers[0])] {
        let from = status(other.url()).await.header.unwrap().member_id;
        let path = format!("/raft/stream/message/{from:x}");
        let headers = format!("{cluster_header}\r\n{version_headers}\r\nx-raft-to: 1");
        misaddressed.push(send_peer_request(to, "GET", &path, &headers, ""));
    }
    assert_eq!(misaddressed[0], misaddressed[1]);
}

/// The parts of a peer response that are compared.
#[derive(Debug, PartialEq)]
struct PeerResponse {
    status: u16,
    headers: Vec<String>,
    body: String,
}

/// Sends a raw HTTP request to a member, because few clients support a GET with a body.
fn send_peer_request(
    member: &Member,
    method: &str,
    path: &str,
    header_lines: &str,
    body: &str,
) -> PeerResponse {
    let address = member.peer_url().strip_prefix("http://").unwrap();
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    // Use a single write: a server that responds without reading the body resets the connection when more arrives.
    let request = format!(
        "{method} {path} HTTP/1.1\r\nhost: {address}\r\n{header_lines}\r\n\
         connection: close\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(request.as_bytes()).unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).unwrap();

    // Parse the status, and keep only the headers that must be equal.
    let (head, body) = text.split_once("\r\n\r\n").unwrap();
    let mut lines = head.lines();
    let status = lines.next().unwrap().split(' ').nth(1).unwrap();
    let header_names = ["content-type:", "x-etcd-cluster-id:"];
    let mut headers: Vec<String> = lines
        .map(str::to_lowercase)
        .filter(|line| header_names.iter().any(|name| line.starts_with(name)))
        .collect();
    headers.sort();
    PeerResponse {
        status: status.parse().unwrap(),
        headers,
        body: body.to_owned(),
    }
}

/// No check may raise a false alarm. Cairn and etcd members run all checks during writes, deletes, compactions, leader
/// changes and a restart.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "it waits for checks under load: make full SHARD=slow"]
async fn healthy_members_raise_no_alarm() {
    let folder = tempfile::tempdir().unwrap();
    let flags = [
        "--corrupt-check-time=300ms",
        "--feature-gates=InitialCorruptCheck=true,CompactHashCheck=true",
        "--compact-hash-check-time=300ms",
    ];
    let kinds = [Kind::Cairn, Kind::Etcd, Kind::Cairn];
    let members = NAMES
        .iter()
        .zip(kinds)
        .map(|(name, kind)| Member::new(kind, name).with_flags(flags.map(str::to_owned).to_vec()));
    let mut cluster = Cluster {
        folder: folder.path().to_owned(),
        members: members.collect(),
        servers: Vec::new(),
    };
    cluster.servers = (0..3).map(|member| cluster.launch(member)).collect();
    cluster.servers.iter_mut().for_each(Server::wait_ready);

    // Four writers change keys in the background for the whole test.
    let urls: Vec<String> = (0..3).map(|n| cluster.url(n).to_owned()).collect();
    let stop = Arc::new(AtomicBool::new(false));
    let writes = Arc::new(AtomicU64::new(0));
    let writers: Vec<_> = (0..4)
        .map(|n| {
            let urls = urls.clone();
            let stop = Arc::clone(&stop);
            let writes = Arc::clone(&writes);
            tokio::spawn(async move { write_and_delete(n, urls, &stop, &writes).await })
        })
        .collect();

    let has_run_checks = |server: &Server| {
        let log = server.log();
        log.contains("finished peer corruption check")
            && log.contains("successfully checked hash on whole cluster")
    };
    let began = Instant::now();
    // Make each member the leader in turn, until it has run both checks. Every member leads at least once.
    for round in 0.. {
        if began.elapsed() > OBSERVATION_TIME && round >= 3 {
            break;
        }
        let leader = round % 3;
        cluster.transfer_leadership(leader).await;
        wait_until("checks by this leader", async || {
            // A member that has lost leadership stops checking, so make it the leader again.
            cluster.transfer_leadership(leader).await;
            has_run_checks(&cluster.servers[leader])
        })
        .await;
        // Restart one member under load. It must pass its initial check.
        if round == 1 {
            cluster.servers[2].kill();
            tokio::time::sleep(Duration::from_millis(500)).await;
            cluster.servers[2].restart();
            assert!(
                cluster
                    .log(2)
                    .contains("initial corruption checking passed")
            );
        }
        tokio::time::sleep(Duration::from_secs(2)).await;
    }

    stop.store(true, Ordering::Relaxed);
    for writer in writers {
        writer.await.unwrap();
    }
    for url in &urls {
        assert_eq!(list_alarms(url).await, []);
    }
    let writes = writes.load(Ordering::Relaxed);
    assert!(writes > 200, "only {writes} writes");
    println!("{writes} writes in {:?}", began.elapsed());
}

/// Writes until `stop` is set, and counts the successful requests in `writes`. Every fifth request is a delete.
async fn write_and_delete(writer: usize, urls: Vec<String>, stop: &AtomicBool, writes: &AtomicU64) {
    let clients: Vec<_> = urls.iter().map(|url| KvClient::new(channel(url))).collect();
    for n in 0.. {
        if stop.load(Ordering::Relaxed) {
            return;
        }
        // Switch to another member every 50 requests, and reuse 17 keys.
        let mut kv = clients[(writer + n / 50) % clients.len()].clone();
        let key = format!("{writer}/{}", n % 17);

        // Either request may fail when a member stops or the leader changes.
        let succeeded = match n % 5 {
            4 => {
                let request = DeleteRangeRequest {
                    key: key.into(),
                    ..DeleteRangeRequest::default()
                };
                kv.delete_range(request).await.is_ok()
            }
            _ => {
                let request = PutRequest {
                    key: key.into(),
                    value: n.to_string().into(),
                    ..PutRequest::default()
                };
                match kv.put(request).await {
                    // One writer also compacts after every 20th request. Every second compaction is physical.
                    Ok(put) if writer == 0 && n % 20 == 0 => {
                        let request = CompactionRequest {
                            revision: put.into_inner().header.unwrap().revision,
                            physical: n % 40 == 0,
                        };
                        kv.compact(request).await.is_ok()
                    }
                    put => put.is_ok(),
                }
            }
        };
        writes.fetch_add(u64::from(succeeded), Ordering::Relaxed);
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}
