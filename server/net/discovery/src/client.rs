//! A client of the discovery cluster. It tries endpoints in turn until one responds.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use address::Proxies;
use client::{Dialer, Login, Token, channel, parse_endpoint, with_token};
use proto::etcdserverpb::{
    PutRequest, RangeRequest, RangeResponse, WatchCreateRequest, WatchRequest, WatchResponse,
    kv_client::KvClient, watch_client::WatchClient, watch_request::RequestUnion,
};
use tokio::time::{sleep, timeout};
use tokio_stream::{StreamExt, once, pending};
use tonic::{Code, Request, Status, Streaming, transport::Channel};

use crate::registry::{Error, Options};

/// The delay before the next endpoint is tried.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// A client that uses one endpoint at a time.
pub(crate) struct Client {
    channels: Vec<Channel>,
    /// The index in `channels` of the endpoint that the next call tries first.
    current_endpoint: usize,
    /// `None` unless both a user and a password are configured.
    login: Option<Arc<Login>>,
    request_timeout: Duration,
}

impl Client {
    /// Authenticates if a user is set. Otherwise it does not connect yet.
    pub async fn new(options: &Options) -> Result<Self, Error> {
        let dialer = Dialer {
            tls: Arc::clone(&options.tls),
            proxies: Proxies::default(),
            connect_timeout: options.dial_timeout,
            keepalive_interval: options.keepalive_time,
            keepalive_timeout: options.keepalive_timeout,
        };
        let channels = options.endpoints.iter().map(|endpoint| {
            parse_endpoint(endpoint, options.secure)
                .and_then(|uri| channel(uri, &dialer))
                .map_err(|_| endpoint_error(endpoint))
        });
        let mut client = Self {
            channels: channels.collect::<Result<_, _>>()?,
            current_endpoint: 0,
            login: None,
            request_timeout: options.request_timeout,
        };

        if !options.user.is_empty() && !options.password.is_empty() {
            let login = Login::of_program(options.user.clone(), options.password.clone());
            // Authenticating counts as a part of connecting.
            client
                .try_endpoints(options.dial_timeout, async |channel| {
                    login.fetch_token(channel, Request::new).await
                })
                .await
                .map_err(|status| Error::Client(status.message().to_owned()))?;
            client.login = Some(Arc::new(login));
        }
        Ok(client)
    }

    /// Runs `call` on the endpoints in turn, until one is available or `time_limit` has passed.
    async fn try_endpoints<T>(
        &mut self,
        time_limit: Duration,
        mut call: impl AsyncFnMut(Channel) -> Result<T, Status>,
    ) -> Result<T, Status> {
        let started_at = Instant::now();
        loop {
            let channel = self.channels[self.current_endpoint].clone();
            let remaining = time_limit.saturating_sub(started_at.elapsed());
            let response = timeout(remaining, call(channel)).await;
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
        call: impl AsyncFn(Channel, Option<Token>) -> Result<T, Status>,
    ) -> Result<T, Status> {
        let login = self.login.clone();
        self.try_endpoints(self.request_timeout, async |channel| match &login {
            Some(login) => {
                let new_token = login.fetch_token(channel.clone(), Request::new);
                login
                    .call(new_token, |token| call(channel.clone(), token))
                    .await
            }
            None => call(channel, None).await,
        })
        .await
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
    ) -> Result<Streaming<WatchResponse>, Status> {
        self.call_as_user(async |channel, token| {
            let create = WatchCreateRequest {
                key: key.to_owned().into(),
                range_end: range_end.to_vec().into(),
                start_revision: revision,
                ..WatchCreateRequest::default()
            };
            let request = WatchRequest {
                request_union: Some(RequestUnion::CreateRequest(create)),
            };
            // The stream of requests stays open for as long as the watch.
            let requests = with_token(token, once(request).chain(pending()));
            Ok(WatchClient::new(channel)
                .watch(requests)
                .await?
                .into_inner())
        })
        .await
    }
}

fn endpoint_error(endpoint: &str) -> Error {
    Error::Client(format!(
        "the discovery endpoint {endpoint:?} is invalid: give host:port with an optional http:// \
         or https://"
    ))
}
