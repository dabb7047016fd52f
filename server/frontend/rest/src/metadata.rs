//! Forwards HTTP headers to the services as gRPC metadata, as grpc-gateway does.

use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http::{Extensions, HeaderMap, HeaderName, HeaderValue, Method, Request, Version, header};
use http_body::Body as HttpBody;
use tonic::Status;

/// A header with this prefix is passed on as gRPC metadata, without the prefix.
const METADATA_PREFIX: &str = "grpc-metadata-";
/// The prefix that is added to each of [`FORWARDED_HEADERS`].
const FORWARDED_PREFIX: &str = "grpcgateway-";
/// Headers that are forwarded under a prefixed name.
const FORWARDED_HEADERS: &[HeaderName] = &[
    header::ACCEPT,
    header::ACCEPT_CHARSET,
    header::ACCEPT_LANGUAGE,
    header::ACCEPT_RANGES,
    header::AUTHORIZATION,
    header::CACHE_CONTROL,
    header::CONTENT_TYPE,
    header::COOKIE,
    header::DATE,
    header::EXPECT,
    header::FROM,
    header::HOST,
    header::IF_MATCH,
    header::IF_MODIFIED_SINCE,
    header::IF_NONE_MATCH,
    header::IF_UNMODIFIED_SINCE,
    header::MAX_FORWARDS,
    header::ORIGIN,
    header::PRAGMA,
    header::REFERER,
    header::USER_AGENT,
    header::VIA,
    header::WARNING,
];
/// Names that gRPC reserves.
const RESERVED: &[&str] = &["content-type", "te", "user-agent", "connection", "host"];
/// The header with the timeout of a gRPC call.
pub const TIMEOUT_HEADER: &str = "grpc-timeout";

/// The extensions of the original HTTP request, attached to the gateway's gRPC call so that services can see where it
/// came from. They are wrapped, so that the client certificate among them does not authenticate a user.
#[derive(Clone, Debug, Default)]
pub struct Forwarded(pub Extensions);

/// The metadata of a request.
pub(crate) struct Metadata {
    headers: HeaderMap,
    pub forwarded: Forwarded,
    /// The call's timeout.
    pub call_timeout: Option<Duration>,
}

impl Metadata {
    /// Selects and renames the HTTP headers that become gRPC metadata.
    ///
    /// # Errors
    /// The timeout header is invalid.
    pub fn from_headers(headers: &HeaderMap) -> Result<Self, Status> {
        let call_timeout = match headers.get(TIMEOUT_HEADER) {
            Some(text) => Some(parse_timeout(text.as_bytes()).ok_or_else(|| {
                let text = text.to_str().unwrap_or_default();
                Status::invalid_argument(format!("invalid grpc-timeout: {text}"))
            })?),
            None => None,
        };
        let mut metadata = HeaderMap::new();
        for (name, value) in headers {
            // gRPC metadata must be visible ASCII.
            if value.to_str().is_err() {
                continue;
            }
            // The token keeps its name, and is also forwarded with the prefix below.
            if name == header::AUTHORIZATION {
                metadata.append(name.clone(), value.clone());
            }
            let metadata_name: Result<HeaderName, _> =
                match name.as_str().strip_prefix(METADATA_PREFIX) {
                    Some(name) if is_reserved_by_grpc(name) => continue,
                    Some(name) => name.parse(),
                    None if FORWARDED_HEADERS.contains(name) => {
                        format!("{FORWARDED_PREFIX}{name}").parse()
                    }
                    None => continue,
                };
            if let Ok(metadata_name) = metadata_name {
                metadata.append(metadata_name, value.clone());
            }
        }
        Ok(Self {
            headers: metadata,
            forwarded: Forwarded::default(),
            call_timeout,
        })
    }

    /// Builds the gRPC request. It has no client certificate, because in etcd the gateway itself is the gRPC client.
    pub fn request<B>(&self, path: &str, body: B) -> Request<Body>
    where
        B: HttpBody<Data = Bytes> + Send + 'static,
        B::Error: Into<axum::BoxError>,
    {
        let mut request = Request::new(Body::new(body));
        *request.method_mut() = Method::POST;
        *request.version_mut() = Version::HTTP_2;
        // Paths consist of method names, so they always parse.
        *request.uri_mut() = path.parse().unwrap_or_default();
        request.extensions_mut().insert(self.forwarded.clone());
        let headers = request.headers_mut();
        *headers = self.headers.clone();
        let grpc = HeaderValue::from_static("application/grpc");
        headers.insert(header::CONTENT_TYPE, grpc);
        headers.insert(header::TE, HeaderValue::from_static("trailers"));
        request
    }
}

fn is_reserved_by_grpc(name: &str) -> bool {
    name.starts_with("grpc-") || RESERVED.contains(&name)
}

/// Parses a value of [`TIMEOUT_HEADER`]: a number, and one letter for the unit.
pub fn parse_timeout(timeout: &[u8]) -> Option<Duration> {
    let (unit, number) = timeout.split_last()?;
    let number: u64 = str::from_utf8(number).ok()?.parse().ok()?;
    match unit {
        b'H' => number.checked_mul(3600).map(Duration::from_secs),
        b'M' => number.checked_mul(60).map(Duration::from_secs),
        b'S' => Some(Duration::from_secs(number)),
        b'm' => Some(Duration::from_millis(number)),
        b'u' => Some(Duration::from_micros(number)),
        b'n' => Some(Duration::from_nanos(number)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header_map(fields: &[(&'static str, &'static str)]) -> HeaderMap {
        fields
            .iter()
            .map(|&(name, value)| {
                (
                    HeaderName::from_static(name),
                    HeaderValue::from_static(value),
                )
            })
            .collect()
    }

    #[test]
    fn token_and_metadata_are_forwarded() {
        let sent = header_map(&[
            ("authorization", "abc.1"),
            ("accept", "*/*"),
            ("grpc-metadata-hasleader", "true"),
            ("grpc-metadata-content-type", "text/plain"),
            ("grpc-metadata-grpc-status", "0"),
            ("x-other", "1"),
            ("transfer-encoding", "chunked"),
        ]);
        let metadata = Metadata::from_headers(&sent).unwrap();
        let request = metadata.request("/a.B/C", Body::empty());
        let headers = request.headers();
        assert_eq!(headers["authorization"], "abc.1");
        assert_eq!(headers["grpcgateway-authorization"], "abc.1");
        assert_eq!(headers["grpcgateway-accept"], "*/*");
        assert_eq!(headers["hasleader"], "true");
        assert_eq!(headers["content-type"], "application/grpc");
        // The sixth header is `te: trailers`. Reserved and unknown headers are dropped.
        assert_eq!(headers.len(), 6, "{headers:?}");
        assert_eq!(request.uri().path(), "/a.B/C");
    }

    #[test]
    fn timeout_header_is_parsed() {
        for (text, expected) in [
            ("1S", Some(Duration::from_secs(1))),
            ("2H", Some(Duration::from_secs(7200))),
            ("15m", Some(Duration::from_millis(15))),
            ("", None),
            ("S", None),
            ("1", None),
            ("-1S", None),
            ("99999999999999999999S", None),
            ("9999999999999999999H", None),
        ] {
            assert_eq!(parse_timeout(text.as_bytes()), expected, "{text}");
        }
    }
}
