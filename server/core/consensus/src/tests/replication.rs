use super::cluster::*;
use crate::{Config, Error};
use proptest::prelude::*;
use proto::raftpb::MessageType;

#[test]
fn leader_replicates_before_its_own_sync() {
    let mut cluster = Cluster::started(&[1, 2, 3]);
    let leader = cluster.leader();
    cluster.node(leader).disk_hangs = true;
    cluster.propose(leader, "a");
    // The two followers are a majority, so the entry commits. The leader cannot apply it before its own write ends.
    let status = cluster.node(leader).driver.status();
    assert!(status.commit > status.persisted);
    assert!(cluster.node(leader).applied_data.is_empty());
    let applied = cluster
        .nodes
        .values()
        .filter(|node| !node.applied_data.is_empty());
    assert!(applied.count() >= 1);
    cluster.node(leader).disk_hangs = false;
    cluster.settle();
    cluster.tick();
    assert_eq!(cluster.agreed_applied_data(), ["a"]);
}

#[test]
fn single_member_commits_only_durable_entries() {
    let mut cluster = Cluster::started(&[7]);
    cluster.node(7).disk_hangs = true;
    cluster.propose(7, "a");
    let commit = cluster.node(7).driver.status().commit;
    // Entry 1 adds the member and entry 2 starts its term. "a" is entry 3, and commits only when it is durable.
    assert_eq!(commit, 2);
    cluster.node(7).disk_hangs = false;
    cluster.settle();
    assert_eq!(cluster.agreed_applied_data(), ["a"]);
    assert_eq!(cluster.node(7).driver.status().commit, 3);
}

#[test]
fn follower_acknowledges_only_durable_entries() {
    let mut cluster = Cluster::started(&[1, 2, 3]);
    let leader = cluster.leader();
    let followers: Vec<u64> = [1, 2, 3].into_iter().filter(|id| *id != leader).collect();
    for id in &followers {
        cluster.node(*id).disk_hangs = true;
    }
    cluster.sent.clear();
    cluster.propose(leader, "a");
    cluster.run_ticks(3);
    assert!(
        !cluster
            .sent
            .iter()
            .any(|m| has_type(m, MessageType::MsgAppResp))
    );
    // The followers still respond to heartbeats.
    assert!(
        cluster
            .sent
            .iter()
            .any(|m| has_type(m, MessageType::MsgHeartbeatResp))
    );
    assert!(cluster.node(leader).applied_data.is_empty());
    // One durable follower completes the majority.
    cluster.node(followers[0]).disk_hangs = false;
    cluster.settle();
    assert_eq!(cluster.node(leader).applied_data.len(), 1);
}

#[test]
fn proposed_entries_keep_their_order() {
    let mut cluster = Cluster::started(&[1, 2, 3]);
    let leader = cluster.leader();
    let follower = next_member(leader);
    for id in [leader, follower] {
        let entries = (0..100).map(|i| format!("{id}-{i}").into()).collect();
        cluster.node(id).driver.propose(entries).unwrap();
        cluster.settle();
    }
    let expected = [leader, follower].into_iter();
    let expected: Vec<_> = expected
        .flat_map(|id| (0..100).map(move |i| format!("{id}-{i}")))
        .collect();
    cluster.tick();
    assert_eq!(cluster.agreed_applied_data(), expected);
}

#[test]
fn uncommitted_entries_are_replaced() {
    let mut cluster = Cluster::started(&[1, 2, 3]);
    let old_leader = cluster.leader();
    cluster.isolated.insert(old_leader);
    for data in ["lost", "lost", "lost"] {
        cluster.propose(old_leader, data);
    }
    cluster.run_ticks(ELECTION_TICKS);
    let new_leader = cluster.leader();
    cluster.propose(new_leader, "kept");
    cluster.isolated.clear();
    cluster.run_ticks(ELECTION_TICKS);
    assert_eq!(cluster.agreed_applied_data(), ["kept"]);
}

#[test]
fn forwarded_proposals_are_split_and_accepted_under_load() {
    let mut cluster = Cluster::with_config(&[1, 2, 3], |id| Config {
        max_size_per_msg: 500,
        max_uncommitted_bytes: 1000,
        ..Config::new(id)
    });
    cluster.run_ticks(ELECTION_TICKS);
    let leader = cluster.leader();
    let follower = [1, 2, 3].into_iter().find(|id| *id != leader).unwrap();
    let entries = |count| vec![bytes::Bytes::from(vec![1; 100]); count];
    // 900 bytes fit the leader's limit of 1000 uncommitted bytes, but another 900 do not.
    cluster.node(leader).driver.propose(entries(9)).unwrap();
    let refused = cluster.node(leader).driver.propose(entries(9));
    assert_eq!(refused, Err(Error::Overloaded));
    // Forwarded proposals are exempt from that limit, so all 9 + 20 entries are committed.
    cluster.node(follower).driver.propose(entries(20)).unwrap();
    cluster.settle();
    cluster.run_ticks(3);
    assert_eq!(cluster.agreed_applied_data().len(), 29);
}

#[test]
fn uncommitted_and_unapplied_bytes_are_bounded() {
    let mut cluster = Cluster::with_config(&[1, 2, 3], |id| Config {
        max_size_per_msg: 500,
        max_uncommitted_bytes: 1000,
        max_unpersisted_bytes: 1000,
        max_unapplied_bytes: 1000,
        max_committed_bytes_per_output: 500,
        ..Config::new(id)
    });
    cluster.run_ticks(ELECTION_TICKS);
    let leader = cluster.leader();

    // Proposals are refused while no disk writes.
    let members: Vec<u64> = vec![1, 2, 3];
    for id in &members {
        cluster.node(*id).disk_hangs = true;
    }
    let entry = || vec![bytes::Bytes::from(vec![1; 100])];
    let refused = (0..100).find_map(|_| cluster.node(leader).driver.propose(entry()).err());
    assert_eq!(refused, Some(Error::Overloaded));
    cluster.settle();

    // The disks recover, but no member reports entries as applied.
    for id in &members {
        cluster.node(*id).disk_hangs = false;
        cluster.node(*id).withholds_applied_reports = true;
    }
    cluster.run_ticks(3);
    for _ in 0..30 {
        let _ = cluster.node(leader).driver.propose(entry());
        cluster.settle();
    }
    // The driver stops handing out entries at `max_unapplied_bytes`, long before all proposals are through.
    let handed_out = cluster.node(leader).applied_data.len();
    assert!((4..=15).contains(&handed_out), "{handed_out}");

    // Once the entries are reported as applied, the driver hands out more.
    for id in &members {
        cluster.node(*id).withholds_applied_reports = false;
        let applied = cluster.node(*id).applied;
        cluster.node(*id).driver.report_applied(applied);
    }
    cluster.run_ticks(3);
    assert!(cluster.agreed_applied_data().len() > handed_out);
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 48,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    /// Members that hang, crash and are cut off apply the same entries, and lose none that were
    /// acknowledged.
    #[test]
    fn faults_lose_no_acknowledged_entry(
        seed: u64,
        // (member ID, kind of fault, ticks until the next fault)
        faults in prop::collection::vec((1u64..=3, 0u8..6, 1usize..25), 1..25),
    ) {
        let mut cluster = Cluster::with_config(&[1, 2, 3], |id| Config { seed, cache_bytes: 600, ..Config::new(id) });
        let mut acknowledged = Vec::new();
        for (step, (id, fault, ticks)) in faults.into_iter().enumerate() {
            match fault {
                0 => drop(cluster.isolated.insert(id)),
                1 => cluster.isolated.clear(),
                2 => cluster.node(id).disk_hangs = true,
                3 => cluster.nodes.values_mut().for_each(|node| node.disk_hangs = false),
                4 => cluster.node(id).restart(),
                // Lose an arbitrary part of the messages.
                _ => cluster.drops_message = |m| m.commit.unwrap_or_default() % 3 == 1,
            }
            let data = format!("{step}");
            for node in cluster.nodes.values_mut() {
                let _ = node.driver.propose(vec![data.clone().into()]);
            }
            cluster.run_ticks(ticks);
            let applied = cluster.nodes.values().any(|node| node.applied_data.contains(&data.clone().into()));
            if applied {
                acknowledged.push(data);
            }
            cluster.drops_message = |_| false;
        }

        // After all faults end, the cluster must commit again and still have every acknowledged entry.
        cluster.isolated.clear();
        cluster.nodes.values_mut().for_each(|node| node.disk_hangs = false);
        cluster.run_ticks(3 * ELECTION_TICKS);
        let leader = cluster.leader();
        cluster.propose(leader, "last");
        cluster.run_ticks(3);
        let data = cluster.agreed_applied_data();
        prop_assert_eq!(data.last().map(String::as_str), Some("last"));
        for entry in acknowledged {
            prop_assert!(data.contains(&entry), "{} is lost", entry);
        }
    }
}

#[test]
fn entry_is_acknowledged_once_unless_that_is_lost() {
    let mut cluster = Cluster::started(&[1, 2, 3]);
    let leader = cluster.leader();
    cluster.sent.clear();
    cluster.propose(leader, "a");
    let acknowledgements = cluster
        .sent
        .iter()
        .filter(|m| has_type(m, MessageType::MsgAppResp));
    assert_eq!(acknowledgements.count(), 2);
    assert_eq!(cluster.agreed_applied_data(), ["a"]);

    cluster.drops_message =
        |m| has_type(m, MessageType::MsgAppResp) && m.from == m.to.map(next_member);
    cluster.propose(leader, "b");
    cluster.drops_message = |_| false;
    cluster.tick();
    let status = cluster.node(leader).driver.status();
    assert!(
        status
            .peers
            .iter()
            .all(|peer| peer.matched == status.last_index)
    );
}
