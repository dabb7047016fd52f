//! The headers of a request, checked but not parsed.

use std::ops::Range;

use http::{Request, Uri, Version, header::HOST, uri::Authority};

use crate::hpack::{FIELD_OVERHEAD, Field};

/// Maximum size of a header list, as SETTINGS_MAX_HEADER_LIST_SIZE counts it.
pub(crate) const MAX_LIST_BYTES: usize = 16 << 10;
/// Enough for the headers of a gRPC call without a token.
const USUAL_BYTES: usize = 320;

const METHOD: usize = 0;
const SCHEME: usize = 1;
const PATH: usize = 2;
const AUTHORITY: usize = 3;

/// The headers of a request, in one allocation.
#[derive(Debug, Default)]
pub struct Head {
    /// The values of the pseudo-headers. Then each other field: the lengths of its name and its value in two bytes each,
    /// the name, and the value.
    bytes: Vec<u8>,
    pseudo: [Option<Range<u16>>; 4],
    fields_start: usize,
    content_length: Option<u64>,
    list_bytes: usize,
    is_malformed: bool,
}

/// What a header block turned out to be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Request,
    /// It has no pseudo-header.
    Trailers,
    Malformed,
    TooLarge,
}

impl Head {
    /// The `:method`.
    pub fn method(&self) -> &[u8] {
        self.pseudo(METHOD)
    }

    /// The `:path`.
    pub fn path(&self) -> &[u8] {
        self.pseudo(PATH)
    }

    /// The names and values of all fields except the pseudo-headers, in order.
    pub fn fields(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        let mut rest = &self.bytes[self.fields_start..];
        std::iter::from_fn(move || {
            let &[a, b, c, d] = rest.split_off(..4)? else {
                return None;
            };
            let name = rest.split_off(..usize::from(u16::from_le_bytes([a, b])))?;
            let value = rest.split_off(..usize::from(u16::from_le_bytes([c, d])))?;
            Some((name, value))
        })
    }

    /// Builds the request.
    ///
    /// The authority may be anything: over a unix socket, or with several endpoints, gRPC clients send a path or a
    /// list. If a URI cannot hold it, it becomes the `host` header.
    ///
    /// # Errors
    /// The method or the path is invalid.
    pub fn to_request<B>(&self, body: B) -> Result<Request<B>, http::Error> {
        let mut request = Request::builder()
            .version(Version::HTTP_2)
            .method(self.method());
        let mut uri = Uri::builder().path_and_query(self.path());
        match self.pseudo(AUTHORITY) {
            [] => {}
            host => match Authority::try_from(host) {
                Ok(authority) => uri = uri.scheme(self.pseudo(SCHEME)).authority(authority),
                Err(_) => request = request.header(HOST, host),
            },
        }
        for (name, value) in self.fields() {
            request = request.header(name, value);
        }
        request.uri(uri.build()?).body(body)
    }

    pub(crate) fn new() -> Self {
        Self {
            bytes: Vec::with_capacity(USUAL_BYTES),
            ..Self::default()
        }
    }

    pub(crate) fn content_length(&self) -> Option<u64> {
        self.content_length
    }

    /// Adds a decoded field. Beyond the limit fields are only counted: the whole block must still be decoded.
    pub(crate) fn push(&mut self, field: Field<'_>) {
        let Field { name, value, .. } = field;
        self.list_bytes += name.len() + value.len() + FIELD_OVERHEAD;
        if self.list_bytes > MAX_LIST_BYTES || self.is_malformed {
            return;
        }
        let pushed = match name {
            _ if !field.is_valid => None,
            [b':', name @ ..] => self.push_pseudo(name, value),
            _ => self.push_regular(name, value),
        };
        self.is_malformed = pushed.is_none();
    }

    fn push_pseudo(&mut self, name: &[u8], value: &[u8]) -> Option<()> {
        let position = match name {
            b"method" => METHOD,
            b"scheme" => SCHEME,
            b"path" => PATH,
            b"authority" => AUTHORITY,
            _ => return None,
        };
        let start = self.bytes.len();
        if self.pseudo[position].is_some() || start != self.fields_start {
            return None;
        }
        self.bytes.extend_from_slice(value);
        self.fields_start = self.bytes.len();
        self.pseudo[position] = Some(start as u16..self.fields_start as u16);
        Some(())
    }

    fn push_regular(&mut self, name: &[u8], value: &[u8]) -> Option<()> {
        match name {
            b"te" if value != b"trailers" => return None,
            b"content-length" => {
                let length = str::from_utf8(value).ok()?.parse().ok()?;
                if *self.content_length.get_or_insert(length) != length {
                    return None;
                }
            }
            _ if is_connection_specific(name) => return None,
            _ => {}
        }
        let [a, b] = (name.len() as u16).to_le_bytes();
        let [c, d] = (value.len() as u16).to_le_bytes();
        self.bytes.extend_from_slice(&[a, b, c, d]);
        self.bytes.extend_from_slice(name);
        self.bytes.extend_from_slice(value);
        Some(())
    }

    pub(crate) fn verdict(&self) -> Verdict {
        let is_missing = |position| self.pseudo(position).is_empty();
        if self.list_bytes > MAX_LIST_BYTES {
            Verdict::TooLarge
        } else if self.is_malformed {
            Verdict::Malformed
        } else if self.pseudo.iter().all(Option::is_none) {
            Verdict::Trailers
        } else if [METHOD, SCHEME, PATH].into_iter().any(is_missing) {
            Verdict::Malformed
        } else {
            Verdict::Request
        }
    }

    fn pseudo(&self, position: usize) -> &[u8] {
        let range = self.pseudo[position].clone().unwrap_or_default();
        &self.bytes[usize::from(range.start)..usize::from(range.end)]
    }
}

/// Whether a field belongs to HTTP/1 alone.
pub(crate) fn is_connection_specific(name: &[u8]) -> bool {
    matches!(
        name,
        b"connection" | b"keep-alive" | b"proxy-connection" | b"transfer-encoding" | b"upgrade"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    const GET: [(&str, &str); 3] = [(":method", "GET"), (":scheme", "http"), (":path", "/a?b")];

    fn head(first: &[(&str, &str)], more: &[(&str, &str)]) -> Head {
        let mut head = Head::new();
        for (name, value) in first.iter().chain(more) {
            head.push(Field {
                name: name.as_bytes(),
                value: value.as_bytes(),
                is_valid: true,
            });
        }
        head
    }

    #[test]
    fn any_authority_is_accepted() {
        let request = |authority| {
            let head = head(&GET, &[(":authority", authority), ("x", "1"), ("x", "2")]);
            head.to_request(()).unwrap()
        };
        let plain = request("localhost:2379");
        assert_eq!(plain.uri(), "http://localhost:2379/a?b");
        assert_eq!(plain.headers().get_all("x").iter().count(), 2);
        for odd in [
            "/run/etcd.sock",
            "run%2Fetcd.sock",
            "10.0.0.1:2379,10.0.0.2:2379",
        ] {
            let request = request(odd);
            assert_eq!(request.uri(), "/a?b");
            assert_eq!(request.headers()[HOST], odd);
        }
    }

    #[test]
    fn malformed_requests_are_recognized() {
        assert_eq!(
            head(&GET, &[("te", "trailers")]).verdict(),
            Verdict::Request
        );
        assert_eq!(head(&[], &[("x", "y")]).verdict(), Verdict::Trailers);
        assert_eq!(head(&GET[..2], &[]).verdict(), Verdict::Malformed);
        for more in [
            &[(":path", "/")][..],
            &[(":status", "200")],
            &[("x", "y"), (":authority", "late")],
            &[("te", "gzip")],
            &[("connection", "close")],
            &[("content-length", "many")],
            &[("content-length", "1"), ("content-length", "2")],
        ] {
            assert_eq!(head(&GET, more).verdict(), Verdict::Malformed, "{more:?}");
        }
    }

    #[test]
    fn oversized_header_list_is_not_stored() {
        let value = "v".repeat(4000);
        let head = head(&GET, &[("x", &value[..]); 1000]);
        assert_eq!(head.verdict(), Verdict::TooLarge);
        assert!(head.bytes.len() <= MAX_LIST_BYTES);
    }
}
