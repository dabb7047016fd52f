//! Tests the operator's etcd calls against real members.

use std::time::{Duration, Instant};

use e2e::{Kind, Server};
use mtls::connect::Ports;
use operator::etcd::{CallOutcome, Etcd, Grpc};
use planner::etcd::{Entry, StatusReport};

/// Timeout for a response, and for a cluster to change its version.
const LIMIT: Duration = Duration::from_secs(60);

/// Polls a member's status until `is_so` holds.
async fn wait_for(etcd: &Grpc, address: &str, is_so: impl Fn(&StatusReport) -> bool) {
    let began = Instant::now();
    loop {
        let answer = etcd.status(address, LIMIT).await.unwrap();
        if is_so(&answer) {
            return;
        }
        assert!(began.elapsed() < LIMIT, "{answer:?}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// The operator's client for a single local server.
fn reach(server: &Server) -> Grpc {
    let (_, port) = server.url().rsplit_once(':').unwrap();
    Grpc::with_ports(Ports {
        client: port.parse().unwrap(),
        ..Ports::default()
    })
}

/// etcd reports only its commit index, not its last log entry.
#[tokio::test]
async fn a_cairn_says_where_its_log_ends() {
    for kind in [Kind::Etcd, Kind::Cairn] {
        let folder = tempfile::tempdir().unwrap();
        let server = Server::start(kind, folder.path(), &[]);
        wait_for(&reach(&server), "127.0.0.1", |answer| {
            let committed = Entry {
                term: answer.raft_term,
                index: answer.raft_index,
            };
            let expected = (kind == Kind::Cairn).then_some(committed);
            answer.leader != 0 && answer.last_entry == expected
        })
        .await;
    }
}

#[tokio::test]
async fn a_downgrade_is_enabled_and_cancelled() {
    for kind in [Kind::Etcd, Kind::Cairn] {
        let folder = tempfile::tempdir().unwrap();
        let server = Server::start(kind, folder.path(), &[]);
        let etcd = reach(&server);
        let all = ["127.0.0.1".to_owned()];
        let is_at = |release| {
            move |answer: &StatusReport| {
                answer.storage == Some(release) && answer.downgrade_target.is_none()
            }
        };
        wait_for(&etcd, &all[0], is_at((3, 7))).await;
        assert!(etcd.downgrade(&all, Some("3.5")).await.is_err());
        // The call is idempotent, because it is retried after a lost response.
        for _ in 0..2 {
            let result = etcd.downgrade(&all, Some("3.6")).await;
            assert_eq!(result, Ok(CallOutcome::Done));
        }
        let goes = |answer: &StatusReport| {
            answer.storage == Some((3, 6)) && answer.downgrade_target == Some((3, 6))
        };
        wait_for(&etcd, &all[0], goes).await;
        for _ in 0..2 {
            assert_eq!(etcd.downgrade(&all, None).await, Ok(CallOutcome::Done));
        }
        wait_for(&etcd, &all[0], is_at((3, 7))).await;
    }
}
