//! A cluster downgrade to the previous minor release, compared with real etcd. An etcd of that release then takes over
//! the data.

use std::{
    process::Command,
    time::{Duration, Instant},
};

use e2e::{Kind, Server, client, pages, process, program};
use proto::etcdserverpb::{
    DowngradeRequest, downgrade_request::DowngradeAction, maintenance_client::MaintenanceClient,
};
use tonic::transport::Channel;

/// The value of the `serializable` argument of `get` that asks for a linearizable read.
const LINEARIZABLE: bool = false;

/// The timeout of every wait, long enough for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Sends a downgrade request, and returns a transcript line. The line omits the raft term, which varies between runs.
async fn call_downgrade(
    client: &mut MaintenanceClient<Channel>,
    action: i32,
    version: &str,
) -> String {
    let request = DowngradeRequest {
        action,
        version: version.to_owned(),
    };
    let summary = match client.downgrade(request).await {
        Ok(response) => {
            let response = response.into_inner();
            let header = response.header.unwrap();
            assert!(header.raft_term > 0);
            let header = (header.cluster_id, header.member_id, header.revision);
            format!("{} {header:?}", response.version)
        }
        Err(status) => format!("{:?}: {}", status.code(), status.message()),
    };
    format!("{action} {version:?}: {summary}")
}

/// A member's storage version, its downgrade state (such as `enabled: true`), and the JSON of `/version`, as one line.
async fn version_report(url: &str) -> String {
    let port = url.rsplit(':').next().unwrap().parse().unwrap();
    let (_, versions) = process::page(port, "/version").unwrap();
    // Read the status second: once `/version` shows an awaited change, the status must show it too.
    let status = client::status(url).await;
    let job = status.downgrade_info;
    format!("{} {job:?} {versions}", status.storage_version)
}

/// Waits until the member's `version_report` contains `expected`, and returns that report.
async fn wait_for_version_report(url: &str, expected: &str) -> String {
    let began = Instant::now();
    loop {
        let text = version_report(url).await;
        if text.contains(expected) {
            return text;
        }
        assert!(began.elapsed() < TIMEOUT, "{expected:?} is missing: {text}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn downgrade_enable_and_cancel_match_etcd() {
    let mut transcripts = Vec::new();
    for kind in [Kind::Etcd, Kind::Cairn] {
        let folder = tempfile::tempdir().unwrap();
        let server = Server::start(kind, folder.path(), &[]);
        let url = server.url();
        let mut client = MaintenanceClient::new(client::channel(url));
        let validate = DowngradeAction::Validate as i32;
        let enable = DowngradeAction::Enable as i32;
        let cancel = DowngradeAction::Cancel as i32;

        let mut transcript = vec![wait_for_version_report(url, "\"storage\":\"3.7.0\"").await];
        // Validate malformed and unsupported targets. Only the last two are valid.
        for version in [
            "", "x", "3", "3.6.x", "v3.6", "3.5", "3.7", "3.8", "4.6", "3.6", "3.6.9",
        ] {
            transcript.push(call_downgrade(&mut client, validate, version).await);
        }

        // An unknown action (9), a cancel without a job, a target that is too old, and then a valid downgrade.
        for (action, version) in [(9, "3.6"), (cancel, ""), (enable, "3.5"), (enable, "3.6.9")] {
            transcript.push(call_downgrade(&mut client, action, version).await);
        }

        // The cluster and storage versions change. The members still run the newer release, so the job stays active.
        transcript.push(wait_for_version_report(url, "\"storage\":\"3.6.0\"").await);
        transcript.push(call_downgrade(&mut client, validate, "3.5").await);
        transcript.push(call_downgrade(&mut client, enable, "3.6").await);
        // A cancel restores the versions. A second cancel finds no job.
        transcript.push(call_downgrade(&mut client, cancel, "").await);
        transcript.push(wait_for_version_report(url, "\"storage\":\"3.7.0\"").await);
        transcript.push(call_downgrade(&mut client, cancel, "").await);
        // The member still accepts writes.
        client::put(url, "a", "1").await;
        transcripts.push(transcript);
    }

    let etcd = &transcripts[0];
    let cairn = &transcripts[1];
    for (etcd, cairn) in etcd.iter().zip(cairn) {
        assert_eq!(cairn, etcd, "{transcripts:#?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn etcd36_takes_over_downgraded_data() {
    let folder = tempfile::tempdir().unwrap();
    // Enable the downgrade, and wait until the cluster version is 3.6.
    let mut cairn = Server::start(Kind::Cairn, folder.path(), &[]);
    let url = cairn.url().to_owned();
    client::put(&url, "a", "1").await;
    wait_for_version_report(&url, "\"etcdcluster\":\"3.7.0\"").await;
    let mut client = MaintenanceClient::new(client::channel(&url));
    call_downgrade(&mut client, DowngradeAction::Enable as i32, "3.6").await;
    wait_for_version_report(&url, "\"etcdcluster\":\"3.6.0\"").await;

    // The downgrade job survives a restart.
    cairn.kill();
    cairn.restart();
    let text = wait_for_version_report(&url, "\"etcdcluster\":\"3.6.0\"").await;
    assert!(text.contains("enabled: true"), "{text}");
    client::put(&url, "b", "2").await;
    assert!(cairn.stop().success());

    let export = folder.path().join("export");
    // Export the data in etcd's format with the command from the documentation, run inside the folder.
    let command = pages::command("docs/start/migration.md", "cairn export --data-dir")
        .replace("NEW-DIRECTORY", "export")
        .replace("DIRECTORY", "data");
    let exported = Command::new(program(Kind::Cairn))
        .args(command.split(' ').skip(1))
        .current_dir(folder.path())
        .output()
        .unwrap();
    assert!(exported.status.success(), "{exported:?}");

    let log = folder.path().join("log36");
    // etcd 3.6 starts on the export. It is the leader and has the target version, so it finishes the downgrade job.
    let flags = ["--downgrade-check-time=500ms"];
    let mut etcd36 = Server::launch_single(Kind::Etcd36, &export, log, &flags);
    etcd36.wait_ready();
    for (key, value) in [("a", "1"), ("b", "2")] {
        let found = client::get(etcd36.url(), key, LINEARIZABLE).await;
        assert_eq!(found, Some(value.to_owned()));
    }
    client::put(etcd36.url(), "c", "3").await;
    let text = wait_for_version_report(etcd36.url(), "enabled: false").await;
    assert!(text.contains("\"etcdcluster\":\"3.6.0\""), "{text}");
}
