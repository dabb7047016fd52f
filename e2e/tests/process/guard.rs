//! The bootstrap guard decides from the disk's contents and the operator's bootstrap record whether a member may start.
//! These tests run the real process. A folder simulates the pod: its volume, the mounted record and the emptyDir.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};

use e2e::{
    Kind, Member, Process,
    client::{
        add_voter, channel, eventually, get, put, remove_member, status, wait_for_equal_hashes,
    },
    free_port,
    powerfs::PowerFs,
    process::{contents, copy, page, wait_for_page},
};
use proto::etcdserverpb::{
    MemberAddRequest, MemberAddResponse, MemberRemoveRequest, PutRequest, RangeRequest,
    cluster_client::ClusterClient, kv_client::KvClient,
};
use serde_json::{Value, json};
use wal::{Metadata, OsVfs, Wal};

const READY_MESSAGE: &str = "ready to serve client requests";
const WAITING_MESSAGE: &str = "waiting for the bootstrap record";
const CLUSTER_UID: &str = "2f1a-cluster";

// The exit codes that the operator acts on.
const EXIT_DATA_LOST: i32 = 64;
const EXIT_FOREIGN_DATA: i32 = 65;
const EXIT_MEMBER_REMOVED: i32 = 66;
const EXIT_NOT_SUPPORTED: i32 = 67;
const EXIT_DATA_DAMAGED: i32 = 68;
const EXIT_NOT_FORCED: i32 = 69;
const EXIT_DISK_FAILED: i32 = 70;

// The values of the last argument of `get`.
const LINEARIZABLE: bool = false;
const SERIALIZABLE: bool = true;
/// One member in its pod.
struct Pod {
    folder: tempfile::TempDir,
    name: &'static str,
    uid: &'static str,
    cluster_uid: &'static str,
    client_port: u16,
    peer_port: u16,
    metrics_port: u16,
    flags: Vec<String>,
}

impl Pod {
    fn new(name: &'static str) -> Self {
        let pod = Self {
            folder: tempfile::tempdir().unwrap(),
            name,
            uid: "pod-1",
            cluster_uid: CLUSTER_UID,
            client_port: free_port(),
            peer_port: free_port(),
            metrics_port: free_port(),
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
        format!("http://127.0.0.1:{}", self.client_port)
    }

    fn peer_url(&self) -> String {
        format!("http://127.0.0.1:{}", self.peer_port)
    }

    fn initial_cluster_entry(&self) -> String {
        format!("{}={}", self.name, self.peer_url())
    }

    /// Uses `disk` as the pod's volume.
    fn use_volume(&self, disk: &Path) {
        std::os::unix::fs::symlink(disk, self.path("disk")).unwrap();
    }

    /// A bootstrap record for this member, as the operator writes it. `pod_uid` names the pod that may act on it.
    fn record(
        &self,
        id: &str,
        action: &str,
        pod_uid: Option<&str>,
        initial_cluster: &[String],
    ) -> Value {
        json!({
            "recordID": id,
            "clusterUID": CLUSTER_UID,
            "member": self.name,
            "action": action,
            "memberPodUID": pod_uid,
            "initialCluster": initial_cluster.join(","),
            "token": "a-token",
        })
    }

    /// Mounts a record atomically, as the kubelet does.
    fn mount_record(&self, record: &str) {
        let temporary = self.path("record/beside");
        fs::write(&temporary, record).unwrap();
        fs::rename(temporary, self.path("record/record.json")).unwrap();
    }

    fn unmount_record(&self) {
        fs::remove_file(self.path("record/record.json")).unwrap();
    }

    /// Mounts a record that lets this pod bootstrap a new cluster.
    fn mount_record_to_bootstrap(&self, id: &str) {
        let record = self.record(id, "new", Some(self.uid), &[self.initial_cluster_entry()]);
        self.mount_record(&record.to_string());
    }

    /// Starts the container.
    fn start(&self) -> Process {
        fs::create_dir_all(self.path("disk")).unwrap();
        fs::write(self.path("termination"), "").unwrap();
        let client_url = self.url();
        let peer_url = self.peer_url();
        let arguments = [
            format!("--name={}", self.name),
            format!("--data-dir={}", self.data().display()),
            format!("--listen-client-urls={client_url}"),
            format!("--advertise-client-urls={client_url}"),
            format!("--listen-peer-urls={peer_url}"),
            format!("--initial-advertise-peer-urls={peer_url}"),
            format!(
                "--listen-metrics-urls=http://127.0.0.1:{}",
                self.metrics_port
            ),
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
            ("CAIRN_CLUSTER_UID", self.cluster_uid),
        ];
        Process::cairn(
            &self.path("log"),
            &[&arguments, &self.flags[..]].concat(),
            &env,
        )
    }

    /// Starts the container and waits until it serves.
    fn start_until_ready(&self) -> Process {
        let mut process = self.start();
        process.wait_for(READY_MESSAGE);
        process
    }

    /// Recreates the pod with another UID. The volume stays, and the emptyDir with the marks of used records is
    /// emptied.
    fn recreate_with_uid(&mut self, uid: &'static str) {
        self.uid = uid;
        fs::remove_dir_all(self.path("marks")).unwrap();
        fs::create_dir(self.path("marks")).unwrap();
    }

    /// Asserts that the member waits: it is alive, is not ready, and changes nothing on its disk.
    fn assert_waits(&self, process: &mut Process, expected_text: &str) {
        let before = contents(&self.path("disk"));
        process.wait_for(expected_text);
        wait_for_page(self.metrics_port, "/readyz", 503, expected_text);
        assert_eq!(
            page(self.metrics_port, "/livez"),
            Some((200, "ok\n".to_owned())),
            "{}",
            process.log()
        );
        // Prometheus must see the member as up, although it has no metrics yet.
        let metrics = page(self.metrics_port, "/metrics");
        assert_eq!(metrics, Some((200, String::new())));
        let (health_status, health) = page(self.metrics_port, "/health").unwrap();
        assert_eq!(health_status, 503);
        assert!(health.contains(r#""health":"false""#), "{health:?}");
        assert!(process.is_running(), "{}", process.log());
        assert!(!process.log().contains(READY_MESSAGE));
        assert_eq!(before, contents(&self.path("disk")));
    }

    /// Asserts that the member exits with a termination message for the operator, and changes nothing.
    fn assert_refuses(&self, code: i32, reason: &str, expected_text: &str) {
        let before = contents(&self.path("disk"));
        let mut process = self.start();
        let status = process.wait_for_exit();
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

    /// The identity file, in which the member records which cluster and member its data belongs to.
    fn identity(&self) -> Value {
        let text = fs::read_to_string(self.data().join("cairn-identity.json")).unwrap();
        serde_json::from_str(&text).unwrap()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn empty_disk_waits_for_own_record_and_bootstraps_once() {
    let pod = Pod::new("db-1");
    let mut process = pod.start();
    process.wait_for(WAITING_MESSAGE);
    pod.assert_waits(&mut process, "there is no record yet");

    // Termination signals are handled while the member waits.
    for signal in ["TERM", "INT"] {
        process.signal(signal);
        assert!(process.wait_for_exit().success(), "{}", process.log());
        process = pod.start();
        process.wait_for(WAITING_MESSAGE);
    }

    // The member keeps waiting if the record's action is `hold`, or if the record is for another pod or member.
    let initial_cluster = [pod.initial_cluster_entry()];
    let hold = pod.record("r1", "hold", None, &initial_cluster);
    pod.mount_record(&hold.to_string());
    pod.assert_waits(&mut process, "the operator has not said yet how to begin");
    for other_pod_uid in [None, Some("pod-0")] {
        let record = pod.record("r2", "new", other_pod_uid, &initial_cluster);
        pod.mount_record(&record.to_string());
        pod.assert_waits(&mut process, "the record is for another pod");
    }
    let mut for_other_member = pod.record("r3", "new", Some(pod.uid), &initial_cluster);
    for_other_member["member"] = json!("db-2");
    pod.mount_record(&for_other_member.to_string());
    pod.assert_waits(&mut process, "the record is for member db-2");

    // It also keeps waiting for a record that it cannot parse or act on.
    pod.mount_record("{\"recordID\":");
    pod.assert_waits(&mut process, "the record cannot be read");
    let mut invalid_record = pod.record("r4", "rebuild", Some(pod.uid), &initial_cluster);
    pod.mount_record(&invalid_record.to_string());
    pod.assert_waits(&mut process, "unknown variant `rebuild`");
    invalid_record["action"] = json!("new");
    invalid_record["initialCluster"] = json!("db-2=http://127.0.0.1:1");
    pod.mount_record(&invalid_record.to_string());
    pod.assert_waits(&mut process, "the record cannot be acted on");

    // The record for this pod starts the bootstrap, although it has a field that only a later version knows.
    let mut record = pod.record("r5", "new", Some(pod.uid), &initial_cluster);
    record["later"] = json!({"a": [1]});
    pod.mount_record(&record.to_string());
    process.wait_for(READY_MESSAGE);
    wait_for_page(pod.metrics_port, "/readyz", 200, "ok");
    put(&pod.url(), "k", "v").await;

    // The identity file names the new cluster, and the record is marked as used.
    let cluster_id = status(&pod.url()).await.header.unwrap().cluster_id;
    let identity = pod.identity();
    assert_eq!(identity["clusterID"], format!("{cluster_id:x}"));
    assert_eq!(identity["clusterUID"], CLUSTER_UID);
    assert_eq!(identity["member"], "db-1");
    assert_eq!(identity["lastRecordID"], "r5");
    assert!(pod.path("marks/r5").exists());
    drop(process);

    // Delete the data, first keeping the identity file and then without it. The used record must not bootstrap again.
    fs::remove_dir_all(pod.data().join("member")).unwrap();
    pod.assert_refuses(EXIT_DATA_LOST, "DataLost", "this member's data are gone");
    fs::remove_dir_all(pod.data()).unwrap();
    pod.assert_refuses(EXIT_DATA_LOST, "DataLost", "the record says 'done'");
    assert!(!pod.data().exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_with_data_starts_unless_held() {
    let mut pod = Pod::new("db-1");
    pod.mount_record_to_bootstrap("r1");
    let mut process = pod.start_until_ready();
    put(&pod.url(), "k", "v").await;
    let cluster_id = status(&pod.url()).await.header.unwrap().cluster_id;

    // The node restarts while the operator is down, so a new pod has neither the record's ConfigMap nor any marks.
    process.kill();
    pod.unmount_record();
    pod.recreate_with_uid("pod-2");
    let initial_cluster = [pod.initial_cluster_entry()];
    // A member with data must start with any of these: no record, records to bootstrap, and unreadable ones.
    let records = [
        None,
        Some(
            pod.record("r1", "new", Some("pod-1"), &initial_cluster)
                .to_string(),
        ),
        Some(
            pod.record("r2", "new", Some("pod-2"), &initial_cluster)
                .to_string(),
        ),
        Some(pod.record("r3", "run", None, &[]).to_string()),
        Some("no record at all".to_owned()),
        Some("x".repeat(70 << 10)),
    ];

    for record in records {
        if let Some(record) = &record {
            pod.mount_record(record);
        }
        let mut process = pod.start_until_ready();
        let found = get(&pod.url(), "k", LINEARIZABLE).await;
        assert_eq!(found.as_deref(), Some("v"), "{record:?}");
        let current_cluster_id = status(&pod.url()).await.header.unwrap().cluster_id;
        assert_eq!(current_cluster_id, cluster_id, "{record:?}");
        process.kill();
    }
    // A `new` record for this pod is marked as used, because data already exists.
    assert!(pod.path("marks/r2").exists());

    // On hold, the member is alive and not ready until it is released.
    let hold = pod.record("r4", "hold", None, &initial_cluster).to_string();
    pod.mount_record(&hold);
    let mut process = pod.start();
    pod.assert_waits(&mut process, "the operator holds this member");
    pod.mount_record(&pod.record("r5", "run", None, &[]).to_string());
    process.wait_for(READY_MESSAGE);
    assert_eq!(
        get(&pod.url(), "k", LINEARIZABLE).await.as_deref(),
        Some("v")
    );
    process.signal("TERM");
    assert!(process.wait_for_exit().success());

    // An unsupported action is refused before anything changes.
    pod.mount_record(&pod.record("r6", "restore", Some("pod-2"), &[]).to_string());
    pod.assert_refuses(EXIT_NOT_SUPPORTED, "NotSupported", "restore");

    // A member with data starts even without a folder for the marks.
    pod.mount_record_to_bootstrap("r7");
    fs::remove_dir_all(pod.path("marks")).unwrap();
    let process = pod.start_until_ready();
    assert!(process.log().contains("could not mark the record as used"));
}

/// An earlier release accepted a `*` in a prefix, so such a limits file must load with only a warning.
#[test]
fn limits_of_earlier_release_still_load() {
    let mut pod = Pod::new("db-0");
    let file = pod.path("limits.json");
    fs::write(&file, r#"{"prefixes": [{"prefix": "/events/*"}]}"#).unwrap();
    pod.flags = vec![format!("--cairn-limits-file={}", file.display())];
    pod.mount_record_to_bootstrap("r1");
    let mut process = pod.start_until_ready();
    process.wait_for("loaded the limits");
    assert!(process.log().contains("may never match"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn empty_disk_with_run_record_reports_data_loss() {
    let pod = Pod::new("db-1");
    // A `run` record says that the member had data, whichever pod it names.
    for uid in [None, Some("pod-1"), Some("pod-0")] {
        pod.mount_record(&pod.record("r1", "run", uid, &[]).to_string());
        pod.assert_refuses(EXIT_DATA_LOST, "DataLost", "the record says 'run'");
    }
    assert!(!pod.data().exists());
    // A file in place of the WAL folder makes it unreadable. That does not count as empty, so no data loss is reported.
    fs::create_dir_all(pod.data().join("member")).unwrap();
    fs::write(pod.data().join("member/wal"), "a file").unwrap();
    let mut process = pod.start();
    assert_eq!(process.wait_for_exit().code(), Some(1), "{}", process.log());
    assert!(process.log().contains("could not read the log's folder"));
}

/// Without the folder for marks, the member could not remember that it used the record, and might bootstrap twice.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bootstrap_fails_without_marks_folder() {
    let pod = Pod::new("db-1");
    pod.mount_record_to_bootstrap("r1");
    fs::remove_dir_all(pod.path("marks")).unwrap();
    let mut process = pod.start();
    assert_eq!(process.wait_for_exit().code(), Some(1), "{}", process.log());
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
    pod.mount_record_to_bootstrap("r1");
    let mut process = pod.start_until_ready();
    let cluster_id = status(&pod.url()).await.header.unwrap().cluster_id;
    process.kill();

    let owner =
        format!("member db-1 of the cluster with UID {CLUSTER_UID} (cluster ID {cluster_id:x})");
    // The data is refused under another member name, with any record, and in another cluster.
    pod.name = "db-2";
    pod.assert_refuses(EXIT_FOREIGN_DATA, "ForeignData", &owner);
    pod.mount_record(&pod.record("r2", "run", None, &[]).to_string());
    pod.assert_refuses(EXIT_FOREIGN_DATA, "ForeignData", &owner);
    pod.name = "db-1";
    pod.cluster_uid = "another-cluster";
    pod.assert_refuses(EXIT_FOREIGN_DATA, "ForeignData", &owner);
    pod.cluster_uid = CLUSTER_UID;

    // Data without an identity file is refused too.
    let identity = pod.data().join("cairn-identity.json");
    fs::remove_file(&identity).unwrap();
    pod.assert_refuses(
        EXIT_FOREIGN_DATA,
        "ForeignData",
        "data without an identity file",
    );
    // A damaged identity file does not prove that the data is foreign.
    fs::write(&identity, "{").unwrap();
    let mut process = pod.start();
    assert_eq!(process.wait_for_exit().code(), Some(1));
    assert!(process.log().contains("Restore it, or remove this member"));
}

/// Restarts do not help, so the member reports the damage and the operator replaces it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damaged_data_has_own_exit_code() {
    let pod = Pod::new("db-1");
    pod.mount_record_to_bootstrap("r1");
    let mut process = pod.start_until_ready();
    for key in ["first", "second"] {
        put(&pod.url(), key, "a-value-to-find").await;
    }
    process.kill();

    // Flip a bit in the first put's value, in the middle of the log.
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
        process.wait_for_exit().code(),
        Some(EXIT_DATA_DAMAGED),
        "{}",
        process.log()
    );
    let termination = pod.termination();
    assert_eq!(termination["reason"], "DataDamaged", "{termination}");
    let message = termination["message"].as_str().unwrap();
    assert!(message.contains("is damaged at byte"), "{termination}");
}

/// Adds a learner to the cluster behind `url`.
async fn add_learner(url: &str, peer_url: &str) -> MemberAddResponse {
    let request = MemberAddRequest {
        peer_ur_ls: vec![peer_url.to_owned()],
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
    let initial_cluster = [seed.initial_cluster_entry(), pod.initial_cluster_entry()];
    let record = pod.record("r1", "join", Some(pod.uid), &initial_cluster);
    pod.mount_record(&record.to_string());

    // The cluster is not running yet, so the joining member stays alive and retries.
    let mut process = pod.start();
    process.wait_for("no member of the cluster to join responds yet; retrying");
    wait_for_page(pod.metrics_port, "/readyz", 503, "could not ask");
    let (live_status, _) = page(pod.metrics_port, "/livez").unwrap();
    assert_eq!(live_status, 200);
    assert!(!pod.data().join("member").exists());
    process.kill();

    // Once the cluster runs and has added the member as a learner, the join succeeds.
    let mut seed_server = seed.launch(folder.path(), &[&seed], "new");
    seed_server.wait_ready();
    put(seed_server.url(), "k", "v").await;
    let learner_id = add_learner(seed_server.url(), &pod.peer_url())
        .await
        .member
        .unwrap()
        .id;
    let mut process = pod.start_until_ready();
    assert_eq!(
        get(&pod.url(), "k", SERIALIZABLE).await.as_deref(),
        Some("v")
    );
    assert!(pod.path("marks/r1").exists());

    // The member restarts while its used record is still mounted.
    process.kill();
    let mut process = pod.start_until_ready();
    process.kill();

    // A learner cannot force a new cluster. It reports that, and stays a learner.
    let force = pod.record("r2", "force-new", None, &[]);
    pod.mount_record(&force.to_string());
    let mut process = pod.start();
    assert_eq!(
        process.wait_for_exit().code(),
        Some(EXIT_NOT_FORCED),
        "{}",
        process.log()
    );
    let termination = pod.termination();
    assert_eq!(termination["reason"], "NotForced", "{termination}");
    // The identity file must not record an unfinished attempt to force a new cluster.
    assert!(pod.identity()["forcing"].is_null());
    pod.unmount_record();
    let mut process = pod.start_until_ready();
    let member_id = status(&pod.url()).await.header.unwrap().member_id;
    assert_eq!(member_id, learner_id);

    // The removed member exits with its own code, and does so again at each later start.
    let mut client = ClusterClient::new(channel(seed_server.url()));
    let remove = MemberRemoveRequest { id: learner_id };
    eventually("remove", async || client.member_remove(remove).await).await;
    let exit_status = process.wait_for_exit();
    assert_eq!(
        exit_status.code(),
        Some(EXIT_MEMBER_REMOVED),
        "{}",
        process.log()
    );
    for _ in 0..2 {
        let termination = pod.termination();
        assert_eq!(termination["reason"], "MemberRemoved", "{termination}");
        let mut process = pod.start();
        assert_eq!(
            process.wait_for_exit().code(),
            Some(EXIT_MEMBER_REMOVED),
            "{}",
            process.log()
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn force_new_record_takes_effect_once() {
    let mut pod = Pod::new("db-1");
    pod.mount_record_to_bootstrap("r1");
    let mut process = pod.start_until_ready();
    put(&pod.url(), "k", "v").await;
    let cluster_id = status(&pod.url()).await.header.unwrap().cluster_id;

    // Add a voter that never starts, so that the quorum is lost.
    let request = MemberAddRequest {
        peer_ur_ls: vec![format!("http://127.0.0.1:{}", free_port())],
        is_learner: false,
    };
    let mut client = ClusterClient::new(channel(&pod.url()));
    eventually("add", async || client.member_add(request.clone()).await).await;
    process.kill();

    // The record makes the member the only voter. It keeps its data and its cluster ID.
    pod.recreate_with_uid("pod-2");
    let force = pod.record("r2", "force-new", None, &[]).to_string();
    pod.mount_record(&force);
    let mut process = pod.start_until_ready();
    assert!(
        process.log().contains("forcing a new cluster as"),
        "{}",
        process.log()
    );
    assert_eq!(
        get(&pod.url(), "k", SERIALIZABLE).await.as_deref(),
        Some("v")
    );
    assert_eq!(
        status(&pod.url()).await.header.unwrap().cluster_id,
        cluster_id
    );
    // Clients of the old cluster see no revision twice, and cannot continue at an old one.
    let revision = async |pod: &Pod| status(&pod.url()).await.header.unwrap().revision;
    assert_eq!(revision(&pod).await, 1_000_000_002);
    let old_read = RangeRequest {
        key: "k".into(),
        revision: 3,
        ..RangeRequest::default()
    };
    let read = KvClient::new(channel(&pod.url())).range(old_read).await;
    assert!(read.unwrap_err().message().contains("compacted"));
    assert_eq!(pod.identity()["lastRecordID"], "r2");
    assert!(pod.identity()["forcing"].is_null());
    put(&pod.url(), "k", "later").await;
    process.kill();

    // The same record has no further effect, in this pod or in the next one.
    for uid in ["pod-2", "pod-3"] {
        pod.recreate_with_uid(uid);
        let mut process = pod.start_until_ready();
        let log = process.log();
        assert_eq!(log.matches("forcing a new cluster as").count(), 0, "{log}");
        assert_eq!(
            get(&pod.url(), "k", SERIALIZABLE).await.as_deref(),
            Some("later")
        );
        assert_eq!(revision(&pod).await, 1_000_000_003);
        process.kill();
    }

    // A member without data cannot force a new cluster.
    fs::remove_dir_all(pod.data().join("member")).unwrap();
    pod.assert_refuses(EXIT_DATA_LOST, "DataLost", "the record says 'force-new'");
}

/// The volume of a removed member may be the last copy of the data.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn force_new_record_revives_removed_member() {
    let folder = tempfile::tempdir().unwrap();
    // A removal would otherwise wait until the members have been connected for five seconds.
    let flags = vec!["--strict-reconfig-check=false".to_owned()];
    let mut pod = Pod::new("db-0");
    pod.flags.clone_from(&flags);
    pod.mount_record_to_bootstrap("r1");
    let mut process = pod.start_until_ready();
    let own = Member::new(Kind::Cairn, pod.name).with_peer_url(&pod.peer_url());
    let other = Member::new(Kind::Cairn, "db-1").with_flags(flags);
    let (_, other_server) = add_voter(&pod.url(), &other, &[&own, &other], folder.path()).await;
    put(&pod.url(), "k", "v").await;
    let own_id = status(&pod.url()).await.header.unwrap().member_id;

    // One disk is from before the removal, and the other has applied it.
    process.kill();
    let [unaware, aware] = ["unaware", "aware"].map(|name| pod.path(name));
    copy(&pod.data(), &unaware);
    let mut process = pod.start_until_ready();
    remove_member(&pod.url(), own_id).await;
    assert_eq!(process.wait_for_exit().code(), Some(EXIT_MEMBER_REMOVED));
    fs::rename(pod.data(), &aware).unwrap();

    for (disk, joiner_kind) in [(unaware, Kind::Cairn), (aware, Kind::Etcd)] {
        fs::rename(&disk, pod.data()).unwrap();
        pod.mount_record(&pod.record("r2", "run", None, &[]).to_string());
        let exit = pod.start().wait_for_exit();
        assert_eq!(exit.code(), Some(EXIT_MEMBER_REMOVED), "{disk:?}");

        pod.mount_record(&pod.record("r3", "force-new", None, &[]).to_string());
        pod.start_until_ready().kill();
        let mut process = pod.start_until_ready();
        assert_eq!(
            get(&pod.url(), "k", LINEARIZABLE).await.as_deref(),
            Some("v")
        );

        // A new member gets the raised revision, which no entry has.
        let joiner = Member::new(joiner_kind, &format!("{joiner_kind:?}"));
        let (_, joined) = add_voter(&pod.url(), &joiner, &[&own, &joiner], folder.path()).await;
        put(joined.url(), "k", "later").await;
        wait_for_equal_hashes(&[&pod.url(), joined.url()]).await;
        let revision = status(joined.url()).await.header.unwrap().revision;
        assert_eq!(revision, 1_000_000_003, "{disk:?}");
        process.kill();
        fs::remove_dir_all(pod.data()).unwrap();
    }
    drop(other_server);
}

/// Creates what a crash before the first entry leaves: the identity file, and a log that holds only its metadata.
/// `is_joining` tells whether the member was joining a cluster, or bootstrapping one.
fn create_empty_wal(pod: &Pod, is_joining: bool, initial_cluster: &[String], metadata: Metadata) {
    let identity = json!({
        "clusterUID": CLUSTER_UID,
        "member": pod.name,
        "lastRecordID": "r1",
        "begun": {"join": is_joining, "initialCluster": initial_cluster.join(","), "token": "a-token"},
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
    // Bootstrap a member normally to learn its IDs. The same flags always give the same IDs.
    let mut pod = Pod::new("db-1");
    pod.mount_record_to_bootstrap("r1");
    let mut process = pod.start_until_ready();
    let header = status(&pod.url()).await.header.unwrap();
    process.kill();

    // Recreate the crashed state in a new pod without a record. The member must complete its bootstrap.
    fs::remove_dir_all(pod.path("disk")).unwrap();
    pod.unmount_record();
    pod.recreate_with_uid("pod-2");
    let metadata = Metadata {
        node_id: header.member_id,
        cluster_id: header.cluster_id,
    };
    let is_joining = false;
    create_empty_wal(&pod, is_joining, &[pod.initial_cluster_entry()], metadata);

    let process = pod.start_until_ready();
    put(&pod.url(), "k", "v").await;
    let new_header = status(&pod.url()).await.header.unwrap();
    assert_eq!(new_header.cluster_id, header.cluster_id);
    assert_eq!(new_header.member_id, header.member_id);

    // A joining member recovers from the same crash.
    let joining_pod = Pod::new("db-2");
    let added = add_learner(&pod.url(), &joining_pod.peer_url()).await;
    let metadata = Metadata {
        node_id: added.member.unwrap().id,
        cluster_id: header.cluster_id,
    };
    let initial_cluster = [
        pod.initial_cluster_entry(),
        joining_pod.initial_cluster_entry(),
    ];
    let is_joining = true;
    create_empty_wal(&joining_pod, is_joining, &initial_cluster, metadata);
    let joining_process = joining_pod.start_until_ready();
    assert_eq!(
        get(&joining_pod.url(), "k", SERIALIZABLE).await.as_deref(),
        Some("v")
    );
    assert_eq!(
        status(&joining_pod.url()).await.header.unwrap().member_id,
        metadata.node_id
    );
    drop((process, joining_process));
}

/// With this exit code the operator can have the volume remounted, which a container restart does not do.
#[tokio::test]
async fn failing_disk_has_own_exit_code() {
    let disk = PowerFs::new(1);
    let pod = Pod::new("db-1");
    pod.use_volume(disk.path());
    pod.mount_record_to_bootstrap("r1");
    let mut process = pod.start_until_ready();
    put(&pod.url(), "k", "v").await;

    // From now on every call to the disk fails. The member notices at its next write.
    disk.cut();
    let mut writer = KvClient::new(channel(&pod.url()));
    let write = PutRequest {
        key: "k".into(),
        ..PutRequest::default()
    };
    writer.put(write).await.unwrap_err();

    // The running member exits, and so does its restart on the same disk.
    for _ in 0..2 {
        assert_eq!(
            process.wait_for_exit().code(),
            Some(EXIT_DISK_FAILED),
            "{}",
            process.log()
        );
        let termination = pod.termination();
        assert_eq!(termination["reason"], "DiskFailed", "{termination}");
        assert!(process.log().contains("the disk fails"));
        process = pod.start();
    }
}
