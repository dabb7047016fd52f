//! The HTTP client for object stores. It uses the process's own TLS, and no other TLS library.

use std::{
    error::Error as StdError, fmt, future::Future, net::IpAddr, pin::Pin, sync::Arc, time::Duration,
};

use address::{Dial, Proxies};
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
/// How long a store may take to receive a request and begin its response. The largest request is a part of a base.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a store may send nothing within the body of a response.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);
/// A connection is closed when the other side accepts no data for this long.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);
/// Stores close idle connections after some 20 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// Makes clients for the library.
#[derive(Clone)]
pub(crate) struct Connector {
    pub tls: Arc<Tls>,
    pub proxies: Proxies,
    /// `None` for a client that uploads nothing.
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
        let tcp = address::Connector::new(Dial {
            timeout: CONNECT_TIMEOUT,
            local: None,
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
            if is_link_local(host) {
                // Cloud metadata services hand out credentials at these addresses, so they are never contacted
                // implicitly.
                let refused =
                    std::io::Error::other(format!("{host} is a link-local or metadata address"));
                return Err(HttpError::new(HttpErrorKind::Unknown, refused));
            }

            if let Some(checksums) = self
                .checksums
                .as_ref()
                .filter(|_| request.method() == "PUT")
            {
                checksums.add(&mut request).await.map_err(|error| {
                    HttpError::new(HttpErrorKind::Unknown, Cause(error.to_string()))
                })?;
            }
            // After the signature, because the proxy removes this header.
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
                    HttpError::new(kind, Cause(innermost_reason(&error)))
                })?,
                Err(_) => return Err(timed_out()),
            };
            Ok(response.map(|body| {
                // S3 begins some responses at once and sends the result later. The connection can die in between.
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
    HttpError::new(HttpErrorKind::Timeout, Cause(NO_ANSWER.to_owned()))
}

/// The innermost cause of a failed request.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Cause(String);

fn innermost_reason(error: &dyn StdError) -> String {
    let mut cause = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    cause.to_string()
}

/// Whether a host is a link-local address, or another address of a cloud metadata service.
pub(crate) fn is_link_local(host: &str) -> bool {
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
    use super::is_link_local;

    #[test]
    fn link_local_and_metadata_addresses_are_detected() {
        for host in [
            "169.254.1.1",
            "[fe80::1]",
            "[::ffff:169.254.1.1]",
            "[fd00:ec2::1]",
        ] {
            assert!(is_link_local(host), "{host}");
        }
        for host in ["127.0.0.1", "s3.example.com", "[::1]", "10.0.0.1"] {
            assert!(!is_link_local(host), "{host}");
        }
    }
}
