//! The bootstrap guard in the real process, for each combination of disk contents and record. A folder simulates the
//! pod: its volume, the mounted record and the emptyDir.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};

use e2e::{
    Kind, Member, Process,
    client::{channel, eventually, get, put, status},
    free_port,
    powerfs::PowerFs,
    process::{contents, page, wait_for_page},
};
use proto::etcdserverpb::{
    MemberAddRequest, MemberAddResponse, MemberRemoveRequest, PutRequest,
    cluster_client::ClusterClient, kv_client::KvClient,
};
use serde_json::{Value, json};
use wal::{Metadata, OsVfs, Wal};

const READY: &str = "ready to serve client requests";
const WAITING: &str = "waiting for the bootstrap record";
const CLUSTER: &str = "2f1a-cluster";

/// The exit codes that the operator acts on.
const DATA_LOST: i32 = 64;
const FOREIGN_DATA: i32 = 65;
const MEMBER_REMOVED: i32 = 66;
const NOT_SUPPORTED: i32 = 67;
const DATA_DAMAGED: i32 = 68;
const NOT_FORCED: i32 = 69;
const DISK_FAILED: i32 = 70;

/// One member in its pod.
struct Pod {
    folder: tempfile::TempDir,
    name: &'static str,
    uid: &'static str,
    cluster: &'static str,
    client: u16,
    peer: u16,
    metrics: u16,
    flags: Vec<String>,
}

impl Pod {
    fn new(name: &'static str) -> Self {
        let pod = Self {
            folder: tempfile::tempdir().unwrap(),
            name,
            uid: "pod-1",
            cluster: CLUSTER,
            client: free_port(),
            peer: free_port(),
            metrics: free_port(),
            flags: Vec::new(),
        };
        fs::create_dir(pod.path("record")).unwrap();
        fs::create_dir(pod.path("marks")).unwrap();
        pod
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn data(&self) -> PathBuf {
        self.path("disk/data")
    }

    fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.client)
    }

    fn peer_url(&self) -> String {
        format!("http://127.0.0.1:{}", self.peer)
    }

    fn pair(&self) -> String {
        format!("{}={}", self.name, self.peer_url())
    }

    /// Uses `disk` as the pod's volume.
    fn use_volume(&self, disk: &Path) {
        std::os::unix::fs::symlink(disk, self.path("disk")).unwrap();
    }

    /// A record for this member, as the operator writes it.
    fn record(&self, id: &str, action: &str, pod: Option<&str>, cluster: &[String]) -> Value {
        json!({
            "recordID": id,
            "clusterUID": CLUSTER,
            "member": self.name,
            "action": action,
            "memberPodUID": pod,
            "initialCluster": cluster.join(","),
            "token": "a-token",
        })
    }

    /// Mounts a record atomically, as the kubelet does.
    fn mount(&self, record: &str) {
        let temporary = self.path("record/beside");
        fs::write(&temporary, record).unwrap();
        fs::rename(temporary, self.path("record/record.json")).unwrap();
    }

    fn unmount(&self) {
        fs::remove_file(self.path("record/record.json")).unwrap();
    }

    /// Mounts a record that lets this pod bootstrap a new cluster.
    fn mount_new(&self, id: &str) {
        let record = self.record(id, "new", Some(self.uid), &[self.pair()]);
        self.mount(&record.to_string());
    }

    /// Starts the container.
    fn start(&self) -> Process {
        fs::create_dir_all(self.path("disk")).unwrap();
        fs::write(self.path("termination"), "").unwrap();
        let client = self.url();
        let peer = self.peer_url();
        let arguments = [
            format!("--name={}", self.name),
            format!("--data-dir={}", self.data().display()),
            format!("--listen-client-urls={client}"),
            format!("--advertise-client-urls={client}"),
            format!("--listen-peer-urls={peer}"),
            format!("--initial-advertise-peer-urls={peer}"),
            format!("--listen-metrics-urls=http://127.0.0.1:{}", self.metrics),
            format!(
                "--cairn-termination-log={}",
                self.path("termination").display()
            ),
        ];

        let path = |name| self.path(name).display().to_string();
        let record = path("record/record.json");
        let marks = path("marks");
        let env = [
            ("CAIRN_BOOTSTRAP_RECORD", record.as_str()),
            ("CAIRN_BOOTSTRAP_MARKS", marks.as_str()),
            ("CAIRN_POD_UID", self.uid),
            ("CAIRN_CLUSTER_UID", self.cluster),
        ];
        Process::cairn(
            &self.path("log"),
            &[&arguments, &self.flags[..]].concat(),
            &env,
        )
    }

    /// Starts the container and waits until it serves.
    fn serve(&self) -> Process {
        let mut process = self.start();
        process.wait_for(READY);
        process
    }

    /// The pod is replaced by another one: the disk stays, the emptyDir does not.
    fn replace(&mut self, uid: &'static str) {
        self.uid = uid;
        fs::remove_dir_all(self.path("marks")).unwrap();
        fs::create_dir(self.path("marks")).unwrap();
    }

    /// Asserts that the member waits: it is alive, is not ready, and changes nothing on its disk.
    fn assert_waits(&self, process: &mut Process, reason: &str) {
        let before = contents(&self.path("disk"));
        process.wait_for(reason);
        wait_for_page(self.metrics, "/readyz", 503, reason);
        assert_eq!(
            page(self.metrics, "/livez"),
            Some((200, "ok\n".to_owned())),
            "{}",
            process.log()
        );
        // Prometheus sees it as up, with no metrics yet.
        let metrics = page(self.metrics, "/metrics");
        assert_eq!(metrics, Some((200, String::new())));
        let health = page(self.metrics, "/health").unwrap();
        assert_eq!(health.0, 503);
        assert!(health.1.contains(r#""health":"false""#), "{health:?}");
        assert!(process.is_running(), "{}", process.log());
        assert!(!process.log().contains(READY));
        assert_eq!(before, contents(&self.path("disk")));
    }

    /// Asserts that the member exits with a termination message for the operator, and changes nothing.
    fn assert_refuses(&self, code: i32, reason: &str, expected_text: &str) {
        let before = contents(&self.path("disk"));
        let mut process = self.start();
        let status = process.wait_end();
        let log = process.log();
        assert_eq!(status.code(), Some(code), "{log}");
        assert!(log.contains(expected_text), "{log}");
        let termination = self.termination();
        assert_eq!(termination["reason"], reason, "{termination}");
        assert_eq!(termination["exitCode"], code, "{termination}");
        let message = termination["message"].as_str().unwrap();
        assert!(message.contains(expected_text), "{termination}");
        assert_eq!(before, contents(&self.path("disk")));
    }

    /// The termination message that the member left for the operator.
    fn termination(&self) -> Value {
        let termination = fs::read_to_string(self.path("termination")).unwrap();
        serde_json::from_str(&termination).unwrap()
    }

    fn identity(&self) -> Value {
        let text = fs::read_to_string(self.data().join("cairn-identity.json")).unwrap();
        serde_json::from_str(&text).unwrap()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn empty_disk_waits_for_own_record_and_bootstraps_once() {
    let pod = Pod::new("db-1");
    let mut process = pod.start();
    process.wait_for(WAITING);
    pod.assert_waits(&mut process, "there is no record yet");

    // Termination signals are handled while the member waits.
    for signal in ["TERM", "INT"] {
        process.signal(signal);
        assert!(process.wait_end().success(), "{}", process.log());
        process = pod.start();
        process.wait_for(WAITING);
    }

    let cluster = [pod.pair()];
    let hold = pod.record("r1", "hold", None, &cluster);
    pod.mount(&hold.to_string());
    pod.assert_waits(&mut process, "the operator has not said yet how to begin");
    for other in [None, Some("pod-0")] {
        let record = pod.record("r2", "new", other, &cluster);
        pod.mount(&record.to_string());
        pod.assert_waits(&mut process, "the record is for another pod");
    }
    let mut for_other_member = pod.record("r3", "new", Some(pod.uid), &cluster);
    for_other_member["member"] = json!("db-2");
    pod.mount(&for_other_member.to_string());
    pod.assert_waits(&mut process, "the record is for member db-2");

    // Records that cannot be parsed or acted on.
    pod.mount("{\"recordID\":");
    pod.assert_waits(&mut process, "the record cannot be read");
    let mut unknown = pod.record("r4", "rebuild", Some(pod.uid), &cluster);
    pod.mount(&unknown.to_string());
    pod.assert_waits(&mut process, "unknown variant `rebuild`");
    unknown["action"] = json!("new");
    unknown["initialCluster"] = json!("db-2=http://127.0.0.1:1");
    pod.mount(&unknown.to_string());
    pod.assert_waits(&mut process, "the record cannot be acted on");

    // Finally the record for this pod, with a field that a later version may add.
    let mut record = pod.record("r5", "new", Some(pod.uid), &cluster);
    record["later"] = json!({"a": [1]});
    pod.mount(&record.to_string());
    process.wait_for(READY);
    wait_for_page(pod.metrics, "/readyz", 200, "ok");
    put(&pod.url(), "k", "v").await;

    let id = status(&pod.url()).await.header.unwrap().cluster_id;
    let identity = pod.identity();
    assert_eq!(identity["clusterID"], format!("{id:x}"));
    assert_eq!(identity["clusterUID"], CLUSTER);
    assert_eq!(identity["member"], "db-1");
    assert_eq!(identity["lastRecordID"], "r5");
    assert!(pod.path("marks/r5").exists());
    drop(process);

    // The data is deleted by hand while the pod exists: everything, or everything except the identity file.
    fs::remove_dir_all(pod.data().join("member")).unwrap();
    pod.assert_refuses(DATA_LOST, "DataLost", "this member's data are gone");
    fs::remove_dir_all(pod.data()).unwrap();
    pod.assert_refuses(DATA_LOST, "DataLost", "the record says 'done'");
    assert!(!pod.data().exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_with_data_starts_unless_held() {
    let mut pod = Pod::new("db-1");
    pod.mount_new("r1");
    let mut process = pod.serve();
    put(&pod.url(), "k", "v").await;
    let id = status(&pod.url()).await.header.unwrap().cluster_id;

    // A power cycle while the operator is down: another pod, no ConfigMap, no marks.
    process.kill();
    pod.unmount();
    pod.replace("pod-2");
    let cluster = [pod.pair()];
    let records = [
        None,
        Some(pod.record("r1", "new", Some("pod-1"), &cluster).to_string()),
        Some(pod.record("r2", "new", Some("pod-2"), &cluster).to_string()),
        Some(pod.record("r3", "run", None, &[]).to_string()),
        Some("no record at all".to_owned()),
        Some("x".repeat(70 << 10)),
    ];

    for record in records {
        if let Some(record) = &record {
            pod.mount(record);
        }
        let mut process = pod.serve();
        let found = get(&pod.url(), "k", false).await;
        assert_eq!(found.as_deref(), Some("v"), "{record:?}");
        let now = status(&pod.url()).await.header.unwrap().cluster_id;
        assert_eq!(now, id, "{record:?}");
        process.kill();
    }
    // A `new` record for this pod is marked as used, because data already exists.
    assert!(pod.path("marks/r2").exists());

    // On hold, the member is alive and not ready until it is released.
    let hold = pod.record("r4", "hold", None, &cluster).to_string();
    pod.mount(&hold);
    let mut process = pod.start();
    pod.assert_waits(&mut process, "the operator holds this member");
    pod.mount(&pod.record("r5", "run", None, &[]).to_string());
    process.wait_for(READY);
    assert_eq!(get(&pod.url(), "k", false).await.as_deref(), Some("v"));
    process.signal("TERM");
    assert!(process.wait_end().success());

    // An unsupported action is refused before anything changes.
    pod.mount(&pod.record("r6", "restore", Some("pod-2"), &[]).to_string());
    pod.assert_refuses(NOT_SUPPORTED, "NotSupported", "restore");

    // A member with data starts even without a folder for the marks.
    pod.mount_new("r7");
    fs::remove_dir_all(pod.path("marks")).unwrap();
    let process = pod.serve();
    assert!(process.log().contains("could not mark the record as used"));
}

#[test]
fn limits_of_earlier_release_still_load() {
    let mut pod = Pod::new("db-0");
    let file = pod.path("limits.json");
    fs::write(&file, r#"{"prefixes": [{"prefix": "/events/*"}]}"#).unwrap();
    pod.flags = vec![format!("--cairn-limits-file={}", file.display())];
    pod.mount_new("r1");
    let mut process = pod.serve();
    process.wait_for("loaded the limits");
    assert!(process.log().contains("may never match"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn empty_disk_with_run_record_reports_data_loss() {
    let pod = Pod::new("db-1");
    for uid in [None, Some("pod-1"), Some("pod-0")] {
        pod.mount(&pod.record("r1", "run", uid, &[]).to_string());
        pod.assert_refuses(DATA_LOST, "DataLost", "the record says 'run'");
    }
    assert!(!pod.data().exists());
    // An unreadable folder does not count as empty, so no data loss is reported.
    fs::create_dir_all(pod.data().join("member")).unwrap();
    fs::write(pod.data().join("member/wal"), "a file").unwrap();
    let mut process = pod.start();
    assert_eq!(process.wait_end().code(), Some(1), "{}", process.log());
    assert!(process.log().contains("could not read the log's folder"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bootstrap_fails_without_marks_folder() {
    let pod = Pod::new("db-1");
    pod.mount_new("r1");
    fs::remove_dir_all(pod.path("marks")).unwrap();
    let mut process = pod.start();
    assert_eq!(process.wait_end().code(), Some(1), "{}", process.log());
    assert!(
        process.log().contains("nothing was touched"),
        "{}",
        process.log()
    );
    assert!(!pod.data().exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn foreign_data_is_refused_with_its_owner() {
    let mut pod = Pod::new("db-1");
    pod.mount_new("r1");
    let mut process = pod.serve();
    let id = status(&pod.url()).await.header.unwrap().cluster_id;
    process.kill();

    let owner = format!("member db-1 of the cluster with UID {CLUSTER} (cluster ID {id:x})");
    pod.name = "db-2";
    pod.assert_refuses(FOREIGN_DATA, "ForeignData", &owner);
    pod.mount(&pod.record("r2", "run", None, &[]).to_string());
    pod.assert_refuses(FOREIGN_DATA, "ForeignData", &owner);
    pod.name = "db-1";
    pod.cluster = "another-cluster";
    pod.assert_refuses(FOREIGN_DATA, "ForeignData", &owner);
    pod.cluster = CLUSTER;

    let identity = pod.data().join("cairn-identity.json");
    fs::remove_file(&identity).unwrap();
    pod.assert_refuses(FOREIGN_DATA, "ForeignData", "data without an identity file");
    // A damaged identity file does not prove that the data is foreign.
    fs::write(&identity, "{").unwrap();
    let mut process = pod.start();
    assert_eq!(process.wait_end().code(), Some(1));
    assert!(process.log().contains("Restore it, or remove this member"));
}

/// Restarts do not help, so the member reports the damage and the operator replaces it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damaged_data_has_own_exit_code() {
    let pod = Pod::new("db-1");
    pod.mount_new("r1");
    let mut process = pod.serve();
    for key in ["first", "second"] {
        put(&pod.url(), key, "a-value-to-find").await;
    }
    process.kill();

    let folder = fs::read_dir(pod.data().join("member/wal")).unwrap();
    let mut segments = folder.map(|entry| entry.unwrap().path());
    let segment = segments
        .find(|path| path.extension().is_some_and(|extension| extension == "wal"))
        .unwrap();
    let mut log = fs::read(&segment).unwrap();
    let value = b"a-value-to-find";
    let offset = log.windows(value.len()).position(|bytes| bytes == value);
    log[offset.unwrap()] ^= 1;
    fs::write(&segment, log).unwrap();

    let mut process = pod.start();
    assert_eq!(
        process.wait_end().code(),
        Some(DATA_DAMAGED),
        "{}",
        process.log()
    );
    let termination = pod.termination();
    assert_eq!(termination["reason"], "DataDamaged", "{termination}");
    let message = termination["message"].as_str().unwrap();
    assert!(message.contains("is damaged at byte"), "{termination}");
}

/// Adds a learner to the cluster behind `url`.
async fn add_learner(url: &str, peer: &str) -> MemberAddResponse {
    let request = MemberAddRequest {
        peer_ur_ls: vec![peer.to_owned()],
        is_learner: true,
    };
    let mut client = ClusterClient::new(channel(url));
    let added = eventually("add", async || client.member_add(request.clone()).await).await;
    added.into_inner()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_joins_by_record_and_exits_on_removal() {
    let folder = tempfile::tempdir().unwrap();
    let seed = Member::new(Kind::Cairn, "seed");
    let pod = Pod::new("db-2");
    let cluster = [seed.pair(), pod.pair()];
    let record = pod.record("r1", "join", Some(pod.uid), &cluster);
    pod.mount(&record.to_string());

    // No member is reachable yet, so it retries.
    let mut process = pod.start();
    process.wait_for("no member of the cluster to join responds yet; retrying");
    wait_for_page(pod.metrics, "/readyz", 503, "could not ask");
    assert_eq!(page(pod.metrics, "/livez").unwrap().0, 200);
    assert!(!pod.data().join("member").exists());
    process.kill();

    let mut first = seed.launch(folder.path(), &[&seed], "new");
    first.wait_ready();
    put(first.url(), "k", "v").await;
    let id = add_learner(first.url(), &pod.peer_url())
        .await
        .member
        .unwrap()
        .id;
    let mut process = pod.serve();
    assert_eq!(get(&pod.url(), "k", true).await.as_deref(), Some("v"));
    assert!(pod.path("marks/r1").exists());

    // It restarts without a record, and with the same record.
    process.kill();
    let mut process = pod.serve();
    process.kill();

    // A learner cannot force a new cluster. It reports that, and stays a learner.
    let force = pod.record("r2", "force-new", None, &[]);
    pod.mount(&force.to_string());
    let mut process = pod.start();
    assert_eq!(
        process.wait_end().code(),
        Some(NOT_FORCED),
        "{}",
        process.log()
    );
    let termination = pod.termination();
    assert_eq!(termination["reason"], "NotForced", "{termination}");
    assert!(pod.identity()["forcing"].is_null());
    pod.unmount();
    let mut process = pod.serve();
    let member_id = status(&pod.url()).await.header.unwrap().member_id;
    assert_eq!(member_id, id);

    let mut client = ClusterClient::new(channel(first.url()));
    let remove = MemberRemoveRequest { id };
    eventually("remove", async || client.member_remove(remove).await).await;
    let ended = process.wait_end();
    assert_eq!(ended.code(), Some(MEMBER_REMOVED), "{}", process.log());
    for _ in 0..2 {
        let termination = pod.termination();
        assert_eq!(termination["reason"], "MemberRemoved", "{termination}");
        let mut process = pod.start();
        assert_eq!(
            process.wait_end().code(),
            Some(MEMBER_REMOVED),
            "{}",
            process.log()
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn force_new_record_takes_effect_once() {
    let mut pod = Pod::new("db-1");
    pod.mount_new("r1");
    let mut process = pod.serve();
    put(&pod.url(), "k", "v").await;
    let id = status(&pod.url()).await.header.unwrap().cluster_id;

    // Add a voter that never starts, so that the quorum is lost.
    let request = MemberAddRequest {
        peer_ur_ls: vec![format!("http://127.0.0.1:{}", free_port())],
        is_learner: false,
    };
    let mut client = ClusterClient::new(channel(&pod.url()));
    eventually("add", async || client.member_add(request.clone()).await).await;
    process.kill();

    pod.replace("pod-2");
    let force = pod.record("r2", "force-new", None, &[]).to_string();
    pod.mount(&force);
    let mut process = pod.serve();
    assert!(
        process.log().contains("forcing a new cluster as"),
        "{}",
        process.log()
    );
    assert_eq!(get(&pod.url(), "k", true).await.as_deref(), Some("v"));
    assert_eq!(status(&pod.url()).await.header.unwrap().cluster_id, id);
    assert_eq!(pod.identity()["lastRecordID"], "r2");
    assert!(pod.identity()["forcing"].is_null());
    put(&pod.url(), "k", "later").await;
    process.kill();

    // The same record has no further effect, in this pod or in the next one.
    for uid in ["pod-2", "pod-3"] {
        pod.replace(uid);
        let mut process = pod.serve();
        let log = process.log();
        assert_eq!(log.matches("forcing a new cluster as").count(), 0, "{log}");
        assert_eq!(get(&pod.url(), "k", true).await.as_deref(), Some("later"));
        process.kill();
    }

    // A member without data cannot force a new cluster.
    fs::remove_dir_all(pod.data().join("member")).unwrap();
    pod.assert_refuses(DATA_LOST, "DataLost", "the record says 'force-new'");
}

/// Creates what a crash leaves: the identity file, and a log that holds only its metadata.
fn leave_an_empty_log(pod: &Pod, join: bool, cluster: &[String], metadata: Metadata) {
    let identity = json!({
        "clusterUID": CLUSTER,
        "member": pod.name,
        "lastRecordID": "r1",
        "begun": {"join": join, "initialCluster": cluster.join(","), "token": "a-token"},
    });
    let member = pod.data().join("member");
    fs::create_dir_all(&member).unwrap();
    let file = pod.data().join("cairn-identity.json");
    fs::write(file, identity.to_string()).unwrap();
    let log: &Path = &member.join("wal");
    Wal::create(
        Arc::new(OsVfs::new()),
        log,
        metadata,
        wal::Options::default(),
    )
    .unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn crash_before_first_entry_recovers_without_record() {
    // A bootstrapping member. The same flags give the same IDs, so a first start reveals them.
    let mut pod = Pod::new("db-1");
    pod.mount_new("r1");
    let mut process = pod.serve();
    let header = status(&pod.url()).await.header.unwrap();
    process.kill();

    fs::remove_dir_all(pod.path("disk")).unwrap();
    pod.unmount();
    pod.replace("pod-2");
    let metadata = Metadata {
        node_id: header.member_id,
        cluster_id: header.cluster_id,
    };
    leave_an_empty_log(&pod, false, &[pod.pair()], metadata);

    let process = pod.serve();
    put(&pod.url(), "k", "v").await;
    let now = status(&pod.url()).await.header.unwrap();
    assert_eq!(now.cluster_id, header.cluster_id);
    assert_eq!(now.member_id, header.member_id);

    // A joining member.
    let joining = Pod::new("db-2");
    let added = add_learner(&pod.url(), &joining.peer_url()).await;
    let metadata = Metadata {
        node_id: added.member.unwrap().id,
        cluster_id: header.cluster_id,
    };
    let cluster = [pod.pair(), joining.pair()];
    leave_an_empty_log(&joining, true, &cluster, metadata);
    let second = joining.serve();
    assert_eq!(get(&joining.url(), "k", true).await.as_deref(), Some("v"));
    assert_eq!(
        status(&joining.url()).await.header.unwrap().member_id,
        metadata.node_id
    );
    drop((process, second));
}

/// The operator can have the volume remounted, which a container restart does not do.
#[tokio::test]
async fn failing_disk_has_own_exit_code() {
    let disk = PowerFs::new(1);
    let pod = Pod::new("db-1");
    pod.use_volume(disk.path());
    pod.mount_new("r1");
    let mut process = pod.serve();
    put(&pod.url(), "k", "v").await;

    disk.cut();
    // The member serves reads until its next write.
    let mut writer = KvClient::new(channel(&pod.url()));
    let write = PutRequest {
        key: "k".into(),
        ..PutRequest::default()
    };
    writer.put(write).await.unwrap_err();

    for _ in 0..2 {
        assert_eq!(
            process.wait_end().code(),
            Some(DISK_FAILED),
            "{}",
            process.log()
        );
        let termination = pod.termination();
        assert_eq!(termination["reason"], "DiskFailed", "{termination}");
        assert!(process.log().contains("the disk fails"));
        process = pod.start();
    }
}
