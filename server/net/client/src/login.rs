//! A user's auth token, and when it is replaced.

use config::{Client, Credentials};
use parking_lot::Mutex;
use proto::{
    errors::{AUTH_NOT_ENABLED, INVALID_TOKEN, NO_COPY, needs_login},
    etcdserverpb::{AuthenticateRequest, auth_client::AuthClient},
};
use tonic::{
    Request, Status,
    metadata::{Ascii, MetadataValue},
    transport::Channel,
};

/// An auth token, as requests carry it.
pub type Token = MetadataValue<Ascii>;

/// Returns a password that may have changed, or `None` if it cannot be read now.
pub(crate) type PasswordSource = Box<dyn Fn() -> Option<String> + Send + Sync>;

/// An etcd user, and its current auth token.
pub struct Login {
    /// The name and password. `None` if only a token was configured, which then cannot be replaced when it expires.
    credentials: Option<(String, String)>,
    pub(crate) password_source: Option<PasswordSource>,
    /// Whether requests continue without a token while the store has authentication disabled.
    allows_disabled_auth: bool,
    token: Mutex<Option<Token>>,
}

impl Login {
    /// The user that the client flags name, if they name one.
    ///
    /// # Errors
    /// The token cannot be sent as metadata.
    pub fn from_settings(settings: &Client) -> anyhow::Result<Option<Self>> {
        Ok(match settings.credentials.clone() {
            Some(Credentials::Password { name, password }) => {
                Some(Self::of_program(name, password))
            }
            Some(Credentials::Token(token)) => Some(Self::of_token(token.parse()?)),
            None => None,
        })
    }

    /// The user of the program itself. While the store has authentication disabled, requests are sent without a token.
    pub fn of_program(name: String, password: String) -> Self {
        Self {
            allows_disabled_auth: true,
            ..Self::for_caller(name, password)
        }
    }

    /// A token that the program was given for its own user.
    pub fn of_token(token: MetadataValue<Ascii>) -> Self {
        Self {
            credentials: None,
            password_source: None,
            allows_disabled_auth: false,
            token: Mutex::new(Some(token)),
        }
    }

    /// A caller's user. A store with authentication disabled cannot check the password, so the login fails there.
    pub fn for_caller(name: String, password: String) -> Self {
        Self {
            credentials: Some((name, password)),
            password_source: None,
            allows_disabled_auth: false,
            token: Mutex::default(),
        }
    }

    /// The configured token, or that of the last login.
    pub(crate) fn token(&self) -> Option<Token> {
        self.token.lock().clone()
    }

    pub(crate) fn has_password(&self) -> bool {
        self.credentials.is_some()
    }

    /// Logs in with the request that `to_request` makes, and caches the token. Returns `None` if the login is optional
    /// and authentication is disabled.
    ///
    /// # Errors
    /// There is no password, or the call fails.
    pub async fn fetch_token(
        &self,
        channel: Channel,
        to_request: impl Fn(AuthenticateRequest) -> Request<AuthenticateRequest>,
    ) -> Result<Option<Token>, Status> {
        let Some((name, password)) = self.credentials.clone() else {
            return Err(Status::unauthenticated(INVALID_TOKEN));
        };
        let current = self.password_source.as_ref().and_then(|read| read());
        let password = current.unwrap_or(password);
        let oddity = find_oddity(&password).filter(|_| self.password_source.is_some());
        let request = to_request(AuthenticateRequest { name, password });
        let token = match AuthClient::new(channel).authenticate(request).await {
            Ok(response) => {
                let token = response.into_inner().token.parse();
                Some(token.map_err(|_| Status::data_loss("the auth token is not ASCII"))?)
            }
            Err(status)
                if self.allows_disabled_auth && status.message().contains(AUTH_NOT_ENABLED) =>
            {
                None
            }
            // The other members may still know the cached token.
            Err(status) if self.allows_disabled_auth && status.message().contains(NO_COPY) => {
                return Ok(None);
            }
            Err(status) => {
                return Err(
                    match oddity.filter(|_| status.message().contains("authentication failed")) {
                        Some(oddity) => Status::new(
                            status.code(),
                            format!("{}: the password file {oddity}", status.message()),
                        ),
                        None => status,
                    },
                );
            }
        };
        self.token.lock().clone_from(&token);
        Ok(token)
    }

    /// Makes a call with the cached token. If that is missing or stale, awaits `new_token` and calls with its result.
    ///
    /// # Errors
    /// The login or the last call fails.
    pub async fn call<T, F: Future<Output = Result<T, Status>>>(
        &self,
        new_token: impl Future<Output = Result<Option<Token>, Status>>,
        call: impl Fn(Option<Token>) -> F,
    ) -> Result<T, Status> {
        if let Some(token) = self.token() {
            match call(Some(token)).await {
                Err(status) if needs_login(status.message()) => {}
                response => return response,
            }
        }
        call(new_token.await?).await
    }
}

/// A request that carries the token, if there is one.
pub fn with_token<T>(token: Option<Token>, request: T) -> Request<T> {
    let mut request = Request::new(request);
    if let Some(token) = token {
        request.metadata_mut().insert("token", token);
    }
    request
}

/// What a person does not see in a file with this password. Such a password may be right, so it is tried as it is.
fn find_oddity(password: &str) -> Option<&'static str> {
    match password {
        "" => Some("is empty"),
        _ if password.trim() != password => {
            Some("begins or ends with a space, which counts as part of the password")
        }
        _ => password
            .contains('\n')
            .then_some("has several lines, which all count as the password"),
    }
}
