//! Logins with root's password, for a cluster that has authentication and no TLS.

use std::{
    collections::BTreeMap,
    sync::Arc,
    task::{self, Poll},
    time::Duration,
};

use futures::{FutureExt, future::BoxFuture};
use http::{HeaderValue, Request, Response};
use http_body_util::{BodyExt, Full};
use parking_lot::Mutex;
use planner::etcd::CallError;
use planner::observed::access::Password;
use proto::{
    errors::{USER_EMPTY, needs_login},
    etcdserverpb::{AuthenticateRequest, auth_client::AuthClient},
};
use tonic::{
    Status,
    body::Body,
    transport::{self, Channel},
};
use tower::{Service, ServiceExt};

use crate::connect::ROOT;

/// The header of a token.
const TOKEN: &str = "token";
/// Timeout of a login at one member.
pub(crate) const LOGIN_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of clusters whose tokens are kept.
const MAX_TOKENS: usize = 4096;

/// The last token of each cluster, by its UID. A login costs a member a password hash and a log entry.
pub type Tokens = Arc<Mutex<BTreeMap<String, HeaderValue>>>;

/// How to log in to one cluster.
#[derive(Clone, Debug)]
pub struct Login {
    /// The UID of the EtcdCluster.
    pub cluster_uid: String,
    /// The password of root.
    pub password: Password,
    /// The members to try in turn. A learner needs a token too, but issues none.
    pub members: Vec<Channel>,
    /// The tokens of earlier logins.
    pub tokens: Tokens,
}

impl Login {
    async fn renew_token(&self) -> Result<HeaderValue, CallError> {
        let request = AuthenticateRequest {
            name: ROOT.to_owned(),
            password: self.password.0.clone(),
        };
        let mut last_error = CallError::connection("no member is reachable");
        for member in &self.members {
            match AuthClient::new(member.clone())
                .authenticate(request.clone())
                .await
            {
                Ok(response) => {
                    let token = HeaderValue::try_from(response.into_inner().token);
                    let mut token = token.map_err(CallError::response)?;
                    token.set_sensitive(true);
                    let mut tokens = self.tokens.lock();
                    if tokens.len() >= MAX_TOKENS {
                        tokens.clear();
                    }
                    tokens.insert(self.cluster_uid.clone(), token.clone());
                    return Ok(token);
                }
                Err(error) => last_error = CallError::Refused(error.message().to_owned()),
            }
        }
        Err(last_error)
    }
}

/// A connection for unary calls. If a member asks for a login, it logs in and repeats the call.
#[derive(Clone, Debug)]
pub struct RootChannel {
    /// The connection.
    pub channel: Channel,
    /// `None` if a certificate names the user, or there is no password.
    pub login: Option<Arc<Login>>,
}

impl Service<Request<Body>> for RootChannel {
    type Response = Response<Body>;
    type Error = transport::Error;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, _: &mut task::Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let channel = self.channel.clone();
        match self.login.clone() {
            Some(login) => send_with_token(channel, login, request).boxed(),
            None => channel.oneshot(request).boxed(),
        }
    }
}

async fn send_with_token(
    channel: Channel,
    login: Arc<Login>,
    request: Request<Body>,
) -> Result<Response<Body>, transport::Error> {
    let (head, body) = request.into_parts();
    let body = match body.collect().await {
        Ok(body) => body.to_bytes(),
        Err(error) => return Ok(error.into_http()),
    };
    let send = |token: Option<HeaderValue>| {
        let mut request = Request::from_parts(head.clone(), Body::new(Full::new(body.clone())));
        if let Some(token) = token {
            request.headers_mut().insert(TOKEN, token);
        }
        channel.clone().oneshot(request)
    };

    let known = login.tokens.lock().get(&login.cluster_uid).cloned();
    let response = send(known).await?;
    // A call that fails before its first message has its status in the headers.
    let error = Status::from_header_map(response.headers());
    if !error.is_some_and(|error| needs_login(error.message())) {
        return Ok(response);
    }
    match login.renew_token().await {
        Ok(token) => send(Some(token)).await,
        Err(error) => {
            let message = format!("{USER_EMPTY}, and the login of root has failed: {error}");
            Ok(Status::unauthenticated(message).into_http())
        }
    }
}
