//! Log entries outside their cluster: what the journal shows of them, how they are identified, and what another cluster
//! must not apply.

use bytes::Bytes;
use prost::Message;
use proto::{
    cairnpb::Position,
    etcdserverpb::{InternalAuthenticateRequest, InternalRaftRequest},
    raftpb::{Entry, EntryType},
};

use crate::{request, v2request};

/// The only request that holds secrets: together with its index, the token is a valid one.
#[derive(Clone, PartialEq, Message)]
struct Login {
    #[prost(message, optional, tag = "1012")]
    authenticate: Option<InternalAuthenticateRequest>,
}

/// The entry as the journal streams it: a login keeps only its header and the user name. Applying it changes the state
/// in the same way.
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
    let blank = InternalRaftRequest {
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
        data: Some(blank.encode_to_vec().into()),
        ..entry
    }
}

/// Identifies an entry, in its [`redact_login`] form, and distinguishes it from the entry at the same index in another
/// history.
pub fn position(entry: &Entry) -> Position {
    let data = entry.data.as_deref().unwrap_or_default();
    Position {
        index: entry.index.unwrap_or_default(),
        term: entry.term.unwrap_or_default(),
        checksum: crc32c::crc32c(data),
    }
}

/// The entry as a cluster with other members applies it: anything about members is left out, and its index is kept.
pub fn without_members(entry: Entry) -> Entry {
    let concerns_members = if is_normal(&entry) {
        let data = entry.data.clone().unwrap_or_default();
        let request = request::decode(data.clone())
            .ok()
            .or_else(|| v2request::translate(data));
        request.is_some_and(|request| request.cluster_member_attr_set.is_some())
    } else {
        true
    };
    if concerns_members {
        Entry {
            r#type: Some(EntryType::EntryNormal as i32),
            data: Some(Bytes::new()),
            ..entry
        }
    } else {
        entry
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
        let found = InternalRaftRequest::decode(data.clone()).unwrap();
        assert_eq!(found.header, header());
        assert_eq!(found.authenticate.unwrap().name, "ann");
        for secret in [&b"secret"[..], b"letters"] {
            assert!(!data.windows(secret.len()).any(|part| part == secret));
        }
        assert_eq!((redacted.index, redacted.term), (login.index, login.term));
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
            assert_eq!(stripped.r#type, Some(0));
        }
    }
}
