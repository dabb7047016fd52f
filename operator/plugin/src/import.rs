//! `import`: creates a cluster from a snapshot file. The operator starts a pod that restores its standard input, and
//! this command attaches the file to it.

use std::{
    fs::File,
    io::{self, Read},
    path::Path,
    process::Stdio,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, bail, ensure};
use crds::status::condition::{READY, STALLED};
use k8s_openapi::api::core::v1::Pod;
use kube::{ResourceExt, api::ListParams};
use planner::{
    archive::bootstrap_snapshot,
    names::Names,
    observed::pod::{SERVER, parse_pod, parse_task_result},
};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tokio::time::sleep;

use crate::{
    apply::wait_for_goal,
    cli::{DryRun, ImportArgs},
    cluster::ClusterExt as _,
    goal::Goal,
    migrate::create_cluster,
    session::{Session, api_error},
    terminal::{print, print_note},
};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long the operator may take to start the pod. After a failed upload it waits two minutes.
const POD_TIMEOUT: Duration = Duration::from_secs(600);
/// How long the operator may take to create the member after it has deleted the pod.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(60);
const BUFFER_BYTES: usize = 1 << 20;
const GIB: u64 = 1 << 30;

/// Creates the cluster unless it waits for this file already, and uploads the file. It may be run again.
pub async fn run(session: &Session, args: &ImportArgs) -> Result<()> {
    let name = &args.target.cluster;
    let (sha256, bytes) =
        hash_file(&args.file).with_context(|| format!("could not read {}", args.file.display()))?;
    let manifest = manifest(name, &session.namespace, &sha256, bytes);

    let clusters = session.list_clusters().await?;
    let existing = clusters.iter().find(|cluster| cluster.name_any() == *name);
    ensure!(
        existing.is_none_or(|cluster| bootstrap_snapshot(&cluster.spec) == Some(&sha256)),
        "the EtcdCluster {name} exists, and its spec.bootstrap.snapshot.sha256 is not {sha256}. Choose another name, or delete it"
    );
    let is_dry_run = args.target.dry_run != DryRun::None;
    if existing.is_none() && args.target.dry_run != DryRun::Client {
        create_cluster(session, &manifest, is_dry_run).await?;
    }
    if is_dry_run {
        print_note(
            "Nothing was changed. For other settings, edit and apply this manifest, and then run this command without --dry-run.",
        );
        return print(&serde_saphyr::to_string(&manifest)?);
    }
    if existing.is_none() {
        print(&format!("etcdcluster/{name} created"))?;
    }

    let pod = await_pod(session, name).await?;
    print_note(&format!(
        "  uploading {} to the pod {pod}",
        args.file.display()
    ));
    upload(session, name, &pod, &args.file).await?;
    print(&format!("etcdcluster/{name}: the snapshot is restored"))?;
    wait_for_goal(session, name, &Goal::Ready, &args.wait).await
}

/// The SHA-256 of a file in hexadecimal digits, and its size.
fn hash_file(path: &Path) -> io::Result<(String, u64)> {
    let mut file = File::open(path)?;
    if !file.metadata()?.is_file() {
        return Err(io::Error::other(
            "it is read twice, and so must be a regular file",
        ));
    }
    let mut hasher = Sha256::new();
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        match file.read(&mut buffer)? {
            0 => return Ok((hex::encode(hasher.finalize()), file.metadata()?.len())),
            length => hasher.update(&buffer[..length]),
        }
    }
}

/// A cluster with the default settings. A snapshot that would fill half of the default quota gets a larger one.
fn manifest(name: &str, namespace: &str, sha256: &str, bytes: u64) -> Value {
    let mut spec = json!({ "bootstrap": { "snapshot": { "sha256": sha256 } } });
    if bytes > GIB {
        let quota = (2 * bytes).div_ceil(GIB);
        spec["etcd"] = json!({ "quotaBackendBytes": format!("{quota}Gi") });
        spec["storage"] = json!({ "size": format!("{}Gi", 4 * quota + 1) });
    }
    json!({
        "apiVersion": format!("{}/{}", crds::GROUP, crds::VERSION),
        "kind": "EtcdCluster",
        "metadata": { "name": name, "namespace": namespace },
        "spec": spec,
    })
}

/// Waits for the pod that reads the snapshot, and returns its name.
async fn await_pod(session: &Session, name: &str) -> Result<String> {
    let started = Instant::now();
    loop {
        let cluster = session.get_cluster(name).await?;
        let status = cluster.status.clone().unwrap_or_default();
        ensure!(
            status.cluster_id.is_none(),
            "the cluster {name} has its data already, so nothing was uploaded"
        );
        // The operator retries a failed upload by itself.
        if let Some(stalled) = cluster
            .true_condition(STALLED)
            .filter(|stalled| stalled.reason != "RestoreFailed")
        {
            bail!(
                "{}: {}. Then run this command again",
                stalled.reason,
                stalled.message
            );
        }

        let selector = ListParams::default().labels(&Names::of(&cluster).selector());
        let pods = session.api::<Pod>().list(&selector).await;
        let pods = pods.map_err(|error| api_error("list pods", error))?;
        let is_reader = |pod: &&Pod| {
            let mut containers = pod.spec.iter().flat_map(|spec| &spec.containers);
            let is_own = pod
                .owner_references()
                .iter()
                .any(|owner| Some(&owner.uid) == cluster.metadata.uid.as_ref());
            let state = parse_pod(pod);
            is_own
                && state.running
                && !state.deleting
                && containers.any(|container| container.stdin_once == Some(true))
        };
        if let Some(pod) = pods.iter().find(is_reader) {
            return Ok(pod.name_any());
        }

        let progress = status
            .condition(READY)
            .map_or("no operator has seen the cluster", |ready| &ready.message);
        ensure!(
            started.elapsed() < POD_TIMEOUT,
            "no pod is ready for the snapshot: {progress}. Run this command again"
        );
        sleep(POLL_INTERVAL).await;
    }
}

/// Sends the file to the pod, and returns when the pod has restored it.
async fn upload(session: &Session, name: &str, pod: &str, file: &Path) -> Result<()> {
    let mut kubectl = session.kubectl();
    kubectl.args(["attach", "--stdin", "--quiet", "--container", SERVER, pod]);
    kubectl
        .stdin(File::open(file)?)
        .stdout(Stdio::null())
        .stderr(Stdio::piped());
    let attached = kubectl
        .spawn()
        .context("could not run kubectl")?
        .wait_with_output()
        .await?;
    ensure!(
        attached.status.success(),
        "kubectl attach failed: {}. Run this command again",
        String::from_utf8_lossy(&attached.stderr).trim()
    );

    // kubectl does not pass on the exit code, and the operator soon deletes a pod that has succeeded.
    let mut gone_since = None;
    loop {
        let found = session.api::<Pod>().get_opt(pod).await;
        match found
            .map_err(|error| api_error("read the pod", error))?
            .as_ref()
            .map(parse_task_result)
        {
            Some(Some(Ok(_))) => return Ok(()),
            None => {
                let member = session
                    .get_cluster(name)
                    .await?
                    .status
                    .and_then(|status| status.members.into_iter().next());
                if member.is_some() {
                    return Ok(());
                }
                ensure!(
                    gone_since.get_or_insert_with(Instant::now).elapsed() < MEMBER_TIMEOUT,
                    "the pod {pod} was deleted during the restore. Run this command again"
                );
                sleep(POLL_INTERVAL).await;
            }
            Some(Some(Err(error))) => bail!("the snapshot was not restored: {error}"),
            Some(None) => sleep(POLL_INTERVAL).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_snapshot_gets_quota_and_volume() {
        assert_eq!(
            manifest("db", "prod", "ab", GIB)["spec"]
                .as_object()
                .unwrap()
                .len(),
            1
        );
        let spec = &manifest("db", "prod", "ab", 3 * GIB + 1)["spec"];
        assert_eq!(spec["etcd"]["quotaBackendBytes"], "7Gi");
        assert_eq!(spec["storage"]["size"], "29Gi");
    }
}
