//! Makes the control plane and each node look like a separate machine. All changes are in their own Linux namespaces
//! and disappear with them. Only a kernel module stays loaded.

use std::{fs, path::Path};

use anyhow::{Context, Result};

use crate::k8s::{layout::Layout, network::network, process::run};

/// Folders with fixed paths that Kubernetes writes to. They get an overlay, so that nothing reaches the host.
const OVERLAID_FOLDERS: [&str; 2] = ["/var", "/etc"];
/// Keeps the Kubernetes instance's folder reachable while an overlay is mounted above it.
const TEMPORARY_MOUNT: &str = "/run/instance";
/// What kubelet sets, and no namespace separates. With its values, the host would reboot at each oops of the kernel.
pub const HOST_SYSCTLS: [&str; 6] = [
    "kernel/panic",
    "kernel/panic_on_oops",
    "kernel/keys/root_maxbytes",
    "kernel/keys/root_maxkeys",
    "vm/overcommit_memory",
    "vm/panic_on_oom",
];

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
    enable_sysctl(network().forwarding_sysctl)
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
    fs::write(&path, "1").with_context(|| format!("could not write {path}"))
}

/// Covers the [`HOST_SYSCTLS`] with plain files, so that kubelet's changes stay in this mount namespace.
pub fn protect_host_sysctls() -> Result<()> {
    for name in HOST_SYSCTLS {
        let path = format!("/proc/sys/{name}");
        if let Ok(value) = fs::read(&path) {
            let copy = format!("/run/{}", name.replace('/', "."));
            fs::write(&copy, value)?;
            run("mount", &["--bind", &copy, &path])?;
        }
    }
    Ok(())
}

/// Loads the kernel module with which traffic on a bridge passes kube-proxy's rules. Call it on the host.
pub fn load_bridge_filter() -> Result<()> {
    let settings = Path::new("/proc/sys/net/bridge");
    if settings.exists() {
        return Ok(());
    }
    run("modprobe", &["br_netfilter"])
        .context("Kubernetes needs the kernel module br_netfilter")?;
    // The module would send the host's own bridges through its firewall too, which can cut off virtual machines.
    for table in ["arptables", "iptables", "ip6tables"] {
        fs::write(settings.join(format!("bridge-nf-call-{table}")), "0")?;
    }
    Ok(())
}
