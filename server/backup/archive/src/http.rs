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
use object_store::{
    ClientOptions,
    client::{
        HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody,
        HttpResponse, HttpResponseBody, HttpService,
    },
};
use tls::Tls;
use tokio::time::timeout;

use crate::{checksum::Checksums, error::NO_ANSWER};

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

/// Creates the HTTP clients that `object_store` uses.
#[derive(Clone)]
pub(crate) struct Connector {
    pub tls: Arc<Tls>,
    pub proxies: Proxies,
    /// Adds a checksum to each upload; `None` for a client that uploads nothing.
    pub checksums: Option<Checksums>,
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
                store: "S3",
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
            proxies: self.proxies.clone(),
            checksums: self.checksums.clone(),
        }))
    }
}

struct Service {
    client: Client<HttpsConnector<address::Connector>, HttpRequestBody>,
    proxies: Proxies,
    checksums: Option<Checksums>,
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
            let host = request.uri().host().unwrap_or_default();
            if is_link_local_or_metadata(host) {
                // Cloud metadata services hand out credentials at these addresses, so requests to them are refused.
                let refused =
                    std::io::Error::other(format!("{host} is a link-local or metadata address"));
                return Err(HttpError::new(HttpErrorKind::Unknown, refused));
            }

            if request.method() == "PUT"
                && let Some(checksums) = &self.checksums
            {
                checksums.add(&mut request).await.map_err(|error| {
                    HttpError::new(HttpErrorKind::Unknown, InnermostReason(error.to_string()))
                })?;
            }
            // The proxy removes this header, so it is added after signing. If it were signed, the signature would fail.
            if let Some(value) = self.proxies.authorization(request.uri()) {
                request.headers_mut().insert("proxy-authorization", value);
            }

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
