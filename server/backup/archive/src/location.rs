//! Where an archive is: a folder, or a bucket of an S3 server, and how that is reached.

use std::{collections::BTreeMap, fmt, fs, path::PathBuf, str::FromStr, sync::Arc, time::Duration};

use address::Proxies;
use object_store::{
    BackoffConfig, ObjectStore, RetryConfig, aws::AmazonS3Builder, local::LocalFileSystem,
    path::Path as Key, prefix::PrefixStore,
};
use tls::Tls;
use url::Url;

use crate::{
    checksum::Checksums,
    deadline::{STALL_TIMEOUT, within},
    error::{Error, is_denied},
    http::{Connector, is_link_local},
    layout::FORMAT,
};

/// A request that fails temporarily is retried, at most this often and for this long.
const MAX_RETRIES: usize = 5;
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
/// The region for stores that have no regions.
const DEFAULT_REGION: &str = "us-east-1";
/// An address where nothing answers. If the library ever looks for credentials on the network, it asks here.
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
        /// The prefix; none when empty.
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

                if Key::parse(prefix).is_err() {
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
    /// Opens the store. With `create` a folder is created, but not its parent: a missing parent means that the volume
    /// is not mounted.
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

                // The operator starts an empty cluster if there is no archive, so only a missing folder may say that.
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
                // Parsed, because a conversion would percent-encode it.
                let prefix =
                    Key::parse(prefix).map_err(|error| Error::Config(error.to_string()))?;
                Ok(Arc::new(PrefixStore::new(store, prefix)))
            }
        }
    }

    /// Opens the archive below the percent-encoded prefix, if there is one. Earlier releases wrote `a~` as `a%7E`.
    ///
    /// # Errors
    /// The store does not answer. Going on without the answer could begin a second archive.
    pub(crate) async fn open_encoded(
        &self,
        variables: &Variables,
    ) -> Result<Option<Arc<dyn ObjectStore>>, Error> {
        let Self::S3 { bucket, prefix } = self else {
            return Ok(None);
        };
        let encoded = Key::from(prefix.as_str());
        if encoded.as_ref() == prefix {
            return Ok(None);
        }

        let store = PrefixStore::new(connect_s3(bucket, variables)?, encoded);
        let has_histories = async {
            match store.list_with_delimiter(Some(&Key::from(FORMAT))).await {
                Ok(listed) => Ok(!listed.common_prefixes.is_empty()),
                // A policy may allow only the prefix as it was typed.
                Err(error) if is_denied(&error) => Ok(false),
                Err(error) => Err(error),
            }
        };
        let is_found = within(STALL_TIMEOUT, &format!("list {self}"), has_histories).await?;
        Ok(is_found.then(|| Arc::new(store) as _))
    }
}

/// Connects to a bucket as the environment variables of Amazon's own tools specify. Credentials are always passed
/// explicitly. Otherwise the library would ask the metadata address, which belongs to the cloud on one machine and
/// could be any host on another.
fn connect_s3(bucket: &str, variables: &Variables) -> Result<object_store::aws::AmazonS3, Error> {
    let get = |name: &str| read_variable(variables, name);
    let region = get("AWS_REGION")
        .or_else(|| get("AWS_DEFAULT_REGION"))
        .unwrap_or_else(|| DEFAULT_REGION.to_owned());
    let tls = Tls::load(
        "archive",
        tls::Options {
            trusted_ca: get("AWS_CA_BUNDLE").map(PathBuf::from),
            ..tls::Options::default()
        },
    )
    .map_err(|error| Error::Config(format!("AWS_CA_BUNDLE: {error}")))?;

    let virtual_hosted = match get("AWS_S3_ADDRESSING_STYLE").as_deref() {
        None | Some("path" | "auto") => false,
        Some("virtual") => true,
        Some(other) => {
            return Err(Error::Config(format!(
                "AWS_S3_ADDRESSING_STYLE is {other:?}: set it to path or virtual"
            )));
        }
    };
    let custom_endpoint = get("AWS_ENDPOINT_URL_S3").or_else(|| get("AWS_ENDPOINT_URL"));
    let endpoint = endpoint(
        custom_endpoint.as_deref(),
        &region,
        virtual_hosted.then_some(bucket),
    )?;

    let connector = Connector {
        tls,
        proxies: Proxies::from_variables(get),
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
        .with_metadata_endpoint(UNREACHABLE_ENDPOINT)
        .with_http_connector(connector.clone())
        .with_retry(RetryConfig {
            backoff: BackoffConfig::default(),
            max_retries: MAX_RETRIES,
            retry_timeout: RETRY_TIMEOUT,
        });
    if let Some(key) = get("AWS_SSE_KMS_KEY_ID") {
        builder = builder.with_sse_kms_encryption(key);
    }
    let builder = with_credentials(builder, variables)?;

    // The checksums need the credentials, which only a built client has. Building one sends no request.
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
    // A Secret that was made of a file, or with `echo`, ends with a line break.
    let value = variables.get(name)?.trim();
    (!value.is_empty()).then(|| value.to_owned())
}

/// Adds an access key, or else a web identity.
fn with_credentials(
    builder: AmazonS3Builder,
    variables: &Variables,
) -> Result<AmazonS3Builder, Error> {
    let get = |name: &str| read_variable(variables, name);
    let keys = (get("AWS_ACCESS_KEY_ID"), get("AWS_SECRET_ACCESS_KEY"));
    let identity = (get("AWS_WEB_IDENTITY_TOKEN_FILE"), get("AWS_ROLE_ARN"));

    Ok(match (keys, identity) {
        ((Some(id), Some(secret)), _) => {
            let builder = builder
                .with_access_key_id(id)
                .with_secret_access_key(secret);
            match get("AWS_SESSION_TOKEN") {
                Some(token) => builder.with_token(token),
                None => builder,
            }
        }
        ((None, None), (Some(file), Some(role))) => {
            use object_store::aws::AmazonS3ConfigKey::{
                RoleArn, RoleSessionName, StsEndpoint, WebIdentityTokenFile,
            };
            let session = get("AWS_ROLE_SESSION_NAME").unwrap_or_else(|| "cairn".to_owned());
            let builder = builder
                .with_config(WebIdentityTokenFile, file)
                .with_config(RoleArn, role)
                .with_config(RoleSessionName, session);
            match get("AWS_ENDPOINT_URL_STS") {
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

/// The URL of the store, with the `bucket` in its host if one is given. It is normalized as the library does it for the
/// signature: the store checks that against the host that was sent.
fn endpoint(custom: Option<&str>, region: &str, bucket: Option<&str>) -> Result<String, Error> {
    let parse = |text: &str| {
        let url = Url::parse(text).ok()?;
        let is_valid = text.contains("://")
            && matches!(url.scheme(), "http" | "https")
            && !url.host_str().is_none_or(is_link_local)
            && url.query().or(url.fragment()).is_none();
        is_valid.then(|| url.as_str().trim_end_matches('/').to_owned())
    };
    let endpoint = match custom {
        Some(text) => parse(text).ok_or_else(|| {
            format!("AWS_ENDPOINT_URL is {text:?}, which is not a valid endpoint: give http:// or https://, host and port")
        }),
        None => parse(&format!("https://s3.{region}.amazonaws.com"))
            .ok_or_else(|| format!("AWS_REGION is {region:?}: give a region such as {DEFAULT_REGION}")),
    };
    let endpoint = endpoint.map_err(Error::Config)?;
    let Some(bucket) = bucket else {
        return Ok(endpoint);
    };
    parse(&endpoint.replacen("://", &format!("://{bucket}."), 1)).ok_or_else(|| {
        Error::Config(format!(
            "the bucket {bucket} cannot be a part of the host of {endpoint}: set AWS_S3_ADDRESSING_STYLE to path"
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
        for (custom, bucket, expected) in [
            (None, None, "https://s3.eu-west-1.amazonaws.com"),
            (None, Some("b"), "https://b.s3.eu-west-1.amazonaws.com"),
            (Some("HTTPS://S3.Test:443/"), None, "https://s3.test"),
            (Some("http://S3.Test:9/"), Some("B"), "http://b.s3.test:9"),
            (Some("http://[0::1]:9/Path"), None, "http://[::1]:9/Path"),
            (Some("http://b\u{fc}cher"), None, "http://xn--bcher-kva"),
        ] {
            assert_eq!(endpoint(custom, "eu-west-1", bucket).unwrap(), expected);
        }
        for (custom, bucket, advice) in [
            (None, None, "AWS_REGION"),
            (Some("ftp://s3.test"), None, "AWS_ENDPOINT_URL"),
            (Some("http://s3.test?a"), None, "AWS_ENDPOINT_URL"),
            (Some("http://127.0.0.1:9"), Some("b"), "ADDRESSING_STYLE"),
        ] {
            let error = endpoint(custom, "eu west", bucket).unwrap_err();
            assert!(error.to_string().contains(advice), "{error}");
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
        let error = location.open(&Variables::new(), true).unwrap_err();
        assert!(error.to_string().contains("AWS_ACCESS_KEY_ID"), "{error}");
        let keys = [("AWS_ACCESS_KEY_ID", "a"), ("AWS_SECRET_ACCESS_KEY", "b")];
        assert!(location.open(&variables(&keys[..1]), true).is_err());
        let local = ("AWS_ENDPOINT_URL", "http://127.0.0.1:1");
        assert!(
            location
                .open(&variables(&[keys[0], keys[1], local]), true)
                .is_ok()
        );
        for endpoint in ["http://169.254.1.1", "127.0.0.1", ""] {
            let all = variables(&[keys[0], keys[1], ("AWS_ENDPOINT_URL", endpoint)]);
            // An empty variable is none.
            assert_eq!(
                location.open(&all, true).is_ok(),
                endpoint.is_empty(),
                "{endpoint}"
            );
        }
    }
}
