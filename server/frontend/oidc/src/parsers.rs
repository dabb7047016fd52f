//! Entry points for fuzzing. Each panics if a parser violates one of its invariants.

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};

use crate::{
    fetch::key_set_url,
    key_set::KeySet,
    limits::{MAX_KEYS, MAX_USER_BYTES},
    location::CheckedUrl,
    settings,
    token::{Token, is_jwt},
};

/// The issuer that tokens are checked for.
const SETTINGS: &str =
    "issuers: [{name: a, url: 'https://a.test', audiences: [cairn], requiredClaims: {/b/c: d}}]";
/// The time at which tokens are checked, in seconds since 1970.
const NOW: f64 = 1000.0;

/// Parses a file of issuers.
///
/// # Panics
/// An error message is empty, or an accepted issuer lacks an audience or a user prefix, or has an unsafe name.
pub fn check_settings(input: &[u8]) {
    match settings::parse(input) {
        Ok(issuers) => {
            for issuer in issuers {
                assert!(!issuer.audiences.is_empty() && !issuer.user_prefix.is_empty());
                // The name is used in file names and metric labels.
                assert!(!issuer.source.name.contains(['/', '.', '"']));
            }
        }
        Err(problem) => assert!(!problem.is_empty()),
    }
}

/// Parses a key set and a discovery document, and tries the keys on tokens without a signature.
///
/// # Panics
/// A token without a valid signature is accepted, or discovery leads to plain HTTP or to loopback.
pub fn check_key_set(input: &[u8]) {
    if let Ok(url) = CheckedUrl::parse("https://a.test")
        && let Ok(keys_url) = key_set_url("https://a.test", &url, input)
    {
        assert!(keys_url.is_https() && !keys_url.is_loopback());
    }
    let Ok(set) = KeySet::parse(input) else {
        return;
    };
    assert!(set.len() <= MAX_KEYS);
    for algorithm in [
        "RS256", "PS512", "ES256", "ES384", "ES512", "EdDSA", "HS256", "none",
    ] {
        let header = URL_SAFE_NO_PAD.encode(format!(r#"{{"alg":"{algorithm}"}}"#));
        // "e30" is `{}` in base64url, and "AAAA" is an invalid signature.
        let text = format!("{header}.e30.AAAA");
        assert!(Token::parse(&text).is_ok_and(|token| set.check_signature(&token).is_err()));
    }
}

/// Parses a token. The input is tried as it is, and as a header and claims in JSON on two lines.
///
/// # Panics
/// The checks wrongly accept a token that has expired, or that names no user of the issuer.
pub fn check_token(input: &[u8]) {
    let issuers = settings::parse(SETTINGS.as_bytes()).unwrap_or_default();
    assert_eq!(issuers.len(), 1);
    let encoded: String = input
        .splitn(2, |byte| *byte == b'\n')
        .map(|line| URL_SAFE_NO_PAD.encode(line) + ".")
        .collect();
    for text in [&*String::from_utf8_lossy(input), &encoded] {
        let Ok(token) = Token::parse(text) else {
            continue;
        };
        assert!(is_jwt(text) && KeySet::default().check_signature(&token).is_err());
        if let Ok(verified) = token.check_claims(&issuers[0], NOW) {
            let name = verified.user.strip_prefix("a:").unwrap_or_default();
            assert!(verified.expires_at > NOW && (1..=MAX_USER_BYTES).contains(&name.len()));
        }
    }
}
