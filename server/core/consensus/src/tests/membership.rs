use super::cluster::*;
use crate::{Error, Role};
use bytes::Bytes;
use proto::raftpb::{ConfChangeType as Kind, Message, MessageType};

#[test]
fn learner_catches_up_and_is_promoted() {
    let mut cluster = Cluster::started(&[7]);
    cluster.propose(7, "before");
    cluster.change_membership(Kind::ConfChangeAddLearnerNode, 9);
    cluster.join(9);
    cluster.run_ticks(5);
    cluster.propose(7, "as a learner");
    assert_eq!(cluster.agreed_applied_data(), ["before", "as a learner"]);
    assert_eq!(cluster.node(9).conf_state.learners, [9]);
    let status = cluster.node(7).driver.status();
    assert_eq!(status.peers.len(), 2);
    assert!(status.peers[1].is_learner && status.peers[1].recent_active);
    assert_eq!(status.peers[1].matched, status.last_index);

    cluster.change_membership(Kind::ConfChangeAddNode, 9);
    cluster.run_ticks(3);
    assert_eq!(cluster.node(9).conf_state.voters, [7, 9]);
    // With two voters, nothing commits while one of them is cut off.
    cluster.isolated.insert(9);
    cluster.propose(7, "alone");
    assert_eq!(cluster.node(7).applied_data.len(), 2);
    cluster.isolated.clear();
    cluster.run_ticks(ELECTION_TICKS);
    cluster.node(9).restart();
    cluster.run_ticks(ELECTION_TICKS);
    assert_eq!(
        cluster.agreed_applied_data(),
        ["before", "as a learner", "alone"]
    );
    // The promoted member can become the leader.
    cluster.node(7).driver.transfer_leader(9);
    cluster.run_ticks(2);
    assert_eq!(cluster.leader(), 9);
}

#[test]
fn removed_member_ignores_late_inputs() {
    let mut cluster = Cluster::started(&[1, 2, 3]);
    let leader = cluster.leader();
    let removed = next_member(leader);
    cluster.change_membership(Kind::ConfChangeRemoveNode, removed);
    cluster.run_ticks(2);
    let node = cluster.node(removed);
    assert!(node.driver.status().removed);
    assert_eq!(node.driver.propose(vec!["x".into()]), Err(Error::Removed));
    assert_eq!(node.driver.read_index(5), Err(Error::Removed));
    // Late reports and requests neither panic nor make the removed member send anything.
    node.driver.report_persisted(u64::MAX);
    node.driver.report_applied(u64::MAX);
    node.driver.transfer_leader(leader);
    cluster.sent.clear();
    cluster.run_ticks(ELECTION_TICKS);
    assert!(
        cluster
            .sent
            .iter()
            .all(|message| message.from != Some(removed))
    );
    cluster.nodes.remove(&removed);
    cluster.propose(leader, "a");
    assert_eq!(cluster.agreed_applied_data(), ["a"]);
}

#[test]
fn removed_leader_steps_down() {
    for writes_after_removal in [false, true] {
        let mut cluster = Cluster::started(&[1, 2, 3]);
        let old_leader = cluster.leader();
        let change = change(Kind::ConfChangeRemoveNode, old_leader);
        cluster
            .node(old_leader)
            .driver
            .propose_conf_change(&change)
            .unwrap();
        if writes_after_removal {
            cluster.settle();
            let driver = &mut cluster.node(old_leader).driver;
            assert!(driver.propose(vec!["late".into()]).is_err());
        } else {
            // The write is proposed while the removal is still in flight.
            cluster
                .node(old_leader)
                .driver
                .propose(vec!["late".into()])
                .unwrap();
            cluster.settle();
        }

        let status = cluster.node(old_leader).driver.status();
        assert!(status.removed);
        assert_eq!((status.role, status.leader), (Role::Follower, 0));
        assert_eq!(cluster.node(old_leader).soft_state.unwrap().leader, 0);
        cluster.node(old_leader).driver.report_persisted(u64::MAX);

        cluster.nodes.remove(&old_leader);
        // The others forget the removed leader at once, so they elect a new one without waiting for a full timeout.
        cluster.run_ticks(12);
        let new_leader = cluster.leader();
        cluster.propose(new_leader, "a");
        assert_eq!(cluster.agreed_applied_data().last().unwrap(), "a");
        assert_eq!(cluster.node(new_leader).conf_state.voters.len(), 2);
    }
}

/// Whether the message only reports the commit index.
fn is_commit_notice(message: &Message) -> bool {
    has_type(message, MessageType::MsgApp) && message.entries.is_empty()
}

/// When the leader of two members is removed, the other must learn that the removal is committed. Until then it cannot
/// be elected without the removed member.
#[test]
fn remaining_member_of_two_learns_of_removal() {
    // In the first case, heartbeats still carry the commit index. In the second, they are lost too, and the remaining
    // member is elected with the vote of the removed one.
    let losses: [fn(&Message) -> bool; 2] = [is_commit_notice, |message| {
        is_commit_notice(message) || has_type(message, MessageType::MsgHeartbeat)
    }];
    for drops_message in losses {
        let mut cluster = Cluster::started(&[1, 2]);
        let old_leader = cluster.leader();
        let remaining = other_of_two(old_leader);
        cluster.drops_message = drops_message;
        cluster.change_membership(Kind::ConfChangeRemoveNode, old_leader);
        assert!(cluster.node(old_leader).driver.status().removed);
        assert_eq!(cluster.node(remaining).conf_state.voters, [1, 2]);
        cluster.run_ticks(ELECTION_TICKS);
        assert_eq!(cluster.node(remaining).conf_state.voters, [remaining]);
        cluster.nodes.remove(&old_leader);
        cluster.propose(remaining, "a");
        assert_eq!(cluster.agreed_applied_data(), ["a"]);
    }
}

/// The removed leader of two members must still replicate its last entries. Otherwise no leader could be elected: the
/// remaining member has the shorter log, and the other is removed.
#[test]
fn removed_leader_of_two_replicates_its_tail() {
    fn carries_late_entry(message: &Message) -> bool {
        message
            .entries
            .iter()
            .any(|entry| entry.data.as_deref() == Some(&b"late"[..]))
    }
    let mut cluster = Cluster::started(&[1, 2]);
    let old_leader = cluster.leader();
    let remaining = other_of_two(old_leader);
    // The remaining member gets the removal, but neither its commit nor the entry after it.
    cluster.drops_message = |message| {
        is_commit_notice(message)
            || carries_late_entry(message)
            || has_type(message, MessageType::MsgHeartbeat)
    };
    let driver = &mut cluster.node(old_leader).driver;
    let change = change(Kind::ConfChangeRemoveNode, old_leader);
    driver.propose_conf_change(&change).unwrap();
    driver.propose(vec!["late".into()]).unwrap();
    cluster.run_ticks(ELECTION_TICKS);
    assert!(cluster.node(old_leader).driver.status().removed);
    assert_eq!(cluster.node(remaining).conf_state.voters, [1, 2]);
    // When the network recovers, it gets both from the removed leader.
    cluster.drops_message = |_| false;
    cluster.run_ticks(ELECTION_TICKS);
    assert_eq!(cluster.node(remaining).conf_state.voters, [remaining]);
    cluster.nodes.remove(&old_leader);
    assert_eq!(cluster.agreed_applied_data(), ["late"]);
}

#[test]
fn the_last_member_can_be_removed() {
    let mut cluster = Cluster::started(&[7]);
    cluster.change_membership(Kind::ConfChangeRemoveNode, 7);
    assert!(cluster.node(7).driver.status().removed);
    assert!(cluster.node(7).conf_state.voters.is_empty());
}

#[test]
fn second_change_waits_until_first_is_applied() {
    let mut cluster = Cluster::started(&[7]);
    // The state machine rejects the first change, and does not report it as applied. So raft refuses a second one.
    cluster.node(7).rejects_conf_changes = true;
    cluster.node(7).withholds_applied_reports = true;
    cluster.change_membership(Kind::ConfChangeAddNode, 8);
    let add = change(Kind::ConfChangeAddNode, 9);
    let driver = &mut cluster.node(7).driver;
    assert_eq!(
        driver.propose_conf_change(&add),
        Err(Error::ConfChangePending)
    );
    // A change that the state machine rejected also counts as applied, so the next ones are accepted.
    cluster.node(7).withholds_applied_reports = false;
    let applied = cluster.node(7).applied;
    cluster.node(7).driver.report_applied(applied);
    cluster.change_membership(Kind::ConfChangeAddLearnerNode, 8);
    assert_eq!(cluster.node(7).conf_state.voters, [7]);
    cluster.node(7).rejects_conf_changes = false;
    cluster.change_membership(Kind::ConfChangeAddLearnerNode, 8);
    assert_eq!(cluster.node(7).conf_state.learners, [8]);
}

/// etcd's number for "update" is the number for "add learner" in raft-rs, so an update must never reach raft.
#[test]
fn member_update_leaves_raft_unchanged() {
    let mut cluster = Cluster::started(&[1, 2, 3]);
    cluster.change_membership(Kind::ConfChangeUpdateNode, 2);
    cluster.tick();
    for node in cluster.nodes.values() {
        assert_eq!(node.conf_state.voters, [1, 2, 3]);
        // Three bootstrap entries, the leader's empty entry, and the update.
        assert_eq!(node.applied, 5);
    }
}

#[test]
fn forwarded_change_keeps_etcds_bytes() {
    let mut cluster = Cluster::started(&[1, 2, 3]);
    let follower = next_member(cluster.leader());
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

/// As in etcd, a member campaigns only after it has applied all committed membership changes.
#[test]
fn unapplied_change_prevents_campaign() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    // Each member replays its three bootstrap entries, but does not report them as applied. So the term stays at 1.
    for node in cluster.nodes.values_mut() {
        node.restart();
        (node.applied, node.conf_state) = (0, Default::default());
        node.restart();
        node.withholds_applied_reports = true;
    }
    cluster.run_ticks(ELECTION_TICKS);
    for node in cluster.nodes.values_mut() {
        assert_eq!(node.driver.status().term, 1);
        node.withholds_applied_reports = false;
        node.driver.report_applied(3);
    }
    cluster.run_ticks(ELECTION_TICKS);
    cluster.leader();
}
