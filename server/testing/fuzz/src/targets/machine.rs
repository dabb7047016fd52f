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
/// The row that depends on how entries were batched, because it records the store's peak size.
const COUNTERS: &[u8] = b"cairn_store";
/// The first byte of a conf change. Any other first byte marks a request.
const CONF_CHANGE: u8 = 1;
const REQUEST: u8 = 0;

/// The entries of an input that may be proposed.
fn entries(input: &[u8]) -> Vec<Entry> {
    let mut entries: Vec<Entry> = Vec::new();
    for piece in pieces(input) {
        let Some((kind, data)) = piece.split_first() else {
            continue;
        };
        let kind = match *kind {
            CONF_CHANGE => EntryType::EntryConfChange,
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

fn rows(engine: &MemEngine) -> Vec<(Family, Vec<u8>, Vec<u8>)> {
    let mut rows = Vec::new();
    for family in Family::ALL {
        let mut cursor = engine.scan(family, b"", None).unwrap();
        while cursor.is_valid() {
            let key = cursor.key().to_vec();
            let value = cursor.value().to_vec();
            if key != COUNTERS {
                rows.push((family, key, value));
            }
            cursor.next().unwrap();
        }
    }
    rows
}

/// The engine of a machine that an input was applied to.
pub(super) fn engine_after(input: &[u8]) -> Arc<MemEngine> {
    let engine = Arc::new(MemEngine::new());
    let mut machine = open(&engine);
    machine.apply(&entries(input), NOW, &|_| false).unwrap();
    compact(&mut machine);
    engine
}

pub(super) fn apply(input: &[u8]) {
    let entries = entries(input);
    if entries.is_empty() {
        // Applying an empty batch would only write the applied index. The server never does that.
        return;
    }

    // Apply one by one with all replies, as a leader does.
    let one_by_one = Arc::new(MemEngine::new());
    let mut leader = open(&one_by_one);
    for entry in &entries {
        let applied = leader.apply(std::slice::from_ref(entry), NOW, &|_| true);
        let Ok(outcome) = applied else {
            // Attributes of an unknown member are fatal in etcd too. They must then be fatal on every member.
            let mut other = open(&Arc::new(MemEngine::new()));
            assert!(other.apply(&entries, NOW, &|_| false).is_err());
            return;
        };
        // Events for watchers have gone through the store.
        let events = outcome.changes.events(&outcome.published.view).unwrap();
        assert!(
            events
                .iter()
                .all(|event| event.revision <= outcome.published.view.revision())
        );
    }

    // Apply all at once, without replies.
    let at_once = Arc::new(MemEngine::new());
    let mut follower = open(&at_once);
    follower.apply(&entries, NOW * 2, &|_| false).unwrap();
    let published = leader.published();
    assert_eq!(
        published.view.revision(),
        follower.published().view.revision()
    );

    compact(&mut leader);
    compact(&mut follower);
    assert_eq!(rows(&one_by_one), rows(&at_once));
    let checked = leader.published().view.check();
    assert!(checked.is_ok(), "{checked:?}");

    // Permission checks do not panic, even for invalid ranges.
    let auth = &leader.published().auth;
    for entry in &entries {
        let data = entry.data.as_deref().unwrap_or_default();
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
    let restarted = open(&one_by_one).published();
    assert_eq!(restarted.applied.index, entries.len() as u64);
    assert_eq!(restarted.view.revision(), published.view.revision());
    assert_eq!(restarted.members, published.members);
    assert_eq!(restarted.alarms, published.alarms);
}

/// Requests of all kinds, with increasing IDs.
pub(super) fn seeds() -> Vec<Vec<u8>> {
    let all = [key_pieces(), cluster_pieces(), auth_pieces()];
    let combined = all.concat();
    all.into_iter().chain([combined]).map(join).collect()
}

/// The piece for a request with this ID and an auth revision of 1. `fill` sets its content.
fn request_piece(id: u64, fill: impl FnOnce(&mut InternalRaftRequest)) -> Vec<u8> {
    piece_at_auth_revision(id, 1, fill)
}

fn piece_at_auth_revision(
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
    [vec![REQUEST], request.encode_to_vec()].concat()
}

fn large_put(request: &mut InternalRaftRequest) {
    request.put = Some(PutRequest {
        key: Bytes::from_static(b"a"),
        value: vec![b'v'; 1500].into(),
        ..PutRequest::default()
    });
}

fn leased_put(request: &mut InternalRaftRequest) {
    request.put = Some(PutRequest {
        key: Bytes::from_static(b"b"),
        value: Bytes::from_static(b"w"),
        lease: 7,
        prev_kv: true,
        ..PutRequest::default()
    });
}

/// Requests for keys and leases.
fn key_pieces() -> Vec<Vec<u8>> {
    vec![
        request_piece(1, large_put),
        request_piece(2, |request| {
            request.lease_grant = Some(LeaseGrantRequest { id: 7, ttl: 60 })
        }),
        request_piece(3, leased_put),
        request_piece(4, |request| request.txn = Some(requests::transaction())),
        request_piece(5, |request| {
            request.range = Some(RangeRequest {
                key: Bytes::from_static(b"a"),
                range_end: Bytes::from_static(b"\0"),
                ..RangeRequest::default()
            });
        }),
        request_piece(6, |request| {
            request.delete_range = Some(DeleteRangeRequest {
                key: Bytes::from_static(b"a"),
                range_end: Bytes::from_static(b"b"),
                prev_kv: true,
            });
        }),
        request_piece(7, large_put),
        request_piece(8, |request| {
            request.compaction = Some(CompactionRequest {
                revision: 3,
                physical: true,
            });
        }),
        request_piece(9, |request| {
            request.lease_checkpoint = Some(LeaseCheckpointRequest {
                checkpoints: vec![LeaseCheckpoint {
                    id: 7,
                    remaining_ttl: 30,
                }],
            });
        }),
        request_piece(10, |request| {
            request.lease_revoke = Some(LeaseRevokeRequest { id: 7 })
        }),
    ]
}

/// Changes of members, the cluster version and alarms.
fn cluster_pieces() -> Vec<Vec<u8>> {
    let change = |change: ConfChange| [vec![CONF_CHANGE], change.encode_to_vec()].concat();
    let member = |id: u64, is_learner| Member {
        id,
        peer_urls: vec![format!("http://10.0.0.{id}:2380")],
        is_learner,
        ..Member::default()
    };

    vec![
        change(members::add(1, &member(1, false))),
        change(members::add(2, &member(2, true))),
        change(members::promote(3, 2)),
        change(members::update(4, &member(1, false))),
        request_piece(5, |request| {
            request.cluster_version_set = Some(ClusterVersionSetRequest {
                ver: "3.7.0".to_owned(),
            });
        }),
        request_piece(6, |request| {
            request.cluster_member_attr_set = Some(ClusterMemberAttrSetRequest {
                member_id: 1,
                member_attributes: Some(Attributes {
                    name: "one".to_owned(),
                    client_urls: vec!["http://10.0.0.1:2379".to_owned()],
                }),
            });
        }),
        request_piece(7, |request| {
            request.alarm = Some(AlarmRequest {
                action: AlarmAction::Activate as i32,
                member_id: 1,
                alarm: AlarmType::Nospace as i32,
            });
        }),
        change(members::remove(8, 2)),
    ]
}

/// Creates users and a role, enables authentication, and writes with it.
fn auth_pieces() -> Vec<Vec<u8>> {
    let add_user = |id: u64, name: &str| {
        piece_at_auth_revision(id, 0, |request| {
            request.auth_user_add = Some(AuthUserAddRequest {
                name: name.to_owned(),
                options: Some(UserAddOptions { no_password: true }),
                ..AuthUserAddRequest::default()
            });
        })
    };
    let grant_role = |id: u64, user: &str, role: &str| {
        piece_at_auth_revision(id, 0, |request| {
            request.auth_user_grant_role = Some(AuthUserGrantRoleRequest {
                user: user.to_owned(),
                role: role.to_owned(),
            });
        })
    };
    let grant_permission = |id: u64, end: &'static [u8]| {
        piece_at_auth_revision(id, 0, |request| {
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
    let by_ann = |request: &mut InternalRaftRequest| {
        request.header = Some(RequestHeader {
            id: 12,
            username: "ann".to_owned(),
            auth_revision: 8,
        });
        request.txn = Some(requests::transaction());
    };

    vec![
        add_user(1, "root"),
        grant_role(2, "root", "root"),
        add_user(3, "ann"),
        request_piece(4, add_role),
        grant_permission(5, b"c"),
        grant_permission(6, b"\0"),
        grant_role(7, "ann", "role"),
        request_piece(8, |request| {
            request.auth_enable = Some(AuthEnableRequest {})
        }),
        request_piece(9, |request| {
            request.authenticate = Some(InternalAuthenticateRequest {
                name: "ann".to_owned(),
                password: String::new(),
                simple_token: "abcdefgh".to_owned(),
            });
        }),
        request_piece(10, large_put),
        request_piece(11, leased_put),
        request_piece(12, by_ann),
    ]
}
