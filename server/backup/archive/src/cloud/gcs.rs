//! Google Cloud Storage, through its XML API.

use std::sync::Arc;

use object_store::gcp::GoogleCloudStorageBuilder;

use super::{
    AMBIENT_CREDENTIALS, Connection, Variables, connector, credentials::Named, is_enabled,
    parse_endpoint, read_variable, retry_config, unusable,
};
use crate::error::Error;

const DEFAULT_ENDPOINT: &str = "https://storage.googleapis.com";

pub(crate) fn connect(bucket: &str, variables: &Variables) -> Result<Connection, Error> {
    let variable = |name: &str| read_variable(variables, name);
    let endpoint = variable("GOOGLE_BASE_URL").unwrap_or_else(|| DEFAULT_ENDPOINT.to_owned());
    let builder = GoogleCloudStorageBuilder::new()
        .with_bucket_name(bucket)
        .with_base_url(&parse_endpoint("GOOGLE_BASE_URL", &endpoint)?)
        // A bulk delete would need the JSON API too, which a GOOGLE_BASE_URL may lack.
        .with_disable_bulk_delete(true)
        .with_retry(retry_config());
    let connector = connector(variables, "SSL_CERT_FILE")?;

    // Without a file, `object_store` takes the login of gcloud if there is one, and else asks the metadata server.
    let login = variable("HOME")
        .map(|home| format!("{home}/.config/gcloud/application_default_credentials.json"))
        .filter(|path| std::path::Path::new(path).exists());
    let file = match variable("GOOGLE_APPLICATION_CREDENTIALS") {
        Some(file) => Some(file),
        None if is_enabled(variables, AMBIENT_CREDENTIALS)? => login,
        None => {
            return Err(Error::Config(format!(
                "there are no credentials for the bucket: set GOOGLE_APPLICATION_CREDENTIALS to a key file, or \
                 {AMBIENT_CREDENTIALS}=true for the identity of the pod, the machine or gcloud"
            )));
        }
    };
    let mut client = builder
        .clone()
        .with_http_connector(connector.for_credentials(file.is_none()));
    let name = match file {
        Some(file) => {
            client = client.with_application_credentials(&file);
            format!("the file {file}")
        }
        None => "Google's metadata server".to_owned(),
    };
    let failed = |error| unusable(&name, &error);
    let credentials = Named::wrap(&name, client.build().map_err(failed)?.credentials());

    let last_response = connector.last_response.clone();
    let builder = builder
        .with_credentials(credentials)
        .with_http_connector(connector);
    Ok(Connection {
        store: Arc::new(builder.build().map_err(failed)?),
        credentials_source: Some(name),
        last_response,
    })
}
