//! The credentials that a call presents. The backend resolves them to a user.

use std::{fmt, sync::Arc};

use tonic::Request;

use crate::Backend;

/// The metadata keys that can hold a token, in order of precedence.
const TOKEN_KEYS: [&str; 2] = ["token", "authorization"];
/// What some clients write before a token.
const BEARER: &str = "Bearer ";
/// Marks calls from a JSON gateway. Its certificate is the server's own and identifies no user.
const GATEWAY_MARKER: &str = "grpcgateway-accept";

/// The common name of a verified client certificate. The listener puts it into the request's extensions, if
/// certificates authenticate users.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommonName(pub Arc<str>);

/// The credentials of a call. Empty while authentication is disabled.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Caller {
    token: Option<Arc<str>>,
    common_name: Option<Arc<str>>,
    /// The server itself.
    internal: bool,
}

impl Caller {
    /// The server itself, with root permissions.
    pub fn server() -> Self {
        Self {
            internal: true,
            ..Self::default()
        }
    }

    /// A caller that has only a token.
    pub fn with_token(token: &str) -> Self {
        let token = token.strip_prefix(BEARER).unwrap_or(token);
        Self {
            token: Some(token.into()),
            ..Self::default()
        }
    }

    /// The caller of a call that is answered immediately.
    pub(crate) fn for_unary<B: Backend, T>(backend: &B, request: &Request<T>) -> Self {
        if backend.needs_credentials() {
            Self::for_stream(request)
        } else {
            Self::default()
        }
    }

    /// The caller of a stream. Credentials are always read, because authentication may be enabled while it is open.
    pub(crate) fn for_stream<T>(request: &Request<T>) -> Self {
        let value = |key: &str| request.metadata().get(key).map(|value| value.as_bytes());
        Self::from_metadata(value, request.extensions().get())
    }

    /// The caller of a call whose metadata `value` looks up, on a connection with this certificate.
    pub(crate) fn from_metadata<'a>(
        value: impl Fn(&str) -> Option<&'a [u8]>,
        common_name: Option<&CommonName>,
    ) -> Self {
        let mut caller = match TOKEN_KEYS.into_iter().find_map(&value) {
            Some(token) => Self::with_token(&String::from_utf8_lossy(token)),
            None => Self::default(),
        };
        let common_name = common_name.filter(|_| value(GATEWAY_MARKER).is_none());
        caller.common_name = common_name.map(|CommonName(name)| Arc::clone(name));
        caller
    }

    /// The caller's token.
    pub fn token(&self) -> Option<&str> {
        self.token.as_deref()
    }

    /// The common name of the caller's certificate, if certificates authenticate users.
    pub fn common_name(&self) -> Option<&str> {
        self.common_name.as_deref()
    }

    /// Whether the caller is the server itself.
    pub fn is_server(&self) -> bool {
        self.internal
    }
}

/// Keeps the token out of logs.
impl fmt::Debug for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Caller")
            .field("token", &self.token.as_ref().map(|_| "..."))
            .field("common_name", &self.common_name)
            .field("internal", &self.internal)
            .finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_read_from_metadata_and_certificate() {
        let mut request = Request::new(());
        assert_eq!(Caller::for_stream(&request), Caller::default());
        let name = CommonName("ann".into());
        request.extensions_mut().insert(name);
        assert_eq!(Caller::for_stream(&request).common_name(), Some("ann"));
        let metadata = request.metadata_mut();
        metadata.insert("authorization", "Bearer a.1".parse().unwrap());
        assert_eq!(Caller::for_stream(&request).token(), Some("a.1"));
        let metadata = request.metadata_mut();
        metadata.insert("token", "b.2".parse().unwrap());
        let caller = Caller::for_stream(&request);
        assert_eq!(caller.token(), Some("b.2"));
        assert!(!format!("{caller:?}").contains("b.2"));
        let metadata = request.metadata_mut();
        metadata.insert("grpcgateway-accept", "x".parse().unwrap());
        assert_eq!(Caller::for_stream(&request).common_name(), None);
    }
}
