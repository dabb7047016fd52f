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
    let old = cluster.leader();
    cluster.isolated.insert(old);
    cluster.node(old).driver.read_index(1).unwrap();
    cluster.ticks(ELECTION_TICKS);
    let new = cluster.leader();
    cluster.propose(new, "a");
    assert!(cluster.node(old).reads.is_empty());
    // Asked again, it is answered by the new leader, with what was committed since.
    cluster.isolated.clear();
    cluster.ticks(3);
    cluster.node(old).driver.read_index(1).unwrap();
    cluster.settle();
    let commit = cluster.node(new).driver.status().commit;
    assert_eq!(
        cluster.node(old).reads,
        [ReadReady {
            ctx: 1,
            index: commit
        }]
    );
}

/// Otherwise a leader that was paused would take old responses as proof that it is still the leader, for all pending
/// reads.
#[test]
fn old_heartbeat_responses_confirm_no_retried_read() {
    let mut cluster = Cluster::started(&[1, 2, 3]);
    let old = cluster.leader();
    let others = [old % 3 + 1, (old + 1) % 3 + 1];
    let sent = |cluster: &Cluster, kind| -> Vec<Message> {
        cluster
            .sent
            .iter()
            .filter(|message| has_type(message, kind))
            .cloned()
            .collect()
    };
    cluster.sent.clear();
    cluster.node(others[0]).driver.read_index(1).unwrap();
    cluster.settle();
    assert_eq!(cluster.node(others[0]).reads.len(), 1);
    let responses = sent(&cluster, MessageType::MsgHeartbeatResp);
    cluster.isolated.insert(old);
    cluster.node(others[0]).driver.read_index(1).unwrap();
    cluster.settle();
    let requests = sent(&cluster, MessageType::MsgReadIndex);
    assert_eq!((responses.len(), requests.len()), (2, 2));

    for _ in 0..ELECTION_TICKS {
        for id in others {
            cluster.node(id).driver.tick(0);
        }
        cluster.settle();
    }
    let new = cluster.leader();
    cluster.propose(new, "a");
    cluster.node(old).driver.read_index(2).unwrap();
    cluster.settle();
    for message in requests.into_iter().skip(1).chain(responses) {
        cluster.step(message);
    }
    cluster.settle();
    assert!(cluster.node(old).reads.is_empty());
}

#[test]
fn reads_wait_for_leaders_first_commit() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    for id in 1..=3 {
        cluster.node(id).driver.read_index(id).unwrap();
    }
    // The new leader's first entry gets lost, again and again.
    cluster.drops_message = |m: &Message| has_type(m, MessageType::MsgApp) && !m.entries.is_empty();
    cluster.ticks(25);
    let leader = cluster.leader();
    assert!(cluster.nodes.values().all(|node| node.reads.is_empty()));
    cluster.drops_message = |_| false;
    cluster.ticks(ELECTION_TICKS);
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
    // What earlier terms have committed is known with the first commit of its own.
    cluster.node(7).disk_hangs = true;
    cluster.ticks(1);
    assert_eq!(cluster.node(7).driver.status().role, Role::Leader);
    assert!(!cluster.node(7).driver.reads_alone());
    cluster.node(7).disk_hangs = false;
    cluster.settle();
    assert!(cluster.node(7).driver.reads_alone());

    cluster.change(Kind::ConfChangeAddLearnerNode, 9);
    cluster.join(9);
    cluster.ticks(5);
    assert!(cluster.node(7).driver.reads_alone());
    assert!(!cluster.node(9).driver.reads_alone());
    cluster.change(Kind::ConfChangeAddNode, 9);
    cluster.ticks(3);
    assert!(!cluster.node(7).driver.reads_alone());
    cluster.change(Kind::ConfChangeRemoveNode, 9);
    cluster.ticks(3);
    assert!(cluster.node(7).driver.reads_alone());
    cluster.change(Kind::ConfChangeRemoveNode, 7);
    cluster.ticks(3);
    assert!(!cluster.node(7).driver.reads_alone());
}
