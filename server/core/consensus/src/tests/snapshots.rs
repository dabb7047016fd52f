use bytes::Bytes;
use proto::raftpb::{
    ConfChangeType as Kind, ConfState, Entry, Message, MessageType, Snapshot, SnapshotMetadata,
};

use super::cluster::*;
use crate::{Config, Error, Role};

/// Returns a cluster, its leader, and a member that was cut off while the others wrote `writes` entries and compacted
/// their logs.
fn with_lagging_member(writes: usize) -> (Cluster, u64, u64) {
    let mut cluster = Cluster::started(&[1, 2, 3]);
    let leader = cluster.leader();
    let lagging = leader % 3 + 1;
    cluster.isolated.insert(lagging);
    for i in 0..writes {
        cluster.propose(leader, &format!("{i}"));
    }
    for id in 1..=3 {
        if id != lagging {
            cluster.compact(id);
        }
    }
    (cluster, leader, lagging)
}

fn snapshots_sent(cluster: &Cluster) -> usize {
    cluster
        .sent
        .iter()
        .filter(|message| has_type(message, MessageType::MsgSnap))
        .count()
}

fn acknowledgements(cluster: &Cluster, from: u64) -> Vec<u64> {
    cluster
        .sent
        .iter()
        .filter(|message| message.from == Some(from) && has_type(message, MessageType::MsgAppResp))
        .filter(|message| message.reject != Some(true))
        .map(|message| message.index.unwrap())
        .collect()
}

/// Ticks until a snapshot for `to` is under way, and takes it off the network.
fn intercept_snapshot(cluster: &mut Cluster, to: u64) -> Message {
    cluster.drops_message = |message| has_type(message, MessageType::MsgSnap);
    cluster.sent.clear();
    for _ in 0..ELECTION_TICKS {
        cluster.tick();
        let mut sent = cluster.sent.iter();
        let found =
            sent.find(|message| message.to == Some(to) && has_type(message, MessageType::MsgSnap));
        if let Some(found) = found {
            return found.clone();
        }
    }
    panic!("no snapshot is sent");
}

#[test]
fn lagging_follower_catches_up_by_snapshot() {
    let (mut cluster, leader, lagging) = with_lagging_member(9);
    let index = cluster.node(leader).applied;
    cluster.isolated.clear();
    cluster.ticks(3);
    assert_eq!(cluster.data().len(), 9);
    assert_eq!(snapshots_sent(&cluster), 1);
    let node = cluster.node(lagging);
    assert_eq!(node.installed, [index]);
    assert_eq!(node.disk.compacted.0, index);
    assert_eq!(node.driver.status().applied, index);
    assert_eq!(node.driver.installing_index(), None);

    // It continues with entries, also after a restart.
    cluster.propose(leader, "on");
    cluster.node(lagging).restart();
    cluster.ticks(3);
    cluster.propose(leader, "and on");
    assert_eq!(cluster.data().len(), 11);
    assert_eq!(snapshots_sent(&cluster), 1);

    // It can do all that a member can.
    cluster.node(leader).driver.transfer_leader(lagging);
    cluster.ticks(3);
    assert_eq!(cluster.leader(), lagging);
    cluster.propose(lagging, "led");
    assert_eq!(cluster.data().len(), 12);
}

/// While the removed member stayed leader, no other would be elected.
#[test]
fn successor_of_removed_leader_sends_snapshot() {
    let (mut cluster, old, lagging) = with_lagging_member(9);
    let next = 6 - old - lagging;
    cluster.change(Kind::ConfChangeRemoveNode, old);
    cluster.compact(old);
    cluster.compact(next);
    cluster.isolated.clear();
    cluster.ticks(3 * ELECTION_TICKS);
    assert_eq!(cluster.leader(), next);
    let mut stay = [lagging, next];
    stay.sort_unstable();
    assert_eq!(cluster.node(lagging).conf_state.voters, stay);
}

#[test]
fn learner_joins_by_snapshot_and_is_promoted() {
    let mut cluster = Cluster::started(&[1]);
    for data in ["a", "b", "c"] {
        cluster.propose(1, data);
    }
    cluster.join(9);
    cluster.compact(1);
    cluster.change(Kind::ConfChangeAddLearnerNode, 9);
    cluster.compact(1);
    cluster.ticks(3);
    assert_eq!(snapshots_sent(&cluster), 1);
    assert_eq!(cluster.data(), ["a", "b", "c"]);
    let learners = |cluster: &mut Cluster| cluster.node(9).driver.conf_state().learners;
    assert_eq!(learners(&mut cluster), [9]);
    cluster.change(Kind::ConfChangeAddNode, 9);
    assert!(learners(&mut cluster).is_empty());
    // Now its vote counts.
    cluster.isolated.insert(9);
    cluster.propose(1, "d");
    assert_eq!(cluster.node(1).data.len(), 3);
    cluster.isolated.clear();
    cluster.ticks(3);
    assert_eq!(cluster.data().len(), 4);
}

/// A lagging member is listed once, and again if there is no response. No message is sent meanwhile.
#[test]
fn snapshot_request_repeats_until_answered() {
    let (mut cluster, leader, lagging) = with_lagging_member(3);
    let driver = &mut cluster.node(leader).driver;
    // More than may be dropped: what is applied is the bound.
    driver.report_compacted(u64::MAX);
    let applied = driver.status().applied;
    assert_eq!(driver.node.raft.raft_log.first_index(), applied + 1);

    cluster.node(leader).offers_snapshots = false;
    cluster.isolated.clear();
    cluster.ticks(5);
    assert_eq!(cluster.node(leader).needs_snapshot, [lagging]);
    cluster.ticks(10);
    assert_eq!(cluster.node(leader).needs_snapshot, [lagging, lagging]);

    // Reporting a failure also counts as a response.
    cluster.node(leader).driver.report_snapshot(lagging, false);
    cluster.ticks(2);
    assert_eq!(cluster.node(leader).needs_snapshot.len(), 3);

    assert_eq!(cluster.leader(), leader);
    cluster.propose(leader, "d");
    assert_eq!(cluster.node(leader).data.len(), 4);
    assert_eq!(cluster.node(lagging).data.len(), 0);
    assert_eq!(snapshots_sent(&cluster), 0);

    // The answer is sent at once, without a tick.
    let snapshot = cluster.node(leader).snapshot();
    cluster
        .node(leader)
        .driver
        .offer_snapshot(lagging, snapshot)
        .unwrap();
    cluster.settle();
    assert_eq!(cluster.data().len(), 4);
}

/// The result is reported only once: a leader that missed it would wait forever.
#[test]
fn stalled_leader_accepts_snapshot_result() {
    let (mut cluster, leader, lagging) = with_lagging_member(3);
    cluster.isolated.clear();
    cluster.reports_snapshots = false;
    intercept_snapshot(&mut cluster, lagging);
    cluster.ticks(2);
    assert_eq!(snapshots_sent(&cluster), 1);
    cluster.drops_message = |_| false;
    let driver = &mut cluster.node(leader).driver;
    driver.tick(ELECTION_TICKS);
    assert!(driver.status().stalled);
    driver.report_snapshot(lagging, false);
    cluster.ticks(4);
    assert_eq!(cluster.leader(), leader);
    assert_eq!(cluster.data().len(), 3);
}

#[test]
fn snapshot_in_flight_is_not_resent() {
    let (mut cluster, leader, lagging) = with_lagging_member(3);
    cluster.isolated.clear();
    cluster.reports_snapshots = false;
    intercept_snapshot(&mut cluster, lagging);
    cluster.ticks(2 * ELECTION_TICKS);
    assert_eq!(snapshots_sent(&cluster), 1);
    assert_eq!(cluster.node(leader).needs_snapshot, [lagging]);
    // A failure is tried again.
    cluster.node(leader).driver.report_snapshot(lagging, false);
    cluster.ticks(2);
    assert_eq!(snapshots_sent(&cluster), 2);
    cluster.drops_message = |_| false;
    cluster.node(leader).driver.report_snapshot(lagging, false);
    cluster.ticks(2);
    assert_eq!(cluster.data().len(), 3);
    assert_eq!(snapshots_sent(&cluster), 3);
}

#[test]
fn snapshot_is_acknowledged_only_when_durable() {
    let (mut cluster, leader, lagging) = with_lagging_member(3);
    let index = cluster.node(leader).applied;
    cluster.isolated.clear();
    let snapshot = intercept_snapshot(&mut cluster, lagging);
    cluster.drops_message = |_| false;
    cluster.sent.clear();
    cluster.node(lagging).disk_hangs = true;
    cluster.step(snapshot);
    cluster.propose(leader, "behind it");
    cluster.settle();
    let node = cluster.node(lagging);
    assert_eq!(node.driver.installing_index(), Some(index));
    assert_eq!(node.writes[0].snapshot.as_ref().unwrap().index, Some(index));
    assert!(node.installed.is_empty() && node.steps.is_empty());
    assert!(acknowledgements(&cluster, lagging).is_empty());
    cluster.node(lagging).disk_hangs = false;
    cluster.settle();
    assert_eq!(cluster.node(lagging).installed, [index]);
    assert!(acknowledgements(&cluster, lagging).contains(&index));
    cluster.ticks(2);
    assert_eq!(cluster.data().len(), 4);
}

/// A crash after each step of a snapshot, with and without entries behind it.
#[test]
fn crash_during_snapshot_loses_nothing() {
    for step in 0..4 {
        let (mut cluster, leader, lagging) = with_lagging_member(5);
        let index = cluster.node(leader).applied;
        cluster.isolated.clear();
        let snapshot = intercept_snapshot(&mut cluster, lagging);
        cluster.drops_message = |_| false;

        cluster.node(lagging).disk_hangs = true;
        cluster.node(lagging).install_waits = true;
        // Taken, and not yet polled.
        cluster.step(snapshot);
        if step > 0 {
            // With a write that is not durable.
            cluster.settle();
        }
        if step > 1 {
            // Written, and not installed.
            cluster.node(lagging).disk_hangs = false;
            cluster.propose(leader, "behind it");
        }
        if step > 2 {
            cluster.node(lagging).install_waits = false;
            cluster.settle();
        }

        let node = cluster.node(lagging);
        assert_eq!(node.installed.len(), usize::from(step > 2), "step {step}");
        let durable = node.disk.received.is_some();
        assert_eq!(durable, step > 1, "step {step}");

        (node.disk_hangs, node.install_waits) = (false, false);
        node.restart();
        cluster.ticks(ELECTION_TICKS);
        assert_eq!(cluster.node(lagging).installed[0], index, "step {step}");
        assert_eq!(cluster.data().len(), 5 + usize::from(step > 1), "{step}");
    }
}

/// The member crashed before its leader learned that it had the snapshot. The leader sends entries, and not a second
/// snapshot.
#[test]
fn lost_acknowledgement_causes_no_second_snapshot() {
    let (mut cluster, leader, lagging) = with_lagging_member(5);
    let index = cluster.node(leader).applied;
    cluster.isolated.clear();
    let snapshot = intercept_snapshot(&mut cluster, lagging);
    cluster.step(snapshot);
    cluster.drops_message = |message| has_type(message, MessageType::MsgAppResp);
    cluster.settle();
    cluster.node(lagging).restart();
    cluster.node(leader).driver.report_snapshot(lagging, false);
    cluster.drops_message = |_| false;
    cluster.propose(leader, "behind it");
    cluster.sent.clear();
    cluster.ticks(ELECTION_TICKS);
    assert_eq!(snapshots_sent(&cluster), 0);
    assert_eq!(cluster.node(lagging).installed, [index]);
    assert_eq!(cluster.data().len(), 6);
}

/// Installing may take minutes. Meanwhile a member follows, acknowledges and votes.
#[test]
fn installing_member_votes_but_never_campaigns() {
    let (mut cluster, leader, lagging) = with_lagging_member(3);
    let other = 6 - leader - lagging;
    let index = cluster.node(leader).applied;
    cluster.isolated.clear();
    cluster.node(lagging).install_waits = true;
    let before = cluster.node(lagging).applied;
    cluster.ticks(2);
    assert_eq!(cluster.node(lagging).driver.installing_index(), Some(index));
    // Its acknowledgement is one of the two that commit this.
    cluster.isolated.insert(other);
    cluster.propose(leader, "x");
    assert_eq!(cluster.node(leader).data.len(), 4);
    let node = cluster.node(lagging);
    assert_eq!(node.driver.status().commit, index + 1);
    assert_eq!(
        (node.applied, node.driver.status().applied),
        (before, before)
    );
    assert_eq!(node.steps.len(), 2, "the entry is handed out behind it");
    cluster.isolated.clear();
    cluster.ticks(3);

    // It is asked to stand for election, and its leader falls silent.
    let timeout_now = Message {
        r#type: Some(MessageType::MsgTimeoutNow as i32),
        to: Some(lagging),
        from: Some(leader),
        term: Some(cluster.node(leader).driver.status().term),
        ..Message::default()
    };
    cluster.step(timeout_now);
    cluster.isolated = [leader, other].into();
    cluster.ticks(ELECTION_TICKS);
    let status = cluster.node(lagging).driver.status();
    assert_eq!(status.role, Role::Follower);
    cluster.isolated = [leader].into();
    cluster.ticks(ELECTION_TICKS);
    assert_eq!(cluster.leader(), other);
    cluster.propose(other, "y");

    let node = cluster.node(lagging);
    node.install_waits = false;
    cluster.settle();
    assert_eq!(cluster.node(lagging).driver.installing_index(), None);
    assert_eq!(cluster.data().len(), 5);
    cluster.isolated = [other].into();
    cluster.ticks(ELECTION_TICKS);
    let new = cluster.leader();
    cluster.propose(new, "z");
    assert_eq!(cluster.node(lagging).data.len(), 6);
}

#[test]
fn unpolled_snapshot_prevents_campaign() {
    let (mut cluster, leader, lagging) = with_lagging_member(3);
    cluster.isolated.clear();
    let snapshot = intercept_snapshot(&mut cluster, lagging);
    let timeout_now = Message {
        r#type: Some(MessageType::MsgTimeoutNow as i32),
        snapshot: None,
        ..snapshot.clone()
    };
    cluster.step(snapshot);
    cluster.step(timeout_now);
    let status = cluster.node(lagging).driver.status();
    assert_eq!((status.role, status.leader), (Role::Follower, leader));
}

/// A tail that the snapshot replaces, and entries behind it, are on their way to the disk as well.
#[test]
fn snapshot_installs_before_later_entries_are_durable() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    cluster.isolated = [2, 3].into();
    let append = |term: u64, after: (u64, u64), last: u64| Message {
        r#type: Some(MessageType::MsgApp as i32),
        to: Some(1),
        from: Some(2),
        term: Some(term),
        index: Some(after.0),
        log_term: Some(after.1),
        entries: (after.0 + 1..=last)
            .map(|index| Entry {
                r#type: Some(0),
                term: Some(term),
                index: Some(index),
                data: Some(Bytes::from_static(b"x")),
            })
            .collect(),
        commit: Some(0),
        ..Message::default()
    };
    let snapshot = Message {
        r#type: Some(MessageType::MsgSnap as i32),
        to: Some(1),
        from: Some(2),
        term: Some(6),
        snapshot: Some(snapshot_at(10, 6, &[1, 2, 3])),
        ..Message::default()
    };

    cluster.node(1).disk_hangs = true;
    for message in [append(5, (3, 1), 15), snapshot, append(6, (10, 6), 11)] {
        cluster.step(message);
        cluster.settle();
    }
    let node = cluster.node(1);
    assert_eq!(node.writes.len(), 3);
    assert!(node.writes[0].entries.len() == 12 && node.writes[1].snapshot.is_some());

    for _ in 0..2 {
        assert!(cluster.node(1).installed.is_empty());
        let node = cluster.node(1);
        node.disk_hangs = false;
        node.finish_write().unwrap();
        node.disk_hangs = true;
        cluster.settle();
    }

    let node = cluster.node(1);
    assert_eq!((&node.installed[..], node.writes.len()), (&[10][..], 1));
    assert_eq!(node.driver.status().persisted, 10);
    node.disk_hangs = false;
    cluster.settle();
    assert_eq!(cluster.node(1).driver.status().persisted, 11);
}

/// The first one is replaced before its write is handed out, before it is durable, or it is being
/// installed.
#[test]
fn second_snapshot_supersedes_pending_one() {
    for step in 0..3 {
        let (mut cluster, leader, lagging) = with_lagging_member(3);
        cluster.isolated.clear();
        let first = intercept_snapshot(&mut cluster, lagging);
        cluster.isolated.insert(lagging);
        for data in ["x", "y"] {
            cluster.propose(leader, data);
        }
        cluster.compact(leader);
        cluster.isolated.clear();
        cluster.node(leader).driver.report_snapshot(lagging, false);
        let second = intercept_snapshot(&mut cluster, lagging);
        let index = |message: &Message| {
            let snapshot = message.snapshot.as_ref().unwrap();
            snapshot.metadata.as_ref().unwrap().index.unwrap()
        };
        let first_index = index(&first);
        let second_index = index(&second);
        assert_eq!(second_index, first_index + 2);
        cluster.drops_message = |_| false;

        let node = cluster.node(lagging);
        node.disk_hangs = step < 2;
        node.install_waits = true;
        cluster.step(first.clone());
        if step > 0 {
            cluster.settle();
        }
        cluster.step(second.clone());
        assert_eq!(
            cluster.node(lagging).driver.installing_index(),
            Some(second_index)
        );
        // The first and the second again, late.
        cluster.step(first);
        cluster.step(second);
        cluster.settle();
        cluster.node(lagging).disk_hangs = false;
        cluster.settle();
        cluster.propose(leader, "z");
        cluster.node(lagging).install_waits = false;
        cluster.ticks(2);
        let expected = match step {
            2 => vec![first_index, second_index],
            _ => vec![second_index],
        };
        assert_eq!(cluster.node(lagging).installed, expected, "step {step}");
        assert_eq!(cluster.data().len(), 6, "step {step}");
    }
}

#[test]
fn too_many_snapshots_at_once_are_refused() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    cluster.isolated = [2, 3].into();
    cluster.node(1).install_waits = true;
    let snapshot = |index| Message {
        r#type: Some(MessageType::MsgSnap as i32),
        to: Some(1),
        from: Some(2),
        term: Some(5),
        snapshot: Some(snapshot_at(index, 5, &[1, 2, 3])),
        ..Message::default()
    };
    for index in 11..15 {
        cluster.step(snapshot(index));
        cluster.settle();
    }
    let refused = cluster.node(1).driver.step(snapshot(15));
    assert_eq!(refused, Err(Error::Installing));
    cluster.node(1).install_waits = false;
    cluster.settle();
    assert_eq!(cluster.node(1).installed, [11, 12, 13, 14]);
    assert_eq!(cluster.node(1).driver.step(snapshot(15)), Ok(()));
}

fn snapshot_at(index: u64, term: u64, voters: &[u64]) -> Snapshot {
    Snapshot {
        data: Some(Bytes::from_static(b"x")),
        metadata: Some(SnapshotMetadata {
            conf_state: Some(ConfState {
                voters: voters.to_vec(),
                auto_leave: Some(false),
                ..ConfState::default()
            }),
            index: Some(index),
            term: Some(term),
        }),
    }
}

/// Raft has the snapshot's members at once. Changes from before it, which are still to be applied,
/// are in them: applied again they would bring back a member that is gone.
#[test]
fn changes_before_a_snapshot_skip_raft() {
    let mut cluster = Cluster::started(&[1, 2, 3, 4, 5]);
    let leader = cluster.leader();
    let lagging = leader % 5 + 1;
    cluster.node(lagging).apply_waits = true;
    cluster.change(Kind::ConfChangeAddLearnerNode, 8);
    cluster.ticks(1);
    cluster.change(Kind::ConfChangeAddNode, 9);
    cluster.ticks(1);
    assert!(cluster.node(lagging).steps.len() > 1);
    cluster.isolated.insert(lagging);
    cluster.change(Kind::ConfChangeAddNode, 8);
    cluster.change(Kind::ConfChangeRemoveNode, 9);
    cluster.compact(leader);
    cluster.isolated.clear();
    cluster.ticks(2);
    assert!(cluster.node(lagging).driver.installing_index().is_some());
    let in_raft = |cluster: &mut Cluster| {
        let conf = cluster.node(lagging).driver.node.raft.prs().conf().clone();
        let mut voters = conf.to_conf_state().voters;
        voters.sort_unstable();
        voters
    };
    assert_eq!(in_raft(&mut cluster), [1, 2, 3, 4, 5, 8]);
    let node = cluster.node(lagging);
    assert_eq!(node.driver.conf_state().voters, [1, 2, 3, 4, 5]);

    // One by one: what is answered is the membership at each.
    node.install_waits = true;
    node.apply_waits = false;
    cluster.settle();
    let node = cluster.node(lagging);
    assert_eq!(node.conf_state.voters, [1, 2, 3, 4, 5, 9]);
    assert_eq!(node.conf_state.learners, [8]);
    assert_eq!(in_raft(&mut cluster), [1, 2, 3, 4, 5, 8]);
    cluster.node(lagging).install_waits = false;
    cluster.ticks(2);
    let node = cluster.node(lagging);
    assert_eq!(node.installed.len(), 1);
    assert_eq!(node.driver.conf_state().voters, [1, 2, 3, 4, 5, 8]);
    assert_eq!(node.conf_state.voters, [1, 2, 3, 4, 5, 8]);
    cluster.change(Kind::ConfChangeRemoveNode, 8);
    assert_eq!(
        cluster.node(lagging).driver.conf_state().voters,
        [1, 2, 3, 4, 5]
    );
}

#[test]
fn member_removed_by_snapshot_is_refused() {
    let mut cluster = Cluster::started(&[1, 2, 3, 4]);
    let leader = cluster.leader();
    let lagging = leader % 4 + 1;
    let removed = lagging % 4 + 1;
    cluster.isolated.insert(lagging);
    cluster.change(Kind::ConfChangeRemoveNode, removed);
    cluster.compact(leader);
    cluster.isolated = [removed].into();
    cluster.ticks(3);
    assert_eq!(cluster.node(lagging).installed.len(), 1);
    let vote = Message {
        r#type: Some(MessageType::MsgVote as i32),
        to: Some(lagging),
        from: Some(removed),
        term: Some(99),
        ..Message::default()
    };
    let refused = cluster.node(lagging).driver.step(vote);
    assert_eq!(refused, Err(Error::RemovedPeer(removed)));
}

#[test]
fn leadership_changes_while_a_snapshot_is_in_flight() {
    let (mut cluster, old, lagging) = with_lagging_member(3);
    let new = 6 - old - lagging;
    cluster.isolated.clear();
    cluster.reports_snapshots = false;
    let late = intercept_snapshot(&mut cluster, lagging);
    cluster.node(old).driver.transfer_leader(new);
    cluster.ticks(3);
    assert_eq!(cluster.leader(), new);
    // The old leader's snapshot arrives after the new term is known, and is ignored.
    cluster.step(late.clone());
    cluster.settle();
    assert_eq!(cluster.node(lagging).driver.installing_index(), None);
    assert!(cluster.node(lagging).installed.is_empty());
    cluster.drops_message = |_| false;
    // Reports to a former leader, and to the new leader about a snapshot that it did not send.
    cluster.node(old).driver.report_snapshot(lagging, true);
    cluster.node(new).driver.report_snapshot(lagging, false);
    cluster.node(new).driver.report_snapshot(77, false);
    cluster.reports_snapshots = true;
    cluster.ticks(ELECTION_TICKS);
    cluster.node(new).needs_snapshot.clear();
    assert_eq!(cluster.node(lagging).installed.len(), 1);
    assert_eq!(cluster.data().len(), 3);

    // The reverse order: the snapshot is accepted, and the leader changes before it is durable.
    let (mut cluster, old, lagging) = with_lagging_member(3);
    let new = 6 - old - lagging;
    cluster.isolated.clear();
    let accepted = intercept_snapshot(&mut cluster, lagging);
    cluster.node(lagging).disk_hangs = true;
    cluster.step(accepted);
    cluster.settle();
    cluster.node(old).driver.transfer_leader(new);
    cluster.ticks(3);
    assert_eq!(cluster.leader(), new);
    cluster.drops_message = |_| false;
    cluster.node(lagging).disk_hangs = false;
    cluster.ticks(ELECTION_TICKS);
    cluster.propose(new, "x");
    assert_eq!(cluster.node(lagging).installed.len(), 1);
    assert_eq!(cluster.data().len(), 4);
}

#[test]
fn rejected_snapshot_offer_names_the_reason() {
    let (mut cluster, leader, lagging) = with_lagging_member(3);
    let index = cluster.node(leader).applied;
    let term = cluster.node(leader).driver.status().term;
    let other = 6 - leader - lagging;
    let valid = cluster.node(leader).snapshot();
    cluster.node(leader).offers_snapshots = false;

    let offer = |cluster: &mut Cluster, to, snapshot| {
        let result = cluster.node(leader).driver.offer_snapshot(to, snapshot);
        result.unwrap_err()
    };
    let problem = |error: Error| match error {
        Error::SnapshotNotSent { problem, .. } => problem,
        Error::Malformed { problem, .. } => problem,
        other => panic!("{other}"),
    };

    // It has been silent for an election timeout.
    cluster.ticks(25);
    let refused = offer(&mut cluster, lagging, valid.clone());
    assert_eq!(problem(refused), "the member is not active");

    cluster.isolated.clear();
    cluster.ticks(2);
    let table = [
        (
            snapshot_at(index - 1, 1, &[1, 2, 3]),
            "the log no longer has the entries after it",
        ),
        (
            snapshot_at(index + 1, term, &[1, 2, 3]),
            "a snapshot of what is not committed",
        ),
        (
            snapshot_at(index, term + 1, &[1, 2, 3]),
            "a snapshot of a term that its entry does not have",
        ),
        (
            snapshot_at(index, term, &[leader, other]),
            "it is older than the member",
        ),
        (Snapshot::default(), "a snapshot without metadata"),
        (
            snapshot_at(index, 0, &[1, 2, 3]),
            "a snapshot whose index or term is out of range",
        ),
    ];
    // The entry before the log still has a term, so the first case needs an older snapshot.
    let table = table.into_iter().skip(1).chain([(
        snapshot_at(index - 2, 1, &[1, 2, 3]),
        "the log no longer has the entries after it",
    )]);

    for (snapshot, expected) in table {
        let refused = offer(&mut cluster, lagging, snapshot);
        assert_eq!(problem(refused), expected);
        // Dropped, and requested again.
        cluster.node(leader).needs_snapshot.clear();
        cluster.ticks(2);
        assert_eq!(cluster.node(leader).needs_snapshot, [lagging], "{expected}");
    }

    let refused = offer(&mut cluster, other, valid.clone());
    let not_needed = "the log still has what the member needs";
    assert_eq!(problem(refused), not_needed);
    for invalid_recipient in [leader, 77] {
        let refused = offer(&mut cluster, invalid_recipient, valid.clone());
        assert_eq!(refused, Error::UnknownPeer(invalid_recipient));
    }

    let follower = &mut cluster.node(other).driver;
    let refused = follower.offer_snapshot(lagging, valid.clone()).unwrap_err();
    assert_eq!(problem(refused), "this member does not lead");

    let driver = &mut cluster.node(leader).driver;
    driver.offer_snapshot(lagging, valid.clone()).unwrap();
    let refused = driver.offer_snapshot(lagging, valid).unwrap_err();
    assert_eq!(problem(refused), "another one is under way");
    cluster.ticks(2);
    assert_eq!(cluster.data().len(), 3);
}

/// Fetches that were pending when the log was replaced are ignored.
#[test]
fn snapshot_drops_pending_fetches() {
    let config = |id| Config {
        cache_bytes: 0,
        max_committed_bytes_per_output: 1,
        ..Config::new(id)
    };
    let mut cluster = Cluster::with_config(&[1, 2, 3], config);
    cluster.ticks(ELECTION_TICKS);
    let leader = cluster.leader();
    let lagging = leader % 3 + 1;
    for i in 0..20 {
        cluster.propose(leader, &format!("{i}"));
    }
    cluster.ticks(3);

    let node = cluster.node(lagging);
    (node.applied, node.applied_term, node.data) = (0, 0, Vec::new());
    node.conf_state = ConfState::default();
    node.restart();
    let request = loop {
        let output = node.driver.poll().expect("a request");
        if let Some(request) = output.fetch {
            break request;
        }
    };
    let old = node.disk.read(&request);

    let term = cluster.node(leader).driver.status().term;
    let snapshot = Message {
        r#type: Some(MessageType::MsgSnap as i32),
        to: Some(lagging),
        from: Some(leader),
        term: Some(term),
        snapshot: Some(snapshot_at(100, term, &[1, 2, 3])),
        ..Message::default()
    };

    // Before the log is restarted, and after.
    for answered_late in [false, true] {
        let node = cluster.node(lagging);
        node.restart();
        while node
            .driver
            .poll()
            .is_some_and(|output| output.fetch.is_none())
        {}
        cluster.step(snapshot.clone());
        let node = cluster.node(lagging);
        let answer = |node: &mut Node| node.driver.report_fetched(request, old.clone());
        if !answered_late {
            assert_eq!(answer(node), Ok(()));
        }
        let append = node.driver.poll().unwrap().append.unwrap();
        assert_eq!(append.snapshot.as_ref().unwrap().index, Some(100));
        if answered_late {
            assert_eq!(answer(node), Ok(()));
        }
        node.driver.persisted(append.number);
        let output = node.driver.poll().unwrap();
        assert_eq!(output.install.unwrap().index, Some(100));
        assert_eq!((output.apply.len(), output.fetch), (0, None));
    }
}

/// A copy of the very first appends, from when this member had nothing, that was long on its way.
#[test]
fn stale_append_is_acknowledged_with_commit_index() {
    let (mut cluster, leader, lagging) = with_lagging_member(3);
    cluster.isolated.clear();
    cluster.ticks(2);
    let status = cluster.node(lagging).driver.status();
    let first = bootstrapped(&[1, 2, 3]).entries;
    let old = Message {
        r#type: Some(MessageType::MsgApp as i32),
        to: Some(lagging),
        from: Some(leader),
        term: Some(status.term),
        index: Some(0),
        log_term: Some(0),
        entries: first,
        commit: Some(3),
        ..Message::default()
    };
    cluster.sent.clear();
    cluster.step(old);
    cluster.settle();
    assert_eq!(acknowledgements(&cluster, lagging), [status.commit]);
}
