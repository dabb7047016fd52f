//! Makes the control plane and each node look like a separate machine. All changes are in their own Linux namespaces
//! and disappear with them.

use std::{fs, path::Path};

use anyhow::{Context, Result};

use crate::k8s::{layout::Layout, process::run};

/// Folders with fixed paths that Kubernetes writes to. They get an overlay, so that nothing reaches the host.
const OVERLAID_FOLDERS: [&str; 2] = ["/var", "/etc"];
/// Keeps the Kubernetes instance's folder reachable while an overlay is mounted above it.
const TEMPORARY_MOUNT: &str = "/run/instance";

/// Gives this process its own host name, folders and loopback interface.
pub fn isolate_as_machine(layout: &Layout, name: &str) -> Result<()> {
    fs::write("/proc/sys/kernel/hostname", name).context("no name for the machine")?;
    // Mounts of kubelet must propagate to the containers.
    run("mount", &["--make-rshared", "/"])?;
    run("mount", &["-t", "tmpfs", "-o", "mode=755", "tmpfs", "/run"])?;
    for folder in OVERLAID_FOLDERS {
        mount_overlay(layout, folder)?;
    }

    let resolv_conf = Path::new("/etc/resolv.conf");
    // Remove the file first: it may be a symbolic link into the host's /run, which is hidden here.
    let _ = fs::remove_file(resolv_conf);
    fs::copy(layout.path("resolv.conf"), resolv_conf)?;
    run("ip", &["link", "set", "lo", "up"])?;
    enable_sysctl("net/ipv4/ip_forward")
}

/// Mounts an in-memory overlay on `folder`.
fn mount_overlay(layout: &Layout, folder: &str) -> Result<()> {
    let instance_folder = layout.root().display().to_string();
    // If the instance's folder is below `folder`, the overlay would swallow writes to it. So the folder is mounted
    // aside first, and back on top of the overlay afterwards.
    let overlay_covers_instance_folder = layout.root().starts_with(folder);
    if overlay_covers_instance_folder {
        fs::create_dir_all(TEMPORARY_MOUNT)?;
        run("mount", &["--bind", &instance_folder, TEMPORARY_MOUNT])?;
    }

    let upper = format!("/run/upper{folder}");
    let work = format!("/run/work{folder}");
    fs::create_dir_all(&upper)?;
    fs::create_dir_all(&work)?;
    let options = format!("lowerdir={folder},upperdir={upper},workdir={work}");
    run(
        "mount",
        &["-t", "overlay", "-o", &options, "overlay", folder],
    )?;

    if overlay_covers_instance_folder {
        run("mount", &["--bind", TEMPORARY_MOUNT, &instance_folder])?;
        run("umount", &[TEMPORARY_MOUNT])?;
    }
    Ok(())
}

/// Enables a sysctl in this network namespace.
pub fn enable_sysctl(name: &str) -> Result<()> {
    let path = format!("/proc/sys/{name}");
    fs::write(&path, "1").with_context(|| {
        format!("could not write {path}; for net/bridge the machine needs `modprobe br_netfilter`")
    })
}
