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

/// The minimum keepalive interval of gRPC libraries, whatever is configured. Servers disconnect clients that ping too
/// often.
const MIN_KEEPALIVE: Duration = Duration::from_secs(10);
/// The delay before the next endpoint is tried.
const NEXT: Duration = Duration::from_millis(100);
/// The server's error for a token request while authentication is disabled.
const NO_AUTH: &str = "etcdserver: authentication is not enabled";

type Token = Option<MetadataValue<Ascii>>;

/// A watch, and the sender that keeps its request stream open.
pub(crate) struct OpenWatch {
    pub events: Streaming<WatchResponse>,
    _asking: mpsc::Sender<WatchRequest>,
}

/// A client that uses one endpoint at a time.
pub(crate) struct Client {
    members: Vec<Channel>,
    /// The index of the current endpoint.
    at: usize,
    user: Option<(String, String)>,
    token: Token,
    dial_timeout: Duration,
    request_timeout: Duration,
}

impl Client {
    /// Authenticates if a user is set. Otherwise it does not connect yet.
    pub async fn new(options: &Options) -> Result<Self, Error> {
        let channel = |endpoint: &String| channel(endpoint, options);
        let members: Result<Vec<Channel>, Error> = options.endpoints.iter().map(channel).collect();
        let named = !options.user.is_empty() && !options.password.is_empty();
        let mut client = Self {
            members: members?,
            at: 0,
            user: named.then(|| (options.user.clone(), options.password.clone())),
            token: None,
            dial_timeout: options.dial_timeout,
            request_timeout: options.request_timeout,
        };
        let authenticated = client.authenticate().await;
        authenticated.map_err(|status| Error::Client(status.message().to_owned()))?;
        Ok(client)
    }

    async fn authenticate(&mut self) -> Result<(), Status> {
        let Some((name, password)) = self.user.clone() else {
            return Ok(());
        };
        let limit = self.dial_timeout;
        let answer = self
            .try_endpoints(limit, async |channel, _| {
                let request = AuthenticateRequest {
                    name: name.clone(),
                    password: password.clone(),
                };
                AuthClient::new(channel).authenticate(request).await
            })
            .await;
        self.token = match answer {
            Ok(answer) => {
                let token = answer.into_inner().token.parse();
                Some(token.map_err(|_| Status::internal("the token is no text"))?)
            }
            Err(status) if status.message() == NO_AUTH => None,
            Err(status) => return Err(status),
        };
        Ok(())
    }

    /// Tries endpoints in turn until one responds.
    async fn try_endpoints<T>(
        &mut self,
        limit: Duration,
        mut ask: impl AsyncFnMut(Channel, Token) -> Result<T, Status>,
    ) -> Result<T, Status> {
        let began = Instant::now();
        loop {
            let channel = self.members[self.at].clone();
            let left = limit.saturating_sub(began.elapsed());
            let answer = timeout(left, ask(channel, self.token.clone())).await;
            let status = match answer {
                Ok(Ok(answer)) => return Ok(answer),
                Ok(Err(status)) if status.code() == Code::Unavailable => status,
                Ok(Err(status)) => return Err(status),
                Err(_) => Status::deadline_exceeded("context deadline exceeded"),
            };
            self.at = (self.at + 1) % self.members.len();
            if began.elapsed() + NEXT >= limit {
                return Err(status);
            }
            sleep(NEXT).await;
        }
    }

    /// Like `try_endpoints`, as the configured user, whose token may have expired.
    async fn as_user<T>(
        &mut self,
        mut ask: impl AsyncFnMut(Channel, Token) -> Result<T, Status>,
    ) -> Result<T, Status> {
        let limit = self.request_timeout;
        let answer = self.try_endpoints(limit, &mut ask).await;
        match answer {
            Err(status) if status.code() == Code::Unauthenticated && self.user.is_some() => {
                self.authenticate().await?;
                self.try_endpoints(limit, &mut ask).await
            }
            answer => answer,
        }
    }

    /// Reads `[key, range_end)`, or only `key` if the end is empty.
    pub async fn get(&mut self, key: &str, range_end: &[u8]) -> Result<RangeResponse, Status> {
        let answer = self.as_user(async |channel, token| {
            let request = RangeRequest {
                key: key.to_owned().into(),
                range_end: range_end.to_vec().into(),
                ..RangeRequest::default()
            };
            KvClient::new(channel)
                .range(with_token(token, request))
                .await
        });
        Ok(answer.await?.into_inner())
    }

    /// Puts a key. Retrying is safe, because only its create revision matters.
    pub async fn put(&mut self, key: &str, value: &str) -> Result<(), Status> {
        let answer = self.as_user(async |channel, token| {
            let request = PutRequest {
                key: key.to_owned().into(),
                value: value.to_owned().into(),
                ..PutRequest::default()
            };
            KvClient::new(channel).put(with_token(token, request)).await
        });
        answer.await.map(|_| ())
    }

    /// Watches `[key, range_end)`, starting at `revision`.
    pub async fn watch(
        &mut self,
        key: &str,
        range_end: &[u8],
        revision: i64,
    ) -> Result<OpenWatch, Status> {
        self.as_user(async |channel, token| {
            let (asking, asked) = mpsc::channel(1);
            let create = WatchCreateRequest {
                key: key.to_owned().into(),
                range_end: range_end.to_vec().into(),
                start_revision: revision,
                ..WatchCreateRequest::default()
            };
            let request = WatchRequest {
                request_union: Some(RequestUnion::CreateRequest(create)),
            };
            if asking.try_send(request).is_err() {
                return Err(Status::internal("there is no room for one request"));
            }
            let requests = with_token(token, ReceiverStream::new(asked));
            let events = WatchClient::new(channel).watch(requests).await?;
            Ok(OpenWatch {
                events: events.into_inner(),
                _asking: asking,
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
fn channel(endpoint: &str, options: &Options) -> Result<Channel, Error> {
    let (secure, address) = match endpoint.split_once("://") {
        Some(("https", address)) => (true, address),
        Some(("http", address)) => (false, address),
        None => (options.secure, endpoint),
        Some(_) => return Err(endpoint_error(endpoint)),
    };
    let scheme = if secure { "https" } else { "http" };
    let url = Url::parse(&format!("{scheme}://{address}")).map_err(|_| endpoint_error(endpoint))?;
    let (Some(host), Some(port)) = (url.host_str(), url.port()) else {
        return Err(endpoint_error(endpoint));
    };
    let host = host.to_owned();
    let uri = request_uri(&url, "/").map_err(|_| endpoint_error(endpoint))?;
    let name = if secure {
        Some(ServerName::try_from(server_name(&uri)).map_err(|_| endpoint_error(endpoint))?)
    } else {
        None
    };
    let tls = Arc::clone(&options.tls);
    let limit = options.dial_timeout;
    let connect = move |_: Uri| {
        let (host, name, tls) = (host.clone(), name.clone(), Arc::clone(&tls));
        let connect = async move {
            let addresses = resolve(&host, port).await?;
            let stream = TcpStream::connect(addresses.as_slice()).await?;
            stream.set_nodelay(true)?;
            match name {
                Some(name) => Ok(Either::Right(connect_tls(stream, name, &tls).await?)),
                None => Ok(Either::Left(stream)),
            }
        };
        async move {
            match timeout(limit, connect).await {
                Ok(connected) => connected.map(TokioIo::new),
                Err(_) => Err(std::io::Error::from(std::io::ErrorKind::TimedOut)),
            }
        }
    };
    // The connector above handles the scheme, so hide it from the library.
    let place = format!(
        "http://{}",
        uri.authority().map_or("", |place| place.as_str())
    );
    let endpoint = Endpoint::from_shared(place)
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
    let connecting = tls::with_go_errors(connector.connect(name, stream));
    connecting.await.map_err(std::io::Error::other)
}

fn endpoint_error(endpoint: &str) -> Error {
    Error::Client(format!(
        "the discovery endpoint {endpoint:?} is invalid: give host:port with an optional http:// \
         or https://"
    ))
}
