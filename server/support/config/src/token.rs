//! `--auth-token`: the type of auth tokens.

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use crate::values;

const DEFAULT_JWT_TTL: Duration = Duration::from_secs(300);
/// The supported signing methods.
const SIGNING_METHODS: [&str; 13] = [
    "RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512", "EdDSA",
    "HS256", "HS384", "HS512",
];

/// The type of auth tokens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AuthToken {
    /// Random tokens, known to all members.
    Simple,
    /// Signed, self-contained tokens.
    Jwt(Jwt),
}

/// How tokens are signed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Jwt {
    /// The algorithm, by its name in tokens.
    pub method: String,
    /// The file with the verification key; optional if the private key is set.
    pub public_key: Option<PathBuf>,
    /// The file with the signing key or the shared secret. Without it no tokens are issued.
    pub private_key: Option<PathBuf>,
    /// How long a token is valid.
    pub ttl: Duration,
}

impl AuthToken {
    /// Parses the value of `--auth-token`: a type, then options, such as `jwt,sign-method=RS256,priv-key=FILE`.
    ///
    /// # Errors
    /// The problem, and how to fix it.
    pub(crate) fn parse(text: &str, warnings: &mut Vec<String>) -> Result<Self, String> {
        let invalid = |problem: &str| format!("--auth-token[{text}]: {problem}");
        let mut parts = text.split(',');
        let kind = parts.next().unwrap_or_default();
        let mut options = BTreeMap::new();
        for option in parts {
            let pair = option
                .split_once('=')
                .filter(|(_, value)| !value.contains('='));
            let (key, value) = pair.ok_or_else(|| invalid("options are written as key=value"))?;
            if options.insert(key, value).is_some() {
                return Err(invalid(&format!("{key} is given twice")));
            }
        }
        match kind {
            "simple" => Ok(Self::Simple),
            "jwt" => Jwt::parse(options, warnings)
                .map(Self::Jwt)
                .map_err(|problem| invalid(&problem)),
            "" => Err(invalid("no user could log in; use simple or jwt")),
            _ => Err(invalid("unknown token type; use simple or jwt")),
        }
    }
}

impl Jwt {
    fn parse(
        mut options: BTreeMap<&str, &str>,
        warnings: &mut Vec<String>,
    ) -> Result<Self, String> {
        let method = options.remove("sign-method").unwrap_or_default().to_owned();
        if !SIGNING_METHODS.contains(&method.as_str()) {
            return Err(format!(
                "sign-method must be one of {}",
                SIGNING_METHODS.join(", ")
            ));
        }

        let mut take_path = |name| values::non_empty_path(options.remove(name)?.to_owned());
        let public_key = take_path("pub-key");
        let private_key = take_path("priv-key");
        let is_symmetric = method.starts_with("HS");
        if is_symmetric && private_key.is_none() {
            return Err(format!(
                "{method} needs a shared secret: give priv-key=FILE"
            ));
        }
        if public_key.is_none() && private_key.is_none() {
            return Err(format!(
                "{method} needs a key: give priv-key=FILE, or pub-key=FILE to only check tokens"
            ));
        }

        let ttl = match options.remove("ttl").unwrap_or_default() {
            "" => DEFAULT_JWT_TTL,
            text => values::parse_duration(text).ok_or("ttl must be a duration such as 10m")?,
        };
        if !options.is_empty() {
            let unknown: Vec<&str> = options.into_keys().collect();
            warnings.push(format!("--auth-token has no option {}", unknown.join(", ")));
        }
        Ok(Self {
            method,
            public_key,
            private_key,
            ttl,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn simple_and_jwt_options_are_parsed() {
        let mut warnings = Vec::new();
        let mut parse = |text: &str| AuthToken::parse(text, &mut warnings);
        assert_eq!(parse("simple"), Ok(AuthToken::Simple));
        // `later` is an unknown option, which only causes a warning.
        let text = "jwt,pub-key=/a/pub,priv-key=/a/priv,sign-method=RS256,ttl=10m,later=1";
        let jwt = Jwt {
            method: "RS256".to_owned(),
            public_key: Some("/a/pub".into()),
            private_key: Some("/a/priv".into()),
            ttl: Duration::from_secs(600),
        };
        assert_eq!(parse(text), Ok(AuthToken::Jwt(jwt)));

        // (value of the flag, part of the expected error)
        for (text, expected) in [
            ("", "use simple or jwt"),
            ("other", "unknown token type"),
            ("jwt", "sign-method must be one of"),
            ("jwt,sign-method=none", "sign-method must be one of"),
            ("jwt,sign-method=RS256", "or pub-key=FILE"),
            ("jwt,sign-method=HS256", "give priv-key=FILE"),
            ("jwt,sign-method", "key=value"),
            ("jwt,a=b=c", "key=value"),
            ("jwt,a=1,a=1", "a is given twice"),
            (
                "jwt,sign-method=HS256,priv-key=a,ttl=x",
                "ttl must be a duration",
            ),
        ] {
            let error = parse(text).unwrap_err();
            assert!(error.contains(expected), "{text}: {error}");
        }
        assert_eq!(warnings, ["--auth-token has no option later"]);
    }
}
