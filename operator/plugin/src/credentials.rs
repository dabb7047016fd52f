//! Finds a client certificate for a cluster, among the Secrets that the user may read.

use std::{collections::BTreeSet, io::Write};

use anyhow::{Context as _, Result, bail};
use crds::EtcdCluster;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use mtls::issue::{Use, sign};
use planner::{
    names::{Names, Side},
    observed::certificates::text,
    pki::Issuer,
};
use tempfile::TempDir;

use crate::{
    cluster::ClusterExt,
    platform,
    session::{Session, api_error},
};

pub const CA_FILE: &str = "ca.crt";
pub const CERTIFICATE_FILE: &str = "tls.crt";
pub const KEY_FILE: &str = "tls.key";
/// Lifetime of the temporary certificate for the user root. A connection that is open stays usable after it expires.
const ROOT_USER_CERTIFICATE_LIFETIME: SignedDuration = SignedDuration::from_hours(1);

/// The preferred etcd user to connect as, which matters only with authentication. If the Secret for `Client` cannot be
/// read, `Root` is tried, and vice versa.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum User {
    /// The user of applications, which is enough to read a member's status.
    Client,
    Root,
}

/// A client's CA bundle, certificate and key, all in PEM format.
pub struct Credentials {
    pub ca_bundle: String,
    pub certificate: String,
    pub key: String,
}

impl Credentials {
    /// Returns the credentials from the first usable Secret, or `None` for a cluster without TLS.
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
        // Root access comes from the client CA, which can sign a certificate for root, or from the operator's own
        // certificate, which is stored only for a cluster with external certificates.
        let mut secrets = vec![ca_secret.clone(), names.operator_secret()];
        // The applications' Secret is tried last for root, and first otherwise.
        let position = if user == User::Root { secrets.len() } else { 0 };
        secrets.insert(position, names.client_secret());
        let mut failures = Vec::new();
        for name in secrets {
            let is_ca = name == ca_secret;
            match Self::read(session, &names, &name, is_ca).await {
                Ok(credentials) => return Ok(Some(credentials)),
                Err(error) => failures.push(crate::text::error_chain(&error)),
            }
        }
        bail!("found no client certificate: {}", failures.join("; "))
    }

    /// Reads credentials from the Secret `name`. If it holds the client CA (`is_ca`), a certificate is issued with it.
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
            // Sign a short-lived certificate for root, as the operator does for itself. The CA's key is never written
            // to disk.
            let issuer = Issuer::read(&certificate, &key)
                .with_context(|| format!("the Secret {name} has no usable CA"))?;
            let hosts = BTreeSet::new();
            let now = Timestamp::now();
            let root = sign(
                &issuer,
                "root",
                &hosts,
                Use::Client,
                now,
                ROOT_USER_CERTIFICATE_LIFETIME,
            )?;
            certificate = root.certificate;
            key = root.key;
        }

        let ca_bundle = match entry(CA_FILE) {
            Ok(bundle) => bundle,
            // A Secret without `ca.crt`, such as the CA's own, relies on the bundle in the cluster's ConfigMap.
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
        let folder = platform::create_private_folder("kubectl-cairn-")?;
        for (name, text) in [
            (CA_FILE, &self.ca_bundle),
            (CERTIFICATE_FILE, &self.certificate),
            (KEY_FILE, &self.key),
        ] {
            let path = folder.path().join(name);
            platform::create_private_file(&path)?.write_all(text.as_bytes())?;
        }
        Ok(folder)
    }
}

/// The password of root, if the cluster has no TLS and its spec names one.
pub async fn find_root_password(
    session: &Session,
    cluster: &EtcdCluster,
) -> Result<Option<String>> {
    let Some(entry) = cluster
        .spec
        .root_password()
        .filter(|_| cluster.tls().is_none())
    else {
        return Ok(None);
    };
    let secret = session.api::<Secret>().get(&entry.name).await;
    let secret = secret.map_err(|error| api_error("read the password of root", error))?;
    Ok(Some(text(&secret.data.unwrap_or_default(), &entry.key)))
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
    use std::{fs, os::unix::fs::PermissionsExt};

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
            // Neither the group nor others have any permission.
            assert_eq!(fs::metadata(path).unwrap().permissions().mode() & 0o077, 0);
        }
        drop(folder);
        assert!(!key.exists());
    }
}
