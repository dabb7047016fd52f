//! The verifier against a small issuer on loopback, whose answers and tokens each test controls.

#![allow(clippy::unwrap_used)]

use std::{
    collections::HashMap,
    fs,
    os::unix::fs::symlink,
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant, UNIX_EPOCH},
};

use aws_lc_rs::{
    hmac,
    rand::SystemRandom,
    rsa::KeySize,
    signature::{self, EcdsaKeyPair, Ed25519KeyPair, KeyPair, RsaKeyPair},
};
use axum::{Router, extract::State};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use http::{HeaderMap, StatusCode, Uri};
use oidc::{Reason, Verifier, limits};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::{net::TcpListener, task::JoinSet};

const DISCOVERY_PATH: &str = "/.well-known/openid-configuration";
/// How long a condition may take on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(25);

fn base64url(bytes: impl AsRef<[u8]>) -> String {
    URL_SAFE_NO_PAD.encode(bytes)
}

fn now() -> u64 {
    UNIX_EPOCH.elapsed().unwrap().as_secs()
}

/// An empty set of overrides for settings, claims or a token header.
fn no_changes() -> Value {
    json!({})
}

/// An object with some fields replaced. Null removes a field.
fn merged(mut object: Value, changes: Value) -> Value {
    let fields = object.as_object_mut().unwrap();
    fields.extend(changes.as_object().unwrap().clone());
    fields.retain(|_, value| !value.is_null());
    object
}

async fn wait_until(condition: &str, mut is_met: impl AsyncFnMut() -> bool) {
    let began = Instant::now();
    while !is_met().await {
        assert!(began.elapsed() < TIMEOUT, "timed out until {condition}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Returns the signature of a message.
type Sign = Box<dyn Fn(&[u8]) -> Vec<u8>>;

/// A signing key of a test issuer, with its default token header and its public JSON Web Key.
struct Key {
    header: Value,
    jwk: Value,
    sign: Sign,
}

impl Key {
    /// Generates a key with this ID for a JWT algorithm.
    fn new(id: &str, algorithm: &str) -> Self {
        let random = SystemRandom::new();
        let (jwk, sign): (Value, Sign) = match algorithm {
            "EdDSA" => {
                let pair = Ed25519KeyPair::generate().unwrap();
                let jwk =
                    json!({"kty": "OKP", "crv": "Ed25519", "x": base64url(pair.public_key())});
                (jwk, Box::new(move |text| pair.sign(text).as_ref().to_vec()))
            }
            "ES256" | "ES384" | "ES512" => {
                let (curve, method) = match algorithm {
                    "ES256" => ("P-256", &signature::ECDSA_P256_SHA256_FIXED_SIGNING),
                    "ES512" => ("P-521", &signature::ECDSA_P521_SHA512_FIXED_SIGNING),
                    _ => ("P-384", &signature::ECDSA_P384_SHA384_FIXED_SIGNING),
                };
                let pair = EcdsaKeyPair::generate(method).unwrap();
                // Skip the byte that marks an uncompressed point.
                let point = &pair.public_key().as_ref()[1..];
                let (x, y) = point.split_at(point.len() / 2);
                let jwk = json!({"kty": "EC", "crv": curve, "x": base64url(x), "y": base64url(y)});
                let sign = move |text: &[u8]| pair.sign(&random, text).unwrap().as_ref().to_vec();
                (jwk, Box::new(sign))
            }
            _ => {
                let padding: &'static dyn signature::RsaEncoding = match algorithm {
                    "RS256" => &signature::RSA_PKCS1_SHA256,
                    "RS512" => &signature::RSA_PKCS1_SHA512,
                    _ => &signature::RSA_PSS_SHA256,
                };
                let pair = RsaKeyPair::generate(KeySize::Rsa2048).unwrap();
                // In the PKCS #1 encoding, these bytes are a zero and the modulus. Some issuers publish that zero too.
                let modulus = &pair.public_key().as_ref()[8..265];
                let jwk = json!({"kty": "RSA", "n": base64url(modulus), "e": "AQAB"});
                let sign = move |text: &[u8]| {
                    let mut signature = vec![0; pair.public_modulus_len()];
                    pair.sign(padding, &random, text, &mut signature).unwrap();
                    signature
                };
                (jwk, Box::new(sign))
            }
        };

        Self {
            header: json!({"alg": algorithm, "kid": id}),
            jwk: merged(jwk, json!({"kid": id})),
            sign,
        }
    }

    /// Signs a token. The fields of `header` replace those of the key's default header.
    fn sign(&self, header: Value, claims: &Value) -> String {
        let header = merged(self.header.clone(), header).to_string();
        let signing_input = format!("{}.{}", base64url(header), base64url(claims.to_string()));
        format!(
            "{signing_input}.{}",
            base64url((self.sign)(signing_input.as_bytes()))
        )
    }
}

fn key_set(keys: &[&Key]) -> Value {
    json!({"keys": keys.iter().map(|key| key.jwk.clone()).collect::<Vec<_>>()})
}

#[derive(Default)]
struct IssuerState {
    responses: HashMap<String, (StatusCode, String)>,
    /// The path and the `Authorization` header of each request.
    requests: Vec<(String, Option<String>)>,
}

/// An OIDC issuer on a loopback port, which serves fixed responses and records the requests.
struct Issuer {
    url: String,
    state: Arc<Mutex<IssuerState>>,
    _task: JoinSet<()>,
}

impl Issuer {
    async fn start(keys: &[&Key]) -> Self {
        async fn respond(
            State(state): State<Arc<Mutex<IssuerState>>>,
            uri: Uri,
            headers: HeaderMap,
        ) -> (StatusCode, String) {
            let mut state = state.lock();
            let authorization = headers
                .get("authorization")
                .map(|value| value.to_str().unwrap().to_owned());
            state.requests.push((uri.path().to_owned(), authorization));
            state
                .responses
                .get(uri.path())
                .cloned()
                .unwrap_or((StatusCode::NOT_FOUND, String::new()))
        }

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let state = Arc::default();
        let mut task = JoinSet::new();
        let router = Router::new()
            .fallback(respond)
            .with_state(Arc::clone(&state));
        task.spawn(async { axum::serve(listener, router).await.unwrap() });
        let issuer = Self {
            url,
            state,
            _task: task,
        };
        issuer.set_discovery(&issuer.url, &format!("{}/keys", issuer.url));
        issuer.publish(keys);
        issuer
    }

    /// Sets the response to all later requests for `path`.
    fn set_response(&self, path: &str, status: u16, body: impl ToString) {
        let response = (StatusCode::from_u16(status).unwrap(), body.to_string());
        self.state
            .lock()
            .responses
            .insert(path.to_owned(), response);
    }

    fn set_discovery(&self, issuer: &str, keys_url: &str) {
        self.set_response(
            DISCOVERY_PATH,
            200,
            json!({"issuer": issuer, "jwks_uri": keys_url}),
        );
    }

    fn publish(&self, keys: &[&Key]) {
        self.set_response("/keys", 200, key_set(keys));
    }

    /// The `Authorization` header of each request for a path.
    fn authorization_headers(&self, path: &str) -> Vec<Option<String>> {
        let state = self.state.lock();
        state
            .requests
            .iter()
            .filter(|(requested_path, _)| requested_path == path)
            .map(|(_, authorization)| authorization.clone())
            .collect()
    }

    /// This issuer's entry in the file of issuers, with some fields replaced.
    fn settings_with(&self, changes: Value) -> Value {
        merged(
            json!({"name": "corp", "url": self.url, "audiences": ["cairn", "etcd"]}),
            changes,
        )
    }

    /// Valid claims for the user ann, with some replaced.
    fn claims(&self, changes: Value) -> Value {
        merged(
            json!({"iss": self.url, "aud": "cairn", "sub": "ann", "exp": now() + 3600}),
            changes,
        )
    }

    /// A valid token for the user ann, with some claims replaced.
    fn token(&self, key: &Key, changes: Value) -> String {
        key.sign(no_changes(), &self.claims(changes))
    }
}

/// A running verifier, and its files.
struct Fixture {
    verifier: Arc<Verifier>,
    task: JoinSet<()>,
    folder: TempDir,
}

impl Fixture {
    fn start(entries: &[Value]) -> Self {
        let folder = tempfile::tempdir().unwrap();
        fs::write(
            folder.path().join("file"),
            json!({"issuers": entries}).to_string(),
        )
        .unwrap();
        Self::start_in(folder)
    }

    fn start_in(folder: TempDir) -> Self {
        let file = folder.path().join("file");
        let keys = folder.path().join("keys");
        let verifier = Verifier::open(&file, Some(keys)).unwrap();
        let mut task = JoinSet::new();
        task.spawn(Arc::clone(&verifier).run());
        Self {
            verifier,
            task,
            folder,
        }
    }

    async fn stop_keeping_folder(mut self) -> TempDir {
        self.task.shutdown().await;
        self.folder
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Replaces the file as Kubernetes does: by swapping a symlink.
    fn replace_issuers_file(&self, target_name: &str, text: impl ToString) {
        fs::write(self.path(target_name), text.to_string()).unwrap();
        symlink(self.path(target_name), self.path("link")).unwrap();
        fs::rename(self.path("link"), self.path("file")).unwrap();
    }

    /// Verifies a token and returns its user. Also checks that a refusal has a detail that does not leak the token.
    async fn verify_user(&self, token: &str) -> Result<String, Reason> {
        self.verifier
            .verify(token)
            .await
            .map(|user| user.to_string())
            .map_err(|refusal| {
                let detail = refusal.detail;
                // A very short token could occur in the detail by chance.
                assert!(!detail.is_empty() && (token.len() < 20 || !detail.contains(token)));
                refusal.reason
            })
    }

    async fn wait_for_result(&self, token: &str, expected: Result<&str, Reason>) {
        let expected = expected.map(str::to_owned);
        wait_until(&format!("{expected:?}"), async || {
            self.verify_user(token).await == expected
        })
        .await;
    }

    async fn wait_for_fetch_error(&self, text: &str) {
        let error = || self.verifier.status().issuers[0].error.clone();
        wait_until(text, async || {
            error().is_some_and(|error| error.contains(text))
        })
        .await;
    }
}

/// The result for a valid token with the default claims.
fn accepted_as_ann() -> Result<String, Reason> {
    Ok("corp:ann".to_owned())
}

#[tokio::test]
async fn each_key_type_verifies_only_its_own_tokens() {
    let algorithms = [
        "RS256", "RS512", "PS256", "ES256", "ES384", "ES512", "EdDSA",
    ];
    let keys = algorithms.map(|algorithm| Key::new(algorithm, algorithm));
    let issuer = Issuer::start(&keys.each_ref()).await;
    let fixture = Fixture::start(&[issuer.settings_with(no_changes())]);
    let claims = issuer.claims(no_changes());
    for (key, algorithm) in keys.iter().zip(algorithms) {
        // A token is accepted with its key's ID, and without any ID.
        assert_eq!(
            fixture.verify_user(&key.sign(no_changes(), &claims)).await,
            accepted_as_ann()
        );
        assert_eq!(
            fixture
                .verify_user(&key.sign(json!({"kid": null}), &claims))
                .await,
            accepted_as_ann()
        );
        // Another key with the same ID is refused, even if the token carries that key in its header.
        let other = Key::new(algorithm, algorithm);
        let token = other.sign(json!({"jwk": other.jwk}), &claims);
        assert_eq!(fixture.verify_user(&token).await, Err(Reason::Signature));
    }
}

#[tokio::test]
async fn weak_algorithms_and_tampered_tokens_are_refused() {
    let key = Key::new("a", "EdDSA");
    let issuer = Issuer::start(&[&key]).await;
    let fixture = Fixture::start(&[issuer.settings_with(no_changes())]);

    let claims = issuer.claims(no_changes());
    // This HMAC key uses the issuer's public key as its secret.
    let secret = hmac::Key::new(hmac::HMAC_SHA256, key.jwk["x"].as_str().unwrap().as_bytes());
    let hmac_key = Key {
        sign: Box::new(move |text| hmac::sign(&secret, text).as_ref().to_vec()),
        ..Key::new("a", "EdDSA")
    };
    let empty_signer = Key {
        sign: Box::new(|_| Vec::new()),
        ..Key::new("a", "EdDSA")
    };

    // (token, expected reason of the refusal)
    for (token, reason) in [
        (
            hmac_key.sign(json!({"alg": "HS256"}), &claims),
            Reason::Algorithm,
        ),
        (
            empty_signer.sign(json!({"alg": "none"}), &claims),
            Reason::Algorithm,
        ),
        (
            empty_signer.sign(json!({"alg": null}), &claims),
            Reason::Algorithm,
        ),
        (empty_signer.sign(no_changes(), &claims), Reason::Signature),
        // No header extension is supported, and the issuer has no key for ES256.
        (
            key.sign(json!({"crit": ["b64"]}), &claims),
            Reason::Algorithm,
        ),
        (
            key.sign(json!({"alg": "ES256"}), &claims),
            Reason::UnknownKey,
        ),
        (key.sign(json!({"kid": "b"}), &claims), Reason::UnknownKey),
        (
            issuer.token(&key, json!({"pad": "x".repeat(limits::MAX_TOKEN_BYTES)})),
            Reason::Malformed,
        ),
        ("a.b.c.d.e".to_owned(), Reason::Malformed),
        (key.sign(no_changes(), &json!([])), Reason::Malformed),
    ] {
        assert_eq!(fixture.verify_user(&token).await, Err(reason), "{token}");
    }

    let token = issuer.token(&key, no_changes());
    assert_eq!(fixture.verify_user(&token).await, accepted_as_ann());
    // Every truncation and every flipped bit is refused.
    for index in 0..token.len() {
        fixture.verify_user(&token[..index]).await.unwrap_err();
        let mut changed = token.clone().into_bytes();
        changed[index] ^= 1;
        fixture
            .verify_user(str::from_utf8(&changed).unwrap())
            .await
            .unwrap_err();
    }
}

#[tokio::test]
async fn invalid_claims_are_refused() {
    let key = Key::new("a", "ES256");
    let issuer = Issuer::start(&[&key]).await;
    let fixture = Fixture::start(&[issuer.settings_with(no_changes())]);
    let skew = limits::CLOCK_SKEW.as_secs();
    // (changes to the valid claims, expected result). The first three rows are accepted.
    for (changes, expected) in [
        (json!({"aud": ["other", "etcd"]}), accepted_as_ann()),
        (
            json!({"exp": now() - 1, "nbf": now() + skew - 1}),
            accepted_as_ann(),
        ),
        (json!({"sub": "root"}), Ok("corp:root".to_owned())),
        (json!({"aud": "other"}), Err(Reason::Audience)),
        (json!({"aud": []}), Err(Reason::Audience)),
        (json!({"aud": null}), Err(Reason::Audience)),
        (json!({"exp": now() - skew}), Err(Reason::Expired)),
        (json!({"exp": 0}), Err(Reason::Expired)),
        (json!({"exp": null}), Err(Reason::Claims)),
        (json!({"exp": "9999999999"}), Err(Reason::Claims)),
        (json!({"nbf": now() + 600}), Err(Reason::NotYetValid)),
        (json!({"nbf": "0"}), Err(Reason::Claims)),
        (
            json!({"iss": format!("{}/", issuer.url)}),
            Err(Reason::UnknownIssuer),
        ),
        (json!({"iss": null}), Err(Reason::UnknownIssuer)),
        (json!({"sub": null}), Err(Reason::Claims)),
        (json!({"sub": ""}), Err(Reason::Claims)),
        (json!({"sub": 7}), Err(Reason::Claims)),
        (json!({"sub": "a\nb"}), Err(Reason::Claims)),
        (
            json!({"sub": "x".repeat(limits::MAX_USER_BYTES + 1)}),
            Err(Reason::Claims),
        ),
    ] {
        let token = issuer.token(&key, changes.clone());
        assert_eq!(fixture.verify_user(&token).await, expected, "{changes}");
    }
}

#[tokio::test]
async fn unverified_email_or_missing_required_claim_is_refused() {
    let key = Key::new("a", "ES256");
    let issuer = Issuer::start(&[&key]).await;
    let required = json!({"hd": "example.com", "groups": "dba", "/k.io/level": "3", "mfa": true});
    let overrides =
        json!({"userClaim": "email", "userPrefix": "mail/", "requiredClaims": required});
    let fixture = Fixture::start(&[issuer.settings_with(overrides)]);

    let valid = json!({
        "email": "ann@example.com", "email_verified": true,
        "hd": "example.com", "groups": ["dev", "dba"], "k.io": {"level": 3}, "mfa": true,
    });
    let verify_with = async |changes| {
        fixture
            .verify_user(&issuer.token(&key, merged(valid.clone(), changes)))
            .await
    };

    // The email counts as verified with `email_verified`, or else with Entra ID's `xms_edov`.
    assert_eq!(
        verify_with(no_changes()).await.unwrap(),
        "mail/ann@example.com"
    );
    verify_with(json!({"email_verified": "true"}))
        .await
        .unwrap();
    for verified in [json!(true), json!("1")] {
        let entra_claims = json!({"email_verified": null, "xms_edov": verified});
        verify_with(entra_claims).await.unwrap();
    }

    // Each change leaves the email unverified, or breaks one of the required claims.
    for changes in [
        json!({"email_verified": false}),
        json!({"email_verified": false, "xms_edov": true}),
        json!({"email_verified": null, "xms_edov": false}),
        json!({"groups": "former dba"}),
        json!({"email_verified": null}),
        json!({"hd": "example.org"}),
        json!({"hd": null}),
        json!({"groups": ["dev"]}),
        json!({"k.io": {"level": 2}}),
        json!({"mfa": false}),
    ] {
        assert_eq!(
            verify_with(changes.clone()).await,
            Err(Reason::Claims),
            "{changes}"
        );
    }
}

#[tokio::test]
async fn scopes_match_as_string_or_array() {
    let key = Key::new("a", "ES256");
    let issuer = Issuer::start(&[&key]).await;
    for claim in ["scope", "scp"] {
        let fixture = Fixture::start(&[
            issuer.settings_with(json!({"requiredClaims": {claim: "read write"}}))
        ]);
        for (scopes, expected) in [
            (json!("openid write read"), accepted_as_ann()),
            (json!(["write", "read"]), accepted_as_ann()),
            (json!("read writer"), Err(Reason::Claims)),
            (json!(null), Err(Reason::Claims)),
        ] {
            let token = issuer.token(&key, json!({claim: scopes}));
            assert_eq!(
                fixture.verify_user(&token).await,
                expected,
                "{claim}: {scopes}"
            );
        }
    }
}

#[tokio::test]
async fn discovery_falls_back_to_oauth_metadata() {
    let key = Key::new("a", "ES256");
    let issuer = Issuer::start(&[&key]).await;
    // The OIDC discovery document is unusable, so only the OAuth metadata leads to the keys.
    issuer.set_response(DISCOVERY_PATH, 200, "<html>");
    for path in ["", "/tenant"] {
        let url = format!("{}{path}", issuer.url);
        let document = json!({"issuer": url, "jwks_uri": format!("{}/keys", issuer.url)});
        issuer.set_response(
            &format!("/.well-known/oauth-authorization-server{path}"),
            200,
            document,
        );
        let fixture = Fixture::start(&[issuer.settings_with(json!({"url": url}))]);
        assert_eq!(
            fixture
                .verify_user(&issuer.token(&key, json!({"iss": url})))
                .await,
            accepted_as_ann()
        );
    }
}

#[tokio::test]
async fn issuer_cannot_sign_for_another() {
    let corp_key = Key::new("k", "ES256");
    let other_key = Key::new("k", "ES256");
    let corp = Issuer::start(&[&corp_key]).await;
    let other = Issuer::start(&[&other_key]).await;
    let fixture = Fixture::start(&[
        corp.settings_with(no_changes()),
        other.settings_with(json!({"name": "other"})),
    ]);
    assert_eq!(
        fixture
            .verify_user(&corp.token(&corp_key, no_changes()))
            .await,
        accepted_as_ann()
    );
    assert_eq!(
        fixture
            .verify_user(&other.token(&other_key, no_changes()))
            .await
            .unwrap(),
        "other:ann"
    );
    // Both keys have the same ID, but the other issuer's key cannot sign for corp.
    assert_eq!(
        fixture
            .verify_user(&corp.token(&other_key, no_changes()))
            .await,
        Err(Reason::Signature)
    );
}

#[tokio::test]
async fn keys_for_other_purposes_are_skipped() {
    let key = Key::new("a", "RS256");
    // Each change makes the key unusable for RS256. The modulus of 128 bytes is too short.
    for changes in [
        json!({"use": "enc"}),
        json!({"key_ops": ["encrypt"]}),
        json!({"alg": "PS256"}),
        json!({"alg": "ES256"}),
        json!({"n": base64url([0xff; 128])}),
        json!({"kty": "oct", "k": "c2VjcmV0"}),
    ] {
        let issuer = Issuer::start(&[]).await;
        let valid = Key::new("b", "ES256");
        // The unusable key and an entry that is no key at all must not affect the valid key.
        let keys = json!({"keys": [merged(key.jwk.clone(), changes.clone()), 7, valid.jwk]});
        issuer.set_response("/keys", 200, keys);
        let fixture = Fixture::start(&[issuer.settings_with(no_changes())]);
        assert_eq!(
            fixture
                .verify_user(&issuer.token(&valid, no_changes()))
                .await,
            accepted_as_ann()
        );
        let refused = fixture.verify_user(&issuer.token(&key, no_changes())).await;
        assert_eq!(refused, Err(Reason::UnknownKey), "{changes}");
    }
}

#[tokio::test]
async fn bounded_cache_keeps_token_in_use() {
    let key = Key::new("a", "EdDSA");
    let issuer = Issuer::start(&[&key]).await;
    let fixture = Fixture::start(&[issuer.settings_with(no_changes())]);
    let frequent_token = issuer.token(&key, no_changes());
    // Overflow the cache with distinct tokens, while one token is used all the time.
    let count = limits::MAX_CACHED_TOKENS + 100;
    for n in 0..count {
        assert_eq!(
            fixture.verify_user(&frequent_token).await,
            accepted_as_ann()
        );
        assert_eq!(
            fixture
                .verify_user(&issuer.token(&key, json!({"jti": n})))
                .await,
            accepted_as_ann()
        );
    }
    let status = fixture.verifier.status();
    // Each token was fully verified once, so the one in use was never evicted.
    assert_eq!(status.verified, count as u64 + 1);
    assert!(status.cached <= limits::MAX_CACHED_TOKENS);
}

#[tokio::test]
async fn cached_token_expires() {
    let key = Key::new("a", "EdDSA");
    let issuer = Issuer::start(&[&key]).await;
    let fixture = Fixture::start(&[issuer.settings_with(no_changes())]);
    let mut token = String::new();
    // The token is valid for at most 2 more seconds. Retry if a busy machine misses that time.
    wait_until("a token is cached in its last seconds", async || {
        token = issuer.token(
            &key,
            json!({"exp": now() + 2 - limits::CLOCK_SKEW.as_secs()}),
        );
        fixture.verify_user(&token).await.is_ok()
    })
    .await;
    fixture.wait_for_result(&token, Err(Reason::Expired)).await;
}

#[tokio::test]
async fn unknown_key_triggers_one_fetch_and_rotation() {
    let old_key = Key::new("old", "ES256");
    let new_key = Key::new("new", "ES256");
    let issuer = Issuer::start(&[&old_key]).await;
    let fixture = Fixture::start(&[issuer.settings_with(no_changes())]);
    let cached_token = issuer.token(&old_key, no_changes());
    assert_eq!(fixture.verify_user(&cached_token).await, accepted_as_ann());
    // The issuer rotates its key. Concurrent tokens with the new key share one fetch.
    issuer.publish(&[&new_key]);
    let began = Instant::now();
    let mut calls = JoinSet::new();
    for n in 0..50 {
        let verifier = Arc::clone(&fixture.verifier);
        let token = issuer.token(&new_key, json!({"jti": n}));
        calls.spawn(async move { verifier.verify(&token).await.unwrap() });
    }
    calls.join_all().await;
    // The old key is gone, also for a cached token. These refusals cause no further fetches.
    for _ in 0..50 {
        assert_eq!(
            fixture.verify_user(&cached_token).await,
            Err(Reason::UnknownKey)
        );
    }
    // Expect the first fetch and one on demand, plus one for each interval that passed on a slow machine.
    let intervals = began.elapsed().as_secs() / limits::MIN_ON_DEMAND_FETCH_INTERVAL.as_secs();
    assert!(issuer.authorization_headers("/keys").len() as u64 <= 2 + intervals);
}

#[tokio::test]
async fn periodic_fetch_drops_withdrawn_key() {
    let key = Key::new("a", "ES256");
    let issuer = Issuer::start(&[&key]).await;
    let fixture = Fixture::start(&[issuer.settings_with(json!({"refreshSeconds": 1}))]);
    let token = issuer.token(&key, no_changes());
    assert_eq!(fixture.verify_user(&token).await, accepted_as_ann());
    // The issuer withdraws its key.
    issuer.publish(&[]);
    fixture
        .wait_for_result(&token, Err(Reason::UnknownKey))
        .await;
    // A restart while the issuer is down must not revive the key from disk.
    issuer.set_response("/keys", 503, "");
    let fixture = Fixture::start_in(fixture.stop_keeping_folder().await);
    assert_eq!(fixture.verify_user(&token).await, Err(Reason::UnknownKey));
}

#[tokio::test]
async fn known_keys_survive_issuer_failures() {
    let key = Key::new("a", "ES256");
    let issuer = Issuer::start(&[&key]).await;
    let fixture = Fixture::start(&[issuer.settings_with(json!({"refreshSeconds": 1}))]);
    assert_eq!(
        fixture.verify_user(&issuer.token(&key, no_changes())).await,
        accepted_as_ann()
    );

    let too_many_keys = key_set(&[&key; limits::MAX_KEYS + 1]).to_string();
    // (HTTP status, body, part of the expected error). A new token is still accepted after each failure.
    for (status, body, error) in [
        (503, String::new(), "status 503"),
        (302, String::new(), "redirects are not followed"),
        (401, String::new(), "set tokenFile"),
        (200, "<html>".to_owned(), "not JSON"),
        (200, "{}".to_owned(), "not a key set"),
        (
            200,
            " ".repeat(limits::MAX_DOCUMENT_BYTES + 1),
            "the answer has more than",
        ),
        (200, too_many_keys, "signing keys"),
    ] {
        issuer.set_response("/keys", status, body);
        fixture.wait_for_fetch_error(error).await;
        assert_eq!(
            fixture
                .verify_user(&issuer.token(&key, json!({"jti": error})))
                .await,
            accepted_as_ann()
        );
    }
}

#[tokio::test]
async fn unresponsive_issuer_does_not_delay_others() {
    let key = Key::new("a", "ES256");
    let issuer = Issuer::start(&[&key]).await;
    // This issuer accepts connections but never responds.
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", silent.local_addr().unwrap());
    let fixture = Fixture::start(&[
        issuer.settings_with(json!({"name": "silent", "url": url})),
        issuer.settings_with(no_changes()),
    ]);
    assert_eq!(
        fixture.verify_user(&issuer.token(&key, no_changes())).await,
        accepted_as_ann()
    );
    let waiting = issuer.token(&key, json!({"iss": url}));
    assert_eq!(fixture.verify_user(&waiting).await, Err(Reason::UnknownKey));
    fixture.wait_for_fetch_error("no answer within").await;
}

#[tokio::test]
async fn saved_keys_require_same_issuer_and_url() {
    let key = Key::new("a", "ES256");
    let issuer = Issuer::start(&[&key]).await;
    let fixture = Fixture::start(&[issuer.settings_with(no_changes())]);
    let token = issuer.token(&key, no_changes());
    assert_eq!(fixture.verify_user(&token).await, accepted_as_ann());
    // After a restart while the issuer is down, the saved keys are used.
    issuer.set_response("/keys", 503, "");
    let mut fixture = Fixture::start_in(fixture.stop_keeping_folder().await);
    assert_eq!(fixture.verify_user(&token).await, accepted_as_ann());

    // A truncated file of saved keys is ignored.
    let saved = fixture.path("keys/corp.json");
    let valid = fs::read(&saved).unwrap();
    fs::write(&saved, &valid[..valid.len() / 2]).unwrap();
    fixture = Fixture::start_in(fixture.stop_keeping_folder().await);
    assert_eq!(fixture.verify_user(&token).await, Err(Reason::UnknownKey));
    fs::write(&saved, valid).unwrap();
    // Saved keys are also ignored if the URL of the keys or the issuer has changed.
    let discovery = format!("{}{DISCOVERY_PATH}", issuer.url);
    for (target_name, changes) in [
        ("1", json!({"jwksURL": format!("{}/other", issuer.url)})),
        ("2", json!({"url": "another", "discoveryURL": discovery})),
    ] {
        fixture.replace_issuers_file(
            target_name,
            json!({"issuers": [issuer.settings_with(changes)]}),
        );
        fixture = Fixture::start_in(fixture.stop_keeping_folder().await);
        assert_eq!(fixture.verifier.status().issuers[0].keys, 0);
    }
    // Removing the issuer deletes its saved keys.
    fixture.replace_issuers_file("3", "issuers: []");
    wait_until("the keys are deleted", async || !saved.exists()).await;
}

#[tokio::test]
async fn discovery_requires_matching_issuer_and_https() {
    let issuer = Issuer::start(&[]).await;
    let fixture = Fixture::start(&[issuer.settings_with(json!({"refreshSeconds": 1}))]);
    issuer.set_discovery("another", &format!("{}/keys", issuer.url));
    fixture.wait_for_fetch_error("they must be equal").await;
    issuer.set_discovery(
        &issuer.url,
        &format!("{}/keys", issuer.url.replace("http", "ftp")),
    );
    fixture.wait_for_fetch_error("must use https").await;
    assert!(issuer.authorization_headers("/keys").is_empty());
}

#[tokio::test]
async fn bearer_token_is_reread_and_stays_at_origin() {
    let issuer = Issuer::start(&[]).await;
    let other = Issuer::start(&[]).await;
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("token");
    fs::write(&file, "first\n").unwrap();
    let fixture =
        Fixture::start(&[issuer.settings_with(json!({"tokenFile": file, "refreshSeconds": 1}))]);
    let has_received = |token: &str| {
        issuer
            .authorization_headers("/keys")
            .contains(&Some(format!("Bearer {token}")))
    };
    // The file is read again for each fetch.
    wait_until("the first is sent", async || has_received("first")).await;
    fs::write(&file, "second").unwrap();
    wait_until("the second is sent", async || has_received("second")).await;
    // If discovery points to another origin, the token is not sent there.
    other.set_response("/keys", 401, "");
    issuer.set_discovery(&issuer.url, &format!("{}/keys", other.url));
    fixture.wait_for_fetch_error("set jwksURL").await;
    assert!(
        other
            .authorization_headers("/keys")
            .iter()
            .all(Option::is_none)
    );
}

#[tokio::test]
async fn keys_from_a_file_are_reloaded() {
    let old_key = Key::new("k", "ES256");
    let new_key = Key::new("k", "ES256");
    let issuer = Issuer::start(&[]).await;
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("keys");
    let fixture = Fixture::start(&[issuer.settings_with(json!({"jwksFile": file}))]);
    fixture
        .wait_for_fetch_error("could not read jwksFile")
        .await;
    let token = issuer.token(&old_key, no_changes());
    fs::write(&file, key_set(&[&old_key]).to_string()).unwrap();
    fixture.wait_for_result(&token, Ok("corp:ann")).await;
    // A new key with the same ID replaces the old one.
    fs::write(&file, key_set(&[&new_key]).to_string()).unwrap();
    fixture
        .wait_for_result(&token, Err(Reason::Signature))
        .await;
    assert_eq!(
        fixture
            .verify_user(&issuer.token(&new_key, no_changes()))
            .await,
        accepted_as_ann()
    );
    // The keys came from the file alone: the issuer was never contacted.
    assert!(issuer.state.lock().requests.is_empty());
}

#[tokio::test]
async fn reload_affects_cached_tokens_unless_invalid() {
    let key = Key::new("a", "ES256");
    let issuer = Issuer::start(&[&key]).await;
    let fixture = Fixture::start(&[]);
    let token = issuer.token(&key, no_changes());
    assert_eq!(
        fixture.verify_user(&token).await,
        Err(Reason::UnknownIssuer)
    );

    let file_with = |changes| json!({"issuers": [issuer.settings_with(changes)]});
    fixture.replace_issuers_file("1", file_with(no_changes()));
    fixture.wait_for_result(&token, Ok("corp:ann")).await;

    // From here on the issuer is down, so the keys must survive each reload. An invalid file changes nothing.
    issuer.set_response("/keys", 503, "");
    fixture.replace_issuers_file("2", file_with(json!({"audiences": []})));
    wait_until("the reload fails", async || {
        fixture.verifier.status().is_reload_failing
    })
    .await;
    assert_eq!(fixture.verify_user(&token).await, accepted_as_ann());

    // A valid file applies to the cached token: first a new prefix, then another audience, then no issuer.
    fixture.replace_issuers_file(
        "3",
        file_with(json!({"userPrefix": "new:", "refreshSeconds": 60})),
    );
    fixture.wait_for_result(&token, Ok("new:ann")).await;
    wait_until("the reload succeeds", async || {
        !fixture.verifier.status().is_reload_failing
    })
    .await;

    fixture.replace_issuers_file("4", file_with(json!({"audiences": ["other"]})));
    fixture.wait_for_result(&token, Err(Reason::Audience)).await;
    fixture.replace_issuers_file("5", "issuers: []");
    fixture
        .wait_for_result(&token, Err(Reason::UnknownIssuer))
        .await;
}

/// `Verifier::run` is never called here, so no URL is contacted.
#[test]
fn invalid_file_is_refused_with_reason() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("file");
    let open = |text: &str| {
        fs::write(&path, text).unwrap();
        Verifier::open(&path, None)
            .map(drop)
            .map_err(|error| error.to_string())
    };

    let first = json!({"name": "a", "url": "https://a.test", "audiences": ["cairn"]});
    // A file with the valid first issuer, and a second one with these changes.
    let add_issuer = |changes| {
        let second = merged(
            first.clone(),
            json!({"name": "b", "url": "https://b.test/"}),
        );
        json!({"issuers": [first, merged(second, changes)]}).to_string()
    };

    for valid in [
        add_issuer(no_changes()),
        add_issuer(json!({"url": "kubernetes/serviceaccount", "jwksURL": "http://[::1]:1/keys"})),
        "issuers:\n- name: a\n  url: http://localhost:1\n  audiences: [123]\n  requiredClaims: {n: 1}\n".to_owned(),
    ] {
        open(&valid).unwrap();
    }

    // (content of the file, part of the expected error)
    for (text, expected) in [
        (String::new(), "it is empty"),
        ("{}".to_owned(), "issuers"),
        ("issuers: []\nmore: 1".to_owned(), "unknown field `more`"),
        ("issuers: []\nissuers: []".to_owned(), "duplicate"),
        (" ".repeat(limits::MAX_DOCUMENT_BYTES + 1), "bytes"),
        (
            json!({"issuers": vec![&first; limits::MAX_ISSUERS + 1]}).to_string(),
            "more than 64 issuers",
        ),
        (
            add_issuer(json!({"jwksUrl": "https://b.test"})),
            "unknown field `jwksUrl`",
        ),
        (add_issuer(json!({"name": "../b"})), "DNS label"),
        (
            add_issuer(json!({"name": "a"})),
            "two issuers have this name",
        ),
        (add_issuer(json!({"url": "https://a.test"})), "the same url"),
        (
            add_issuer(json!({"url": "http://b.test"})),
            "must use https",
        ),
        (
            add_issuer(json!({"url": "http://localhost.test"})),
            "must use https",
        ),
        // All rows: (content of the file, part of the expected error)
        (add_issuer(json!({"url": "b.test"})), "must use https"),
        (
            add_issuer(json!({"url": "https://u:p@b.test"})),
            "user or a password",
        ),
        (add_issuer(json!({"url": "https://b.test:99999"})), "url: "),
        (add_issuer(json!({"jwksURL": "http://b.test"})), "jwksURL: "),
        (
            add_issuer(json!({"discoveryURL": "http://b.test"})),
            "discoveryURL: ",
        ),
        (
            add_issuer(json!({"jwksURL": "https://b.test", "jwksFile": "f"})),
            "only one of",
        ),
        (add_issuer(json!({"audiences": null})), "audiences"),
        (add_issuer(json!({"audiences": []})), "audiences needs"),
        (add_issuer(json!({"audiences": [""]})), "audiences needs"),
        // "root" begins with the next two prefixes. The two after them overlap the first issuer's prefix "a:".
        (add_issuer(json!({"userPrefix": ""})), "the user root"),
        (add_issuer(json!({"userPrefix": "ro"})), "the user root"),
        (add_issuer(json!({"userPrefix": "a"})), "overlaps"),
        (add_issuer(json!({"userPrefix": "a:b:"})), "overlaps"),
        (add_issuer(json!({"userClaim": ""})), "empty claim name"),
        (
            add_issuer(json!({"refreshSeconds": 0})),
            "refreshSeconds must be",
        ),
    ] {
        let error = open(&text).unwrap_err();
        assert!(
            error.contains(expected) && !error.contains('\n'),
            "{expected}: {error}"
        );
    }
}
