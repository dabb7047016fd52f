//! Authentication and early permission checks at the client API. Requests that go through the log are checked again in
//! apply, by the user and the auth revision in the entry.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError, atomic::Ordering},
    time::{Duration, Instant, UNIX_EPOCH},
};

use anyhow::Context;
use api::{
    Backend, Caller, Permissions,
    backend::{AuthRequest, ReadPermit, WatchPermit},
};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use config::{AuthToken, Config};
use oidc::Verifier;
use proto::etcdserverpb::{
    AuthUserAddRequest, AuthUserChangePasswordRequest, AuthenticateRequest,
    InternalAuthenticateRequest, InternalRaftRequest,
};
use rand::Rng;
use sha2::{Digest, Sha256};
use state::{
    Auth, AuthInfo, AuthReply, Error, Published, Reply, Tokens,
    auth::{ROOT, token_index},
};
use tokio::{
    sync::Semaphore,
    time::{sleep, timeout},
};
use tracing::{info, warn};

use super::{
    backend::{NodeBackend, POLL_INTERVAL, trace_failure},
    shared::{Shared, Snapshot},
    signer::Signer,
};

/// Number of random letters in a simple token, before its index.
const TOKEN_LETTERS: usize = 16;
/// Maximum password length for bcrypt, in bytes.
const MAX_PASSWORD_BYTES: usize = 72;
/// The valid bcrypt costs.
const BCRYPT_COSTS: std::ops::RangeInclusive<u32> = 4..=31;
/// The cost that etcd uses instead of an invalid one.
const DEFAULT_BCRYPT_COST: u32 = 10;
/// Bytes of a token's hash that identify it in the log, as in etcd.
const FINGERPRINT_BYTES: usize = 6;
/// The same invalid token is logged at most once in this interval.
const INVALID_TOKEN_LOG_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of times that a request with an OIDC token is proposed, while users or roles keep changing.
const MAX_OIDC_PROPOSALS: usize = 8;

/// How a caller has proved its user.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Proof {
    /// By a simple token, a certificate, or not at all.
    Plain,
    /// By one of etcd's own JWTs. It carries the auth revision at which it was issued.
    OwnJwt,
    /// By the token of an OIDC issuer.
    Oidc,
}

/// Hashes passwords and issues tokens.
pub(crate) struct Access {
    /// The work of a hash is two to the power of this.
    bcrypt_cost: u32,
    /// Limits concurrent hashes, because each occupies a core for some time.
    hashes: Semaphore,
    tokens: Arc<Mutex<Tokens>>,
    /// Issues and verifies JWTs, which replace simple tokens.
    signer: Option<Arc<Signer>>,
    /// Verifies the tokens of OIDC issuers, which are accepted besides.
    oidc: Option<Arc<Verifier>>,
    /// The last invalid token that was logged, by its fingerprint.
    logged: Mutex<Option<(String, Instant)>>,
}

impl Access {
    /// Builds it from the flags.
    ///
    /// # Errors
    /// The JWT keys or the OIDC file are unusable.
    pub fn from_config(config: &Config, tokens: Arc<Mutex<Tokens>>) -> anyhow::Result<Self> {
        let mut access = Self::new(config.bcrypt_cost, tokens);
        access.tokens().set_ttl(config.auth_token_ttl);
        if let AuthToken::Jwt(options) = &config.auth_token {
            let signer = Signer::load(options).context("--auth-token=jwt cannot be used")?;
            access.signer = Some(Arc::new(signer));
        }
        access.oidc = super::oidc::open(config).context("--cairn-oidc-file cannot be used")?;
        Ok(access)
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
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Self {
            bcrypt_cost,
            hashes: Semaphore::new(cores),
            tokens,
            signer: None,
            oidc: None,
            logged: Mutex::default(),
        }
    }

    /// Logs an invalid token by its fingerprint, so that a reader of the log cannot use it.
    fn log_invalid(&self, token: &str) {
        let fingerprint = fingerprint(token);
        let mut logged = self.logged.lock().unwrap_or_else(PoisonError::into_inner);
        let is_same = |(last, logged_at): &(String, Instant)| {
            *last == fingerprint && logged_at.elapsed() < INVALID_TOKEN_LOG_INTERVAL
        };
        if !logged.as_ref().is_some_and(is_same) {
            warn!("token-fingerprint" = fingerprint, "invalid auth token");
            *logged = Some((fingerprint, Instant::now()));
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

    /// That verifier, if a text has the form of its tokens.
    fn oidc_for(&self, token: &str) -> Option<&Verifier> {
        self.oidc.as_deref().filter(|_| oidc::is_jwt(token))
    }

    fn tokens(&self) -> MutexGuard<'_, Tokens> {
        self.tokens.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs bcrypt on a blocking thread.
    async fn hash<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Error> {
        let _permit = self.hashes.acquire().await.map_err(|_| Error::Stopped)?;
        tokio::task::spawn_blocking(work)
            .await
            .map_err(|_| Error::Stopped)
    }

    /// Hashes a password, in the encoding that log entries use.
    async fn hash_password(&self, password: String) -> Result<String, Error> {
        if password.len() > MAX_PASSWORD_BYTES {
            return Err(Error::PasswordTooLong);
        }
        let cost = self.bcrypt_cost;
        let hash = self.hash(move || hash_for_log(&password, cost));
        hash.await?.map_err(|error| {
            warn!(%error, "could not hash a password");
            Error::Stopped
        })
    }
}

/// Hashes a password on this thread, in the encoding that log entries use.
pub(super) fn hash_for_log(password: &str, cost: u32) -> Result<String, String> {
    let cost = Some(cost).filter(|cost| BCRYPT_COSTS.contains(cost));
    let hash = bcrypt::hash_with_result(password, cost.unwrap_or(DEFAULT_BCRYPT_COST))
        .map_err(|error| error.to_string())?;
    // Use the version prefix that Go writes. The hash is the same.
    Ok(STANDARD.encode(hash.format_for_version(bcrypt::Version::TwoA)))
}

/// The published auth store.
fn auth_store(shared: &Shared) -> Arc<Auth> {
    Arc::clone(&shared.published.load().auth)
}

/// Waits until an entry is applied. The index comes from a client's token and may never be reached, so this polls
/// instead of registering a waiter.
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
        Ok(self.identify_with_proof(caller).await?.0)
    }

    /// Like [`Self::identify`], and also returns how the user was proved.
    async fn identify_with_proof(
        &self,
        caller: &Caller,
    ) -> Result<(Option<AuthInfo>, Proof), Error> {
        if !self.is_auth_enabled() {
            return Ok((None, Proof::Plain));
        }

        let shared = self.shared();
        let user_named = |username: &str| AuthInfo {
            username: username.to_owned(),
            revision: auth_store(shared).revision(),
        };
        if caller.is_server() {
            return Ok((Some(user_named(ROOT)), Proof::Plain));
        }
        let Some(token) = caller.token() else {
            return Ok((caller.common_name().map(user_named), Proof::Plain));
        };

        let signer = shared.access.signer();
        if let Some(verifier) = shared.access.oidc_for(token) {
            // Boxed, so that the futures of all other calls do not grow.
            match Box::pin(self.oidc_user(verifier, token)).await {
                Ok(user) => return Ok((Some(user), Proof::Oidc)),
                // It may be one of etcd's own JWTs.
                Err(refusal) if signer.is_some() && refusal.is_of_no_issuer() => {}
                Err(refusal) => {
                    verifier.report(token, &refusal);
                    return Err(Error::InvalidAuthToken);
                }
            }
        }

        let user = self.user_of(token).await;
        if user == Err(Error::InvalidAuthToken) {
            shared.access.log_invalid(token);
        }
        Ok((Some(user?), signer.map_or(Proof::Plain, |_| Proof::OwnJwt)))
    }

    async fn user_of(&self, token: &str) -> Result<AuthInfo, Error> {
        let shared = self.shared();
        if let Some(signer) = shared.access.signer() {
            // A JWT carries its auth revision. After a later change the client needs a new token.
            return signer.user_of(token).ok_or(Error::InvalidAuthToken);
        }
        let index = token_index(token).ok_or(Error::InvalidAuthToken)?;
        // This member may lag behind the one that issued the token.
        let limit = shared.settings.request_timeout();
        timeout(limit, wait_for_entry(shared, index))
            .await
            .map_err(|_| Error::InvalidAuthToken)?;

        let may_lack_entry = shared.applied.load(Ordering::Acquire) == index;
        let find = || shared.access.tokens().user_of(token, shared.now());
        let mut user = find();
        if user.is_none() && may_lack_entry {
            // The token's entry follows its index, if there is such an entry. Without a quorum it stays unknown.
            let _ = Box::pin(self.wait_linearizable()).await;
            user = find();
        }
        Ok(AuthInfo {
            username: user.ok_or(Error::InvalidAuthToken)?,
            revision: auth_store(shared).revision(),
        })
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
        let (user, proof) = self.identify_with_proof(caller).await?;
        let published = self.shared().published.load_full();
        let mut user = user.unwrap_or_default();
        if user != AuthInfo::default() && proof != Proof::OwnJwt {
            // An authenticated user stays the same user at a later auth revision.
            user.revision = published.auth.revision();
        }
        check(&published, &user)?;
        Ok(published)
    }

    /// Checks a caller's permission for each key of the leases. Root needs none. The returned permit has the auth
    /// revision of the check.
    pub(super) async fn permit_lease(
        &self,
        caller: &Caller,
        leases: &[i64],
        check_key: impl Fn(&Auth, &AuthInfo, &[u8]) -> Result<(), Error>,
    ) -> Result<ReadPermit, Error> {
        if !self.is_auth_enabled() {
            return Ok(ReadPermit(None));
        }
        self.require_user(caller).await?;
        let check = |published: &Published<Snapshot>, user: &AuthInfo| {
            let auth = &published.auth;
            if auth.check_admin(user).is_ok() {
                return Ok(());
            }
            for lease in leases {
                let keys = self.map_store_error(published.view.lease_keys(*lease))?;
                keys.iter().try_for_each(|key| check_key(auth, user, key))?;
            }
            Ok(())
        };
        let published = self.check_permission(caller, check).await?;
        Ok(ReadPermit(Some(published.auth.revision())))
    }

    /// Proposes a caller's request and waits until it is applied.
    pub(super) fn propose_for(
        &self,
        caller: &Caller,
        request: InternalRaftRequest,
    ) -> impl Future<Output = Result<Reply, Error>> + Send {
        let request = Box::new(request);
        async move {
            self.check_apply_backlog(&request).map_err(trace_failure)?;
            let (user, proof) = self.identify_with_proof(caller).await?;
            let user = user.unwrap_or_default();
            if proof == Proof::Oidc {
                return Box::pin(self.propose_at_current_revision(caller, user, request)).await;
            }
            self.propose_by(user, request).await
        }
    }

    /// Proposes a request again if a change of users or roles has overtaken it. Such an entry has no effect. etcd's
    /// clients retry it only if they have a password, and an OIDC token is still valid after the change.
    async fn propose_at_current_revision(
        &self,
        caller: &Caller,
        mut user: AuthInfo,
        request: Box<InternalRaftRequest>,
    ) -> Result<Reply, Error> {
        for _ in 1..MAX_OIDC_PROPOSALS {
            match self.propose_by(user, request.clone()).await {
                Err(Error::AuthOldRevision) => {}
                outcome => return outcome,
            }
            user = self.identify(caller).await?.unwrap_or_default();
        }
        self.propose_by(user, request).await
    }

    /// Only the hash of a password goes into the log.
    async fn hash_new_password(
        &self,
        mut r: AuthUserAddRequest,
    ) -> Result<AuthUserAddRequest, Error> {
        if !r.options.is_some_and(|options| options.no_password) {
            let password = std::mem::take(&mut r.password);
            r.hashed_password = self.shared().access.hash_password(password).await?;
        }
        Ok(r)
    }

    async fn hash_changed_password(
        &self,
        mut r: AuthUserChangePasswordRequest,
    ) -> Result<AuthUserChangePasswordRequest, Error> {
        if !r.password.is_empty() {
            let password = std::mem::take(&mut r.password);
            r.hashed_password = self.shared().access.hash_password(password).await?;
        }
        Ok(r)
    }

    /// Checks a password and issues a token. A simple token is replicated to all members. A JWT is self-contained.
    async fn authenticate(&self, r: AuthenticateRequest) -> Result<AuthReply, Error> {
        self.wait_linearizable().await?;
        // Each signed token is longer than any password, so no password is taken for one.
        if r.password.len() > MAX_PASSWORD_BYTES
            && self.is_auth_enabled()
            && let Some(verifier) = self.shared().access.oidc_for(&r.password)
        {
            return Box::pin(self.authenticate_by_token(verifier, r)).await;
        }

        loop {
            let checked_revision = self.check_password(&r).await?;
            let request = InternalRaftRequest {
                authenticate: Some(InternalAuthenticateRequest {
                    name: r.name.clone(),
                    simple_token: match self.shared().access.signer() {
                        Some(_) => String::new(),
                        None => token_letters(),
                    },
                    ..InternalAuthenticateRequest::default()
                }),
                ..InternalRaftRequest::default()
            };
            let reply = auth_reply(self.propose(request).await?)?;
            if checked_revision == auth_store(self.shared()).revision() {
                return self.add_jwt(&r.name, reply);
            }
            // The password may have been changed between the check and the entry.
            info!("users or roles were changed meanwhile; checking the password again");
        }
    }

    /// Adds a JWT to the reply, if JWTs are configured.
    fn add_jwt(&self, user: &str, mut reply: AuthReply) -> Result<AuthReply, Error> {
        if let (Some(signer), AuthReply::Authenticated(response, revision)) =
            (self.shared().access.signer(), &mut reply)
        {
            let now = UNIX_EPOCH.elapsed().unwrap_or_default();
            let token = signer.sign(user, *revision, now);
            response.token = token.ok_or(Error::VerifyOnly)?;
        }
        Ok(reply)
    }

    /// Checks a password. Returns the auth revision at which it was correct.
    async fn check_password(&self, r: &AuthenticateRequest) -> Result<u64, Error> {
        let access = &self.shared().access;
        let auth = auth_store(self.shared());
        let stored = auth.password_of(&r.name);
        if let Err(error) = &stored
            && !matches!(error, Error::AuthFailed | Error::NoPasswordUser)
        {
            return Err(*error);
        }

        let own_hash = stored
            .as_ref()
            .map(|(hash, _)| hash.clone())
            .ok()
            .filter(|hash| !hash.is_empty());
        let has_password = own_hash.is_some();
        // Check against a decoy if the user has no password. Otherwise the timing would reveal which users exist.
        let hash = own_hash.or_else(|| auth.decoy_of(&r.name));

        let (password, cost) = (r.password.clone(), access.bcrypt_cost);
        let checked = access.hash(move || match hash {
            Some(hash) => matches_hash(&hash, &password),
            None => {
                // No user has a password. Hashing one takes as long as checking it.
                drop(bcrypt::hash(password, cost));
                false
            }
        });

        let is_correct = checked.await? && has_password;
        let checked = stored.and_then(|(_, revision)| {
            if is_correct {
                Ok(revision)
            } else {
                Err(Error::AuthFailed)
            }
        });
        if let Err(Error::AuthFailed | Error::NoPasswordUser) = checked {
            warn!(user = r.name, "invalid authentication was requested");
        }
        checked
    }
}

impl Permissions for NodeBackend {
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
            permit.0 = auth.is_enabled().then(|| user.username.as_str().into());
            Ok(())
        };
        self.check_permission(caller, check).await?;
        Ok(permit)
    }

    fn recheck_permit(&self, permit: ReadPermit) -> Result<(), Error> {
        match permit.0 {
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
        let mut r = InternalRaftRequest::default();
        match request {
            AuthRequest::Authenticate(request) => return self.authenticate(request).await,
            AuthRequest::UserAdd(request) => {
                r.auth_user_add = Some(self.hash_new_password(request).await?)
            }
            AuthRequest::UserChangePassword(request) => {
                r.auth_user_change_password = Some(self.hash_changed_password(request).await?);
            }
            AuthRequest::Enable => r.auth_enable = Some(Default::default()),
            AuthRequest::Disable => r.auth_disable = Some(Default::default()),
            AuthRequest::Status => r.auth_status = Some(Default::default()),
            AuthRequest::UserGet(request) => r.auth_user_get = Some(request),
            AuthRequest::UserList => r.auth_user_list = Some(Default::default()),
            AuthRequest::UserDelete(request) => r.auth_user_delete = Some(request),
            AuthRequest::UserGrantRole(request) => r.auth_user_grant_role = Some(request),
            AuthRequest::UserRevokeRole(request) => r.auth_user_revoke_role = Some(request),
            AuthRequest::RoleAdd(request) => r.auth_role_add = Some(request),
            AuthRequest::RoleGet(request) => r.auth_role_get = Some(request),
            AuthRequest::RoleList => r.auth_role_list = Some(Default::default()),
            AuthRequest::RoleDelete(request) => r.auth_role_delete = Some(request),
            AuthRequest::RoleGrantPermission(request) => {
                r.auth_role_grant_permission = Some(request);
            }
            AuthRequest::RoleRevokePermission(request) => {
                r.auth_role_revoke_permission = Some(request);
            }
        }
        auth_reply(self.propose_for(caller, r).await?)
    }
}

/// Whether a password matches a hash. A damaged or empty hash matches none.
fn matches_hash(hash: &Bytes, password: &str) -> bool {
    let hash = std::str::from_utf8(hash).unwrap_or_default();
    bcrypt::verify(password, hash).unwrap_or(false)
}

/// Identifies a token in the log, the same way as etcd.
fn fingerprint(token: &str) -> String {
    Sha256::digest(token)
        .iter()
        .take(FINGERPRINT_BYTES)
        .map(|byte| format!("{byte:02x}"))
        .collect()
}

fn token_letters() -> String {
    const LETTERS: &[u8] = b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";
    let mut random = rand::rng();
    let letter = |_| char::from(LETTERS[random.random_range(..LETTERS.len())]);
    (0..TOKEN_LETTERS).map(letter).collect()
}

fn auth_reply(reply: Reply) -> Result<AuthReply, Error> {
    match reply {
        Reply::Auth(reply) => Ok(reply),
        // Request IDs are unique, so a reply of another kind belongs to another request. The outcome is unknown.
        _ => Err(Error::Stopped),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn hashes_from_go_are_verified() {
        let check = |hash: &'static str, password: &str, matches: bool| {
            assert_eq!(matches_hash(&hash.into(), password), matches, "{hash}");
        };
        // Hashes from golang.org/x/crypto/bcrypt, which etcd uses.
        let secret = "$2a$04$.Pcf/Xfr0FnVCotX7IdJxuo3ImZhhu5WY0g8wxtd/YH3SsgJ2J71.";
        check(secret, "secret", true);
        check(secret, "secret2", false);
        check(secret, "", false);
        let empty = "$2a$04$KOPr2EzIHQd9EoLs3RCPK.Y8YbWOCwBXetmKNVZy9avVXTzpGbm0y";
        check(empty, "", true);
        check(empty, " ", false);
        let letters = "$2a$04$CR7omnEPe7acKqD6vZnlOu2rDxzj7XfBPj3tcn12p7Qk.Yz3MQf7q";
        check(letters, "p\u{e4}ss\u{e9}\u{2603}", true);
        let longest = "$2a$04$s/9vLqM0Yr3vA4uS0Q/lNOIG2JuK5boMotZkLLAjvjkDNpjNFjJZ2";
        check(longest, &"x".repeat(72), true);
        check(longest, &"x".repeat(71), false);
        check("", "", false);
        check("ann", "ann", false);
    }

    #[tokio::test]
    async fn password_hash_has_go_format() {
        let access = Access::new(4, Arc::default());
        let hashed = access.hash_password("secret".to_owned()).await.unwrap();
        let hash = Bytes::from(STANDARD.decode(hashed).unwrap());
        assert!(hash.starts_with(b"$2a$04$"));
        assert!(matches_hash(&hash, "secret") && !matches_hash(&hash, "secre"));
        let long = access.hash_password("x".repeat(73)).await;
        assert_eq!(long, Err(Error::PasswordTooLong));
        assert_eq!(Access::new(3, Arc::default()).bcrypt_cost, 10);
    }

    #[test]
    fn token_fingerprint_matches_etcd() {
        // The beginning of its SHA-256.
        assert_eq!(fingerprint("abc"), "ba7816bf8f01");
    }

    #[test]
    fn simple_tokens_are_random_letters() {
        let (a, b) = (token_letters(), token_letters());
        assert!(a.len() == TOKEN_LETTERS && a.bytes().all(|c| c.is_ascii_alphabetic()));
        assert_ne!(a, b);
    }
}
