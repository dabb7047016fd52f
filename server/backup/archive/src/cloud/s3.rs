//! Amazon S3, and compatible stores.

use std::sync::Arc;

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as Setting};

use super::{
    AMBIENT_CREDENTIALS, Connection, Variables, connector,
    credentials::{Named, ProfileKey, Program},
    is_enabled, normalize_endpoint, parse_endpoint,
    profile::Profile,
    read_variable, retry_config, unusable,
};
use crate::{checksum::Checksums, error::Error, http::Connector};

/// The region for stores that have no regions.
const DEFAULT_REGION: &str = "us-east-1";
const IGNORE_ENDPOINTS: &str = "AWS_IGNORE_CONFIGURED_ENDPOINT_URLS";
/// The settings of a profile, each with the variable that overrides it.
const PROFILE_SETTINGS: [(&str, &str); 4] = [
    ("region", "AWS_DEFAULT_REGION"),
    ("ignore_configured_endpoint_urls", IGNORE_ENDPOINTS),
    ("ca_bundle", "AWS_CA_BUNDLE"),
    ("s3.addressing_style", "AWS_S3_ADDRESSING_STYLE"),
];

/// Connects to a bucket. `bucket_region` replaces the configured region, except for the token service.
pub(crate) fn connect(
    bucket: &str,
    variables: &Variables,
    bucket_region: Option<&str>,
) -> Result<Connection, Error> {
    let given = from_variables(variables)?;
    let profile = match Profile::read(variables) {
        // A leftover AWS_PROFILE must not stop backups whose credentials are in variables.
        Err(_) if given.is_some() => None,
        read => read?,
    };
    let variables = with_settings_of(profile.as_ref(), variables)?;
    let identity = match (from_variables(&variables)?, profile) {
        (Some(identity), _) => identity,
        (None, Some(profile)) if profile.is_named => from_profile(&profile, &variables),
        _ => from_platform(&variables)?,
    };

    let variable = |name: &str| read_variable(&variables, name);
    let own_region = configured_region(&variables);
    let region = bucket_region.unwrap_or(&own_region);
    let virtual_hosted = match variable("AWS_S3_ADDRESSING_STYLE").as_deref() {
        None | Some("path" | "auto") => false,
        Some("virtual") => true,
        Some(other) => {
            return Err(Error::Config(format!(
                "AWS_S3_ADDRESSING_STYLE is {other:?}: set it to path or virtual"
            )));
        }
    };
    let custom_endpoint = custom_endpoint(&variables);
    let endpoint = endpoint_url(
        custom_endpoint.as_deref(),
        region,
        virtual_hosted.then_some(bucket),
    )?;

    let connector = connector(&variables, "AWS_CA_BUNDLE")?;
    let failed = |error| unusable(&identity.name, &error);
    let client = identity
        .builder
        .with_bucket_name(bucket)
        .with_region(&own_region)
        .with_retry(retry_config())
        .with_http_connector(connector.for_credentials(identity.is_metadata_service));
    let credentials = Named::wrap(
        &identity.name,
        client.build().map_err(failed)?.credentials(),
    );

    let last_response = connector.last_response.clone();
    let mut builder = AmazonS3Builder::new()
        .with_allow_http(endpoint.starts_with("http://"))
        .with_endpoint(endpoint)
        // A bulk delete needs a checksum, and compatible stores disagree on which one.
        .with_disable_bulk_delete(custom_endpoint.is_some())
        .with_virtual_hosted_style_request(virtual_hosted)
        .with_bucket_name(bucket)
        .with_region(region)
        .with_retry(retry_config())
        .with_credentials(Arc::clone(&credentials))
        .with_http_connector(Connector {
            checksums: Some(Checksums {
                credentials,
                region: region.to_owned(),
            }),
            ..connector
        });
    if let Some(key) = variable("AWS_SSE_KMS_KEY_ID") {
        builder = builder.with_sse_kms_encryption(key);
    }
    Ok(Connection {
        store: Arc::new(builder.build().map_err(failed)?),
        credentials_source: Some(identity.name),
        last_response,
    })
}

/// The region of the variables, which need not be that of the bucket.
pub(crate) fn configured_region(variables: &Variables) -> String {
    read_variable(variables, "AWS_REGION")
        .or_else(|| read_variable(variables, "AWS_DEFAULT_REGION"))
        .unwrap_or_else(|| DEFAULT_REGION.to_owned())
}

/// A source of credentials.
struct Identity {
    /// For messages.
    name: String,
    /// A builder with only the settings of this source.
    builder: AmazonS3Builder,
    is_metadata_service: bool,
}

impl Identity {
    fn new<const N: usize>(name: &str, settings: [(Setting, Option<String>); N]) -> Self {
        let mut builder = AmazonS3Builder::new();
        for (setting, value) in settings {
            if let Some(value) = value {
                builder = builder.with_config(setting, value);
            }
        }
        Self {
            name: name.to_owned(),
            builder,
            is_metadata_service: false,
        }
    }

    fn of_key(name: &str, id: String, secret: String, token: Option<String>) -> Self {
        let settings = [
            (Setting::AccessKeyId, Some(id)),
            (Setting::SecretAccessKey, Some(secret)),
            (Setting::Token, token),
        ];
        Self::new(name, settings)
    }
}

/// An access key, or else a web identity (IRSA). As in Amazon's command line, both come before a profile.
fn from_variables(variables: &Variables) -> Result<Option<Identity>, Error> {
    let variable = |name: &str| read_variable(variables, name);
    match (
        variable("AWS_ACCESS_KEY_ID"),
        variable("AWS_SECRET_ACCESS_KEY"),
    ) {
        (Some(id), Some(secret)) => {
            let name = "the key in AWS_ACCESS_KEY_ID";
            let token = variable("AWS_SESSION_TOKEN");
            return Ok(Some(Identity::of_key(name, id, secret, token)));
        }
        (None, None) => {}
        // Another source must not hide that a Secret is incomplete.
        _ => {
            return Err(Error::Config(
                "there are no credentials for the bucket: set both AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or \
                 neither"
                    .to_owned(),
            ));
        }
    }

    let web_identity = variable("AWS_WEB_IDENTITY_TOKEN_FILE").zip(variable("AWS_ROLE_ARN"));
    Ok(web_identity.map(|(file, role)| {
        let session = variable("AWS_ROLE_SESSION_NAME").unwrap_or_else(|| "cairn".to_owned());
        let region = configured_region(variables);
        let endpoint = variable("AWS_ENDPOINT_URL_STS")
            .unwrap_or_else(|| format!("https://sts.{region}.{}", domain_of(&region)));
        let name = format!("the web identity with the role {role}");
        let settings = [
            (Setting::WebIdentityTokenFile, Some(file)),
            (Setting::RoleArn, Some(role)),
            (Setting::RoleSessionName, Some(session)),
            (Setting::StsEndpoint, Some(endpoint)),
        ];
        Identity::new(&name, settings)
    }))
}

fn custom_endpoint(variables: &Variables) -> Option<String> {
    read_variable(variables, "AWS_ENDPOINT_URL_S3")
        .or_else(|| read_variable(variables, "AWS_ENDPOINT_URL"))
}

/// The variables, with a profile's settings for those that are unset. They count wherever the credentials come from.
fn with_settings_of(profile: Option<&Profile>, variables: &Variables) -> Result<Variables, Error> {
    let mut variables = variables.clone();
    let Some(profile) = profile else {
        return Ok(variables);
    };
    for (setting, variable) in PROFILE_SETTINGS {
        if read_variable(&variables, variable).is_none() {
            variables.extend(profile.get(setting).map(|value| (variable.into(), value)));
        }
    }
    if custom_endpoint(&variables).is_none() && !is_enabled(&variables, IGNORE_ENDPOINTS)? {
        variables.extend(
            profile
                .endpoint()?
                .map(|url| ("AWS_ENDPOINT_URL".into(), url)),
        );
    }
    Ok(variables)
}

/// The credentials of a profile.
fn from_profile(profile: &Profile, variables: &Variables) -> Identity {
    let name = format!("the profile {}", profile.name);
    // A key or a program beside a role only serves to assume that role.
    let has_role = profile.get("role_arn").is_some();
    if profile.key().is_some() && !has_role {
        return Identity {
            name,
            builder: AmazonS3Builder::new()
                .with_credentials(Arc::new(ProfileKey(variables.clone()))),
            is_metadata_service: false,
        };
    }

    let (name, program) = match profile.get("credential_process").filter(|_| !has_role) {
        Some(line) => (
            format!("the credential_process of {name}"),
            Program::new("sh", &["-c", &line]),
        ),
        // Amazon's command line knows single sign-on, chains of roles and all else that a profile can say.
        None => {
            let flag = format!("--profile={}", profile.name);
            let arguments = ["configure", "export-credentials", "--format=process", &flag];
            (
                format!("{name} through the AWS CLI 2"),
                Program::new("aws", &arguments),
            )
        }
    };
    Identity {
        name,
        builder: AmazonS3Builder::new().with_credentials(Arc::new(program)),
        is_metadata_service: false,
    }
}

/// The role of a pod, a task or a machine. EKS and ECS set their variables only where a role was assigned.
fn from_platform(variables: &Variables) -> Result<Identity, Error> {
    let variable = |name: &str| read_variable(variables, name);
    let agent = variable("AWS_CONTAINER_CREDENTIALS_FULL_URI")
        .zip(variable("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"));
    let task_path = variable("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI");

    let identity = if let Some((url, token_file)) = agent {
        let settings = [
            (Setting::ContainerCredentialsFullUri, Some(url)),
            (Setting::ContainerAuthorizationTokenFile, Some(token_file)),
        ];
        Identity::new("EKS Pod Identity", settings)
    } else if task_path.is_some() {
        let settings = [(Setting::ContainerCredentialsRelativeUri, task_path)];
        Identity::new("the role of the ECS task", settings)
    } else if is_enabled(variables, AMBIENT_CREDENTIALS)? {
        let endpoint = variable("AWS_EC2_METADATA_SERVICE_ENDPOINT");
        let endpoint = endpoint.map(|url| url.trim_end_matches('/').to_owned());
        Identity::new("the instance role", [(Setting::MetadataEndpoint, endpoint)])
    } else {
        return Err(Error::Config(format!(
            "there are no credentials for the bucket: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_PROFILE, \
             or {AMBIENT_CREDENTIALS}=true for the instance role. In a pod, give its service account a role"
        )));
    };
    Ok(Identity {
        is_metadata_service: true,
        ..identity
    })
}

fn domain_of(region: &str) -> &'static str {
    if region.starts_with("cn-") {
        "amazonaws.com.cn"
    } else {
        "amazonaws.com"
    }
}

/// The URL of the store, with `virtual_host_bucket` in its host name if one is given.
fn endpoint_url(
    custom_endpoint: Option<&str>,
    region: &str,
    virtual_host_bucket: Option<&str>,
) -> Result<String, Error> {
    let endpoint = match custom_endpoint {
        Some(text) => parse_endpoint("AWS_ENDPOINT_URL", text)?,
        None => normalize_endpoint(&format!("https://s3.{region}.{}", domain_of(region)))
            .ok_or_else(|| {
                Error::Config(format!(
                    "AWS_REGION is {region:?}: give a region such as {DEFAULT_REGION}"
                ))
            })?,
    };
    let Some(bucket) = virtual_host_bucket else {
        return Ok(endpoint);
    };
    normalize_endpoint(&endpoint.replacen("://", &format!("://{bucket}."), 1)).ok_or_else(|| {
        Error::Config(format!(
            "the bucket {bucket} cannot be a part of the host of {endpoint}: set AWS_S3_ADDRESSING_STYLE to path"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn profile_gives_the_endpoint_and_its_current_key() {
        let home = tempfile::tempdir().unwrap();
        let write = |text: &str| std::fs::write(home.path().join("config"), text).unwrap();
        let variables = Variables::from([
            ("HOME".to_owned(), home.path().display().to_string()),
            ("AWS_CONFIG_FILE".to_owned(), "~/config".to_owned()),
        ]);
        let endpoint = |more: &str| {
            write(&format!("[default]\nendpoint_url: http://all:1\n{more}"));
            with_settings_of(Profile::read(&variables)?.as_ref(), &variables)
                .map(|merged| custom_endpoint(&merged))
        };
        assert_eq!(endpoint("").unwrap().unwrap(), "http://all:1");
        let services = "services = own\n[services own]\ns3 =\n  endpoint_url = http://s3:1\nsts =\n  endpoint_url = x";
        assert_eq!(endpoint(services).unwrap().unwrap(), "http://s3:1");
        assert!(endpoint("services = typo").is_err());
        assert_eq!(
            endpoint("ignore_configured_endpoint_urls = true").unwrap(),
            None
        );

        let source = ProfileKey(variables);
        for id in ["first", "renewed"] {
            write(&format!(
                "[default]\naws_access_key_id = {id}\naws_secret_access_key = s"
            ));
            let key = object_store::CredentialProvider::get_credential(&source).await;
            assert_eq!(key.unwrap().key_id, id);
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
}
