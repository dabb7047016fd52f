//! Raft's log lines.

use std::{
    fmt::Debug,
    sync::{Arc, Mutex},
};

use proto::raftpb::ConfChangeType as Kind;
use tracing::{
    Dispatch, Event, Metadata, Subscriber,
    field::{Field, Visit},
    span,
    subscriber::{NoSubscriber, with_default},
};

use super::cluster::*;
use crate::Error;

/// A tracing subscriber that collects the logged lines.
#[derive(Clone, Default)]
struct CapturedLines(Arc<Mutex<Vec<String>>>);

impl Visit for CapturedLines {
    fn record_debug(&mut self, _: &Field, value: &dyn Debug) {
        self.0.lock().unwrap().push(format!("{value:?}"));
    }
}

impl Subscriber for CapturedLines {
    fn enabled(&self, _: &Metadata<'_>) -> bool {
        true
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}

    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}

    fn event(&self, event: &Event<'_>) {
        event.record(&mut self.clone());
    }

    fn enter(&self, _: &span::Id) {}

    fn exit(&self, _: &span::Id) {}
}

/// The lines that `work` logs on this thread.
fn capture_log(work: impl FnOnce()) -> Vec<String> {
    // With only one subscriber, tracing disables a log statement for all threads if a thread without a subscriber
    // reaches it first. Other tests run on such threads, so keep a second subscriber alive.
    let _second_subscriber = Dispatch::new(NoSubscriber::new());
    let lines = CapturedLines::default();
    with_default(lines.clone(), work);
    lines.0.lock().unwrap().clone()
}

/// A member ID of realistic size, for a learner.
const LEARNER: u64 = 0xf0e1_d2c3_b4a5_9687;
/// Member IDs of realistic size: etcd derives them from a 64-bit hash.
const IDS: [u64; 3] = [
    0x8e9e_05c5_2164_694d,
    0x91bc_3c39_8fb3_c146,
    0xfd42_2379_fda5_0e48,
];

#[test]
fn line_is_captured_after_another_thread_logged() {
    let log = || tracing::info!("the line");
    let lines = capture_log(|| {
        std::thread::spawn(log).join().unwrap();
        log();
    });
    assert_eq!(lines, ["the line"]);
}

#[test]
fn log_has_hex_ids_and_no_dumps() {
    let lines = capture_log(|| {
        // Make raft log an election, a leadership transfer and two membership changes.
        let mut cluster = Cluster::started(&IDS);
        let leader = cluster.leader();
        let other = IDS.into_iter().find(|id| *id != leader).unwrap();
        cluster.node(leader).driver.transfer_leader(other);
        cluster.settle();
        assert_eq!(cluster.leader(), other);
        cluster.change_membership(Kind::ConfChangeAddLearnerNode, LEARNER);
        cluster.change_membership(Kind::ConfChangeRemoveNode, leader);
        cluster.run_ticks(ELECTION_TICKS);
    });
    let text = lines.join("\n");
    for id in IDS {
        assert!(!text.contains(&id.to_string()), "{id} is decimal:\n{text}");
        assert!(text.contains(&format!("{id:x}")), "{id:x}:\n{text}");
    }
    assert!(!text.contains('{'), "a dump:\n{text}");
    let membership_line = "switched to configuration voters=(8e9e05c52164694d 91bc3c398fb3c146 \
               fd422379fda50e48) learners=(f0e1d2c3b4a59687)";
    assert!(lines.iter().any(|line| line == membership_line), "{text}");
}

#[test]
fn leaderless_proposals_are_not_logged() {
    let lines = capture_log(|| {
        let mut cluster = Cluster::started(&IDS);
        let isolated_member = IDS[0];
        cluster.isolated.extend(IDS);
        // Propose on every tick, both before and after the member notices that it has no leader (leader ID 0).
        for _ in 0..10 * ELECTION_TICKS {
            cluster.run_ticks(1);
            let proposed = cluster
                .node(isolated_member)
                .driver
                .propose(vec!["a".into()]);
            let status = cluster.node(isolated_member).driver.status();
            match status.leader {
                0 => assert_eq!(proposed, Err(Error::NoLeader)),
                _ => assert_eq!(
                    proposed.is_err(),
                    cluster.node(isolated_member).driver.is_leader_silent()
                ),
            }
        }
        assert_eq!(cluster.node(isolated_member).driver.status().leader, 0);
    });
    let dropped = lines.iter().filter(|line| line.contains("dropping"));
    assert_eq!(dropped.count(), 0, "{lines:#?}");
}
