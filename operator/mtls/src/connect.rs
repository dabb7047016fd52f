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
use planner::{
    names::{CLIENT_PORT, METRICS_PORT, PEER_PORT, Side},
    observed::Observed,
    pki::{Certificate, Issuer, Pair, Pki, Port, PresentedCertificates},
};
use rustls_pki_types::ServerName;
use tls::ClientConfig;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
};
use tokio_rustls::{TlsConnector, client::TlsStream};
use tonic::transport::{Channel, Endpoint};
use tower::service_fn;

use crate::issue::{OWN_LIFE, Use, sign};

/// Common name of the operator's client certificate. With authentication enabled, etcd treats it as the user `root`.
pub const ROOT: &str = "root";
/// Maximum size of a metrics page.
const MAX_PAGE_BYTES: usize = 8 << 20;
/// Timeout for connecting to a member.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The metric with the hash of a member's CA bundle.
const BUNDLE_METRIC: &str = "cairn_tls_bundle_info{";

/// The connection settings for the members of one cluster. The default is without TLS.
#[derive(Clone, Debug, Default)]
pub struct ConnectionSettings {
    secure: Option<Arc<TlsSettings>>,
    /// Whether members are called without TLS although some have certificates, while TLS is switched on or off.
    use_plaintext: bool,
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
    external: Option<Pair>,
    /// An external certificate that all members accept. It is used when the cluster has no CA of its own.
    accepted: Option<Pair>,
    current: Option<Issuer>,
    /// The newest CA. A member that accepts its certificate trusts it.
    newest: Option<Issuer>,
}

impl Signers {
    fn of(pki: &Pki, side: Side) -> Self {
        let trusted = pki.bundle(side).unwrap_or_default();
        if let Some(external) = pki.external.get(&side) {
            // Also trust the published CAs: members present their certificates until they get new ones.
            let published = pki.ca_bundles.as_ref().map(|trust| trust.for_side(side));
            let own_ca = pki
                .authority(side)
                .and_then(|authority| authority.current.clone());
            // External certificates may change before members can follow. Members then accept only the previous one.
            let last_accepted = pki
                .operator_client
                .as_ref()
                .filter(|_| side == Side::Client)
                .and_then(|caller| caller.pair.as_ref());
            let only_choice = own_ca.is_none().then_some(&external.operator_client);
            let newest = if external.problem.is_none() {
                Some(&external.operator_client)
            } else {
                last_accepted.or(only_choice)
            };
            return Self {
                trusted: trusted + published.unwrap_or_default(),
                external: newest.cloned(),
                accepted: last_accepted
                    .or(only_choice)
                    .filter(|_| own_ca.is_none())
                    .cloned(),
                current: own_ca.clone(),
                newest: own_ca,
            };
        }

        let Some(authority) = pki.authority(side) else {
            return Self::default();
        };
        let current = &authority.current;
        let next = &authority.next;
        Self {
            trusted,
            external: None,
            accepted: None,
            current: current.as_ref().or(next.as_ref()).cloned(),
            newest: next.as_ref().or(current.as_ref()).cloned(),
        }
    }
}

impl ConnectionSettings {
    /// The settings for an observed cluster.
    pub fn for_cluster(observed: &Observed) -> Self {
        let names = &observed.names;
        if !names.tls_mode().has_certificates() {
            return Self::default();
        }
        let hosts = observed.members.iter().filter_map(|(number, member)| {
            let address = member.pod.as_ref()?.ip.clone()?;
            Some((address, names.host(*number)))
        });
        Self {
            use_plaintext: !names.secure,
            ..Self::new(hosts.collect(), &observed.pki)
        }
    }

    /// Settings for members with certificates. `hosts` has their DNS names by pod IP.
    pub fn new(hosts: BTreeMap<String, String>, pki: &Pki) -> Self {
        let secure = TlsSettings {
            hosts,
            client: Signers::of(pki, Side::Client),
            peer: Signers::of(pki, Side::Peer),
        };
        Self {
            secure: Some(Arc::new(secure)),
            use_plaintext: false,
        }
    }

    /// Whether members are called with TLS.
    pub fn is_secure(&self) -> bool {
        self.secure.is_some() && !self.use_plaintext
    }

    /// The etcd user that the operator is with authentication: the common name of its client certificate.
    pub fn user(&self) -> String {
        let signers = self.secure.as_ref().map(|secure| &secure.client);
        let Some(external) = signers.and_then(|signers| signers.external_pair(false)) else {
            return ROOT.to_owned();
        };
        let presented = Certificate::read(&external.certificates).into_iter().next();
        presented
            .map(|presented| presented.name)
            .unwrap_or_default()
    }

    /// The name of the CA that signs the operator's certificate for one side: the current CA, or the newest.
    pub fn issuer(&self, side: Side, newest: bool) -> Option<String> {
        let signers = self.secure.as_ref()?.signers(side);
        if let Some(external) = signers.external_pair(newest) {
            let presented = Certificate::read(&external.certificates).into_iter().next();
            return presented.map(|presented| presented.issuer);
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
            self.external.as_ref()
        } else {
            self.accepted.as_ref()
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
    settings: ConnectionSettings,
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
        let remaining = self.until.duration_since(now);
        remaining.is_positive() && remaining <= OWN_LIFE / 2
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
    pub fn for_cluster(&self, settings: &ConnectionSettings) -> Self {
        Self {
            ports: self.ports,
            settings: settings.clone(),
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
        let fingerprints: Vec<String> = Certificate::read(&signers.trusted)
            .into_iter()
            .map(|trusted| trusted.sha256())
            .collect();
        let key = format!("{} {}", issuer.certificate.sha256(), fingerprints.join(" "));
        let mut configs = self.configs.lock();
        configs.retain(|_, cached| cached.is_fresh(now));
        if let Some(cached) = configs.get(&key) {
            return Ok(Arc::clone(&cached.config));
        }

        let issued = sign(issuer, ROOT, &BTreeSet::new(), Use::Client, now, OWN_LIFE)
            .map_err(|error| error.to_string())?;
        let config = tls::client_config(&signers.trusted, &issued.certificate, &issued.key)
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
        let endpoint = Endpoint::from_shared(format!("http://{host}:{port}"))
            .map_err(|error| failed(error.to_string()))?
            .connect_timeout(CONNECT_TIMEOUT)
            .timeout(limit);

        let secure = self.settings.secure.as_ref();
        let Some(secure) = secure.filter(|_| self.settings.is_secure()) else {
            let connected = endpoint.connect().await;
            return connected.map_err(|error| failed(format!("cannot connect: {error}")));
        };
        let name = secure.host(address).map_err(failed)?;
        let config = self.config(secure, Side::Client, false).map_err(failed)?;
        let connected = connect_tls(endpoint, (address.to_owned(), port), name, config).await;
        connected.map_err(failed)
    }

    /// Reads a page from the metrics port of a pod.
    pub async fn metrics_page(
        &self,
        address: &str,
        path: &str,
        limit: Duration,
    ) -> Result<String, String> {
        with_timeout(limit, async {
            fetch_page(connect(address, self.ports.metrics).await?, address, path).await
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
        let Some(secure) = &self.settings.secure else {
            return Err("the member does not use TLS".to_owned());
        };
        let page = self.metrics_page(address, "/metrics", limit).await?;
        let mut presented = PresentedCertificates {
            client: bundle_hash(&page, Side::Client),
            peer: bundle_hash(&page, Side::Peer),
        };
        if presented == PresentedCertificates::default() {
            return Err("the member does not report its CA bundles yet".to_owned());
        }

        let fetch_hash = async |side: Side, port: u16| {
            let certificate = self.certificate(secure, address, side, port);
            with_timeout(limit, certificate).await.unwrap_or_default()
        };
        // Concurrently, because a member that waits for the others serves peers but leaves clients waiting.
        (presented.client.certificate, presented.peer.certificate) = join(
            fetch_hash(Side::Client, self.ports.client),
            fetch_hash(Side::Peer, self.ports.peer),
        )
        .await;
        Ok(presented)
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
        let Some(secure) = &self.settings.secure else {
            return Err("the member does not use TLS".to_owned());
        };
        let name = secure.host(address)?;
        let config = self.config(secure, Side::Client, false)?;
        with_timeout(limit, async {
            let stream = connect(address, self.ports.client).await?;
            let local_address = stream.local_addr().map_err(|error| error.to_string())?;
            let host = name.to_str().into_owned();
            let stream = TlsConnector::from(config)
                .connect(name, stream)
                .await
                .map_err(|error| error.to_string())?;
            let page = fetch_page(stream, &host, CLIENTS_PATH).await?;
            let mut clients: Vec<Client> =
                serde_json::from_str(&page).map_err(|error| error.to_string())?;
            let operator_user = self.settings.user();
            let operator_address = local_address.ip().to_string();
            clients.retain(|client| {
                client.name != operator_user || client.address != operator_address
            });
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
        let stream = tls::with_go_errors(TlsConnector::from(config).connect(name, stream))
            .await
            .map_err(|error| error.to_string())?;
        let presented = stream
            .get_ref()
            .1
            .peer_certificates()
            .and_then(<[_]>::first)
            .and_then(Certificate::from_der)
            .ok_or("the member presents no certificate")?;
        fetch_page(stream, &host, "/version").await?;
        Ok(presented.sha256())
    }
}

impl TlsSettings {
    fn host(&self, address: &str) -> Result<ServerName<'static>, String> {
        let host = self
            .hosts
            .get(address)
            .cloned()
            .ok_or("no member has this address any more")?;
        ServerName::try_from(host).map_err(|error| error.to_string())
    }
}

async fn with_timeout<T>(
    limit: Duration,
    call: impl Future<Output = Result<T, String>>,
) -> Result<T, String> {
    let response = tokio::time::timeout(limit, call).await;
    response.unwrap_or_else(|_| Err("no answer in time".to_owned()))
}

async fn connect(address: &str, port: u16) -> Result<TcpStream, String> {
    let address: IpAddr = address.parse().map_err(|error| format!("{error}"))?;
    let connected = TcpStream::connect((address, port)).await;
    connected.map_err(|error| error.to_string())
}

/// Reads a page over a single-use connection.
async fn fetch_page<S>(stream: S, host: &str, path: &str) -> Result<String, String>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let failed = |error: hyper::Error| error.to_string();
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream))
        .await
        .map_err(failed)?;
    let request = Request::get(path)
        .header(HOST, host)
        .body(Empty::<&[u8]>::new())
        .map_err(|error| error.to_string())?;

    let response = async {
        let response = sender.send_request(request).await.map_err(failed)?;
        let status = response.status();
        let body = Limited::new(response.into_body(), MAX_PAGE_BYTES)
            .collect()
            .await
            .map_err(|error| error.to_string())?
            .to_bytes();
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
        response = response => response,
        () = connection => Err("it closed the connection".to_owned()),
    }
}

/// Extracts the hash of one side's CA bundle from a metrics page.
fn bundle_hash(page: &str, side: Side) -> Port {
    let listener = format!("listener=\"{}\"", side.name());
    let mut lines = page
        .lines()
        .filter_map(|line| line.strip_prefix(BUNDLE_METRIC));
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
    let origin: Uri = format!("https://{}:{}", name.to_str(), address.1)
        .parse()
        .map_err(|error| format!("{error}"))?;
    let connect = move |_: Uri| {
        let address = address.clone();
        let name = name.clone();
        let config = Arc::clone(&config);
        async move { handshake(address, name, config).await.map(TokioIo::new) }
    };
    let connected = endpoint
        .origin(origin)
        .connect_with_connector(service_fn(connect))
        .await;
    connected.map_err(|error| format!("cannot connect: {}", root_cause(&error)))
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
fn root_cause(mut error: &dyn std::error::Error) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}
