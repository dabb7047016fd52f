use bytes::Bytes;
use proto::raftpb::{
    ConfChangeType as Kind, ConfState, Entry, Message, MessageType, Snapshot, SnapshotMetadata,
};

use super::cluster::*;
use crate::{Config, Error, Role};

const TRANSFER_FAILED: bool = false;
const TRANSFER_SUCCEEDED: bool = true;

/// Returns a cluster, its leader, and a member that was cut off while the others wrote `writes` entries and compacted
/// their logs.
fn member_lagging_by_writes(writes: usize) -> (Cluster, u64, u64) {
    let mut cluster = Cluster::started(&[1, 2, 3]);
    let leader = cluster.leader();
    let lagging = next_member(leader);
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

/// The indices that the member `from` has acknowledged, in order.
fn acknowledgements(cluster: &Cluster, from: u64) -> Vec<u64> {
    cluster
        .sent
        .iter()
        .filter(|message| message.from == Some(from) && has_type(message, MessageType::MsgAppResp))
        .filter(|message| message.reject != Some(true))
        .map(|message| message.index.unwrap())
        .collect()
}

/// Ticks until a snapshot is sent to `to`, and returns it undelivered. Later snapshots are dropped too, until the test
/// resets `drops_message`.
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
    let (mut cluster, leader, lagging) = member_lagging_by_writes(9);
    let index = cluster.node(leader).applied;
    cluster.isolated.clear();
    cluster.run_ticks(3);
    assert_eq!(cluster.agreed_applied_data().len(), 9);
    assert_eq!(snapshots_sent(&cluster), 1);
    let node = cluster.node(lagging);
    assert_eq!(node.installed_snapshots, [index]);
    assert_eq!(node.disk.compacted_index, index);
    assert_eq!(node.driver.status().applied, index);
    assert_eq!(node.driver.installing_index(), None);

    // From then on the member gets entries and needs no other snapshot, even after a restart.
    cluster.propose(leader, "on");
    cluster.node(lagging).restart();
    cluster.run_ticks(3);
    cluster.propose(leader, "and on");
    assert_eq!(cluster.agreed_applied_data().len(), 11);
    assert_eq!(snapshots_sent(&cluster), 1);

    // The restored member can also become the leader and commit.
    cluster.node(leader).driver.transfer_leader(lagging);
    cluster.run_ticks(3);
    assert_eq!(cluster.leader(), lagging);
    cluster.propose(lagging, "led");
    assert_eq!(cluster.agreed_applied_data().len(), 12);
}

/// A removed leader sends no snapshots, so it must step down and let the others elect a leader that does.
#[test]
fn successor_of_removed_leader_sends_snapshot() {
    let (mut cluster, old_leader, lagging) = member_lagging_by_writes(9);
    let successor = third_member(old_leader, lagging);
    cluster.change_membership(Kind::ConfChangeRemoveNode, old_leader);
    cluster.compact(old_leader);
    cluster.compact(successor);
    cluster.isolated.clear();
    cluster.run_ticks(3 * ELECTION_TICKS);
    assert_eq!(cluster.leader(), successor);
    let mut remaining_voters = [lagging, successor];
    remaining_voters.sort_unstable();
    assert_eq!(cluster.node(lagging).conf_state.voters, remaining_voters);
}

#[test]
fn learner_joins_by_snapshot_and_is_promoted() {
    let mut cluster = Cluster::started(&[1]);
    for data in ["a", "b", "c"] {
        cluster.propose(1, data);
    }
    // Member 9 joins as a learner after the log is compacted, so it can only catch up by snapshot.
    cluster.join(9);
    cluster.compact(1);
    cluster.change_membership(Kind::ConfChangeAddLearnerNode, 9);
    cluster.compact(1);
    cluster.run_ticks(3);
    assert_eq!(snapshots_sent(&cluster), 1);
    assert_eq!(cluster.agreed_applied_data(), ["a", "b", "c"]);
    let learners = |cluster: &mut Cluster| cluster.node(9).driver.conf_state().learners;
    assert_eq!(learners(&mut cluster), [9]);
    cluster.change_membership(Kind::ConfChangeAddNode, 9);
    assert!(learners(&mut cluster).is_empty());
    // Member 9 is a voter, so "d" cannot commit while it is cut off.
    cluster.isolated.insert(9);
    cluster.propose(1, "d");
    assert_eq!(cluster.node(1).applied_data.len(), 3);
    cluster.isolated.clear();
    cluster.run_ticks(3);
    assert_eq!(cluster.agreed_applied_data().len(), 4);
}

/// The driver requests a snapshot for a lagging member once, and again if the caller does not respond.
#[test]
fn snapshot_request_repeats_until_answered() {
    let (mut cluster, leader, lagging) = member_lagging_by_writes(3);
    let driver = &mut cluster.node(leader).driver;
    // Even if the caller reports more, only applied entries are compacted.
    driver.report_compacted(u64::MAX);
    let applied = driver.status().applied;
    assert_eq!(driver.node.raft.raft_log.first_index(), applied + 1);

    // The caller ignores the request, so the driver repeats it after an election timeout of 10 ticks.
    cluster.node(leader).offers_snapshots = false;
    cluster.isolated.clear();
    cluster.run_ticks(5);
    assert_eq!(cluster.node(leader).snapshot_requests, [lagging]);
    cluster.run_ticks(10);
    assert_eq!(cluster.node(leader).snapshot_requests, [lagging, lagging]);

    // If the caller reports a failure, the driver repeats the request without that wait.
    cluster
        .node(leader)
        .driver
        .report_snapshot(lagging, TRANSFER_FAILED);
    cluster.run_ticks(2);
    assert_eq!(cluster.node(leader).snapshot_requests.len(), 3);

    // Meanwhile the other members keep committing, and the lagging member gets nothing.
    assert_eq!(cluster.leader(), leader);
    cluster.propose(leader, "d");
    assert_eq!(cluster.node(leader).applied_data.len(), 4);
    assert_eq!(cluster.node(lagging).applied_data.len(), 0);
    assert_eq!(snapshots_sent(&cluster), 0);

    // An offered snapshot is sent at once, without a tick.
    let snapshot = cluster.node(leader).snapshot();
    cluster
        .node(leader)
        .driver
        .offer_snapshot(lagging, snapshot)
        .unwrap();
    cluster.settle();
    assert_eq!(cluster.agreed_applied_data().len(), 4);
}

/// The result of a snapshot transfer is reported only once. A stalled leader that ignored it would wait forever.
#[test]
fn stalled_leader_accepts_snapshot_result() {
    let (mut cluster, leader, lagging) = member_lagging_by_writes(3);
    cluster.isolated.clear();
    cluster.reports_snapshot_results = false;
    intercept_snapshot(&mut cluster, lagging);
    cluster.run_ticks(2);
    assert_eq!(snapshots_sent(&cluster), 1);
    cluster.drops_message = |_| false;
    cluster.node(leader).disk_hangs = true;
    cluster
        .node(leader)
        .driver
        .report_snapshot(lagging, TRANSFER_FAILED);
    cluster.run_ticks(4);
    assert_eq!(cluster.leader(), leader);
    assert_eq!(cluster.agreed_applied_data().len(), 3);
}

#[test]
fn snapshot_in_flight_is_not_resent() {
    let (mut cluster, leader, lagging) = member_lagging_by_writes(3);
    cluster.isolated.clear();
    cluster.reports_snapshot_results = false;
    intercept_snapshot(&mut cluster, lagging);
    // While no result is reported, the leader waits and sends no second snapshot.
    cluster.run_ticks(2 * ELECTION_TICKS);
    assert_eq!(snapshots_sent(&cluster), 1);
    assert_eq!(cluster.node(leader).snapshot_requests, [lagging]);
    // Each reported failure causes one new attempt. The third one gets through.
    cluster
        .node(leader)
        .driver
        .report_snapshot(lagging, TRANSFER_FAILED);
    cluster.run_ticks(2);
    assert_eq!(snapshots_sent(&cluster), 2);
    cluster.drops_message = |_| false;
    cluster
        .node(leader)
        .driver
        .report_snapshot(lagging, TRANSFER_FAILED);
    cluster.run_ticks(2);
    assert_eq!(cluster.agreed_applied_data().len(), 3);
    assert_eq!(snapshots_sent(&cluster), 3);
}

#[test]
fn snapshot_is_acknowledged_only_when_durable() {
    let (mut cluster, leader, lagging) = member_lagging_by_writes(3);
    let index = cluster.node(leader).applied;
    cluster.isolated.clear();
    let snapshot = intercept_snapshot(&mut cluster, lagging);
    cluster.drops_message = |_| false;
    cluster.sent.clear();
    // While the snapshot's write hangs, the member neither installs nor acknowledges it.
    cluster.node(lagging).disk_hangs = true;
    cluster.step(snapshot);
    cluster.propose(leader, "behind it");
    cluster.settle();
    let node = cluster.node(lagging);
    assert_eq!(node.driver.installing_index(), Some(index));
    assert_eq!(node.writes[0].snapshot.as_ref().unwrap().index, Some(index));
    assert!(node.installed_snapshots.is_empty() && node.apply_steps.is_empty());
    assert!(acknowledgements(&cluster, lagging).is_empty());
    // Both happen once the write is durable.
    cluster.node(lagging).disk_hangs = false;
    cluster.settle();
    assert_eq!(cluster.node(lagging).installed_snapshots, [index]);
    assert!(acknowledgements(&cluster, lagging).contains(&index));
    cluster.run_ticks(2);
    assert_eq!(cluster.agreed_applied_data().len(), 4);
}

/// The member crashes after each of the four steps of receiving a snapshot, and catches up in every case.
#[test]
fn crash_during_snapshot_loses_nothing() {
    for step in 0..4 {
        let (mut cluster, leader, lagging) = member_lagging_by_writes(5);
        let index = cluster.node(leader).applied;
        cluster.isolated.clear();
        let snapshot = intercept_snapshot(&mut cluster, lagging);
        cluster.drops_message = |_| false;

        cluster.node(lagging).disk_hangs = true;
        cluster.node(lagging).is_install_blocked = true;
        // Step 0: raft has accepted the snapshot, but the driver was not polled.
        cluster.step(snapshot);
        if step > 0 {
            // Step 1: the snapshot's write has started, but is not durable.
            cluster.settle();
        }
        if step > 1 {
            // Step 2: the snapshot and one later entry are durable, but the snapshot is not installed.
            cluster.node(lagging).disk_hangs = false;
            cluster.propose(leader, "behind it");
        }
        if step > 2 {
            // Step 3: the snapshot is installed.
            cluster.node(lagging).is_install_blocked = false;
            cluster.settle();
        }

        let node = cluster.node(lagging);
        assert_eq!(
            node.installed_snapshots.len(),
            usize::from(step > 2),
            "step {step}"
        );
        let durable = node.disk.received_snapshot.is_some();
        assert_eq!(durable, step > 1, "step {step}");

        (node.disk_hangs, node.is_install_blocked) = (false, false);
        node.restart();
        cluster.run_ticks(ELECTION_TICKS);
        assert_eq!(
            cluster.node(lagging).installed_snapshots[0],
            index,
            "step {step}"
        );
        assert_eq!(
            cluster.agreed_applied_data().len(),
            5 + usize::from(step > 1),
            "{step}"
        );
    }
}

/// The member crashed before its leader learned that it had the snapshot. The leader sends entries, and not a second
/// snapshot.
#[test]
fn lost_acknowledgement_causes_no_second_snapshot() {
    let (mut cluster, leader, lagging) = member_lagging_by_writes(5);
    let index = cluster.node(leader).applied;
    cluster.isolated.clear();
    let snapshot = intercept_snapshot(&mut cluster, lagging);
    cluster.step(snapshot);
    // The member stores the snapshot, but its acknowledgement is lost and the transfer is reported as failed.
    cluster.drops_message = |message| has_type(message, MessageType::MsgAppResp);
    cluster.settle();
    cluster.node(lagging).restart();
    cluster
        .node(leader)
        .driver
        .report_snapshot(lagging, TRANSFER_FAILED);
    cluster.drops_message = |_| false;
    cluster.propose(leader, "behind it");
    cluster.sent.clear();
    cluster.run_ticks(ELECTION_TICKS);
    assert_eq!(snapshots_sent(&cluster), 0);
    assert_eq!(cluster.node(lagging).installed_snapshots, [index]);
    assert_eq!(cluster.agreed_applied_data().len(), 6);
}

/// Installing may take minutes. Meanwhile a member follows, acknowledges and votes.
#[test]
fn installing_member_votes_but_never_campaigns() {
    let (mut cluster, leader, lagging) = member_lagging_by_writes(3);
    let healthy_follower = third_member(leader, lagging);
    let index = cluster.node(leader).applied;
    cluster.isolated.clear();
    cluster.node(lagging).is_install_blocked = true;
    let applied_before = cluster.node(lagging).applied;
    cluster.run_ticks(2);
    assert_eq!(cluster.node(lagging).driver.installing_index(), Some(index));
    // With the other follower cut off, the commit of "x" needs the installing member's acknowledgement.
    cluster.isolated.insert(healthy_follower);
    cluster.propose(leader, "x");
    assert_eq!(cluster.node(leader).applied_data.len(), 4);
    let node = cluster.node(lagging);
    assert_eq!(node.driver.status().commit, index + 1);
    assert_eq!(
        (node.applied, node.driver.status().applied),
        (applied_before, applied_before)
    );
    assert_eq!(
        node.apply_steps.len(),
        2,
        "the entry is handed out behind it"
    );
    cluster.isolated.clear();
    cluster.run_ticks(3);

    // The installing member does not campaign, neither on MsgTimeoutNow nor when it hears from no other member.
    let timeout_now = Message {
        r#type: Some(MessageType::MsgTimeoutNow as i32),
        to: Some(lagging),
        from: Some(leader),
        term: Some(cluster.node(leader).driver.status().term),
        ..Message::default()
    };
    cluster.step(timeout_now);
    cluster.isolated = [leader, healthy_follower].into();
    cluster.run_ticks(ELECTION_TICKS);
    let status = cluster.node(lagging).driver.status();
    assert_eq!(status.role, Role::Follower);
    // It does vote: the other follower can only win with that vote.
    cluster.isolated = [leader].into();
    cluster.run_ticks(ELECTION_TICKS);
    assert_eq!(cluster.leader(), healthy_follower);
    cluster.propose(healthy_follower, "y");

    // After the install, the member applies the later entries and takes part in the next election.
    let node = cluster.node(lagging);
    node.is_install_blocked = false;
    cluster.settle();
    assert_eq!(cluster.node(lagging).driver.installing_index(), None);
    assert_eq!(cluster.agreed_applied_data().len(), 5);
    cluster.isolated = [healthy_follower].into();
    cluster.run_ticks(ELECTION_TICKS);
    let new_leader = cluster.leader();
    cluster.propose(new_leader, "z");
    assert_eq!(cluster.node(lagging).applied_data.len(), 6);
}

#[test]
fn unpolled_snapshot_prevents_campaign() {
    let (mut cluster, leader, lagging) = member_lagging_by_writes(3);
    cluster.isolated.clear();
    let snapshot = intercept_snapshot(&mut cluster, lagging);
    // The request has the snapshot's sender, recipient and term.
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

/// Three writes are pending: entries that the snapshot replaces, the snapshot, and an entry after it. The snapshot is
/// installed as soon as the second write is durable.
#[test]
fn snapshot_installs_before_later_entries_are_durable() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    cluster.isolated = [2, 3].into();
    let append = |term: u64, previous_index: u64, previous_term: u64, last: u64| Message {
        r#type: Some(MessageType::MsgApp as i32),
        to: Some(1),
        from: Some(2),
        term: Some(term),
        index: Some(previous_index),
        log_term: Some(previous_term),
        entries: (previous_index + 1..=last)
            .map(|index| Entry {
                r#type: Some(NORMAL_ENTRY),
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
    let entries_4_to_15 = append(5, 3, 1, 15);
    let entry_11 = append(6, 10, 6, 11);
    for message in [entries_4_to_15, snapshot, entry_11] {
        cluster.step(message);
        cluster.settle();
    }
    let node = cluster.node(1);
    assert_eq!(node.writes.len(), 3);
    assert!(node.writes[0].entries.len() == 12 && node.writes[1].snapshot.is_some());

    // Finish the first two writes, one at a time.
    for _ in 0..2 {
        assert!(cluster.node(1).installed_snapshots.is_empty());
        let node = cluster.node(1);
        node.disk_hangs = false;
        node.finish_write().unwrap();
        node.disk_hangs = true;
        cluster.settle();
    }

    // The snapshot at index 10 is installed, while the write of entry 11 is still pending.
    let node = cluster.node(1);
    assert_eq!(
        (&node.installed_snapshots[..], node.writes.len()),
        (&[10][..], 1)
    );
    assert_eq!(node.driver.status().persisted, 10);
    node.disk_hangs = false;
    cluster.settle();
    assert_eq!(cluster.node(1).driver.status().persisted, 11);
}

/// A second snapshot arrives before the first one's write is handed out (step 0), before that write is durable
/// (step 1), or while the first one is being installed (step 2).
#[test]
fn second_snapshot_supersedes_pending_one() {
    for step in 0..3 {
        let (mut cluster, leader, lagging) = member_lagging_by_writes(3);
        cluster.isolated.clear();
        let first = intercept_snapshot(&mut cluster, lagging);
        // Two more entries and a compaction make the leader send a newer snapshot.
        cluster.isolated.insert(lagging);
        for data in ["x", "y"] {
            cluster.propose(leader, data);
        }
        cluster.compact(leader);
        cluster.isolated.clear();
        cluster
            .node(leader)
            .driver
            .report_snapshot(lagging, TRANSFER_FAILED);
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
        node.is_install_blocked = true;
        cluster.step(first.clone());
        if step > 0 {
            cluster.settle();
        }
        cluster.step(second.clone());
        assert_eq!(
            cluster.node(lagging).driver.installing_index(),
            Some(second_index)
        );
        // Late duplicates of both snapshots change nothing.
        cluster.step(first);
        cluster.step(second);
        cluster.settle();
        cluster.node(lagging).disk_hangs = false;
        cluster.settle();
        cluster.propose(leader, "z");
        cluster.node(lagging).is_install_blocked = false;
        cluster.run_ticks(2);
        // The first snapshot is installed only if it was handed out before the second one arrived.
        let expected = match step {
            2 => vec![first_index, second_index],
            _ => vec![second_index],
        };
        assert_eq!(
            cluster.node(lagging).installed_snapshots,
            expected,
            "step {step}"
        );
        assert_eq!(cluster.agreed_applied_data().len(), 6, "step {step}");
    }
}

#[test]
fn too_many_snapshots_at_once_are_refused() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    cluster.isolated = [2, 3].into();
    cluster.node(1).is_install_blocked = true;
    let snapshot = |index| Message {
        r#type: Some(MessageType::MsgSnap as i32),
        to: Some(1),
        from: Some(2),
        term: Some(5),
        snapshot: Some(snapshot_at(index, 5, &[1, 2, 3])),
        ..Message::default()
    };
    // Four snapshots may wait for their install (`MAX_INSTALLS`). The fifth is refused until they are done.
    for index in 11..15 {
        cluster.step(snapshot(index));
        cluster.settle();
    }
    let refused = cluster.node(1).driver.step(snapshot(15));
    assert_eq!(refused, Err(Error::Installing));
    cluster.node(1).is_install_blocked = false;
    cluster.settle();
    assert_eq!(cluster.node(1).installed_snapshots, [11, 12, 13, 14]);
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

/// Raft adopts a snapshot's membership at once. Earlier changes that still wait for apply are already part of it.
/// Passing them to raft again would bring back a member that was removed since.
#[test]
fn changes_before_a_snapshot_skip_raft() {
    let mut cluster = Cluster::started(&[1, 2, 3, 4, 5]);
    let leader = cluster.leader();
    let lagging = leader % 5 + 1;
    // The lagging member receives two changes, but does not apply them yet.
    cluster.node(lagging).is_apply_blocked = true;
    cluster.change_membership(Kind::ConfChangeAddLearnerNode, 8);
    cluster.run_ticks(1);
    cluster.change_membership(Kind::ConfChangeAddNode, 9);
    cluster.run_ticks(1);
    assert!(cluster.node(lagging).apply_steps.len() > 1);
    // It misses the promotion of 8 and the removal of 9, and then gets a snapshot that includes both.
    cluster.isolated.insert(lagging);
    cluster.change_membership(Kind::ConfChangeAddNode, 8);
    cluster.change_membership(Kind::ConfChangeRemoveNode, 9);
    cluster.compact(leader);
    cluster.isolated.clear();
    cluster.run_ticks(2);
    assert!(cluster.node(lagging).driver.installing_index().is_some());
    let voters_in_raft = |cluster: &mut Cluster| {
        let conf = cluster.node(lagging).driver.node.raft.prs().conf().clone();
        let mut voters = conf.to_conf_state().voters;
        voters.sort_unstable();
        voters
    };
    assert_eq!(voters_in_raft(&mut cluster), [1, 2, 3, 4, 5, 8]);
    let node = cluster.node(lagging);
    assert_eq!(node.driver.conf_state().voters, [1, 2, 3, 4, 5]);

    // The two old changes are applied. They change the state machine's membership, but not raft's.
    node.is_install_blocked = true;
    node.is_apply_blocked = false;
    cluster.settle();
    let node = cluster.node(lagging);
    assert_eq!(node.conf_state.voters, [1, 2, 3, 4, 5, 9]);
    assert_eq!(node.conf_state.learners, [8]);
    assert_eq!(voters_in_raft(&mut cluster), [1, 2, 3, 4, 5, 8]);
    // After the install, raft and the state machine have the same membership, and later changes reach raft again.
    cluster.node(lagging).is_install_blocked = false;
    cluster.run_ticks(2);
    let node = cluster.node(lagging);
    assert_eq!(node.installed_snapshots.len(), 1);
    assert_eq!(node.driver.conf_state().voters, [1, 2, 3, 4, 5, 8]);
    assert_eq!(node.conf_state.voters, [1, 2, 3, 4, 5, 8]);
    cluster.change_membership(Kind::ConfChangeRemoveNode, 8);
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
    // The lagging member misses the removal, and learns of it only from a snapshot.
    cluster.isolated.insert(lagging);
    cluster.change_membership(Kind::ConfChangeRemoveNode, removed);
    cluster.compact(leader);
    cluster.isolated = [removed].into();
    cluster.run_ticks(3);
    assert_eq!(cluster.node(lagging).installed_snapshots.len(), 1);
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
    let (mut cluster, old_leader, lagging) = member_lagging_by_writes(3);
    let new_leader = third_member(old_leader, lagging);
    cluster.isolated.clear();
    cluster.reports_snapshot_results = false;
    let late_snapshot = intercept_snapshot(&mut cluster, lagging);
    cluster.node(old_leader).driver.transfer_leader(new_leader);
    cluster.run_ticks(3);
    assert_eq!(cluster.leader(), new_leader);
    // The old leader's snapshot arrives after the new term is known, and is ignored.
    cluster.step(late_snapshot.clone());
    cluster.settle();
    assert_eq!(cluster.node(lagging).driver.installing_index(), None);
    assert!(cluster.node(lagging).installed_snapshots.is_empty());
    cluster.drops_message = |_| false;
    // Stray results are harmless: for a former leader, for a snapshot that was never sent, and for an unknown member.
    cluster
        .node(old_leader)
        .driver
        .report_snapshot(lagging, TRANSFER_SUCCEEDED);
    cluster
        .node(new_leader)
        .driver
        .report_snapshot(lagging, TRANSFER_FAILED);
    cluster
        .node(new_leader)
        .driver
        .report_snapshot(77, TRANSFER_FAILED);
    cluster.reports_snapshot_results = true;
    cluster.run_ticks(ELECTION_TICKS);
    cluster.node(new_leader).snapshot_requests.clear();
    assert_eq!(cluster.node(lagging).installed_snapshots.len(), 1);
    assert_eq!(cluster.agreed_applied_data().len(), 3);

    // The reverse order: the snapshot is accepted, and the leader changes before it is durable.
    let (mut cluster, old_leader, lagging) = member_lagging_by_writes(3);
    let new_leader = third_member(old_leader, lagging);
    cluster.isolated.clear();
    let accepted = intercept_snapshot(&mut cluster, lagging);
    cluster.node(lagging).disk_hangs = true;
    cluster.step(accepted);
    cluster.settle();
    cluster.node(old_leader).driver.transfer_leader(new_leader);
    cluster.run_ticks(3);
    assert_eq!(cluster.leader(), new_leader);
    cluster.drops_message = |_| false;
    cluster.node(lagging).disk_hangs = false;
    cluster.run_ticks(ELECTION_TICKS);
    cluster.propose(new_leader, "x");
    assert_eq!(cluster.node(lagging).installed_snapshots.len(), 1);
    assert_eq!(cluster.agreed_applied_data().len(), 4);
}

#[test]
fn rejected_snapshot_offer_names_the_reason() {
    let (mut cluster, leader, lagging) = member_lagging_by_writes(3);
    let index = cluster.node(leader).applied;
    let term = cluster.node(leader).driver.status().term;
    let other = third_member(leader, lagging);
    let valid = cluster.node(leader).snapshot();
    cluster.node(leader).offers_snapshots = false;

    let offer_expecting_error = |cluster: &mut Cluster, to, snapshot| {
        let result = cluster.node(leader).driver.offer_snapshot(to, snapshot);
        result.unwrap_err()
    };
    let problem_of = |error: Error| match error {
        Error::SnapshotNotSent { problem, .. } => problem,
        Error::Malformed { problem, .. } => problem,
        other => panic!("{other}"),
    };

    // The lagging member has been silent for more than an election timeout.
    cluster.run_ticks(25);
    let refused = offer_expecting_error(&mut cluster, lagging, valid.clone());
    assert_eq!(problem_of(refused), "the member is not active");

    cluster.isolated.clear();
    cluster.run_ticks(2);
    // (snapshot with its index, term and voters; expected problem)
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

    for (snapshot, expected) in table {
        let refused = offer_expecting_error(&mut cluster, lagging, snapshot);
        assert_eq!(problem_of(refused), expected);
        // After a rejected offer, the driver asks its caller for a snapshot again.
        cluster.node(leader).snapshot_requests.clear();
        cluster.run_ticks(2);
        assert_eq!(
            cluster.node(leader).snapshot_requests,
            [lagging],
            "{expected}"
        );
    }

    // A valid snapshot is rejected for an up-to-date follower, for the leader itself and for an unknown member.
    let refused = offer_expecting_error(&mut cluster, other, valid.clone());
    let not_needed = "the log still has what the member needs";
    assert_eq!(problem_of(refused), not_needed);
    for invalid_recipient in [leader, 77] {
        let refused = offer_expecting_error(&mut cluster, invalid_recipient, valid.clone());
        assert_eq!(refused, Error::UnknownPeer(invalid_recipient));
    }

    let follower = &mut cluster.node(other).driver;
    let refused = follower.offer_snapshot(lagging, valid.clone()).unwrap_err();
    assert_eq!(problem_of(refused), "this member does not lead");

    // The first valid offer is sent, and a second one is rejected while the first is in flight.
    let driver = &mut cluster.node(leader).driver;
    driver.offer_snapshot(lagging, valid.clone()).unwrap();
    let refused = driver.offer_snapshot(lagging, valid).unwrap_err();
    assert_eq!(problem_of(refused), "another one is under way");
    cluster.run_ticks(2);
    assert_eq!(cluster.agreed_applied_data().len(), 3);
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
    cluster.run_ticks(ELECTION_TICKS);
    let leader = cluster.leader();
    let lagging = next_member(leader);
    for i in 0..20 {
        cluster.propose(leader, &format!("{i}"));
    }
    cluster.run_ticks(3);

    // Restart with an empty state machine. Without a cache, the driver must fetch entries to apply them again.
    let node = cluster.node(lagging);
    (node.applied, node.applied_term, node.applied_data) = (0, 0, Vec::new());
    node.conf_state = ConfState::default();
    node.restart();
    let request = loop {
        let output = node.driver.poll().expect("a request");
        if let Some(request) = output.fetch {
            break request;
        }
    };
    let fetched_entries = node.disk.read(&request);

    let term = cluster.node(leader).driver.status().term;
    let snapshot = Message {
        r#type: Some(MessageType::MsgSnap as i32),
        to: Some(lagging),
        from: Some(leader),
        term: Some(term),
        snapshot: Some(snapshot_at(100, term, &[1, 2, 3])),
        ..Message::default()
    };

    // The fetch is answered before, or after, the poll in which the snapshot replaces the log.
    for answered_late in [false, true] {
        let node = cluster.node(lagging);
        node.restart();
        // Poll until the restarted driver has made the same request again.
        while node
            .driver
            .poll()
            .is_some_and(|output| output.fetch.is_none())
        {}
        cluster.step(snapshot.clone());
        let node = cluster.node(lagging);
        let answer = |node: &mut Node| node.driver.report_fetched(request, fetched_entries.clone());
        if !answered_late {
            assert_eq!(answer(node), Ok(()));
        }
        let append = node.driver.poll().unwrap().append.unwrap();
        assert_eq!(append.snapshot.as_ref().unwrap().index, Some(100));
        if answered_late {
            assert_eq!(answer(node), Ok(()));
        }
        node.driver.report_persisted(append.number);
        let output = node.driver.poll().unwrap();
        assert_eq!(output.install.unwrap().index, Some(100));
        assert_eq!((output.apply.len(), output.fetch), (0, None));
    }
}

/// A delayed duplicate of the very first append arrives after the member has installed a snapshot.
#[test]
fn stale_append_is_acknowledged_with_commit_index() {
    let (mut cluster, leader, lagging) = member_lagging_by_writes(3);
    cluster.isolated.clear();
    cluster.run_ticks(2);
    let status = cluster.node(lagging).driver.status();
    let bootstrap_entries = bootstrapped_disk(&[1, 2, 3]).entries;
    let stale_append = Message {
        r#type: Some(MessageType::MsgApp as i32),
        to: Some(lagging),
        from: Some(leader),
        term: Some(status.term),
        index: Some(0),
        log_term: Some(0),
        entries: bootstrap_entries,
        commit: Some(3),
        ..Message::default()
    };
    cluster.sent.clear();
    cluster.step(stale_append);
    cluster.settle();
    assert_eq!(acknowledgements(&cluster, lagging), [status.commit]);
}
