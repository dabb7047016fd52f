use super::cluster::*;
use crate::{ReadReady, Role};
use proto::raftpb::{ConfChangeType as Kind, Message, MessageType};

#[test]
fn read_index_covers_committed_entries() {
    for members in [&[7][..], &[1, 2, 3]] {
        let mut cluster = Cluster::started(members);
        let leader = cluster.leader();
        cluster.propose(leader, "a");
        let commit = cluster.node(leader).driver.status().commit;
        // Each member reads with its own context, and gets the leader's commit index.
        for (ctx, &id) in (500..).zip(members) {
            cluster.node(id).driver.read_index(ctx).unwrap();
            cluster.settle();
            let expected = ReadReady { ctx, index: commit };
            assert_eq!(cluster.node(id).reads, [expected]);
        }
    }
}

#[test]
fn leader_without_quorum_confirms_no_read() {
    let mut cluster = Cluster::started(&[1, 2, 3]);
    let old_leader = cluster.leader();
    cluster.isolated.insert(old_leader);
    cluster.node(old_leader).driver.read_index(1).unwrap();
    cluster.run_ticks(ELECTION_TICKS);
    let new_leader = cluster.leader();
    cluster.propose(new_leader, "a");
    assert!(cluster.node(old_leader).reads.is_empty());
    // After the partition heals, the new leader answers the retried read with an index that covers its write.
    cluster.isolated.clear();
    cluster.run_ticks(3);
    cluster.node(old_leader).driver.read_index(1).unwrap();
    cluster.settle();
    let commit = cluster.node(new_leader).driver.status().commit;
    assert_eq!(
        cluster.node(old_leader).reads,
        [ReadReady {
            ctx: 1,
            index: commit
        }]
    );
}

/// A paused leader must not take old heartbeat responses as proof that it is still the leader. Otherwise it would
/// confirm all its pending reads with a stale index.
#[test]
fn old_heartbeat_responses_confirm_no_retried_read() {
    let mut cluster = Cluster::started(&[1, 2, 3]);
    let old_leader = cluster.leader();
    let followers = [
        next_member(old_leader),
        next_member(next_member(old_leader)),
    ];
    let sent_of_type = |cluster: &Cluster, kind| -> Vec<Message> {
        cluster
            .sent
            .iter()
            .filter(|message| has_type(message, kind))
            .cloned()
            .collect()
    };
    // A follower reads successfully. Keep the heartbeat responses that confirmed the read.
    cluster.sent.clear();
    cluster.node(followers[0]).driver.read_index(1).unwrap();
    cluster.settle();
    assert_eq!(cluster.node(followers[0]).reads.len(), 1);
    let responses = sent_of_type(&cluster, MessageType::MsgHeartbeatResp);
    // The follower retries with the same context, but the leader is cut off and does not get the request.
    cluster.isolated.insert(old_leader);
    cluster.node(followers[0]).driver.read_index(1).unwrap();
    cluster.settle();
    let requests = sent_of_type(&cluster, MessageType::MsgReadIndex);
    assert_eq!((responses.len(), requests.len()), (2, 2));

    // Only the followers tick, as if the old leader were paused. They elect a new leader, which commits a write.
    for _ in 0..ELECTION_TICKS {
        for id in followers {
            cluster.node(id).driver.tick();
        }
        cluster.settle();
    }
    let new_leader = cluster.leader();
    cluster.propose(new_leader, "a");
    // The old leader resumes with a read of its own, and then receives the retry and the old responses.
    cluster.node(old_leader).driver.read_index(2).unwrap();
    cluster.settle();
    for message in requests.into_iter().skip(1).chain(responses) {
        cluster.step(message);
    }
    cluster.settle();
    assert!(cluster.node(old_leader).reads.is_empty());
}

#[test]
fn reads_wait_for_leaders_first_commit() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    for id in 1..=3 {
        cluster.node(id).driver.read_index(id).unwrap();
    }
    // Drop all entries, so that the elected leader cannot commit the first entry of its term.
    cluster.drops_message = |m: &Message| has_type(m, MessageType::MsgApp) && !m.entries.is_empty();
    cluster.run_ticks(25);
    let leader = cluster.leader();
    assert!(cluster.nodes.values().all(|node| node.reads.is_empty()));
    // Once that entry is committed, all reads are answered. It has index 4, after the three bootstrap entries.
    cluster.drops_message = |_| false;
    cluster.run_ticks(ELECTION_TICKS);
    assert_eq!(cluster.leader(), leader);
    for (id, node) in &cluster.nodes {
        assert_eq!(node.reads.len(), 1, "{id}");
        assert_eq!(node.reads[0].ctx, *id);
        assert!(node.reads[0].index >= 4);
    }
}

#[test]
fn single_voter_skips_read_index_round() {
    let mut cluster = Cluster::new(&[7]);
    assert!(!cluster.node(7).driver.reads_alone());
    // A new leader knows what earlier terms committed only after its own first commit, which the hung disk delays.
    cluster.node(7).disk_hangs = true;
    cluster.run_ticks(1);
    assert_eq!(cluster.node(7).driver.status().role, Role::Leader);
    assert!(!cluster.node(7).driver.reads_alone());
    cluster.node(7).disk_hangs = false;
    cluster.settle();
    assert!(cluster.node(7).driver.reads_alone());

    // A learner does not end the shortcut, and cannot use it itself.
    cluster.change_membership(Kind::ConfChangeAddLearnerNode, 9);
    cluster.join(9);
    cluster.run_ticks(5);
    assert!(cluster.node(7).driver.reads_alone());
    assert!(!cluster.node(9).driver.reads_alone());
    // A second voter ends the shortcut until it is removed again.
    cluster.change_membership(Kind::ConfChangeAddNode, 9);
    cluster.run_ticks(3);
    assert!(!cluster.node(7).driver.reads_alone());
    cluster.change_membership(Kind::ConfChangeRemoveNode, 9);
    cluster.run_ticks(3);
    assert!(cluster.node(7).driver.reads_alone());
    // A removed member cannot use the shortcut.
    cluster.change_membership(Kind::ConfChangeRemoveNode, 7);
    cluster.run_ticks(3);
    assert!(!cluster.node(7).driver.reads_alone());
}
