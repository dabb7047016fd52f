//! Measures the way back for the store of a Kubernetes: from a snapshot, a base and a log until the first answer.

use std::{
    fs,
    path::Path,
    process::Command,
    thread::sleep,
    time::{Duration, Instant},
};

use e2e::{Kind, Process, Server, client::channel, free_port, program, tool};
use prost::Message;
use proto::etcdserverpb::{
    HashKvRequest, RangeRequest, kv_client::KvClient, maintenance_client::MaintenanceClient,
};
use sha2::{Digest, Sha256};
use tempfile::TempDir;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};

use super::store::{LoadedStore, Setup};
use crate::{cluster::QUOTA_FLAG, report::Report};

/// The member that [`Server::launch_single`] starts.
const MEMBER: &str = "--data-dir=restored --name=m --initial-cluster=m=http://127.0.0.1:2";
const ARCHIVES: [(&str, &str); 2] = [
    ("folder", "--archive=archive"),
    (
        "bucket, key",
        "--archive=s3://backups/a --encryption-key-file=key",
    ),
];
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// An archiver has written all entries after this time.
const CATCH_UP_TIME: Duration = Duration::from_secs(10);
const START_TIMEOUT: Duration = Duration::from_secs(600);
const PAGE_KEYS: i64 = 2000;
const MAX_RESTORING_MIB: f64 = 512.0;

/// A folder in which commands run, with an object store.
struct Workplace {
    _object_store: Process,
    folder: TempDir,
    endpoint: String,
}

/// How long something took, and the peak memory of its command in MiB.
struct Usage {
    seconds: f64,
    peak_mib: f64,
    output: String,
}

impl Workplace {
    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        // The key is 32 zero bytes in base64.
        fs::write(folder.path().join("key"), "A".repeat(43) + "=").unwrap();
        for name in ["buckets/backups", "sidecar"] {
            fs::create_dir_all(folder.path().join(name)).unwrap();
        }
        let address = format!("127.0.0.1:{}", free_port());
        let root = folder.path().display();
        let arguments = format!(
            "--port {address} --access=key --secret=secret posix --sidecar={root}/sidecar {root}/buckets"
        );
        let arguments: Vec<&str> = arguments.split(' ').collect();
        let (command, log) = (
            Command::new(tool("versitygw")),
            folder.path().join("s3.log"),
        );
        Self {
            _object_store: Process::spawn(command, &log, &arguments, &[]),
            endpoint: format!("http://{address}"),
            folder,
        }
    }

    fn spawn(&self, program: &Path, arguments: &str) -> Process {
        let mut command = Command::new(program);
        command.current_dir(&self.folder);
        let arguments: Vec<&str> = arguments.split(' ').collect();
        let variables = [
            ("AWS_ENDPOINT_URL", &self.endpoint[..]),
            ("AWS_ACCESS_KEY_ID", "key"),
            ("AWS_SECRET_ACCESS_KEY", "secret"),
        ];
        let log = self.folder.path().join(format!("{}.log", free_port()));
        Process::spawn(command, &log, &arguments, &variables)
    }

    /// Runs a command, which must succeed.
    fn measure(&self, program: &Path, arguments: &str) -> Usage {
        // What an earlier command has written must not cost this one.
        rustix::fs::sync();
        let began = Instant::now();
        let mut process = self.spawn(program, arguments);
        let mut peak_mib = 0.0;
        while process.is_running() {
            peak_mib = process.peak_mib().unwrap_or(peak_mib);
            sleep(POLL_INTERVAL);
        }
        let seconds = began.elapsed().as_secs_f64();
        assert!(process.wait_for_exit().success(), "{}", process.log());
        Usage {
            seconds,
            peak_mib,
            output: process.log(),
        }
    }

    /// Runs a restore, starts a member on the result, and waits for its first answer.
    async fn restore(&self, kind: Kind, program: &Path, arguments: &str) -> (Usage, Server) {
        let data = self.folder.path().join("restored");
        if data.exists() {
            fs::remove_dir_all(&data).unwrap();
        }
        let mut usage = self.measure(program, &format!("{arguments} {MEMBER}"));
        let began = Instant::now();
        let log = self.folder.path().join("member.log");
        let mut server = Server::launch_single(kind, &data, log, &[QUOTA_FLAG]);
        server.wait_ready_within(START_TIMEOUT);
        let mut kv = KvClient::new(channel(server.url()));
        kv.range(page_from("\0", 0, 1)).await.unwrap();
        usage.seconds += began.elapsed().as_secs_f64();
        (usage, server)
    }
}

fn page_from(key: impl Into<bytes::Bytes>, revision: i64, limit: i64) -> RangeRequest {
    RangeRequest {
        key: key.into(),
        range_end: "\0".into(),
        revision,
        limit,
        ..RangeRequest::default()
    }
}

/// The SHA-256 of all keys with their values, revisions and leases, and the revision that was read. 0 reads the newest.
async fn digest(channel: &Channel, mut revision: i64) -> (String, i64) {
    let mut kv = KvClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
    let (mut hasher, mut next) = (Sha256::new(), vec![0]);
    loop {
        let page = kv.range(page_from(next, revision, PAGE_KEYS)).await;
        let page = page.unwrap().into_inner();
        if revision == 0 {
            revision = page.header.unwrap().revision;
        }
        for kv in &page.kvs {
            hasher.update(kv.encode_length_delimited_to_vec());
        }
        match page.kvs.last().filter(|_| page.more) {
            Some(last) => next = [&last.key[..], b"\0"].concat(),
            None => return (hex::encode(hasher.finalize()), revision),
        }
    }
}

/// A channel to the store, and the flags with which a command reaches it.
fn connect(store: &LoadedStore) -> (Channel, String) {
    let (url, pki) = (store.cluster.url(), store.pki.path());
    let read = |name| fs::read(pki.join(name)).unwrap();
    let tls = ClientTlsConfig::new()
        .ca_certificate(Certificate::from_pem(read("ca.crt")))
        .identity(Identity::from_pem(read("tls.crt"), read("tls.key")));
    let endpoint = Endpoint::from_shared(url.to_owned()).unwrap();
    let pki = pki.display();
    let flags =
        format!("--endpoints={url} --cacert={pki}/ca.crt --cert={pki}/tls.crt --key={pki}/tls.key");
    (endpoint.tls_config(tls).unwrap().connect_lazy(), flags)
}

fn print(report: &mut Report, what: &str, usage: &Usage) {
    let Usage {
        seconds, peak_mib, ..
    } = usage;
    report.print(&format!("{what:<64}{seconds:>7.2} s{peak_mib:>6.0} MiB"));
}

/// Returns whether all goals are met. It panics if a restored store differs from its source.
pub async fn run(report: &mut Report, setup: Setup) -> bool {
    let (place, cairn) = (Workplace::new(), program(Kind::Cairn));
    let mut store = LoadedStore::fill(Kind::Cairn, setup).await;
    let (source, client) = connect(&store);
    let archivers = ARCHIVES.map(|(_, archive)| {
        let arguments = format!("backup run --verify=false --scratch-dir=. {archive} {client}");
        let mut archiver = place.spawn(&cairn, &arguments);
        archiver.wait_for_within("archived a base", START_TIMEOUT);
        archiver
    });
    store.run().await;
    tokio::time::sleep(CATCH_UP_TIME).await;
    for mut archiver in archivers {
        archiver.signal("TERM");
        archiver.wait_for_exit();
        let bases = archiver.log().matches("archived a base").count();
        assert_eq!(bases, 1, "the log has not one base: shorten --seconds");
    }

    place.measure(&cairn, &format!("snapshot save saved.db {client}"));
    let mib = fs::metadata(place.folder.path().join("saved.db"))
        .unwrap()
        .len()
        >> 20;
    report.print(&format!(
        "{} nodes, a snapshot of {mib} MiB, the log of {:?}; each restore until the first answer, once",
        setup.nodes, setup.length
    ));
    let from_snapshot = compare_snapshots(report, &place, &source).await;

    for (name, archive) in ARCHIVES {
        let command = |command: &str| format!("backup {command} --scratch-dir=. {archive}");
        let restore = async |report: &mut Report, what: &str| {
            let (usage, server) = place
                .restore(Kind::Cairn, &cairn, &command("restore -o json"))
                .await;
            print(report, &format!("cairn: {what} ({name})"), &usage);
            report.check_limit("MiB of a restore", usage.peak_mib, MAX_RESTORING_MIB);
            let result = usage.output.lines().last().unwrap();
            let result: serde_json::Value = serde_json::from_str(result).unwrap();
            let (restored, _) = digest(&channel(server.url()), 0).await;
            let revision = result["revision"].as_i64().unwrap();
            assert_eq!(restored, digest(&source, revision).await.0, "{what}");
            usage.seconds
        };
        restore(report, "from a base and the log").await;
        let base = place.measure(&cairn, &format!("{} {client}", command("now")));
        print(report, &format!("cairn: take a base ({name})"), &base);
        let from_base = restore(report, "from a base").await;
        report.check_limit("a base against a snapshot", from_base / from_snapshot, 1.0);
        let verified = place.measure(&cairn, &command("verify"));
        print(
            report,
            &format!("cairn: verify two bases and the log ({name})"),
            &verified,
        );
    }
    report
        .conclude("half of etcd's time from a snapshot, no longer from a base, and a faster hashkv")
}

/// Restores one snapshot with etcd and with Cairn. Returns Cairn's seconds.
async fn compare_snapshots(report: &mut Report, place: &Workplace, source: &Channel) -> f64 {
    let arguments = "snapshot restore saved.db --initial-advertise-peer-urls=http://127.0.0.1:2";
    let cairn = program(Kind::Cairn);
    let mut seconds = Vec::new();
    for (name, kind, restorer, saver) in [
        ("etcd", Kind::Etcd, &tool("etcdutl"), &tool("etcdctl")),
        ("cairn", Kind::Cairn, &cairn, &cairn),
    ] {
        let (restore, server) = place.restore(kind, restorer, arguments).await;
        print(report, &format!("{name}: from a snapshot"), &restore);
        let (restored, revision) = digest(&channel(server.url()), 0).await;
        assert_eq!(restored, digest(source, revision).await.0, "{name}");

        let began = Instant::now();
        let mut maintenance = MaintenanceClient::new(channel(server.url()));
        maintenance.hash_kv(HashKvRequest::default()).await.unwrap();
        let hashing = began.elapsed().as_secs_f64();
        report.print(&format!(
            "{:<64}{hashing:>7.2} s",
            format!("{name}: hashkv")
        ));

        let save = format!("snapshot save again.db --endpoints={}", server.url());
        print(
            report,
            &format!("{name}: save a snapshot"),
            &place.measure(saver, &save),
        );
        fs::remove_file(place.folder.path().join("again.db")).unwrap();
        seconds.push((restore.seconds, hashing));
    }
    let (etcd, cairn) = (seconds[0], seconds[1]);
    report.check_limit("a snapshot against etcd", cairn.0 / etcd.0, 0.5);
    report.check_limit("hashkv against etcd", cairn.1 / etcd.1, 1.0);
    cairn.0
}
