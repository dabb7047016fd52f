//! Committed entries: every entry that may be proposed can be applied, and always with the same outcome.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use mvcc::{CompactionProgress, Direction, Family, MemEngine, Read};
use prost::Message;
use proto::{
    authpb::{Permission, UserAddOptions},
    etcdserverpb::{
        AlarmRequest, AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest,
        AuthUserAddRequest, AuthUserGrantRoleRequest, CompactionRequest, DeleteRangeRequest,
        InternalAuthenticateRequest, InternalRaftRequest, LeaseCheckpoint, LeaseCheckpointRequest,
        LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest, RequestHeader,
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
const CHANGE: u8 = 1;

/// The entries of an input that may be proposed.
fn entries(input: &[u8]) -> Vec<Entry> {
    let mut entries: Vec<Entry> = Vec::new();
    for piece in pieces(input) {
        let Some((kind, data)) = piece.split_first() else {
            continue;
        };
        let kind = match *kind {
            CHANGE => EntryType::EntryConfChange,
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
        let cursor = engine.scan(family, b"", None, Direction::Ascending);
        let mut cursor = cursor.unwrap();
        while cursor.is_valid() {
            let (key, value) = (cursor.key().to_vec(), cursor.value().to_vec());
            if key != COUNTERS {
                rows.push((family, key, value));
            }
            cursor.next().unwrap();
        }
    }
    rows
}

/// The engine of a machine that an input was applied to.
pub(super) fn of(input: &[u8]) -> Arc<MemEngine> {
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
                .all(|of| of.revision <= outcome.published.view.revision())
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
            let by = AuthInfo {
                username: user.to_owned(),
                revision: auth.revision(),
            };
            let _ = auth.check_read(&by, key, end);
            let _ = auth.check_write(&by, end, key);
        }
    }
    drop(leader);
    // A restart finds the same state.
    let again = open(&one_by_one).published();
    assert_eq!(again.applied.index, entries.len() as u64);
    assert_eq!(again.view.revision(), published.view.revision());
    assert_eq!(again.members, published.members);
    assert_eq!(again.alarms, published.alarms);
}

/// Requests of all kinds, with increasing IDs.
pub(super) fn seeds() -> Vec<Vec<u8>> {
    let key = || Bytes::from_static(b"a");
    let request = |id: u64, spoil: fn(&mut InternalRaftRequest)| {
        let mut request = InternalRaftRequest {
            header: Some(RequestHeader {
                id,
                username: String::new(),
                auth_revision: 1,
            }),
            ..InternalRaftRequest::default()
        };
        spoil(&mut request);
        [vec![0], request.encode_to_vec()].concat()
    };
    let change = |change: ConfChange| [vec![CHANGE], change.encode_to_vec()].concat();
    let member = |id: u64, is_learner| Member {
        id,
        peer_urls: vec![format!("http://10.0.0.{id}:2380")],
        is_learner,
        ..Member::default()
    };
    let put = |r: &mut InternalRaftRequest| {
        r.put = Some(PutRequest {
            key: Bytes::from_static(b"a"),
            value: vec![b'v'; 1500].into(),
            ..PutRequest::default()
        });
    };
    let leased = |r: &mut InternalRaftRequest| {
        r.put = Some(PutRequest {
            key: Bytes::from_static(b"b"),
            value: Bytes::from_static(b"w"),
            lease: 7,
            prev_kv: true,
            ..PutRequest::default()
        });
    };
    let keys = vec![
        request(1, put),
        request(2, |r| {
            r.lease_grant = Some(LeaseGrantRequest { id: 7, ttl: 60 })
        }),
        request(3, leased),
        request(4, |r| r.txn = Some(requests::transaction())),
        request(5, |r| {
            r.range = Some(RangeRequest {
                key: Bytes::from_static(b"a"),
                range_end: Bytes::from_static(b"\0"),
                ..RangeRequest::default()
            });
        }),
        request(6, |r| {
            r.delete_range = Some(DeleteRangeRequest {
                key: Bytes::from_static(b"a"),
                range_end: Bytes::from_static(b"b"),
                prev_kv: true,
            });
        }),
        request(7, put),
        request(8, |r| {
            r.compaction = Some(CompactionRequest {
                revision: 3,
                physical: true,
            });
        }),
        request(9, |r| {
            r.lease_checkpoint = Some(LeaseCheckpointRequest {
                checkpoints: vec![LeaseCheckpoint {
                    id: 7,
                    remaining_ttl: 30,
                }],
            });
        }),
        request(10, |r| r.lease_revoke = Some(LeaseRevokeRequest { id: 7 })),
    ];
    let cluster = vec![
        change(members::add(1, &member(1, false))),
        change(members::add(2, &member(2, true))),
        change(members::promote(3, 2)),
        change(members::update(4, &member(1, false))),
        request(5, |r| {
            r.cluster_version_set = Some(ClusterVersionSetRequest {
                ver: "3.7.0".to_owned(),
            });
        }),
        request(6, |r| {
            r.cluster_member_attr_set = Some(ClusterMemberAttrSetRequest {
                member_id: 1,
                member_attributes: Some(Attributes {
                    name: "one".to_owned(),
                    client_urls: vec!["http://10.0.0.1:2379".to_owned()],
                }),
            });
        }),
        request(7, |r| {
            r.alarm = Some(AlarmRequest {
                action: 1,
                member_id: 1,
                alarm: 1,
            });
        }),
        change(members::remove(8, 2)),
    ];
    let user = |name: &str| AuthUserAddRequest {
        name: name.to_owned(),
        options: Some(UserAddOptions { no_password: true }),
        ..AuthUserAddRequest::default()
    };
    let granted = |id: u64, user: &str, role: &str| {
        let request = InternalRaftRequest {
            header: Some(RequestHeader {
                id,
                ..RequestHeader::default()
            }),
            auth_user_grant_role: Some(AuthUserGrantRoleRequest {
                user: user.to_owned(),
                role: role.to_owned(),
            }),
            ..InternalRaftRequest::default()
        };
        [vec![0], request.encode_to_vec()].concat()
    };
    let add_user = |id: u64, name: &str| {
        let request = InternalRaftRequest {
            header: Some(RequestHeader {
                id,
                ..RequestHeader::default()
            }),
            auth_user_add: Some(user(name)),
            ..InternalRaftRequest::default()
        };
        [vec![0], request.encode_to_vec()].concat()
    };
    let permission = |id: u64, end: &'static [u8]| {
        let request = InternalRaftRequest {
            header: Some(RequestHeader {
                id,
                ..RequestHeader::default()
            }),
            auth_role_grant_permission: Some(AuthRoleGrantPermissionRequest {
                name: "role".to_owned(),
                perm: Some(Permission {
                    perm_type: 2,
                    key: key(),
                    range_end: Bytes::from_static(end),
                }),
            }),
            ..InternalRaftRequest::default()
        };
        [vec![0], request.encode_to_vec()].concat()
    };
    let add_role = |r: &mut InternalRaftRequest| {
        r.auth_role_add = Some(AuthRoleAddRequest {
            name: "role".to_owned(),
        });
    };
    let mut auth = vec![
        add_user(1, "root"),
        granted(2, "root", "root"),
        add_user(3, "ann"),
        request(4, add_role),
        permission(5, b"c"),
        permission(6, b"\0"),
        granted(7, "ann", "role"),
        request(8, |r| r.auth_enable = Some(AuthEnableRequest {})),
        request(9, |r| {
            r.authenticate = Some(InternalAuthenticateRequest {
                name: "ann".to_owned(),
                password: String::new(),
                simple_token: "abcdefgh".to_owned(),
            });
        }),
        request(10, put),
    ];
    auth.push(request(11, leased));
    let by_ann = |r: &mut InternalRaftRequest| {
        r.header = Some(RequestHeader {
            id: 12,
            username: "ann".to_owned(),
            auth_revision: 8,
        });
        r.txn = Some(requests::transaction());
    };
    auth.push(request(12, by_ann));
    let all = [keys.clone(), cluster.clone(), auth.clone()].concat();
    [keys, cluster, auth, all].into_iter().map(join).collect()
}
