//! Prepares log entries for the journal, the stream of entries that backups read. It removes secrets, computes
//! checksums, and empties the membership changes that a restored cluster must not apply.

use bytes::Bytes;
use prost::Message;
use proto::{
    cairnpb::Position,
    etcdserverpb::{InternalAuthenticateRequest, InternalRaftRequest},
    raftpb::{Entry, EntryType},
};

use crate::{request, v2request};

/// Decodes only the `authenticate` field of an `InternalRaftRequest`. A login must be redacted, because its simple
/// token and the entry's index together make a valid token.
#[derive(Clone, PartialEq, Message)]
struct Login {
    #[prost(message, optional, tag = "1012")]
    authenticate: Option<InternalAuthenticateRequest>,
}

/// Removes the secrets from a login, which keeps only its header and the user name. The result has the same effect on
/// the stored state as the original. Other entries are unchanged.
pub fn redact_login(entry: Entry) -> Entry {
    let data = entry.data.clone().unwrap_or_default();
    // Data that does not decode is not a request, and is rejected when it is applied.
    let login = if is_normal(&entry) {
        Login::decode(data.clone()).ok()
    } else {
        None
    };
    let Some(login) = login.and_then(|login| login.authenticate) else {
        return entry;
    };
    let redacted = InternalRaftRequest {
        header: request::decode(data)
            .ok()
            .and_then(|request| request.header),
        authenticate: Some(InternalAuthenticateRequest {
            name: login.name,
            ..InternalAuthenticateRequest::default()
        }),
        ..InternalRaftRequest::default()
    };
    Entry {
        data: Some(redacted.encode_to_vec().into()),
        ..entry
    }
}

/// The index, term and checksum of an entry, which must have passed [`redact_login`]. The checksum distinguishes it
/// from an entry with the same index in another cluster's log.
pub fn position(entry: &Entry) -> Position {
    let data = entry.data.as_deref().unwrap_or_default();
    Position {
        index: entry.index.unwrap_or_default(),
        term: entry.term.unwrap_or_default(),
        checksum: crc32c::crc32c(data),
    }
}

/// Prepares an entry for a cluster with different members: a conf change or an update of member attributes becomes an
/// empty entry with the same index.
pub fn without_members(entry: Entry) -> Entry {
    let concerns_members = if is_normal(&entry) {
        let data = entry.data.clone().unwrap_or_default();
        let request = request::decode(data.clone())
            .ok()
            .or_else(|| v2request::translate(data));
        request.is_some_and(|request| request.cluster_member_attr_set.is_some())
    } else {
        // Any other type of entry is a conf change.
        true
    };
    if concerns_members {
        emptied(entry)
    } else {
        entry
    }
}

/// Prepares an entry for a state without keys and leases: a request about those becomes an empty entry with the same
/// index. No other request depends on them.
pub fn without_keys(entry: Entry) -> Entry {
    let request = request::decode(entry.data.clone().unwrap_or_default());
    let concerns_keys = is_normal(&entry)
        && request.is_ok_and(|request| {
            request.put.is_some()
                || request.range.is_some()
                || request.delete_range.is_some()
                || request.txn.is_some()
                || request.compaction.is_some()
                || request.lease_grant.is_some()
                || request.lease_revoke.is_some()
                || request.lease_checkpoint.is_some()
        });
    if concerns_keys { emptied(entry) } else { entry }
}

fn emptied(entry: Entry) -> Entry {
    Entry {
        r#type: Some(EntryType::EntryNormal as i32),
        data: Some(Bytes::new()),
        ..entry
    }
}

fn is_normal(entry: &Entry) -> bool {
    entry.r#type.unwrap_or_default() == EntryType::EntryNormal as i32
}

#[cfg(test)]
mod tests {
    use proto::{
        etcdserverpb::{PutRequest, RequestHeader},
        membershippb::ClusterMemberAttrSetRequest,
    };

    use super::*;

    fn entry(request: &InternalRaftRequest) -> Entry {
        Entry {
            index: Some(7),
            term: Some(2),
            r#type: Some(EntryType::EntryNormal as i32),
            data: Some(request.encode_to_vec().into()),
        }
    }

    fn header() -> Option<RequestHeader> {
        Some(RequestHeader {
            id: 5,
            ..RequestHeader::default()
        })
    }

    #[test]
    fn redacted_login_has_no_secrets() {
        let login = entry(&InternalRaftRequest {
            header: header(),
            authenticate: Some(InternalAuthenticateRequest {
                name: "ann".to_owned(),
                password: "secret".to_owned(),
                simple_token: "letters".to_owned(),
            }),
            ..InternalRaftRequest::default()
        });
        let redacted = redact_login(login.clone());
        let data = redacted.data.clone().unwrap();
        let decoded = InternalRaftRequest::decode(data.clone()).unwrap();
        assert_eq!(decoded.header, header());
        assert_eq!(decoded.authenticate.unwrap().name, "ann");
        for secret in [&b"secret"[..], b"letters"] {
            assert!(!data.windows(secret.len()).any(|part| part == secret));
        }
        assert_eq!((redacted.index, redacted.term), (login.index, login.term));
        // The position includes a checksum of the data, which has changed.
        assert_ne!(position(&redacted), position(&login));
    }

    #[test]
    fn other_entries_are_unchanged() {
        let put = entry(&InternalRaftRequest {
            header: header(),
            put: Some(PutRequest::default()),
            ..InternalRaftRequest::default()
        });
        assert_eq!(redact_login(put.clone()), put);
        assert_eq!(without_members(put.clone()), put);
        let empty = Entry {
            data: None,
            ..put.clone()
        };
        assert_eq!(redact_login(empty.clone()), empty);
        assert_eq!(without_members(empty.clone()), empty);
    }

    #[test]
    fn membership_entries_are_emptied() {
        let attributes = entry(&InternalRaftRequest {
            header: header(),
            cluster_member_attr_set: Some(ClusterMemberAttrSetRequest::default()),
            ..InternalRaftRequest::default()
        });
        let change = Entry {
            r#type: Some(EntryType::EntryConfChange as i32),
            ..attributes.clone()
        };
        for membership_entry in [attributes, change] {
            let stripped = without_members(membership_entry);
            assert_eq!(stripped.data, Some(Bytes::new()));
            assert_eq!((stripped.index, stripped.term), (Some(7), Some(2)));
            assert_eq!(stripped.r#type, Some(EntryType::EntryNormal as i32));
        }
    }
}
