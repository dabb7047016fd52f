//! The only place where a request gets its identity, and with it the etcd user that its calls run as.

use std::{
    collections::HashMap,
    sync::Arc,
    time::{Duration, Instant},
};

use base64::{Engine, prelude::BASE64_STANDARD};
use client::{Failover, Login};
use http::{HeaderMap, header::AUTHORIZATION};
use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use tokio::sync::Semaphore;
use tonic::Status;
use tracing::warn;

use crate::{
    error::{Code, Error, Result},
    limits::{MAX_CACHED_LOGINS, MAX_PASSWORD_CHECKS},
    oauth::OAuth,
    roles::{Permissions, Roles},
};

/// How long a successful password check is cached. The store still checks the auth token of each call.
const LOGIN_LIFETIME: Duration = Duration::from_secs(60);
/// The principal of a caller on this machine.
const LOCAL: &str = "local";
/// Maximum length of a user name in the log.
const MAX_LOGGED_CHARS: usize = 100;

/// The minimum credentials that an HTTP request must have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Required {
    /// The secret of the user that started the server, or an etcd user.
    Secret,
    /// A verified client certificate, or an etcd user.
    Certificate,
    /// The name and password of an etcd user, or a bearer token if OAuth is configured.
    User,
    /// A bearer token. Passwords are refused.
    Token,
}

/// The sender of a request.
#[derive(Clone)]
pub(crate) struct Identity {
    /// Names the caller, such as `user:NAME`. It separates the idempotency keys of different callers.
    pub principal: String,
    /// The etcd user that calls run as.
    pub login: Option<Arc<Login>>,
    /// The user in the request's bearer token, or the name in its certificate. The store authorizes only `login`.
    pub on_behalf_of: Option<Arc<str>>,
    /// Distinguishes stdio clients, which all have the same `principal`.
    pub caller_id: Option<String>,
    /// What the roles of the token's groups allow; `None` if the caller may do all that `login` may.
    pub permissions: Option<Permissions>,
}

impl Identity {
    /// Names the caller as the owner of claims. Two agents that run the same prompt choose the same holder and the same
    /// idempotency key, so over stdio the caller ID separates them.
    pub fn owner(&self) -> String {
        match &self.caller_id {
            Some(id) => format!("stdio:{id}"),
            None => self.principal.clone(),
        }
    }

    /// Whether all callers on this machine share this identity.
    pub fn is_anonymous(&self) -> bool {
        self.owner() == LOCAL
    }
}

/// Cached logins by the SHA-256 of their credentials, each with the time when its password was verified.
type Logins = HashMap<[u8; 32], (Instant, Arc<Login>)>;

/// Identifies callers.
pub(crate) struct Authenticator {
    server_login: Option<Arc<Login>>,
    logins: Mutex<Logins>,
    roles: Roles,
    /// Limits the number of concurrent password checks.
    password_checks: Semaphore,
}

impl Authenticator {
    /// `server_login` is the etcd user for callers that send no name and password.
    pub fn new(server_login: Option<Login>) -> Self {
        Self {
            server_login: server_login.map(Arc::new),
            logins: Mutex::default(),
            roles: Roles::default(),
            password_checks: Semaphore::new(MAX_PASSWORD_CHECKS),
        }
    }

    /// The identity of a caller on this machine: over stdio, or with the secret.
    pub fn local(&self) -> Identity {
        Identity {
            principal: LOCAL.to_owned(),
            permissions: None,
            login: self.server_login.clone(),
            on_behalf_of: None,
            caller_id: None,
        }
    }

    /// Identifies an HTTP request. `common_name` is the common name of its verified client certificate.
    pub async fn identify(
        &self,
        store: &Failover,
        required: Required,
        oauth: Option<&OAuth>,
        headers: &HeaderMap,
        common_name: Option<String>,
        has_secret: bool,
    ) -> Result<Identity> {
        if has_secret {
            return Ok(self.local());
        }
        let unauthenticated = |message| {
            let advice = match oauth {
                Some(_) => {
                    "Send an access token: 'Authorization: Bearer TOKEN'. The header WWW-Authenticate leads to its issuers."
                }
                None if required == Required::Secret => {
                    "Send this server's secret: 'Authorization: Bearer SECRET'. The log of this server names the file that has it."
                }
                None => {
                    "Send the name and password of an etcd user: 'Authorization: Basic' and NAME:PASSWORD in base64."
                }
            };
            Error::new(Code::Unauthenticated, message, advice)
        };

        if let Some(header) = headers.get(AUTHORIZATION) {
            if let (Some(oauth), Some(token)) = (oauth, parse_bearer(header.as_bytes())) {
                let (user, roles) = oauth.authorize_token(token).await?;
                let permissions = match roles {
                    Some(roles) => Some(
                        self.roles
                            .permissions(store, self.server_login.as_deref(), &roles)
                            .await?,
                    ),
                    None => None,
                };
                return Ok(Identity {
                    permissions,
                    principal: format!("token:{user}"),
                    on_behalf_of: Some(user),
                    ..self.local()
                });
            }
            if required == Required::Token {
                return Err(unauthenticated(
                    "the Authorization header has no Bearer token",
                ));
            }
            let (name, password) = parse_basic(header.as_bytes()).ok_or_else(|| {
                unauthenticated(match required {
                    Required::Secret => {
                        "the Authorization header does not have this server's secret"
                    }
                    _ => "the Authorization header has no Basic credentials",
                })
            })?;
            return Ok(Identity {
                principal: format!("user:{name}"),
                login: Some(self.log_in(store, name, password).await?),
                ..self.local()
            });
        }

        // Without an Authorization header, only a client certificate can identify the caller.
        match (required, common_name) {
            (Required::Certificate, Some(name)) => Ok(Identity {
                principal: format!("certificate:{name}"),
                on_behalf_of: Some(name.into()),
                ..self.local()
            }),
            _ => Err(unauthenticated("the request has no credentials")),
        }
    }

    /// Checks a password with the store, unless a recent check is cached.
    async fn log_in(&self, store: &Failover, name: String, password: String) -> Result<Arc<Login>> {
        // A name from Basic credentials has no colon, so different credentials never join to the same text.
        let digest: [u8; 32] = Sha256::digest(format!("{name}:{password}")).into();
        let find_cached_login = || {
            let (checked_at, login) = self.logins.lock().get(&digest).cloned()?;
            (checked_at.elapsed() < LOGIN_LIFETIME).then_some(login)
        };
        if let Some(login) = find_cached_login() {
            return Ok(login);
        }

        let _permit = self.password_checks.acquire().await;
        // A concurrent request may have checked the same password meanwhile.
        if let Some(login) = find_cached_login() {
            return Ok(login);
        }
        let login = Arc::new(Login::for_caller(name.clone(), password));
        if let Err(status) = store.log_in(&login).await {
            return Err(refuse_login(&name, &status));
        }

        let mut logins = self.logins.lock();
        logins.retain(|_, (checked_at, _)| checked_at.elapsed() < LOGIN_LIFETIME);
        if logins.len() < MAX_CACHED_LOGINS {
            logins.insert(digest, (Instant::now(), Arc::clone(&login)));
        }
        Ok(login)
    }
}

/// Logs why a login failed, and returns a generic error. The caller is not authenticated, so it must learn neither the
/// store's endpoints nor whether the store has authentication enabled.
fn refuse_login(name: &str, status: &Status) -> Error {
    let user: String = name.chars().take(MAX_LOGGED_CHARS).collect();
    warn!(user, error = status.message(), "a login failed");
    match status.code() {
        tonic::Code::Unavailable | tonic::Code::ResourceExhausted => {
            Error::busy("the store cannot check the password now")
        }
        _ => Error::new(
            Code::Unauthenticated,
            "authentication failed",
            "Check the name and password of the etcd user. The log of this server has the reason.",
        ),
    }
}

/// The token in an `Authorization` header (RFC 6750).
pub fn parse_bearer(header: &[u8]) -> Option<&str> {
    let (scheme, token) = str::from_utf8(header).ok()?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
}

/// The name and password in an `Authorization` header (RFC 7617).
pub(crate) fn parse_basic(header: &[u8]) -> Option<(String, String)> {
    let (scheme, encoded) = str::from_utf8(header).ok()?.split_once(' ')?;
    if !scheme.eq_ignore_ascii_case("basic") {
        return None;
    }
    let decoded = String::from_utf8(BASE64_STANDARD.decode(encoded.trim()).ok()?).ok()?;
    let (name, password) = decoded.split_once(':')?;
    Some((name.to_owned(), password.to_owned()))
}
