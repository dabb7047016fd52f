//! `cairn-operator probe`: checks that a cluster can write, read and delete a key.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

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
    secure: Option<(Uri, Certificates)>,
}

impl Destination {
    fn parse(endpoint: &str, certificates: Option<&Certificates>) -> Result<Self, String> {
        let refuse = |problem: &str| Err(format!("--endpoint {endpoint}: {problem}"));
        let uri: Result<Uri, _> = endpoint.parse();
        let is_url = |uri: &Uri| matches!(uri.scheme_str(), Some("http" | "https"));
        let Some(uri) = uri.ok().filter(is_url) else {
            return refuse("it has to be a URL like https://db-client.default.svc:2379");
        };
        let secure = match (uri.scheme_str(), certificates) {
            (Some("http"), None) => None,
            (Some("https"), Some(certificates)) => Some((uri.clone(), certificates.clone())),
            (Some("https"), None) => {
                return refuse(
                    "give --cacert, --cert and --key: the Secret NAME-client-tls has them",
                );
            }
            _ => return refuse("certificates require an https:// URL"),
        };
        let plain = match &secure {
            Some(_) => endpoint.replacen("https", "http", 1),
            None => endpoint.to_owned(),
        };
        let endpoint = Endpoint::from_shared(plain).map_err(|error| error.to_string())?;
        Ok(Self {
            endpoint: endpoint.connect_timeout(CALL_TIMEOUT).timeout(CALL_TIMEOUT),
            secure,
        })
    }

    async fn connect(&self) -> Result<Channel, String> {
        let Some((uri, certificates)) = &self.secure else {
            let connected = self.endpoint.connect().await;
            return connected.map_err(|error| format!("cannot connect: {error}"));
        };
        // Read at each attempt, because the files may appear while the probe waits.
        let read = |path: &Path| {
            let text = fs::read_to_string(path);
            text.map_err(|error| format!("cannot read {}: {error}", path.display()))
        };
        let config = tls::client_config(
            &read(&certificates.trusted)?,
            &read(&certificates.certificate)?,
            &read(&certificates.key)?,
        )
        .map_err(|error| error.to_string())?;
        let host = uri.host().unwrap_or_default();
        let host = host.trim_matches(['[', ']']).to_owned();
        let name = ServerName::try_from(host.clone()).map_err(|error| error.to_string())?;
        let port = uri.port_u16().unwrap_or(CLIENT_PORT);
        connect_tls(self.endpoint.clone(), (host, port), name, config).await
    }
}

/// Puts, reads back and deletes one key of its own. Returns a summary.
///
/// # Errors
/// The last error, if no attempt succeeded in time.
pub async fn probe(
    endpoint: &str,
    certificates: Option<&Certificates>,
    limit: Duration,
) -> Result<String, String> {
    let destination = Destination::parse(endpoint, certificates)?;
    let mut last_error = "nothing was tried".to_owned();
    let attempts = async {
        loop {
            match probe_once(&destination).await {
                Ok(summary) => return summary,
                Err(error) => last_error = error,
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    };
    match tokio::time::timeout(limit, attempts).await {
        Ok(summary) => Ok(format!("{endpoint}: {summary}")),
        Err(_) => Err(format!(
            "{endpoint}: no success within {limit:?}; the last try: {last_error}"
        )),
    }
}

async fn probe_once(destination: &Destination) -> Result<String, String> {
    let mut kv: KvClient<Channel> = KvClient::new(destination.connect().await?);
    // A random key, so that concurrent probes do not interfere.
    let key = format!("{PROBE_KEYS}/{:016x}", rand::random::<u64>()).into_bytes();
    let value = rand::random::<u64>().to_string().into_bytes();
    let failed =
        |call: &'static str| move |status: tonic::Status| format!("{call}: {}", status.message());

    let put = PutRequest {
        key: key.clone().into(),
        value: value.clone().into(),
        ..PutRequest::default()
    };
    kv.put(put).await.map_err(failed("put"))?;
    let range = RangeRequest {
        key: key.clone().into(),
        ..RangeRequest::default()
    };
    let read = kv.range(range).await.map_err(failed("get"))?.into_inner();
    let delete = DeleteRangeRequest {
        key: key.into(),
        ..DeleteRangeRequest::default()
    };
    let deleted = kv
        .delete_range(delete)
        .await
        .map_err(failed("delete"))?
        .into_inner();

    match read.kvs.first() {
        Some(found) if found.value[..] == value[..] && deleted.deleted == 1 => {
            Ok("put a key, read it back and deleted it".to_owned())
        }
        Some(_) => Err("the key read back has another value or was not deleted".to_owned()),
        None => Err("the key is missing after the put".to_owned()),
    }
}
