//! The invariant behind backups: replaying the journal onto an earlier state gives the live state at any later index.

use proptest::prelude::*;
use proto::{
    authpb::{Permission, permission::Type},
    etcdserverpb::{
        AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest,
        AuthRoleGrantPermissionRequest, AuthUserAddRequest, AuthUserDeleteRequest,
        AuthUserGrantRoleRequest, Compare, DeleteRangeRequest, InternalAuthenticateRequest,
        LeaseCheckpoint, LeaseCheckpointRequest, RequestOp, request_op::Request,
    },
};

use super::{
    buckets::{Buckets, finish_compaction, import_into_new_engine, snapshot},
    *,
};
use crate::journal::{redact_login, without_members};

/// The exported state without its members, because a restored cluster has different ones.
fn comparable_buckets(machine: &Machine<MemEngine>) -> Buckets {
    let mut buckets = Buckets::of(&snapshot(machine));
    for (name, rows) in &mut buckets.buckets {
        match &name[..] {
            "members" | "members_removed" => rows.clear(),
            "meta" => rows.retain(|(key, _)| &key[..] != b"confState"),
            _ => {}
        }
    }
    buckets
}

/// The IDs and granted TTLs of all leases.
fn leases(machine: &Machine<MemEngine>) -> Vec<(i64, i64)> {
    let lessor_mutex = machine.lessor();
    let lessor = lessor_mutex.lock().unwrap();
    let mut ids = lessor.ids();
    ids.sort_unstable();
    let granted = |id| lessor.time_to_live(id, NOW).unwrap().granted;
    ids.into_iter().map(|id| (id, granted(id))).collect()
}

/// One of only six names with this prefix, so that random requests often refer to the same key, user or role.
fn name_of(prefix: &str, random: u8) -> String {
    format!("{prefix}{}", random % 6)
}

/// A request built from four random bytes: `kind` selects its type, and `byte1`, `byte2` and `byte3` fill its fields.
fn random_request([kind, byte1, byte2, byte3]: [u8; 4]) -> InternalRaftRequest {
    let key = |n| Bytes::from(name_of("k", n));
    let put = || PutRequest {
        key: key(byte1),
        value: vec![byte2; usize::from(byte3)].into(),
        // No lease (0), or one of the leases 1 to 3.
        lease: i64::from(byte3 % 4),
        ..PutRequest::default()
    };
    let delete = || DeleteRangeRequest {
        key: key(byte1),
        range_end: key(byte2),
        ..DeleteRangeRequest::default()
    };
    let lease = i64::from(byte1 % 3) + 1;

    let mut request = InternalRaftRequest::default();
    match kind % 24 {
        0..=5 => request.put = Some(put()),
        6 => request.delete_range = Some(delete()),
        7 | 8 => {
            let op = |request| RequestOp {
                request: Some(request),
            };
            request.txn = Some(TxnRequest {
                compare: vec![Compare {
                    key: key(byte3),
                    ..Compare::default()
                }],
                success: vec![op(Request::RequestPut(put()))],
                failure: vec![op(Request::RequestDeleteRange(delete()))],
            });
        }
        9 | 10 => {
            request.lease_grant = Some(LeaseGrantRequest {
                id: lease,
                ttl: i64::from(byte2),
            });
        }
        11 => request.lease_revoke = Some(LeaseRevokeRequest { id: lease }),
        12 => {
            let checkpoint = LeaseCheckpoint {
                id: lease,
                remaining_ttl: i64::from(byte2) + 1,
            };
            request.lease_checkpoint = Some(LeaseCheckpointRequest {
                checkpoints: vec![checkpoint],
            });
        }
        13 => {
            request.compaction = Some(CompactionRequest {
                revision: i64::from(byte1 % 32),
                physical: false,
            });
        }
        14 => {
            request.alarm = Some(AlarmRequest {
                // 1 activates the alarm, and 2 deactivates it.
                action: i32::from(1 + byte1 % 2),
                member_id: 1,
                alarm: AlarmType::Nospace as i32,
            });
        }
        kind @ 15..=22 => return auth_request(kind, [byte1, byte2, byte3]),
        _ => {
            request.cluster_member_attr_set = Some(ClusterMemberAttrSetRequest {
                member_id: u64::from(byte1 % 2) + 1,
                member_attributes: Some(Attributes {
                    name: name_of("m", byte2),
                    client_urls: Vec::new(),
                }),
            });
        }
    }
    request
}

/// A request about users and roles. `kind`, from 15 to 22, selects its type; the random `byte1`, `byte2` and `byte3` select names.
fn auth_request(kind: u8, [byte1, byte2, byte3]: [u8; 3]) -> InternalRaftRequest {
    let user = name_of("u", byte1);
    let role = name_of("r", byte1);
    let mut request = InternalRaftRequest::default();
    match kind {
        15 => {
            request.auth_user_add = Some(AuthUserAddRequest {
                name: user,
                // An arbitrary password hash, in base64.
                hashed_password: "YW5u".to_owned(),
                ..AuthUserAddRequest::default()
            });
        }
        16 => request.auth_user_delete = Some(AuthUserDeleteRequest { name: user }),
        17 => request.auth_role_add = Some(AuthRoleAddRequest { name: role }),
        18 => request.auth_role_delete = Some(AuthRoleDeleteRequest { role }),
        19 => {
            request.auth_role_grant_permission = Some(AuthRoleGrantPermissionRequest {
                name: role,
                perm: Some(Permission {
                    perm_type: Type::Readwrite as i32,
                    key: name_of("k", byte2).into(),
                    range_end: name_of("k", byte3).into(),
                }),
            });
        }
        20 => {
            request.auth_user_grant_role = Some(AuthUserGrantRoleRequest {
                user,
                role: name_of("r", byte2),
            });
        }
        21 if byte1 % 2 == 0 => request.auth_enable = Some(AuthEnableRequest {}),
        21 => request.auth_disable = Some(AuthDisableRequest {}),
        _ => {
            request.authenticate = Some(InternalAuthenticateRequest {
                name: user,
                password: String::new(),
                simple_token: name_of("letters", byte2),
            });
        }
    }
    request
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn replay_to_any_entry_equals_live_state(
        requests in prop::collection::vec(any::<[u8; 4]>(), 1..80), random_start in any::<prop::sample::Index>(),
    ) {
        let mut original = open_machine(&Arc::new(MemEngine::default()));
        let mut log = Log::default();
        for change in members::bootstrap_changes(&[member(1), member(2)]) {
            log.append_conf_change(change);
        }
        // Authentication can be enabled only if the user root exists and has the role root.
        log.append_request(InternalRaftRequest {
            auth_user_add: Some(AuthUserAddRequest {
                name: "root".to_owned(),
                hashed_password: "cm9vdA==".to_owned(),
                ..AuthUserAddRequest::default()
            }),
            ..InternalRaftRequest::default()
        });
        log.append_request(InternalRaftRequest {
            auth_user_grant_role: Some(AuthUserGrantRoleRequest {
                user: "root".to_owned(),
                role: "root".to_owned(),
            }),
            ..InternalRaftRequest::default()
        });
        apply_pending(&mut original, &log);

        // After each entry, record the state to compare with, and a full export from which a replay can start.
        let mut states = vec![(comparable_buckets(&original), leases(&original))];
        let mut exports = vec![Buckets::of(&snapshot(&original))];
        let setup_entry_count = log.entries.len();
        for (n, random_bytes) in requests.into_iter().enumerate() {
            let auth = &original.published().auth;
            let header = RequestHeader {
                id: 1000 + n as u64,
                // With authentication enabled, three of four requests come from root, and the rest have no user.
                username: if auth.is_enabled() && random_bytes[3] % 4 > 0 {
                    "root".to_owned()
                } else {
                    String::new()
                },
                auth_revision: auth.revision(),
            };
            // Two of the 256 values of the first byte add or remove one of the members 2 to 4.
            match random_bytes {
                [255, id, ..] => {
                    let learner = Member { is_learner: true, ..member(u64::from(id % 3) + 2) };
                    log.append_conf_change(members::add(header.id, &learner));
                }
                [254, id, ..] => {
                    log.append_conf_change(members::remove(header.id, u64::from(id % 3) + 2));
                }
                random_bytes => {
let request = InternalRaftRequest { header: Some(header), ..random_request(random_bytes) };
                    log.append(EntryType::EntryNormal, request.encode_to_vec());
                }
            }
            apply_pending(&mut original, &log);
            finish_compaction(&mut original);
            states.push((comparable_buckets(&original), leases(&original)));
            exports.push(Buckets::of(&snapshot(&original)));
        }

        // Restore a random export, replay the later entries as a backup does, and compare after each of them.
        let export_position = random_start.index(exports.len());
        let mut replayed = open_machine(&import_into_new_engine(&exports[export_position]).unwrap());
        for (n, state) in states.iter().enumerate().skip(export_position) {
            if n > export_position {
                // State 0 is that after the setup, and state `n` follows the n-th random entry.
                let entry = without_members(redact_login(log.entries[setup_entry_count + n - 1].clone()));
                apply(&mut replayed, &[entry]);
                finish_compaction(&mut replayed);
            }
            prop_assert_eq!(&(comparable_buckets(&replayed), leases(&replayed)), state, "entry {} from {}", n, export_position);
        }
    }
}
