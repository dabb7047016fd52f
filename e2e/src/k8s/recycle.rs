//! Empties volumes whose PVC is deleted and makes them available again, as a provisioner would.

use std::{
    collections::BTreeMap,
    fs,
    io::{BufRead, BufReader},
    path::Path,
    process::Stdio,
    thread,
    time::Duration,
};

use anyhow::{Context, Result};

use crate::k8s::{
    layout::Layout,
    process::{command, run},
};

/// Pause before watching again; kube-apiserver ends each watch after a while.
const REWATCH_DELAY: Duration = Duration::from_secs(1);
/// The columns printed for each volume: name, phase, PVC and path.
const VOLUME_JSONPATH: &str = concat!(
    r#"jsonpath={.metadata.name}{" "}{.status.phase}{" "}{.spec.claimRef.uid}{" "}"#,
    r#"{.spec.local.path}{"\n"}"#
);
/// All volumes have the policy `Retain`, because no provisioner deletes them. The label `retained` takes its place.
const NOT_RETAINED: &str = "--selector=!retained";
/// Makes a volume available again.
const REMOVE_CLAIM_REF: &str = r#"[{"op": "remove", "path": "/spec/claimRef"}]"#;

/// Recycles the volumes of the Kubernetes instance in `root` until the process is killed.
pub fn recycle_volumes(root: &Path) -> Result<()> {
    let layout = Layout::new(root)?;
    let mut recycled_pvc_by_volume = BTreeMap::new();
    loop {
        if let Err(error) = watch(&layout, &mut recycled_pvc_by_volume) {
            eprintln!("{error:#}");
        }
        thread::sleep(REWATCH_DELAY);
    }
}

/// Watches the PersistentVolumes, and recycles each one that is released. The map remembers the PVC whose data was last
/// removed from each volume, so that a late or repeated event does not empty a volume that is bound to a new PVC.
fn watch(layout: &Layout, recycled_pvc_by_volume: &mut BTreeMap<String, String>) -> Result<()> {
    let program = layout.program("kubectl").display().to_string();
    let kubeconfig = format!("--kubeconfig={}", layout.kubeconfig().display());
    let mut child = command(&program)
        .args([
            &kubeconfig,
            "get",
            "pv",
            "--watch",
            NOT_RETAINED,
            "--output",
            VOLUME_JSONPATH,
        ])
        .stdout(Stdio::piped())
        .spawn()?;
    let output = child.stdout.take().context("kubectl has an output")?;

    for line in BufReader::new(output).lines() {
        let line = line?;
        let fields: Vec<&str> = line.splitn(4, ' ').collect();
        let [name, "Released", pvc_uid, path] = fields[..] else {
            continue;
        };

        // Recycle only the volumes that the instance started with. Users may add their own.
        let is_ours = Path::new(path).starts_with(layout.root());
        // After the patch below, the volume is still released for a moment, without a PVC.
        let is_recycled = pvc_uid.is_empty()
            || recycled_pvc_by_volume
                .get(name)
                .is_some_and(|last| last == pvc_uid);
        if !is_ours || is_recycled {
            continue;
        }

        empty_folder(Path::new(path)).with_context(|| format!("could not empty {path}"))?;
        run(
            &program,
            &[
                &kubeconfig,
                "patch",
                "pv",
                name,
                "--type=json",
                "--patch",
                REMOVE_CLAIM_REF,
            ],
        )?;
        recycled_pvc_by_volume.insert(name.to_owned(), pvc_uid.to_owned());
        println!("{name} is empty and available again");
    }

    child.wait()?;
    Ok(())
}

fn empty_folder(path: &Path) -> Result<()> {
    fs::remove_dir_all(path)?;
    Ok(fs::create_dir(path)?)
}
