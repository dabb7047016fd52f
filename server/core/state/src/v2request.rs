//! Translates two kinds of v2 requests: one sets a member's name and client URLs, the other the cluster version. etcd
//! 3.5 logs them while a cluster bootstraps. etcd 3.6 applies these and no other v2 requests; 3.7 crashes on them.

use bytes::Bytes;
use prost::Message;
use proto::{
    etcdserverpb::{InternalRaftRequest, RequestHeader},
    membershippb::{Attributes, ClusterMemberAttrSetRequest, ClusterVersionSetRequest},
};
use serde::Deserialize;

use crate::v2store;

const PUT_METHOD: &str = "PUT";
const VERSION_PATH: &str = "/0/version";
/// A member's attributes are at `/0/members/<hexadecimal ID>/attributes`.
const MEMBER_PATH_PREFIX: &str = "/0/members/";
const MEMBER_PATH_SUFFIX: &str = "/attributes";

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

/// The method and path of a v2 `Request`. It omits the value, which would fail to decode if it is not UTF-8.
#[derive(Clone, PartialEq, Message)]
struct MethodAndPath {
    #[prost(string, tag = "2")]
    method: String,
    #[prost(bytes = "bytes", tag = "3")]
    path: Bytes,
}

/// What a takeover must know about a v2 request.
pub struct Summary {
    /// The key that a client wrote; `None` for any other request.
    pub written_key: Option<String>,
}

/// Summarizes any v2 request; `None` for other data.
pub fn summarize(data: Bytes) -> Option<Summary> {
    let request = MethodAndPath::decode(data).ok()?;
    let path = String::from_utf8_lossy(&request.path);
    let written_key = match request.method.as_str() {
        PUT_METHOD | "POST" => v2store::client_key(&path),
        // These methods create no key.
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

/// Translates a v2 write of the cluster version or of a member's attributes to its v3 request; `None` for other data.
pub fn translate(data: Bytes) -> Option<InternalRaftRequest> {
    let v2_request = Request::decode(data).ok()?;
    if v2_request.method != PUT_METHOD {
        return None;
    }
    let mut request = InternalRaftRequest {
        header: Some(RequestHeader {
            id: v2_request.id,
            ..RequestHeader::default()
        }),
        ..InternalRaftRequest::default()
    };
    if v2_request.path == VERSION_PATH {
        request.cluster_version_set = Some(ClusterVersionSetRequest {
            ver: v2_request.value,
        });
        return Some(request);
    }
    let member_id_hex = v2_request
        .path
        .strip_prefix(MEMBER_PATH_PREFIX)?
        .strip_suffix(MEMBER_PATH_SUFFIX)?;
    let attributes: MemberAttributes = serde_json::from_str(&v2_request.value).ok()?;
    request.cluster_member_attr_set = Some(ClusterMemberAttrSetRequest {
        member_id: u64::from_str_radix(member_id_hex, 16).ok()?,
        member_attributes: Some(Attributes {
            name: attributes.name,
            client_urls: attributes.client_urls.unwrap_or_default(),
        }),
    });
    Some(request)
}
