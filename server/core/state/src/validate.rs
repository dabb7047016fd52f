//! The last check before a proposal. An entry that etcd cannot decode would crash every etcd member of the cluster, at
//! once and at each restart.

use prost::Message as _;
use proto::{
    etcdserverpb::{InternalRaftRequest, RequestOp, TxnRequest, request_op::Request},
    raftpb::{ConfChange, ConfChangeType, EntryType, Message, MessageType},
};

use crate::{
    auth,
    error::Error,
    members::{self, MemberChange},
    request,
};

/// Maximum depth of nested transactions in a proposal. The protobuf library, which decodes client requests, stops at
/// 100 nested messages. Each transaction takes two, and the enclosing and innermost messages need some as well.
pub const MAX_TXN_DEPTH: usize = 48;

/// Checks that a request may go into the log.
///
/// # Errors
/// [`Error::TooManyOps`] for a transaction nested too deep.
///
/// # Panics
/// In debug builds, when the request has no header with a non-zero ID.
pub fn check_request(request: &InternalRaftRequest) -> Result<(), Error> {
    debug_assert!(request.header.as_ref().is_some_and(|header| header.id != 0));
    match &request.txn {
        Some(txn) if nesting_depth(txn) > MAX_TXN_DEPTH => Err(Error::TooManyOps),
        _ => Ok(()),
    }
}

/// Checks that a message from another member may go to raft. Only a forwarded proposal is checked, since this member
/// would append it to the log. Entries that this version cannot apply are rejected too: they would stop every Cairn
/// member.
///
/// # Errors
/// The reason for the rejection. The proposal is dropped, and its client gets no response.
pub fn admit_message(message: &Message) -> Result<(), String> {
    if message.r#type != Some(MessageType::MsgProp as i32) {
        return Ok(());
    }
    for entry in &message.entries {
        let data = entry.data.clone().unwrap_or_default();
        match EntryType::try_from(entry.r#type.unwrap_or_default()) {
            Ok(EntryType::EntryNormal) => {
                let request = request::decode(data)
                    .map_err(|error| format!("a forwarded request: {error}"))?;
                if !is_supported(&request) {
                    return Err("a forwarded request that cannot be applied here yet".to_owned());
                }
            }
            Ok(EntryType::EntryConfChange) => {
                let change = ConfChange::decode(data)
                    .map_err(|error| format!("a forwarded membership change: {error}"))?;
                admit_conf_change(&change)?;
            }
            _ => {
                return Err(format!(
                    "a forwarded entry of type {}",
                    entry.r#type.unwrap_or_default()
                ));
            }
        }
    }
    Ok(())
}

/// Whether this version can apply a request. A plaintext password is not supported: each member would salt it
/// differently.
fn is_supported(request: &InternalRaftRequest) -> bool {
    let has_id = request.id != 0 || request.header.as_ref().is_some_and(|header| header.id != 0);
    has_id
        && (request.range.is_some()
            || request.put.is_some()
            || request.delete_range.is_some()
            || request.txn.is_some()
            || request.compaction.is_some()
            || request.lease_grant.is_some()
            || request.lease_revoke.is_some()
            || request.lease_checkpoint.is_some()
            || request.alarm.is_some()
            || request.cluster_version_set.is_some()
            || request.cluster_member_attr_set.is_some()
            || request.downgrade_info_set.is_some()
            || (auth::is_auth_request(request) && !auth::has_plaintext_password(request)))
}

/// Checks that a conf change may go into the log: it needs both IDs, and a context that describes the same member.
///
/// # Errors
/// The reason why the change is malformed.
pub fn admit_conf_change(change: &ConfChange) -> Result<(), String> {
    if change.id.unwrap_or_default() == 0 {
        return Err("a conf change without an ID".to_owned());
    }
    if change.node_id.unwrap_or_default() == 0 {
        return Err("a conf change without a member".to_owned());
    }
    let type_adds_learner = change.r#type == Some(ConfChangeType::ConfChangeAddLearnerNode as i32);
    match members::decode(change)? {
        // Raft uses the type and the member list uses the context, so they must agree.
        MemberChange::Add(member) if member.is_learner != type_adds_learner => Err(format!(
            "a conf change adds {:x} as a learner and as a voter",
            member.id
        )),
        _ => Ok(()),
    }
}

fn nesting_depth(txn: &TxnRequest) -> usize {
    let depth_of = |op: &RequestOp| match &op.request {
        Some(Request::RequestTxn(txn)) => nesting_depth(txn),
        _ => 0,
    };
    let ops = txn.success.iter().chain(&txn.failure);
    1 + ops.map(depth_of).max().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn too_deep_transaction_is_refused() {
        let nested = |levels: usize| {
            let mut txn = TxnRequest::default();
            for _ in 1..levels {
                txn = TxnRequest {
                    success: vec![RequestOp {
                        request: Some(Request::RequestTxn(txn)),
                    }],
                    ..TxnRequest::default()
                };
            }
            InternalRaftRequest {
                header: Some(proto::etcdserverpb::RequestHeader {
                    id: 1,
                    ..Default::default()
                }),
                txn: Some(txn),
                ..InternalRaftRequest::default()
            }
        };
        assert_eq!(check_request(&nested(MAX_TXN_DEPTH)), Ok(()));
        assert_eq!(
            check_request(&nested(MAX_TXN_DEPTH + 1)),
            Err(Error::TooManyOps)
        );
    }

    #[test]
    fn inapplicable_forwarded_proposal_is_refused() {
        let is_admitted = |kind: MessageType, entry: EntryType, data: Vec<u8>| {
            let message = Message {
                r#type: Some(kind as i32),
                entries: vec![proto::raftpb::Entry {
                    r#type: Some(entry as i32),
                    data: Some(data.into()),
                    ..Default::default()
                }],
                ..Message::default()
            };
            admit_message(&message).is_ok()
        };

        let header = Some(proto::etcdserverpb::RequestHeader {
            id: 1,
            ..Default::default()
        });
        // A valid put, encoded after `modify` has changed it.
        let request = |modify: fn(&mut InternalRaftRequest)| {
            let mut request = InternalRaftRequest {
                header: header.clone(),
                put: Some(Default::default()),
                ..Default::default()
            };
            modify(&mut request);
            request.encode_to_vec()
        };

        let normal_entry = EntryType::EntryNormal;
        let conf_change = EntryType::EntryConfChange;
        let proposal_message = MessageType::MsgProp;
        assert!(is_admitted(proposal_message, normal_entry, request(|_| {})));
        assert!(!is_admitted(
            proposal_message,
            normal_entry,
            request(|r| r.header = None)
        ));
        assert!(!is_admitted(
            proposal_message,
            normal_entry,
            request(|r| r.put = None)
        ));

        let enable_auth = |r: &mut InternalRaftRequest| {
            r.put = None;
            r.auth_enable = Some(Default::default());
        };
        assert!(is_admitted(
            proposal_message,
            normal_entry,
            request(enable_auth)
        ));
        let unhashed_password = |r: &mut InternalRaftRequest| {
            r.put = None;
            r.auth_user_add = Some(proto::etcdserverpb::AuthUserAddRequest {
                name: "ann".to_owned(),
                password: "secret".to_owned(),
                ..Default::default()
            });
        };
        assert!(!is_admitted(
            proposal_message,
            normal_entry,
            request(unhashed_password)
        ));

        let invalid_protobuf = || vec![0xff_u8];
        assert!(!is_admitted(
            proposal_message,
            normal_entry,
            invalid_protobuf()
        ));
        assert!(!is_admitted(
            proposal_message,
            conf_change,
            invalid_protobuf()
        ));
        let (request_id, member_id) = (7, 3);
        let removal = members::remove(request_id, member_id).encode_to_vec();
        assert!(is_admitted(proposal_message, conf_change, removal));
        assert!(!is_admitted(
            proposal_message,
            EntryType::EntryConfChangeV2,
            vec![]
        ));
        // Only proposals are checked, not the entries that the leader replicates.
        assert!(is_admitted(
            MessageType::MsgApp,
            normal_entry,
            invalid_protobuf()
        ));
    }

    #[test]
    fn malformed_conf_change_is_refused() {
        let member = members::Member {
            id: 3,
            ..Default::default()
        };
        let request_id = 9;
        let valid = members::add(request_id, &member);
        assert_eq!(admit_conf_change(&valid), Ok(()));
        let assert_refused = |modify: fn(&mut ConfChange)| {
            let mut change = valid.clone();
            modify(&mut change);
            assert!(admit_conf_change(&change).is_err(), "{change:?}");
        };
        assert_refused(|change| change.id = None);
        assert_refused(|change| change.node_id = None);
        assert_refused(|change| change.node_id = Some(4));
        assert_refused(|change| change.context = None);
        assert_refused(|change| change.context = Some("{}".into()));
        // An unknown type, then a type that adds a learner although the context describes a voter.
        assert_refused(|change| change.r#type = Some(7));
        assert_refused(|change| {
            change.r#type = Some(ConfChangeType::ConfChangeAddLearnerNode as i32)
        });
    }
}
