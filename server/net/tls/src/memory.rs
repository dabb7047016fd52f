//! Certificates that are in memory and never in a file.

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

fn source(what: &'static str) -> Source {
    Source {
        what,
        path: PathBuf::from("in memory"),
    }
}

/// The CAs of `trusted`, and `certificate` with its `key`.
fn read(
    trusted: &str,
    certificate: &str,
    key: &str,
    provider: &CryptoProvider,
) -> Result<(Arc<Anchors>, Identity), Error> {
    let anchors = files::parse_ca_bundle(&[source("the trusted CAs")], &[trusted.into()])?;
    let identity = files::identity(
        &[source("the certificate"), source("the key")],
        &[certificate.into(), key.into()],
        provider,
    )?;
    Ok((Arc::new(anchors), identity))
}

/// A client configuration that trusts the CAs in `trusted` and presents `certificate` with its `key`. All are PEM.
///
/// # Errors
/// An input is invalid, or the key does not match the certificate.
pub fn client_config(
    trusted: &str,
    certificate: &str,
    key: &str,
) -> Result<Arc<ClientConfig>, Error> {
    let options = Options::default();
    let provider = suites::provider(&options)?;
    let (anchors, identity) = read(trusted, certificate, key, &provider)?;
    reload::build_client_config(&options, &provider, Some(anchors), None, Some(&identity))
}

/// Checks that a client that trusts the CAs in `trusted` would now accept `certificate` and its `key` from the server
/// `host`. Intermediates may follow the certificate.
///
/// # Errors
/// An input is invalid, or the first check of the certificate that fails.
pub fn check(trusted: &str, certificate: &str, key: &str, host: &str) -> Result<(), Error> {
    check_with(trusted, certificate, key, |anchors, chain, algorithms| {
        let servers = ServerVerifier {
            anchors: Some(anchors),
            expected_name: ExpectedName::Host,
            revoked: None,
            allowed: Allowed::All,
            algorithms,
        };
        let refused = |error: String| format!("for {host}: {error}");
        let name = ServerName::try_from(host).map_err(|error| refused(error.to_string()))?;
        servers
            .verify(&chain[0], &chain[1..], &name, UnixTime::now())
            .map_err(|error| refused(error.to_string()))
    })
}

/// Like [`check`], for a client certificate.
///
/// # Errors
/// As for [`check`].
pub fn check_client(trusted: &str, certificate: &str, key: &str) -> Result<(), Error> {
    check_with(trusted, certificate, key, |anchors, chain, algorithms| {
        let clients = ClientVerifier {
            anchors,
            revoked: None,
            allowed: Allowed::All,
            algorithms,
        };
        clients
            .verify(&chain[0], &chain[1..], UnixTime::now())
            .map_err(|error| error.to_string())
    })
}

/// Parses the certificates and the key, and verifies the chain, which has at least one certificate.
fn check_with(
    trusted: &str,
    certificate: &str,
    key: &str,
    verify: impl FnOnce(
        Arc<Anchors>,
        &[CertificateDer<'static>],
        WebPkiSupportedAlgorithms,
    ) -> Result<(), String>,
) -> Result<(), Error> {
    let provider = suites::provider(&Options::default())?;
    let (anchors, identity) = read(trusted, certificate, key, &provider)?;
    let algorithms = provider.signature_verification_algorithms;
    verify(anchors, &identity.key.cert, algorithms).map_err(|problem| Error::Unusable {
        what: "the certificate",
        path: PathBuf::from("in memory"),
        problem,
    })
}
