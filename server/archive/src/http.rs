//! The HTTP client for object stores. It uses the process's own TLS, and no other TLS library.

use std::{
    error::Error as StdError, fmt, future::Future, net::IpAddr, pin::Pin, sync::Arc, time::Duration,
};

use address::Dial;
use http_body_util::BodyExt;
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

/// The connect timeout.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a store may take to receive a request and begin its response. The largest request is a part of a base.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);
/// A connection is closed when the other side accepts no data for this long.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);
/// Stores close idle connections after some 20 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// Makes clients for the library.
#[derive(Clone)]
pub(crate) struct Connector {
    tls: Arc<Tls>,
}

impl Connector {
    pub fn new(tls: Arc<Tls>) -> Self {
        Self { tls }
    }
}

impl fmt::Debug for Connector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Connector")
    }
}

impl HttpConnector for Connector {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        let config = self.tls.client_config();
        let config = config.map_err(|error| object_store::Error::Generic {
            store: "S3",
            source: error.into(),
        })?;
        let plain = address::Connector::new(Dial {
            timeout: CONNECT_TIMEOUT,
            local: None,
            write_timeout: Some(WRITE_TIMEOUT),
        });
        let client = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .build(HttpsConnector::from((plain, config)));
        Ok(HttpClient::new(Service(client)))
    }
}

struct Service(Client<HttpsConnector<address::Connector>, HttpRequestBody>);

impl fmt::Debug for Service {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Service")
    }
}

type ResponseFuture<'a> =
    Pin<Box<dyn Future<Output = Result<HttpResponse, HttpError>> + Send + 'a>>;

impl HttpService for Service {
    fn call<'a, 'b>(&'a self, request: HttpRequest) -> ResponseFuture<'b>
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
            let response = match timeout(RESPONSE_TIMEOUT, self.0.request(request)).await {
                Ok(response) => response.map_err(|error| {
                    let kind = if error.is_connect() {
                        HttpErrorKind::Connect
                    } else {
                        HttpErrorKind::Interrupted
                    };
                    HttpError::new(kind, Cause(innermost_reason(&error)))
                })?,
                Err(elapsed) => return Err(HttpError::new(HttpErrorKind::Timeout, elapsed)),
            };
            Ok(response.map(|body| {
                let failed = |error| HttpError::new(HttpErrorKind::Interrupted, error);
                HttpResponseBody::new(body.map_err(failed))
            }))
        })
    }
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
            let mapped = address.to_ipv4_mapped();
            mapped.is_some_and(|address| address.is_link_local())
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
    fn addresses_of_clouds_are_known() {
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
