//! The init process of a node, which runs containerd, kubelet and kube-proxy.

use std::{
    fs,
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use anyhow::{Context, Result};

use crate::k8s::{
    config,
    layout::{Layout, node_name},
    machine,
    network::{network, node_address, node_pod_cidr},
    process::{self, Daemons, POLL_INTERVAL, command, run},
};

/// Timeout for the node's network interface to appear.
const INTERFACE_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for containerd to start on a busy machine.
const CONTAINERD_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for kube-apiserver to start.
const API_TIMEOUT: Duration = Duration::from_secs(300);

/// Runs node `number` of the Kubernetes instance in `root`, until one of its components exits.
pub fn run_node(root: &Path, number: usize) -> Result<()> {
    let layout = Layout::new(root)?;
    let node_count = layout.instance()?.node_count;
    machine::isolate_as_machine(&layout, &node_name(number))?;
    // Traffic between pods on the node's bridge must pass kube-proxy's rules.
    machine::enable_sysctl(network().bridge_filter_sysctl)?;
    machine::protect_host_sysctls()?;
    mount_kubelet_folders(&layout, number)?;

    let mut daemons = Daemons::new(layout.logs_folder());
    configure_network(number, node_count)?;
    start_containerd(&layout, number, &mut daemons)?;

    let api_ready_marker = layout.api_ready_marker();
    process::wait_for("kube-apiserver", API_TIMEOUT, || {
        daemons.check_all_alive()?;
        Ok(api_ready_marker.exists().then_some(()))
    })?;
    start_kubelet_and_proxy(&layout, number, &mut daemons)?;

    loop {
        daemons.check_all_alive()?;
        thread::sleep(POLL_INTERVAL);
    }
}

/// Provides the fixed paths that kubelet writes to regardless of its root directory. `/var/lib/kubelet` is mounted from
/// the node's disk, because kubelet needs its files after a restart.
fn mount_kubelet_folders(layout: &Layout, number: usize) -> Result<()> {
    let persistent_folder = layout.node(number).join("kubelet-lib");
    fs::create_dir_all("/var/lib/kubelet")?;
    fs::create_dir_all("/var/log/containers")?;
    run(
        "mount",
        &[
            "--bind",
            &persistent_folder.to_string_lossy(),
            "/var/lib/kubelet",
        ],
    )?;
    Ok(())
}

/// Waits for the node's network interface, then sets its address and the routes to the pods of other nodes.
fn configure_network(number: usize, node_count: usize) -> Result<()> {
    process::wait_for("the link to the other nodes", INTERFACE_TIMEOUT, || {
        let devices = fs::read_to_string("/proc/self/net/dev")?;
        Ok(devices.contains("eth0:").then_some(()))
    })?;

    let address = format!("{}/{}", node_address(number), network().prefix_length);
    run("ip", &["addr", "add", &address, "dev", "eth0"])?;
    run("ip", &["link", "set", "eth0", "up"])?;
    // Some components require a default route.
    run(
        "ip",
        &["route", "add", "default", "via", network().blackhole],
    )?;
    for other_node in (1..=node_count).filter(|&other_node| other_node != number) {
        run(
            "ip",
            &[
                "route",
                "add",
                &node_pod_cidr(other_node),
                "via",
                &node_address(other_node),
            ],
        )?;
    }
    Ok(())
}

/// Starts containerd and loads the images that every node has.
fn start_containerd(layout: &Layout, number: usize, daemons: &mut Daemons) -> Result<()> {
    let name = format!("{}-containerd", node_name(number));
    let config = layout.node(number).join("containerd.toml");
    let mut containerd = command("containerd");
    containerd.arg("--config").arg(config);
    daemons.spawn(&name, containerd)?;

    let socket = layout.containerd_socket(number);
    process::wait_for("containerd", CONTAINERD_TIMEOUT, || {
        daemons.check_all_alive()?;
        Ok(UnixStream::connect(&socket).is_ok().then_some(()))
    })?;

    let mut images: Vec<PathBuf> = fs::read_dir(layout.images_folder())?
        .map(|entry| Ok(entry?.path()))
        .collect::<Result<_>>()?;
    images.sort();
    for image in images {
        import(layout, number, &image)?;
    }
    Ok(())
}

/// Loads an image into one node.
pub fn import(layout: &Layout, number: usize, image: &Path) -> Result<()> {
    let socket = layout.containerd_socket(number).display().to_string();
    let image = image.display().to_string();
    let arguments = [
        "--address",
        &socket,
        "--namespace",
        "k8s.io",
        "images",
        "import",
        &image,
    ];
    run("ctr", &arguments)
        .with_context(|| format!("could not load {image} into {}", node_name(number)))?;
    Ok(())
}

fn start_kubelet_and_proxy(layout: &Layout, number: usize, daemons: &mut Daemons) -> Result<()> {
    let name = node_name(number);
    let mut kubelet = command(layout.program("kubelet"));
    kubelet.args(config::kubelet_arguments(layout, number));
    daemons.spawn(&format!("{name}-kubelet"), kubelet)?;

    let mut proxy = command(layout.program("kube-proxy"));
    let file = layout.node(number).join("kube-proxy.yaml");
    proxy.arg(format!("--config={}", file.display()));
    daemons.spawn(&format!("{name}-kube-proxy"), proxy)?;
    Ok(())
}
