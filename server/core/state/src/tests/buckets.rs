//! Tests of export and import: the exported rows are those that etcd would store, and importing them restores the
//! original state.

use mvcc::{MemSnapshot, View};
use proto::{etcdserverpb::DeleteRangeRequest, membershippb::DowngradeInfoSetRequest};
use rand::{Rng, SeedableRng, rngs::StdRng};

use super::*;
use crate::{
    BucketRow, BucketSink, BucketSource, CopyError, MemberChange, export, import, v2_store,
};

type Row = (Bytes, Bytes);

/// Buckets with their rows.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Buckets {
    pub buckets: Vec<(String, Vec<Row>)>,
}

impl Buckets {
    pub fn of(engine_snapshot: &MemSnapshot) -> Self {
        let mut buckets = Self::default();
        export(engine_snapshot, &mut buckets).unwrap();
        buckets
    }

    fn rows_mut(&mut self, name: &str) -> &mut Vec<Row> {
        let (_, rows) = self
            .buckets
            .iter_mut()
            .find(|(bucket, _)| bucket == name)
            .unwrap();
        rows
    }

    /// Inserts or replaces a row, and keeps the bucket sorted.
    fn set(&mut self, bucket: &str, key: &[u8], value: &[u8]) {
        let rows = self.rows_mut(bucket);
        rows.retain(|(existing, _)| existing != key);
        rows.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
        rows.sort();
    }

    /// One line for each row, as `bucket key = value`, with unprintable bytes escaped.
    fn lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for (name, rows) in &self.buckets {
            for (key, value) in rows {
                let key = key.escape_ascii();
                let value = value.escape_ascii();
                lines.push(format!("{name} {key} = {value}"));
            }
        }
        lines
    }
}

impl BucketSink for Buckets {
    type Error = String;

    fn begin_bucket(&mut self, name: &str) -> Result<(), String> {
        assert!(self.buckets.last().is_none_or(|(last, _)| &last[..] < name));
        self.buckets.push((name.to_owned(), Vec::new()));
        Ok(())
    }

    fn add_row(&mut self, key: &[u8], value: &[u8]) -> Result<(), String> {
        let (_, rows) = self.buckets.last_mut().ok_or("no bucket")?;
        assert!(rows.last().is_none_or(|(last, _)| &last[..] < key));
        rows.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
        Ok(())
    }
}

impl BucketSource for Buckets {
    type Error = String;

    fn buckets(&self) -> Result<Vec<Vec<u8>>, String> {
        Ok(self
            .buckets
            .iter()
            .map(|(name, _)| name.clone().into_bytes())
            .collect())
    }

    fn rows(&self, bucket: &[u8]) -> Result<impl Iterator<Item = BucketRow<String>>, String> {
        Ok(self
            .buckets
            .iter()
            .filter(move |(name, _)| name.as_bytes() == bucket)
            .flat_map(|(_, rows)| rows.iter().cloned().map(Ok)))
    }
}

pub(super) fn import_into_new_engine(
    buckets: &Buckets,
) -> Result<Arc<MemEngine>, CopyError<String>> {
    let engine = Arc::new(MemEngine::default());
    import(&*engine, buckets)?;
    assert_eq!(engine.unflushed_batches(), 0, "the import is not durable");
    Ok(engine)
}

pub(super) fn snapshot(machine: &Machine<MemEngine>) -> MemSnapshot {
    machine.published().view.snapshot().clone()
}

/// All rows of a state, except for those that depend on how entries were batched. `all_rows` omits the store's peak
/// size, and this omits the families whose rows are cut differently by an import.
fn comparable_rows(machine: &Machine<MemEngine>) -> Vec<(Family, Bytes, Bytes)> {
    all_rows(machine.engine())
        .into_iter()
        .filter(|(family, ..)| ![Family::Count, Family::ChangeIndex].contains(family))
        .collect()
}

pub(super) fn finish_compaction(machine: &mut Machine<MemEngine>) {
    while machine.compaction_pending() {
        machine.compaction_step().unwrap();
    }
}

/// The expected rows were read from an etcd 3.7.3 after the same requests. Only IDs and URLs were replaced.
#[test]
fn exported_rows_match_etcd() {
    let mut machine = open_machine(&Arc::new(MemEngine::default()));
    let mut log = sample_log();
    // Extend the sample log by a lease with a key, a learner whose URL needs escaping, an alarm and a downgrade.
    log.grant(0x7ee1, 600);
    log.put("l", "x", 0x7ee1);
    log.append_conf_change(members::add(
        60,
        &Member {
            peer_urls: vec!["http://h:1/?a=1&b=<x>".to_owned()],
            is_learner: true,
            ..member(5)
        },
    ));
    log.alarm(AlarmAction::Activate, AlarmType::Corrupt);
    log.append_request(InternalRaftRequest {
        downgrade_info_set: Some(DowngradeInfoSetRequest {
            enabled: true,
            ver: "3.6.0".to_owned(),
        }),
        ..InternalRaftRequest::default()
    });

    apply_pending(&mut machine, &log);
    finish_compaction(&mut machine);
    let buckets = Buckets::of(&snapshot(&machine));
    let names: Vec<&str> = buckets.buckets.iter().map(|(name, _)| &name[..]).collect();
    assert_eq!(
        names,
        [
            "alarm",
            "auth",
            "authRoles",
            "authUsers",
            "cluster",
            "key",
            "lease",
            "members",
            "members_removed",
            "meta"
        ]
    );

    // Numbers are 8 bytes, big-endian. A revision is `<main>_<sub>`, with a final `t` for a tombstone.
    let zeros = r"\x00".repeat(8);
    let number = |n: u8| format!(r"{}\x{n:02x}", r"\x00".repeat(7));
    let compacted = format!("{}_{zeros}", number(4));
    let key_row = |main: u8, value: &str| format!("key {}_{zeros} = {value}", number(main));
    let index = log.entries.len() as u8;
    assert_eq!(
        buckets.lines(),
        [
            // An `AlarmMember` in protobuf: member 1, type 2 (CORRUPT).
            r"alarm \x08\x01\x10\x02 = ".to_owned(),
            format!("auth authRevision = {}", number(1)),
            "cluster clusterVersion = 3.7.0".to_owned(),
            r#"cluster downgrade = {\"target-version\":\"3.6.0\",\"enabled\":true}"#.to_owned(),
            // Each value is a `KeyValue` in protobuf: key, create and mod revision, version, value, and lease. Revision
            // 6 has the tombstones ("t") of the revocation that deleted "a" and "b".
            key_row(2, r"\n\x01a\x10\x02\x18\x02 \x01*\x0110\x07"),
            key_row(3, r"\n\x01b\x10\x03\x18\x03 \x01*\x0110\x07"),
            key_row(4, r"\n\x01c\x10\x04\x18\x04 \x01*\x011"),
            key_row(5, r"\n\x01d\x10\x05\x18\x05 \x01*\x011"),
            format!(r"key {}_{zeros}t = \n\x01a", number(6)),
            format!(r"key {}_{}t = \n\x01b", number(6), number(1)),
            key_row(7, r"\n\x01e\x10\x07\x18\x07 \x01*\x011"),
            key_row(8, r"\n\x01l\x10\x08\x18\x08 \x01*\x01x0\xe1\xfd\x01"),
            r"lease \x00\x00\x00\x00\x00\x00~\xe1 = \x08\xe1\xfd\x01\x10\xd8\x04".to_owned(),
            concat!(
                r#"members 1 = {\"id\":1,\"peerURLs\":[\"http://10.0.0.1:2380\"],"#,
                r#"\"name\":\"one\",\"clientURLs\":[\"http://c\"]}"#
            )
            .to_owned(),
            r#"members 3 = {\"id\":3,\"peerURLs\":[\"http://10.0.0.3:2380\"]}"#.to_owned(),
            concat!(
                r#"members 5 = {\"id\":5,"#,
                r#"\"peerURLs\":[\"http://h:1/?a=1\\u0026b=\\u003cx\\u003e\"],"#,
                r#"\"isLearner\":true}"#
            )
            .to_owned(),
            "members_removed 2 = removed".to_owned(),
            r#"meta confState = {\"voters\":[1,3],\"learners\":[5],\"auto_leave\":false}"#
                .to_owned(),
            format!(r"meta consistent_index = {}", number(index)),
            format!("meta finishedCompactRev = {compacted}"),
            format!("meta scheduledCompactRev = {compacted}"),
            "meta storageVersion = 3.7.0".to_owned(),
            format!("meta term = {}", number(2)),
        ]
    );
}

/// Appends a random request; some will be rejected. `revision` is the store's current one, the limit for a compaction.
fn append_random_entry(log: &mut Log, rng: &mut StdRng, revision: i64) {
    let key = |rng: &mut StdRng| format!("k{}", rng.random_range(0..20));
    // The arms share 20 equally likely cases. Lease IDs are 1 to 4, and 100 to 102 are request IDs.
    match rng.random_range(0..20) {
        0..9 => {
            let lease = if rng.random_bool(0.3) {
                rng.random_range(1..5)
            } else {
                0
            };
            // Most values are short, and one in ten is long.
            let value = "v".repeat(if rng.random_bool(0.1) { 2000 } else { 3 });
            log.put(&key(rng), &value, lease);
        }
        9..12 => {
            let (key, end) = (key(rng), key(rng));
            log.append_request(InternalRaftRequest {
                delete_range: Some(DeleteRangeRequest {
                    key: key.into(),
                    range_end: end.into(),
                    prev_kv: false,
                }),
                ..InternalRaftRequest::default()
            });
        }
        12 | 13 => {
            log.grant(rng.random_range(1..5), rng.random_range(1..99));
        }
        14 => {
            log.revoke(rng.random_range(1..5));
        }
        15 => {
            log.compact(rng.random_range(1..=revision));
        }
        16 => {
            let id = rng.random_range(1..8);
            let member = Member {
                is_learner: rng.random_bool(0.5),
                ..member(id)
            };
            log.append_conf_change(members::add(100, &member));
        }
        17 => {
            // Member 1 is the one under test, so it is never removed.
            log.append_conf_change(members::remove(101, rng.random_range(2..8)));
        }
        18 => {
            let action = if rng.random_bool(0.3) {
                AlarmAction::Activate
            } else {
                AlarmAction::Deactivate
            };
            log.alarm(action, AlarmType::Nospace);
        }
        _ => {
            log.append_conf_change(members::promote(102, rng.random_range(1..8)));
        }
    }
}

/// Everything that readers can observe of a state.
fn observations(view: &View<MemSnapshot>) -> Vec<String> {
    let mut observations = Vec::new();
    for revision in view.compact_revision().max(1)..=view.revision() {
        let all_keys = RangeRequest {
            key: Bytes::from_static(&[0]),
            range_end: Bytes::from_static(&[0]),
            revision,
            ..RangeRequest::default()
        };
        let count_of_subrange = RangeRequest {
            key: "k12".into(),
            range_end: "k4".into(),
            count_only: true,
            ..all_keys.clone()
        };
        observations.push(format!("{:?}", view.range(&all_keys)));
        observations.push(format!("{:?}", view.range(&count_of_subrange)));
        observations.push(format!("{:?}", view.hash_kv(revision)));
    }
    // The compact revision is -1 before the first compaction.
    let from = view.compact_revision().max(0);
    let history = view.history(mvcc::Revision::start(from), usize::MAX, |_, _| {
        mvcc::Selection::EventWithPrevious
    });
    observations.push(format!("{history:?}"));
    for lease in 1..5 {
        observations.push(format!("{:?}", view.lease_keys(lease)));
    }
    let statistics = (view.key_count(), view.size_in_use(), view.revision());
    observations.push(format!("{statistics:?}"));
    observations
}

#[test]
fn imported_state_continues_like_its_source() {
    for seed in 0..40 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut log = Log::default();
        for change in members::bootstrap_changes(&[member(1), member(2), member(3)]) {
            log.append_conf_change(change);
        }
        let mut leader = open_machine(&Arc::new(MemEngine::default()));
        let mut follower = open_machine(&Arc::new(MemEngine::default()));
        apply_pending(&mut leader, &log);
        apply_pending(&mut follower, &log);
        let lessor = follower.lessor();

        // The leader applies random entries. The follower keeps up partly in even rounds, and not at all in odd ones.
        for round in 0..4 {
            for _ in 0..rng.random_range(0..60) {
                let revision = leader.published().view.revision();
                append_random_entry(&mut log, &mut rng, revision);
                if rng.random_bool(0.8) {
                    apply_pending(&mut leader, &log);
                }
                if rng.random_bool(0.05) {
                    finish_compaction(&mut leader);
                }
                if rng.random_bool(0.3) && round % 2 == 0 {
                    apply_pending(&mut follower, &log);
                }
            }
            apply_pending(&mut leader, &log);

            // The follower installs the leader's state, as it would from a snapshot.
            let exported = Buckets::of(&snapshot(&leader));
            let engine = import_into_new_engine(&exported).unwrap();
            let before = follower.published();
            let replaced = follower.replace(Arc::clone(&engine), NOW).unwrap();
            assert!(!replaced.removed_self);

            // The reported changes must turn the follower's previous members into the leader's.
            let mut members = crate::Members::clone(&before.members);
            for change in &replaced.members {
                members.apply(change);
            }

            let expected = leader.published();
            let published = follower.published();
            let list = |members: &crate::Members| members.iter().cloned().collect::<Vec<_>>();
            assert_eq!(list(&members), list(&expected.members));
            assert_eq!(published.members, expected.members);
            assert_eq!(published.alarms, expected.alarms);
            assert_eq!(published.applied, expected.applied);
            assert_eq!(published.cluster_version, expected.cluster_version);
            assert_eq!(follower.conf_state(), leader.conf_state());
            // The follower still has the same lessor, now with the leader's leases.
            assert!(Arc::ptr_eq(&lessor, &follower.lessor()));
            assert_eq!(
                lessor.lock().unwrap().ids(),
                leader.lessor().lock().unwrap().ids()
            );

            // Compare with a reopened copy of the leader, which loses no batch. Like the follower, it has no cached
            // compaction hashes.
            let reopened = open_machine(&Arc::new(leader.engine().crash(usize::MAX)));
            let expected = observations(&reopened.published().view);
            assert_eq!(observations(&published.view), expected, "seed {seed}");
            assert_eq!(Buckets::of(&snapshot(&follower)), exported);
            if !leader.compaction_pending() {
                assert_eq!(
                    comparable_rows(&follower),
                    comparable_rows(&leader),
                    "seed {seed}"
                );
            }
        }

        // From the imported state on, both members must give the same replies and end with the same rows.
        for _ in 0..30 {
            let revision = leader.published().view.revision();
            append_random_entry(&mut log, &mut rng, revision);
            let leader_replies = apply_pending(&mut leader, &log);
            assert_eq!(apply_pending(&mut follower, &log), leader_replies);
        }

        finish_compaction(&mut leader);
        finish_compaction(&mut follower);
        assert_eq!(
            comparable_rows(&follower),
            comparable_rows(&leader),
            "seed {seed}"
        );
    }
}

#[test]
fn older_or_damaged_state_replaces_nothing() {
    let mut machine = open_machine(&Arc::new(MemEngine::default()));
    let log = sample_log();
    apply(&mut machine, &log.entries[..10]);
    let older_engine = import_into_new_engine(&Buckets::of(&snapshot(&machine))).unwrap();
    apply_pending(&mut machine, &log);
    let complete = Buckets::of(&snapshot(&machine));
    let rows = all_rows(machine.engine());

    // A state that ends at an earlier entry is refused.
    let error = machine
        .replace(older_engine, NOW)
        .err()
        .unwrap()
        .to_string();
    assert!(
        error.contains("ends at entry 10, and this one at"),
        "{error}"
    );

    // A state with an undecodable lease is refused too. Neither attempt changes any row.
    let damaged_engine = import_into_new_engine(&complete).unwrap();
    let mut batch = mvcc::WriteBatch::default();
    batch.put(Family::Lease, &b"x"[..], &b"\xff"[..]);
    damaged_engine.write(batch).unwrap();
    assert!(machine.replace(damaged_engine, NOW).is_err());
    assert_eq!(all_rows(machine.engine()), rows);

    // A state that ends at the same entry is accepted, and changes no member.
    let replacement = machine
        .replace(import_into_new_engine(&complete).unwrap(), NOW)
        .unwrap();
    assert!(replacement.members.is_empty());
}

#[test]
fn replaced_state_reports_own_removal() {
    let mut leader = open_machine(&Arc::new(MemEngine::default()));
    let mut log = Log::default();
    for change in members::bootstrap_changes(&[member(1), member(2), member(3)]) {
        log.append_conf_change(change);
    }
    let bootstrap = log.entries.clone();

    // The leader removes member 1, changes the URL of member 3, and adds learner 4. 50 to 52 are request IDs.
    log.append_conf_change(members::remove(50, 1));
    log.append_conf_change(members::update(
        51,
        &Member {
            peer_urls: vec!["http://elsewhere".to_owned()],
            ..member(3)
        },
    ));
    log.append_conf_change(members::add(
        52,
        &Member {
            is_learner: true,
            ..member(4)
        },
    ));
    apply_pending(&mut leader, &log);

    // Member 1 has applied only the bootstrap, and learns of these changes from the leader's state.
    let mut removed_member = open_machine(&Arc::new(MemEngine::default()));
    apply(&mut removed_member, &bootstrap);
    let engine = import_into_new_engine(&Buckets::of(&snapshot(&leader))).unwrap();
    let replaced = removed_member.replace(engine, NOW).unwrap();
    assert!(replaced.removed_self);

    let kinds: Vec<String> = replaced
        .members
        .iter()
        .map(|change| match change {
            MemberChange::Add(member) => format!("add {}", member.id),
            MemberChange::Remove(id) => format!("remove {id}"),
            MemberChange::Update(member) => format!("update {}", member.id),
            MemberChange::Promote(id) => format!("promote {id}"),
        })
        .collect();
    assert_eq!(kinds, ["remove 1", "update 3", "add 4"]);
}

#[test]
fn invalid_buckets_are_refused_with_advice() {
    let mut machine = open_machine(&Arc::new(MemEngine::default()));
    apply_pending(&mut machine, &sample_log());
    let complete = Buckets::of(&snapshot(&machine));

    // Imports the buckets after `change`. The error must contain `expected`; "" means that the import must succeed.
    let check = |change: &dyn Fn(&mut Buckets), expected: &str| {
        let mut buckets = complete.clone();
        change(&mut buckets);
        match import_into_new_engine(&buckets) {
            Ok(_) => assert!(expected.is_empty(), "{expected}"),
            Err(error) => {
                let text = error.to_string();
                assert!(!expected.is_empty() && text.contains(expected), "{text}");
            }
        }
    };
    let set_row = |bucket: &'static str, key: &'static [u8], value: &'static [u8]| {
        move |buckets: &mut Buckets| buckets.set(bucket, key, value)
    };
    let add_bucket = |name: &'static str, rows: Vec<Row>| {
        move |buckets: &mut Buckets| buckets.buckets.push((name.to_owned(), rows.clone()))
    };

    let row = (Bytes::from("a"), Bytes::from("b"));
    let accepted = "";
    check(&|_| {}, accepted);
    // An unknown bucket is accepted only if it is empty, or if it is the bucket of etcd's own tests.
    check(&add_bucket("test", vec![row.clone()]), accepted);
    check(&add_bucket("later", vec![]), accepted);
    check(&add_bucket("later", vec![row]), "bucket \"later\" has rows");
    check(&set_row("meta", b"a new row", b"1"), accepted);
    check(&set_row("auth", b"authEnabled", b"\x01"), accepted);
    check(&set_row("auth", b"authRevision", b"\x01"), "no 8 bytes");
    check(
        &set_row("authUsers", b"ann", b"\xff"),
        "a row of bucket authUsers",
    );
    check(
        &set_row("authRoles", b"r", b"\xff"),
        "a row of bucket authRoles",
    );
    check(&set_row("meta", b"term", b"1"), "no number of 8 bytes");
    check(&set_row("meta", b"confState", b"{"), "no JSON");
    // This row holds Cairn's own counters, so no export contains it.
    check(&set_row("meta", b"cairn_store", b""), "export writes none");
    check(&set_row("meta", b"storageVersion", b"3.6.0"), accepted);
    check(
        &set_row("meta", b"storageVersion", b"3.8.0"),
        "run a newer one",
    );
    check(
        &set_row("cluster", b"clusterVersion", b"3.8.0"),
        "says 3.8.0",
    );
    check(
        &set_row("cluster", b"clusterVersion", b"new"),
        "is no version",
    );
    check(&set_row("cluster", b"downgrade", b"no"), "bucket cluster");
    // The key names lease 0, but the value is the protobuf of lease 9.
    check(&set_row("lease", &[0; 8], b"\x08\x09"), "of another lease");
    check(&set_row("lease", &[0; 8], b"\xff"), "bucket lease");
    check(&set_row("alarm", b"\xff", b""), "bucket alarm");
    // The key names member 0xa, which is 10.
    check(
        &set_row("members", b"a", b"{\"id\":11}"),
        "of another member",
    );
    check(&set_row("members", b"a", b""), "bucket members");
    check(
        &set_row("members_removed", b"x", b""),
        "bucket members_removed",
    );
    check(&set_row("key", b"k", b""), "bucket key");
    check(
        &|buckets| buckets.rows_mut("key").reverse(),
        "it is out of order",
    );
    // Older databases are accepted: that of etcd 3.5 has no storage version, and that of 3.4 no term or members either.
    check(
        &|buckets| {
            buckets
                .rows_mut("meta")
                .retain(|(key, _)| key == "consistent_index");
            buckets
                .buckets
                .retain(|(name, _)| !name.starts_with("members"));
        },
        accepted,
    );
}

/// The expected paths and values are those that etcd 3.7.3 writes into its v2 store.
#[test]
fn v2_store_lists_members() {
    let mut machine = open_machine(&Arc::new(MemEngine::default()));
    apply_pending(&mut machine, &sample_log());
    let text = v2_store(&machine.published());
    let store: serde_json::Value = serde_json::from_slice(&text).unwrap();
    let node_at = |path: &str| {
        let mut node = &store["Root"];
        for part in path.split('/').skip(1) {
            node = &node["Children"][part];
        }
        assert_eq!(node["Path"], path);
        // Go's zero time means that a node never expires.
        assert_eq!(node["ExpireTime"], "0001-01-01T00:00:00Z");
        node
    };

    assert_eq!(
        node_at("/0/members/1/raftAttributes")["Value"],
        r#"{"peerURLs":["http://10.0.0.1:2380"]}"#
    );
    assert_eq!(
        node_at("/0/members/1/attributes")["Value"],
        r#"{"name":"one","clientURLs":["http://c"]}"#
    );
    let files = node_at("/0/members/3")["Children"].as_object().unwrap();
    assert_eq!(
        files.len(),
        1,
        "member 3 has not started, so it has no attributes"
    );
    assert!(node_at("/0/removed_members/2")["Children"].is_null());
    assert_eq!(node_at("/0/version")["Value"], "3.7.0");
    // Five files were written: two for member 1, and one each for member 3, the removed member and the version.
    assert_eq!(store["CurrentIndex"], 5);
    assert_eq!(node_at("/0/version")["CreatedIndex"], 5);
    let events = &store["WatcherHub"]["EventHistory"]["Queue"];
    // The event history is empty, but has its full capacity.
    assert_eq!(events["Events"].as_array().unwrap().len(), 1000);
}
