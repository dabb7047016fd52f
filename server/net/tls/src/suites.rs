//! TLS versions and cipher suites: Go's names, and which are supported.

use std::sync::Arc;

use rustls::{CipherSuite, SupportedCipherSuite, SupportedProtocolVersion, crypto::CryptoProvider};
use tracing::warn;

use crate::{Error, Options};

/// A version of TLS.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Version {
    /// 1.2.
    #[default]
    Tls12,
    /// 1.3.
    Tls13,
}

/// TLS 1.2 suites that Go has and Cairn does not support: without forward secrecy, without authenticated encryption, or
/// broken.
const UNSUPPORTED: &[&str] = &[
    "TLS_RSA_WITH_RC4_128_SHA",
    "TLS_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA",
    "TLS_RSA_WITH_AES_256_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_ECDSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256",
];

/// The provider with the configured suites.
pub(crate) fn provider(options: &Options) -> Result<Arc<CryptoProvider>, Error> {
    let mut provider = rustls::crypto::aws_lc_rs::default_provider();
    if !options.cipher_suites.is_empty() {
        provider.cipher_suites = choose_suites(&options.cipher_suites, &provider.cipher_suites)?;
        let is_enabled =
            |suite: &SupportedCipherSuite| versions(options).contains(&suite.version());
        if !provider.cipher_suites.iter().any(is_enabled) {
            return Err(Error::NoSuite(options.cipher_suites.clone()));
        }
    }
    Ok(Arc::new(provider))
}

/// The configured versions.
pub(crate) fn versions(options: &Options) -> Vec<&'static SupportedProtocolVersion> {
    let supported = [
        (Version::Tls13, &rustls::version::TLS13),
        (Version::Tls12, &rustls::version::TLS12),
    ];
    let max = options.max_version.unwrap_or(Version::Tls13);
    supported
        .into_iter()
        .filter(|(version, _)| (options.min_version..=max).contains(version))
        .map(|(_, version)| version)
        .collect()
}

/// Chooses the TLS 1.2 suites in `names`, and all TLS 1.3 suites, because Go does not let users disable those.
fn choose_suites(
    names: &[String],
    supported: &[SupportedCipherSuite],
) -> Result<Vec<SupportedCipherSuite>, Error> {
    let is_tls13 = |suite: &&SupportedCipherSuite| suite.tls13().is_some();
    let mut chosen: Vec<SupportedCipherSuite> =
        supported.iter().filter(is_tls13).copied().collect();
    for name in names {
        match supported
            .iter()
            .find(|suite| matches_go_name(suite.suite(), name))
        {
            Some(suite) if chosen.contains(suite) => {}
            Some(suite) => chosen.push(*suite),
            None if UNSUPPORTED.contains(&name.as_str()) => {
                warn!(suite = name, "ignoring an unsupported cipher suite");
            }
            None => return Err(Error::UnknownSuite(name.clone())),
        }
    }
    Ok(chosen)
}

/// Whether `name` is the suite's name in Go: the IANA name, or one of two legacy short names.
fn matches_go_name(suite: CipherSuite, name: &str) -> bool {
    // rustls prefixes the names of TLS 1.3 suites with `TLS13_`, where IANA has `TLS_`.
    let iana = suite.as_str().unwrap_or_default().replace("TLS13_", "TLS_");
    let is_short_name = name.ends_with("_CHACHA20_POLY1305");
    iana == name || (is_short_name && iana == format!("{name}_SHA256"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options_up_to(suites: &[&str], max: Version) -> Options {
        Options {
            cipher_suites: suites.iter().map(|&suite| suite.to_owned()).collect(),
            max_version: Some(max),
            ..Options::default()
        }
    }

    #[test]
    fn suites_are_selected_by_go_names() {
        let suite_names = [
            "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256",
            "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256",
            "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384",
            "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384",
            "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256",
            "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305",
            "TLS_RSA_WITH_AES_256_GCM_SHA384",
            "TLS_AES_128_GCM_SHA256",
        ];
        let provider = provider(&options_up_to(&suite_names, Version::Tls13)).unwrap();
        // The three suites of TLS 1.3, and six of TLS 1.2. The RSA key exchange is unsupported, and is ignored.
        assert_eq!(provider.cipher_suites.len(), 9);
        let single_suite = ["TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"];
        let provider = super::provider(&options_up_to(&single_suite, Version::Tls12)).unwrap();
        // The three suites of TLS 1.3 are included even if that version is disabled.
        assert_eq!(provider.cipher_suites.len(), 4);
        // The maximum version disables TLS 1.3. By default both versions are enabled.
        assert_eq!(versions(&options_up_to(&[], Version::Tls12)).len(), 1);
        assert_eq!(versions(&Options::default()).len(), 2);
    }

    #[test]
    fn unknown_or_unsupported_suites_are_refused() {
        let unknown = provider(&options_up_to(&["NOPE"], Version::Tls13)).unwrap_err();
        assert_eq!(unknown.to_string(), "unexpected TLS cipher suite \"NOPE\"");
        let only_unsupported = options_up_to(&["TLS_RSA_WITH_AES_128_GCM_SHA256"], Version::Tls12);
        assert!(matches!(
            provider(&only_unsupported),
            Err(Error::NoSuite(_))
        ));
    }
}
