//! Self-signed certificates for listeners, and their settings in the log.

use std::path::Path;

use anyhow::Context;
use config::Url;
use tls::{Options, Pair};

/// The folder for self-signed certificates below the data directory, as in etcd.
pub const SELF_MADE: &str = "fixtures";

/// Self-signed certificates for these listeners. They are created if they are missing or no longer valid.
pub fn self_signed_pair(folder: &Path, listeners: &[Url], years: u32) -> anyhow::Result<Pair> {
    let hosts: Vec<String> = listeners
        .iter()
        .filter_map(Url::host_str)
        .map(|host| host.trim_matches(['[', ']']).to_owned())
        .collect();
    tls::self_signed_pair(folder, &hosts, years).context("could not make certificates")
}

/// Formats the settings as in etcd's log.
pub fn describe_options(options: &Options) -> String {
    let path_text = |path: Option<&Path>| path.unwrap_or(Path::new("")).display().to_string();
    let certificate_and_key_paths = |pair: &Option<Pair>| {
        let pair = pair.as_ref();
        let certificate = path_text(pair.map(|pair| pair.certificate.as_path()));
        let key = path_text(pair.map(|pair| pair.key.as_path()));
        (certificate, key)
    };
    let (cert, key) = certificate_and_key_paths(&options.certificate);
    let (client_cert, client_key) = certificate_and_key_paths(&options.client_certificate);
    format!(
        "cert = {cert}, key = {key}, client-cert={client_cert}, client-key={client_key}, \
         trusted-ca = {}, client-cert-auth = {}, crl-file = {}",
        path_text(options.trusted_ca.as_deref()),
        options.client_cert_auth,
        path_text(options.revoked.as_deref()),
    )
}
