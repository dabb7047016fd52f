//! Finds a client certificate for a cluster, among the Secrets that the user may read.

use std::{
    collections::BTreeSet,
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt,
};

use anyhow::{Context as _, Result, bail};
use crds::EtcdCluster;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use mtls::issue::{Use, sign};
use planner::{
    names::{Names, Side},
    pki::Issuer,
};
use tempfile::TempDir;

use crate::{
    cluster::ClusterExt,
    session::{Session, api_error},
};

pub const CA_FILE: &str = "ca.crt";
pub const CERTIFICATE_FILE: &str = "tls.crt";
pub const KEY_FILE: &str = "tls.key";
/// How long a certificate for the user root is valid. Open connections outlast it.
const ROOT_LIFETIME: SignedDuration = SignedDuration::from_hours(1);

/// The etcd user to prefer. It matters only with authentication. If its Secret cannot be read, the other one is used.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum User {
    /// The user of applications, which is enough to read a member's status.
    Client,
    Root,
}

/// All in PEM form.
pub struct Credentials {
    pub ca_bundle: String,
    pub certificate: String,
    pub key: String,
}

impl Credentials {
    /// `None` for a cluster without TLS.
    pub async fn find(
        session: &Session,
        cluster: &EtcdCluster,
        user: User,
    ) -> Result<Option<Self>> {
        if cluster.tls().is_none() {
            return Ok(None);
        }
        let names = Names::of(cluster);
        let ca_secret = names.authority(Side::Client);
        // The operator keeps the second one only for a cluster with external certificates.
        let mut secrets = vec![ca_secret.clone(), names.operator_secret()];
        let position = if user == User::Root { secrets.len() } else { 0 };
        secrets.insert(position, names.client_secret());
        let mut failures = Vec::new();
        for name in secrets {
            match Self::read(session, &names, &name, name == ca_secret).await {
                Ok(credentials) => return Ok(Some(credentials)),
                Err(error) => failures.push(crate::text::error_chain(&error)),
            }
        }
        bail!("found no client certificate: {}", failures.join("; "))
    }

    async fn read(session: &Session, names: &Names, name: &str, is_ca: bool) -> Result<Self> {
        let secret: Secret = session
            .api()
            .get(name)
            .await
            .map_err(|error| api_error(&format!("read the Secret {name}"), error))?;
        let entry = |key: &str| {
            let bytes = secret.data.as_ref().and_then(|data| data.get(key));
            bytes
                .map(|bytes| String::from_utf8_lossy(&bytes.0).into_owned())
                .with_context(|| format!("the Secret {name} has no {key}"))
        };

        let mut certificate = entry(CERTIFICATE_FILE)?;
        let mut key = entry(KEY_FILE)?;
        if is_ca {
            // As the operator does for itself. The key of the CA stays in memory.
            let issuer = Issuer::read(&certificate, &key)
                .with_context(|| format!("the Secret {name} has no usable CA"))?;
            let hosts = BTreeSet::new();
            let now = Timestamp::now();
            let root = sign(&issuer, "root", &hosts, Use::Client, now, ROOT_LIFETIME)?;
            certificate = root.certificate;
            key = root.key;
        }

        let ca_bundle = match entry(CA_FILE) {
            Ok(bundle) => bundle,
            Err(_) => read_ca_bundle(session, &names.ca_config_map()).await?,
        };
        Ok(Self {
            ca_bundle,
            certificate,
            key,
        })
    }

    /// Writes the three files to a folder that only the user can enter. Dropping the result removes it.
    pub fn write_files(&self) -> Result<TempDir> {
        let folder = tempfile::Builder::new()
            .prefix("kubectl-cairn-")
            .permissions(Permissions::from_mode(0o700))
            .tempdir()?;
        for (name, text) in [
            (CA_FILE, &self.ca_bundle),
            (CERTIFICATE_FILE, &self.certificate),
            (KEY_FILE, &self.key),
        ] {
            let path = folder.path().join(name);
            fs::write(&path, text)?;
            fs::set_permissions(&path, Permissions::from_mode(0o600))?;
        }
        Ok(folder)
    }
}

async fn read_ca_bundle(session: &Session, name: &str) -> Result<String> {
    let config_map: ConfigMap = session
        .api()
        .get(name)
        .await
        .map_err(|error| api_error(&format!("read the ConfigMap {name}"), error))?;
    let key = Side::Client.bundle_file();
    let bundle = config_map.data.and_then(|mut data| data.remove(key));
    bundle.with_context(|| format!("the ConfigMap {name} has no {key}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_files_are_private_and_temporary() {
        let credentials = Credentials {
            ca_bundle: "bundle".to_owned(),
            certificate: "certificate".to_owned(),
            key: "key".to_owned(),
        };
        let folder = credentials.write_files().unwrap();
        let key = folder.path().join(KEY_FILE);
        assert_eq!(fs::read_to_string(&key).unwrap(), "key");
        for path in [folder.path(), &key] {
            assert_eq!(fs::metadata(path).unwrap().permissions().mode() & 0o077, 0);
        }
        drop(folder);
        assert!(!key.exists());
    }
}
