//! Backups: the state at any moment results from an earlier state and the journal's entries between them.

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
    buckets::{Buckets, finish_compaction, imported, snapshot},
    *,
};
use crate::journal::{redact_login, without_members};

/// What a cluster with other members must have of the same state. Members are its own.
fn without_membership(machine: &Machine<MemEngine>) -> Buckets {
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
    let shared = machine.lessor();
    let lessor = shared.lock().unwrap();
    let mut ids = lessor.ids();
    ids.sort_unstable();
    let granted = |id| lessor.time_to_live(id, NOW).unwrap().granted;
    ids.into_iter().map(|id| (id, granted(id))).collect()
}

fn name_of(begin: &str, n: u8) -> String {
    format!("{begin}{}", n % 6)
}

/// A request of any kind, from four random numbers.
fn request([kind, a, b, c]: [u8; 4]) -> InternalRaftRequest {
    let key = |n| Bytes::from(name_of("k", n));
    let put = || PutRequest {
        key: key(a),
        value: vec![b; usize::from(c)].into(),
        lease: i64::from(c % 4),
        ..PutRequest::default()
    };
    let delete = || DeleteRangeRequest {
        key: key(a),
        range_end: key(b),
        ..DeleteRangeRequest::default()
    };
    let lease = i64::from(a % 3) + 1;

    let mut r = InternalRaftRequest::default();
    match kind % 24 {
        0..=5 => r.put = Some(put()),
        6 => r.delete_range = Some(delete()),
        7 | 8 => {
            let op = |request| RequestOp {
                request: Some(request),
            };
            r.txn = Some(TxnRequest {
                compare: vec![Compare {
                    key: key(c),
                    ..Compare::default()
                }],
                success: vec![op(Request::RequestPut(put()))],
                failure: vec![op(Request::RequestDeleteRange(delete()))],
            });
        }
        9 | 10 => {
            r.lease_grant = Some(LeaseGrantRequest {
                id: lease,
                ttl: i64::from(b),
            });
        }
        11 => r.lease_revoke = Some(LeaseRevokeRequest { id: lease }),
        12 => {
            let checkpoint = LeaseCheckpoint {
                id: lease,
                remaining_ttl: i64::from(b) + 1,
            };
            r.lease_checkpoint = Some(LeaseCheckpointRequest {
                checkpoints: vec![checkpoint],
            });
        }
        13 => {
            r.compaction = Some(CompactionRequest {
                revision: i64::from(a % 32),
                physical: false,
            });
        }
        14 => {
            r.alarm = Some(AlarmRequest {
                action: i32::from(1 + a % 2),
                member_id: 1,
                alarm: AlarmType::Nospace as i32,
            });
        }
        kind @ 15..=22 => return auth_request(kind, [a, b, c]),
        _ => {
            r.cluster_member_attr_set = Some(ClusterMemberAttrSetRequest {
                member_id: u64::from(a % 2) + 1,
                member_attributes: Some(Attributes {
                    name: name_of("m", b),
                    client_urls: Vec::new(),
                }),
            });
        }
    }
    r
}

/// A request about users and roles, for a `kind` from 15 to 22.
fn auth_request(kind: u8, [a, b, c]: [u8; 3]) -> InternalRaftRequest {
    let user = name_of("u", a);
    let role = name_of("r", a);
    let mut r = InternalRaftRequest::default();
    match kind {
        15 => {
            r.auth_user_add = Some(AuthUserAddRequest {
                name: user,
                hashed_password: "YW5u".to_owned(),
                ..AuthUserAddRequest::default()
            });
        }
        16 => r.auth_user_delete = Some(AuthUserDeleteRequest { name: user }),
        17 => r.auth_role_add = Some(AuthRoleAddRequest { name: role }),
        18 => r.auth_role_delete = Some(AuthRoleDeleteRequest { role }),
        19 => {
            r.auth_role_grant_permission = Some(AuthRoleGrantPermissionRequest {
                name: role,
                perm: Some(Permission {
                    perm_type: Type::Readwrite as i32,
                    key: name_of("k", b).into(),
                    range_end: name_of("k", c).into(),
                }),
            });
        }
        20 => {
            r.auth_user_grant_role = Some(AuthUserGrantRoleRequest {
                user,
                role: name_of("r", b),
            });
        }
        21 if a % 2 == 0 => r.auth_enable = Some(AuthEnableRequest {}),
        21 => r.auth_disable = Some(AuthDisableRequest {}),
        _ => {
            r.authenticate = Some(InternalAuthenticateRequest {
                name: user,
                password: String::new(),
                simple_token: name_of("letters", b),
            });
        }
    }
    r
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn replay_to_any_entry_equals_live_state(
        requests in prop::collection::vec(any::<[u8; 4]>(), 1..80), start in any::<prop::sample::Index>(),
    ) {
        let mut live = open(&Arc::new(MemEngine::default()));
        let mut log = Log::default();
        for change in members::bootstrap_changes(&[member(1), member(2)]) {
            log.change(change);
        }
        // Enabling authentication requires these.
        log.request(InternalRaftRequest {
            auth_user_add: Some(AuthUserAddRequest {
                name: "root".to_owned(),
                hashed_password: "cm9vdA==".to_owned(),
                ..AuthUserAddRequest::default()
            }),
            ..InternalRaftRequest::default()
        });
        log.request(InternalRaftRequest {
            auth_user_grant_role: Some(AuthUserGrantRoleRequest {
                user: "root".to_owned(),
                role: "root".to_owned(),
            }),
            ..InternalRaftRequest::default()
        });
        run(&mut live, &log);

        // The state after each entry.
        let mut states = vec![(without_membership(&live), leases(&live))];
        let mut bases = vec![Buckets::of(&snapshot(&live))];
        let setup_entries = log.entries.len();
        for (n, numbers) in requests.into_iter().enumerate() {
            let auth = &live.published().auth;
            let header = RequestHeader {
                id: 1000 + n as u64,
                username: if auth.is_enabled() && numbers[3] % 4 > 0 {
                    "root".to_owned()
                } else {
                    String::new()
                },
                auth_revision: auth.revision(),
            };
            match numbers {
                [255, id, ..] => {
                    let learner = Member { is_learner: true, ..member(u64::from(id % 3) + 2) };
                    log.change(members::add(header.id, &learner));
                }
                [254, id, ..] => {
                    log.change(members::remove(header.id, u64::from(id % 3) + 2));
                }
                numbers => {
                    let request = InternalRaftRequest { header: Some(header), ..request(numbers) };
                    log.add(EntryType::EntryNormal, request.encode_to_vec());
                }
            }
            run(&mut live, &log);
            finish_compaction(&mut live);
            states.push((without_membership(&live), leases(&live)));
            bases.push(Buckets::of(&snapshot(&live)));
        }

        let base = start.index(bases.len());
        let mut replayed = open(&imported(&bases[base]).unwrap());
        for (n, state) in states.iter().enumerate().skip(base) {
            if n > base {
                let entry = without_members(redact_login(log.entries[setup_entries + n - 1].clone()));
                apply(&mut replayed, &[entry]);
                finish_compaction(&mut replayed);
            }
            prop_assert_eq!(&(without_membership(&replayed), leases(&replayed)), state, "entry {} from {}", n, base);
        }
    }
}
