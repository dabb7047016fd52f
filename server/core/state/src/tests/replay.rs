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
fn kept(machine: &Machine<MemEngine>) -> Buckets {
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
    let lessor = machine.lessor();
    let lessor = lessor.lock().unwrap();
    let mut ids = lessor.ids();
    ids.sort_unstable();
    let granted = |id| lessor.time_to_live(id, NOW).unwrap().granted;
    ids.into_iter().map(|id| (id, granted(id))).collect()
}

fn text(begin: &str, n: u8) -> String {
    format!("{begin}{}", n % 6)
}

/// One of all requests that there are, by four random numbers.
fn request([kind, a, b, c]: [u8; 4]) -> InternalRaftRequest {
    let key = |n| Bytes::from(text("k", n));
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
        15 => {
            r.auth_user_add = Some(AuthUserAddRequest {
                name: text("u", a),
                hashed_password: "YW5u".to_owned(),
                ..AuthUserAddRequest::default()
            });
        }
        16 => r.auth_user_delete = Some(AuthUserDeleteRequest { name: text("u", a) }),
        17 => r.auth_role_add = Some(AuthRoleAddRequest { name: text("r", a) }),
        18 => r.auth_role_delete = Some(AuthRoleDeleteRequest { role: text("r", a) }),
        19 => {
            r.auth_role_grant_permission = Some(AuthRoleGrantPermissionRequest {
                name: text("r", a),
                perm: Some(Permission {
                    perm_type: Type::Readwrite as i32,
                    key: key(b),
                    range_end: key(c),
                }),
            });
        }
        20 => {
            r.auth_user_grant_role = Some(AuthUserGrantRoleRequest {
                user: text("u", a),
                role: text("r", b),
            });
        }
        21 if a % 2 == 0 => r.auth_enable = Some(AuthEnableRequest {}),
        21 => r.auth_disable = Some(AuthDisableRequest {}),
        22 => {
            r.authenticate = Some(InternalAuthenticateRequest {
                name: text("u", a),
                password: String::new(),
                simple_token: text("letters", b),
            });
        }
        _ => {
            r.cluster_member_attr_set = Some(ClusterMemberAttrSetRequest {
                member_id: u64::from(a % 2) + 1,
                member_attributes: Some(Attributes {
                    name: text("m", b),
                    client_urls: Vec::new(),
                }),
            });
        }
    }
    r
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn a_replay_to_any_entry_is_the_state_of_then(
        requests in prop::collection::vec(any::<[u8; 4]>(), 1..80), at in any::<prop::sample::Index>(),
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
        let mut states = vec![(kept(&live), leases(&live))];
        let mut bases = vec![Buckets::of(&snapshot(&live))];
        let founded = log.entries.len();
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
                    let joins = Member { is_learner: true, ..member(u64::from(id % 3) + 2) };
                    log.change(members::add(header.id, &joins));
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
            states.push((kept(&live), leases(&live)));
            bases.push(Buckets::of(&snapshot(&live)));
        }
        let base = at.index(bases.len());
        let mut replayed = open(&imported(&bases[base]).unwrap());
        for (n, state) in states.iter().enumerate().skip(base) {
            if n > base {
                let entry = without_members(redact_login(log.entries[founded + n - 1].clone()));
                apply(&mut replayed, &[entry]);
                finish_compaction(&mut replayed);
            }
            prop_assert_eq!(&(kept(&replayed), leases(&replayed)), state, "entry {} from {}", n, base);
        }
    }
}
