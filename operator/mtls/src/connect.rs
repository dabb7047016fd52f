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
use http::{
    Method, Request, Uri,
    header::{CONTENT_TYPE, HOST},
};
use http_body_util::{BodyExt, Full, Limited};
use hyper::{body::Bytes, client::conn::http1};
use hyper_util::rt::TokioIo;
use jiff::Timestamp;
use parking_lot::Mutex;
use planner::{
    etcd::CallError,
    names::{CLIENT_PORT, METRICS_PORT, PEER_PORT, Side},
    observed::{Observed, access::Password},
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

use crate::{
    issue::{OPERATOR_CERTIFICATE_LIFETIME, Use, sign},
    login::{LOGIN_TIMEOUT, Login, RootChannel, Tokens},
};

/// Common name of the operator's client certificate. With authentication enabled, etcd treats it as the user `root`.
pub const ROOT: &str = "root";
/// Maximum size of a metrics page.
const MAX_PAGE_BYTES: usize = 8 << 20;
/// Timeout for connecting to a member.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The metric with the hash of a member's CA bundle.
const BUNDLE_METRIC_PREFIX: &str = "cairn_tls_bundle_info{";

/// The connection settings for the members of one cluster. The default is without TLS.
#[derive(Clone, Debug, Default)]
pub struct ConnectionSettings {
    /// The certificates and host names for TLS; `None` if no member has certificates.
    tls_settings: Option<Arc<TlsSettings>>,
    /// Whether members are called without TLS although some have certificates, during a switch to or from TLS.
    use_plaintext: bool,
    /// How the operator logs in without TLS.
    login: Option<LoginSettings>,
}

#[derive(Clone, Debug)]
struct LoginSettings {
    cluster_uid: String,
    password: Password,
    /// The pod IPs of the members that run.
    addresses: Vec<String>,
}

#[derive(Debug)]
struct TlsSettings {
    /// Members' DNS names by pod IP.
    hosts: BTreeMap<String, String>,
    client: TlsMaterial,
    peer: TlsMaterial,
}

/// The trusted CAs for the client or the peer port, and the sources of the operator's certificate for that port.
#[derive(Debug, Default)]
struct TlsMaterial {
    /// The CA bundle, in PEM form.
    ca_bundle: String,
    /// The newest usable external certificate.
    newest_external: Option<Pair>,
    /// An external certificate that all members accept. It is used when the cluster has no CA of its own.
    current_external: Option<Pair>,
    /// The CA that signs now, which all members trust.
    current_ca: Option<Issuer>,
    /// The newest CA. Connecting with a certificate of it tests whether a member already trusts it.
    newest_ca: Option<Issuer>,
}

/// Which of the operator's client certificates to present.
#[derive(Clone, Copy, Debug)]
enum Credential {
    /// The certificate that all members accept, for ordinary requests.
    Current,
    /// The newest certificate, to test whether a member has loaded the newest CA bundle.
    Newest,
}

impl TlsMaterial {
    fn of(pki: &Pki, side: Side) -> Self {
        let desired_bundle = pki.bundle(side).unwrap_or_default();
        if let Some(external) = pki.external.get(&side) {
            // Also trust the published CAs, because members keep their old certificates until they get new ones.
            let published_bundle = pki
                .ca_bundles
                .as_ref()
                .map(|bundles| bundles.for_side(side));
            let own_ca = pki
                .authority(side)
                .and_then(|authority| authority.current.clone());
            // The external certificate may change before members trust its CA. They then accept only the previous one.
            let saved_certificate = pki
                .operator_client
                .as_ref()
                .filter(|_| side == Side::Client)
                .and_then(|secret| secret.pair.as_ref());
            // Without a CA of the cluster's own, the external certificate is used even if it has a problem.
            let last_resort = own_ca.is_none().then_some(&external.operator_client);
            let newest_usable = if external.problem.is_none() {
                Some(&external.operator_client)
            } else {
                saved_certificate.or(last_resort)
            };
            return Self {
                ca_bundle: desired_bundle + published_bundle.unwrap_or_default(),
                newest_external: newest_usable.cloned(),
                // While the cluster still has its own CA, that CA signs the certificate for ordinary requests.
                current_external: saved_certificate
                    .or(last_resort)
                    .filter(|_| own_ca.is_none())
                    .cloned(),
                current_ca: own_ca.clone(),
                newest_ca: own_ca,
            };
        }

        let Some(authority) = pki.authority(side) else {
            return Self::default();
        };
        let current = &authority.current;
        let next = &authority.next;
        Self {
            ca_bundle: desired_bundle,
            newest_external: None,
            current_external: None,
            current_ca: current.as_ref().or(next.as_ref()).cloned(),
            newest_ca: next.as_ref().or(current.as_ref()).cloned(),
        }
    }
}

impl ConnectionSettings {
    /// The settings for an observed cluster.
    pub fn for_cluster(observed: &Observed) -> Self {
        let names = &observed.names;
        let password = observed.root_password.clone().filter(|_| !names.uses_tls);
        let login = password.map(|password| LoginSettings {
            cluster_uid: names.uid.clone(),
            password,
            addresses: observed
                .callable_members()
                .map(|(_, address, _)| address.to_owned())
                .collect(),
        });
        if !names.tls_mode().has_certificates() {
            return Self {
                login,
                ..Self::default()
            };
        }
        let hosts = observed.members.iter().filter_map(|(number, member)| {
            let address = member.pod.as_ref()?.ip.clone()?;
            Some((address, names.host(*number)))
        });
        Self {
            use_plaintext: !names.uses_tls,
            login,
            ..Self::new(hosts.collect(), &observed.pki)
        }
    }

    /// Settings for members with certificates. `hosts` has their DNS names by pod IP.
    pub fn new(hosts: BTreeMap<String, String>, pki: &Pki) -> Self {
        let tls_settings = TlsSettings {
            hosts,
            client: TlsMaterial::of(pki, Side::Client),
            peer: TlsMaterial::of(pki, Side::Peer),
        };
        Self {
            tls_settings: Some(Arc::new(tls_settings)),
            use_plaintext: false,
            login: None,
        }
    }

    /// Whether members are called with TLS.
    pub fn is_secure(&self) -> bool {
        self.tls_settings.is_some() && !self.use_plaintext
    }

    /// The etcd user as which the operator authenticates: the common name of its client certificate.
    pub fn user(&self) -> String {
        let tls_settings = self.tls_settings.as_ref().filter(|_| self.login.is_none());
        let material = tls_settings.map(|tls_settings| &tls_settings.client);
        let Some(external) =
            material.and_then(|material| material.external_pair(Credential::Current))
        else {
            return ROOT.to_owned();
        };
        let presented = Certificate::read(&external.certificates).into_iter().next();
        presented
            .map(|presented| presented.name)
            .unwrap_or_default()
    }

    /// The name of the CA that signs the operator's certificate for one side: the current CA, or the newest.
    pub fn issuer(&self, side: Side, newest_ca: bool) -> Option<String> {
        let material = self.tls_settings.as_ref()?.material(side);
        let credential = if newest_ca {
            Credential::Newest
        } else {
            Credential::Current
        };
        if let Some(external) = material.external_pair(credential) {
            let presented = Certificate::read(&external.certificates).into_iter().next();
            return presented.map(|presented| presented.issuer);
        }
        let issuer = material.issuer(credential)?;
        Some(issuer.certificate.name.clone())
    }
}

impl TlsSettings {
    fn material(&self, side: Side) -> &TlsMaterial {
        match side {
            Side::Client => &self.client,
            Side::Peer => &self.peer,
        }
    }
}

impl TlsMaterial {
    /// The external certificate to present, if any.
    fn external_pair(&self, credential: Credential) -> Option<&Pair> {
        match credential {
            Credential::Current => self.current_external.as_ref(),
            Credential::Newest => self.newest_external.as_ref(),
        }
    }

    /// The CA that signs the operator's certificate if no external certificate is presented.
    fn issuer(&self, credential: Credential) -> Option<&Issuer> {
        match credential {
            Credential::Current => self.current_ca.as_ref(),
            Credential::Newest => self.newest_ca.as_ref(),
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
    /// TLS configurations with generated certificates, by the fingerprints of the signing CA and the trusted CAs.
    configs: Arc<Mutex<HashMap<String, CachedConfig>>>,
    tokens: Tokens,
}

/// A TLS configuration with a generated client certificate.
#[derive(Clone, Debug)]
struct CachedConfig {
    config: Arc<ClientConfig>,
    /// When the certificate is replaced: after half of its lifetime.
    renew_at: Timestamp,
}

impl CachedConfig {
    /// Whether the certificate can still be used. A renewal time further away than that of a new certificate means
    /// that the clock was ahead when it was created, so members do not accept it yet.
    fn is_fresh(&self, now: Timestamp) -> bool {
        let remaining = self.renew_at.duration_since(now);
        remaining.is_positive() && remaining <= OPERATOR_CERTIFICATE_LIFETIME / 2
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
            tokens: Arc::clone(&self.tokens),
        }
    }

    /// The TLS client configuration for one side. A generated certificate is renewed after half of its lifetime.
    fn config(
        &self,
        tls_settings: &TlsSettings,
        side: Side,
        credential: Credential,
    ) -> Result<Arc<ClientConfig>, CallError> {
        let material = tls_settings.material(side);
        if let Some(Pair { certificates, key }) = material.external_pair(credential) {
            let config = tls::client_config(&material.ca_bundle, certificates, &key.0);
            return config.map_err(CallError::connection);
        }
        let Some(issuer) = material.issuer(credential) else {
            return Err(CallError::connection(
                "no CA is available to sign the operator's client certificate",
            ));
        };

        let now = Timestamp::now();
        // A cached configuration is valid only for the same signing CA and the same trusted CAs.
        let fingerprints: Vec<String> = Certificate::read(&material.ca_bundle)
            .into_iter()
            .map(|ca_bundle| ca_bundle.sha256())
            .collect();
        let cache_key = format!("{} {}", issuer.certificate.sha256(), fingerprints.join(" "));
        let mut configs = self.configs.lock();
        configs.retain(|_, cached| cached.is_fresh(now));
        if let Some(cached) = configs.get(&cache_key) {
            return Ok(Arc::clone(&cached.config));
        }

        let no_hosts = BTreeSet::new();
        let issued = sign(
            issuer,
            ROOT,
            &no_hosts,
            Use::Client,
            now,
            OPERATOR_CERTIFICATE_LIFETIME,
        )
        .map_err(CallError::connection)?;
        let config = tls::client_config(&material.ca_bundle, &issued.certificate, &issued.key)
            .map_err(CallError::connection)?;
        let renew_at = now
            .checked_add(OPERATOR_CERTIFICATE_LIFETIME / 2)
            .unwrap_or(now);
        let cached = CachedConfig {
            config: Arc::clone(&config),
            renew_at,
        };
        configs.insert(cache_key, cached);
        Ok(config)
    }

    /// Connects to a member's client port, as root.
    ///
    /// # Errors
    /// The connection failed. The message is one line and includes the address.
    pub async fn root_channel(
        &self,
        address: &str,
        timeout: Duration,
    ) -> Result<RootChannel, CallError> {
        let login = self.settings.login.as_ref().map(|settings| {
            // This member comes first, because it is known to answer.
            let others = settings
                .addresses
                .iter()
                .map(String::as_str)
                .filter(|other| *other != address);
            let endpoints = [address]
                .into_iter()
                .chain(others)
                .filter_map(|address| self.endpoint(address, LOGIN_TIMEOUT).ok());
            Arc::new(Login {
                cluster_uid: settings.cluster_uid.clone(),
                password: settings.password.clone(),
                members: endpoints.map(|endpoint| endpoint.connect_lazy()).collect(),
                tokens: Arc::clone(&self.tokens),
            })
        });
        let channel = self.channel(address, timeout).await?;
        Ok(RootChannel { channel, login })
    }

    fn endpoint(&self, address: &str, timeout: Duration) -> Result<Endpoint, CallError> {
        // An IPv6 address needs brackets in a URL.
        let host = if address.contains(':') {
            format!("[{address}]")
        } else {
            address.to_owned()
        };
        let endpoint = Endpoint::from_shared(format!("http://{host}:{}", self.ports.client));
        let endpoint = endpoint.map_err(CallError::connection)?;
        Ok(endpoint.connect_timeout(CONNECT_TIMEOUT).timeout(timeout))
    }

    /// Connects to a member's client port.
    ///
    /// # Errors
    /// The connection failed. The message is one line and includes the address.
    pub async fn channel(&self, address: &str, timeout: Duration) -> Result<Channel, CallError> {
        let prefix_with_address = |error: CallError| error.at(address);
        let port = self.ports.client;
        let endpoint = self
            .endpoint(address, timeout)
            .map_err(prefix_with_address)?;

        // During a switch to or from TLS, the settings exist although members are called in plaintext.
        let tls_settings = self.settings.tls_settings.as_ref();
        let Some(tls_settings) = tls_settings.filter(|_| self.settings.is_secure()) else {
            let connected = endpoint.connect().await;
            return connected.map_err(|error| {
                prefix_with_address(CallError::Connection(format!("cannot connect: {error}")))
            });
        };
        let server_name = tls_settings.host(address).map_err(prefix_with_address)?;
        let config = self
            .config(tls_settings, Side::Client, Credential::Current)
            .map_err(prefix_with_address)?;
        let connected =
            connect_tls(endpoint, (address.to_owned(), port), server_name, config).await;
        connected.map_err(prefix_with_address)
    }

    /// Reads a page from the metrics port of a pod.
    pub async fn metrics_page(
        &self,
        address: &str,
        path: &str,
        timeout: Duration,
    ) -> Result<String, CallError> {
        with_timeout(timeout, async {
            fetch_page(connect(address, self.ports.metrics).await?, address, path).await
        })
        .await
    }

    /// Sends a request, if any, to the peer port of a member that follows an etcd, and returns its status.
    ///
    /// # Errors
    /// The member does not answer, is no follower, or refuses the request.
    pub async fn ask_follower(
        &self,
        address: &str,
        request: Option<cutover::Request>,
        timeout: Duration,
    ) -> Result<cutover::Status, CallError> {
        let body = request.map(|request| serde_json::json!(request).to_string());
        let page = with_timeout(timeout, async {
            let stream = connect(address, self.ports.peer).await?;
            let Some(tls_settings) = self
                .settings
                .tls_settings
                .as_ref()
                .filter(|_| self.settings.is_secure())
            else {
                return send_request(stream, address, cutover::PATH, body).await;
            };
            let config = self.config(tls_settings, Side::Peer, Credential::Current)?;
            let stream = TlsConnector::from(config)
                .connect(tls_settings.host(address)?, stream)
                .await;
            send_request(
                stream.map_err(CallError::connection)?,
                address,
                cutover::PATH,
                body,
            )
            .await
        });
        serde_json::from_str(&page.await?).map_err(CallError::response)
    }

    /// Fetches the hashes of a member's CA bundles from its metrics. Fetches the hashes of its certificates by
    /// connecting with a client certificate of the newest CA. `timeout` applies to each port; a port that does not
    /// respond has an empty certificate hash.
    ///
    /// # Errors
    /// The member does not report its CA bundles.
    pub async fn fetch_certificates(
        &self,
        address: &str,
        timeout: Duration,
    ) -> Result<PresentedCertificates, CallError> {
        let Some(tls_settings) = &self.settings.tls_settings else {
            return Err(CallError::connection("the member does not use TLS"));
        };
        let page = self.metrics_page(address, "/metrics", timeout).await?;
        let mut presented = PresentedCertificates {
            client: parse_bundle_hash(&page, Side::Client),
            peer: parse_bundle_hash(&page, Side::Peer),
        };
        if presented == PresentedCertificates::default() {
            return Err(CallError::response(
                "the member does not report its CA bundles yet",
            ));
        }

        let fetch_hash = async |side: Side, port: u16| {
            let hash = self.fetch_certificate_hash(tls_settings, address, side, port);
            with_timeout(timeout, hash).await.unwrap_or_default()
        };
        // Query both ports concurrently: a member that waits for a quorum serves peers, but lets clients time out.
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
    /// The member does not respond, or does not use TLS.
    pub async fn fetch_clients(
        &self,
        address: &str,
        timeout: Duration,
    ) -> Result<Vec<Client>, CallError> {
        let Some(tls_settings) = &self.settings.tls_settings else {
            return Err(CallError::connection("the member does not use TLS"));
        };
        let name = tls_settings.host(address)?;
        let config = self.config(tls_settings, Side::Client, Credential::Current)?;
        with_timeout(timeout, async {
            let stream = connect(address, self.ports.client).await?;
            let local_address = stream.local_addr().map_err(CallError::connection)?;
            let host = name.to_str().into_owned();
            let stream = TlsConnector::from(config)
                .connect(name, stream)
                .await
                .map_err(CallError::connection)?;
            let page = fetch_page(stream, &host, CLIENTS_PATH).await?;
            let mut clients: Vec<Client> =
                serde_json::from_str(&page).map_err(CallError::response)?;
            let operator_user = self.settings.user();
            let operator_address = local_address.ip().to_string();
            clients.retain(|client| {
                client.name != operator_user || client.address != operator_address
            });
            Ok(clients)
        })
        .await
    }

    /// The hash of the certificate that a port presents, if the member accepts the operator's newest certificate.
    async fn fetch_certificate_hash(
        &self,
        tls_settings: &TlsSettings,
        address: &str,
        side: Side,
        port: u16,
    ) -> Result<String, CallError> {
        let name = tls_settings.host(address)?;
        let config = self.config(tls_settings, side, Credential::Newest)?;
        let stream = connect(address, port).await?;
        let host = name.to_str().into_owned();
        let stream = tls::with_go_errors(TlsConnector::from(config).connect(name, stream))
            .await
            .map_err(CallError::connection)?;
        let (_, session) = stream.get_ref();
        let presented = session
            .peer_certificates()
            .and_then(<[_]>::first)
            .and_then(Certificate::from_der)
            .ok_or_else(|| CallError::connection("the member presents no certificate"))?;
        // Only a response proves that the member accepted the operator's certificate. Its content does not matter.
        fetch_page(stream, &host, "/version").await?;
        Ok(presented.sha256())
    }
}

impl TlsSettings {
    /// The DNS name that the certificate of the member with this pod IP must be valid for.
    fn host(&self, address: &str) -> Result<ServerName<'static>, CallError> {
        let host = self
            .hosts
            .get(address)
            .cloned()
            .ok_or_else(|| CallError::connection("no member has this address any more"))?;
        ServerName::try_from(host).map_err(CallError::connection)
    }
}

async fn with_timeout<T>(
    timeout: Duration,
    call: impl Future<Output = Result<T, CallError>>,
) -> Result<T, CallError> {
    let response = tokio::time::timeout(timeout, call).await;
    response.unwrap_or(Err(CallError::Timeout))
}

async fn connect(address: &str, port: u16) -> Result<TcpStream, CallError> {
    let address: IpAddr = address.parse().map_err(CallError::connection)?;
    let connected = TcpStream::connect((address, port)).await;
    connected.map_err(CallError::connection)
}

/// Reads a page over a single-use connection.
async fn fetch_page<S>(stream: S, host: &str, path: &str) -> Result<String, CallError>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    send_request(stream, host, path, None).await
}

/// Like [`fetch_page`], but posts `json` if it is given.
async fn send_request<S>(
    stream: S,
    host: &str,
    path: &str,
    json: Option<String>,
) -> Result<String, CallError>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream))
        .await
        .map_err(CallError::connection)?;
    let mut request = Request::get(path).header(HOST, host);
    if json.is_some() {
        request = request
            .method(Method::POST)
            .header(CONTENT_TYPE, "application/json");
    }
    let request = request
        .body(Full::new(Bytes::from(json.unwrap_or_default())))
        .map_err(CallError::connection)?;

    let response = async {
        let response = sender
            .send_request(request)
            .await
            .map_err(CallError::connection)?;
        let status = response.status();
        let body = Limited::new(response.into_body(), MAX_PAGE_BYTES)
            .collect()
            .await
            .map_err(CallError::connection)?
            .to_bytes();
        if status.is_success() {
            Ok(String::from_utf8_lossy(&body).into_owned())
        } else {
            Err(CallError::Refused(format!("{path} answers {status}")))
        }
    };

    // The connection must be polled for the request to progress. It never wins the `select!`: if it ends early, the
    // response future completes with its own result.
    let connection = async {
        let _ = connection.await;
        std::future::pending::<()>().await;
    };
    tokio::select! {
        response = response => response,
        () = connection => Err(CallError::connection("it closed the connection")),
    }
}

/// Extracts the hash of the client or peer CA bundle from a metrics page. The caller fills in the certificate hash.
fn parse_bundle_hash(page: &str, side: Side) -> Port {
    let listener = format!("listener=\"{}\"", side.name());
    let mut lines = page
        .lines()
        .filter_map(|line| line.strip_prefix(BUNDLE_METRIC_PREFIX));
    let line = lines.find(|labels| labels.contains(&listener));
    let hash = line.and_then(|labels| {
        let (_, hash_and_rest) = labels.split_once("sha256=\"")?;
        hash_and_rest.split('"').next()
    });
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
) -> Result<Channel, CallError> {
    let (_, port) = address;
    let origin: Uri = format!("https://{}:{port}", name.to_str())
        .parse()
        .map_err(CallError::connection)?;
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
    connected
        .map_err(|error| CallError::Connection(format!("cannot connect: {}", root_cause(&error))))
}

/// Opens a TCP connection and completes a TLS handshake for HTTP/2, within [`CONNECT_TIMEOUT`].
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
