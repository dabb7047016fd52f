//! The HTTP client for other members: short calls, and the bodies of streams.

use std::{
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use address::{Url, name_host, request_uri};
use bytes::Bytes;
use http::{Method, Request, Response, StatusCode, Uri};
use http_body_util::{BodyExt, Full, Limited, combinators::UnsyncBoxBody};
use hyper::body::Incoming;
use hyper_util::{client::legacy::Client as HttpClient, rt::TokioExecutor};
use prost::Message;
use proto::{
    etcdserverpb::{
        LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseTimeToLiveRequest,
        LeaseTimeToLiveResponse,
    },
    leasepb::{LeaseInternalRequest, LeaseInternalResponse},
};
use state::{Error, Member, Version};
use tls::Tls;

use crate::connect::Connector;

/// The timeout of a short call.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of a response that is read.
const MAX_RESPONSE_BYTES: usize = 8 << 20;

/// The header with the cluster's ID.
pub(crate) const CLUSTER_ID: &str = "x-etcd-cluster-id";
/// The header with the format of engine files. In a probe response it is the format that a member accepts; in a
/// snapshot it is the format of the body. etcd and earlier versions of Cairn ignore it and do not send it.
pub(crate) const ENGINE_FORMAT: &str = "cairn-engine-format";

/// What is sent with a request: a few bytes, or a snapshot as it is made.
pub(crate) type RequestBody = UnsyncBoxBody<Bytes, std::io::Error>;

/// A body that is already in memory.
pub(crate) fn full_body(body: impl Into<Bytes>) -> RequestBody {
    Full::new(body.into())
        .map_err(|never| match never {})
        .boxed_unsync()
}

/// The URI for `path` on the member at `url`.
///
/// # Errors
/// The URL is invalid.
pub(crate) fn build_uri(url: &str, path: &str) -> Result<Uri, String> {
    let parsed = Url::parse(url).map_err(|error| error.to_string())?;
    request_uri(&parsed, path).map_err(|error| format!("{url}: {error}"))
}

/// A member's response to a probe.
#[derive(Clone, Debug)]
pub struct Probe {
    /// The round-trip time.
    pub took: Duration,
    /// Its wall clock, as RFC 3339 writes it.
    pub now: String,
    /// Format of the engine files that it takes as a snapshot; `None` for an etcd and earlier versions of Cairn.
    pub engine_format: Option<u32>,
}

/// The format of engine files that a message between members names.
pub(crate) fn engine_format(headers: &http::HeaderMap) -> Option<u32> {
    headers.get(ENGINE_FORMAT)?.to_str().ok()?.parse().ok()
}

/// Makes calls to other members.
#[derive(Clone)]
pub struct Client {
    http: HttpClient<Connector, RequestBody>,
}

impl Client {
    /// A client whose calls to `https` URLs are secured by `tls`. A connection is closed when the other side accepts no
    /// data for `write_timeout`. Connections use the source address `local`, if one is given.
    pub fn new(tls: Arc<Tls>, write_timeout: Duration, local: Option<IpAddr>) -> Self {
        // etcd closes idle peer connections after five seconds. With a shorter time here, a closing connection is never
        // reused.
        let http = HttpClient::builder(TokioExecutor::new())
            .pool_idle_timeout(Duration::from_secs(3))
            .build(Connector::new(tls, write_timeout, local));
        Self { http }
    }

    pub(crate) async fn send(
        &self,
        request: Request<RequestBody>,
    ) -> Result<Response<Incoming>, String> {
        tokio::time::timeout(CALL_TIMEOUT, self.send_without_timeout(request))
            .await
            .map_err(|_| "no answer in time".to_owned())?
    }

    /// The same without a timeout: the caller must limit it.
    pub(crate) async fn send_without_timeout(
        &self,
        mut request: Request<RequestBody>,
    ) -> Result<Response<Incoming>, String> {
        let uri = request.uri().clone();
        name_host(&uri, request.headers_mut());
        self.http.request(request).await.map_err(|error| {
            let mut text = error.to_string();
            let mut source = std::error::Error::source(&error);
            while let Some(cause) = source {
                text = format!("{text}: {cause}");
                source = cause.source();
            }
            text
        })
    }

    async fn call(
        &self,
        method: Method,
        url: &str,
        path: &str,
        body: Vec<u8>,
    ) -> Result<(StatusCode, http::HeaderMap, Bytes), String> {
        self.call_with_token(method, url, path, body, None).await
    }

    /// The same on behalf of a client, with the token that it sent to this member.
    async fn call_with_token(
        &self,
        method: Method,
        url: &str,
        path: &str,
        body: Vec<u8>,
        token: Option<&str>,
    ) -> Result<(StatusCode, http::HeaderMap, Bytes), String> {
        let mut request = Request::builder()
            .method(method)
            .uri(build_uri(url, path)?)
            .header(http::header::CONTENT_TYPE, "application/protobuf");
        if let Some(token) = token {
            request = request.header(http::header::AUTHORIZATION, token);
        }
        let request = request
            .body(full_body(body))
            .map_err(|error| format!("{url}: {error}"))?;
        let (head, body) = self.send(request).await?.into_parts();
        let body = Limited::new(body, MAX_RESPONSE_BYTES).collect();
        let body = tokio::time::timeout(CALL_TIMEOUT, body)
            .await
            .map_err(|_| format!("{url}: no answer in time"))?
            .map_err(|error| format!("{url}: {error}"))?;
        Ok((head.status, head.headers, body.to_bytes()))
    }

    /// The cluster's ID and its members, as the first of `urls` that answers knows them.
    ///
    /// # Errors
    /// Why none answered.
    pub async fn members(&self, urls: &[String]) -> Result<(u64, Vec<Member>), String> {
        let mut last_error = "no peer URL to ask".to_owned();
        for url in urls {
            match self.fetch_members(url).await {
                Ok(members) => return Ok(members),
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }

    async fn fetch_members(&self, url: &str) -> Result<(u64, Vec<Member>), String> {
        let (status, headers, body) = self.call(Method::GET, url, "/members", Vec::new()).await?;
        if status != StatusCode::OK {
            return Err(format!("{url}/members: {status}"));
        }
        let id = headers
            .get(CLUSTER_ID)
            .and_then(|id| id.to_str().ok())
            .and_then(|id| u64::from_str_radix(id, 16).ok())
            .ok_or_else(|| format!("{url}/members: no cluster ID in the answer"))?;
        let members =
            serde_json::from_slice(&body).map_err(|error| format!("{url}/members: {error}"))?;
        Ok((id, members))
    }

    /// The server version of the member behind `urls`.
    pub async fn version(&self, urls: &[String]) -> Option<Version> {
        self.fetch_version(urls, "etcdserver").await
    }

    /// The cluster's version, as the first of `urls` that knows one says.
    pub async fn cluster_version(&self, urls: &[String]) -> Option<Version> {
        self.fetch_version(urls, "etcdcluster").await
    }

    async fn fetch_version(&self, urls: &[String], field: &str) -> Option<Version> {
        for url in urls {
            let response = self.call(Method::GET, url, "/version", Vec::new());
            if let Ok((StatusCode::OK, _, body)) = response.await
                && let Ok(json) = serde_json::from_slice::<serde_json::Value>(&body)
                && let Some(version) = json[field].as_str()
                && let Ok(version) = version.parse()
            {
                return Some(version);
            }
        }
        None
    }

    /// Probes the member behind `urls`.
    pub async fn probe(&self, urls: &[String]) -> Option<Probe> {
        for url in urls {
            let began = Instant::now();
            let response = self.call(Method::GET, url, "/raft/probing", Vec::new());
            if let Ok((StatusCode::OK, headers, body)) = response.await
                && let Ok(json) = serde_json::from_slice::<serde_json::Value>(&body)
                && let Some(now) = json["Now"].as_str()
            {
                return Some(Probe {
                    took: began.elapsed(),
                    now: now.to_owned(),
                    engine_format: engine_format(&headers),
                });
            }
        }
        None
    }

    /// Asks the leader to promote a learner, for a client with this token; returns all members.
    ///
    /// # Errors
    /// The leader's refusal.
    pub async fn promote(
        &self,
        urls: &[String],
        id: u64,
        token: Option<&str>,
    ) -> Result<Vec<Member>, Error> {
        for url in urls {
            let path = format!("/members/promote/{id}");
            let call = self.call_with_token(Method::POST, url, &path, Vec::new(), token);
            let Ok((status, _, body)) = call.await else {
                continue;
            };
            if status == StatusCode::OK {
                return serde_json::from_slice(&body).map_err(|_| Error::Unhealthy);
            }
            // An error is recognized by its text, as etcd's own members do.
            let text = String::from_utf8_lossy(&body).trim().to_owned();
            // One error's text can contain another's, so the longest match wins.
            let matching = Error::ALL
                .iter()
                .filter(|error| text.contains(error.text()))
                .max_by_key(|error| error.text().len());
            return Err(matching.copied().unwrap_or(Error::Unhealthy));
        }
        Err(Error::NoLeader)
    }

    /// Asks the leader to renew a lease; returns its time to live in seconds.
    ///
    /// # Errors
    /// [`Error::LeaseNotFound`], or that the leader cannot be asked.
    pub async fn renew_lease(&self, urls: &[String], id: i64) -> Result<i64, Error> {
        let request = LeaseKeepAliveRequest { id }.encode_to_vec();
        for url in urls {
            let call = self.call(Method::POST, url, "/leases", request.clone());
            match call.await {
                Ok((StatusCode::OK, _, body)) => {
                    let response = LeaseKeepAliveResponse::decode(body);
                    return response.map(|r| r.ttl).map_err(|_| Error::Unhealthy);
                }
                Ok((StatusCode::NOT_FOUND, ..)) => return Err(Error::LeaseNotFound),
                _ => {}
            }
        }
        Err(Error::NoLeader)
    }

    /// Asks the leader for the remaining TTL of a lease.
    ///
    /// # Errors
    /// [`Error::LeaseNotFound`], or that the leader cannot be reached.
    pub async fn lease_time_to_live(
        &self,
        urls: &[String],
        request: LeaseTimeToLiveRequest,
    ) -> Result<LeaseTimeToLiveResponse, Error> {
        let request = LeaseInternalRequest {
            lease_time_to_live_request: Some(request),
        };
        let request = request.encode_to_vec();
        for url in urls {
            let call = self.call(Method::POST, url, "/leases/internal", request.clone());
            match call.await {
                Ok((StatusCode::OK, _, body)) => {
                    let response = LeaseInternalResponse::decode(body)
                        .ok()
                        .and_then(|r| r.lease_time_to_live_response);
                    return response.ok_or(Error::Unhealthy);
                }
                Ok((StatusCode::NOT_FOUND, ..)) => return Err(Error::LeaseNotFound),
                _ => {}
            }
        }
        Err(Error::NoLeader)
    }
}
