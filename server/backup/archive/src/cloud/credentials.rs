//! Sources of credentials. Each request asks its source, which renews them before they expire, also between the parts
//! of an upload.

use std::{fmt::Debug, process::Stdio, sync::Arc};

use futures::future::BoxFuture;
use jiff::Timestamp;
use object_store::{CredentialProvider, aws::AwsCredential};
use serde::Deserialize;
use tokio::{process::Command, sync::Mutex};

use super::{Variables, profile::Profile};
use crate::error::{NoCredentials, reason_of};

type Provider<T> = Arc<dyn CredentialProvider<Credential = T>>;

/// A source whose errors name it. Otherwise a refusal of a token service would read like one of the store.
#[derive(Debug)]
pub(super) struct Named<T> {
    name: String,
    provider: Provider<T>,
}

impl<T: Debug + Send + Sync + 'static> Named<T> {
    pub fn wrap(name: &str, provider: &Provider<T>) -> Provider<T> {
        Arc::new(Self {
            name: name.to_owned(),
            provider: Arc::clone(provider),
        })
    }
}

impl<T: Debug + Send + Sync> CredentialProvider for Named<T> {
    type Credential = T;

    fn get_credential<'a, 'b>(&'a self) -> BoxFuture<'b, object_store::Result<Arc<T>>>
    where
        'a: 'b,
        Self: 'b,
    {
        Box::pin(async {
            let credential = self.provider.get_credential().await;
            credential.map_err(|error| {
                failure(NoCredentials {
                    name: self.name.clone(),
                    reason: reason_of(&error),
                })
            })
        })
    }
}

fn failure(source: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> object_store::Error {
    object_store::Error::Generic {
        store: "credentials",
        source: source.into(),
    }
}

/// A program that prints AWS credentials, as the setting `credential_process` of a profile names one.
#[derive(Debug)]
pub(super) struct Program {
    name: &'static str,
    arguments: Vec<String>,
    /// The last credentials, and until when they are used.
    cached: Mutex<Option<(Arc<AwsCredential>, Timestamp)>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ProgramOutput {
    access_key_id: String,
    secret_access_key: String,
    session_token: Option<String>,
    expiration: Option<String>,
}

impl Program {
    pub fn new(name: &'static str, arguments: &[&str]) -> Self {
        Self {
            name,
            arguments: arguments.iter().map(|&text| text.to_owned()).collect(),
            cached: Mutex::default(),
        }
    }

    async fn run(&self) -> Result<(Arc<AwsCredential>, Timestamp), String> {
        let mut command = Command::new(self.name);
        // Standard input may carry a protocol, as in `cairn mcp`.
        command
            .args(&self.arguments)
            .stdin(Stdio::null())
            .kill_on_drop(true);
        let output = command.output().await;
        let output = output.map_err(|error| format!("could not run {}: {error}", self.name))?;
        if !output.status.success() {
            let errors = String::from_utf8_lossy(&output.stderr);
            return Err(format!("{} ({})", errors.trim(), output.status));
        }

        // The parser's message could quote a secret.
        let invalid =
            "its output is not JSON with AccessKeyId, SecretAccessKey and an optional Expiration";
        let printed: ProgramOutput = serde_json::from_slice(&output.stdout).map_err(|_| invalid)?;
        let expiration = printed.expiration.map(|text| text.parse::<Timestamp>());
        let now = Timestamp::now();
        let renew_at = match expiration.transpose().map_err(|_| invalid)? {
            Some(expiration) if expiration <= now => {
                return Err(format!("they expired at {expiration}"));
            }
            Some(expiration) => now + now.duration_until(expiration) / 2,
            None => Timestamp::MAX,
        };
        let credential = AwsCredential {
            key_id: printed.access_key_id,
            secret_key: printed.secret_access_key,
            token: printed.session_token,
        };
        Ok((Arc::new(credential), renew_at))
    }
}

impl CredentialProvider for Program {
    type Credential = AwsCredential;

    fn get_credential<'a, 'b>(&'a self) -> BoxFuture<'b, object_store::Result<Arc<AwsCredential>>>
    where
        'a: 'b,
        Self: 'b,
    {
        Box::pin(async {
            let mut cached = self.cached.lock().await;
            let current = match cached.take() {
                Some(current) if Timestamp::now() < current.1 => current,
                _ => self.run().await.map_err(failure)?,
            };
            Ok(Arc::clone(&cached.insert(current).0))
        })
    }
}

/// The key of a profile. Tools renew it in its file, so that is read for each request.
pub(super) struct ProfileKey(pub Variables);

impl Debug for ProfileKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ProfileKey")
    }
}

impl CredentialProvider for ProfileKey {
    type Credential = AwsCredential;

    fn get_credential<'a, 'b>(&'a self) -> BoxFuture<'b, object_store::Result<Arc<AwsCredential>>>
    where
        'a: 'b,
        Self: 'b,
    {
        Box::pin(async {
            let profile = Profile::read(&self.0).map_err(failure)?;
            profile
                .and_then(|profile| profile.key())
                .map(Arc::new)
                .ok_or_else(|| failure("it has no key any more"))
        })
    }
}
