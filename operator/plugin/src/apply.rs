//! Sends changes to the API server, and waits for the operator.

use std::{fmt::Debug, time::Duration};

use anyhow::{Result, bail};
use crds::EtcdCluster;
use k8s_openapi::api::core::v1::Pod;
use kube::{
    Resource, ResourceExt,
    api::{ListParams, Patch, PatchParams, PostParams},
    core::NamespaceResourceScope,
};
use planner::names::{CLUSTER_UID, COMPONENT, MEMBER_COMPONENT, Names};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::{
    changes::{Change, delay_warning},
    cli::{DryRun, Target, WaitFlags},
    goal::{Goal, Progress},
    session::{Session, api_error, has_code},
    terminal::{print, print_note},
};

/// Maximum number of attempts to patch a cluster. Several conflicts in a row are normal, because the operator's writes
/// of the status also change the resource version.
const MAX_PATCH_ATTEMPTS: u32 = 20;
const CONFLICT_PAUSE: Duration = Duration::from_millis(100);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of failed polls in a row. It lets `--wait` survive a restart of the API server.
const MAX_FAILED_POLLS: u32 = 30;

/// Applies the change that `plan` returns for the current cluster. With `--wait`, waits until the operator is done.
pub async fn change_cluster(
    session: &Session,
    target: &Target,
    wait: Option<&WaitFlags>,
    plan: impl Fn(&EtcdCluster) -> Result<Change>,
) -> Result<()> {
    let (cluster, change) = patch_cluster(session, target, plan).await?;
    if let Some(warning) = delay_warning(&cluster, change.goal.as_ref()) {
        print_note(&format!("warning: {warning}"));
    }
    let subject = format!("etcdcluster/{}", target.cluster);
    let summary = &change.summary;
    let suffix = dry_run_suffix(target.dry_run);
    match &change.patch {
        None => print(&format!("{subject}: {summary} (unchanged){suffix}"))?,
        Some(_) if target.dry_run == DryRun::None => print(&format!("{subject}: {summary}"))?,
        Some(patch) => print(&format!("{subject}: {summary}{suffix}\npatch: {patch}"))?,
    }
    if let (Some(goal), Some(wait), DryRun::None) = (&change.goal, wait, target.dry_run) {
        wait_for_goal(session, &target.cluster, goal, wait).await?;
    }
    Ok(())
}

/// With `--wait`, waits until a cluster has reached a goal.
pub async fn wait_for_goal(
    session: &Session,
    name: &str,
    goal: &Goal,
    wait: &WaitFlags,
) -> Result<()> {
    let poll = async || poll_cluster(session, name, goal).await;
    wait_for(&format!("etcdcluster/{name}"), wait, poll).await
}

/// Reads the cluster, plans the change and sends its patch with the resourceVersion that was read. After a concurrent
/// change it plans again, so that a list in an annotation loses no entry.
async fn patch_cluster(
    session: &Session,
    target: &Target,
    plan: impl Fn(&EtcdCluster) -> Result<Change>,
) -> Result<(EtcdCluster, Change)> {
    let name = &target.cluster;
    let params = PatchParams {
        dry_run: target.dry_run == DryRun::Server,
        field_manager: Some(crate::PROGRAM.to_owned()),
        ..PatchParams::default()
    };
    let api = session.api::<EtcdCluster>();
    for _ in 0..MAX_PATCH_ATTEMPTS {
        let cluster = session.get_cluster(name).await?;
        let change = plan(&cluster)?;
        let is_client_dry_run = target.dry_run == DryRun::Client;
        let Some(mut patch) = change.patch.clone().filter(|_| !is_client_dry_run) else {
            return Ok((cluster, change));
        };
        patch["metadata"]["resourceVersion"] = json!(cluster.resource_version());
        match api.patch(name, &params, &Patch::Merge(patch)).await {
            Ok(_) => return Ok((cluster, change)),
            Err(error) if has_code(&error, 409) => sleep(CONFLICT_PAUSE).await,
            Err(error) => return Err(api_error(&format!("patch the EtcdCluster {name}"), error)),
        }
    }
    bail!("the EtcdCluster {name} changed during each of {MAX_PATCH_ATTEMPTS} attempts: try again")
}

async fn poll_cluster(session: &Session, name: &str, goal: &Goal) -> kube::Result<Progress> {
    let cluster: EtcdCluster = session.api().get(name).await?;
    let mut pods = Vec::new();
    if goal.needs_pods() {
        let uid = Names::of(&cluster).label_uid;
        let selector = format!("{CLUSTER_UID}={uid},{COMPONENT}={MEMBER_COMPONENT}");
        let params = ListParams::default().labels(&selector);
        pods = session.api::<Pod>().list(&params).await?.items;
    }
    Ok(goal.progress(&cluster, &pods))
}

/// Creates an `EtcdBackup` or `EtcdRestore`. With `--wait`, polls it until `progress` reports that it has ended.
pub async fn submit_and_wait<K>(
    session: &Session,
    request: &K,
    dry_run: DryRun,
    wait: &WaitFlags,
    progress: fn(&K) -> Progress,
) -> Result<()>
where
    K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>,
    K: Clone + Debug + Serialize + DeserializeOwned,
{
    let api = session.api::<K>();
    let name = request.name_any();
    let subject = format!("{}/{name}", K::kind(&()).to_lowercase());
    if dry_run != DryRun::Client {
        let params = PostParams {
            dry_run: dry_run == DryRun::Server,
            field_manager: Some(crate::PROGRAM.to_owned()),
        };
        api.create(&params, request)
            .await
            .map_err(|error| api_error(&format!("create {subject}"), error))?;
    }
    if dry_run != DryRun::None {
        // Only the manifest goes to stdout, so that it can be piped to kubectl.
        print_note(&format!("{subject} created{}", dry_run_suffix(dry_run)));
        return print(&serde_saphyr::to_string(&json!(request))?);
    }
    print(&format!("{subject} created"))?;
    wait_for(&subject, wait, async || {
        Ok(progress(&api.get(&name).await?))
    })
    .await
}

pub fn dry_run_suffix(dry_run: DryRun) -> &'static str {
    match dry_run {
        DryRun::None => "",
        DryRun::Client | DryRun::Server => " (dry run)",
    }
}

/// With `--wait`, polls until the operation has ended, and prints each new progress message.
async fn wait_for(
    subject: &str,
    flags: &WaitFlags,
    poll: impl AsyncFn() -> kube::Result<Progress>,
) -> Result<()> {
    if !flags.wait {
        return Ok(());
    }

    let started = Instant::now();
    let mut last_message = String::new();
    let mut failures = 0;
    while started.elapsed() < flags.timeout {
        match poll().await {
            Ok(Progress::Done) => return print(&format!("{subject}: done")),
            Ok(Progress::Failed(message)) => bail!("{subject} failed: {message}"),
            Ok(Progress::Running(message)) => {
                failures = 0;
                if !message.is_empty() && message != last_message {
                    print_note(&format!("  {message}"));
                    last_message = message;
                }
            }
            Err(error) => {
                failures += 1;
                // Retrying does not help if the user lacks access (401, 403) or the object was deleted (404).
                let is_permanent = [401, 403, 404].iter().any(|code| has_code(&error, *code));
                if is_permanent || failures == MAX_FAILED_POLLS {
                    return Err(api_error(&format!("wait for {subject}"), error));
                }
            }
        }
        sleep(POLL_INTERVAL).await;
    }

    bail!(
        "timed out after {}s while waiting for {subject}. The request stays in effect",
        flags.timeout.as_secs()
    )
}
