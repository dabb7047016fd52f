//! The TLS configuration in use, and its reload when certificate files are renewed.

use std::{
    sync::{Arc, LazyLock},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use rustls::{
    ClientConfig, ServerConfig, client::Resumption, crypto::CryptoProvider,
    server::NoServerSessionStorage, sign::SingleCertAndKey,
};
use tokio::sync::watch;
use tracing::{info, warn};

use crate::{
    Error, Options, ServerTrustWatch, TrustWatch,
    files::{self, Anchors, Digest256, Identity, RevocationLists, Source, digest},
    suites,
    trust::{ClientVerifier, ServerVerifier},
};

/// How often the files are polled.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The system's CAs, loaded on first use. Few configurations need them.
static SYSTEM_ANCHORS: LazyLock<Result<Arc<Anchors>, Error>> =
    LazyLock::new(|| files::system_anchors().map(Arc::new));

/// The current TLS configuration for either client or peer traffic.
#[derive(Debug)]
pub struct Tls {
    name: &'static str,
    options: Options,
    provider: Arc<CryptoProvider>,
    files_in_use: Mutex<LoadedFiles>,
    configs: ArcSwap<Configs>,
    /// The verifier in `configs`, for the connections that are open.
    verifier: watch::Sender<Option<Arc<ClientVerifier>>>,
    /// The same for outgoing connections; `None` until the first reload.
    server_verifier: watch::Sender<Option<Arc<ServerVerifier>>>,
    /// The state for metrics. It is kept outside of `files_in_use`, because that stays locked while files are read.
    state: ArcSwap<TlsState>,
}

/// The configurations that handshakes use.
#[derive(Debug)]
struct Configs {
    server: Option<Arc<ServerConfig>>,
    /// The part of `server` that verifies clients.
    verifier: Option<Arc<ClientVerifier>>,
    /// `None` until the first outgoing connection if no CA bundle is configured: the system's CAs are loaded lazily.
    client: Option<Arc<ClientConfig>>,
    /// The part of `client` that verifies servers.
    server_verifier: Option<Arc<ServerVerifier>>,
}

/// The parsed files.
#[derive(Debug)]
struct LoadedFiles {
    server_identity: Option<FileGroup<Identity>>,
    client_identity: Option<FileGroup<Identity>>,
    anchors: Option<FileGroup<Anchors>>,
    crls: Option<FileGroup<RevocationLists>>,
    /// Whether an outgoing connection has needed the system's CAs.
    needs_system_anchors: bool,
    reloads: u64,
    failures: u64,
}

/// The TLS state, for metrics.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsState {
    /// The name given to [`Tls::load`].
    pub name: &'static str,
    /// SHA-256 of the CA file in use, in hexadecimal digits; `None` without one.
    pub bundle_sha256: Option<String>,
    /// When the listeners' certificate expires, in seconds since the Unix epoch.
    pub not_after: Option<i64>,
    /// When the certificate of outgoing connections expires, if it is a separate one.
    pub client_not_after: Option<i64>,
    /// Number of successful reloads.
    pub reloads: u64,
    /// Number of failed reloads.
    pub failures: u64,
    /// Whether the current files are invalid.
    pub failing: bool,
}

impl Tls {
    /// Reads all files. `name` identifies this configuration in logs and metrics.
    ///
    /// # Errors
    /// The first invalid file or setting.
    pub fn load(name: &'static str, options: Options) -> Result<Arc<Self>, Error> {
        let provider = suites::provider(&options)?;
        let load_identity = |pair: Option<&crate::Pair>,
                             forbids_common_name: bool|
         -> Result<Option<FileGroup<Identity>>, Error> {
            let Some(pair) = pair else {
                return Ok(None);
            };
            let provider = Arc::clone(&provider);
            let group = FileGroup::load(files::pair_sources(pair), move |sources, contents| {
                if forbids_common_name {
                    files::reject_common_name(sources, contents)?;
                }
                files::parse_identity(sources, contents, &provider)
            })?;
            warn_if_not_valid_now(name, &group.parsed);
            Ok(Some(group))
        };

        let single_source = |what, path: &std::path::PathBuf| {
            vec![Source {
                what,
                path: path.clone(),
            }]
        };
        let ca_sources = options
            .trusted_ca
            .as_ref()
            .map(|path| single_source("the trusted CA file", path));
        let crl_sources = options
            .revoked
            .as_ref()
            .map(|path| single_source("the revocation list", path));
        // Members take the user from a client certificate's common name, so only that certificate may have to lack one.
        let listener_forbids_common_name = false;

        let files_in_use = LoadedFiles {
            server_identity: load_identity(
                options.certificate.as_ref(),
                listener_forbids_common_name,
            )?,
            client_identity: load_identity(
                options.client_certificate.as_ref(),
                options.forbids_common_name,
            )?,
            anchors: ca_sources
                .map(|sources| FileGroup::load(sources, files::parse_ca_bundle))
                .transpose()?,
            crls: crl_sources
                .map(|sources| FileGroup::load(sources, files::parse_crl))
                .transpose()?,
            needs_system_anchors: false,
            reloads: 0,
            failures: 0,
        };

        let configs = files_in_use.build(&options, &provider)?;
        let state = files_in_use.status(name);
        Ok(Arc::new(Self {
            name,
            options,
            provider,
            files_in_use: Mutex::new(files_in_use),
            verifier: watch::Sender::new(configs.verifier.clone()),
            server_verifier: watch::Sender::new(None),
            configs: ArcSwap::from_pointee(configs),
            state: ArcSwap::from_pointee(state),
        }))
    }

    /// The configuration for listeners; `None` without a certificate.
    pub(crate) fn server_config(&self) -> Option<Arc<ServerConfig>> {
        self.configs.load().server.clone()
    }

    pub(crate) fn watch_trust(&self) -> Option<TrustWatch> {
        TrustWatch::new(self.verifier.subscribe())
    }

    /// Begins to watch the trust in the server of the next outgoing connection.
    pub fn watch_server_trust(&self) -> ServerTrustWatch {
        ServerTrustWatch(self.server_verifier.subscribe())
    }

    /// The configuration for outgoing connections.
    ///
    /// # Errors
    /// There are no trusted CAs.
    pub fn client_config(&self) -> Result<Arc<ClientConfig>, Error> {
        if let Some(client) = &self.configs.load().client {
            return Ok(Arc::clone(client));
        }
        // This is the first outgoing connection, and no CA bundle is configured, so load the system's CAs.
        let mut files_in_use = self.files_in_use.lock();
        files_in_use.needs_system_anchors = true;
        let configs = files_in_use.build(&self.options, &self.provider)?;
        let client = configs.client.clone();
        self.configs.store(Arc::new(configs));
        client.ok_or_else(|| Error::Settings("calls cannot be made".to_owned()))
    }

    /// Polls the files forever. Returns at once if there are none.
    pub async fn reload_on_change(self: Arc<Self>) {
        while self.files_in_use.lock().has_files() {
            tokio::time::sleep(POLL_INTERVAL).await;
            let tls = Arc::clone(&self);
            // A hanging file system must not block the runtime.
            let _ = tokio::task::spawn_blocking(move || tls.refresh()).await;
        }
    }

    /// Polls the files once, and rebuilds the configurations if any of them has changed.
    pub(crate) fn refresh(&self) {
        let mut files_in_use = self.files_in_use.lock();
        let mut has_changed = false;
        for outcome in files_in_use.poll() {
            match outcome {
                PollOutcome::Unchanged => {}
                PollOutcome::Changed => has_changed = true,
                PollOutcome::Unusable(error) => self.record_failure(&mut files_in_use, &error),
            }
        }
        if has_changed {
            match files_in_use.build(&self.options, &self.provider) {
                Ok(configs) => self.install_reloaded(&mut files_in_use, configs),
                Err(error) => self.record_failure(&mut files_in_use, &error),
            }
        }
        self.state.store(Arc::new(files_in_use.status(self.name)));
    }

    fn install_reloaded(&self, files_in_use: &mut LoadedFiles, configs: Configs) {
        // In this order, a handshake that still has the old configuration has subscribed before the new verifier.
        let verifier = configs.verifier.clone();
        let server_verifier = configs.server_verifier.clone();
        self.configs.store(Arc::new(configs));
        self.verifier.send_replace(verifier);
        self.server_verifier.send_replace(server_verifier);
        files_in_use.reloads += 1;
        let state = files_in_use.status(self.name);
        info!(
            listener = self.name,
            not_after = state.not_after,
            bundle_sha256 = state.bundle_sha256,
            "reloaded TLS files"
        );
        let identities = files_in_use
            .server_identity
            .iter()
            .chain(&files_in_use.client_identity);
        for identity in identities {
            warn_if_not_valid_now(self.name, &identity.parsed);
        }
    }

    fn record_failure(&self, files_in_use: &mut LoadedFiles, error: &Error) {
        files_in_use.failures += 1;
        warn!(
            listener = self.name,
            %error,
            "new TLS files cannot be used; the previous ones stay in use"
        );
    }

    /// The TLS state, for metrics.
    pub fn status(&self) -> Arc<TlsState> {
        self.state.load_full()
    }
}

/// Warns about a certificate outside its validity period. As in etcd, it is still presented, and clients decide.
fn warn_if_not_valid_now(name: &'static str, identity: &Identity) {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    let now = i64::try_from(now.unwrap_or_default().as_secs()).unwrap_or(i64::MAX);
    if now > identity.not_after {
        warn!(
            listener = name,
            not_after = identity.not_after,
            "the certificate has expired: clients will refuse it; put a new one in its place"
        );
    } else if now < identity.not_before {
        warn!(
            listener = name,
            not_before = identity.not_before,
            "the certificate is not valid yet: clients will refuse it; check the clock"
        );
    }
}

impl LoadedFiles {
    fn has_files(&self) -> bool {
        let has_certificate = self.server_identity.is_some() || self.client_identity.is_some();
        has_certificate || self.anchors.is_some() || self.crls.is_some()
    }

    /// Polls each configured group of files.
    fn poll(&mut self) -> Vec<PollOutcome> {
        let outcomes = [
            self.server_identity.as_mut().map(FileGroup::poll),
            self.client_identity.as_mut().map(FileGroup::poll),
            self.anchors.as_mut().map(FileGroup::poll),
            self.crls.as_mut().map(FileGroup::poll),
        ];
        outcomes.into_iter().flatten().collect()
    }

    fn is_failing(&self) -> bool {
        let failing = [
            self.server_identity
                .as_ref()
                .is_some_and(FileGroup::is_failing),
            self.client_identity
                .as_ref()
                .is_some_and(FileGroup::is_failing),
            self.anchors.as_ref().is_some_and(FileGroup::is_failing),
            self.crls.as_ref().is_some_and(FileGroup::is_failing),
        ];
        failing.contains(&true)
    }

    fn status(&self, name: &'static str) -> TlsState {
        let ca_bundle = self.anchors.as_ref();
        let not_after = |group: &FileGroup<Identity>| group.parsed.not_after;
        TlsState {
            name,
            bundle_sha256: ca_bundle.map(|group| hex::encode(group.parsed.sha256)),
            not_after: self.server_identity.as_ref().map(not_after),
            client_not_after: self.client_identity.as_ref().map(not_after),
            reloads: self.reloads,
            failures: self.failures,
            failing: self.is_failing(),
        }
    }

    fn anchors(&self) -> Option<Arc<Anchors>> {
        self.anchors.as_ref().map(|group| Arc::clone(&group.parsed))
    }

    fn crls(&self) -> Option<Arc<RevocationLists>> {
        self.crls.as_ref().map(|group| Arc::clone(&group.parsed))
    }

    /// Builds the server and client configurations from the loaded files.
    fn build(&self, options: &Options, provider: &Arc<CryptoProvider>) -> Result<Configs, Error> {
        let (mut server, mut verifier) = (None, None);
        if let Some(identity) = &self.server_identity {
            verifier = self.build_client_verifier(options, provider)?;
            server = Some(Self::build_server_config(
                options,
                provider,
                &identity.parsed,
                verifier.clone(),
            )?);
        }

        let anchors = if options.insecure_skip_verify {
            // `None` disables verification: the members use self-signed certificates, and TLS only encrypts.
            None
        } else if let Some(anchors) = self.anchors() {
            Some(anchors)
        } else if self.needs_system_anchors {
            Some(SYSTEM_ANCHORS.clone()?)
        } else {
            // Build the client configuration lazily, so that the system's CAs are loaded only if they are needed.
            return Ok(Configs {
                server,
                verifier,
                client: None,
                server_verifier: None,
            });
        };
        let identity = self
            .client_identity
            .as_ref()
            .or(self.server_identity.as_ref())
            .map(|group| group.parsed.as_ref());
        let server_verifier = build_server_verifier(options, provider, anchors, self.crls());
        let client =
            build_client_config(options, provider, Arc::clone(&server_verifier), identity)?;
        Ok(Configs {
            server,
            verifier,
            client: Some(client),
            server_verifier: Some(server_verifier),
        })
    }

    /// Listeners require client certificates with `client_cert_auth` or a configured CA bundle.
    fn build_client_verifier(
        &self,
        options: &Options,
        provider: &CryptoProvider,
    ) -> Result<Option<Arc<ClientVerifier>>, Error> {
        if !options.client_cert_auth && options.trusted_ca.is_none() {
            return Ok(None);
        }
        let anchors = match self.anchors() {
            Some(anchors) => anchors,
            None => SYSTEM_ANCHORS.clone()?,
        };
        Ok(Some(Arc::new(ClientVerifier {
            is_optional: options.client_cert_optional,
            anchors,
            revoked: self.crls(),
            allowed: options.allowed.clone(),
            algorithms: provider.signature_verification_algorithms,
        })))
    }

    /// The listeners' configuration.
    fn build_server_config(
        options: &Options,
        provider: &Arc<CryptoProvider>,
        identity: &Identity,
        verifier: Option<Arc<ClientVerifier>>,
    ) -> Result<Arc<ServerConfig>, Error> {
        let builder = ServerConfig::builder_with_provider(Arc::clone(provider))
            .with_protocol_versions(&suites::versions(options))
            .map_err(|error| Error::Settings(error.to_string()))?;
        let builder = match verifier {
            Some(verifier) => builder.with_client_cert_verifier(verifier),
            None => builder.with_no_client_auth(),
        };
        let resolver = SingleCertAndKey::from(Arc::clone(&identity.key));
        let mut config = builder.with_cert_resolver(Arc::new(resolver));
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        // A resumed session would skip certificate verification, although the certificate may be revoked or its CA
        // removed by then. Connections are long-lived, so disabling resumption costs little.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(Arc::new(config))
    }
}

/// A verifier that trusts these anchors, except for revoked certificates. `anchors` is `None` only with
/// `insecure_skip_verify`, and any certificate is then trusted.
pub(crate) fn build_server_verifier(
    options: &Options,
    provider: &CryptoProvider,
    anchors: Option<Arc<Anchors>>,
    revoked: Option<Arc<RevocationLists>>,
) -> Arc<ServerVerifier> {
    Arc::new(ServerVerifier {
        anchors,
        expected_name: options.expected_name.clone(),
        revoked,
        allowed: options.allowed.clone(),
        algorithms: provider.signature_verification_algorithms,
    })
}

/// A client configuration that presents this identity.
pub(crate) fn build_client_config(
    options: &Options,
    provider: &Arc<CryptoProvider>,
    verifier: Arc<ServerVerifier>,
    identity: Option<&Identity>,
) -> Result<Arc<ClientConfig>, Error> {
    let builder = ClientConfig::builder_with_provider(Arc::clone(provider))
        .with_protocol_versions(&suites::versions(options))
        .map_err(|error| Error::Settings(error.to_string()))?
        .dangerous()
        .with_custom_certificate_verifier(verifier);
    let mut config = match identity {
        Some(identity) => {
            let resolver = SingleCertAndKey::from(Arc::clone(&identity.key));
            builder.with_client_cert_resolver(Arc::new(resolver))
        }
        None => builder.with_no_client_auth(),
    };
    // Disable resumption, because a resumed session would skip certificate verification. ALPN is left unset, because
    // etcd would negotiate h2 on its peer port and then not serve it.
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
}

/// Parses the contents of a group's files. The sources are passed along for error messages.
type Parse<T> = Box<dyn Fn(&[Source], &[Vec<u8>]) -> Result<T, Error> + Send + Sync>;

/// Files that are reloaded together.
struct FileGroup<T> {
    sources: Vec<Source>,
    parse: Parse<T>,
    parsed: Arc<T>,
    /// The digest of the contents that `parsed` was parsed from.
    digest: Digest256,
    /// Set while the files have contents that cannot be used.
    rejected: Option<RejectedContents>,
}

/// Contents that cannot be used.
#[derive(Debug)]
struct RejectedContents {
    digest: Digest256,
    /// The error, until it is reported.
    unreported_error: Option<Error>,
}

/// The result of polling files.
enum PollOutcome {
    /// The contents are in use, or their error was already reported.
    Unchanged,
    Changed,
    Unusable(Error),
}

impl<T> std::fmt::Debug for FileGroup<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FileGroup")
            .field("sources", &self.sources)
            .finish_non_exhaustive()
    }
}

impl<T> FileGroup<T> {
    fn load(
        sources: Vec<Source>,
        parse: impl Fn(&[Source], &[Vec<u8>]) -> Result<T, Error> + Send + Sync + 'static,
    ) -> Result<Self, Error> {
        let contents = read_files(&sources)?;
        Ok(Self {
            parsed: Arc::new(parse(&sources, &contents)?),
            digest: digest(&contents),
            parse: Box::new(parse),
            sources,
            rejected: None,
        })
    }

    /// Whether the files are invalid and their error has been reported.
    fn is_failing(&self) -> bool {
        self.rejected
            .as_ref()
            .is_some_and(|rejected| rejected.unreported_error.is_none())
    }

    /// Polls the files, and loads new contents if they are valid. Invalid contents are reported only if the next poll
    /// finds them again, because files may be written one after the other.
    fn poll(&mut self) -> PollOutcome {
        let contents = read_files(&self.sources);
        let digest = match &contents {
            Ok(contents) => digest(contents),
            // A read error counts as contents too, so that the same error is reported only once.
            Err(error) => digest(&[error.to_string().into_bytes()]),
        };

        if digest == self.digest {
            self.rejected = None;
            return PollOutcome::Unchanged;
        }
        // The same invalid contents as at the previous poll: report them, but only once.
        if let Some(rejected) = &mut self.rejected
            && rejected.digest == digest
        {
            return rejected
                .unreported_error
                .take()
                .map_or(PollOutcome::Unchanged, PollOutcome::Unusable);
        }

        match contents.and_then(|contents| (self.parse)(&self.sources, &contents)) {
            Ok(parsed) => {
                self.parsed = Arc::new(parsed);
                self.digest = digest;
                self.rejected = None;
                PollOutcome::Changed
            }
            Err(error) => {
                // Report nothing yet: the files may be half written. The next poll reports the error if it persists.
                let unreported_error = Some(error);
                self.rejected = Some(RejectedContents {
                    digest,
                    unreported_error,
                });
                PollOutcome::Unchanged
            }
        }
    }
}

fn read_files(sources: &[Source]) -> Result<Vec<Vec<u8>>, Error> {
    sources.iter().map(Source::read).collect()
}
