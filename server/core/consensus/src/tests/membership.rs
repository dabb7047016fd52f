use super::cluster::*;
use crate::{Error, Role};
use bytes::Bytes;
use proto::raftpb::{ConfChangeType as Kind, Message, MessageType};

#[test]
fn learner_catches_up_and_is_promoted() {
    let mut cluster = Cluster::started(&[7]);
    cluster.propose(7, "before");
    cluster.change(Kind::ConfChangeAddLearnerNode, 9);
    cluster.join(9);
    cluster.ticks(5);
    cluster.propose(7, "as a learner");
    assert_eq!(cluster.data(), ["before", "as a learner"]);
    assert_eq!(cluster.node(9).conf_state.learners, [9]);
    let status = cluster.node(7).driver.status();
    assert_eq!(status.peers.len(), 2);
    assert!(status.peers[1].is_learner && status.peers[1].recent_active);
    assert_eq!(status.peers[1].matched, status.last_index);

    cluster.change(Kind::ConfChangeAddNode, 9);
    cluster.ticks(3);
    assert_eq!(cluster.node(9).conf_state.voters, [7, 9]);
    // From now on both are needed.
    cluster.isolated.insert(9);
    cluster.propose(7, "alone");
    assert_eq!(cluster.node(7).data.len(), 2);
    cluster.isolated.clear();
    cluster.ticks(ELECTION_TICKS);
    cluster.node(9).restart();
    cluster.ticks(ELECTION_TICKS);
    assert_eq!(cluster.data(), ["before", "as a learner", "alone"]);
    cluster.node(7).driver.transfer_leader(9);
    cluster.ticks(2);
    assert_eq!(cluster.leader(), 9);
}

#[test]
fn removed_member_ignores_late_inputs() {
    let mut cluster = Cluster::started(&[1, 2, 3]);
    let leader = cluster.leader();
    let removed = leader % 3 + 1;
    cluster.change(Kind::ConfChangeRemoveNode, removed);
    cluster.ticks(2);
    let node = cluster.node(removed);
    assert!(node.driver.status().removed);
    assert_eq!(node.driver.propose(vec!["x".into()]), Err(Error::Removed));
    assert_eq!(node.driver.read_index(5), Err(Error::Removed));
    node.driver.persisted(u64::MAX);
    node.driver.report_applied(u64::MAX);
    node.driver.transfer_leader(leader);
    cluster.sent.clear();
    cluster.ticks(ELECTION_TICKS);
    assert!(
        cluster
            .sent
            .iter()
            .all(|message| message.from != Some(removed))
    );
    cluster.nodes.remove(&removed);
    cluster.propose(leader, "a");
    assert_eq!(cluster.data(), ["a"]);
}

#[test]
fn removed_leader_steps_down() {
    for writes_late in [false, true] {
        let mut cluster = Cluster::started(&[1, 2, 3]);
        let old = cluster.leader();
        let change = change(Kind::ConfChangeRemoveNode, old);
        cluster
            .node(old)
            .driver
            .propose_conf_change(&change)
            .unwrap();
        if writes_late {
            cluster.settle();
            let driver = &mut cluster.node(old).driver;
            assert!(driver.propose(vec!["late".into()]).is_err());
        } else {
            // In flight behind the removal.
            cluster
                .node(old)
                .driver
                .propose(vec!["late".into()])
                .unwrap();
            cluster.settle();
        }

        let status = cluster.node(old).driver.status();
        assert!(status.removed);
        assert_eq!((status.role, status.leader), (Role::Follower, 0));
        assert_eq!(cluster.node(old).soft.unwrap().leader, 0);
        cluster.node(old).driver.persisted(u64::MAX);

        cluster.nodes.remove(&old);
        // The members do not wait for a whole election timeout.
        cluster.ticks(12);
        let new = cluster.leader();
        cluster.propose(new, "a");
        assert_eq!(cluster.data().last().unwrap(), "a");
        assert_eq!(cluster.node(new).conf_state.voters.len(), 2);
    }
}

/// Whether the message only reports the commit index.
fn is_commit_notice(message: &Message) -> bool {
    has_type(message, MessageType::MsgApp) && message.entries.is_empty()
}

/// Otherwise the remaining member would wait forever for the vote of the removed one.
#[test]
fn remaining_member_of_two_learns_of_removal() {
    // The notice is lost, or every message that carries the commit index is. Then the remaining member is elected, with
    // the vote of the removed one.
    let losses: [fn(&Message) -> bool; 2] = [is_commit_notice, |message| {
        is_commit_notice(message) || has_type(message, MessageType::MsgHeartbeat)
    }];
    for drops_message in losses {
        let mut cluster = Cluster::started(&[1, 2]);
        let old = cluster.leader();
        let remaining = 3 - old;
        cluster.drops_message = drops_message;
        cluster.change(Kind::ConfChangeRemoveNode, old);
        assert!(cluster.node(old).driver.status().removed);
        assert_eq!(cluster.node(remaining).conf_state.voters, [1, 2]);
        cluster.ticks(ELECTION_TICKS);
        assert_eq!(cluster.node(remaining).conf_state.voters, [remaining]);
        cluster.nodes.remove(&old);
        cluster.propose(remaining, "a");
        assert_eq!(cluster.data(), ["a"]);
    }
}

/// Otherwise neither could be elected: the remaining member has the shorter log, and the other is removed.
#[test]
fn removed_leader_of_two_replicates_its_tail() {
    fn is_late(message: &Message) -> bool {
        message
            .entries
            .iter()
            .any(|entry| entry.data.as_deref() == Some(&b"late"[..]))
    }
    let mut cluster = Cluster::started(&[1, 2]);
    let old = cluster.leader();
    let remaining = 3 - old;
    cluster.drops_message = |message| {
        is_commit_notice(message)
            || is_late(message)
            || has_type(message, MessageType::MsgHeartbeat)
    };
    let driver = &mut cluster.node(old).driver;
    let change = change(Kind::ConfChangeRemoveNode, old);
    driver.propose_conf_change(&change).unwrap();
    driver.propose(vec!["late".into()]).unwrap();
    cluster.ticks(ELECTION_TICKS);
    assert!(cluster.node(old).driver.status().removed);
    assert_eq!(cluster.node(remaining).conf_state.voters, [1, 2]);
    cluster.drops_message = |_| false;
    cluster.ticks(ELECTION_TICKS);
    assert_eq!(cluster.node(remaining).conf_state.voters, [remaining]);
    cluster.nodes.remove(&old);
    assert_eq!(cluster.data(), ["late"]);
}

#[test]
fn the_last_member_can_be_removed() {
    let mut cluster = Cluster::started(&[7]);
    cluster.change(Kind::ConfChangeRemoveNode, 7);
    assert!(cluster.node(7).driver.status().removed);
    assert!(cluster.node(7).conf_state.voters.is_empty());
}

#[test]
fn second_change_waits_until_first_is_applied() {
    let mut cluster = Cluster::started(&[7]);
    cluster.node(7).refuses_changes = true;
    cluster.node(7).apply_hangs = true;
    cluster.change(Kind::ConfChangeAddNode, 8);
    let add = change(Kind::ConfChangeAddNode, 9);
    let driver = &mut cluster.node(7).driver;
    assert_eq!(
        driver.propose_conf_change(&add),
        Err(Error::ConfChangePending)
    );
    cluster.node(7).apply_hangs = false;
    let applied = cluster.node(7).applied;
    cluster.node(7).driver.report_applied(applied);
    cluster.change(Kind::ConfChangeAddLearnerNode, 8);
    assert_eq!(cluster.node(7).conf_state.voters, [7]);
    cluster.node(7).refuses_changes = false;
    cluster.change(Kind::ConfChangeAddLearnerNode, 8);
    assert_eq!(cluster.node(7).conf_state.learners, [8]);
}

/// raft-rs would take etcd's number for an update as a learner's.
#[test]
fn member_update_leaves_raft_unchanged() {
    let mut cluster = Cluster::started(&[1, 2, 3]);
    cluster.change(Kind::ConfChangeUpdateNode, 2);
    cluster.tick();
    for node in cluster.nodes.values() {
        assert_eq!(node.conf_state.voters, [1, 2, 3]);
        assert_eq!(node.applied, 5);
    }
}

#[test]
fn forwarded_change_keeps_etcds_bytes() {
    let mut cluster = Cluster::started(&[1, 2, 3]);
    let follower = cluster.leader() % 3 + 1;
    let add = change(Kind::ConfChangeAddLearnerNode, 4);
    cluster
        .node(follower)
        .driver
        .propose_conf_change(&add)
        .unwrap();
    cluster.settle();
    cluster.tick();
    let expected = Bytes::from(prost::Message::encode_to_vec(&add));
    for node in cluster.nodes.values() {
        assert_eq!(node.conf_state.learners, [4]);
        assert_eq!(
            node.disk.entries.last().unwrap().data,
            Some(expected.clone())
        );
    }
}

/// etcd must have applied all membership changes before it stands for election.
#[test]
fn unapplied_change_prevents_campaign() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    for node in cluster.nodes.values_mut() {
        node.restart();
        (node.applied, node.conf_state) = (0, Default::default());
        node.restart();
        node.apply_hangs = true;
    }
    cluster.ticks(ELECTION_TICKS);
    for node in cluster.nodes.values_mut() {
        assert_eq!(node.driver.status().term, 1);
        node.apply_hangs = false;
        node.driver.report_applied(3);
    }
    cluster.ticks(ELECTION_TICKS);
    cluster.leader();
}
