//! Tests the operator's etcd calls against real members.

use std::time::{Duration, Instant};

use e2e::{Kind, Server};
use mtls::connect::Ports;
use operator::etcd::{CallOutcome, Etcd, Grpc};
use planner::etcd::{Entry, StatusReport};

/// Timeout for a response, and for a cluster to change its version.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Polls a member's status until `predicate` holds.
async fn wait_for(etcd: &Grpc, address: &str, predicate: impl Fn(&StatusReport) -> bool) {
    let started_at = Instant::now();
    loop {
        let status = etcd.status(address, TIMEOUT).await.unwrap();
        if predicate(&status) {
            return;
        }
        assert!(started_at.elapsed() < TIMEOUT, "{status:?}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// The operator's client for a single local server.
fn client_for(server: &Server) -> Grpc {
    let (_, port) = server.url().rsplit_once(':').unwrap();
    Grpc::with_ports(Ports {
        client: port.parse().unwrap(),
        ..Ports::default()
    })
}

/// Cairn's status has its last log entry. etcd reports only its commit index, so `last_entry` must be `None` for it.
#[tokio::test]
async fn only_cairn_reports_last_log_entry() {
    for kind in [Kind::Etcd, Kind::Cairn] {
        let folder = tempfile::tempdir().unwrap();
        let server = Server::start(kind, folder.path(), &[]);
        wait_for(&client_for(&server), "127.0.0.1", |status| {
            let committed = Entry {
                term: status.raft_term,
                index: status.raft_index,
            };
            let expected = (kind == Kind::Cairn).then_some(committed);
            status.leader != 0 && status.last_entry == expected
        })
        .await;
    }
}

#[tokio::test]
async fn a_downgrade_is_enabled_and_cancelled() {
    for kind in [Kind::Etcd, Kind::Cairn] {
        let folder = tempfile::tempdir().unwrap();
        let server = Server::start(kind, folder.path(), &[]);
        let etcd = client_for(&server);
        let addresses = ["127.0.0.1".to_owned()];
        let has_storage_version = |version| {
            move |status: &StatusReport| {
                status.storage == Some(version) && status.downgrade_target.is_none()
            }
        };

        // A cluster can be downgraded by one minor version only: from 3.7 to 3.6, not to 3.5.
        wait_for(&etcd, &addresses[0], has_storage_version((3, 7))).await;
        assert!(etcd.downgrade(&addresses, Some("3.5")).await.is_err());

        // The call is idempotent, because it is retried after a lost response.
        for _ in 0..2 {
            let result = etcd.downgrade(&addresses, Some("3.6")).await;
            assert_eq!(result, Ok(CallOutcome::Done));
        }
        let is_downgrading = |status: &StatusReport| {
            status.storage == Some((3, 6)) && status.downgrade_target == Some((3, 6))
        };
        wait_for(&etcd, &addresses[0], is_downgrading).await;

        // Cancelling the downgrade is idempotent too, and restores the storage version.
        for _ in 0..2 {
            assert_eq!(
                etcd.downgrade(&addresses, None).await,
                Ok(CallOutcome::Done)
            );
        }
        wait_for(&etcd, &addresses[0], has_storage_version((3, 7))).await;
    }
}
