//! Writes to etcd's v2 store that members logged before dedicated requests existed: their names and client URLs, and
//! the cluster version. etcd 3.5 writes them while a cluster bootstraps. 3.6 applies these two and no other v2
//! requests; 3.7 crashes on them.

use bytes::Bytes;
use prost::Message;
use proto::{
    etcdserverpb::{InternalRaftRequest, RequestHeader},
    membershippb::{Attributes, ClusterMemberAttrSetRequest, ClusterVersionSetRequest},
};
use serde::Deserialize;

use crate::v2store;

const WRITE: &str = "PUT";
const VERSION: &str = "/0/version";
/// A member's ID stands between these.
const MEMBER: (&str, &str) = ("/0/members/", "/attributes");

/// The fields of etcd's `Request` that matter here.
#[derive(Clone, PartialEq, Message)]
struct Request {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(string, tag = "2")]
    method: String,
    #[prost(string, tag = "3")]
    path: String,
    #[prost(string, tag = "4")]
    value: String,
}

/// The same without the value, which may be no text.
#[derive(Clone, PartialEq, Message)]
struct Head {
    #[prost(string, tag = "2")]
    method: String,
    #[prost(bytes = "bytes", tag = "3")]
    path: Bytes,
}

/// What a takeover must know about a v2 request.
pub struct Summary {
    /// The key, if it is a client's write.
    pub written_key: Option<String>,
}

/// Summarizes any v2 request; `None` for other data.
pub fn summarize(data: Bytes) -> Option<Summary> {
    let head = Head::decode(data).ok()?;
    let path = String::from_utf8_lossy(&head.path);
    let written_key = match head.method.as_str() {
        WRITE | "POST" => v2store::client_key(&path),
        "DELETE" | "QGET" | "SYNC" => None,
        _ => return None,
    };
    Some(Summary { written_key })
}

#[derive(Deserialize)]
struct MemberAttributes {
    #[serde(default)]
    name: String,
    #[serde(rename = "clientURLs", default)]
    client_urls: Option<Vec<String>>,
}

/// The equivalent current request; `None` when it is not one of these two.
pub fn translate(data: Bytes) -> Option<InternalRaftRequest> {
    let old = Request::decode(data).ok()?;
    if old.method != WRITE {
        return None;
    }
    let mut request = InternalRaftRequest {
        header: Some(RequestHeader {
            id: old.id,
            ..RequestHeader::default()
        }),
        ..InternalRaftRequest::default()
    };
    if old.path == VERSION {
        request.cluster_version_set = Some(ClusterVersionSetRequest { ver: old.value });
        return Some(request);
    }
    let id = old.path.strip_prefix(MEMBER.0)?.strip_suffix(MEMBER.1)?;
    let attributes: MemberAttributes = serde_json::from_str(&old.value).ok()?;
    request.cluster_member_attr_set = Some(ClusterMemberAttrSetRequest {
        member_id: u64::from_str_radix(id, 16).ok()?,
        member_attributes: Some(Attributes {
            name: attributes.name,
            client_urls: attributes.client_urls.unwrap_or_default(),
        }),
    });
    Some(request)
}
