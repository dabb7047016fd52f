//! Calls of members that speak TLS: at a pod's address, under the pod's name, with a certificate of
//! the operator's own that is made for the purpose and never leaves memory.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use futures::future::join;
use http::{Request, Uri, header::HOST};
use http_body_util::{BodyExt, Empty, Limited};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use jiff::Timestamp;
use parking_lot::Mutex;
use rustls_pki_types::ServerName;
use tls::ClientConfig;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
};
use tokio_rustls::{TlsConnector, client::TlsStream};
use tonic::transport::{Channel, Endpoint};
use tower::service_fn;

use crate::names::{CLIENT_PORT, METRICS_PORT, PEER_PORT};

use super::{
    Certificate, Issuer, Pki, Port, Shown, Side,
    given::Pair,
    mint::{OWN_LIFE, Use},
};

/// Common name of what the operator shows: with authentication switched on etcd takes it for the
/// user who may do everything.
pub(super) const ROOT: &str = "root";
/// The longest page of metrics that is read.
const MAX_PAGE_BYTES: usize = 8 << 20;
/// How long a connection to a member may take.
const CONNECT: Duration = Duration::from_secs(3);
/// The metric that says whom a member believes.
const BUNDLE: &str = "cairn_tls_bundle_info{";

/// How the members of one cluster are reached: plainly, unless they speak TLS.
#[derive(Clone, Debug, Default)]
pub struct Reach {
    secure: Option<Arc<Secure>>,
    /// Whether they are called plainly although some of them have certificates already, or still.
    plainly: bool,
}

#[derive(Debug)]
struct Secure {
    /// Members' names by their pods' addresses.
    hosts: BTreeMap<String, String>,
    client: Signers,
    peer: Signers,
}

/// Who signs our certificates for one side.
#[derive(Debug, Default)]
struct Signers {
    /// Whom to believe, in PEM form.
    trusted: String,
    /// A certificate from elsewhere, if it would do: the newest.
    given: Option<Pair>,
    /// One that all believe when our own CA is gone.
    taken: Option<Pair>,
    current: Option<Issuer>,
    /// The newest: who takes a certificate of it believes it.
    newest: Option<Issuer>,
}

impl Signers {
    fn of(pki: &Pki, side: Side) -> Self {
        let trusted = pki.bundle(side).unwrap_or_default();
        if let Some(given) = pki.given.get(&side) {
            // Also those whose certificates members show until they have new ones.
            let published = pki.trust.as_ref().map(|trust| trust.of(side));
            let own = pki.authority(side);
            let own = own.and_then(|authority| authority.current.clone());
            // Those that are given may have changed before members can, which then take only the last one.
            let last = pki.caller.as_ref().filter(|_| side == Side::Client);
            let last = last.and_then(|caller| caller.pair.as_ref());
            let alone = own.is_none().then_some(&given.caller);
            let newest = if given.problem.is_none() {
                Some(&given.caller)
            } else {
                last.or(alone)
            };
            return Self {
                trusted: trusted + published.unwrap_or_default(),
                given: newest.cloned(),
                taken: last.or(alone).filter(|_| own.is_none()).cloned(),
                current: own.clone(),
                newest: own,
            };
        }
        let Some(authority) = pki.authority(side) else {
            return Self::default();
        };
        let (current, next) = (&authority.current, &authority.next);
        Self {
            trusted,
            given: None,
            taken: None,
            current: current.as_ref().or(next.as_ref()).cloned(),
            newest: next.as_ref().or(current.as_ref()).cloned(),
        }
    }
}

impl Reach {
    /// Members that have certificates, with their names by their pods' addresses.
    pub fn new(hosts: BTreeMap<String, String>, pki: &Pki) -> Self {
        let secure = Secure {
            hosts,
            client: Signers::of(pki, Side::Client),
            peer: Signers::of(pki, Side::Peer),
        };
        Self {
            secure: Some(Arc::new(secure)),
            plainly: false,
        }
    }

    /// The same members, called without TLS: not all of them speak it.
    pub fn plainly(self) -> Self {
        Self {
            plainly: true,
            ..self
        }
    }

    /// Whether members are called by TLS.
    pub fn is_secure(&self) -> bool {
        self.secure.is_some() && !self.plainly
    }

    /// The name of the CA that signs what one side is shown: the one that signs now, or the newest.
    pub fn issuer(&self, side: Side, newest: bool) -> Option<String> {
        let signers = self.secure.as_ref()?.signers(side);
        if let Some(given) = signers.given(newest) {
            let shown = Certificate::read(&given.certificates).into_iter().next();
            return shown.map(|shown| shown.issuer);
        }
        let issuer = signers.issuer(newest)?;
        Some(issuer.certificate.name.clone())
    }
}

impl Secure {
    fn signers(&self, side: Side) -> &Signers {
        match side {
            Side::Client => &self.client,
            Side::Peer => &self.peer,
        }
    }
}

impl Signers {
    /// What is shown as it is.
    fn given(&self, newest: bool) -> Option<&Pair> {
        if newest {
            self.given.as_ref()
        } else {
            self.taken.as_ref()
        }
    }

    fn issuer(&self, newest: bool) -> Option<&Issuer> {
        if newest {
            self.newest.as_ref()
        } else {
            self.current.as_ref()
        }
    }
}

/// Where members listen.
#[derive(Clone, Copy, Debug)]
pub struct Ports {
    /// For clients.
    pub client: u16,
    /// For other members.
    pub peer: u16,
    /// For metrics.
    pub metrics: u16,
}

impl Default for Ports {
    fn default() -> Self {
        let port = |port: i32| u16::try_from(port).unwrap_or_default();
        Self {
            client: port(CLIENT_PORT),
            peer: port(PEER_PORT),
            metrics: port(METRICS_PORT),
        }
    }
}

/// Calls members, plainly or with certificates that it makes. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Dialer {
    ports: Ports,
    reach: Reach,
    made: Arc<Mutex<HashMap<String, Made>>>,
}

#[derive(Clone, Debug)]
struct Made {
    config: Arc<ClientConfig>,
    until: Timestamp,
}

impl Made {
    /// Whether it is still to be shown. What has more time left than a new one was made by a clock that was
    /// ahead, and members do not take it yet.
    fn is_fresh(&self, now: Timestamp) -> bool {
        let left = self.until.duration_since(now);
        left.is_positive() && left <= OWN_LIFE / 2
    }
}

impl Dialer {
    /// For members that listen elsewhere than those of Kubernetes.
    pub fn on(ports: Ports) -> Self {
        Self {
            ports,
            ..Self::default()
        }
    }

    /// The same for the members of one cluster.
    pub fn reaching(&self, reach: &Reach) -> Self {
        Self {
            ports: self.ports,
            reach: reach.clone(),
            made: Arc::clone(&self.made),
        }
    }

    /// What is shown to one side, and whom it is believed from. Made anew when half of its life is
    /// over.
    fn config(
        &self,
        secure: &Secure,
        side: Side,
        newest: bool,
    ) -> Result<Arc<ClientConfig>, String> {
        let signers = secure.signers(side);
        if let Some(Pair { certificates, key }) = signers.given(newest) {
            let config = tls::client_config(&signers.trusted, certificates, &key.0);
            return config.map_err(|error| error.to_string());
        }
        let Some(issuer) = signers.issuer(newest) else {
            return Err("there is no CA that could sign a certificate for it".to_owned());
        };
        let now = Timestamp::now();
        // Names of CAs are unique.
        let names = Certificate::read(&signers.trusted).into_iter();
        let names: Vec<String> = names.map(|trusted| trusted.sha256()).collect();
        let key = format!("{} {}", issuer.certificate.sha256(), names.join(" "));
        let mut made = self.made.lock();
        made.retain(|_, made| made.is_fresh(now));
        if let Some(made) = made.get(&key) {
            return Ok(Arc::clone(&made.config));
        }
        let minted = issuer
            .sign(ROOT, &BTreeSet::new(), Use::Client, now, OWN_LIFE)
            .map_err(|error| error.to_string())?;
        let config = tls::client_config(&signers.trusted, &minted.certificate, &minted.key)
            .map_err(|error| error.to_string())?;
        let until = now.checked_add(OWN_LIFE / 2).unwrap_or(now);
        let new = Made {
            config: Arc::clone(&config),
            until,
        };
        made.insert(key, new);
        Ok(config)
    }

    /// A connection to a member's client port.
    ///
    /// # Errors
    /// It cannot be made, in a line with the address.
    pub async fn channel(&self, address: &str, limit: Duration) -> Result<Channel, String> {
        let failed = |error: String| format!("{address}: {error}");
        let host = if address.contains(':') {
            format!("[{address}]")
        } else {
            address.to_owned()
        };
        let port = self.ports.client;
        let endpoint = Endpoint::from_shared(format!("http://{host}:{port}"));
        let endpoint = endpoint.map_err(|error| failed(error.to_string()))?;
        let endpoint = endpoint.connect_timeout(CONNECT).timeout(limit);
        let secure = self.reach.secure.as_ref();
        let Some(secure) = secure.filter(|_| self.reach.is_secure()) else {
            let connected = endpoint.connect().await;
            return connected.map_err(|error| failed(format!("cannot connect: {error}")));
        };
        let name = secure.host(address).map_err(failed)?;
        let config = self.config(secure, Side::Client, false).map_err(failed)?;
        let connected = secured(endpoint, (address.to_owned(), port), name, config).await;
        connected.map_err(failed)
    }

    /// Reads a page from the metrics port of a pod.
    pub(crate) async fn metrics_page(
        &self,
        address: &str,
        path: &str,
        limit: Duration,
    ) -> Result<String, String> {
        within(limit, async {
            page(connect(address, self.ports.metrics).await?, address, path).await
        })
        .await
    }

    /// What a member shows: whom it believes by its own word, and its certificates as they are seen
    /// by who shows it one of the newest CA. Each port has this long to answer; one that does not
    /// shows no certificate.
    ///
    /// # Errors
    /// It does not say whom it believes.
    pub async fn shows(&self, address: &str, limit: Duration) -> Result<Shown, String> {
        let Some(secure) = &self.reach.secure else {
            return Err("it does not speak TLS".to_owned());
        };
        let page = self.metrics_page(address, "/metrics", limit).await?;
        let mut shown = Shown {
            client: said(&page, Side::Client),
            peer: said(&page, Side::Peer),
        };
        if shown == Shown::default() {
            return Err("it does not say yet whom it believes".to_owned());
        }
        let seen = async |side: Side, port: u16| {
            let certificate = self.certificate(secure, address, side, port);
            within(limit, certificate).await.unwrap_or_default()
        };
        // At once: a member that waits for others serves peers and leaves clients waiting.
        (shown.client.certificate, shown.peer.certificate) = join(
            seen(Side::Client, self.ports.client),
            seen(Side::Peer, self.ports.peer),
        )
        .await;
        Ok(shown)
    }

    /// The hash of the certificate that a port shows, once it has answered: only then has it taken
    /// ours.
    async fn certificate(
        &self,
        secure: &Secure,
        address: &str,
        side: Side,
        port: u16,
    ) -> Result<String, String> {
        let name = secure.host(address)?;
        let config = self.config(secure, side, true)?;
        let stream = connect(address, port).await?;
        let host = name.to_str().into_owned();
        let stream = tls::explained(TlsConnector::from(config).connect(name, stream)).await;
        let stream = stream.map_err(|error| error.to_string())?;
        let shown = stream.get_ref().1.peer_certificates();
        let shown = shown.and_then(<[_]>::first).and_then(Certificate::of);
        let shown = shown.ok_or("it shows no certificate")?;
        page(stream, &host, "/version").await?;
        Ok(shown.sha256())
    }
}

impl Secure {
    fn host(&self, address: &str) -> Result<ServerName<'static>, String> {
        let host = self.hosts.get(address).cloned();
        let host = host.ok_or("no member has this address any more")?;
        ServerName::try_from(host).map_err(|error| error.to_string())
    }
}

async fn within<T>(
    limit: Duration,
    call: impl Future<Output = Result<T, String>>,
) -> Result<T, String> {
    let answer = tokio::time::timeout(limit, call).await;
    answer.unwrap_or_else(|_| Err("no answer in time".to_owned()))
}

async fn connect(address: &str, port: u16) -> Result<TcpStream, String> {
    let address: IpAddr = address.parse().map_err(|error| format!("{error}"))?;
    let connected = TcpStream::connect((address, port)).await;
    connected.map_err(|error| error.to_string())
}

/// Reads a page over a connection that is not used again.
async fn page<S>(stream: S, host: &str, path: &str) -> Result<String, String>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let failed = |error: hyper::Error| error.to_string();
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream))
        .await
        .map_err(failed)?;
    let request = Request::get(path).header(HOST, host);
    let request = request.body(Empty::<&[u8]>::new());
    let request = request.map_err(|error| error.to_string())?;
    let answer = async {
        let answer = sender.send_request(request).await.map_err(failed)?;
        let status = answer.status();
        let body = Limited::new(answer.into_body(), MAX_PAGE_BYTES)
            .collect()
            .await;
        let body = body.map_err(|error| error.to_string())?.to_bytes();
        if status.is_success() {
            Ok(String::from_utf8_lossy(&body).into_owned())
        } else {
            Err(format!("{path} answers {status}"))
        }
    };
    // When the connection ends the answer does too, with what came of it.
    let connection = async {
        let _ = connection.await;
        std::future::pending::<()>().await;
    };
    tokio::select! {
        answer = answer => answer,
        () = connection => Err("it closed the connection".to_owned()),
    }
}

/// What a page of metrics says of the CAs of one side.
fn said(page: &str, side: Side) -> Port {
    let listener = format!("listener=\"{}\"", side.name());
    let mut lines = page.lines().filter_map(|line| line.strip_prefix(BUNDLE));
    let line = lines.find(|labels| labels.contains(&listener));
    let hash = line.and_then(|labels| labels.split_once("sha256=\"")?.1.split('"').next());
    Port {
        certificate: String::new(),
        bundle: hash.unwrap_or_default().to_owned(),
    }
}

/// A channel whose connection goes to an address, and must be with who has the name.
///
/// # Errors
/// It cannot be made.
pub async fn secured(
    endpoint: Endpoint,
    address: (String, u16),
    name: ServerName<'static>,
    config: Arc<ClientConfig>,
) -> Result<Channel, String> {
    let origin = format!("https://{}:{}", name.to_str(), address.1);
    let origin: Uri = origin.parse().map_err(|error| format!("{error}"))?;
    let connect = move |_: Uri| {
        let (address, name, config) = (address.clone(), name.clone(), Arc::clone(&config));
        async move { handshake(address, name, config).await.map(TokioIo::new) }
    };
    let connected = endpoint
        .origin(origin)
        .connect_with_connector(service_fn(connect))
        .await;
    connected.map_err(|error| format!("cannot connect: {}", root_of(&error)))
}

async fn handshake(
    address: (String, u16),
    name: ServerName<'static>,
    config: Arc<ClientConfig>,
) -> std::io::Result<TlsStream<TcpStream>> {
    let connect = async {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let connector = TlsConnector::from(config);
        let connector = connector.with_alpn(vec![b"h2".to_vec()]);
        let connecting = tls::explained(connector.connect(name, stream));
        connecting.await.map_err(std::io::Error::other)
    };
    let connected = tokio::time::timeout(CONNECT, connect).await;
    connected.unwrap_or_else(|_| Err(std::io::ErrorKind::TimedOut.into()))
}

/// What is at the bottom of an error: those above only say that there is one.
fn root_of(error: &dyn std::error::Error) -> String {
    let mut error = error;
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}
