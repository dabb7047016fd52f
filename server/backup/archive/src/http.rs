//! The HTTP client for object stores. It shares the TLS implementation of the rest of Cairn.

use std::{
    error::Error as StdError, fmt, future::Future, net::IpAddr, pin::Pin, sync::Arc, time::Duration,
};

use address::{DialOptions, Proxies};
use futures::stream;
use http_body_util::{BodyExt, StreamBody};
use hyper_rustls::HttpsConnector;
use hyper_util::{
    client::legacy::Client,
    rt::{TokioExecutor, TokioTimer},
};
use jiff::Timestamp;
use object_store::{
    ClientOptions, HeaderMap, HeaderValue,
    client::{
        HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody,
        HttpResponse, HttpResponseBody, HttpService,
    },
};
use parking_lot::Mutex;
use tls::Tls;
use tokio::time::timeout;

use crate::{
    checksum::Checksums,
    error::{Error, NO_ANSWER},
};

const USER_AGENT: &str = concat!("cairn/", env!("CARGO_PKG_VERSION"));
/// The connect timeout.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a store may take to receive a request and begin its response. The largest is one part of an upload.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a store may send nothing within the body of a response.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);
/// A connection is closed when the other side accepts no data for this long.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long an idle connection is kept for reuse. Stores close theirs after about 20 s, so this must be shorter.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The longest name of a region that a store may redirect to.
const MAX_REGION_LENGTH: usize = 64;

/// The headers of a store's last response, with the time of their arrival. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct LastResponse(Arc<Mutex<Option<(HeaderMap, Timestamp)>>>);

impl LastResponse {
    pub fn header(&self, name: &str) -> Option<(String, Timestamp)> {
        let last = self.0.lock();
        let (headers, time) = last.as_ref()?;
        Some((headers.get(name)?.to_str().ok()?.to_owned(), *time))
    }
}

/// Creates the HTTP clients that `object_store` uses.
#[derive(Clone)]
pub(crate) struct Connector {
    pub tls: Arc<Tls>,
    pub proxies: Proxies,
    /// Only for S3: adds a checksum to each upload.
    pub checksums: Option<Checksums>,
    /// Whether link-local addresses may be reached.
    pub is_for_metadata_service: bool,
    pub last_response: LastResponse,
}

impl Connector {
    pub fn new(tls: Arc<Tls>, proxies: Proxies) -> Self {
        Self {
            tls,
            proxies,
            checksums: None,
            is_for_metadata_service: false,
            last_response: LastResponse::default(),
        }
    }

    /// The connector for a token service. A metadata service is never reached through a proxy, which would get the
    /// credentials, or return those of its own machine.
    pub fn for_credentials(&self, is_for_metadata_service: bool) -> Self {
        let proxies = if is_for_metadata_service {
            Proxies::default()
        } else {
            self.proxies.clone()
        };
        Self {
            is_for_metadata_service,
            ..Self::new(Arc::clone(&self.tls), proxies)
        }
    }
}

impl fmt::Debug for Connector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Connector")
    }
}

impl HttpConnector for Connector {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        let config = self
            .tls
            .client_config()
            .map_err(|error| object_store::Error::Generic {
                store: "TLS",
                source: error.into(),
            })?;
        let tcp = address::Connector::new(DialOptions {
            timeout: CONNECT_TIMEOUT,
            source_address: None,
            write_timeout: Some(WRITE_TIMEOUT),
        })
        .with_proxies(self.proxies.clone());
        let client = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .build(HttpsConnector::from((tcp, config)));
        Ok(HttpClient::new(Service {
            client,
            settings: self.clone(),
        }))
    }
}

/// The answer of Backblaze B2 and others. `object_store` would retry it like any error of a server.
#[derive(Debug, thiserror::Error)]
#[error("the store has no conditional writes (501 Not Implemented)")]
pub(crate) struct NoConditionalWrites;

struct Service {
    client: Client<HttpsConnector<address::Connector>, HttpRequestBody>,
    settings: Connector,
}

impl fmt::Debug for Service {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Service")
    }
}

type ResponseFuture<'a> =
    Pin<Box<dyn Future<Output = Result<HttpResponse, HttpError>> + Send + 'a>>;

impl HttpService for Service {
    fn call<'a, 'b>(&'a self, mut request: HttpRequest) -> ResponseFuture<'b>
    where
        'a: 'b,
        Self: 'b,
    {
        Box::pin(async move {
            let settings = &self.settings;
            let host = request.uri().host().unwrap_or_default();
            if !settings.is_for_metadata_service && is_link_local_or_metadata(host) {
                // Cloud metadata services hand out credentials at these addresses, so requests to them are refused.
                let refused =
                    std::io::Error::other(format!("{host} is a link-local or metadata address"));
                return Err(HttpError::new(HttpErrorKind::Unknown, refused));
            }

            if request.method() == "PUT"
                && let Some(checksums) = &settings.checksums
            {
                checksums.add(&mut request).await.map_err(|error| {
                    HttpError::new(HttpErrorKind::Unknown, InnermostReason(error.to_string()))
                })?;
            }
            // hyper leaves both out. Some services and firewalls refuse a request without them.
            let is_empty_write =
                matches!(request.method().as_str(), "PUT" | "POST") && request.body().is_empty();
            let headers = request.headers_mut();
            headers
                .entry("user-agent")
                .or_insert(HeaderValue::from_static(USER_AGENT));
            if is_empty_write {
                headers.entry("content-length").or_insert(0.into());
            }
            // The proxy removes this header, so it is added after signing. If it were signed, the signature would fail.
            if let Some(value) = settings.proxies.authorization(request.uri()) {
                request.headers_mut().insert("proxy-authorization", value);
            }

            let is_read = request.method() == "GET";
            let is_conditional = request.headers().contains_key("if-none-match");
            let response = match timeout(RESPONSE_TIMEOUT, self.client.request(request)).await {
                Ok(response) => response.map_err(|error| {
                    let kind = if error.is_connect() {
                        HttpErrorKind::Connect
                    } else {
                        HttpErrorKind::Interrupted
                    };
                    HttpError::new(kind, InnermostReason(innermost_reason(&error)))
                })?,
                Err(_) => return Err(timed_out()),
            };
            *settings.last_response.0.lock() = Some((response.headers().clone(), Timestamp::now()));
            if is_conditional && response.status() == 501 {
                return Err(HttpError::new(HttpErrorKind::Unknown, NoConditionalWrites));
            }
            // S3 answers a request in the wrong region with a redirect or a refusal, and names the right one.
            if is_read
                && matches!(response.status().as_u16(), 301 | 307 | 400)
                && let Some(checksums) = &settings.checksums
                && let Some(region) = bucket_region(response.headers())
                && region != checksums.region
            {
                return Err(HttpError::new(
                    HttpErrorKind::Unknown,
                    Error::OtherRegion(region),
                ));
            }
            Ok(response.map(|body| {
                // S3 may send the body long after the head, and the connection can die in between. So each frame has a
                // timeout.
                let frames = stream::try_unfold(body, |mut body| async move {
                    match timeout(BODY_TIMEOUT, body.frame()).await {
                        Ok(Some(Ok(frame))) => Ok(Some((frame, body))),
                        Ok(Some(Err(error))) => {
                            Err(HttpError::new(HttpErrorKind::Interrupted, error))
                        }
                        Ok(None) => Ok(None),
                        Err(_) => Err(timed_out()),
                    }
                });
                HttpResponseBody::new(StreamBody::new(frames))
            }))
        })
    }
}

/// The region that a response names, if it can be a part of a host name.
fn bucket_region(headers: &HeaderMap) -> Option<String> {
    let region = headers.get("x-amz-bucket-region")?.to_str().ok()?;
    let is_name = (1..=MAX_REGION_LENGTH).contains(&region.len())
        && region
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || c == '-');
    is_name.then(|| region.to_owned())
}

fn timed_out() -> HttpError {
    HttpError::new(
        HttpErrorKind::Timeout,
        InnermostReason(NO_ANSWER.to_owned()),
    )
}

/// The innermost cause of a failed request.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct InnermostReason(String);

fn innermost_reason(error: &dyn StdError) -> String {
    let mut cause = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    cause.to_string()
}

/// Whether a host is a link-local address, or another address of a cloud metadata service.
pub(crate) fn is_link_local_or_metadata(host: &str) -> bool {
    match host.trim_matches(['[', ']']).parse() {
        Ok(IpAddr::V4(address)) => address.is_link_local(),
        Ok(IpAddr::V6(address)) => {
            address.to_ipv4_mapped()
                .is_some_and(|address| address.is_link_local())
                || address.is_unicast_link_local()
                // Amazon's metadata range, which is not a standard class of addresses.
                || address.segments()[..2] == [0xfd00, 0xec2]
        }
        Err(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use super::is_link_local_or_metadata;

    #[test]
    fn link_local_and_metadata_addresses_are_detected() {
        for host in [
            "169.254.1.1",
            "[fe80::1]",
            "[::ffff:169.254.1.1]",
            // AWS's IPv6 range for metadata services.
            "[fd00:ec2::1]",
        ] {
            assert!(is_link_local_or_metadata(host), "{host}");
        }
        for host in ["127.0.0.1", "s3.example.com", "[::1]", "10.0.0.1"] {
            assert!(!is_link_local_or_metadata(host), "{host}");
        }
    }
}
