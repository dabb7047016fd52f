//! The headers of a request, checked but not parsed.

use std::ops::Range;

use http::{Request, Uri, Version, header::HOST, uri::Authority};

use crate::hpack::{FIELD_OVERHEAD, Field};

/// Maximum size of a header list, as SETTINGS_MAX_HEADER_LIST_SIZE counts it.
pub(crate) const MAX_HEADER_LIST_BYTES: usize = 16 << 10;
/// The initial capacity of a [`Head`]: enough for the headers of a gRPC call without a token.
const INITIAL_CAPACITY: usize = 320;

// The index of each pseudo-header in `Head::pseudo_ranges`.
const METHOD_INDEX: usize = 0;
const SCHEME_INDEX: usize = 1;
const PATH_INDEX: usize = 2;
const AUTHORITY_INDEX: usize = 3;

/// The headers of a request, in one allocation.
#[derive(Debug, Default)]
pub struct Head {
    /// The values of the pseudo-headers. Then each other field: the lengths of its name and its value in two bytes each,
    /// the name, and the value.
    bytes: Vec<u8>,
    /// Where the value of each pseudo-header lies in `bytes`.
    pseudo_ranges: [Option<Range<u16>>; 4],
    /// The offset in `bytes` of the first regular field.
    fields_start: usize,
    content_length: Option<u64>,
    /// The size of the header list, as SETTINGS_MAX_HEADER_LIST_SIZE counts it.
    header_list_bytes: usize,
    is_malformed: bool,
}

/// What a header block turned out to be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BlockKind {
    Request,
    /// The block has no pseudo-header.
    Trailers,
    Malformed,
    TooLarge,
}

impl Head {
    /// The `:method`.
    pub fn method(&self) -> &[u8] {
        self.pseudo_header(METHOD_INDEX)
    }

    /// The `:path`.
    pub fn path(&self) -> &[u8] {
        self.pseudo_header(PATH_INDEX)
    }

    /// The names and values of all fields except the pseudo-headers, in order.
    pub fn fields(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        let mut rest = &self.bytes[self.fields_start..];
        std::iter::from_fn(move || {
            // Each field begins with the lengths of its name and of its value, two bytes each.
            let &[name_low, name_high, value_low, value_high] = rest.split_off(..4)? else {
                return None;
            };
            let name = rest.split_off(..usize::from(u16::from_le_bytes([name_low, name_high])))?;
            let value =
                rest.split_off(..usize::from(u16::from_le_bytes([value_low, value_high])))?;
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
        match self.pseudo_header(AUTHORITY_INDEX) {
            [] => {}
            raw_authority => match Authority::try_from(raw_authority) {
                Ok(authority) => {
                    uri = uri
                        .scheme(self.pseudo_header(SCHEME_INDEX))
                        .authority(authority)
                }
                Err(_) => request = request.header(HOST, raw_authority),
            },
        }
        for (name, value) in self.fields() {
            request = request.header(name, value);
        }
        request.uri(uri.build()?).body(body)
    }

    pub(crate) fn new() -> Self {
        Self {
            bytes: Vec::with_capacity(INITIAL_CAPACITY),
            ..Self::default()
        }
    }

    pub(crate) fn content_length(&self) -> Option<u64> {
        self.content_length
    }

    /// Adds a decoded field. Beyond `MAX_HEADER_LIST_BYTES`, fields are only counted: HPACK still requires decoding
    /// the whole block.
    pub(crate) fn push(&mut self, field: Field<'_>) {
        let Field { name, value, .. } = field;
        self.header_list_bytes += name.len() + value.len() + FIELD_OVERHEAD;
        if self.header_list_bytes > MAX_HEADER_LIST_BYTES || self.is_malformed {
            return;
        }
        let pushed = match name {
            _ if !field.is_valid => None,
            [b':', name @ ..] => self.push_pseudo(name, value),
            _ => self.push_regular(name, value),
        };
        self.is_malformed = pushed.is_none();
    }

    /// Stores a pseudo-header. Returns `None` if it is unknown, is repeated, or follows a regular field.
    fn push_pseudo(&mut self, name: &[u8], value: &[u8]) -> Option<()> {
        let index = match name {
            b"method" => METHOD_INDEX,
            b"scheme" => SCHEME_INDEX,
            b"path" => PATH_INDEX,
            b"authority" => AUTHORITY_INDEX,
            _ => return None,
        };
        let start = self.bytes.len();
        let follows_regular_field = start != self.fields_start;
        if self.pseudo_ranges[index].is_some() || follows_regular_field {
            return None;
        }
        self.bytes.extend_from_slice(value);
        self.fields_start = self.bytes.len();
        self.pseudo_ranges[index] = Some(start as u16..self.fields_start as u16);
        Some(())
    }

    /// Stores a regular field. Returns `None` if the field makes the request malformed.
    fn push_regular(&mut self, name: &[u8], value: &[u8]) -> Option<()> {
        match name {
            b"te" if value != b"trailers" => return None,
            b"content-length" => {
                let length = str::from_utf8(value).ok()?.parse().ok()?;
                // The header may be repeated, but only with the same value.
                if *self.content_length.get_or_insert(length) != length {
                    return None;
                }
            }
            _ if is_connection_specific(name) => return None,
            _ => {}
        }
        // Store the two lengths before the name and the value, as `fields` reads them.
        let [name_low, name_high] = (name.len() as u16).to_le_bytes();
        let [value_low, value_high] = (value.len() as u16).to_le_bytes();
        self.bytes
            .extend_from_slice(&[name_low, name_high, value_low, value_high]);
        self.bytes.extend_from_slice(name);
        self.bytes.extend_from_slice(value);
        Some(())
    }

    pub(crate) fn block_kind(&self) -> BlockKind {
        let is_missing = |index| self.pseudo_header(index).is_empty();
        if self.header_list_bytes > MAX_HEADER_LIST_BYTES {
            BlockKind::TooLarge
        } else if self.is_malformed {
            BlockKind::Malformed
        } else if self.pseudo_ranges.iter().all(Option::is_none) {
            BlockKind::Trailers
        } else if [METHOD_INDEX, SCHEME_INDEX, PATH_INDEX]
            .into_iter()
            .any(is_missing)
        {
            BlockKind::Malformed
        } else {
            BlockKind::Request
        }
    }

    /// The value of a pseudo-header; empty if it is missing.
    fn pseudo_header(&self, index: usize) -> &[u8] {
        let range = self.pseudo_ranges[index].clone().unwrap_or_default();
        &self.bytes[usize::from(range.start)..usize::from(range.end)]
    }
}

/// Whether a field is specific to HTTP/1 connections, and therefore forbidden in HTTP/2.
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

    fn headers_from(base_fields: &[(&str, &str)], extra_fields: &[(&str, &str)]) -> Head {
        let mut head = Head::new();
        for (name, value) in base_fields.iter().chain(extra_fields) {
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
            let head = headers_from(&GET, &[(":authority", authority), ("x", "1"), ("x", "2")]);
            head.to_request(()).unwrap()
        };
        let plain = request("localhost:2379");
        assert_eq!(plain.uri(), "http://localhost:2379/a?b");
        assert_eq!(plain.headers().get_all("x").iter().count(), 2);
        // An authority that is not valid in a URI becomes the `host` header.
        for invalid_authority in [
            "/run/etcd.sock",
            "run%2Fetcd.sock",
            "10.0.0.1:2379,10.0.0.2:2379",
        ] {
            let request = request(invalid_authority);
            assert_eq!(request.uri(), "/a?b");
            assert_eq!(request.headers()[HOST], invalid_authority);
        }
    }

    #[test]
    fn malformed_requests_are_recognized() {
        assert_eq!(
            headers_from(&GET, &[("te", "trailers")]).block_kind(),
            BlockKind::Request
        );
        assert_eq!(
            headers_from(&[], &[("x", "y")]).block_kind(),
            BlockKind::Trailers
        );
        let without_path = &GET[..2];
        assert_eq!(
            headers_from(without_path, &[]).block_kind(),
            BlockKind::Malformed
        );
        // Each of these makes a valid GET malformed: a repeated, unknown or late pseudo-header, a field that HTTP/2
        // forbids, or an invalid or contradictory length.
        for extra_fields in [
            &[(":path", "/")][..],
            &[(":status", "200")],
            &[("x", "y"), (":authority", "late")],
            &[("te", "gzip")],
            &[("connection", "close")],
            &[("content-length", "many")],
            &[("content-length", "1"), ("content-length", "2")],
        ] {
            assert_eq!(
                headers_from(&GET, extra_fields).block_kind(),
                BlockKind::Malformed,
                "{extra_fields:?}"
            );
        }
    }

    #[test]
    fn oversized_header_list_is_not_stored() {
        let value = "v".repeat(4000);
        let head = headers_from(&GET, &[("x", &value[..]); 1000]);
        assert_eq!(head.block_kind(), BlockKind::TooLarge);
        assert!(head.bytes.len() <= MAX_HEADER_LIST_BYTES);
    }
}
