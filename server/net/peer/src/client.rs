//! The HTTP client for other members: short calls, and the bodies of streams.

use std::{
    io,
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use address::{Url, request_uri, set_host_header};
use bytes::Bytes;
use connector::Connector;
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

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout for connecting and the TLS handshake together.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout of a short call.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of a response that is read.
const MAX_RESPONSE_BYTES: usize = 8 << 20;

/// The body of a request that has none.
const NO_BODY: Vec<u8> = Vec::new();

pub(crate) const CLUSTER_ID_HEADER: &str = "x-etcd-cluster-id";
/// The header with the format of engine files. In a probe response it is the format that a member accepts; in a
/// snapshot it is the format of the body. etcd ignores it and does not send it.
pub(crate) const ENGINE_FORMAT_HEADER: &str = "cairn-engine-format";

/// The header of a probe response with the member's health. etcd does not send it.
pub(crate) const HEALTH_HEADER: &str = "cairn-health";

/// Why a request got no response.
#[derive(Debug, Default)]
pub struct CallError {
    /// The error with its causes.
    pub text: String,
    /// Whether no connection was made, so that the member cannot have received the request.
    pub is_unsent: bool,
    /// Whether the member's host refused the connection.
    pub is_refused: bool,
}

impl From<String> for CallError {
    fn from(text: String) -> Self {
        Self {
            text,
            ..Self::default()
        }
    }
}

impl From<CallError> for String {
    fn from(error: CallError) -> Self {
        error.text
    }
}

/// Whether an I/O error of this kind is among the causes of an error.
pub(crate) fn is_caused_by(error: &(dyn std::error::Error + 'static), kind: io::ErrorKind) -> bool {
    let causes = std::iter::successors(Some(error), |error| error.source());
    causes
        .filter_map(|cause| cause.downcast_ref::<io::Error>())
        .any(|cause| cause.kind() == kind)
}

/// The body of a request: a few bytes in memory, or a snapshot that is streamed while it is produced.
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
    /// The member's wall clock, in RFC 3339 format.
    pub now: String,
    /// The format of engine files that the member accepts as a snapshot; `None` for etcd.
    pub engine_format: Option<u32>,
    /// The report on its health, if it is a Cairn.
    pub health: Option<String>,
}

/// Reads the engine format from the headers of a probe response or a snapshot request.
pub(crate) fn engine_format(headers: &http::HeaderMap) -> Option<u32> {
    headers
        .get(ENGINE_FORMAT_HEADER)?
        .to_str()
        .ok()?
        .parse()
        .ok()
}

/// Makes calls to other members.
#[derive(Clone)]
pub struct Client {
    http: HttpClient<Connector, RequestBody>,
}

fn health_text(headers: &http::HeaderMap) -> Option<String> {
    Some(headers.get(HEALTH_HEADER)?.to_str().ok()?.to_owned())
}

impl Client {
    /// A client whose calls to `https` URLs are secured by `tls`. A connection is closed when the other side accepts no
    /// data for `write_timeout`. Connections use the source address `source_address`, if one is given.
    pub fn new(tls: Arc<Tls>, write_timeout: Duration, source_address: Option<IpAddr>) -> Self {
        // etcd closes idle peer connections after five seconds. The pool drops them earlier, so that it never reuses a
        // connection that etcd is closing.
        let http = HttpClient::builder(TokioExecutor::new())
            .pool_idle_timeout(Duration::from_secs(3))
            .build(Connector {
                plain: address::Connector::new(address::DialOptions {
                    timeout: CONNECT_TIMEOUT,
                    source_address,
                    write_timeout: Some(write_timeout),
                }),
                tls,
                protocol: None,
                handshake_timeout: HANDSHAKE_TIMEOUT,
            });
        Self { http }
    }

    /// Sends a request, and waits up to `CALL_TIMEOUT` for the response headers.
    pub(crate) async fn send(
        &self,
        request: Request<RequestBody>,
    ) -> Result<Response<Incoming>, CallError> {
        tokio::time::timeout(CALL_TIMEOUT, self.send_without_timeout(request))
            .await
            .map_err(|_| "no answer in time".to_owned())?
    }

    /// Sends a request and waits for the response headers. The caller must apply its own timeout.
    pub(crate) async fn send_without_timeout(
        &self,
        mut request: Request<RequestBody>,
    ) -> Result<Response<Incoming>, CallError> {
        let uri = request.uri().clone();
        set_host_header(&uri, request.headers_mut());
        self.http.request(request).await.map_err(|error| {
            // hyper's own text is generic, so append the whole chain of causes.
            let mut text = error.to_string();
            let mut source = std::error::Error::source(&error);

            while let Some(cause) = source {
                text = format!("{text}: {cause}");
                source = cause.source();
            }
            CallError {
                text,
                is_unsent: error.is_connect(),
                is_refused: is_caused_by(&error, io::ErrorKind::ConnectionRefused),
            }
        })
    }

    /// Sends one request and reads its whole response, with timeouts. Returns the status, headers and body.
    async fn call(
        &self,
        method: Method,
        url: &str,
        path: &str,
        body: Vec<u8>,
    ) -> Result<(StatusCode, http::HeaderMap, Bytes), CallError> {
        self.call_with_token(method, url, path, body, None).await
    }

    /// Like `call`, and forwards the authentication `token` of the user on whose behalf it is made, if there is one.
    async fn call_with_token(
        &self,
        method: Method,
        url: &str,
        path: &str,
        body: Vec<u8>,
        token: Option<&str>,
    ) -> Result<(StatusCode, http::HeaderMap, Bytes), CallError> {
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
        let (head, response_body) = self.send(request).await?.into_parts();
        let read_body = Limited::new(response_body, MAX_RESPONSE_BYTES).collect();
        let collected = tokio::time::timeout(CALL_TIMEOUT, read_body)
            .await
            .map_err(|_| format!("{url}: no answer in time"))?
            .map_err(|error| format!("{url}: {error}"))?;
        Ok((head.status, head.headers, collected.to_bytes()))
    }

    /// Posts `body` to `path` at the first of a member's `urls` that responds, and returns the response's body.
    ///
    /// # Errors
    /// None responds, or the response is an error, whose text is returned.
    pub async fn post(&self, urls: &[String], path: &str, body: Vec<u8>) -> Result<Bytes, String> {
        let mut last_error = "the member has no URL".to_owned();
        for url in urls {
            match self.call(Method::POST, url, path, body.clone()).await {
                Ok((StatusCode::OK, _, body)) => return Ok(body),
                Ok((status, _, body)) if body.is_empty() => return Err(status.to_string()),
                Ok((_, _, body)) => return Err(String::from_utf8_lossy(&body).trim().to_owned()),
                Err(error) => last_error = error.text,
            }
        }
        Err(last_error)
    }

    /// The body of the page at `path`, from the first of a member's `urls` that has it.
    pub async fn get(&self, urls: &[String], path: &str) -> Option<Bytes> {
        for url in urls {
            if let Ok((StatusCode::OK, _, body)) = self.call(Method::GET, url, path, NO_BODY).await
            {
                return Some(body);
            }
        }
        None
    }

    /// Fetches the cluster's ID and its members from the first of `urls` that responds.
    ///
    /// # Errors
    /// No URL responded. The text is the error of the last one.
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
        let (status, headers, body) = self.call(Method::GET, url, "/members", NO_BODY).await?;
        if status != StatusCode::OK {
            return Err(format!("{url}/members: {status}"));
        }
        let cluster_id = headers
            .get(CLUSTER_ID_HEADER)
            .and_then(|id| id.to_str().ok())
            .and_then(|id| u64::from_str_radix(id, 16).ok())
            .ok_or_else(|| format!("{url}/members: no cluster ID in the answer"))?;
        let members =
            serde_json::from_slice(&body).map_err(|error| format!("{url}/members: {error}"))?;
        Ok((cluster_id, members))
    }

    /// The server version of the member behind `urls`.
    pub async fn version(&self, urls: &[String]) -> Option<Version> {
        self.fetch_version(urls, "etcdserver").await
    }

    /// The cluster version, from the first of `urls` that reports one.
    pub async fn cluster_version(&self, urls: &[String]) -> Option<Version> {
        self.fetch_version(urls, "etcdcluster").await
    }

    /// Reads the JSON `field` of `/version` from the first of `urls` that has a valid version there.
    async fn fetch_version(&self, urls: &[String], field: &str) -> Option<Version> {
        for url in urls {
            if let Some(body) = self.get(std::slice::from_ref(url), "/version").await
                && let Ok(json) = serde_json::from_slice::<serde_json::Value>(&body)
                && let Some(version) = json[field].as_str()
                && let Ok(version) = version.parse()
            {
                return Some(version);
            }
        }
        None
    }

    /// Fetches a member's clock and engine format from the first of its `urls` that responds, and times the round trip.
    pub async fn probe(&self, urls: &[String]) -> Option<Probe> {
        for url in urls {
            let started_at = Instant::now();
            let response = self.call(Method::GET, url, "/raft/probing", NO_BODY);
            if let Ok((StatusCode::OK, headers, body)) = response.await
                && let Ok(json) = serde_json::from_slice::<serde_json::Value>(&body)
                && let Some(now) = json["Now"].as_str()
            {
                return Some(Probe {
                    took: started_at.elapsed(),
                    now: now.to_owned(),
                    engine_format: engine_format(&headers),
                    health: health_text(&headers),
                });
            }
        }
        None
    }

    /// Asks the member at `url` for its health. `None` if it runs, and reports none.
    ///
    /// # Errors
    /// It did not respond.
    pub async fn health(&self, url: &str) -> Result<Option<String>, CallError> {
        let (_, headers, _) = self
            .call(Method::GET, url, "/raft/probing", NO_BODY)
            .await?;
        Ok(health_text(&headers))
    }

    /// Asks the leader to promote a learner, on behalf of the client with this token. Returns all members.
    ///
    /// # Errors
    /// The leader's error, [`Error::NoLeader`] if no URL responds, or [`Error::Unhealthy`] for an invalid response.
    pub async fn promote(
        &self,
        leader_urls: &[String],
        id: u64,
        token: Option<&str>,
    ) -> Result<Vec<Member>, Error> {
        for url in leader_urls {
            let path = format!("/members/promote/{id}");
            let call = self.call_with_token(Method::POST, url, &path, NO_BODY, token);
            let Ok((status, _, body)) = call.await else {
                continue;
            };
            if status == StatusCode::OK {
                return serde_json::from_slice(&body).map_err(|_| Error::Unhealthy);
            }
            // The response has only the error's text, so look the error up by that text, as etcd's members do.
            let text = String::from_utf8_lossy(&body).trim().to_owned();
            // One error's text can contain another's, so the longest match wins.
            let known_error = Error::ALL
                .iter()
                .filter(|error| text.contains(error.text()))
                .max_by_key(|error| error.text().len());
            return Err(known_error.copied().unwrap_or(Error::Unhealthy));
        }
        Err(Error::NoLeader)
    }

    /// Asks the leader to renew a lease; returns its time to live in seconds.
    ///
    /// # Errors
    /// [`Error::LeaseNotFound`], [`Error::NoLeader`] if no URL succeeds, or [`Error::Unhealthy`] for a bad response.
    pub async fn renew_lease(&self, leader_urls: &[String], id: i64) -> Result<i64, Error> {
        let request = LeaseKeepAliveRequest { id }.encode_to_vec();
        for url in leader_urls {
            let call = self.call(Method::POST, url, "/leases", request.clone());
            match call.await {
                Ok((StatusCode::OK, _, body)) => {
                    let response = LeaseKeepAliveResponse::decode(body);
                    return response
                        .map(|response| response.ttl)
                        .map_err(|_| Error::Unhealthy);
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
    /// [`Error::LeaseNotFound`], [`Error::NoLeader`] if no URL succeeds, or [`Error::Unhealthy`] for a bad response.
    pub async fn lease_time_to_live(
        &self,
        leader_urls: &[String],
        request: LeaseTimeToLiveRequest,
    ) -> Result<LeaseTimeToLiveResponse, Error> {
        let request = LeaseInternalRequest {
            lease_time_to_live_request: Some(request),
        };
        let request = request.encode_to_vec();
        for url in leader_urls {
            let call = self.call(Method::POST, url, "/leases/internal", request.clone());
            match call.await {
                Ok((StatusCode::OK, _, body)) => {
                    let response = LeaseInternalResponse::decode(body)
                        .ok()
                        .and_then(|internal| internal.lease_time_to_live_response);
                    return response.ok_or(Error::Unhealthy);
                }
                Ok((StatusCode::NOT_FOUND, ..)) => return Err(Error::LeaseNotFound),
                // Try the next URL.
                _ => {}
            }
        }
        Err(Error::NoLeader)
    }
}
