//! What OIDC reads: the file of issuers, an issuer's documents, and a client's token.

use serde_json::json;

pub(super) fn file(input: &[u8]) {
    oidc::check_settings(input);
}

pub(super) fn file_seeds() -> Vec<Vec<u8>> {
    let seeds = [
        "issuers: []",
        "issuers:\n- name: a\n  url: https://a.test/realm/\n  audiences: [cairn, etcd]\n  userClaim: email\n  \
         userPrefix: 'mail:'\n  requiredClaims: {hd: a.test, /b/c: 1}\n  refreshSeconds: 60\n\
         - name: b\n  url: b\n  audiences: [cairn]\n  jwksURL: http://[::1]:8/keys\n  caFile: /c\n  tokenFile: /t\n",
        r#"{"issuers":[{"name":"a","url":"a","audiences":["c"],"jwksFile":"/k"},
            {"name":"b","url":"b","audiences":["c"],"discoveryURL":"https://b.test:1/d?e"}]}"#,
    ];
    seeds.map(|seed| seed.as_bytes().to_vec()).into()
}

pub(super) fn key_set(input: &[u8]) {
    oidc::check_key_set(input);
}

pub(super) fn key_set_seeds() -> Vec<Vec<u8>> {
    // A dummy key parameter that decodes from base64url to this many bytes.
    let dummy_base64 = |bytes: usize| "w".repeat((bytes * 4).div_ceil(3));
    let seeds = [
        json!({"issuer": "https://a.test", "jwks_uri": "https://keys.test:8443/keys?v=1"}),
        json!({"keys": [{"kty": "RSA", "kid": "a", "use": "sig", "alg": "RS256", "n": dummy_base64(256), "e": "AQAB"}]}),
        json!({"keys": [
            {"kty": "EC", "crv": "P-256", "key_ops": ["verify"], "x": dummy_base64(32), "y": dummy_base64(32)},
            {"kty": "EC", "crv": "P-384", "x": dummy_base64(48), "y": dummy_base64(48)},
            {"kty": "OKP", "crv": "Ed25519", "x": dummy_base64(32)},
        ]}),
    ];
    seeds.map(|seed| seed.to_string().into_bytes()).into()
}

pub(super) fn token(input: &[u8]) {
    oidc::check_token(input);
}

pub(super) fn token_seeds() -> Vec<Vec<u8>> {
    let seeds = [
        // A header and claims as plain JSON, on two lines.
        concat!(
            r#"{"alg":"RS256","kid":"a"}"#,
            "\n",
            r#"{"iss":"https://a.test","aud":["cairn"],"sub":"ann","exp":2000.5,"nbf":900,"b":{"c":["d"]}}"#
        ),
        // An encoded token: {"alg":"ES256"}, {"aud":"cairn","exp":1}, and a dummy signature.
        "eyJhbGciOiJFUzI1NiJ9.eyJhdWQiOiJjYWlybiIsImV4cCI6MX0.AAAA",
    ];
    seeds.map(|seed| seed.as_bytes().to_vec()).into()
}
