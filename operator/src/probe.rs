//! `cairn-operator probe`: checks that a cluster can write, read and delete a key.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::anyhow;
use http::Uri;
use mtls::connect::connect_tls;
use planner::names::PROBE_KEYS;
use proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, kv_client::KvClient};
use rustls_pki_types::ServerName;
use tonic::transport::{Channel, Endpoint};

/// Interval between attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The default port.
const CLIENT_PORT: u16 = 2379;
/// Timeout of one request.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The client's files for a cluster with TLS.
#[derive(Clone, Debug)]
pub struct Certificates {
    /// The CA bundle.
    pub trusted: PathBuf,
    /// The client certificate.
    pub certificate: PathBuf,
    /// Its private key.
    pub key: PathBuf,
}

/// The endpoint to probe, and the certificates for it.
struct Destination {
    endpoint: Endpoint,
    /// The URL and the certificates for TLS; `None` for a plain connection.
    tls: Option<(Uri, Certificates)>,
}

impl Destination {
    fn parse(endpoint: &str, certificates: Option<&Certificates>) -> anyhow::Result<Self> {
        let refuse = |problem: &str| Err(anyhow!("--endpoint {endpoint}: {problem}"));
        let uri: Result<Uri, _> = endpoint.parse();
        let is_url = |uri: &Uri| matches!(uri.scheme_str(), Some("http" | "https"));
        let Some(uri) = uri.ok().filter(is_url) else {
            return refuse("it has to be a URL like https://db-client.default.svc:2379");
        };
        let tls_settings = match (uri.scheme_str(), certificates) {
            (Some("http"), None) => None,
            (Some("https"), Some(certificates)) => Some((uri.clone(), certificates.clone())),
            (Some("https"), None) => {
                return refuse(
                    "give --cacert, --cert and --key: the Secret NAME-client-tls has them",
                );
            }
            _ => return refuse("certificates require an https:// URL"),
        };
        // `connect_tls` does the TLS handshake itself, so tonic gets an http:// URL.
        let http_url = match &tls_settings {
            Some(_) => endpoint.replacen("https", "http", 1),
            None => endpoint.to_owned(),
        };
        let endpoint = Endpoint::from_shared(http_url)?;
        Ok(Self {
            endpoint: endpoint.connect_timeout(CALL_TIMEOUT).timeout(CALL_TIMEOUT),
            tls: tls_settings,
        })
    }

    async fn connect(&self) -> anyhow::Result<Channel> {
        let Some((uri, certificates)) = &self.tls else {
            let connected = self.endpoint.connect().await;
            return connected.map_err(|error| anyhow!("cannot connect: {error}"));
        };
        // The files are read at each attempt, because they may appear while the probe waits.
        let read = |path: &Path| {
            let text = fs::read_to_string(path);
            text.map_err(|error| anyhow!("cannot read {}: {error}", path.display()))
        };
        let config = tls::client_config(
            &read(&certificates.trusted)?,
            &read(&certificates.certificate)?,
            &read(&certificates.key)?,
        )?;
        let host = uri.host().unwrap_or_default();
        // An IPv6 address has brackets in a URL, but not in a TLS server name.
        let host = host.trim_matches(['[', ']']).to_owned();
        let server_name = ServerName::try_from(host.clone())?;
        let port = uri.port_u16().unwrap_or(CLIENT_PORT);
        Ok(connect_tls(self.endpoint.clone(), (host, port), server_name, config).await?)
    }
}

/// Puts, reads back and deletes a random key, and retries until `timeout`. Returns a summary.
///
/// # Errors
/// The last error, if no attempt succeeded in time.
pub async fn probe(
    endpoint: &str,
    certificates: Option<&Certificates>,
    timeout: Duration,
) -> anyhow::Result<String> {
    let destination = Destination::parse(endpoint, certificates)?;
    let mut last_error = "nothing was tried".to_owned();
    let attempts = async {
        loop {
            match probe_once(&destination).await {
                Ok(summary) => return summary,
                Err(error) => last_error = error.to_string(),
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    };
    match tokio::time::timeout(timeout, attempts).await {
        Ok(summary) => Ok(format!("{endpoint}: {summary}")),
        Err(_) => Err(anyhow!(
            "{endpoint}: no success within {timeout:?}; the last try: {last_error}"
        )),
    }
}

async fn probe_once(destination: &Destination) -> anyhow::Result<String> {
    let mut kv: KvClient<Channel> = KvClient::new(destination.connect().await?);
    // A random key, so that concurrent probes do not interfere.
    let key = format!("{PROBE_KEYS}/{:016x}", rand::random::<u64>()).into_bytes();
    let value = rand::random::<u64>().to_string().into_bytes();
    let describe_failure =
        |call: &'static str| move |status: tonic::Status| anyhow!("{call}: {}", status.message());

    let put = PutRequest {
        key: key.clone().into(),
        value: value.clone().into(),
        ..PutRequest::default()
    };
    kv.put(put).await.map_err(describe_failure("put"))?;
    let range = RangeRequest {
        key: key.clone().into(),
        ..RangeRequest::default()
    };
    let read = kv
        .range(range)
        .await
        .map_err(describe_failure("get"))?
        .into_inner();
    let delete = DeleteRangeRequest {
        key: key.into(),
        ..DeleteRangeRequest::default()
    };
    let deleted = kv
        .delete_range(delete)
        .await
        .map_err(describe_failure("delete"))?
        .into_inner();

    match read.kvs.first() {
        Some(found) if found.value[..] == value[..] && deleted.deleted == 1 => {
            Ok("put a key, read it back and deleted it".to_owned())
        }
        Some(_) => Err(anyhow!(
            "the key read back has another value or was not deleted"
        )),
        None => Err(anyhow!("the key is missing after the put")),
    }
}
