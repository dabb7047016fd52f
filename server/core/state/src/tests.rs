//! Tests of the state machine on the in-memory engine: what entries do, and that a crash at any point followed by a
//! replay of the log ends in the same state.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use mvcc::{Engine, Family, MemEngine, Read};
use prost::Message;
use proto::{
    etcdserverpb::{
        AlarmRequest, AlarmType, CompactionRequest, InternalRaftRequest, LeaseGrantRequest,
        LeaseRevokeRequest, PutRequest, RangeRequest, RequestHeader, TxnRequest,
        alarm_request::AlarmAction,
    },
    membershippb::{Attributes, ClusterMemberAttrSetRequest, ClusterVersionSetRequest},
    raftpb::{ConfChange, Entry, EntryType},
};

use crate::{Error, Fatal, Machine, Member, Options, Outcome, Reply, Version, members};

mod auth;
mod buckets;
mod large;
mod replay;

const NOW: Duration = Duration::from_secs(100);
const NO_LEASE: i64 = 0;

fn options(quota_bytes: i64) -> Options {
    Options {
        member_id: 1,
        quota_bytes,
        max_learners: 1,
        min_lease_ttl: 2,
    }
}

fn open_machine(engine: &Arc<MemEngine>) -> Machine<MemEngine> {
    let default_quota = 0;
    Machine::open(Arc::clone(engine), options(default_quota)).unwrap()
}

fn member(id: u64) -> Member {
    Member {
        id,
        peer_urls: vec![format!("http://10.0.0.{id}:2380")],
        ..Member::default()
    }
}

/// A raft log under construction. Each method appends an entry and returns its index.
#[derive(Default)]
struct Log {
    entries: Vec<Entry>,
}

impl Log {
    fn append(&mut self, kind: EntryType, data: Vec<u8>) -> u64 {
        let index = self.entries.len() as u64 + 1;
        self.entries.push(Entry {
            r#type: Some(kind as i32),
            term: Some(2),
            index: Some(index),
            data: Some(data.into()),
        });
        index
    }

    /// Appends a request whose ID is its index, so that the returned index also finds its reply.
    fn append_request(&mut self, request: InternalRaftRequest) -> u64 {
        let request = InternalRaftRequest {
            header: Some(RequestHeader {
                id: self.entries.len() as u64 + 1,
                ..RequestHeader::default()
            }),
            ..request
        };
        self.append(EntryType::EntryNormal, request.encode_to_vec())
    }

    /// Appends a conf change, and returns its index.
    fn append_conf_change(&mut self, change: ConfChange) -> u64 {
        self.append(EntryType::EntryConfChange, change.encode_to_vec())
    }

    fn put(&mut self, key: &str, value: &str, lease: i64) -> u64 {
        self.append_request(InternalRaftRequest {
            put: Some(PutRequest {
                key: Bytes::copy_from_slice(key.as_bytes()),
                value: Bytes::copy_from_slice(value.as_bytes()),
                lease,
                ..PutRequest::default()
            }),
            ..InternalRaftRequest::default()
        })
    }

    fn grant(&mut self, id: i64, ttl: i64) -> u64 {
        self.append_request(InternalRaftRequest {
            lease_grant: Some(LeaseGrantRequest { id, ttl }),
            ..InternalRaftRequest::default()
        })
    }

    fn revoke(&mut self, id: i64) -> u64 {
        self.append_request(InternalRaftRequest {
            lease_revoke: Some(LeaseRevokeRequest { id }),
            ..InternalRaftRequest::default()
        })
    }

    /// Appends a compaction, and returns its index.
    fn compact(&mut self, revision: i64) -> u64 {
        self.append_request(InternalRaftRequest {
            compaction: Some(CompactionRequest {
                revision,
                physical: false,
            }),
            ..InternalRaftRequest::default()
        })
    }

    fn alarm(&mut self, action: AlarmAction, alarm: AlarmType) -> u64 {
        self.append_request(InternalRaftRequest {
            alarm: Some(AlarmRequest {
                action: action as i32,
                member_id: 1,
                alarm: alarm as i32,
            }),
            ..InternalRaftRequest::default()
        })
    }
}

/// Replies by request ID.
type Replies = BTreeMap<u64, Result<Reply, Error>>;

/// Applies entries as one batch, with a client waiting for every reply.
fn apply(machine: &mut Machine<MemEngine>, entries: &[Entry]) -> Outcome<mvcc::MemSnapshot> {
    machine.apply(entries, NOW, &|_| Some(usize::MAX)).unwrap()
}

/// Applies the entries of `log` that the machine has not applied yet.
fn apply_pending(machine: &mut Machine<MemEngine>, log: &Log) -> Replies {
    let from = machine.published().applied.index as usize;
    let outcome = apply(machine, &log.entries[from..]);
    outcome.replies.into_iter().collect()
}

/// All rows as (family, key, value). The store's peak size is left out, because it depends on how entries were batched.
fn all_rows(engine: &MemEngine) -> Vec<(Family, Bytes, Bytes)> {
    let mut rows = Vec::new();
    for family in Family::ALL {
        let mut cursor = engine.scan(family, b"", None).unwrap();
        while cursor.is_valid() {
            let key = Bytes::copy_from_slice(cursor.key());
            let mut value = Bytes::copy_from_slice(cursor.value());
            if &key[..] == b"cairn_store" {
                // This row holds the store's counters. The peak size follows their first 16 bytes.
                value.truncate(16);
            }
            rows.push((family, key, value));
            cursor.next().unwrap();
        }
    }
    rows
}

/// A log with membership changes, versions, leases, puts, alarms and a compaction. Some of its requests are rejected.
fn sample_log() -> Log {
    let mut log = Log::default();
    for change in members::bootstrap_changes(&[member(2), member(1)]) {
        log.append_conf_change(change);
    }
    // The empty entry of a new leader.
    log.append(EntryType::EntryNormal, Vec::new());

    log.append_request(InternalRaftRequest {
        cluster_version_set: Some(ClusterVersionSetRequest {
            ver: "3.7.0".to_owned(),
        }),
        ..InternalRaftRequest::default()
    });
    log.append_request(InternalRaftRequest {
        cluster_member_attr_set: Some(ClusterMemberAttrSetRequest {
            member_id: 1,
            member_attributes: Some(Attributes {
                name: "one".to_owned(),
                client_urls: vec!["http://c".to_owned()],
            }),
        }),
        ..InternalRaftRequest::default()
    });

    // Entries 6 to 10: lease 7 gets the keys "a" and "b". The last put fails, because lease 99 does not exist.
    log.grant(7, 60);
    log.put("a", "1", 7);
    log.put("b", "1", 7);
    log.put("c", "1", NO_LEASE);
    log.put("c", "2", 99);

    // Request IDs 50 to 52: learner 3 is added and promoted. Learner 4 is rejected, because the limit is one learner.
    log.append_conf_change(members::add(
        50,
        &Member {
            is_learner: true,
            ..member(3)
        },
    ));
    log.append_conf_change(members::add(
        51,
        &Member {
            is_learner: true,
            ..member(4)
        },
    ));
    log.append_conf_change(members::promote(52, 3));

    // Entries 14 to 17: a put fails under the NOSPACE alarm, and succeeds after the alarm is cleared.
    log.alarm(AlarmAction::Activate, AlarmType::Nospace);
    log.put("d", "1", NO_LEASE);
    log.alarm(AlarmAction::Deactivate, AlarmType::Nospace);
    log.put("d", "1", NO_LEASE);

    // Revoking lease 7 deletes "a" and "b". Revision 4 is compacted, and request 53 removes member 2.
    log.revoke(7);
    log.compact(4);
    log.put("e", "1", NO_LEASE);
    log.append_conf_change(members::remove(53, 2));
    log
}

#[test]
fn sample_log_yields_expected_state() {
    let engine = Arc::new(MemEngine::default());
    let mut machine = open_machine(&engine);
    let log = sample_log();
    let outcome = apply(&mut machine, &log.entries);

    assert!(outcome.term_began && !outcome.removed_self);
    let accepted: Vec<bool> = outcome
        .conf_changes
        .iter()
        .map(|outcome| outcome.change.is_some())
        .collect();
    // Only the fourth conf change, which adds a second learner, is rejected.
    assert_eq!(accepted, [true, true, true, false, true, true]);
    let replies: Replies = outcome.replies.into_iter().collect();
    let (put_with_unknown_lease, add_second_learner) = (10, 51);
    let (put_during_alarm, put_after_alarm) = (15, 17);
    assert_eq!(replies[&put_with_unknown_lease], Err(Error::LeaseNotFound));
    assert_eq!(replies[&add_second_learner], Err(Error::TooManyLearners));
    assert_eq!(replies[&put_during_alarm], Err(Error::NoSpace));
    assert!(matches!(&replies[&put_after_alarm], Ok(Reply::Put(_))));

    let published = machine.published();
    assert_eq!(published.applied.index, log.entries.len() as u64);
    // The first revision is 1. Five successful puts and the revocation of lease 7 each add one.
    assert_eq!(published.view.revision(), 7);
    assert_eq!(published.view.compact_revision(), 4);
    assert_eq!(published.cluster_version, Some(Version::new(3, 7, 0)));
    assert_eq!(published.storage_version, Some(Version::new(3, 7, 0)));
    assert_eq!(published.members.get(1).unwrap().name, "one");
    assert_eq!(machine.conf_state().voters, [1, 3]);
    assert!(published.members.is_removed(2));
    assert!(!machine.lessor().lock().unwrap().contains(7));

    let all_keys = RangeRequest {
        key: Bytes::from_static(&[0]),
        range_end: Bytes::from_static(&[0]),
        ..RangeRequest::default()
    };
    let kvs = published.view.range(&all_keys).unwrap().kvs;
    let keys: Vec<&[u8]> = kvs.iter().map(|kv| &kv.key[..]).collect();
    assert_eq!(keys, [b"c", b"d", b"e"]);
}

#[test]
fn replay_after_crash_reaches_same_state() {
    let log = sample_log();
    let reference = Arc::new(MemEngine::default());
    let mut machine = open_machine(&reference);
    let replies = apply_pending(&mut machine, &log);
    // Crash after any number of entries, each a batch of its own. The first half is flushed. Of the other batches,
    // none, one or all survive.
    for crash_after in 0..=log.entries.len() {
        for kept_batches in [0, 1, usize::MAX] {
            let engine = Arc::new(MemEngine::default());
            let mut machine = open_machine(&engine);
            for entry in &log.entries[..crash_after / 2] {
                apply(&mut machine, std::slice::from_ref(entry));
            }
            let wait = true;
            engine.flush_all(wait).unwrap();
            for entry in &log.entries[crash_after / 2..crash_after] {
                apply(&mut machine, std::slice::from_ref(entry));
            }
            drop(machine);
            let engine = Arc::new(engine.crash(kept_batches));
            let mut machine = open_machine(&engine);
            // The replay begins with an entry that is already applied, which must be skipped.
            let from = machine.published().applied.index.saturating_sub(1) as usize;
            let replayed = apply(&mut machine, &log.entries[from..]);
            // Initial members are added by requests without an ID.
            for (id, reply) in replayed.replies.into_iter().filter(|(id, _)| *id != 0) {
                assert_eq!(reply, replies[&id], "of {id}");
            }
            assert_eq!(
                all_rows(&engine),
                all_rows(&reference),
                "cut {crash_after} kept {kept_batches}"
            );
        }
    }
}

#[test]
fn request_beyond_quota_is_applied_with_error() {
    let engine = Arc::new(MemEngine::default());
    // Most of the quota of 24 KiB is used by the empty store, so only the first put fits. The second is applied too,
    // but it is listed in `over_quota_request_ids` and has no reply yet.
    let mut machine = Machine::open(engine, options(24 << 10)).unwrap();
    let mut log = Log::default();
    let value = "v".repeat(2000);
    log.put("a", &value, NO_LEASE);
    let second_put = log.put("b", &value, NO_LEASE);
    let outcome = apply(&mut machine, &log.entries);
    assert_eq!(outcome.over_quota_request_ids, [second_put]);
    assert_eq!(outcome.replies.len(), 1);
    assert_eq!(machine.published().view.revision(), 3);

    // Once the alarm is raised, puts and lease grants are rejected, but a transaction that adds nothing succeeds.
    log.alarm(AlarmAction::Activate, AlarmType::Nospace);
    let third_put = log.put("c", &value, NO_LEASE);
    let lease_grant = log.grant(1, 10);
    let empty_txn = log.append_request(InternalRaftRequest {
        txn: Some(TxnRequest::default()),
        ..InternalRaftRequest::default()
    });
    let replies = apply_pending(&mut machine, &log);
    assert_eq!(replies[&third_put], Err(Error::NoSpace));
    assert_eq!(replies[&lease_grant], Err(Error::NoSpace));
    assert!(replies[&empty_txn].is_ok());
    assert_eq!(machine.published().view.revision(), 3);
}

#[test]
fn inapplicable_entry_is_fatal() {
    let error_from_applying = |kind: EntryType, data: &[u8], index: u64| {
        let mut machine = open_machine(&Arc::new(MemEngine::default()));
        let entry = Entry {
            r#type: Some(kind as i32),
            term: Some(1),
            index: Some(index),
            data: Some(Bytes::copy_from_slice(data)),
        };
        machine
            .apply(&[entry], NOW, &|_| Some(usize::MAX))
            .unwrap_err()
    };

    let normal_entry = EntryType::EntryNormal;
    // (entry type, data, index): invalid protobuf in both types, the unsupported ConfChangeV2, and a gap in the log.
    for (kind, data, index) in [
        (normal_entry, &b"\xff\xff"[..], 1),
        (EntryType::EntryConfChange, &b"\xff\xff"[..], 1),
        (EntryType::EntryConfChangeV2, &b""[..], 1),
        (normal_entry, &b""[..], 2),
    ] {
        assert!(matches!(
            error_from_applying(kind, data, index),
            Fatal::Entry { .. }
        ));
    }

    // (method, path, value) of v2 requests that are unsupported or malformed.
    let v2_requests = [
        ("DELETE", "/0/version", ""),
        ("PUT", "/1/key", "value"),
        ("PUT", "/0/members/1/attributes", "{"),
        ("PUT", "/0/members/x/attributes", "{}"),
    ];
    for (method, path, value) in v2_requests {
        let request = v2_request(9, method, path, value);
        assert!(
            matches!(
                error_from_applying(normal_entry, &request, 1),
                Fatal::Entry { .. }
            ),
            "{path}"
        );
    }

    let newer_cluster_version = InternalRaftRequest {
        header: Some(RequestHeader {
            id: 9,
            ..RequestHeader::default()
        }),
        cluster_version_set: Some(ClusterVersionSetRequest {
            ver: "3.8.0".to_owned(),
        }),
        ..InternalRaftRequest::default()
    };
    // The last argument is the entry's index. 1 is correct for an empty state, so only the request is at fault.
    assert!(matches!(
        error_from_applying(normal_entry, &newer_cluster_version.encode_to_vec(), 1),
        Fatal::Entry { .. }
    ));

    let unhashed_password = InternalRaftRequest {
        header: Some(RequestHeader {
            id: 9,
            ..RequestHeader::default()
        }),
        auth_user_add: Some(proto::etcdserverpb::AuthUserAddRequest {
            name: "ann".to_owned(),
            password: "secret".to_owned(),
            ..Default::default()
        }),
        ..InternalRaftRequest::default()
    };
    assert!(matches!(
        error_from_applying(normal_entry, &unhashed_password.encode_to_vec(), 1),
        Fatal::Entry { .. }
    ));

    // A request of a type that only a newer etcd knows decodes to a header and nothing else.
    let header_only = InternalRaftRequest {
        auth_user_add: None,
        ..unhashed_password
    };
    assert!(matches!(
        error_from_applying(normal_entry, &header_only.encode_to_vec(), 1),
        Fatal::Unsupported { .. }
    ));
}

/// A request for etcd's v2 store, with all the fields that etcd 3.5 always writes.
fn v2_request(id: u8, method: &str, path: &str, value: &str) -> Vec<u8> {
    // Protobuf by hand. The tags are those of fields 1 to 4 (ID, method, path, value), then of other fields set to 0.
    let mut data = vec![0x08, id];
    for (tag, text) in [(0x12, method), (0x1a, path), (0x22, value)] {
        data.extend([tag, text.len() as u8]);
        data.extend(text.as_bytes());
    }
    for tag in [0x28, 0x32, 0x38, 0x48, 0x50, 0x58, 0x60, 0x68, 0x70, 0x78] {
        data.extend([tag, 0]);
    }
    data.extend([0x80, 0x01, 0]);
    data
}

/// The log of a cluster that etcd 3.5 bootstrapped may begin with v2 requests for member attributes and the version.
#[test]
fn v2_requests_set_members_and_version() {
    let attributes = r#"{"name":"one","clientURLs":["http://c"]}"#;
    let mut log = Log::default();
    for change in members::bootstrap_changes(&[member(1), member(0x1a)]) {
        log.append_conf_change(change);
    }
    for (request_id, path) in [
        (7, "/0/members/1/attributes"),
        (8, "/0/members/1a/attributes"),
    ] {
        log.append(
            EntryType::EntryNormal,
            v2_request(request_id, "PUT", path, attributes),
        );
    }
    let version = v2_request(9, "PUT", "/0/version", "3.5.0");
    log.append(EntryType::EntryNormal, version);
    let mut machine = open_machine(&Arc::new(MemEngine::default()));
    let replies = apply_pending(&mut machine, &log);
    assert_eq!(replies[&9], Ok(Reply::Done));
    let published = machine.published();
    assert_eq!(published.cluster_version, Some(Version::new(3, 5, 0)));
    for id in [1, 0x1a] {
        let member = published.members.get(id).unwrap();
        assert_eq!(member.name, "one");
        assert_eq!(member.client_urls, ["http://c"]);
    }
}

#[test]
fn deeply_nested_transaction_is_applied() {
    use proto::etcdserverpb::{RequestOp, request_op::Request};
    let mut txn = TxnRequest::default();
    // 128 levels are the most that etcd's default `--max-txn-ops` allows.
    for _ in 1..128 {
        txn = TxnRequest {
            success: vec![RequestOp {
                request: Some(Request::RequestTxn(txn)),
            }],
            ..TxnRequest::default()
        };
    }
    let mut log = Log::default();
    let id = log.append_request(InternalRaftRequest {
        txn: Some(txn),
        ..InternalRaftRequest::default()
    });
    let replies = apply_pending(&mut open_machine(&Arc::new(MemEngine::default())), &log);
    assert!(replies[&id].is_ok());
}
