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

/// Keeps the lines of the log.
#[derive(Clone, Default)]
struct Lines(Arc<Mutex<Vec<String>>>);

impl Visit for Lines {
    fn record_debug(&mut self, _: &Field, value: &dyn Debug) {
        self.0.lock().unwrap().push(format!("{value:?}"));
    }
}

impl Subscriber for Lines {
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
fn lines_of(work: impl FnOnce()) -> Vec<String> {
    // While there is only one subscriber, tracing switches a line off for all threads if a thread without a subscriber
    // reaches it first. Other tests are such threads.
    let _second = Dispatch::new(NoSubscriber::new());
    let lines = Lines::default();
    with_default(lines.clone(), work);
    lines.0.lock().unwrap().clone()
}

/// As etcd makes them.
const LEARNER: u64 = 0xf0e1_d2c3_b4a5_9687;
/// As etcd makes them.
const IDS: [u64; 3] = [
    0x8e9e_05c5_2164_694d,
    0x91bc_3c39_8fb3_c146,
    0xfd42_2379_fda5_0e48,
];

#[test]
fn line_is_captured_after_another_thread_logged() {
    let log = || tracing::info!("the line");
    let lines = lines_of(|| {
        std::thread::spawn(log).join().unwrap();
        log();
    });
    assert_eq!(lines, ["the line"]);
}

#[test]
fn log_has_hex_ids_and_no_dumps() {
    let lines = lines_of(|| {
        let mut cluster = Cluster::started(&IDS);
        let leader = cluster.leader();
        let other = IDS.into_iter().find(|id| *id != leader).unwrap();
        cluster.node(leader).driver.transfer_leader(other);
        cluster.settle();
        assert_eq!(cluster.leader(), other);
        cluster.change(Kind::ConfChangeAddLearnerNode, LEARNER);
        cluster.change(Kind::ConfChangeRemoveNode, leader);
        cluster.ticks(ELECTION_TICKS);
    });
    let text = lines.join("\n");
    for id in IDS {
        assert!(!text.contains(&id.to_string()), "{id} is decimal:\n{text}");
        assert!(text.contains(&format!("{id:x}")), "{id:x}:\n{text}");
    }
    assert!(!text.contains('{'), "a dump:\n{text}");
    let all = "switched to configuration voters=(8e9e05c52164694d 91bc3c398fb3c146 \
               fd422379fda50e48) learners=(f0e1d2c3b4a59687)";
    assert!(lines.iter().any(|line| line == all), "{text}");
}

#[test]
fn leaderless_proposals_are_not_logged() {
    let lines = lines_of(|| {
        let mut cluster = Cluster::started(&IDS);
        let alone = IDS[0];
        cluster.isolated.extend(IDS);
        for _ in 0..10 * ELECTION_TICKS {
            cluster.ticks(1);
            let proposed = cluster.node(alone).driver.propose(vec!["a".into()]);
            let status = cluster.node(alone).driver.status();
            match status.leader {
                0 => assert_eq!(proposed, Err(Error::NoLeader)),
                _ => assert_eq!(proposed, Ok(())),
            }
        }
        assert_eq!(cluster.node(alone).driver.status().leader, 0);
    });
    let dropped = lines.iter().filter(|line| line.contains("dropping"));
    assert_eq!(dropped.count(), 0, "{lines:#?}");
}
