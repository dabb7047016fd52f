//! A client of the discovery cluster. It tries endpoints in turn until one responds.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use address::{Url, request_uri, resolve, server_name};
use hyper_util::rt::TokioIo;
use proto::etcdserverpb::{
    AuthenticateRequest, PutRequest, RangeRequest, RangeResponse, WatchCreateRequest, WatchRequest,
    WatchResponse, auth_client::AuthClient, kv_client::KvClient, watch_client::WatchClient,
    watch_request::RequestUnion,
};
use tls::{ServerName, Tls};
use tokio::{
    net::TcpStream,
    sync::mpsc,
    time::{sleep, timeout},
};
use tokio_rustls::{TlsConnector, client::TlsStream};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::either::Either;
use tonic::{
    Code, Request, Status, Streaming,
    metadata::{Ascii, MetadataValue},
    transport::{Channel, Endpoint, Uri},
};
use tower::service_fn;

use crate::registry::{Error, Options};

/// The lower bound for the configured keepalive interval. gRPC servers disconnect clients that ping more often.
const MIN_KEEPALIVE: Duration = Duration::from_secs(10);
/// The delay before the next endpoint is tried.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The server's error for a token request while authentication is disabled.
const AUTH_NOT_ENABLED: &str = "etcdserver: authentication is not enabled";

/// The authentication token that requests carry; `None` without a user, or while authentication is disabled.
type Token = Option<MetadataValue<Ascii>>;

/// A watch, and the sender that keeps its request stream open.
pub(crate) struct OpenWatch {
    pub responses: Streaming<WatchResponse>,
    _requests: mpsc::Sender<WatchRequest>,
}

/// A client that uses one endpoint at a time.
pub(crate) struct Client {
    channels: Vec<Channel>,
    /// The index in `channels` of the endpoint that the next call tries first.
    current_endpoint: usize,
    /// The user name and password, if both are configured.
    credentials: Option<(String, String)>,
    token: Token,
    dial_timeout: Duration,
    request_timeout: Duration,
}

impl Client {
    /// Authenticates if a user is set. Otherwise it does not connect yet.
    pub async fn new(options: &Options) -> Result<Self, Error> {
        let open_channel = |endpoint: &String| lazy_channel(endpoint, options);
        let channels: Result<Vec<Channel>, Error> =
            options.endpoints.iter().map(open_channel).collect();
        let has_user = !options.user.is_empty() && !options.password.is_empty();
        let mut client = Self {
            channels: channels?,
            current_endpoint: 0,
            credentials: has_user.then(|| (options.user.clone(), options.password.clone())),
            token: None,
            dial_timeout: options.dial_timeout,
            request_timeout: options.request_timeout,
        };
        client
            .authenticate()
            .await
            .map_err(|status| Error::Client(status.message().to_owned()))?;
        Ok(client)
    }

    async fn authenticate(&mut self) -> Result<(), Status> {
        let Some((name, password)) = self.credentials.clone() else {
            return Ok(());
        };
        // Authenticating counts as a part of connecting.
        let time_limit = self.dial_timeout;
        let response = self
            .try_endpoints(time_limit, async |channel, _token| {
                let request = AuthenticateRequest {
                    name: name.clone(),
                    password: password.clone(),
                };
                AuthClient::new(channel).authenticate(request).await
            })
            .await;
        self.token = match response {
            Ok(response) => {
                let token = response.into_inner().token.parse();
                Some(token.map_err(|_| Status::internal("the token is no text"))?)
            }
            Err(status) if status.message() == AUTH_NOT_ENABLED => None,
            Err(status) => return Err(status),
        };
        Ok(())
    }

    /// Runs `call` on the endpoints in turn, until one is available or `time_limit` has passed.
    async fn try_endpoints<T>(
        &mut self,
        time_limit: Duration,
        mut call: impl AsyncFnMut(Channel, Token) -> Result<T, Status>,
    ) -> Result<T, Status> {
        let started_at = Instant::now();
        loop {
            let channel = self.channels[self.current_endpoint].clone();
            let remaining = time_limit.saturating_sub(started_at.elapsed());
            let response = timeout(remaining, call(channel, self.token.clone())).await;
            let status = match response {
                Ok(Ok(response)) => return Ok(response),
                Ok(Err(status)) if status.code() == Code::Unavailable => status,
                Ok(Err(status)) => return Err(status),
                Err(_) => Status::deadline_exceeded("context deadline exceeded"),
            };
            self.current_endpoint = (self.current_endpoint + 1) % self.channels.len();
            if started_at.elapsed() + RETRY_DELAY >= time_limit {
                return Err(status);
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Runs `call` as the configured user. If the token has expired, authenticates again and repeats the call once.
    async fn call_as_user<T>(
        &mut self,
        mut call: impl AsyncFnMut(Channel, Token) -> Result<T, Status>,
    ) -> Result<T, Status> {
        let time_limit = self.request_timeout;
        let response = self.try_endpoints(time_limit, &mut call).await;
        match response {
            Err(status) if status.code() == Code::Unauthenticated && self.credentials.is_some() => {
                self.authenticate().await?;
                self.try_endpoints(time_limit, &mut call).await
            }
            response => response,
        }
    }

    /// Reads `[key, range_end)`, or only `key` if the end is empty.
    pub async fn get(&mut self, key: &str, range_end: &[u8]) -> Result<RangeResponse, Status> {
        let response = self.call_as_user(async |channel, token| {
            let request = RangeRequest {
                key: key.to_owned().into(),
                range_end: range_end.to_vec().into(),
                ..RangeRequest::default()
            };
            KvClient::new(channel)
                .range(with_token(token, request))
                .await
        });
        Ok(response.await?.into_inner())
    }

    /// Puts a key. Retrying is safe: members are ordered by create revision, which a repeated put does not change.
    pub async fn put(&mut self, key: &str, value: &str) -> Result<(), Status> {
        self.call_as_user(async |channel, token| {
            let request = PutRequest {
                key: key.to_owned().into(),
                value: value.to_owned().into(),
                ..PutRequest::default()
            };
            KvClient::new(channel).put(with_token(token, request)).await
        })
        .await
        .map(|_| ())
    }

    /// Watches `[key, range_end)`, starting at `revision`.
    pub async fn watch(
        &mut self,
        key: &str,
        range_end: &[u8],
        revision: i64,
    ) -> Result<OpenWatch, Status> {
        self.call_as_user(async |channel, token| {
            let (sender, receiver) = mpsc::channel(1);
            let create = WatchCreateRequest {
                key: key.to_owned().into(),
                range_end: range_end.to_vec().into(),
                start_revision: revision,
                ..WatchCreateRequest::default()
            };
            let request = WatchRequest {
                request_union: Some(RequestUnion::CreateRequest(create)),
            };
            // The channel is new and has capacity for one request, so this cannot fail.
            if sender.try_send(request).is_err() {
                return Err(Status::internal("there is no room for one request"));
            }
            let requests = with_token(token, ReceiverStream::new(receiver));
            let responses = WatchClient::new(channel).watch(requests).await?;
            Ok(OpenWatch {
                responses: responses.into_inner(),
                _requests: sender,
            })
        })
        .await
    }
}

fn with_token<T>(token: Token, request: T) -> Request<T> {
    let mut request = Request::new(request);
    if let Some(token) = token {
        request.metadata_mut().insert("token", token);
    }
    request
}

/// A channel that connects on first use, and reconnects after a failure.
fn lazy_channel(endpoint: &str, options: &Options) -> Result<Channel, Error> {
    let (uses_tls, address) = match endpoint.split_once("://") {
        Some(("https", address)) => (true, address),
        Some(("http", address)) => (false, address),
        None => (options.secure, endpoint),
        Some(_) => return Err(endpoint_error(endpoint)),
    };
    let scheme = if uses_tls { "https" } else { "http" };
    let url = Url::parse(&format!("{scheme}://{address}")).map_err(|_| endpoint_error(endpoint))?;
    let (Some(host), Some(port)) = (url.host_str(), url.port()) else {
        return Err(endpoint_error(endpoint));
    };
    let host = host.to_owned();

    let uri = request_uri(&url, "/").map_err(|_| endpoint_error(endpoint))?;
    let tls_server_name = if uses_tls {
        Some(ServerName::try_from(server_name(&uri)).map_err(|_| endpoint_error(endpoint))?)
    } else {
        None
    };

    let tls = Arc::clone(&options.tls);
    let dial_timeout = options.dial_timeout;
    let connect = move |_: Uri| {
        let host = host.clone();
        let tls_server_name = tls_server_name.clone();
        let tls = Arc::clone(&tls);
        let connecting = async move {
            let addresses = resolve(&host, port).await?;
            let stream = TcpStream::connect(addresses.as_slice()).await?;
            stream.set_nodelay(true)?;
            match tls_server_name {
                Some(tls_server_name) => Ok(Either::Right(
                    connect_tls(stream, tls_server_name, &tls).await?,
                )),
                None => Ok(Either::Left(stream)),
            }
        };
        async move {
            match timeout(dial_timeout, connecting).await {
                Ok(connected) => connected.map(TokioIo::new),
                Err(_) => Err(std::io::Error::from(std::io::ErrorKind::TimedOut)),
            }
        }
    };

    // The closure `connect` performs the TLS handshake itself. Give tonic an `http` URL, so that it does not add TLS.
    let plain_url = format!(
        "http://{}",
        uri.authority().map_or("", |authority| authority.as_str())
    );
    let endpoint = Endpoint::from_shared(plain_url)
        .map_err(|_| endpoint_error(endpoint))?
        .origin(uri)
        .http2_keep_alive_interval(options.keepalive_time.max(MIN_KEEPALIVE))
        .keep_alive_timeout(options.keepalive_timeout);
    Ok(endpoint.connect_with_connector_lazy(service_fn(connect)))
}

async fn connect_tls(
    stream: TcpStream,
    name: ServerName<'static>,
    tls: &Tls,
) -> std::io::Result<TlsStream<TcpStream>> {
    let config = tls.client_config().map_err(std::io::Error::other)?;
    let mut config = (*config).clone();
    config.alpn_protocols = vec![b"h2".to_vec()];
    let connector = TlsConnector::from(Arc::new(config));
    tls::with_go_errors(connector.connect(name, stream))
        .await
        .map_err(std::io::Error::other)
}

fn endpoint_error(endpoint: &str) -> Error {
    Error::Client(format!(
        "the discovery endpoint {endpoint:?} is invalid: give host:port with an optional http:// \
         or https://"
    ))
}
