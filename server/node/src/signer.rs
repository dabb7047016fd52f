//! JWT auth tokens. A token carries its user and auth revision, so members need not store it. It has etcd's claims and
//! one more, and each server accepts the other's tokens.

use std::{
    path::Path,
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use anyhow::{Context, bail, ensure};
use arc_swap::ArcSwap;
use jwt::{Algorithm, KeyType, PublicKey, SigningKey, Token, VerifyingKey};
use parking_lot::Mutex;
use process::format_error;
use serde_json::Value;
use sha2::{Digest, Sha256};
use state::AuthInfo;
use tracing::{info, warn};
use x509_cert::{
    Certificate,
    der::{Decode, Encode},
};

/// How often the key files are checked for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum size of a key file.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// The claim that names the password of the login. etcd ignores it.
const PASSWORD_CLAIM: &str = "cairn-login";

/// Signs and verifies tokens, and reloads the key files.
pub(crate) struct Signer {
    options: config::Jwt,
    algorithm: Algorithm,
    keys: ArcSwap<Keys>,
    /// The digest of the key files at the last check, whether or not they were usable. All zeros if they were
    /// unreadable.
    last_digest: Mutex<[u8; 32]>,
}

struct Keys {
    verifying: VerifyingKey,
    /// The private key. Without it, the server only verifies tokens from an external issuer.
    signing: Option<SigningKey>,
}

/// The contents of the key files.
struct KeyFiles {
    public: Option<Vec<u8>>,
    private: Option<Vec<u8>>,
}

impl Signer {
    /// Reads the keys.
    ///
    /// # Errors
    /// A file is unreadable or has no key for the method, or the two keys do not match.
    pub fn load(options: &config::Jwt) -> anyhow::Result<Self> {
        let algorithm = Algorithm::from_name(&options.method)
            .with_context(|| format!("there is no sign-method {}", options.method))?;
        let files = KeyFiles::read(options)?;
        let keys = Keys::parse(algorithm, &files)?;
        Ok(Self {
            options: options.clone(),
            algorithm,
            keys: ArcSwap::from_pointee(keys),
            last_digest: Mutex::new(files.digest()),
        })
    }

    /// Reloads the key files when they change. Tokens of a replaced key become invalid, so clients log in again.
    pub async fn reload_on_change(self: Arc<Self>) {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let signer = Arc::clone(&self);
            // The blocking task fails only at shutdown.
            let _ = tokio::task::spawn_blocking(move || signer.refresh()).await;
        }
    }

    /// Loads changed keys. If they are unusable, for example half of a new pair, the old keys stay in use.
    fn refresh(&self) {
        let log_unusable = |error: &anyhow::Error| {
            warn!(
                error = format_error(error),
                "could not use the new JWT keys; the old ones stay in use"
            );
        };
        let files = match KeyFiles::read(&self.options) {
            Ok(files) => files,
            Err(error) => {
                // Log only the first failure in a row. `take` leaves a digest of zeros, which marks it as logged.
                let previous_digest = std::mem::take(&mut *self.last_digest.lock());
                if previous_digest != [0; 32] {
                    log_unusable(&error);
                }
                return;
            }
        };
        let digest = files.digest();
        let previous_digest = std::mem::replace(&mut *self.last_digest.lock(), digest);
        if previous_digest == digest {
            return;
        }
        match Keys::parse(self.algorithm, &files) {
            Ok(keys) => {
                self.keys.store(Arc::new(keys));
                info!(method = self.options.method, "reloaded the JWT keys");
            }
            Err(error) => log_unusable(&error),
        }
    }

    /// Issues a token for a user at an auth revision. `now` is the time since the epoch. Returns `None` without a
    /// private key.
    pub fn sign(
        &self,
        user: &str,
        revision: u64,
        password_fingerprint: Option<&str>,
        now: Duration,
    ) -> Option<String> {
        let mut claims = serde_json::json!({
            "exp": now.saturating_add(self.options.ttl).as_secs(),
            "revision": revision,
            "username": user,
        });
        if let Some(fingerprint) = password_fingerprint {
            claims[PASSWORD_CLAIM] = fingerprint.into();
        }
        let token = self.keys.load().signing.as_ref()?.sign(claims.to_string());
        if token.is_none() {
            warn!("could not sign a token");
        }
        token
    }

    /// The user of a token. `None` if the token is invalid or expired.
    pub fn user_of(&self, token: &str) -> Option<AuthInfo> {
        let now = UNIX_EPOCH.elapsed().unwrap_or_default();
        match self.verify(token, now) {
            Ok(user) => Some(user),
            Err(error) => {
                warn!(%error, "failed to parse a JWT token");
                None
            }
        }
    }

    /// Checks a token's method, signature and validity period, and returns its user.
    fn verify(&self, token: &str, now: Duration) -> anyhow::Result<AuthInfo> {
        let token = Token::parse(token)?;
        // The `sign-method` of `--auth-token` decides the algorithm, never the token.
        ensure!(
            token.header["alg"] == self.options.method,
            "it is signed by another method"
        );
        ensure!(
            self.keys.load().verifying.has_signed(&token),
            "its signature does not match the key"
        );

        let claims = token.claims;
        let now = now.as_secs_f64();
        if let Some(expires_at) = time_claim(&claims, "exp")? {
            ensure!(now < expires_at, "it has expired");
        }
        if let Some(not_before) = time_claim(&claims, "nbf")? {
            ensure!(now >= not_before, "it is not valid yet");
        }
        let username = claims.get("username").and_then(Value::as_str);
        // etcd reads the revision as a float too, and truncates it.
        let revision = claims.get("revision").and_then(Value::as_f64);
        Ok(AuthInfo {
            username: username.context("it names no user")?.to_owned(),
            revision: revision.context("it has no revision")? as u64,
        })
    }
}

/// The fingerprint of the password in a verified token. etcd's tokens have none.
pub(crate) fn password_claim(token: &str) -> Option<String> {
    Some(
        Token::parse(token)
            .ok()?
            .claims
            .get(PASSWORD_CLAIM)?
            .as_str()?
            .to_owned(),
    )
}

/// A time claim, in whole seconds since the epoch. Zero means unset, as in etcd's library.
fn time_claim(claims: &Value, name: &str) -> anyhow::Result<Option<f64>> {
    let Some(value) = claims.get(name) else {
        return Ok(None);
    };
    let seconds = value
        .as_f64()
        .with_context(|| format!("{name} is no number"))?;
    Ok((seconds != 0.0).then(|| seconds.trunc()))
}

impl Keys {
    fn parse(algorithm: Algorithm, files: &KeyFiles) -> anyhow::Result<Self> {
        // The HMAC methods use one shared secret, from the file of the private key, to sign and to verify.
        let is_hmac = algorithm.key_type() == KeyType::Secret;
        let signing = if is_hmac {
            let secret = files.private.as_deref().unwrap_or_default();
            ensure!(!secret.is_empty(), "the file priv-key is empty");
            Some(SigningKey::new(algorithm, secret)?)
        } else {
            let parse = |file| parse_private_key(algorithm, file).context("priv-key");
            files.private.as_deref().map(parse).transpose()?
        };

        let public_file = files.public.as_deref().filter(|_| !is_hmac);
        let verifying = match (public_file, &signing) {
            (Some(file), _) => {
                let key = PublicKey::Encoded(parse_public_key(file).context("pub-key")?);
                VerifyingKey::new(algorithm, &key)
            }
            (None, Some(signing)) => signing.verifying_key(),
            (None, None) => bail!("there is neither pub-key nor priv-key"),
        };
        let verifying = verifying.context("pub-key is no key for this sign-method")?;

        // Sign and verify a token without claims. Mismatched keys would issue tokens that no member accepts.
        if let Some(token) = signing.as_ref().and_then(|key| key.sign("{}")) {
            ensure!(
                verifying.has_signed(&Token::parse(&token)?),
                "pub-key and priv-key do not match"
            );
        }
        Ok(Self { verifying, signing })
    }
}

fn parse_private_key(algorithm: Algorithm, file: &[u8]) -> anyhow::Result<SigningKey> {
    let block = pem::parse(file).context("it is not in PEM form")?;
    Ok(SigningKey::new(algorithm, block.contents())?)
}

/// Parses a PEM file with a public key or a certificate.
fn parse_public_key(file: &[u8]) -> anyhow::Result<Vec<u8>> {
    let block = pem::parse(file).context("it is not in PEM form")?;
    if block.tag() != "CERTIFICATE" {
        return Ok(block.into_contents());
    }
    let certificate = Certificate::from_der(block.contents())?;
    let key = certificate.tbs_certificate().subject_public_key_info();
    Ok(key.to_der()?)
}

impl KeyFiles {
    fn read(options: &config::Jwt) -> anyhow::Result<Self> {
        let read_optional =
            |path: &Option<std::path::PathBuf>| path.as_deref().map(read_key_file).transpose();
        Ok(Self {
            public: read_optional(&options.public_key)?,
            private: read_optional(&options.private_key)?,
        })
    }

    fn digest(&self) -> [u8; 32] {
        let mut digest = Sha256::new();
        for file in [&self.public, &self.private] {
            let file = file.as_deref().unwrap_or_default();
            digest.update((file.len() as u64).to_le_bytes());
            digest.update(file);
        }
        digest.finalize().into()
    }
}

fn read_key_file(path: &Path) -> anyhow::Result<Vec<u8>> {
    let describe_error = || format!("could not read {}", path.display());
    let length = std::fs::metadata(path).with_context(describe_error)?.len();
    ensure!(
        length <= MAX_FILE_BYTES,
        "{} is too long for a key",
        path.display()
    );
    std::fs::read(path).with_context(describe_error)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};

    use super::*;

    const NOW: Duration = Duration::from_secs(1_000_000);

    /// Writes `secret` to a key file in `folder`, and returns options that use it. Tokens last for 60 seconds.
    fn options(method: &str, folder: &Path, secret: &str) -> config::Jwt {
        let file = folder.join("secret");
        std::fs::write(&file, secret).unwrap();
        config::Jwt {
            method: method.to_owned(),
            public_key: None,
            private_key: Some(file),
            ttl: Duration::from_secs(60),
        }
    }

    fn sign_claims(signer: &Signer, claims: impl AsRef<[u8]>) -> String {
        signer
            .keys
            .load()
            .signing
            .as_ref()
            .unwrap()
            .sign(claims)
            .unwrap()
    }

    #[test]
    fn token_is_valid_until_expiry() {
        let folder = tempfile::tempdir().unwrap();
        let signer = Signer::load(&options("HS256", folder.path(), "shared secret")).unwrap();
        let auth_revision = 7;
        let token = signer.sign("ann", auth_revision, None, NOW).unwrap();
        let ann = AuthInfo {
            username: "ann".to_owned(),
            revision: auth_revision,
        };
        // The token is valid until just before its TTL of 60 seconds has passed.
        assert_eq!(signer.verify(&token, NOW).unwrap(), ann);
        assert_eq!(
            signer
                .verify(&token, NOW + Duration::from_secs(59))
                .unwrap(),
            ann
        );
        let late = signer.verify(&token, NOW + Duration::from_secs(60));
        assert!(late.unwrap_err().to_string().contains("expired"));

        // The claims are byte for byte those that etcd signs.
        let claims = token.split('.').nth(1).unwrap();
        let claims = URL_SAFE_NO_PAD.decode(claims).unwrap();
        assert_eq!(claims, br#"{"exp":1000060,"revision":7,"username":"ann"}"#);

        // No truncated token is valid, and none with a flipped bit.
        for position in 0..token.len() {
            signer.verify(&token[..position], NOW).unwrap_err();
            let mut flipped = token.clone().into_bytes();
            flipped[position] ^= 1;
            if let Ok(flipped) = String::from_utf8(flipped) {
                signer.verify(&flipped, NOW).unwrap_err();
            }
        }
    }

    #[test]
    fn a_token_cannot_choose_its_method() {
        let folder = tempfile::tempdir().unwrap();
        let hs512_signer = Signer::load(&options("HS512", folder.path(), "shared secret")).unwrap();
        let token = hs512_signer.sign("root", 1, None, NOW).unwrap();
        let hs256_signer = Signer::load(&options("HS256", folder.path(), "shared secret")).unwrap();
        let error = hs256_signer.verify(&token, NOW).unwrap_err();
        assert!(error.to_string().contains("another method"), "{error}");
        // An unsigned token with the method "none" is refused too.
        let unsigned_header = URL_SAFE_NO_PAD.encode(r#"{"alg":"none","typ":"JWT"}"#);
        let claims = token.split('.').nth(1).unwrap();
        hs256_signer
            .verify(&format!("{unsigned_header}.{claims}."), NOW)
            .unwrap_err();
    }

    #[test]
    fn claims_are_parsed_as_in_etcd() {
        let folder = tempfile::tempdir().unwrap();
        let signer = Signer::load(&options("HS256", folder.path(), "shared secret")).unwrap();
        let revision_of = |claims: &str| {
            let token = sign_claims(&signer, claims);
            signer.verify(&token, NOW).map(|user| user.revision)
        };
        // `NOW` is second 1000000. Fractions are truncated, a time of 0 means unset, and unknown claims are ignored.
        for valid_claims in [
            r#"{"username":"a","revision":7}"#,
            r#"{"username":"a","revision":7.9,"exp":0,"nbf":0,"more":[1]}"#,
            r#"{"username":"a","revision":7,"exp":1000001.5,"nbf":1000000}"#,
        ] {
            assert_eq!(revision_of(valid_claims).unwrap(), 7, "{valid_claims}");
        }
        // Claims that are missing or of the wrong type, an expired token, one that is not valid yet, and non-objects.
        for invalid_claims in [
            r#"{"username":"a"}"#,
            r#"{"revision":7}"#,
            r#"{"username":1,"revision":7}"#,
            r#"{"username":"a","revision":"7"}"#,
            r#"{"username":"a","revision":7,"exp":1000000}"#,
            r#"{"username":"a","revision":7,"exp":"2000000"}"#,
            r#"{"username":"a","revision":7,"exp":null}"#,
            r#"{"username":"a","revision":7,"nbf":1000001}"#,
            "[]",
            "{",
        ] {
            revision_of(invalid_claims).unwrap_err();
        }
    }

    /// Covers arbitrary signed contents, and arbitrary text in place of a token.
    #[test]
    fn arbitrary_tokens_cause_no_panic() {
        use rand::{Rng, SeedableRng, rngs::StdRng};
        let folder = tempfile::tempdir().unwrap();
        let signer = Signer::load(&options("HS256", folder.path(), "shared secret")).unwrap();
        let claims = r#"{"username":"a","revision":-1e308,"exp":1e999,"nbf":[{"\ud800":null}]}"#;
        let mut random = StdRng::seed_from_u64(5);

        // Makes up to three random edits: replaces a byte, inserts one of 12 JSON characters, or truncates.
        let mut mutate = |text: &str| {
            let mut bytes = text.as_bytes().to_vec();
            for _ in 0..random.random_range(0..4) {
                let index = random.random_range(0..bytes.len());
                match random.random_range(0..3) {
                    0 => bytes[index] = random.random(),
                    1 => bytes.insert(index, b"\"\\{}[],:.0e-"[random.random_range(0..12)]),
                    _ => bytes.truncate(index.max(1)),
                }
            }
            bytes
        };

        for _ in 0..20_000 {
            // Verify damaged claims with a valid signature, then a damaged token. Any result but a panic is fine.
            let token = sign_claims(&signer, mutate(claims));
            let _ = signer.verify(&token, NOW);
            let token = String::from_utf8_lossy(&mutate(&token)).into_owned();
            let _ = signer.verify(&token, NOW);
        }
    }

    #[test]
    fn changed_key_file_is_reloaded() {
        let folder = tempfile::tempdir().unwrap();
        let options = options("HS256", folder.path(), "old");
        let signer = Signer::load(&options).unwrap();
        let auth_revision = 7;
        let old_token = signer.sign("ann", auth_revision, None, NOW).unwrap();
        let secret_file = options.private_key.clone().unwrap();
        // While the file is empty or missing, the old key stays in use.
        for unusable in [Some(""), None] {
            match unusable {
                Some(text) => std::fs::write(&secret_file, text).unwrap(),
                None => std::fs::remove_file(&secret_file).unwrap(),
            }
            signer.refresh();
            assert_eq!(
                signer.sign("ann", auth_revision, None, NOW).unwrap(),
                old_token
            );
        }
        // A new key invalidates the old token.
        std::fs::write(&secret_file, "new").unwrap();
        signer.refresh();
        signer.verify(&old_token, NOW).unwrap_err();
        let new_token = signer.sign("ann", auth_revision, None, NOW).unwrap();
        signer.verify(&new_token, NOW).unwrap();
        // A plain secret is no key for an RSA method.
        Signer::load(&config::Jwt {
            method: "RS256".to_owned(),
            ..options
        })
        .map(|_| ())
        .unwrap_err();
    }
}
