//! Client configurations and checks for certificates that are given as PEM text instead of files.

use std::{path::PathBuf, sync::Arc};

use rustls::{
    ClientConfig,
    crypto::{CryptoProvider, WebPkiSupportedAlgorithms},
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use crate::{
    Error, ExpectedName, Options,
    files::{self, Anchors, Identity, Source},
    reload, suites,
    trust::{Allowed, ClientVerifier, ServerVerifier},
};

/// A placeholder for a file, so that parse errors can say which input is invalid.
fn in_memory_source(what: &'static str) -> Source {
    Source {
        what,
        path: PathBuf::from("in memory"),
    }
}

/// Parses the CA bundle `ca_bundle`, and `certificate` with its `key`.
fn parse_pem_inputs(
    ca_bundle: &str,
    certificate: &str,
    key: &str,
    provider: &CryptoProvider,
) -> Result<(Arc<Anchors>, Identity), Error> {
    let anchors =
        files::parse_ca_bundle(&[in_memory_source("the trusted CAs")], &[ca_bundle.into()])?;
    let identity = files::parse_identity(
        &[
            in_memory_source("the certificate"),
            in_memory_source("the key"),
        ],
        &[certificate.into(), key.into()],
        provider,
    )?;
    Ok((Arc::new(anchors), identity))
}

/// A client configuration that trusts the CAs in `ca_bundle` and presents `certificate` with its `key`. All are PEM.
///
/// # Errors
/// An input is invalid, or the key does not match the certificate.
pub fn client_config(
    ca_bundle: &str,
    certificate: &str,
    key: &str,
) -> Result<Arc<ClientConfig>, Error> {
    let options = Options::default();
    let provider = suites::provider(&options)?;
    let (anchors, identity) = parse_pem_inputs(ca_bundle, certificate, key, &provider)?;
    let crls = None;
    let verifier = reload::build_server_verifier(&options, &provider, Some(anchors), crls);
    reload::build_client_config(&options, &provider, verifier, Some(&identity))
}

/// Checks that a client that trusts `ca_bundle` would now accept `certificate` from the server `host`, and that `key`
/// belongs to the certificate. Intermediates may follow the certificate.
///
/// # Errors
/// An input cannot be parsed, the key does not match, or the certificate is not trusted.
pub fn check(ca_bundle: &str, certificate: &str, key: &str, host: &str) -> Result<(), Error> {
    parse_and_verify(ca_bundle, certificate, key, |anchors, chain, algorithms| {
        let verifier = ServerVerifier {
            anchors: Some(anchors),
            expected_name: ExpectedName::Host,
            revoked: None,
            allowed: Allowed::All,
            algorithms,
        };
        let name_host_in_error = |error: String| format!("for {host}: {error}");
        let name =
            ServerName::try_from(host).map_err(|error| name_host_in_error(error.to_string()))?;
        verifier
            .verify(&chain[0], &chain[1..], &name, UnixTime::now())
            .map_err(|error| name_host_in_error(error.to_string()))
    })
}

/// Like [`check`], for a client certificate.
///
/// # Errors
/// As for [`check`].
pub fn check_client(ca_bundle: &str, certificate: &str, key: &str) -> Result<(), Error> {
    parse_and_verify(ca_bundle, certificate, key, |anchors, chain, algorithms| {
        let verifier = ClientVerifier {
            is_optional: false,
            anchors,
            revoked: None,
            allowed: Allowed::All,
            algorithms,
        };
        verifier
            .verify(&chain[0], &chain[1..], UnixTime::now())
            .map_err(|error| error.to_string())
    })
}

/// Parses the certificates and the key, and verifies the chain, which has at least one certificate.
fn parse_and_verify(
    ca_bundle: &str,
    certificate: &str,
    key: &str,
    verify: impl FnOnce(
        Arc<Anchors>,
        &[CertificateDer<'static>],
        WebPkiSupportedAlgorithms,
    ) -> Result<(), String>,
) -> Result<(), Error> {
    let provider = suites::provider(&Options::default())?;
    let (anchors, identity) = parse_pem_inputs(ca_bundle, certificate, key, &provider)?;
    let algorithms = provider.signature_verification_algorithms;
    verify(anchors, &identity.key.cert, algorithms).map_err(|problem| Error::Unusable {
        what: "the certificate",
        path: PathBuf::from("in memory"),
        problem,
    })
}
