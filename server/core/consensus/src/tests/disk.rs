use super::cluster::*;
use crate::{Config, Driver, Error, FetchRequest, Role};

#[test]
fn leader_with_hung_disk_commits_and_hands_over() {
    let mut cluster = Cluster::started(&[1, 2, 3]);
    let old_leader = cluster.leader();
    let follower = next_member(old_leader);
    cluster.node(old_leader).disk_hangs = true;
    cluster.propose(old_leader, "a");
    cluster.run_ticks(ELECTION_TICKS);
    cluster.propose(follower, "b");
    assert_eq!(cluster.node(follower).applied_data.len(), 2);

    cluster.node(old_leader).driver.transfer_leader(follower);
    cluster.run_ticks(2);
    assert_eq!(cluster.node(old_leader).driver.status().leader, follower);
    assert!(cluster.node(old_leader).applied_data.is_empty());
    cluster.node(old_leader).disk_hangs = false;
    cluster.run_ticks(2);
    assert_eq!(cluster.agreed_applied_data(), ["a", "b"]);
}

#[test]
fn leader_with_hung_disk_bounds_its_memory() {
    let config = |id| Config {
        max_unpersisted_bytes: 1000,
        ..Config::new(id)
    };
    let mut cluster = Cluster::with_config(&[1, 2, 3], config);
    cluster.run_ticks(ELECTION_TICKS);
    let leader = cluster.leader();
    cluster.node(leader).disk_hangs = true;
    for _ in 0..100 {
        cluster.propose(next_member(leader), &"x".repeat(100));
    }
    let driver = &mut cluster.node(leader).driver;
    assert!(driver.inflight_writes.bytes() < 3000);
    assert_eq!(driver.propose(vec!["x".into()]), Err(Error::Overloaded));
}

#[test]
fn tick_burst_starts_no_election() {
    let mut cluster = Cluster::started(&[1, 2, 3]);
    let leader = cluster.leader();
    let follower = next_member(leader);
    let term = cluster.node(leader).driver.status().term;
    // After a pause of its process, a follower gets many ticks without a poll in between.
    for _ in 0..1000 {
        cluster.node(follower).driver.tick();
    }
    cluster.settle();
    cluster.run_ticks(5);
    assert_eq!(cluster.node(follower).driver.status().term, term);
    assert_eq!(cluster.leader(), leader);
}

#[test]
fn entries_stay_cached_only_while_needed() {
    let mut cluster = Cluster::with_config(&[1, 2, 3], Config::new);
    cluster.run_ticks(ELECTION_TICKS);
    let leader = cluster.leader();
    let lagging = next_member(leader);
    let follower = third_member(leader, lagging);
    cluster.isolated.insert(lagging);
    // 40 entries of 60,000 bytes are over 2 MiB. Of unneeded entries, only 1 MiB stays cached.
    for i in 0..40 {
        cluster.propose(leader, &format!("{i:0>60000}"));
    }
    cluster.run_ticks(ELECTION_TICKS);
    let cached_bytes =
        |cluster: &mut Cluster, id| cluster.node(id).driver.node.store().cached_bytes();
    // The leader keeps all entries while the lagging member needs them, and so never reads from its disk.
    assert!(cached_bytes(&mut cluster, leader) > 2 << 20);
    assert!(cached_bytes(&mut cluster, follower) <= 1 << 20);
    cluster.isolated.clear();
    cluster.run_ticks(ELECTION_TICKS);
    assert!(cached_bytes(&mut cluster, leader) <= 1 << 20);
    assert_eq!(cluster.node(leader).fetches, 0);
}

/// Entries that were evicted from the cache are read from the log, both for a lagging follower and for apply.
#[test]
fn evicted_entries_are_fetched_from_the_log() {
    let config = |id| Config {
        cache_bytes: 2000,
        max_size_per_msg: 1000,
        max_committed_bytes_per_output: 1000,
        ..Config::new(id)
    };
    let mut cluster = Cluster::with_config(&[1, 2, 3], config);
    cluster.run_ticks(ELECTION_TICKS);
    let leader = cluster.leader();
    let lagging = next_member(leader);
    cluster.isolated.insert(lagging);
    for i in 0..200 {
        cluster.propose(leader, &format!("{i}"));
    }
    assert_eq!(cluster.node(leader).fetches, 0);
    assert!(cluster.node(leader).driver.node.store().cached_bytes() <= 2000);
    cluster.isolated.clear();
    cluster.run_ticks(ELECTION_TICKS);
    assert!(cluster.node(leader).fetches > 0);
    assert_eq!(cluster.agreed_applied_data().len(), 200);

    // A member that restarts with an empty state machine fetches the entries to apply them again.
    let node = cluster.node(lagging);
    (node.applied, node.applied_data, node.conf_state) = (0, Vec::new(), Default::default());
    let fetches_before = node.fetches;
    node.restart();
    cluster.run_ticks(ELECTION_TICKS);
    assert!(cluster.node(lagging).fetches > fetches_before);
    assert_eq!(cluster.agreed_applied_data().len(), 200);
}

#[test]
fn fetched_entries_must_match_written_ones() {
    let config = |id| Config {
        cache_bytes: 0,
        ..Config::new(id)
    };
    let mut cluster = Cluster::with_config(&[7], config);
    cluster.tick();
    for data in ["a", "b", "c"] {
        cluster.propose(7, data);
    }

    // Reset the state machine, so that each restart must fetch the entries from the log.
    let node = cluster.node(7);
    (node.applied, node.conf_state) = (0, Default::default());
    let poll_fetch_request = |driver: &mut Driver| -> FetchRequest {
        let mut outputs = std::iter::from_fn(|| driver.poll());
        outputs.find_map(|output| output.fetch).expect("a request")
    };

    #[derive(Debug)]
    enum FetchResponse {
        Intact,
        WrongTerm,
        FirstEntryMissing,
        NoEntries,
    }
    for (damage, is_accepted) in [
        (FetchResponse::Intact, true),
        (FetchResponse::WrongTerm, false),
        (FetchResponse::FirstEntryMissing, false),
        (FetchResponse::NoEntries, false),
    ] {
        node.restart();
        let request = poll_fetch_request(&mut node.driver);
        let mut entries = node.disk.entries[request.lo as usize - 1..].to_vec();
        match damage {
            FetchResponse::WrongTerm => entries[0].term = Some(99),
            FetchResponse::FirstEntryMissing => drop(entries.remove(0)),
            FetchResponse::NoEntries => entries.clear(),
            FetchResponse::Intact => {}
        }
        let result = node.driver.report_fetched(request, entries);
        let expected = if is_accepted {
            Ok(())
        } else {
            Err(Error::LogChanged(request.lo))
        };
        assert_eq!(result, expected, "{damage:?}");
        // A response without a pending request is ignored.
        assert_eq!(node.driver.report_fetched(request, Vec::new()), Ok(()));
    }
}

#[test]
fn commit_index_is_written_on_a_tick() {
    let mut cluster = Cluster::started(&[7]);
    cluster.propose(7, "a");
    cluster.run_ticks(2);
    let commit = cluster.node(7).driver.status().commit;
    assert_eq!(cluster.node(7).disk.hard_state.commit, Some(commit));
    // The entries are the bootstrap entry, the leader's empty entry, and "a".
    assert_eq!(commit, 3);
}

/// A driver starts from the newest entries and only the terms of the older ones. It fetches older entries on demand.
#[test]
fn driver_boots_from_tail_and_term_runs() {
    use crate::{Boot, TermRun, term_runs};
    use proto::raftpb::{ConfState, Entry, HardState};
    let entry = |index, term| Entry {
        r#type: Some(NORMAL_ENTRY),
        term: Some(term),
        index: Some(index),
        data: Some("x".into()),
    };
    // Entries 100 to 109 have term 2, and entries 110 to 120 have term 3.
    let terms = |index| (100..=120).contains(&index).then(|| 2 + index / 110);
    let boot = |first_index, applied| Boot {
        hard_state: HardState {
            term: Some(5),
            vote: Some(0),
            commit: Some(118),
        },
        conf_state: ConfState {
            voters: vec![7],
            ..ConfState::default()
        },
        applied,
        entries: (115..=120).map(|index| entry(index, 3)).collect(),
        first_index,
        last_index: 120,
        last_term: 3,
        terms: term_runs(100, 114, terms).unwrap(),
    };
    let (first_index, applied_at_boot) = (101, 105);
    let valid = boot(first_index, applied_at_boot);
    let mut driver = Driver::new(Config::new(7), valid.clone()).unwrap();
    assert_eq!(driver.node.raft.raft_log.term(100).unwrap(), 2);
    assert_eq!(driver.node.raft.raft_log.term(110).unwrap(), 3);
    assert_eq!(driver.status().commit, 118);
    // The entries between the applied index and the cached tail are fetched. Then all committed ones are applied.
    let request = driver.poll().and_then(|output| output.fetch).unwrap();
    assert_eq!((request.lo, request.hi), (106, 115));
    let fetched = (106..115).map(|index| entry(index, 2 + index / 110));
    driver.report_fetched(request, fetched.collect()).unwrap();
    let mut applied = 105;
    while let Some(output) = driver.poll() {
        applied += output.apply.len() as u64;
        driver.report_applied(applied);
    }
    assert_eq!(applied, 118);
    // The only voter elects itself on its first tick.
    driver.tick();
    assert_eq!(driver.status().role, Role::Leader);

    let invalid_boots = [
        // The log starts at 100, and the term of entry 99 is missing.
        boot(100, 105),
        // All terms before the tail are missing.
        Boot {
            terms: Vec::new(),
            ..valid.clone()
        },
        // The term runs are out of order.
        Boot {
            terms: vec![
                TermRun {
                    first: 100,
                    term: 2,
                },
                TermRun { first: 90, term: 3 },
            ],
            ..valid.clone()
        },
        // The tail has a gap.
        Boot {
            entries: vec![entry(115, 3), entry(117, 3)],
            ..valid.clone()
        },
        // The tail starts with a lower term than the entry before it.
        Boot {
            entries: vec![entry(119, 2), entry(120, 3)],
            ..valid.clone()
        },
        // The log starts at 101 and the applied index is 99, so entry 100 could never be applied.
        boot(101, 99),
    ];
    for boot in invalid_boots {
        let refused = Driver::new(Config::new(7), boot.clone()).err();
        assert!(matches!(refused, Some(Error::Boot(_))), "{boot:?}");
    }
}

/// The log is empty, as it is right after a snapshot at index 40 was received and installed.
#[test]
fn driver_boots_from_a_snapshot_alone() {
    use crate::{Boot, TermRun};
    use proto::raftpb::{ConfState, HardState};
    let boot = Boot {
        hard_state: HardState {
            term: Some(5),
            vote: Some(0),
            commit: Some(40),
        },
        conf_state: ConfState {
            voters: vec![7],
            ..ConfState::default()
        },
        applied: 40,
        entries: Vec::new(),
        first_index: 41,
        last_index: 40,
        last_term: 3,
        terms: vec![TermRun { first: 40, term: 3 }],
    };

    let mut driver = Driver::new(Config::new(7), boot.clone()).unwrap();
    assert_eq!(driver.node.raft.raft_log.last_term(), 3);
    driver.tick();
    assert_eq!(driver.status().role, Role::Leader);
    let append = driver.poll().unwrap().append.unwrap();
    assert_eq!(append.entries[0].index, Some(41));
    driver.report_persisted(append.number);
    assert_eq!(driver.status().commit, 41);

    // Each of these contradicts the snapshot at index 40 of term 3.
    let invalid_boots = [
        Boot {
            terms: Vec::new(),
            ..boot.clone()
        },
        Boot {
            last_term: 4,
            ..boot.clone()
        },
        Boot {
            applied: 39,
            ..boot.clone()
        },
        Boot {
            last_index: 39,
            ..boot
        },
    ];
    for boot in invalid_boots {
        let refused = Driver::new(Config::new(7), boot.clone()).err();
        assert!(matches!(refused, Some(Error::Boot(_))), "{boot:?}");
    }
}
