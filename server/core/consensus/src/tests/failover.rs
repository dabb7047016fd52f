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
    cluster.node(followers[0]).driver.failover.is_unhealthy = true;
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

#[test]
fn proposals_forwarded_during_a_transfer_are_applied_once() {
    let (mut cluster, leader, followers) = three_members();
    cluster.node(leader).driver.transfer_leader(followers[0]);
    for follower in followers {
        cluster
            .node(follower)
            .driver
            .propose(vec!["a".into()])
            .unwrap();
    }
    cluster.run_ticks(ELECTION_TICKS);
    assert_eq!(cluster.leader(), followers[0]);
    assert_eq!(cluster.agreed_applied_data(), ["a", "a"]);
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
