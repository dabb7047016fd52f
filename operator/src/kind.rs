//! Checks that the API server serves the EtcdCluster CRD in the schema that this operator needs.
//!
//! An outdated CRD would silently drop fields that the operator relies on. So the operator refuses to start with an
//! outdated CRD, and exits if the CRD is downgraded while it runs.

use std::time::Duration;

use crds::manifests;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::{Api, Client, ResourceExt};
use planner::names::CRD;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use crate::Error;

/// How long to wait for the CRD: a chart may install it after the operator.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
/// Interval between checks while waiting for the CRD.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between checks while the CRD is served.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// Waits until the CRD is served.
///
/// # Errors
/// [`Error::OutdatedCrd`] if it is outdated, [`Error::MissingCrd`] if it does not appear in time, or an API error.
pub async fn wait(client: &Client) -> Result<(), Error> {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    let mut has_logged_wait = false;
    while !is_served(client).await? {
        if Instant::now() > deadline {
            return Err(Error::MissingCrd);
        }
        if !has_logged_wait {
            info!(crd = CRD, "waiting for the CRD to be established");
            has_logged_wait = true;
        }
        sleep(RETRY_INTERVAL).await;
    }
    Ok(())
}

/// Checks the CRD once. Call it after acquiring the Lease, because the CRD may have changed during that wait.
///
/// # Errors
/// [`Error::OutdatedCrd`] if it is outdated, [`Error::MissingCrd`] if it is not served, or an API error.
pub async fn check(client: &Client) -> Result<(), Error> {
    if is_served(client).await? {
        Ok(())
    } else {
        Err(Error::MissingCrd)
    }
}

/// Returns when the CRD has been replaced by an outdated one. A missing CRD or a failed request is tolerated.
pub async fn wait_until_outdated(client: &Client) -> Error {
    loop {
        sleep(CHECK_INTERVAL).await;
        match is_served(client).await {
            Err(outdated @ Error::OutdatedCrd { .. }) => return outdated,
            Err(error) => warn!(%error, "failed to read the CRD; retrying"),
            Ok(_) => {}
        }
    }
}

/// Waits until API discovery lists EtcdCluster. This is for an operator without permission to read CRDs, so the schema
/// is not checked.
///
/// # Errors
/// [`Error::MissingCrd`] if it does not appear in time, or an API error.
pub async fn wait_for_discovery(client: &Client) -> Result<(), Error> {
    let group_version = format!("{}/{}", crds::GROUP, crds::VERSION);
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        match client.list_api_group_resources(&group_version).await {
            Ok(list)
                if list
                    .resources
                    .iter()
                    .any(|resource| resource.kind == "EtcdCluster") =>
            {
                return Ok(());
            }
            // Any refusal is fatal except "not found", which only means that the API group is not served yet.
            Err(kube::Error::Api(status)) if !status.is_not_found() => {
                return Err(Error::Api {
                    action: format!("list the API resources of {group_version}"),
                    source: Box::new(kube::Error::Api(status)),
                });
            }
            _ if Instant::now() > deadline => return Err(Error::MissingCrd),
            _ => sleep(RETRY_INTERVAL).await,
        }
    }
}

/// Whether the EtcdCluster CRD exists and is established. An outdated schema is an error.
async fn is_served(client: &Client) -> Result<bool, Error> {
    let api: Api<CustomResourceDefinition> = Api::all(client.clone());
    let found = api.get_opt(CRD).await.map_err(|source| Error::Api {
        action: format!("read the CustomResourceDefinition {CRD}"),
        source: Box::new(source),
    })?;
    let Some(crd) = found else {
        return Ok(false);
    };
    let annotation = crd.annotations().get(manifests::SCHEMA_ANNOTATION);
    let installed_schema_version = annotation
        .and_then(|annotation| annotation.parse().ok())
        .unwrap_or(0);
    if installed_schema_version < manifests::SCHEMA {
        return Err(Error::OutdatedCrd {
            found: installed_schema_version,
        });
    }
    let status = crd.status.unwrap_or_default();
    let mut conditions = status.conditions.iter().flatten();
    Ok(conditions.any(|condition| condition.type_ == "Established" && condition.status == "True"))
}
