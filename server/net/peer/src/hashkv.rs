//! Fetches the hash of another member's keys from `/members/hashkv`: a GET request whose JSON body names the revision.

use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Method, Request, StatusCode, header};
use http_body_util::{BodyExt, Limited};
use serde::{Deserialize, Serialize};
use state::{Error, ids};

use crate::client::{CLUSTER_ID_HEADER, Client, build_uri, full_body};

/// etcd's path for hash requests between members.
pub(crate) const PATH: &str = "/members/hashkv";
/// The response text for a member of another cluster.
pub(crate) const CLUSTER_MISMATCH: &str = "cluster ID mismatch";
/// Maximum size of a response that is read: a few numbers, or the text of an error.
const MAX_RESPONSE_BYTES: usize = 64 << 10;

/// The hash of a member's keys, with the revisions that it covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberHash {
    /// The member's revision when it answered.
    pub current: i64,
    /// The hash.
    pub hash: u32,
    /// The compacted revision from which the hash starts; -1 before the first compaction.
    pub compact_revision: i64,
    /// The last revision that the hash covers.
    pub revision: i64,
}

/// Why there is no hash of a member.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HashError {
    /// The member has compacted the revision.
    #[error("{}", Error::Compacted)]
    Compacted,
    /// The member has not reached the revision.
    #[error("{}", Error::FutureRev)]
    FutureRevision,
    /// The responding member belongs to another cluster.
    #[error("{}", Error::ClusterIdMismatch)]
    ClusterMismatch,
    /// The member did not respond, or its response is invalid.
    #[error("{0}")]
    NoAnswer(String),
}

/// A hash request on the wire. Go's JSON encoding of etcd's messages omits zeros, so these structs do too.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct RequestJson {
    #[serde(skip_serializing_if = "is_zero")]
    pub revision: i64,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct HeaderJson {
    #[serde(skip_serializing_if = "is_zero")]
    revision: i64,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct ResponseJson {
    header: HeaderJson,
    #[serde(skip_serializing_if = "is_zero")]
    hash: u32,
    #[serde(skip_serializing_if = "is_zero")]
    compact_revision: i64,
    #[serde(skip_serializing_if = "is_zero")]
    hash_revision: i64,
}

fn is_zero<T: Default + PartialEq>(number: &T) -> bool {
    *number == T::default()
}

impl MemberHash {
    pub(crate) fn to_json(self) -> String {
        let json = ResponseJson {
            header: HeaderJson {
                // As in every etcd response, the header holds the member's current revision.
                revision: self.current,
            },
            hash: self.hash,
            compact_revision: self.compact_revision,
            hash_revision: self.revision,
        };
        // Serializing a struct of numbers cannot fail.
        serde_json::to_string(&json).unwrap_or_default()
    }

    fn from_json(json: &[u8]) -> Result<Self, serde_json::Error> {
        let json: ResponseJson = serde_json::from_slice(json)?;
        Ok(Self {
            current: json.header.revision,
            hash: json.hash,
            compact_revision: json.compact_revision,
            revision: json.hash_revision,
        })
    }
}

/// An error's text without the prefix `etcdserver: `, which is the form that etcd's members look for.
pub(crate) fn error_text(error: Error) -> &'static str {
    let text = error.text();
    text.strip_prefix("etcdserver: ").unwrap_or(text)
}

/// Whether a request names another cluster. A request without a cluster ID is accepted, as in etcd.
pub(crate) fn is_from_other_cluster(headers: &HeaderMap, own_cluster_id: &str) -> bool {
    headers
        .get(CLUSTER_ID_HEADER)
        .map(|id| id.to_str().unwrap_or_default())
        .is_some_and(|cluster_id| !cluster_id.is_empty() && cluster_id != own_cluster_id)
}

impl Client {
    /// The hash of the keys at `revision` (0: the current one) from the first of the member's `urls` that responds.
    /// Each request may take up to `request_timeout`, because the member reads all its keys.
    ///
    /// # Errors
    /// The member's error, or why no URL responded.
    pub async fn hash_kv(
        &self,
        cluster_id: u64,
        urls: &[String],
        revision: i64,
        request_timeout: Duration,
    ) -> Result<MemberHash, HashError> {
        let mut last_error = HashError::NoAnswer("no peer URL to ask".to_owned());
        for url in urls {
            let fetch = self.fetch_hash_from_url(cluster_id, url, revision);
            let response = tokio::time::timeout(request_timeout, fetch).await;
            let result = response
                .unwrap_or_else(|_| Err(HashError::NoAnswer(format!("{url}: no answer in time"))));
            match result {
                Ok(hash) => return Ok(hash),
                Err(error) => {
                    tracing::warn!(
                        "requested-revision" = revision,
                        "remote-peer-endpoint" = url,
                        %error,
                        "failed hash kv request"
                    );
                    last_error = error;
                }
            }
        }
        Err(last_error)
    }

    async fn fetch_hash_from_url(
        &self,
        cluster_id: u64,
        url: &str,
        revision: i64,
    ) -> Result<MemberHash, HashError> {
        let no_answer = |problem: String| HashError::NoAnswer(format!("{url}{PATH}: {problem}"));
        let body = serde_json::to_vec(&RequestJson { revision });
        let request = Request::builder()
            .method(Method::GET)
            .uri(build_uri(url, PATH).map_err(no_answer)?)
            .header(header::CONTENT_TYPE, "application/json")
            .header(CLUSTER_ID_HEADER, ids::to_text(cluster_id))
            .body(full_body(body.unwrap_or_default()))
            .map_err(|error| no_answer(error.to_string()))?;
        // `hash_kv` applies its own timeout, because hashing can take longer than a usual call.
        let response = self
            .send_without_timeout(request)
            .await
            .map_err(|error| no_answer(error.text))?;
        let (head, body) = response.into_parts();
        let body = Limited::new(body, MAX_RESPONSE_BYTES)
            .collect()
            .await
            .map_err(|error| no_answer(error.to_string()))?
            .to_bytes();
        parse_response(head.status, &body).map_err(|error| match error {
            HashError::NoAnswer(reason) => no_answer(reason),
            other => other,
        })
    }
}

fn parse_response(status: StatusCode, body: &Bytes) -> Result<MemberHash, HashError> {
    let reason = String::from_utf8_lossy(body);
    match status {
        StatusCode::OK => MemberHash::from_json(body)
            .map_err(|error| HashError::NoAnswer(format!("not understood: {error}"))),
        StatusCode::BAD_REQUEST if reason.contains(error_text(Error::Compacted)) => {
            Err(HashError::Compacted)
        }
        StatusCode::BAD_REQUEST if reason.contains(error_text(Error::FutureRev)) => {
            Err(HashError::FutureRevision)
        }
        StatusCode::PRECONDITION_FAILED if reason.contains(CLUSTER_MISMATCH) => {
            Err(HashError::ClusterMismatch)
        }
        status => Err(HashError::NoAnswer(format!("{status}: {}", reason.trim()))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_matches_go_encoding() {
        let hash = MemberHash {
            current: 9,
            hash: 4_000_000_000,
            compact_revision: -1,
            revision: 7,
        };
        let json = r#"{"header":{"revision":9},"hash":4000000000,"compact_revision":-1,"hash_revision":7}"#;
        assert_eq!(hash.to_json(), json);
        assert_eq!(MemberHash::from_json(json.as_bytes()).unwrap(), hash);
        // Missing fields are read as zero, and unknown fields are ignored.
        let sparse = br#"{"header":{"revision":1,"member_id":3},"hash":5}"#;
        let parsed = MemberHash::from_json(sparse).unwrap();
        assert_eq!(parsed.current, 1);
        assert_eq!(parsed.hash, 5);
        assert_eq!(parsed.revision, 0);
        assert!(MemberHash::from_json(b"404 page not found").is_err());
    }

    #[test]
    fn refusals_are_distinguished() {
        let parse_error = |status: StatusCode, body: &'static str| {
            parse_response(status, &Bytes::from_static(body.as_bytes())).unwrap_err()
        };
        let bad_request = StatusCode::BAD_REQUEST;
        let compacted = parse_error(bad_request, "mvcc: required revision has been compacted\n");
        assert_eq!(compacted, HashError::Compacted);
        let future = parse_error(
            bad_request,
            "mvcc: required revision is a future revision\n",
        );
        assert_eq!(future, HashError::FutureRevision);
        let mismatch = parse_error(StatusCode::PRECONDITION_FAILED, "cluster ID mismatch\n");
        assert_eq!(mismatch, HashError::ClusterMismatch);
        for (status, body) in [
            (bad_request, "error unmarshalling request\n"),
            (StatusCode::NOT_FOUND, "404 page not found\n"),
            (StatusCode::OK, "no json"),
        ] {
            assert!(matches!(parse_error(status, body), HashError::NoAnswer(_)));
        }
    }
}
