//! JWT auth tokens. A token carries its user and auth revision, so members need not store it. The signed bytes are
//! identical to etcd's, and each server accepts the other's tokens.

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

/// Signs and verifies tokens, and reloads the key files.
pub(crate) struct Signer {
    options: config::Jwt,
    algorithm: Algorithm,
    keys: ArcSwap<Keys>,
    /// The digest of the files at the last check, whether or not they were usable.
    last_digest: Mutex<[u8; 32]>,
}

struct Keys {
    verifying: VerifyingKey,
    /// Without it, the server only verifies tokens from an external issuer.
    signing: Option<SigningKey>,
}

/// The contents of the key files.
struct Files {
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
        let files = Files::read(options)?;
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
            // It only fails when the process ends.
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
        let files = match Files::read(&self.options) {
            Ok(files) => files,
            Err(error) => {
                // Log it only once.
                if std::mem::take(&mut *self.last_digest.lock()) != [0; 32] {
                    log_unusable(&error);
                }
                return;
            }
        };
        let digest = files.digest();
        if std::mem::replace(&mut *self.last_digest.lock(), digest) == digest {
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
    pub fn sign(&self, user: &str, revision: u64, now: Duration) -> Option<String> {
        let claims = serde_json::json!({
            "exp": now.saturating_add(self.options.ttl).as_secs(),
            "revision": revision,
            "username": user,
        });
        let token = self.keys.load().signing.as_ref()?.sign(claims.to_string());
        if token.is_none() {
            warn!("could not sign a token");
        }
        token
    }

    /// The user of a token. `None` if the token is invalid or expired.
    pub fn user_of(&self, token: &str) -> Option<AuthInfo> {
        let now = UNIX_EPOCH.elapsed().unwrap_or_default();
        match self.read(token, now) {
            Ok(user) => Some(user),
            Err(error) => {
                warn!(%error, "failed to parse a JWT token");
                None
            }
        }
    }

    fn read(&self, token: &str, now: Duration) -> anyhow::Result<AuthInfo> {
        let token = Token::parse(token)?;
        // The flag decides the method, never the token.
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
        if let Some(end) = time_claim(&claims, "exp")? {
            ensure!(now < end, "it has expired");
        }
        if let Some(begin) = time_claim(&claims, "nbf")? {
            ensure!(now >= begin, "it is not valid yet");
        }
        let username = claims.get("username").and_then(Value::as_str);
        let revision = claims.get("revision").and_then(Value::as_f64);
        Ok(AuthInfo {
            username: username.context("it names no user")?.to_owned(),
            revision: revision.context("it has no revision")? as u64,
        })
    }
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
    fn parse(algorithm: Algorithm, files: &Files) -> anyhow::Result<Self> {
        let is_secret = algorithm.key_type() == KeyType::Secret;
        let signing = if is_secret {
            let secret = files.private.as_deref().unwrap_or_default();
            ensure!(!secret.is_empty(), "the file priv-key is empty");
            Some(SigningKey::new(algorithm, secret)?)
        } else {
            let parse = |file| parse_private_key(algorithm, file).context("priv-key");
            files.private.as_deref().map(parse).transpose()?
        };

        let verifying = match (files.public.as_deref().filter(|_| !is_secret), &signing) {
            (Some(file), _) => {
                let key = PublicKey::Encoded(public_bytes(file).context("pub-key")?);
                VerifyingKey::new(algorithm, &key)
            }
            (None, Some(signing)) => signing.verifying_key(),
            (None, None) => bail!("there is neither pub-key nor priv-key"),
        };
        let verifying = verifying.context("pub-key is no key for this sign-method")?;

        // Mismatched keys would issue tokens that no member accepts.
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
fn public_bytes(file: &[u8]) -> anyhow::Result<Vec<u8>> {
    let block = pem::parse(file).context("it is not in PEM form")?;
    if block.tag() != "CERTIFICATE" {
        return Ok(block.into_contents());
    }
    let certificate = Certificate::from_der(block.contents())?;
    let key = certificate.tbs_certificate().subject_public_key_info();
    Ok(key.to_der()?)
}

impl Files {
    fn read(options: &config::Jwt) -> anyhow::Result<Self> {
        let read = |path: &Option<std::path::PathBuf>| path.as_deref().map(read).transpose();
        Ok(Self {
            public: read(&options.public_key)?,
            private: read(&options.private_key)?,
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

fn read(path: &Path) -> anyhow::Result<Vec<u8>> {
    let file = || format!("could not read {}", path.display());
    let length = std::fs::metadata(path).with_context(file)?.len();
    ensure!(
        length <= MAX_FILE_BYTES,
        "{} is too long for a key",
        path.display()
    );
    std::fs::read(path).with_context(file)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};

    use super::*;

    const NOW: Duration = Duration::from_secs(1_000_000);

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
        let token = signer.sign("ann", 7, NOW).unwrap();
        let ann = AuthInfo {
            username: "ann".to_owned(),
            revision: 7,
        };
        assert_eq!(signer.read(&token, NOW).unwrap(), ann);
        assert_eq!(
            signer.read(&token, NOW + Duration::from_secs(59)).unwrap(),
            ann
        );
        let late = signer.read(&token, NOW + Duration::from_secs(60));
        assert!(late.unwrap_err().to_string().contains("expired"));

        // What etcd signs.
        let claims = token.split('.').nth(1).unwrap();
        let claims = URL_SAFE_NO_PAD.decode(claims).unwrap();
        assert_eq!(claims, br#"{"exp":1000060,"revision":7,"username":"ann"}"#);

        // No truncated token is valid, and none with a flipped bit.
        for cut in 0..token.len() {
            signer.read(&token[..cut], NOW).unwrap_err();
            let mut flipped = token.clone().into_bytes();
            flipped[cut] ^= 1;
            if let Ok(flipped) = String::from_utf8(flipped) {
                signer.read(&flipped, NOW).unwrap_err();
            }
        }
    }

    #[test]
    fn a_token_cannot_choose_its_method() {
        let folder = tempfile::tempdir().unwrap();
        let long = Signer::load(&options("HS512", folder.path(), "shared secret")).unwrap();
        let token = long.sign("root", 1, NOW).unwrap();
        let short = Signer::load(&options("HS256", folder.path(), "shared secret")).unwrap();
        let error = short.read(&token, NOW).unwrap_err();
        assert!(error.to_string().contains("another method"), "{error}");
        let none = URL_SAFE_NO_PAD.encode(r#"{"alg":"none","typ":"JWT"}"#);
        let claims = token.split('.').nth(1).unwrap();
        short.read(&format!("{none}.{claims}."), NOW).unwrap_err();
    }

    #[test]
    fn claims_are_parsed_as_in_etcd() {
        let folder = tempfile::tempdir().unwrap();
        let signer = Signer::load(&options("HS256", folder.path(), "shared secret")).unwrap();
        let read = |claims: &str| {
            let token = sign_claims(&signer, claims);
            signer.read(&token, NOW).map(|user| user.revision)
        };
        for good in [
            r#"{"username":"a","revision":7}"#,
            r#"{"username":"a","revision":7.9,"exp":0,"nbf":0,"more":[1]}"#,
            r#"{"username":"a","revision":7,"exp":1000001.5,"nbf":1000000}"#,
        ] {
            assert_eq!(read(good).unwrap(), 7, "{good}");
        }
        for bad in [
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
            read(bad).unwrap_err();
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
            let token = sign_claims(&signer, mutate(claims));
            let _ = signer.read(&token, NOW);
            let token = String::from_utf8_lossy(&mutate(&token)).into_owned();
            let _ = signer.read(&token, NOW);
        }
    }

    #[test]
    fn changed_key_file_is_reloaded() {
        let folder = tempfile::tempdir().unwrap();
        let options = options("HS256", folder.path(), "old");
        let signer = Signer::load(&options).unwrap();
        let old = signer.sign("ann", 7, NOW).unwrap();
        let secret = options.private_key.clone().unwrap();
        for unusable in [Some(""), None] {
            match unusable {
                Some(text) => std::fs::write(&secret, text).unwrap(),
                None => std::fs::remove_file(&secret).unwrap(),
            }
            signer.refresh();
            assert_eq!(signer.sign("ann", 7, NOW).unwrap(), old);
        }
        std::fs::write(&secret, "new").unwrap();
        signer.refresh();
        signer.read(&old, NOW).unwrap_err();
        let new = signer.sign("ann", 7, NOW).unwrap();
        signer.read(&new, NOW).unwrap();
        Signer::load(&config::Jwt {
            method: "RS256".to_owned(),
            ..options
        })
        .map(|_| ())
        .unwrap_err();
    }
}
