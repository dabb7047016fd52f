use proto::raftpb::{Message, MessageType};

use super::cluster::*;
use crate::{Config, Error, Role};

/// A cluster of three, its leader, and its followers in the order of their IDs.
fn three_members() -> (Cluster, u64, [u64; 2]) {
    let mut cluster = Cluster::started(&[1, 2, 3]);
    let leader = cluster.leader();
    let mut followers = [next_member(leader), next_member(next_member(leader))];
    followers.sort_unstable();
    (cluster, leader, followers)
}

#[test]
fn dead_leader_is_replaced_without_a_tick() {
    for (first_to_notice, shorter_log) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
        let (mut cluster, leader, followers) = three_members();
        cluster.isolated.insert(followers[shorter_log]);
        cluster.propose(leader, "a");
        cluster.isolated = [leader].into();
        for position in [first_to_notice, 1 - first_to_notice] {
            assert!(cluster.node(followers[position]).driver.report_down(leader));
            cluster.settle();
        }
        assert_eq!(
            cluster
                .node(followers[1 - shorter_log])
                .driver
                .status()
                .role,
            Role::Leader
        );
    }
}

#[test]
fn unhealthy_member_campaigns_last() {
    let (mut cluster, leader, followers) = three_members();
    cluster.isolated.insert(leader);
    cluster.node(followers[0]).driver.failover.campaigns_last = true;
    for follower in followers {
        cluster.node(follower).driver.report_down(leader);
    }
    cluster.run_ticks(2);
    assert_eq!(
        cluster.node(followers[0]).driver.status().leader,
        followers[1]
    );
}

#[test]
fn wrong_report_of_one_follower_changes_nothing() {
    let (mut cluster, leader, followers) = three_members();
    let term = cluster.node(leader).driver.status().term;
    for follower in followers {
        cluster.node(follower).driver.report_down(leader);
        cluster.run_ticks(ELECTION_TICKS);
        let status = cluster.node(follower).driver.status();
        assert_eq!((status.leader, status.term), (leader, term));
    }
}

#[test]
fn no_early_election_without_pre_vote() {
    let mut cluster = Cluster::with_config(&[1, 2, 3], |id| Config {
        pre_vote: false,
        ..Config::new(id)
    });
    cluster.run_ticks(ELECTION_TICKS);
    let leader = cluster.leader();
    assert!(!cluster.node(next_member(leader)).driver.report_down(leader));
}

/// The message with which `follower` forwards a proposal. It is not delivered. That of an etcd has no term.
fn forward(cluster: &mut Cluster, follower: u64, is_etcd: bool) -> Message {
    let driver = &mut cluster.node(follower).driver;
    driver.propose(vec!["a".into()]).unwrap();
    let mut message = driver.poll().unwrap().send.remove(0);
    assert!(has_type(&message, MessageType::MsgProp));
    message.log_term = message.log_term.filter(|_| !is_etcd);
    message
}

#[test]
fn proposal_during_a_transfer_is_returned_or_applied_once() {
    for is_etcd in [false, true] {
        for sender in 0..2 {
            let (mut cluster, leader, followers) = three_members();
            let proposal = forward(&mut cluster, followers[sender], is_etcd);
            cluster.node(leader).driver.transfer_leader(followers[0]);
            cluster.step(proposal);
            cluster.run_ticks(ELECTION_TICKS);

            assert_eq!(cluster.leader(), followers[0]);
            let returned = cluster.node(followers[sender]).returned.len();
            let applied = cluster.agreed_applied_data().len();
            assert_eq!((returned, applied), if is_etcd { (0, 1) } else { (1, 0) });
        }
    }
}

#[test]
fn proposal_of_an_earlier_term_is_only_returned() {
    for receiver in 1..=3 {
        let (mut cluster, leader, [follower, _]) = three_members();
        let mut proposal = forward(&mut cluster, follower, false);
        cluster.isolated.insert(leader);
        cluster.run_ticks(ELECTION_TICKS);
        cluster.isolated.clear();
        cluster.run_ticks(ELECTION_TICKS);

        // A deposed etcd passes it on to any member.
        proposal.to = Some(receiver);
        cluster.step(proposal);
        cluster.run_ticks(ELECTION_TICKS);
        assert_eq!(cluster.node(follower).returned, ["a"]);
        assert!(cluster.agreed_applied_data().is_empty());
    }
}

#[test]
fn deposed_leader_drops_the_proposals_of_etcd() {
    for arrives_during_transfer in [false, true] {
        let (mut cluster, leader, followers) = three_members();
        let proposal = forward(&mut cluster, followers[0], true);
        cluster.isolated.insert(leader);
        if arrives_during_transfer {
            cluster.node(leader).driver.transfer_leader(followers[0]);
        } else {
            cluster.run_ticks(ELECTION_TICKS);
        }
        cluster.step(proposal);
        for follower in followers {
            cluster.node(follower).driver.report_down(leader);
        }
        cluster.run_ticks(3);

        cluster.isolated.clear();
        cluster.run_ticks(ELECTION_TICKS);
        assert_ne!(cluster.leader(), leader);
        assert!(cluster.agreed_applied_data().is_empty());
    }
}

#[test]
fn nothing_is_forwarded_to_a_silent_leader() {
    let (mut cluster, leader, [follower, _]) = three_members();
    cluster.isolated.insert(leader);
    cluster.run_ticks(4);
    assert_eq!(
        cluster.node(follower).driver.propose(vec!["a".into()]),
        Err(Error::NoLeader)
    );
}
