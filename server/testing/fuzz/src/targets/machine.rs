//! Committed entries: every entry that may be proposed can be applied, and always with the same outcome.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use mvcc::{CompactionProgress, Family, MemEngine, Read};
use prost::Message;
use proto::{
    authpb::{Permission, UserAddOptions, permission},
    etcdserverpb::{
        AlarmRequest, AlarmType, AuthEnableRequest, AuthRoleAddRequest,
        AuthRoleGrantPermissionRequest, AuthUserAddRequest, AuthUserGrantRoleRequest,
        CompactionRequest, DeleteRangeRequest, InternalAuthenticateRequest, InternalRaftRequest,
        LeaseCheckpoint, LeaseCheckpointRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest,
        RangeRequest, RequestHeader, alarm_request::AlarmAction,
    },
    membershippb::{Attributes, ClusterMemberAttrSetRequest, ClusterVersionSetRequest},
    raftpb::{ConfChange, Entry, EntryType, Message as RaftMessage, MessageType},
};
use state::{AuthInfo, Machine, Member, Options, members, validate};

use super::{join, pieces, requests};

pub(super) const OPTIONS: Options = Options {
    member_id: 1,
    quota_bytes: 0,
    max_learners: 1,
    min_lease_ttl: 2,
};
const NOW: Duration = Duration::from_secs(100);
/// The key of the store's counters. They include its peak size, which depends on how entries were batched.
const COUNTERS_KEY: &[u8] = b"cairn_store";
/// The first byte of each piece of an input is its kind: 1 for a conf change, and anything else for a request.
const CONF_CHANGE_TAG: u8 = 1;
const REQUEST_TAG: u8 = 0;

/// Turns each length-prefixed piece of the input into an entry. Skips those that a leader would refuse as a proposal.
fn entries(input: &[u8]) -> Vec<Entry> {
    let mut entries: Vec<Entry> = Vec::new();
    for piece in pieces(input) {
        let Some((kind, data)) = piece.split_first() else {
            continue;
        };
        let kind = match *kind {
            CONF_CHANGE_TAG => EntryType::EntryConfChange,
            _ => EntryType::EntryNormal,
        };
        let entry = Entry {
            r#type: Some(kind as i32),
            term: Some(2),
            index: Some(entries.len() as u64 + 1),
            data: Some(Bytes::copy_from_slice(data)),
        };
        let proposal = RaftMessage {
            r#type: Some(MessageType::MsgProp as i32),
            entries: vec![entry.clone()],
            ..RaftMessage::default()
        };
        if !data.is_empty() && validate::admit_message(&proposal).is_ok() {
            entries.push(entry);
        }
    }
    entries
}

fn open(engine: &Arc<MemEngine>) -> Machine<MemEngine> {
    Machine::open(Arc::clone(engine), OPTIONS).unwrap()
}

fn compact(machine: &mut Machine<MemEngine>) {
    while machine.compaction_step().unwrap() != CompactionProgress::Idle {}
}

/// All rows of an engine as (family, key, value), except the one that depends on batching.
fn rows(engine: &MemEngine) -> Vec<(Family, Vec<u8>, Vec<u8>)> {
    let mut rows = Vec::new();
    for family in Family::ALL {
        let mut cursor = engine.scan(family, b"", None).unwrap();
        while cursor.is_valid() {
            let key = cursor.key().to_vec();
            let value = cursor.value().to_vec();
            if key != COUNTERS_KEY {
                rows.push((family, key, value));
            }
            cursor.next().unwrap();
        }
    }
    rows
}

/// Applies the entries of an input to a new state machine, and returns its engine.
pub(super) fn engine_after(input: &[u8]) -> Arc<MemEngine> {
    let engine = Arc::new(MemEngine::new());
    let mut machine = open(&engine);
    // The closure says that no entry needs a reply.
    machine.apply(&entries(input), NOW, &|_| None).unwrap();
    compact(&mut machine);
    engine
}

/// Applies the input's entries on a leader and on a follower, which must end with the same rows.
pub(super) fn apply(input: &[u8]) {
    let entries = entries(input);
    if entries.is_empty() {
        // Applying an empty batch would only write the applied index. The server never does that.
        return;
    }

    // The leader applies the entries one by one. The closure says that each entry needs a reply.
    let leader_engine = Arc::new(MemEngine::new());
    let mut leader = open(&leader_engine);
    for entry in &entries {
        let applied = leader.apply(std::slice::from_ref(entry), NOW, &|_| Some(usize::MAX));
        let Ok(outcome) = applied else {
            // As in etcd, some entries are fatal, such as one that sets attributes of an unknown member. They must be
            // fatal on every member.
            let mut other = open(&Arc::new(MemEngine::new()));
            assert!(other.apply(&entries, NOW, &|_| None).is_err());
            return;
        };
        // No event for watchers is newer than the published revision.
        let events = outcome.changes.events(&outcome.published.view).unwrap();
        assert!(
            events
                .iter()
                .all(|event| event.revision <= outcome.published.view.revision())
        );
    }

    // The follower applies all entries in one batch, at another time, and without replies.
    let follower_engine = Arc::new(MemEngine::new());
    let mut follower = open(&follower_engine);
    follower.apply(&entries, NOW * 2, &|_| None).unwrap();
    let leader_state = leader.published();
    assert_eq!(
        leader_state.view.revision(),
        follower.published().view.revision()
    );

    compact(&mut leader);
    compact(&mut follower);
    assert_eq!(rows(&leader_engine), rows(&follower_engine));
    let checked = leader.published().view.check();
    assert!(checked.is_ok(), "{checked:?}");

    // Permission checks do not panic, even for invalid ranges.
    let auth = &leader.published().auth;
    for entry in &entries {
        let data = entry.data.as_deref().unwrap_or_default();
        // The halves of the entry serve as an arbitrary key and range end, in both orders.
        let (key, end) = data.split_at(data.len() / 2);
        for user in ["ann", "root", ""] {
            let user_info = AuthInfo {
                username: user.to_owned(),
                revision: auth.revision(),
            };
            let _ = auth.check_read(&user_info, key, end);
            let _ = auth.check_write(&user_info, end, key);
        }
    }

    drop(leader);
    // A restart finds the same state.
    let restarted = open(&leader_engine).published();
    assert_eq!(restarted.applied.index, entries.len() as u64);
    assert_eq!(restarted.view.revision(), leader_state.view.revision());
    assert_eq!(restarted.members, leader_state.members);
    assert_eq!(restarted.alarms, leader_state.alarms);
}

/// Requests of all kinds, with increasing IDs.
pub(super) fn seeds() -> Vec<Vec<u8>> {
    let all = [key_and_lease_requests(), cluster_changes(), auth_requests()];
    let combined = all.concat();
    all.into_iter().chain([combined]).map(join).collect()
}

/// Encodes a request with this ID and an auth revision of 1 as a piece of an input. `fill` sets its content.
fn encode_request(id: u64, fill: impl FnOnce(&mut InternalRaftRequest)) -> Vec<u8> {
    encode_request_at_auth_revision(id, 1, fill)
}

fn encode_request_at_auth_revision(
    id: u64,
    auth_revision: u64,
    fill: impl FnOnce(&mut InternalRaftRequest),
) -> Vec<u8> {
    let mut request = InternalRaftRequest {
        header: Some(RequestHeader {
            id,
            username: String::new(),
            auth_revision,
        }),
        ..InternalRaftRequest::default()
    };
    fill(&mut request);
    [vec![REQUEST_TAG], request.encode_to_vec()].concat()
}

fn set_large_put(request: &mut InternalRaftRequest) {
    request.put = Some(PutRequest {
        key: Bytes::from_static(b"a"),
        value: vec![b'v'; 1500].into(),
        ..PutRequest::default()
    });
}

fn set_leased_put(request: &mut InternalRaftRequest) {
    request.put = Some(PutRequest {
        key: Bytes::from_static(b"b"),
        value: Bytes::from_static(b"w"),
        lease: 7,
        prev_kv: true,
        ..PutRequest::default()
    });
}

/// Requests for keys and leases.
fn key_and_lease_requests() -> Vec<Vec<u8>> {
    vec![
        // The first argument is the request ID. Lease 7 is granted, used, checkpointed and revoked.
        encode_request(1, set_large_put),
        encode_request(2, |request| {
            request.lease_grant = Some(LeaseGrantRequest { id: 7, ttl: 60 })
        }),
        encode_request(3, set_leased_put),
        encode_request(4, |request| request.txn = Some(requests::transaction())),
        encode_request(5, |request| {
            request.range = Some(RangeRequest {
                key: Bytes::from_static(b"a"),
                range_end: Bytes::from_static(b"\0"),
                ..RangeRequest::default()
            });
        }),
        encode_request(6, |request| {
            request.delete_range = Some(DeleteRangeRequest {
                key: Bytes::from_static(b"a"),
                range_end: Bytes::from_static(b"b"),
                prev_kv: true,
            });
        }),
        encode_request(7, set_large_put),
        encode_request(8, |request| {
            request.compaction = Some(CompactionRequest {
                revision: 3,
                physical: true,
            });
        }),
        encode_request(9, |request| {
            request.lease_checkpoint = Some(LeaseCheckpointRequest {
                checkpoints: vec![LeaseCheckpoint {
                    id: 7,
                    remaining_ttl: 30,
                }],
            });
        }),
        encode_request(10, |request| {
            request.lease_revoke = Some(LeaseRevokeRequest { id: 7 })
        }),
    ]
}

/// Changes of members, the cluster version and alarms.
fn cluster_changes() -> Vec<Vec<u8>> {
    let encode_conf_change =
        |change: ConfChange| [vec![CONF_CHANGE_TAG], change.encode_to_vec()].concat();
    let voter = |id: u64| Member {
        id,
        peer_urls: vec![format!("http://10.0.0.{id}:2380")],
        ..Member::default()
    };
    let learner = |id: u64| Member {
        is_learner: true,
        ..voter(id)
    };

    vec![
        // The first argument is the request ID. Member 2 joins as a learner, is promoted, and is removed at the end.
        encode_conf_change(members::add(1, &voter(1))),
        encode_conf_change(members::add(2, &learner(2))),
        encode_conf_change(members::promote(3, 2)),
        encode_conf_change(members::update(4, &voter(1))),
        encode_request(5, |request| {
            request.cluster_version_set = Some(ClusterVersionSetRequest {
                ver: "3.7.0".to_owned(),
            });
        }),
        encode_request(6, |request| {
            request.cluster_member_attr_set = Some(ClusterMemberAttrSetRequest {
                member_id: 1,
                member_attributes: Some(Attributes {
                    name: "one".to_owned(),
                    client_urls: vec!["http://10.0.0.1:2379".to_owned()],
                }),
            });
        }),
        encode_request(7, |request| {
            request.alarm = Some(AlarmRequest {
                action: AlarmAction::Activate as i32,
                member_id: 1,
                alarm: AlarmType::Nospace as i32,
            });
        }),
        // Request 8 removes member 2.
        encode_conf_change(members::remove(8, 2)),
    ]
}

/// Creates users and a role, enables authentication, and writes with it.
fn auth_requests() -> Vec<Vec<u8>> {
    // While authentication is disabled, requests may carry the auth revision 0.
    let add_user = |request_id: u64, name: &str| {
        encode_request_at_auth_revision(request_id, 0, |request| {
            request.auth_user_add = Some(AuthUserAddRequest {
                name: name.to_owned(),
                options: Some(UserAddOptions { no_password: true }),
                ..AuthUserAddRequest::default()
            });
        })
    };
    let grant_role = |request_id: u64, user: &str, role: &str| {
        encode_request_at_auth_revision(request_id, 0, |request| {
            request.auth_user_grant_role = Some(AuthUserGrantRoleRequest {
                user: user.to_owned(),
                role: role.to_owned(),
            });
        })
    };
    let grant_permission = |request_id: u64, end: &'static [u8]| {
        encode_request_at_auth_revision(request_id, 0, |request| {
            request.auth_role_grant_permission = Some(AuthRoleGrantPermissionRequest {
                name: "role".to_owned(),
                perm: Some(Permission {
                    perm_type: permission::Type::Readwrite as i32,
                    key: Bytes::from_static(b"a"),
                    range_end: Bytes::from_static(end),
                }),
            });
        })
    };
    let add_role = |request: &mut InternalRaftRequest| {
        request.auth_role_add = Some(AuthRoleAddRequest {
            name: "role".to_owned(),
        });
    };
    let txn_as_ann = |request: &mut InternalRaftRequest| {
        request.header = Some(RequestHeader {
            id: 12,
            username: "ann".to_owned(),
            // The auth revision starts at 1, and seven changes of users and roles precede this request.
            auth_revision: 8,
        });
        request.txn = Some(requests::transaction());
    };

    vec![
        // The first argument is the request ID.
        add_user(1, "root"),
        grant_role(2, "root", "root"),
        add_user(3, "ann"),
        encode_request(4, add_role),
        grant_permission(5, b"c"),
        // Request 6 grants all keys from "a" on: a range end of zero means that the range has no end.
        grant_permission(6, b"\0"),
        grant_role(7, "ann", "role"),
        encode_request(8, |request| {
            request.auth_enable = Some(AuthEnableRequest {})
        }),
        encode_request(9, |request| {
            request.authenticate = Some(InternalAuthenticateRequest {
                name: "ann".to_owned(),
                password: String::new(),
                simple_token: "abcdefgh".to_owned(),
            });
        }),
        encode_request(10, set_large_put),
        encode_request(11, set_leased_put),
        encode_request(12, txn_as_ann),
    ]
}
