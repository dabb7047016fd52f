//! A bucket of any provider, as the pods that use it need it.

use crds::{
    EtcdClusterSpec,
    backup::{self, AzureContainer, Backup, BootstrapRestore, GcsBucket, Proxy, SecretRef},
};

/// The label with which AKS gives a pod the identity of its service account.
const AZURE_IDENTITY_LABEL: &str = "azure.workload.identity/use";
const AZURE_ACCOUNT: &str = "AZURE_STORAGE_ACCOUNT";

/// A bucket, or Azure's container.
#[derive(Clone, Debug, PartialEq)]
pub struct Bucket {
    /// Its scheme and name, such as `s3://backups`.
    pub url: String,
    /// The path of the archive, if the spec has one.
    pub prefix: Option<String>,
    /// The URL of the store, if the spec has one.
    pub endpoint: Option<String>,
    /// The variables that `cairn backup` reads. Those without a value are not set.
    pub variables: Vec<(&'static str, Option<String>)>,
    /// The Secret with static credentials.
    pub credentials_secret: Option<SecretRef>,
    /// What that Secret holds.
    pub credentials: Entries,
    /// The service account of the pods.
    pub service_account: Option<String>,
    /// A label that the pods need for the identity of that account.
    pub identity_label: Option<&'static str>,
    /// Whether the pods may ask the cloud's metadata service for credentials.
    pub is_ambient: bool,
    /// The Secret with the CA of the store.
    pub ca_secret: Option<SecretRef>,
    /// The variable for the file with that CA.
    pub ca_variable: &'static str,
    /// The HTTP proxy.
    pub proxy: Option<Proxy>,
}

/// The entries that a Secret must have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Entries {
    /// Each entry is the variable of its name.
    Variables {
        /// All of these must be there.
        required: &'static [&'static str],
        /// If none is required, one of these must be there.
        optional: &'static [&'static str],
    },
    /// This entry is a file.
    File(&'static str),
}

impl Entries {
    /// The entry that a Secret lacks, for a message.
    pub fn find_missing(self, has_entry: impl Fn(&str) -> bool) -> Option<String> {
        match self {
            Self::Variables {
                required: [],
                optional,
            } => (!optional.iter().any(|entry| has_entry(entry))).then(|| optional.join(" or ")),
            Self::Variables { required, .. } => {
                let missing = required.iter().find(|entry| !has_entry(entry));
                missing.map(|&entry| entry.to_owned())
            }
            Self::File(entry) => (!has_entry(entry)).then(|| entry.to_owned()),
        }
    }
}

impl Bucket {
    /// The bucket of `spec.backup`; `None` for a volume.
    pub fn of_backup(backup: &Backup) -> Option<Self> {
        Self::of(
            backup.s3.as_ref(),
            backup.gcs.as_deref(),
            backup.azure.as_deref(),
        )
    }

    /// The bucket of `spec.bootstrap.restore`; `None` for a volume.
    pub fn of_source(source: &BootstrapRestore) -> Option<Self> {
        Self::of(
            source.s3.as_ref(),
            source.gcs.as_deref(),
            source.azure.as_deref(),
        )
    }

    /// The bucket of `spec.replication.source.archive`.
    pub fn of_other_site(spec: &EtcdClusterSpec) -> Option<Self> {
        let archive = spec.replication.as_ref()?.source.archive.as_ref()?;
        Self::of(
            archive.s3.as_ref(),
            archive.gcs.as_deref(),
            archive.azure.as_deref(),
        )
    }

    fn of(
        s3: Option<&backup::Bucket>,
        gcs: Option<&GcsBucket>,
        azure: Option<&AzureContainer>,
    ) -> Option<Self> {
        s3.cloned()
            .map(Self::of_s3)
            .or_else(|| gcs.cloned().map(Self::of_gcs))
            .or_else(|| azure.cloned().map(Self::of_azure))
    }

    fn of_s3(s3: backup::Bucket) -> Self {
        let addressing_style = s3.virtual_hosted.then(|| "virtual".to_owned());
        Self {
            url: format!("s3://{}", s3.bucket),
            prefix: s3.prefix,
            endpoint: s3.endpoint.clone(),
            variables: vec![
                ("AWS_REGION", s3.region),
                ("AWS_ENDPOINT_URL", s3.endpoint),
                ("AWS_SSE_KMS_KEY_ID", s3.kms_key_id),
                ("AWS_S3_ADDRESSING_STYLE", addressing_style),
            ],
            credentials_secret: s3.credentials_secret_ref,
            credentials: Entries::Variables {
                required: &["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"],
                optional: &["AWS_SESSION_TOKEN"],
            },
            service_account: s3.service_account_name,
            identity_label: None,
            is_ambient: s3.ambient_credentials == Some(true),
            ca_secret: s3.ca_secret_ref,
            ca_variable: "AWS_CA_BUNDLE",
            proxy: s3.proxy,
        }
    }

    fn of_gcs(gcs: GcsBucket) -> Self {
        // On GKE the identity of a pod comes from the metadata service too.
        let has_pod_identity =
            gcs.service_account_name.is_some() && gcs.credentials_secret_ref.is_none();
        Self {
            url: format!("gs://{}", gcs.bucket),
            prefix: gcs.prefix,
            endpoint: gcs.endpoint.clone(),
            variables: vec![("GOOGLE_BASE_URL", gcs.endpoint)],
            credentials_secret: gcs.credentials_secret_ref,
            credentials: Entries::File("key.json"),
            service_account: gcs.service_account_name,
            identity_label: None,
            is_ambient: has_pod_identity || gcs.ambient_credentials == Some(true),
            ca_secret: gcs.ca_secret_ref,
            ca_variable: "SSL_CERT_FILE",
            proxy: gcs.proxy,
        }
    }

    fn of_azure(azure: AzureContainer) -> Self {
        let is_ambient = azure.ambient_credentials == Some(true);
        let has_pod_identity = azure.service_account_name.is_some()
            && azure.credentials_secret_ref.is_none()
            && !is_ambient;
        Self {
            url: format!("az://{}", azure.container),
            prefix: azure.prefix,
            endpoint: azure.endpoint.clone(),
            variables: vec![
                (AZURE_ACCOUNT, Some(azure.account)),
                ("AZURE_STORAGE_SERVICE_ENDPOINT", azure.endpoint),
                ("AZURE_CLIENT_ID", azure.client_id),
            ],
            credentials_secret: azure.credentials_secret_ref,
            credentials: Entries::Variables {
                required: &[],
                optional: &["AZURE_STORAGE_KEY", "AZURE_STORAGE_SAS_TOKEN"],
            },
            service_account: azure.service_account_name,
            identity_label: has_pod_identity.then_some(AZURE_IDENTITY_LABEL),
            is_ambient,
            ca_secret: azure.ca_secret_ref,
            ca_variable: "SSL_CERT_FILE",
            proxy: azure.proxy,
        }
    }

    /// Whether both are the same bucket, whatever their credentials.
    pub fn is_same(&self, other: &Self) -> bool {
        let account = |bucket: &Self| {
            let mut variables = bucket.variables.iter();
            variables.find(|(name, _)| *name == AZURE_ACCOUNT).cloned()
        };
        self.url == other.url && self.endpoint == other.endpoint && account(self) == account(other)
    }

    /// Whether the pods may get their credentials from a link-local address, as also EKS Pod Identity has one.
    pub fn may_ask_node(&self) -> bool {
        self.credentials_secret.is_none() && (self.is_ambient || self.url.starts_with("s3://"))
    }
}
