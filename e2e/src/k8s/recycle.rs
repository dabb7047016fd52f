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
const COLUMNS: &str = concat!(
    r#"jsonpath={.metadata.name}{" "}{.status.phase}{" "}{.spec.claimRef.uid}{" "}"#,
    r#"{.spec.local.path}{"\n"}"#
);
/// Makes a volume available again.
const PATCH: &str = r#"[{"op": "remove", "path": "/spec/claimRef"}]"#;

/// Recycles the volumes of the instance in `root` until the process is killed.
pub fn recycle(root: &Path) -> Result<()> {
    let layout = Layout::new(root)?;
    let mut last_claims = BTreeMap::new();
    loop {
        if let Err(error) = watch(&layout, &mut last_claims) {
            eprintln!("{error:#}");
        }
        thread::sleep(REWATCH_DELAY);
    }
}

/// `last_claims` holds the last PVC of each volume. A late or repeated event must not empty a volume that is bound to its next
/// PVC.
fn watch(layout: &Layout, last_claims: &mut BTreeMap<String, String>) -> Result<()> {
    let program = layout.program("kubectl").display().to_string();
    let kubeconfig = format!("--kubeconfig={}", layout.kubeconfig().display());
    let mut child = command(&program)
        .args([&kubeconfig, "get", "pv", "--watch", "--output", COLUMNS])
        .stdout(Stdio::piped())
        .spawn()?;
    let output = child.stdout.take().context("kubectl has an output")?;

    for line in BufReader::new(output).lines() {
        let line = line?;
        let fields: Vec<&str> = line.splitn(4, ' ').collect();
        let [name, "Released", claim, path] = fields[..] else {
            continue;
        };

        // Only the launcher's volumes: users may add their own.
        let is_ours = Path::new(path).starts_with(layout.root());
        // After the patch below, the volume is still released for a moment, without a PVC.
        let is_recycled =
            claim.is_empty() || last_claims.get(name).is_some_and(|last| last == claim);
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
                PATCH,
            ],
        )?;
        last_claims.insert(name.to_owned(), claim.to_owned());
        println!("{name} is empty and available again");
    }

    child.wait()?;
    Ok(())
}

fn empty_folder(path: &Path) -> Result<()> {
    fs::remove_dir_all(path)?;
    Ok(fs::create_dir(path)?)
}
