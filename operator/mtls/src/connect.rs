//! Connections to members. With TLS the operator connects to a pod's IP and verifies the pod's DNS name. It presents a
//! client certificate that it generates itself and keeps only in memory.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use contract::clients::{CLIENTS_PATH, Client};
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
    Certificate, Issuer, Pki, Port, PresentedCertificates, Side,
    external::Pair,
    issue::{OWN_LIFE, Use},
};

/// Common name of the operator's client certificate. With authentication enabled, etcd treats it as the user `root`.
pub(super) const ROOT: &str = "root";
/// Maximum size of a metrics page.
const MAX_PAGE_BYTES: usize = 8 << 20;
/// Timeout for connecting to a member.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The metric with the hash of a member's CA bundle.
const BUNDLE: &str = "cairn_tls_bundle_info{";

/// The connection settings for the members of one cluster. The default is without TLS.
#[derive(Clone, Debug, Default)]
pub struct ConnectionSettings {
    secure: Option<Arc<TlsSettings>>,
    /// Whether members are called without TLS although some have certificates, while TLS is switched on or off.
    plainly: bool,
}

#[derive(Debug)]
struct TlsSettings {
    /// Members' DNS names by pod IP.
    hosts: BTreeMap<String, String>,
    client: Signers,
    peer: Signers,
}

/// The sources of the operator's client certificate for one side.
#[derive(Debug, Default)]
struct Signers {
    /// The CA bundle, in PEM form.
    trusted: String,
    /// The newest usable external certificate.
    given: Option<Pair>,
    /// An external certificate that all members accept. It is used when the cluster has no CA of its own.
    taken: Option<Pair>,
    current: Option<Issuer>,
    /// The newest CA. A member that accepts its certificate trusts it.
    newest: Option<Issuer>,
}

impl Signers {
    fn of(pki: &Pki, side: Side) -> Self {
        let trusted = pki.bundle(side).unwrap_or_default();
        if let Some(given) = pki.given.get(&side) {
            // Also trust the published CAs: members present their certificates until they get new ones.
            let published = pki.trust.as_ref().map(|trust| trust.of(side));
            let own = pki.authority(side);
            let own = own.and_then(|authority| authority.current.clone());
            // External certificates may change before members can follow. Members then accept only the previous one.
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

impl ConnectionSettings {
    /// Settings for members with certificates. `hosts` has their DNS names by pod IP.
    pub fn new(hosts: BTreeMap<String, String>, pki: &Pki) -> Self {
        let secure = TlsSettings {
            hosts,
            client: Signers::of(pki, Side::Client),
            peer: Signers::of(pki, Side::Peer),
        };
        Self {
            secure: Some(Arc::new(secure)),
            plainly: false,
        }
    }

    /// The same settings without TLS, because not all members accept it.
    pub fn without_tls(self) -> Self {
        Self {
            plainly: true,
            ..self
        }
    }

    /// Whether members are called with TLS.
    pub fn is_secure(&self) -> bool {
        self.secure.is_some() && !self.plainly
    }

    /// The etcd user that the operator is with authentication: the common name of its client certificate.
    pub fn user(&self) -> String {
        let signers = self.secure.as_ref().map(|secure| &secure.client);
        let Some(given) = signers.and_then(|signers| signers.external_pair(false)) else {
            return ROOT.to_owned();
        };
        let shown = Certificate::read(&given.certificates).into_iter().next();
        shown.map(|shown| shown.name).unwrap_or_default()
    }

    /// The name of the CA that signs the operator's certificate for one side: the current CA, or the newest.
    pub fn issuer(&self, side: Side, newest: bool) -> Option<String> {
        let signers = self.secure.as_ref()?.signers(side);
        if let Some(given) = signers.external_pair(newest) {
            let shown = Certificate::read(&given.certificates).into_iter().next();
            return shown.map(|shown| shown.issuer);
        }
        let issuer = signers.issuer(newest)?;
        Some(issuer.certificate.name.clone())
    }
}

impl TlsSettings {
    fn signers(&self, side: Side) -> &Signers {
        match side {
            Side::Client => &self.client,
            Side::Peer => &self.peer,
        }
    }
}

impl Signers {
    /// The external certificate to present, if any.
    fn external_pair(&self, newest: bool) -> Option<&Pair> {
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

/// The ports that members listen on.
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

/// Connects to members, without TLS or with certificates that it generates. Clones share these certificates.
#[derive(Clone, Debug, Default)]
pub struct Dialer {
    ports: Ports,
    reach: ConnectionSettings,
    configs: Arc<Mutex<HashMap<String, CachedConfig>>>,
}

#[derive(Clone, Debug)]
struct CachedConfig {
    config: Arc<ClientConfig>,
    until: Timestamp,
}

impl CachedConfig {
    /// Whether it can still be used. One with more time left than a new one was created with a clock that was ahead,
    /// and members do not accept it yet.
    fn is_fresh(&self, now: Timestamp) -> bool {
        let left = self.until.duration_since(now);
        left.is_positive() && left <= OWN_LIFE / 2
    }
}

impl Dialer {
    /// A dialer for members that listen on other ports than the default ones.
    pub fn with_ports(ports: Ports) -> Self {
        Self {
            ports,
            ..Self::default()
        }
    }

    /// Returns a dialer with the connection settings of one cluster.
    pub fn for_cluster(&self, reach: &ConnectionSettings) -> Self {
        Self {
            ports: self.ports,
            reach: reach.clone(),
            configs: Arc::clone(&self.configs),
        }
    }

    /// The TLS client configuration for one side. A generated certificate is renewed after half of its lifetime.
    fn config(
        &self,
        secure: &TlsSettings,
        side: Side,
        newest: bool,
    ) -> Result<Arc<ClientConfig>, String> {
        let signers = secure.signers(side);
        if let Some(Pair { certificates, key }) = signers.external_pair(newest) {
            let config = tls::client_config(&signers.trusted, certificates, &key.0);
            return config.map_err(|error| error.to_string());
        }
        let Some(issuer) = signers.issuer(newest) else {
            return Err("no CA is available to sign the operator's client certificate".to_owned());
        };
        let now = Timestamp::now();
        // CA names are unique.
        let names = Certificate::read(&signers.trusted).into_iter();
        let names: Vec<String> = names.map(|trusted| trusted.sha256()).collect();
        let key = format!("{} {}", issuer.certificate.sha256(), names.join(" "));
        let mut configs = self.configs.lock();
        configs.retain(|_, cached| cached.is_fresh(now));
        if let Some(cached) = configs.get(&key) {
            return Ok(Arc::clone(&cached.config));
        }
        let minted = issuer
            .sign(ROOT, &BTreeSet::new(), Use::Client, now, OWN_LIFE)
            .map_err(|error| error.to_string())?;
        let config = tls::client_config(&signers.trusted, &minted.certificate, &minted.key)
            .map_err(|error| error.to_string())?;
        let until = now.checked_add(OWN_LIFE / 2).unwrap_or(now);
        let new = CachedConfig {
            config: Arc::clone(&config),
            until,
        };
        configs.insert(key, new);
        Ok(config)
    }

    /// Connects to a member's client port.
    ///
    /// # Errors
    /// The connection failed. The message is one line and includes the address.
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
        let endpoint = endpoint.connect_timeout(CONNECT_TIMEOUT).timeout(limit);
        let secure = self.reach.secure.as_ref();
        let Some(secure) = secure.filter(|_| self.reach.is_secure()) else {
            let connected = endpoint.connect().await;
            return connected.map_err(|error| failed(format!("cannot connect: {error}")));
        };
        let name = secure.host(address).map_err(failed)?;
        let config = self.config(secure, Side::Client, false).map_err(failed)?;
        let connected = connect_tls(endpoint, (address.to_owned(), port), name, config).await;
        connected.map_err(failed)
    }

    /// Reads a page from the metrics port of a pod.
    pub(crate) async fn metrics_page(
        &self,
        address: &str,
        path: &str,
        limit: Duration,
    ) -> Result<String, String> {
        with_timeout(limit, async {
            page(connect(address, self.ports.metrics).await?, address, path).await
        })
        .await
    }

    /// Fetches the hashes of a member's CA bundles from its metrics. Fetches the hashes of its certificates by
    /// connecting with a client certificate of the newest CA. `limit` applies to each port; a port that does not
    /// respond has an empty certificate hash.
    ///
    /// # Errors
    /// The member does not report its CA bundles.
    pub async fn fetch_certificates(
        &self,
        address: &str,
        limit: Duration,
    ) -> Result<PresentedCertificates, String> {
        let Some(secure) = &self.reach.secure else {
            return Err("the member does not use TLS".to_owned());
        };
        let page = self.metrics_page(address, "/metrics", limit).await?;
        let mut shown = PresentedCertificates {
            client: bundle_hash(&page, Side::Client),
            peer: bundle_hash(&page, Side::Peer),
        };
        if shown == PresentedCertificates::default() {
            return Err("the member does not report its CA bundles yet".to_owned());
        }
        let seen = async |side: Side, port: u16| {
            let certificate = self.certificate(secure, address, side, port);
            with_timeout(limit, certificate).await.unwrap_or_default()
        };
        // Concurrently, because a member that waits for the others serves peers but leaves clients waiting.
        (shown.client.certificate, shown.peer.certificate) = join(
            seen(Side::Client, self.ports.client),
            seen(Side::Peer, self.ports.peer),
        )
        .await;
        Ok(shown)
    }

    /// Fetches the clients that are connected to a member with a certificate, except the operator.
    ///
    /// # Errors
    /// The member does not respond, or its server is too old to report them.
    pub async fn fetch_clients(
        &self,
        address: &str,
        limit: Duration,
    ) -> Result<Vec<Client>, String> {
        let Some(secure) = &self.reach.secure else {
            return Err("the member does not use TLS".to_owned());
        };
        let name = secure.host(address)?;
        let config = self.config(secure, Side::Client, false)?;
        with_timeout(limit, async {
            let stream = connect(address, self.ports.client).await?;
            let own = stream.local_addr().map_err(|error| error.to_string())?;
            let host = name.to_str().into_owned();
            let stream = TlsConnector::from(config).connect(name, stream).await;
            let stream = stream.map_err(|error| error.to_string())?;
            let page = page(stream, &host, CLIENTS_PATH).await?;
            let mut clients: Vec<Client> =
                serde_json::from_str(&page).map_err(|error| error.to_string())?;
            let own = (self.reach.user(), own.ip().to_string());
            clients.retain(|client| (&client.name, &client.address) != (&own.0, &own.1));
            Ok(clients)
        })
        .await
    }

    /// The hash of the certificate that a port presents. A request is sent first, because only a response proves that
    /// the member accepted our certificate.
    async fn certificate(
        &self,
        secure: &TlsSettings,
        address: &str,
        side: Side,
        port: u16,
    ) -> Result<String, String> {
        let name = secure.host(address)?;
        let config = self.config(secure, side, true)?;
        let stream = connect(address, port).await?;
        let host = name.to_str().into_owned();
        let stream = tls::with_go_errors(TlsConnector::from(config).connect(name, stream)).await;
        let stream = stream.map_err(|error| error.to_string())?;
        let shown = stream.get_ref().1.peer_certificates();
        let shown = shown.and_then(<[_]>::first).and_then(Certificate::of);
        let shown = shown.ok_or("the member presents no certificate")?;
        page(stream, &host, "/version").await?;
        Ok(shown.sha256())
    }
}

impl TlsSettings {
    fn host(&self, address: &str) -> Result<ServerName<'static>, String> {
        let host = self.hosts.get(address).cloned();
        let host = host.ok_or("no member has this address any more")?;
        ServerName::try_from(host).map_err(|error| error.to_string())
    }
}

async fn with_timeout<T>(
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

/// Reads a page over a single-use connection.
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
    // When the connection ends, the response future completes too, with its own result.
    let connection = async {
        let _ = connection.await;
        std::future::pending::<()>().await;
    };
    tokio::select! {
        answer = answer => answer,
        () = connection => Err("it closed the connection".to_owned()),
    }
}

/// Extracts the hash of one side's CA bundle from a metrics page.
fn bundle_hash(page: &str, side: Side) -> Port {
    let listener = format!("listener=\"{}\"", side.name());
    let mut lines = page.lines().filter_map(|line| line.strip_prefix(BUNDLE));
    let line = lines.find(|labels| labels.contains(&listener));
    let hash = line.and_then(|labels| labels.split_once("sha256=\"")?.1.split('"').next());
    Port {
        certificate: String::new(),
        bundle: hash.unwrap_or_default().to_owned(),
    }
}

/// Opens a TLS channel to an address, and verifies the server's certificate against `name`.
///
/// # Errors
/// The connection failed.
pub async fn connect_tls(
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
        let connecting = tls::with_go_errors(connector.connect(name, stream));
        connecting.await.map_err(std::io::Error::other)
    };
    let connected = tokio::time::timeout(CONNECT_TIMEOUT, connect).await;
    connected.unwrap_or_else(|_| Err(std::io::ErrorKind::TimedOut.into()))
}

/// The root cause of an error. The outer errors carry no information.
fn root_of(error: &dyn std::error::Error) -> String {
    let mut error = error;
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}
