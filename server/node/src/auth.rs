//! Authentication and early permission checks at the client API. Requests that go through the log are checked again in
//! apply, by the user and the auth revision in the entry.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError, atomic::Ordering},
    time::{Duration, Instant, UNIX_EPOCH},
};

use anyhow::Context;
use api::{
    AuthBackend, Backend, Caller,
    backend::{AuthRequest, ReadPermit, WatchPermit},
};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use budget::Held;
use bytes::Bytes;
use config::{AuthToken, Config};
use oidc::Verifier;
use prost::Message;
use proto::etcdserverpb::{
    AuthUserAddRequest, AuthUserChangePasswordRequest, AuthenticateRequest,
    InternalAuthenticateRequest, InternalRaftRequest,
};
use rand::Rng;
use sha2::{Digest, Sha256};
use state::{
    Auth, AuthInfo, AuthReply, Error, Published, Reply, Tokens,
    auth::{ROOT, token_index},
    validate,
};
use tokio::time::sleep;
use tracing::{info, warn};

use super::{
    backend::{NodeBackend, POLL_INTERVAL, too_many_requests, trace_failure},
    shared::{Shared, Snapshot},
    signer::{self, Signer},
};

/// Number of random letters in a simple token, before its index.
const TOKEN_LETTERS: usize = 16;
/// Maximum password length for bcrypt, in bytes.
const MAX_PASSWORD_BYTES: usize = 72;
/// The log has this much of the name in a failed login, which any caller can choose.
const MAX_LOGGED_NAME_BYTES: usize = 256;
/// The valid bcrypt costs.
const BCRYPT_COSTS: std::ops::RangeInclusive<u32> = 4..=31;
/// The cost that etcd uses instead of an invalid one.
const DEFAULT_BCRYPT_COST: u32 = 10;
/// Bytes of a token's hash that identify it in the log, as in etcd.
const FINGERPRINT_BYTES: usize = 6;
/// The same invalid token is logged at most once in this interval.
const INVALID_TOKEN_LOG_INTERVAL: Duration = Duration::from_secs(60);
/// A request with an OIDC token is proposed again if users or roles change before it is applied, up to this many times.
const MAX_OIDC_PROPOSALS: usize = 8;

/// The kind of credential that identifies a caller.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CredentialKind {
    /// A simple token, a client certificate, or no credential.
    SimpleOrNone,
    /// A JWT that this cluster has issued. It carries the auth revision at which it was issued.
    ClusterJwt,
    /// The token of an OIDC issuer.
    Oidc,
}

/// Hashes passwords, and issues and verifies tokens.
pub(crate) struct Authenticator {
    /// The bcrypt cost. A hash takes two to the power of this many rounds.
    bcrypt_cost: u32,
    tokens: Arc<Mutex<Tokens>>,
    /// Issues and verifies JWTs, which replace simple tokens.
    signer: Option<Arc<Signer>>,
    /// Verifies the tokens of OIDC issuers, which are accepted in addition to etcd's own.
    oidc: Option<Arc<Verifier>>,
    /// The fingerprint of the last invalid token that was logged, and when it was logged.
    last_invalid_token: Mutex<Option<(String, Instant)>>,
}

impl Authenticator {
    /// Sets up password hashing and tokens as the flags configure them.
    ///
    /// # Errors
    /// The JWT keys or the OIDC file are unusable.
    pub fn from_config(config: &Config, tokens: Arc<Mutex<Tokens>>) -> anyhow::Result<Self> {
        let mut authenticator = Self::new(config.bcrypt_cost, tokens);
        authenticator.tokens().set_ttl(config.auth_token_ttl);
        if let AuthToken::Jwt(options) = &config.auth_token {
            let signer = Signer::load(options).context("--auth-token=jwt cannot be used")?;
            authenticator.signer = Some(Arc::new(signer));
        }
        authenticator.oidc =
            super::oidc::open(config).context("--cairn-oidc-file cannot be used")?;
        Ok(authenticator)
    }

    fn new(bcrypt_cost: u32, tokens: Arc<Mutex<Tokens>>) -> Self {
        let bcrypt_cost = if BCRYPT_COSTS.contains(&bcrypt_cost) {
            bcrypt_cost
        } else {
            let used = DEFAULT_BCRYPT_COST;
            warn!(
                given = bcrypt_cost,
                used, "invalid --bcrypt-cost; using the default"
            );
            used
        };
        Self {
            bcrypt_cost,
            tokens,
            signer: None,
            oidc: None,
            last_invalid_token: Mutex::default(),
        }
    }

    /// Logs an invalid token by its fingerprint, so that a reader of the log cannot use it.
    fn log_invalid_token(&self, token: &str) {
        let fingerprint = fingerprint(token);
        let mut last_invalid_token = self
            .last_invalid_token
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let is_recent_repeat = |(last_fingerprint, logged_at): &(String, Instant)| {
            *last_fingerprint == fingerprint && logged_at.elapsed() < INVALID_TOKEN_LOG_INTERVAL
        };
        if !last_invalid_token.as_ref().is_some_and(is_recent_repeat) {
            warn!("token-fingerprint" = fingerprint, "invalid auth token");
            *last_invalid_token = Some((fingerprint, Instant::now()));
        }
    }

    /// The JWT signer, if JWTs are configured.
    pub fn signer(&self) -> Option<&Arc<Signer>> {
        self.signer.as_ref()
    }

    /// The verifier of OIDC tokens, if OIDC is configured.
    pub fn oidc(&self) -> Option<&Arc<Verifier>> {
        self.oidc.as_ref()
    }

    /// The OIDC verifier, if OIDC is configured and `token` has the form of a JWT.
    fn oidc_verifier_for(&self, token: &str) -> Option<&Verifier> {
        self.oidc.as_deref().filter(|_| oidc::is_jwt(token))
    }

    pub fn simple_tokens(&self) -> &Mutex<Tokens> {
        &self.tokens
    }

    fn tokens(&self) -> MutexGuard<'_, Tokens> {
        self.tokens.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Hashes a password, and encodes the hash in base64, as raft entries store it.
    async fn hash_password(&self, thread: Held, password: String) -> Result<String, Error> {
        if password.len() > MAX_PASSWORD_BYTES {
            return Err(Error::PasswordTooLong);
        }
        let cost = self.bcrypt_cost;
        let hash = thread.spawn_blocking(move || hash_for_raft_entry(&password, cost));
        hash.await.map_err(|_| Error::Stopped)?.map_err(|error| {
            warn!(%error, "could not hash a password");
            Error::Stopped
        })
    }
}

/// Hashes a password on this thread, and encodes the hash in base64, as raft entries store it.
pub(super) fn hash_for_raft_entry(password: &str, cost: u32) -> Result<String, String> {
    let cost = Some(cost).filter(|cost| BCRYPT_COSTS.contains(cost));
    let hash = bcrypt::hash_with_result(password, cost.unwrap_or(DEFAULT_BCRYPT_COST))
        .map_err(|error| error.to_string())?;
    // Use the version prefix that Go writes. The hash is the same.
    Ok(STANDARD.encode(hash.format_for_version(bcrypt::Version::TwoA)))
}

/// The users and roles in the newest applied state.
fn auth_store(shared: &Shared) -> Arc<Auth> {
    Arc::clone(&shared.published.load().auth)
}

/// Waits until an entry is applied. The caller must set a timeout, because the index comes from a client's token and
/// may never be reached. This polls, because a waiter that is registered for such an index would leak.
async fn wait_for_entry(shared: &Shared, index: u64) {
    while shared.applied.load(Ordering::Acquire) < index {
        sleep(POLL_INTERVAL).await;
    }
}

impl NodeBackend {
    /// Whether authentication is enabled.
    pub(super) fn is_auth_enabled(&self) -> bool {
        self.shared().auth_enabled.load(Ordering::Relaxed)
    }

    /// The user of a call. `None` if authentication is disabled or the call has no credentials.
    ///
    /// # Errors
    /// `InvalidAuthToken`.
    pub(super) async fn identify(&self, caller: &Caller) -> Result<Option<AuthInfo>, Error> {
        if !self.is_auth_enabled() {
            return Ok(None);
        }
        let (user, _credential) = self.identify_with_credential_kind(caller).await?;
        Ok(user)
    }

    /// Like [`Self::identify`], and also returns the kind of credential.
    async fn identify_with_credential_kind(
        &self,
        caller: &Caller,
    ) -> Result<(Option<AuthInfo>, CredentialKind), Error> {
        if !self.is_auth_enabled() {
            return Ok((None, CredentialKind::SimpleOrNone));
        }

        let shared = self.shared();
        let user_named = |username: &str| AuthInfo {
            username: username.to_owned(),
            revision: auth_store(shared).revision(),
        };
        if caller.is_server() {
            // The server's own calls, such as lease expiries, act as root.
            return Ok((Some(user_named(ROOT)), CredentialKind::SimpleOrNone));
        }
        let Some(token) = caller.token() else {
            // Without a token, the common name of the client certificate names the user.
            return Ok((
                caller.common_name().map(user_named),
                CredentialKind::SimpleOrNone,
            ));
        };

        let signer = shared.authenticator.signer();
        if let Some(verifier) = shared.authenticator.oidc_verifier_for(token) {
            // Boxed, so that the futures of all other calls do not grow.
            match Box::pin(self.oidc_user(verifier, token)).await {
                Ok(user) => {
                    caller.record_user(&user.username);
                    return Ok((Some(user), CredentialKind::Oidc));
                }
                // No OIDC issuer matches, so the token may be one of etcd's own JWTs.
                Err(refusal) if signer.is_some() && refusal.is_of_no_issuer() => {}
                Err(refusal) => {
                    verifier.report(token, &refusal);
                    return Err(Error::InvalidAuthToken);
                }
            }
        }

        let user = self.user_of_cluster_token(token).await;
        if user == Err(Error::InvalidAuthToken) {
            shared.authenticator.log_invalid_token(token);
        }
        let credential = if signer.is_some() {
            CredentialKind::ClusterJwt
        } else {
            CredentialKind::SimpleOrNone
        };
        let user = user?;
        caller.record_user(&user.username);
        Ok((Some(user), credential))
    }

    /// The user of a token that this cluster has issued: a JWT or a simple token.
    async fn user_of_cluster_token(&self, token: &str) -> Result<AuthInfo, Error> {
        let shared = self.shared();
        if let Some(signer) = shared.authenticator.signer() {
            // A JWT carries its auth revision. After a later change the client needs a new token.
            let user = signer.user_of(token).ok_or(Error::InvalidAuthToken)?;
            // etcd does not ask for that revision where it checks the role root.
            let auth = auth_store(shared);
            let has_other_password = user.revision < auth.revision()
                && signer::password_claim(token)
                    .is_some_and(|claim| claim != password_fingerprint(&auth, &user.username));
            return if has_other_password {
                Err(Error::AuthOldRevision)
            } else {
                Ok(user)
            };
        }
        let index = token_index(token).ok_or(Error::InvalidAuthToken)?;
        // A standby or a superseded member knows only its own tokens, so waiting cannot help.
        if shared.site.is_alone() && index > shared.published.load().applied.index {
            return Err(Error::InvalidAuthToken);
        }
        // This member may lag behind the one that issued the token.
        if shared.applied.load(Ordering::Acquire) < index {
            Box::pin(self.catch_up_with_token(index)).await?;
        }

        // A token holds the index before the entry that creates it. If that index is the last applied one, the creating
        // entry is still missing.
        let may_lack_entry = shared.applied.load(Ordering::Acquire) == index;
        let find_user = || shared.authenticator.tokens().user_of(token, shared.now());
        let mut user = find_user();
        if user.is_none() && may_lack_entry {
            // Catch up and look again. Without a quorum, the token stays unknown.
            let _ = Box::pin(self.wait_linearizable()).await;
            user = find_user();
        }
        Ok(AuthInfo {
            username: user.ok_or(Error::InvalidAuthToken)?,
            revision: auth_store(shared).revision(),
        })
    }

    /// Waits for the entry at `index`, or for all that the cluster has. A token from before a restore is far ahead of the
    /// log. A client that times out before its refusal would never log in again.
    async fn catch_up_with_token(&self, index: u64) -> Result<(), Error> {
        let shared = self.shared();
        tokio::select! {
            () = wait_for_entry(shared, index) => Ok(()),
            Ok(()) = self.wait_linearizable() => Ok(()),
            () = sleep(shared.settings.request_timeout()) => Err(Error::InvalidAuthToken),
        }
    }

    /// Checks a caller's permission against a state, and returns that state for the read.
    ///
    /// # Errors
    /// The error of `check`, or `InvalidAuthToken`.
    pub(super) async fn check_permission(
        &self,
        caller: &Caller,
        check: impl FnOnce(&Published<Snapshot>, &AuthInfo) -> Result<(), Error>,
    ) -> Result<Arc<Published<Snapshot>>, Error> {
        if !self.is_auth_enabled() {
            return Ok(self.shared().published.load_full());
        }
        let (user, credential) = self.identify_with_credential_kind(caller).await?;
        let published = self.shared().published.load_full();
        let mut user = user.unwrap_or_default();
        let is_anonymous = user == AuthInfo::default();
        if !is_anonymous && credential != CredentialKind::ClusterJwt {
            // Only this cluster's JWTs are bound to an auth revision. Any other user is checked at the current one.
            user.revision = published.auth.revision();
        }
        check(&published, &user)?;
        Ok(published)
    }

    /// Checks a caller's permission for each key of the leases. Root needs none. The returned permit has the auth
    /// revision of the check, or `None` if authentication is disabled.
    pub(super) async fn check_lease_key_permissions(
        &self,
        caller: &Caller,
        leases: &[i64],
        access: state::Access,
    ) -> Result<ReadPermit, Error> {
        if !self.is_auth_enabled() {
            return Ok(ReadPermit(None));
        }
        self.require_user(caller).await?;
        let check = |published: &Published<Snapshot>, user: &AuthInfo| {
            let next_key = |lease, from: &[u8]| {
                self.map_store_error(published.view.next_lease_key(lease, from))
            };
            leases
                .iter()
                .try_for_each(|lease| published.auth.check_lease(user, *lease, access, &next_key))
        };
        let published = self.check_permission(caller, check).await?;
        Ok(ReadPermit(Some(published.auth.revision())))
    }

    /// Proposes a caller's request and waits until it is applied.
    pub(super) fn propose_as_caller(
        &self,
        caller: &Caller,
        request: InternalRaftRequest,
    ) -> impl Future<Output = Result<Reply, Error>> + Send {
        let request = Box::new(request);
        async move {
            self.check_apply_backlog(&request).map_err(trace_failure)?;
            let (user, credential) = self.identify_with_credential_kind(caller).await?;
            let user = user.unwrap_or_default();
            if self.is_auth_enabled() && self.find_refusal(&user, &request).is_some() {
                Box::pin(self.confirm_refusal(caller, &user, credential, &request)).await?;
            }
            if credential == CredentialKind::Oidc {
                return Box::pin(self.propose_at_current_revision(caller, user, request)).await;
            }
            self.propose_as_user(caller.client(), user, request).await
        }
    }

    /// The error with which apply would refuse a request in this member's state. Apply has the last word on the rest.
    fn find_refusal(&self, user: &AuthInfo, request: &InternalRaftRequest) -> Option<Error> {
        let published = self.shared().published.load();
        let auth = &published.auth;
        let checked = auth.check_admin_request(user, request);
        let next_key =
            |lease, from: &[u8]| self.map_store_error(published.view.next_lease_key(lease, from));
        checked
            .and_then(|()| auth.check(user, request, &next_key))
            .err()
    }

    /// Keeps a refused request out of the log, and so out of all backups. This member may lack the entry that permits it.
    async fn confirm_refusal(
        &self,
        caller: &Caller,
        user: &AuthInfo,
        credential: CredentialKind,
        request: &InternalRaftRequest,
    ) -> Result<(), Error> {
        if self.shared().site.check_primary().is_err() {
            return Ok(());
        }
        validate::check_request(request)?;
        if request.encoded_len() > self.shared().settings.max_request_bytes {
            return Err(Error::RequestTooLarge);
        }
        let _budget_hold = self
            .shared()
            .budget
            .hold_request(caller.client(), request.encoded_len());
        self.wait_linearizable().await?;
        let alarm = state::find_blocking_alarm(&self.shared().published.load().alarms, request);
        match self.find_refusal(user, request) {
            // The token of an OIDC issuer stays valid, so its request is repeated at the current revision.
            Some(Error::AuthOldRevision) if credential == CredentialKind::Oidc => Ok(()),
            Some(refusal) => Err(alarm.unwrap_or(refusal)),
            None => Ok(()),
        }
    }

    /// Proposes a request, and again if users or roles changed before it was applied, which leaves it without effect.
    /// The server must retry, because etcd's clients do that only if they have a password. The token is still valid.
    async fn propose_at_current_revision(
        &self,
        caller: &Caller,
        mut user: AuthInfo,
        request: Box<InternalRaftRequest>,
    ) -> Result<Reply, Error> {
        for _ in 1..MAX_OIDC_PROPOSALS {
            match self
                .propose_as_user(caller.client(), user, request.clone())
                .await
            {
                Err(Error::AuthOldRevision) => {}
                outcome => return outcome,
            }
            user = self.identify(caller).await?.unwrap_or_default();
        }
        // The last attempt returns any error.
        self.propose_as_user(caller.client(), user, request).await
    }

    /// Waits until a caller may hash a password. Its request counts meanwhile.
    async fn take_password_thread(
        &self,
        caller: &Caller,
        request: &impl Message,
    ) -> Result<Held, Error> {
        let budget = &self.shared().budget;
        let _request = budget.hold_request(caller.client(), request.encoded_len());
        let thread = budget.take_password_thread(caller.client());
        thread.await.map_err(too_many_requests)
    }

    /// Replaces the password by its hash, because only the hash may go into the raft log.
    async fn hash_new_password(
        &self,
        caller: &Caller,
        mut request: AuthUserAddRequest,
    ) -> Result<AuthUserAddRequest, Error> {
        if !request.options.is_some_and(|options| options.no_password) {
            let thread = self.take_password_thread(caller, &request).await?;
            let password = std::mem::take(&mut request.password);
            request.hashed_password = self
                .shared()
                .authenticator
                .hash_password(thread, password)
                .await?;
        }
        Ok(request)
    }

    async fn hash_changed_password(
        &self,
        caller: &Caller,
        mut request: AuthUserChangePasswordRequest,
    ) -> Result<AuthUserChangePasswordRequest, Error> {
        if !request.password.is_empty() {
            let thread = self.take_password_thread(caller, &request).await?;
            let password = std::mem::take(&mut request.password);
            request.hashed_password = self
                .shared()
                .authenticator
                .hash_password(thread, password)
                .await?;
        }
        Ok(request)
    }

    /// Checks a password and issues a token. A simple token is replicated to all members. A JWT is self-contained.
    async fn authenticate(
        &self,
        caller: &Caller,
        request: AuthenticateRequest,
    ) -> Result<AuthReply, Error> {
        let site = &self.shared().site;
        if !site.is_standby && !site.is_superseded() {
            self.wait_linearizable().await?;
        }
        // A client may send an OIDC token as its password. A signed token is longer than any valid password, so a real
        // password is never mistaken for one.
        if request.password.len() > MAX_PASSWORD_BYTES
            && self.is_auth_enabled()
            && let Some(verifier) = self
                .shared()
                .authenticator
                .oidc_verifier_for(&request.password)
        {
            return Box::pin(self.authenticate_by_token(verifier, request)).await;
        }

        // Repeat the login if users or roles change while the password is checked.
        loop {
            let checked_revision = self.check_password(caller, &request).await?;
            caller.record_user(&request.name);
            let proposal = InternalRaftRequest {
                authenticate: Some(InternalAuthenticateRequest {
                    name: request.name.clone(),
                    simple_token: match self.shared().authenticator.signer() {
                        // With JWTs, the members store no token.
                        Some(_) => String::new(),
                        None => random_token_prefix(),
                    },
                    ..InternalAuthenticateRequest::default()
                }),
                ..InternalRaftRequest::default()
            };
            let reply = auth_reply(self.propose(proposal).await?)?;
            let auth = auth_store(self.shared());
            if checked_revision == auth.revision() {
                return self.add_jwt(&auth, &request.name, reply);
            }
            // The password may have been changed between the check and the entry.
            info!("users or roles were changed meanwhile; checking the password again");
        }
    }

    /// Adds a JWT to the reply, if JWTs are configured.
    fn add_jwt(&self, auth: &Auth, user: &str, mut reply: AuthReply) -> Result<AuthReply, Error> {
        if let (Some(signer), AuthReply::Authenticated(response, revision)) =
            (self.shared().authenticator.signer(), &mut reply)
        {
            let now = UNIX_EPOCH.elapsed().unwrap_or_default();
            let token = signer.sign(
                user,
                *revision,
                Some(&password_fingerprint(auth, user)),
                now,
            );
            response.token = token.ok_or(Error::VerifyOnly)?;
        }
        Ok(reply)
    }

    /// Checks a password. Returns the auth revision at which it was correct.
    async fn check_password(
        &self,
        caller: &Caller,
        request: &AuthenticateRequest,
    ) -> Result<u64, Error> {
        let thread = self.take_password_thread(caller, request).await?;
        let authenticator = &self.shared().authenticator;
        let auth = auth_store(self.shared());
        let stored_hash_and_revision = auth.password_of(&request.name);
        // Return other errors at once. These two reveal something about the user, so they are returned only after
        // bcrypt has run, and take as long as a wrong password.
        if let Err(error) = &stored_hash_and_revision
            && !matches!(error, Error::AuthFailed | Error::NoPasswordUser)
        {
            return Err(*error);
        }

        let user_hash = stored_hash_and_revision
            .as_ref()
            .map(|(hash, _)| hash.clone())
            .ok()
            .filter(|hash| !hash.is_empty());
        let has_password = user_hash.is_some();
        // If the user has no password, check another user's hash. Otherwise the timing would reveal which users exist.
        let hash = user_hash.or_else(|| auth.decoy_password_hash(&request.name));

        let (password, cost) = (request.password.clone(), authenticator.bcrypt_cost);
        let verification = thread.spawn_blocking(move || match hash {
            Some(hash) => matches_hash(&hash, &password),
            None => {
                // The store has no hash to use as a decoy. Hashing the password takes as long as checking it.
                drop(bcrypt::hash(password, cost));
                false
            }
        });

        let is_correct = verification.await.map_err(|_| Error::Stopped)? && has_password;
        let outcome = stored_hash_and_revision.and_then(|(_, revision)| {
            if is_correct {
                Ok(revision)
            } else {
                Err(Error::AuthFailed)
            }
        });
        if let Err(Error::AuthFailed | Error::NoPasswordUser) = outcome {
            let user = &request.name[..request.name.floor_char_boundary(MAX_LOGGED_NAME_BYTES)];
            warn!(user, "invalid authentication was requested");
        }
        outcome
    }
}

impl AuthBackend for NodeBackend {
    async fn permit_read(
        &self,
        caller: &Caller,
        key: &[u8],
        range_end: &[u8],
    ) -> Result<ReadPermit, Error> {
        if !self.is_auth_enabled() {
            return Ok(ReadPermit(None));
        }
        let check = |published: &Published<Snapshot>, user: &AuthInfo| {
            published.auth.check_read(user, key, range_end)
        };
        let published = self.check_permission(caller, check).await?;
        Ok(ReadPermit(Some(published.auth.revision())))
    }

    async fn permit_watch(
        &self,
        caller: &Caller,
        key: &[u8],
        range_end: &[u8],
    ) -> Result<WatchPermit, Error> {
        let mut permit = WatchPermit::default();
        let check = |published: &Published<Snapshot>, user: &AuthInfo| {
            let auth = &published.auth;
            auth.check_read(user, key, range_end)?;
            // The permit names the user, so that the watch can be checked again after a change of users or roles.
            permit.user = auth.is_enabled().then(|| user.username.as_str().into());
            permit.password_hash = auth.password_hash(&user.username).cloned();
            Ok(())
        };
        self.check_permission(caller, check).await?;

        // This second look also shows that the token belongs to that very hash.
        let (_, credential) = self.identify_with_credential_kind(caller).await?;
        if caller.token().is_none() || credential == CredentialKind::Oidc {
            permit.password_hash = None;
        }
        Ok(permit)
    }

    fn recheck_permit(&self, permit: ReadPermit) -> Result<(), Error> {
        let ReadPermit(checked_auth_revision) = permit;
        match checked_auth_revision {
            Some(revision) if revision != auth_store(self.shared()).revision() => {
                Err(Error::AuthOldRevision)
            }
            _ => Ok(()),
        }
    }

    async fn require_user(&self, caller: &Caller) -> Result<(), Error> {
        if !self.is_auth_enabled() {
            return Ok(());
        }
        let user = self.identify(caller).await?;
        user.map(|_| ()).ok_or(Error::UserEmpty)
    }

    async fn require_root(&self, caller: &Caller) -> Result<(), Error> {
        let check =
            |published: &Published<Snapshot>, user: &AuthInfo| published.auth.check_admin(user);
        self.check_permission(caller, check).await.map(|_| ())
    }

    async fn auth(&self, caller: &Caller, request: AuthRequest) -> Result<AuthReply, Error> {
        let mut proposal = InternalRaftRequest::default();
        match request {
            AuthRequest::Authenticate(request) => return self.authenticate(caller, request).await,
            AuthRequest::UserAdd(request) => {
                proposal.auth_user_add = Some(self.hash_new_password(caller, request).await?)
            }
            AuthRequest::UserChangePassword(request) => {
                proposal.auth_user_change_password =
                    Some(self.hash_changed_password(caller, request).await?);
            }
            AuthRequest::Enable => proposal.auth_enable = Some(Default::default()),
            AuthRequest::Disable => proposal.auth_disable = Some(Default::default()),
            AuthRequest::Status => proposal.auth_status = Some(Default::default()),
            AuthRequest::UserGet(request) => proposal.auth_user_get = Some(request),
            AuthRequest::UserList => proposal.auth_user_list = Some(Default::default()),
            AuthRequest::UserDelete(request) => proposal.auth_user_delete = Some(request),
            AuthRequest::UserGrantRole(request) => proposal.auth_user_grant_role = Some(request),
            AuthRequest::UserRevokeRole(request) => proposal.auth_user_revoke_role = Some(request),
            AuthRequest::RoleAdd(request) => proposal.auth_role_add = Some(request),
            AuthRequest::RoleGet(request) => proposal.auth_role_get = Some(request),
            AuthRequest::RoleList => proposal.auth_role_list = Some(Default::default()),
            AuthRequest::RoleDelete(request) => proposal.auth_role_delete = Some(request),
            AuthRequest::RoleGrantPermission(request) => {
                proposal.auth_role_grant_permission = Some(request);
            }
            AuthRequest::RoleRevokePermission(request) => {
                proposal.auth_role_revoke_permission = Some(request);
            }
        }
        auth_reply(self.propose_as_caller(caller, proposal).await?)
    }
}

/// Whether a password matches a hash. A damaged or empty hash matches none.
fn matches_hash(hash: &Bytes, password: &str) -> bool {
    let hash = std::str::from_utf8(hash).unwrap_or_default();
    bcrypt::verify(password, hash).unwrap_or(false)
}

/// Identifies a token in the log, the same way as etcd.
fn fingerprint(token: impl AsRef<[u8]>) -> String {
    Sha256::digest(token)
        .iter()
        .take(FINGERPRINT_BYTES)
        .map(|byte| format!("{byte:02x}"))
        .collect()
}

/// Tells one password of a user from the next. Without the salt of the stored hash, it reveals nothing.
fn password_fingerprint(auth: &Auth, user: &str) -> String {
    auth.password_hash(user)
        .map(fingerprint)
        .unwrap_or_default()
}

/// The random part of a simple token.
fn random_token_prefix() -> String {
    const LETTERS: &[u8] = b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";
    let mut random = rand::rng();
    let letter = |_| char::from(LETTERS[random.random_range(..LETTERS.len())]);
    (0..TOKEN_LETTERS).map(letter).collect()
}

fn auth_reply(reply: Reply) -> Result<AuthReply, Error> {
    match reply {
        Reply::Auth(reply) => Ok(reply),
        // Cannot happen while request IDs are unique. `Stopped` reports to the client that the outcome is unknown.
        _ => Err(Error::Stopped),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn hashes_from_go_are_verified() {
        let assert_match = |hash: &'static str, password: &str, matches: bool| {
            assert_eq!(matches_hash(&hash.into(), password), matches, "{hash}");
        };
        // Hashes from golang.org/x/crypto/bcrypt, which etcd uses. The arguments are (hash, password, matches).
        let hash_of_secret = "$2a$04$.Pcf/Xfr0FnVCotX7IdJxuo3ImZhhu5WY0g8wxtd/YH3SsgJ2J71.";
        assert_match(hash_of_secret, "secret", true);
        assert_match(hash_of_secret, "secret2", false);
        assert_match(hash_of_secret, "", false);
        let hash_of_empty = "$2a$04$KOPr2EzIHQd9EoLs3RCPK.Y8YbWOCwBXetmKNVZy9avVXTzpGbm0y";
        assert_match(hash_of_empty, "", true);
        assert_match(hash_of_empty, " ", false);
        let hash_of_non_ascii = "$2a$04$CR7omnEPe7acKqD6vZnlOu2rDxzj7XfBPj3tcn12p7Qk.Yz3MQf7q";
        assert_match(hash_of_non_ascii, "p\u{e4}ss\u{e9}\u{2603}", true);
        let hash_of_longest = "$2a$04$s/9vLqM0Yr3vA4uS0Q/lNOIG2JuK5boMotZkLLAjvjkDNpjNFjJZ2";
        assert_match(hash_of_longest, &"x".repeat(72), true);
        assert_match(hash_of_longest, &"x".repeat(71), false);
        // An empty or malformed hash matches no password.
        assert_match("", "", false);
        assert_match("ann", "ann", false);
    }

    #[tokio::test]
    async fn password_hash_has_go_format() {
        let lowest_cost = 4;
        let authenticator = Authenticator::new(lowest_cost, Arc::default());
        let budget = budget::Budget::unlimited();
        let thread = async || {
            budget
                .take_password_thread(budget::Client::SERVER)
                .await
                .unwrap()
        };
        let base64_hash = authenticator
            .hash_password(thread().await, "secret".to_owned())
            .await
            .unwrap();
        let hash = Bytes::from(STANDARD.decode(base64_hash).unwrap());
        assert!(hash.starts_with(b"$2a$04$"));
        assert!(matches_hash(&hash, "secret") && !matches_hash(&hash, "secre"));
        // bcrypt accepts at most 72 bytes.
        let too_long = authenticator
            .hash_password(thread().await, "x".repeat(73))
            .await;
        assert_eq!(too_long, Err(Error::PasswordTooLong));
        // An invalid cost is replaced by etcd's default, 10.
        assert_eq!(
            Authenticator::new(lowest_cost - 1, Arc::default()).bcrypt_cost,
            10
        );
    }

    #[test]
    fn token_fingerprint_matches_etcd() {
        // The first six bytes of the SHA-256 of "abc".
        assert_eq!(fingerprint("abc"), "ba7816bf8f01");
    }

    #[test]
    fn simple_tokens_are_random_letters() {
        let (a, b) = (random_token_prefix(), random_token_prefix());
        assert!(a.len() == TOKEN_LETTERS && a.bytes().all(|c| c.is_ascii_alphabetic()));
        assert_ne!(a, b);
    }
}
