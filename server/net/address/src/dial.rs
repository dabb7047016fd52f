//! Resolves URLs and opens connections to them.

use std::{
    error::Error,
    future::Future,
    io::{self, IoSlice},
    iter::successors,
    net::{IpAddr, SocketAddr},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
    vec,
};

use http::{HeaderMap, HeaderValue, Uri, header, uri::InvalidUri};
use hyper_util::{
    client::legacy::connect::{Connected, Connection, HttpConnector, dns::Name, proxy::Tunnel},
    rt::TokioIo,
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::{TcpStream, UnixStream, lookup_host},
    time::timeout,
};
use tower_service::Service;

use crate::{
    Url,
    proxy::{Proxies, Proxy, Route, destination},
};

// The HTTP library's URIs cannot express unix socket paths, IPv6 zones or non-ASCII letters. `request_uri` therefore
// encodes such a socket path or host in hexadecimal, and marks it with the matching suffix.
const HEX_SOCKET_SUFFIX: &str = ".unix-socket";
const HEX_HOST_SUFFIX: &str = ".host";
/// The host name that is sent to a server on a unix socket.
const LOCALHOST: &str = "localhost";

/// The URI of a request for `path` at `url`. As in etcd, the URL's query is kept after the path.
///
/// # Errors
/// The URL has no host, or the path is invalid.
pub fn request_uri(url: &Url, path: &str) -> Result<Uri, InvalidUri> {
    let scheme = match url.scheme() {
        "https" | "unixs" => "https",
        _ => "http",
    };
    // A `Uri` cannot hold a socket path or an unusual host, so these are hex-encoded, and `Connector` decodes them.
    let authority = match (url.socket_path(), url.host_str()) {
        (Some(socket), _) => format!("{}{HEX_SOCKET_SUFFIX}", hex::encode(socket)),
        (None, Some(host)) if !is_valid_uri_host(host) => {
            let port = url.port().map(|port| format!(":{port}"));
            format!(
                "{}{HEX_HOST_SUFFIX}{}",
                hex::encode(host),
                port.unwrap_or_default()
            )
        }
        // Drop the colon of an empty port, as in `http://a:`.
        _ => url.authority().trim_end_matches(':').to_owned(),
    };
    format!("{scheme}://{authority}{path}{}", url.query()).parse()
}

/// Whether `host` can appear in a `Uri` as it is, without the hexadecimal encoding.
fn is_valid_uri_host(host: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_' | ':');
    host.chars().all(is_allowed)
}

/// Decodes the socket path or host that [`request_uri`] encoded.
fn decode_hex_host<'a>(host: &'a str, suffix: &str) -> Option<String> {
    let digits: &'a str = host.strip_suffix(suffix)?;
    String::from_utf8(hex::decode(digits).ok()?).ok()
}

/// The TLS server name for a URI of [`request_uri`]. An IPv6 zone is omitted, because it is local to this machine.
pub fn server_name(uri: &Uri) -> String {
    let host = uri.host().unwrap_or_default();
    if let Some(socket) = decode_hex_host(host, HEX_SOCKET_SUFFIX) {
        // A relative socket path such as `member:2380` begins with a host name. An absolute path has none.
        let name = socket.split([':', '/']).next().unwrap_or_default();
        return if name.is_empty() { LOCALHOST } else { name }.to_owned();
    }
    let host = decode_hex_host(host, HEX_HOST_SUFFIX)
        .unwrap_or_else(|| host.trim_matches(['[', ']']).to_owned());
    match host.split_once('%') {
        Some((address, _)) => address.to_owned(),
        None => idna::domain_to_ascii(&host).unwrap_or(host),
    }
}

/// Sets the `Host` header to the real host name if [`request_uri`] encoded the URI's host in hexadecimal.
pub fn set_host_header(uri: &Uri, headers: &mut HeaderMap) {
    let host = uri.host().unwrap_or_default();
    if !host.ends_with(HEX_SOCKET_SUFFIX) && !host.ends_with(HEX_HOST_SUFFIX) {
        return;
    }
    let name = server_name(uri);
    let name = if name.contains(':') {
        format!("[{name}]")
    } else {
        name
    };
    let port = uri.port_u16().map(|port| format!(":{port}"));
    if let Ok(name) = HeaderValue::from_str(&format!("{name}{}", port.unwrap_or_default())) {
        headers.insert(header::HOST, name);
    }
}

/// Resolves a host to all its addresses. An IPv6 address may have a zone, such as `fe80::1%eth0`. As in Go, a host that
/// ends in a number must be an address in standard notation. The system would also accept `127.1` and `0x7f.1`.
///
/// # Errors
/// The host has no address.
pub async fn resolve(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    if let Ok(address) = host.parse::<IpAddr>() {
        return Ok(vec![SocketAddr::new(address, port)]);
    }
    let no_such_host = || {
        io::Error::new(
            io::ErrorKind::NotFound,
            format!("lookup {host}: no such host"),
        )
    };

    let last_label = host
        .trim_end_matches('.')
        .rsplit('.')
        .next()
        .unwrap_or_default();
    let hex_digits = last_label
        .strip_prefix("0x")
        .or_else(|| last_label.strip_prefix("0X"));
    let is_number = match hex_digits {
        Some(digits) => digits.bytes().all(|digit| digit.is_ascii_hexdigit()),
        None => last_label.bytes().all(|digit| digit.is_ascii_digit()),
    };
    if is_number {
        return Err(no_such_host());
    }

    let ascii_host = if host.is_ascii() {
        host.to_owned()
    } else {
        idna::domain_to_ascii(host).map_err(|_| no_such_host())?
    };
    let lookup = lookup_host((ascii_host.as_str(), port)).await;
    // Names in the hosts file have no trailing dot, so a failed lookup is retried without the dot.
    match (lookup, ascii_host.strip_suffix('.')) {
        (Ok(addresses), _) => Ok(addresses.collect()),
        (Err(_), Some(without_dot)) => Ok(lookup_host((without_dot, port)).await?.collect()),
        (Err(error), None) => Err(error),
    }
}

/// The settings for outgoing connections.
#[derive(Clone, Copy, Debug)]
pub struct DialOptions {
    /// The timeout for connecting.
    pub timeout: Duration,
    /// The source address; any when `None`.
    pub source_address: Option<IpAddr>,
    /// A connection whose peer accepts no data for this long is closed; the system's default when `None`.
    pub write_timeout: Option<Duration>,
}

/// Opens a TCP or unix socket connection for a URI that [`request_uri`] has built.
#[derive(Clone)]
pub struct Connector {
    tcp: HttpConnector<Resolver>,
    timeout: Duration,
    proxies: Arc<Proxies>,
}

impl Connector {
    /// A connector with these settings. It uses no proxy.
    pub fn new(options: DialOptions) -> Self {
        let mut tcp = HttpConnector::new_with_resolver(Resolver);
        tcp.set_local_address(options.source_address);
        tcp.set_nodelay(true);
        tcp.set_tcp_user_timeout(options.write_timeout);
        tcp.set_connect_timeout(Some(options.timeout));
        // Let `https` URIs through: the TLS connector that wraps this one checks the scheme.
        tcp.enforce_http(false);
        Self {
            tcp,
            timeout: options.timeout,
            proxies: Arc::default(),
        }
    }

    /// Makes the connector use `proxies`. Requests in plain HTTP/1 must also carry [`Proxies::authorization`].
    pub fn with_proxies(mut self, proxies: Proxies) -> Self {
        self.proxies = Arc::new(proxies);
        self
    }

    async fn connect_tcp(mut self, uri: Uri) -> Result<Stream, BoxError> {
        let (proxy, connected) = match self.proxies.route(&uri)? {
            Route::Direct => return Ok(Stream::Tcp(self.tcp.call(uri).await?.into_inner())),
            // An open tunnel behaves like a direct connection. Only for a forwarding proxy must requests change form.
            Route::Tunnel(proxy) => {
                let opened = self.open_tunnel(&proxy, &uri).await;
                (proxy, opened.map(Stream::Tcp))
            }
            Route::Forward(proxy) => {
                let connected = self
                    .tcp
                    .call(proxy.uri.clone())
                    .await
                    .map(|stream| Stream::Proxy(stream.into_inner()));
                (proxy, connected.map_err(Into::into))
            }
        };

        // Callers show only an error's innermost source. Flatten the error into one text, so that they show the proxy.
        connected.map_err(|error| {
            let error: &(dyn Error + 'static) = &*error;
            let root_cause = successors(Some(error), |error| (*error).source()).last();
            let text = format!(
                "the proxy {} of {} does not connect to {}: {}. To connect directly, add the host to NO_PROXY",
                destination(&proxy.uri),
                proxy.variable,
                destination(&uri),
                root_cause.unwrap_or(error)
            );
            text.into()
        })
    }

    async fn open_tunnel(self, proxy: &Proxy, uri: &Uri) -> Result<TcpStream, BoxError> {
        let mut tunnel = Tunnel::new(proxy.uri.clone(), self.tcp);
        if let Some(authorization) = &proxy.authorization {
            tunnel = tunnel.with_auth(authorization.clone());
        }
        let opening = tunnel.call(destination(uri).parse()?);
        Ok(timeout(self.timeout, opening).await??.into_inner())
    }
}

type BoxError = Box<dyn Error + Send + Sync>;

impl Service<Uri> for Connector {
    type Response = TokioIo<Stream>;
    type Error = BoxError;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, BoxError>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.tcp.poll_ready(context).map_err(Into::into)
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        if let Some(path) = uri
            .host()
            .and_then(|host| decode_hex_host(host, HEX_SOCKET_SUFFIX))
        {
            let connect_timeout = self.timeout;
            return Box::pin(async move {
                let dial_error = |error: io::Error| {
                    io::Error::new(error.kind(), format!("dial unix {path}: {error}"))
                };
                match timeout(connect_timeout, UnixStream::connect(&path)).await {
                    Ok(stream) => Ok(TokioIo::new(Stream::Unix(stream.map_err(dial_error)?))),
                    Err(_) => Err(format!("dial unix {path}: i/o timeout").into()),
                }
            });
        }
        let connecting = self.clone().connect_tcp(uri);
        Box::pin(async move { connecting.await.map(TokioIo::new) })
    }
}

/// Adapts [`resolve`] to the resolver interface of hyper's `HttpConnector`.
#[derive(Clone, Copy, Debug)]
struct Resolver;

impl Service<Name> for Resolver {
    type Response = vec::IntoIter<SocketAddr>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: Name) -> Self::Future {
        Box::pin(async move {
            let name = name.as_str();
            let host = decode_hex_host(name, HEX_HOST_SUFFIX).unwrap_or_else(|| name.to_owned());
            // For port 0 the connector uses the scheme's default port.
            Ok(resolve(&host, 0).await?.into_iter())
        })
    }
}

/// A connection that [`Connector`] has opened.
#[derive(Debug)]
pub enum Stream {
    /// Over TCP.
    Tcp(TcpStream),
    /// Over TCP to a proxy that forwards requests.
    Proxy(TcpStream),
    /// Over a unix socket.
    Unix(UnixStream),
}

impl Connection for Stream {
    fn connected(&self) -> Connected {
        match self {
            Self::Tcp(stream) => stream.connected(),
            Self::Proxy(stream) => stream.connected().proxy(true),
            Self::Unix(stream) => stream.connected(),
        }
    }
}

/// Delegates a method to the inner stream.
macro_rules! delegate {
    ($self:ident.$method:ident($($argument:expr),*)) => {
        match $self.get_mut() {
            Self::Tcp(stream) | Self::Proxy(stream) => Pin::new(stream).$method($($argument),*),
            Self::Unix(stream) => Pin::new(stream).$method($($argument),*),
        }
    };
}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        delegate!(self.poll_read(context, buffer))
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        delegate!(self.poll_write(context, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        delegate!(self.poll_write_vectored(context, pieces))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        delegate!(self.poll_flush(context))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        delegate!(self.poll_shutdown(context))
    }
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::{TcpListener, UnixListener},
    };

    use super::*;

    fn uri_of(url: &str) -> Uri {
        request_uri(&url.parse().unwrap(), "/raft").unwrap()
    }

    #[test]
    fn urls_map_to_uri_server_name_and_host() {
        // (member URL, expected request URI)
        for (url, expected) in [
            ("http://a:1", "http://a:1/raft"),
            ("https://[::1]:2380?x=1", "https://[::1]:2380/raft?x=1"),
            ("http://ann:secret@a:1", "http://a:1/raft"),
        ] {
            assert_eq!(uri_of(url), expected, "{url}");
        }

        // The URL, its TLS server name, and its `Host` header if that must be set.
        for (url, tls_name, expected_host_header) in [
            ("http://a:1", "a", None),
            ("https://[::1]:2380", "::1", None),
            (
                "https://[fe80::1%25eth0]:2380",
                "fe80::1",
                Some("[fe80::1]:2380"),
            ),
            (
                "https://b\u{fc}cher:1",
                "xn--bcher-kva",
                Some("xn--bcher-kva:1"),
            ),
            ("unixs://member:2380", "member", Some("member")),
            ("unix:///run/a b", "localhost", Some("localhost")),
        ] {
            let uri = uri_of(url);
            let mut headers = HeaderMap::new();
            assert_eq!(server_name(&uri), tls_name, "{url}");
            set_host_header(&uri, &mut headers);
            let host_header = headers.get(header::HOST).map(|host| host.to_str().unwrap());
            assert_eq!(host_header, expected_host_header, "{url}");
        }
        // A URL without a host has no request URI.
        assert!(request_uri(&"http:a".parse().unwrap(), "/raft").is_err());
    }

    #[tokio::test]
    async fn hosts_resolve_by_go_rules() {
        let any_port = 5;
        let loopback = SocketAddr::from(([127, 0, 0, 1], any_port));
        for host in ["127.0.0.1", "localhost", "localhost."] {
            assert!(
                resolve(host, any_port).await.unwrap().contains(&loopback),
                "{host}"
            );
        }
        // Go rejects the empty host, and the nonstandard IPv4 notations that the system's resolver would accept.
        for host in [
            "127.1",
            "0x7f.1",
            "0x7f000001",
            "2130706433",
            "127.0.0.010",
            "",
        ] {
            let error = resolve(host, any_port).await.unwrap_err();
            assert_eq!(error.to_string(), format!("lookup {host}: no such host"));
        }
        // The zone of an IPv6 address becomes the scope ID of its interface.
        let scoped = resolve("fe80::1%lo", any_port).await.unwrap();
        assert!(matches!(scoped[..], [SocketAddr::V6(found)] if found.scope_id() != 0));
    }

    #[tokio::test]
    async fn connects_over_tcp_and_unix_sockets() {
        let folder = tempfile::tempdir().unwrap();
        // The space in the path is not allowed in a URI, so it tests the hexadecimal encoding.
        let path = folder.path().join("a b");
        let unix_listener = UnixListener::bind(&path).unwrap();
        let tcp_listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = tcp_listener.local_addr().unwrap().port();
        let mut connector = Connector::new(DialOptions {
            timeout: Duration::from_secs(5),
            source_address: None,
            write_timeout: None,
        });

        let mut connect_and_send_byte = async |url: String| {
            let mut stream = connector.call(uri_of(&url)).await.unwrap().into_inner();
            stream.write_all(b"x").await.unwrap();
            stream
        };

        // Each listener must receive a connection and a byte, or `accept` or `read_exact` would not succeed.
        let mut byte = [0];
        let _over_tcp = connect_and_send_byte(format!("http://localhost:{port}")).await;
        let (mut accepted_tcp, _) = tcp_listener.accept().await.unwrap();
        accepted_tcp.read_exact(&mut byte).await.unwrap();
        let _over_unix = connect_and_send_byte(format!("unix://{}", path.display())).await;
        let (mut accepted_unix, _) = unix_listener.accept().await.unwrap();
        accepted_unix.read_exact(&mut byte).await.unwrap();
        assert_eq!(byte, *b"x");

        // Without a listener, connecting fails with an error in Go's format.
        drop(unix_listener);
        let error = connector
            .call(uri_of(&format!("unix:{}", path.display())))
            .await
            .unwrap_err()
            .to_string();
        assert!(
            error.starts_with("dial unix ") && error.contains("refused"),
            "{error}"
        );
    }
}
