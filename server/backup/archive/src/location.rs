//! The location of an archive: a folder, or a prefix in a bucket.

use std::{fmt, fs, path::PathBuf, str::FromStr, sync::Arc};

use object_store::{local::LocalFileSystem, path::Path as ObjectPath};

use crate::{
    cloud::{Connection, Variables, azure, gcs, hide_query, s3},
    error::Error,
    http::LastResponse,
};

/// A kind of object store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Provider {
    /// Amazon S3, or a compatible store.
    S3,
    /// Google Cloud Storage.
    Gcs,
    /// Azure Blob Storage.
    Azure,
}

/// Where an archive is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Location {
    /// In a folder, on a volume that survives the cluster.
    Folder(PathBuf),
    /// In a bucket, below a prefix.
    Bucket {
        /// The kind of store.
        provider: Provider,
        /// The bucket, or Azure's container.
        bucket: String,
        /// The prefix of all object keys; empty for the root of the bucket.
        prefix: String,
    },
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Folder(path) => path.display().fmt(f),
            Self::Bucket {
                provider,
                bucket,
                prefix,
            } => {
                let scheme = match provider {
                    Provider::S3 => "s3",
                    Provider::Gcs => "gs",
                    Provider::Azure => "az",
                };
                let slash = if prefix.is_empty() { "" } else { "/" };
                write!(f, "{scheme}://{bucket}{slash}{prefix}")
            }
        }
    }
}

impl FromStr for Location {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let unusable = |problem: &str| {
            Err(Error::Config(format!(
                "{:?} is not a valid archive location: {problem}. Give a folder, s3://BUCKET/PREFIX, \
                 gs://BUCKET/PREFIX or az://CONTAINER/PREFIX",
                hide_query(text)
            )))
        };

        let (provider, rest) = match text.split_once("://") {
            None if text.is_empty() => return unusable("it is empty"),
            None => return Ok(Self::Folder(text.into())),
            Some(("file", path)) if path.starts_with('/') => return Ok(Self::Folder(path.into())),
            Some(("s3", rest)) => (Provider::S3, rest),
            Some(("gs", rest)) => (Provider::Gcs, rest),
            Some(("az", rest)) => (Provider::Azure, rest),
            Some((_, rest)) if rest.contains(".core.windows.net") => {
                return unusable("the storage account belongs into AZURE_STORAGE_ACCOUNT");
            }
            Some((scheme, _)) => return unusable(&format!("{scheme}:// is not known")),
        };
        if provider == Provider::Azure && rest.contains("sig=") {
            return unusable("the signature belongs into AZURE_STORAGE_SAS_TOKEN");
        }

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
            return unusable("the name of a bucket has only letters, digits, dots and hyphens");
        }
        if ObjectPath::parse(prefix).is_err() {
            return unusable("the prefix has an empty part, or one of dots");
        }
        Ok(Self::Bucket {
            provider,
            bucket: bucket.to_owned(),
            prefix: prefix.to_owned(),
        })
    }
}

impl Location {
    /// Connects to the folder or the whole bucket, and sends no request. `region` is the one that S3 has named for the
    /// bucket. If `create` is set, a missing folder is created. Its parent is not: a missing parent means that the
    /// volume is not mounted.
    ///
    /// # Errors
    /// What is missing or wrong, with what to do.
    pub(crate) fn connect(
        &self,
        variables: &Variables,
        region: Option<&str>,
        create: bool,
    ) -> Result<Connection, Error> {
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

                let store = LocalFileSystem::new_with_prefix(path)
                    .map_err(|_| Error::NoArchive(format!("{}: no such folder", path.display())))?;
                Ok(Connection {
                    store: Arc::new(store.with_fsync(true)),
                    credentials_source: None,
                    last_response: LastResponse::default(),
                })
            }
            Self::Bucket {
                provider, bucket, ..
            } => match provider {
                Provider::S3 => s3::connect(bucket, variables, region),
                Provider::Gcs => gcs::connect(bucket, variables),
                Provider::Azure => azure::connect(bucket, variables),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn location_parses_folders_and_buckets() {
        let bucket = |provider, bucket: &str, prefix: &str| Location::Bucket {
            provider,
            bucket: bucket.to_owned(),
            prefix: prefix.to_owned(),
        };
        let s3 = |name, prefix| bucket(Provider::S3, name, prefix);
        for (text, expected) in [
            ("/backups", Location::Folder("/backups".into())),
            ("backups", Location::Folder("backups".into())),
            ("file:///backups", Location::Folder("/backups".into())),
            ("s3://b", s3("b", "")),
            ("s3://b/", s3("b", "")),
            ("s3://b/a/b/", s3("b", "a/b")),
            ("gs://b_1/a", bucket(Provider::Gcs, "b_1", "a")),
            ("az://c/a", bucket(Provider::Azure, "c", "a")),
        ] {
            assert_eq!(text.parse::<Location>().unwrap(), expected, "{text}");
        }
        for text in [
            "",
            "s3://",
            "s3:///x",
            "ftp://b",
            "https://a.blob.core.windows.net/c?sv=1&sig=secret",
            "az://c/a?sv=1&sig=secret",
            "file://host/x",
            "s3://b/a//b",
            "s3://my bucket/a",
        ] {
            let error = text.parse::<Location>().unwrap_err().to_string();
            assert!(!error.contains("secret"), "{error}");
        }
    }

    #[test]
    fn incomplete_or_wrong_settings_name_what_to_set() {
        // Connecting sends no request.
        let connect = |location: &str, variables: &str| {
            let pairs = variables
                .split_whitespace()
                .filter_map(|pair| pair.split_once('='));
            let variables = pairs
                .map(|(name, value)| (name.into(), value.into()))
                .collect();
            let location: Location = location.parse().unwrap();
            let connection = location.connect(&variables, None, true);
            connection.map_or_else(
                |error| error.to_string(),
                |connection| connection.credentials_source.unwrap(),
            )
        };
        let key = "AWS_ACCESS_KEY_ID=a AWS_SECRET_ACCESS_KEY=b";
        let with_endpoint = |endpoint| format!("{key} AWS_ENDPOINT_URL={endpoint}");
        // (location, variables, a part of the error or of the source of credentials)
        for (location, variables, expected) in [
            ("s3://b", "", "CAIRN_AMBIENT_CREDENTIALS=true"),
            (
                "s3://b",
                "CAIRN_AMBIENT_CREDENTIALS=false",
                "no credentials",
            ),
            ("s3://b", "CAIRN_AMBIENT_CREDENTIALS=yes", "true or false"),
            (
                "s3://b",
                "AWS_ACCESS_KEY_ID=a CAIRN_AMBIENT_CREDENTIALS=1",
                "set both",
            ),
            ("s3://b", &format!("{key} AWS_PROFILE=gone"), "the key in"),
            (
                "s3://b",
                "AWS_PROFILE=gone HOME=/nonexistent",
                "has that profile",
            ),
            // An empty variable counts as unset.
            ("s3://b", &with_endpoint(""), "the key in"),
            (
                "s3://b",
                &with_endpoint("http://169.254.1.1"),
                "not a valid endpoint",
            ),
            (
                "s3://b",
                &with_endpoint("127.0.0.1"),
                "not a valid endpoint",
            ),
            ("gs://b", key, "GOOGLE_APPLICATION_CREDENTIALS"),
            (
                "gs://b",
                "GOOGLE_APPLICATION_CREDENTIALS=/nonexistent",
                "could not use the file /nonexistent",
            ),
            ("az://c", "AZURE_STORAGE_KEY=YQ==", "AZURE_STORAGE_ACCOUNT"),
            ("az://c", "AZURE_STORAGE_ACCOUNT=a", "no credentials"),
            (
                "az://c",
                "AZURE_STORAGE_ACCOUNT=a AZURE_STORAGE_KEY=!",
                "could not use the key",
            ),
            (
                "az://c",
                "AZURE_STORAGE_ACCOUNT=a AZURE_FEDERATED_TOKEN_FILE=/t",
                "client-id",
            ),
        ] {
            let text = connect(location, variables);
            assert!(text.contains(expected), "{location} {variables}: {text}");
        }
    }
}
