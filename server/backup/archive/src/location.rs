//! The location of an archive, a folder or an S3 bucket, and how to connect to it.

use std::{collections::BTreeMap, fmt, fs, path::PathBuf, str::FromStr, sync::Arc, time::Duration};

use address::Proxies;
use object_store::{
    BackoffConfig, ObjectStore, RetryConfig, aws::AmazonS3Builder, local::LocalFileSystem,
    path::Path as ObjectPath, prefix::PrefixStore,
};
use tls::Tls;
use url::Url;

use crate::{
    checksum::Checksums,
    deadline::{STALL_TIMEOUT, with_timeout},
    error::{Error, is_denied},
    http::{Connector, is_link_local_or_metadata},
    layout::FORMAT_FOLDER,
};

/// A request that fails temporarily is retried at most `MAX_RETRIES` times, within `RETRY_TIMEOUT`.
const MAX_RETRIES: usize = 5;
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
/// The region for stores that have no regions.
const DEFAULT_REGION: &str = "us-east-1";
/// Replaces the cloud metadata endpoint, because only explicit credentials may be used. Nothing listens here.
const UNREACHABLE_ENDPOINT: &str = "http://127.0.0.1:1";

/// Where an archive is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Location {
    /// In a folder, on a volume that survives the cluster.
    Folder(PathBuf),
    /// In a bucket of an S3 server, below a prefix.
    S3 {
        /// The bucket.
        bucket: String,
        /// The prefix of all object keys; empty for the root of the bucket.
        prefix: String,
    },
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Folder(path) => path.display().fmt(f),
            Self::S3 { bucket, prefix } if prefix.is_empty() => write!(f, "s3://{bucket}"),
            Self::S3 { bucket, prefix } => write!(f, "s3://{bucket}/{prefix}"),
        }
    }
}

impl FromStr for Location {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let unusable = |problem: &str| {
            Err(Error::Config(format!(
                "{text:?} is not a valid archive location: {problem}. Give a folder or s3://BUCKET/PREFIX"
            )))
        };

        match text.split_once("://") {
            None if text.is_empty() => unusable("it is empty"),
            None => Ok(Self::Folder(text.into())),
            Some(("file", path)) if path.starts_with('/') => Ok(Self::Folder(path.into())),
            Some(("s3", rest)) => {
                let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
                let prefix = prefix.trim_matches('/');
                if bucket.is_empty() {
                    return unusable("it names no bucket");
                }
                // Ceph has a colon between a tenant and its bucket.
                if !bucket
                    .chars()
                    .all(|c| c.is_ascii_alphanumeric() || ".-_:".contains(c))
                {
                    return unusable(
                        "the name of a bucket has only letters, digits, dots and hyphens",
                    );
                }

                if ObjectPath::parse(prefix).is_err() {
                    return unusable("the prefix has an empty part, or one of dots");
                }
                Ok(Self::S3 {
                    bucket: bucket.to_owned(),
                    prefix: prefix.to_owned(),
                })
            }
            Some((scheme, _)) => unusable(&format!("{scheme}:// is not known")),
        }
    }
}

/// Environment variables, by their names.
pub type Variables = BTreeMap<String, String>;

impl Location {
    /// Opens the object store at this location. If `create` is set, a missing folder is created. Its parent is not: a
    /// missing parent means that the volume is not mounted.
    ///
    /// # Errors
    /// What is missing or wrong, with what to do.
    pub(crate) fn open(
        &self,
        variables: &Variables,
        create: bool,
    ) -> Result<Arc<dyn ObjectStore>, Error> {
        match self {
            Self::Folder(path) => {
                if create && !path.exists() {
                    fs::create_dir(path).map_err(|error| {
                        Error::Config(format!(
                            "could not make the folder {} for the archive: {error}. Make the folder above it, or \
                             mount the volume",
                            path.display()
                        ))
                    })?;
                }

                // An unreadable folder must not be reported as "no archive" below: the operator would then start an
                // empty cluster. Only the error of this check matters, not its result.
                path.try_exists().map_err(|error| {
                    Error::Config(format!(
                        "could not read the folder {}: {error}. Check the volume and its permissions",
                        path.display()
                    ))
                })?;

                let store = LocalFileSystem::new_with_prefix(path).map_err(|_| {
                    Error::Config(format!(
                        "there is no archive in {}: no such folder",
                        path.display()
                    ))
                })?;
                Ok(Arc::new(store.with_fsync(true)))
            }
            Self::S3 { bucket, prefix } => {
                let store = connect_s3(bucket, variables)?;
                // `ObjectPath::parse` keeps the prefix as it is, whereas `ObjectPath::from` would percent-encode it.
                let prefix =
                    ObjectPath::parse(prefix).map_err(|error| Error::Config(error.to_string()))?;
                Ok(Arc::new(PrefixStore::new(store, prefix)))
            }
        }
    }

    /// Opens an archive that an earlier release wrote below the percent-encoded prefix (`a%7E` for `a~`). `None` if
    /// there is no such archive.
    ///
    /// # Errors
    /// The store does not answer. Continuing without the answer could begin a second archive next to the old one.
    pub(crate) async fn open_encoded(
        &self,
        variables: &Variables,
    ) -> Result<Option<Arc<dyn ObjectStore>>, Error> {
        let Self::S3 { bucket, prefix } = self else {
            return Ok(None);
        };
        // This conversion percent-encodes the prefix.
        let encoded = ObjectPath::from(prefix.as_str());
        if encoded.as_ref() == prefix {
            return Ok(None);
        }

        let store = PrefixStore::new(connect_s3(bucket, variables)?, encoded);
        let has_archive = async {
            match store
                .list_with_delimiter(Some(&ObjectPath::from(FORMAT_FOLDER)))
                .await
            {
                Ok(listed) => Ok(!listed.common_prefixes.is_empty()),
                // A bucket policy may allow only the unencoded prefix, so a denial counts as "not found".
                Err(error) if is_denied(&error) => Ok(false),
                Err(error) => Err(error),
            }
        };
        let is_found = with_timeout(STALL_TIMEOUT, &format!("list {self}"), has_archive).await?;
        Ok(is_found.then(|| Arc::new(store) as _))
    }
}

/// Connects to a bucket, configured by the environment variables of Amazon's own tools. Credentials are always passed
/// explicitly. Otherwise `object_store` would query the metadata address, which outside a cloud could be any host.
fn connect_s3(bucket: &str, variables: &Variables) -> Result<object_store::aws::AmazonS3, Error> {
    let variable = |name: &str| read_variable(variables, name);
    let region = variable("AWS_REGION")
        .or_else(|| variable("AWS_DEFAULT_REGION"))
        .unwrap_or_else(|| DEFAULT_REGION.to_owned());
    let tls = Tls::load(
        "archive",
        tls::Options {
            trusted_ca: variable("AWS_CA_BUNDLE").map(PathBuf::from),
            ..tls::Options::default()
        },
    )
    .map_err(|error| Error::Config(format!("AWS_CA_BUNDLE: {error}")))?;

    let virtual_hosted = match variable("AWS_S3_ADDRESSING_STYLE").as_deref() {
        None | Some("path" | "auto") => false,
        Some("virtual") => true,
        Some(other) => {
            return Err(Error::Config(format!(
                "AWS_S3_ADDRESSING_STYLE is {other:?}: set it to path or virtual"
            )));
        }
    };
    let custom_endpoint = variable("AWS_ENDPOINT_URL_S3").or_else(|| variable("AWS_ENDPOINT_URL"));
    let endpoint = endpoint_url(
        custom_endpoint.as_deref(),
        &region,
        virtual_hosted.then_some(bucket),
    )?;

    let connector = Connector {
        tls,
        proxies: Proxies::from_variables(variable),
        checksums: None,
    };

    let mut builder = AmazonS3Builder::new()
        .with_allow_http(endpoint.starts_with("http://"))
        .with_endpoint(endpoint)
        // A bulk delete needs a checksum, and compatible stores disagree on which one.
        .with_disable_bulk_delete(custom_endpoint.is_some())
        .with_virtual_hosted_style_request(virtual_hosted)
        .with_bucket_name(bucket)
        .with_region(&region)
        // Instance credentials must never be fetched.
        .with_metadata_endpoint(UNREACHABLE_ENDPOINT)
        .with_http_connector(connector.clone())
        .with_retry(RetryConfig {
            backoff: BackoffConfig::default(),
            max_retries: MAX_RETRIES,
            retry_timeout: RETRY_TIMEOUT,
        });
    if let Some(key) = variable("AWS_SSE_KMS_KEY_ID") {
        builder = builder.with_sse_kms_encryption(key);
    }
    let builder = configure_credentials(builder, variables)?;

    // A request is signed again after its checksum is added. That needs the credentials, which only a built client has.
    // Building one sends no request.
    let failed = |error| Error::Config(format!("could not reach the bucket {bucket}: {error}"));
    let credentials = builder
        .clone()
        .build()
        .map_err(failed)?
        .credentials()
        .clone();
    let builder = builder
        .with_credentials(credentials.clone())
        .with_http_connector(Connector {
            checksums: Some(Checksums {
                credentials,
                region,
            }),
            ..connector
        });
    builder.build().map_err(failed)
}

/// The value of a variable, unless it is empty.
fn read_variable(variables: &Variables, name: &str) -> Option<String> {
    // A Kubernetes Secret that was created from a file, or with `echo`, ends with a line break.
    let value = variables.get(name)?.trim();
    (!value.is_empty()).then(|| value.to_owned())
}

/// Configures the credentials: an access key if there is one, or else a web identity (IRSA).
fn configure_credentials(
    builder: AmazonS3Builder,
    variables: &Variables,
) -> Result<AmazonS3Builder, Error> {
    let variable = |name: &str| read_variable(variables, name);
    let access_key = (
        variable("AWS_ACCESS_KEY_ID"),
        variable("AWS_SECRET_ACCESS_KEY"),
    );
    let web_identity = (
        variable("AWS_WEB_IDENTITY_TOKEN_FILE"),
        variable("AWS_ROLE_ARN"),
    );

    Ok(match (access_key, web_identity) {
        ((Some(id), Some(secret)), _) => {
            let builder = builder
                .with_access_key_id(id)
                .with_secret_access_key(secret);
            match variable("AWS_SESSION_TOKEN") {
                Some(token) => builder.with_token(token),
                None => builder,
            }
        }
        // A web identity is used only if both the key ID and the secret are unset. Setting one of them is an error.
        ((None, None), (Some(file), Some(role))) => {
            use object_store::aws::AmazonS3ConfigKey::{
                RoleArn, RoleSessionName, StsEndpoint, WebIdentityTokenFile,
            };
            let session = variable("AWS_ROLE_SESSION_NAME").unwrap_or_else(|| "cairn".to_owned());
            let builder = builder
                .with_config(WebIdentityTokenFile, file)
                .with_config(RoleArn, role)
                .with_config(RoleSessionName, session);
            match variable("AWS_ENDPOINT_URL_STS") {
                Some(endpoint) => builder.with_config(StsEndpoint, endpoint),
                None => builder,
            }
        }
        _ => {
            return Err(Error::Config(
                "there are no credentials for the bucket: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or \
                 AWS_WEB_IDENTITY_TOKEN_FILE and AWS_ROLE_ARN. The credentials of the instance role are not used"
                    .to_owned(),
            ));
        }
    })
}

/// The URL of the store, with `virtual_host_bucket` in its host name if one is given. The URL is normalized as `object_store` does
/// for signing, because the store checks the signature against the host that was sent.
fn endpoint_url(
    custom_endpoint: Option<&str>,
    region: &str,
    virtual_host_bucket: Option<&str>,
) -> Result<String, Error> {
    let normalize = |text: &str| {
        let url = Url::parse(text).ok()?;
        let is_valid = text.contains("://")
            && matches!(url.scheme(), "http" | "https")
            && url
                .host_str()
                .is_some_and(|host| !is_link_local_or_metadata(host))
            && url.query().or(url.fragment()).is_none();
        is_valid.then(|| url.as_str().trim_end_matches('/').to_owned())
    };
    let endpoint = match custom_endpoint {
        Some(text) => normalize(text).ok_or_else(|| {
            format!("AWS_ENDPOINT_URL is {text:?}, which is not a valid endpoint: give http:// or https://, host and port")
        }),
        None => normalize(&format!("https://s3.{region}.amazonaws.com"))
            .ok_or_else(|| format!("AWS_REGION is {region:?}: give a region such as {DEFAULT_REGION}")),
    };
    let endpoint = endpoint.map_err(Error::Config)?;
    let Some(virtual_host_bucket) = virtual_host_bucket else {
        return Ok(endpoint);
    };
    normalize(&endpoint.replacen("://", &format!("://{virtual_host_bucket}."), 1)).ok_or_else(|| {
        Error::Config(format!(
            "the bucket {virtual_host_bucket} cannot be a part of the host of {endpoint}: set AWS_S3_ADDRESSING_STYLE to path"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn location_parses_folders_and_buckets() {
        let s3 = |bucket: &str, prefix: &str| Location::S3 {
            bucket: bucket.to_owned(),
            prefix: prefix.to_owned(),
        };
        for (text, expected) in [
            ("/backups", Location::Folder("/backups".into())),
            ("backups", Location::Folder("backups".into())),
            ("file:///backups", Location::Folder("/backups".into())),
            ("s3://b", s3("b", "")),
            ("s3://b/", s3("b", "")),
            ("s3://b/a/b/", s3("b", "a/b")),
        ] {
            assert_eq!(text.parse::<Location>().unwrap(), expected, "{text}");
        }
        for text in [
            "",
            "s3://",
            "s3:///x",
            "gs://b",
            "file://host/x",
            "s3://b/a//b",
            "s3://my bucket/a",
        ] {
            assert!(text.parse::<Location>().is_err(), "{text}");
        }
    }

    #[test]
    fn endpoints_are_normalized_for_signing() {
        // (custom endpoint, bucket for virtual-hosted addressing, expected URL)
        for (custom_endpoint, bucket, expected) in [
            (None, None, "https://s3.eu-west-1.amazonaws.com"),
            (None, Some("b"), "https://b.s3.eu-west-1.amazonaws.com"),
            (Some("HTTPS://S3.Test:443/"), None, "https://s3.test"),
            (Some("http://S3.Test:9/"), Some("B"), "http://b.s3.test:9"),
            (Some("http://[0::1]:9/Path"), None, "http://[::1]:9/Path"),
            (Some("http://b\u{fc}cher"), None, "http://xn--bcher-kva"),
        ] {
            assert_eq!(
                endpoint_url(custom_endpoint, "eu-west-1", bucket).unwrap(),
                expected
            );
        }
        // Each error must name the variable to correct. "eu west" is no region, and an IP address has no subdomains.
        for (custom_endpoint, bucket, expected_variable) in [
            (None, None, "AWS_REGION"),
            (Some("ftp://s3.test"), None, "AWS_ENDPOINT_URL"),
            (Some("http://s3.test?a"), None, "AWS_ENDPOINT_URL"),
            (Some("http://127.0.0.1:9"), Some("b"), "ADDRESSING_STYLE"),
        ] {
            let error = endpoint_url(custom_endpoint, "eu west", bucket).unwrap_err();
            assert!(error.to_string().contains(expected_variable), "{error}");
        }
    }

    #[test]
    fn bucket_without_credentials_is_refused() {
        let location: Location = "s3://b/p".parse().unwrap();
        let variables = |pairs: &[(&str, &str)]| -> Variables {
            pairs
                .iter()
                .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
                .collect()
        };
        // Both the key ID and the secret are needed. Opening a location sends no request.
        let create = true;
        let error = location.open(&Variables::new(), create).unwrap_err();
        assert!(error.to_string().contains("AWS_ACCESS_KEY_ID"), "{error}");
        let keys = [("AWS_ACCESS_KEY_ID", "a"), ("AWS_SECRET_ACCESS_KEY", "b")];
        assert!(location.open(&variables(&keys[..1]), create).is_err());
        let local = ("AWS_ENDPOINT_URL", "http://127.0.0.1:1");
        assert!(
            location
                .open(&variables(&[keys[0], keys[1], local]), create)
                .is_ok()
        );
        // A link-local endpoint, and one without a scheme, are refused.
        for endpoint in ["http://169.254.1.1", "127.0.0.1", ""] {
            let environment = variables(&[keys[0], keys[1], ("AWS_ENDPOINT_URL", endpoint)]);
            // An empty variable counts as unset, so the default endpoint is used.
            assert_eq!(
                location.open(&environment, create).is_ok(),
                endpoint.is_empty(),
                "{endpoint}"
            );
        }
    }
}
