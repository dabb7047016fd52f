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

/// The HTTP library's URIs cannot express all member URLs: unix socket paths, IPv6 zones, non-ASCII letters. Such a
/// host is encoded in hexadecimal, followed by one of these suffixes.
const SOCKET_SUFFIX: &str = ".unix-socket";
const HOST_SUFFIX: &str = ".host";
/// The host name that is sent to a server on a unix socket.
const LOCAL: &str = "localhost";

/// The URI of a request for `path` at `url`. As in etcd, the URL's query is kept after the path.
///
/// # Errors
/// The URL has no host, or the path is invalid.
pub fn request_uri(url: &Url, path: &str) -> Result<Uri, InvalidUri> {
    let scheme = match url.scheme() {
        "https" | "unixs" => "https",
        _ => "http",
    };
    let authority = match (url.socket_path(), url.host_str()) {
        (Some(socket), _) => format!("{}{SOCKET_SUFFIX}", hex::encode(socket)),
        (None, Some(host)) if !is_plain(host) => {
            let port = url.port().map(|port| format!(":{port}"));
            format!(
                "{}{HOST_SUFFIX}{}",
                hex::encode(host),
                port.unwrap_or_default()
            )
        }
        _ => url.authority().trim_end_matches(':').to_owned(),
    };
    format!("{scheme}://{authority}{path}{}", url.query()).parse()
}

fn is_plain(host: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_' | ':');
    host.chars().all(is_allowed)
}

/// Decodes the socket path or host that [`request_uri`] encoded.
fn decode<'a>(host: &'a str, suffix: &str) -> Option<String> {
    let digits: &'a str = host.strip_suffix(suffix)?;
    String::from_utf8(hex::decode(digits).ok()?).ok()
}

/// The TLS server name for a URI of [`request_uri`]. An IPv6 zone is omitted, because it is local to this machine.
pub fn server_name(uri: &Uri) -> String {
    let host = uri.host().unwrap_or_default();
    if let Some(socket) = decode(host, SOCKET_SUFFIX) {
        let name = socket.split([':', '/']).next().unwrap_or_default();
        return if name.is_empty() { LOCAL } else { name }.to_owned();
    }
    let host =
        decode(host, HOST_SUFFIX).unwrap_or_else(|| host.trim_matches(['[', ']']).to_owned());
    match host.split_once('%') {
        Some((address, _)) => address.to_owned(),
        None => idna::domain_to_ascii(&host).unwrap_or(host),
    }
}

/// Sets the `Host` header if the URI's host is encoded.
pub fn name_host(uri: &Uri, headers: &mut HeaderMap) {
    let host = uri.host().unwrap_or_default();
    if !host.ends_with(SOCKET_SUFFIX) && !host.ends_with(HOST_SUFFIX) {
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
    let hex = last_label
        .strip_prefix("0x")
        .or_else(|| last_label.strip_prefix("0X"));
    let is_number = match hex {
        Some(digits) => digits.bytes().all(|digit| digit.is_ascii_hexdigit()),
        None => last_label.bytes().all(|digit| digit.is_ascii_digit()),
    };
    if is_number {
        return Err(no_such_host());
    }

    let ascii = if host.is_ascii() {
        host.to_owned()
    } else {
        idna::domain_to_ascii(host).map_err(|_| no_such_host())?
    };
    let found = lookup_host((ascii.as_str(), port)).await;
    // The hosts file has no names with a trailing dot.
    match (found, ascii.strip_suffix('.')) {
        (Ok(found), _) => Ok(found.collect()),
        (Err(_), Some(host)) => Ok(lookup_host((host, port)).await?.collect()),
        (Err(error), None) => Err(error),
    }
}

/// The settings for outgoing connections.
#[derive(Clone, Copy, Debug)]
pub struct Dial {
    /// The timeout for connecting.
    pub timeout: Duration,
    /// The source address; any when `None`.
    pub local: Option<IpAddr>,
    /// A connection whose peer accepts no data for this long is closed; the system's default when `None`.
    pub write_timeout: Option<Duration>,
}

/// Connects to URIs of [`request_uri`].
#[derive(Clone)]
pub struct Connector {
    http: HttpConnector<Resolver>,
    timeout: Duration,
    proxies: Arc<Proxies>,
}

impl Connector {
    /// A connector with these settings. It uses no proxy.
    pub fn new(dial: Dial) -> Self {
        let mut http = HttpConnector::new_with_resolver(Resolver);
        http.set_local_address(dial.local);
        http.set_nodelay(true);
        http.set_tcp_user_timeout(dial.write_timeout);
        http.set_connect_timeout(Some(dial.timeout));
        // The wrapping connector checks the scheme.
        http.enforce_http(false);
        Self {
            http,
            timeout: dial.timeout,
            proxies: Arc::default(),
        }
    }

    /// The same with proxies. Requests in plain HTTP/1 must also carry [`Proxies::authorization`].
    pub fn with_proxies(mut self, proxies: Proxies) -> Self {
        self.proxies = Arc::new(proxies);
        self
    }

    async fn connect_tcp(mut self, uri: Uri) -> Result<Stream, BoxError> {
        let (proxy, connected) = match self.proxies.route(&uri)? {
            Route::Direct => return Ok(Stream::Tcp(self.http.call(uri).await?.into_inner())),
            Route::Tunnel(proxy) => {
                let opened = self.open_tunnel(&proxy, &uri).await;
                (proxy, opened.map(Stream::Tcp))
            }
            Route::Forward(proxy) => {
                let connected = self
                    .http
                    .call(proxy.uri.clone())
                    .await
                    .map(|stream| Stream::Proxy(stream.into_inner()));
                (proxy, connected.map_err(Into::into))
            }
        };

        // Callers show only the innermost cause, so this error has none: it would hide the proxy.
        connected.map_err(|error| {
            let error: &(dyn Error + 'static) = &*error;
            let cause = successors(Some(error), |error| (*error).source()).last();
            let text = format!(
                "the proxy {} of {} does not connect to {}: {}. To connect directly, add the host to NO_PROXY",
                destination(&proxy.uri),
                proxy.variable,
                destination(&uri),
                cause.unwrap_or(error)
            );
            text.into()
        })
    }

    async fn open_tunnel(self, proxy: &Proxy, uri: &Uri) -> Result<TcpStream, BoxError> {
        let mut tunnel = Tunnel::new(proxy.uri.clone(), self.http);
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
        self.http.poll_ready(context).map_err(Into::into)
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        if let Some(path) = uri.host().and_then(|host| decode(host, SOCKET_SUFFIX)) {
            let limit = self.timeout;
            return Box::pin(async move {
                let failed = |error| io::Error::other(format!("dial unix {path}: {error}"));
                match timeout(limit, UnixStream::connect(&path)).await {
                    Ok(stream) => Ok(TokioIo::new(Stream::Unix(stream.map_err(failed)?))),
                    Err(_) => Err(format!("dial unix {path}: i/o timeout").into()),
                }
            });
        }
        let connecting = self.clone().connect_tcp(uri);
        Box::pin(async move { connecting.await.map(TokioIo::new) })
    }
}

/// Finds addresses by [`resolve`].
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
            let host = decode(name, HOST_SUFFIX).unwrap_or_else(|| name.to_owned());
            // For port 0 the connector uses the scheme's default port.
            Ok(resolve(&host, 0).await?.into_iter())
        })
    }
}

/// A connection.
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

    fn uri(url: &str) -> Uri {
        request_uri(&url.parse().unwrap(), "/raft").unwrap()
    }

    #[test]
    fn urls_map_to_uri_server_name_and_host() {
        for (url, expected) in [
            ("http://a:1", "http://a:1/raft"),
            ("https://[::1]:2380?x=1", "https://[::1]:2380/raft?x=1"),
            ("http://ann:secret@a:1", "http://a:1/raft"),
        ] {
            assert_eq!(uri(url), expected, "{url}");
        }

        // The URL, its TLS server name, and its `Host` header if that must be set.
        for (url, name, host) in [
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
            let uri = uri(url);
            let mut headers = HeaderMap::new();
            assert_eq!(server_name(&uri), name, "{url}");
            name_host(&uri, &mut headers);
            let found = headers.get(header::HOST).map(|host| host.to_str().unwrap());
            assert_eq!(found, host, "{url}");
        }
        assert!(request_uri(&"http:a".parse().unwrap(), "/raft").is_err());
    }

    #[tokio::test]
    async fn hosts_resolve_by_go_rules() {
        let loopback = SocketAddr::from(([127, 0, 0, 1], 5));
        for host in ["127.0.0.1", "localhost", "localhost."] {
            assert!(
                resolve(host, 5).await.unwrap().contains(&loopback),
                "{host}"
            );
        }
        for host in [
            "127.1",
            "0x7f.1",
            "0x7f000001",
            "2130706433",
            "127.0.0.010",
            "",
        ] {
            let error = resolve(host, 5).await.unwrap_err();
            assert_eq!(error.to_string(), format!("lookup {host}: no such host"));
        }
        let scoped = resolve("fe80::1%lo", 5).await.unwrap();
        assert!(matches!(scoped[..], [SocketAddr::V6(found)] if found.scope_id() != 0));
    }

    #[tokio::test]
    async fn connects_over_tcp_and_unix_sockets() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a b");
        let unix = UnixListener::bind(&path).unwrap();
        let tcp = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = tcp.local_addr().unwrap().port();
        let mut connector = Connector::new(Dial {
            timeout: Duration::from_secs(5),
            local: None,
            write_timeout: None,
        });

        let mut connect = async |url: String| {
            let mut stream = connector.call(uri(&url)).await.unwrap().into_inner();
            stream.write_all(b"x").await.unwrap();
            stream
        };

        let mut byte = [0];
        let _over_tcp = connect(format!("http://localhost:{port}")).await;
        tcp.accept()
            .await
            .unwrap()
            .0
            .read_exact(&mut byte)
            .await
            .unwrap();
        let _over_unix = connect(format!("unix://{}", path.display())).await;
        unix.accept()
            .await
            .unwrap()
            .0
            .read_exact(&mut byte)
            .await
            .unwrap();
        assert_eq!(byte, *b"x");

        drop(unix);
        let error = connector
            .call(uri(&format!("unix:{}", path.display())))
            .await
            .unwrap_err()
            .to_string();
        assert!(
            error.starts_with("dial unix ") && error.contains("refused"),
            "{error}"
        );
    }
}
