//! A standalone kube-apiserver on loopback, without nodes, controllers or Linux namespaces. Tests use it to check how
//! it works with its store.

use std::{
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::Result;

use crate::{
    k8s::{certs, config, layout::Layout},
    process::Process,
    server::free_port,
};

const PROGRAM: &str = "kube-apiserver";

/// A running kube-apiserver. Dropping it kills the process.
pub struct ApiServer {
    process: Process,
    layout: Layout,
    url: String,
}

impl ApiServer {
    /// Starts kube-apiserver, and does not wait. Certificates in `folder` from an earlier start are reused.
    /// `etcd_urls` are the client URLs of the members in which it keeps its objects.
    pub fn start(folder: &Path, etcd_urls: &[&str], flags: &[&str]) -> Result<Self> {
        Self::start_with(folder, etcd_urls, flags, Command::new)
    }

    /// Like [`ApiServer::start`]. `launch` makes the command for the program, such as one that enters a namespace.
    pub fn start_with(
        folder: &Path,
        etcd_urls: &[&str],
        flags: &[&str],
        launch: impl FnOnce(PathBuf) -> Command,
    ) -> Result<Self> {
        let layout = Layout::new(folder)?;
        if !layout.program(PROGRAM).exists() {
            fs::create_dir_all(layout.path("bin"))?;
            fs::create_dir_all(layout.path("pki"))?;
            // One binary contains all of Kubernetes. Its name selects the component.
            symlink(config::kubernetes_binary()?, layout.program(PROGRAM))?;
            let node_count = 0;
            certs::write(&layout, node_count)?;
        }

        let port = free_port();
        let url = format!("https://127.0.0.1:{port}");
        let admin_kubeconfig = config::kubeconfig(&layout, "admin", &url)?;
        fs::write(layout.kubeconfig(), admin_kubeconfig)?;
        let mut arguments =
            config::apiserver_arguments(&layout, &etcd_urls.join(","), ("127.0.0.1", port));
        // No client discovers this server through its Endpoints, and its writes to them would disturb the test.
        arguments.push("--endpoint-reconciler-type=none".to_owned());
        arguments.extend(flags.iter().map(|&flag| flag.to_owned()));

        let command = launch(layout.program(PROGRAM));
        let log = folder.join("kube-apiserver.log");
        Ok(Self {
            process: Process::spawn(command, &log, &arguments, &[]),
            layout,
            url,
        })
    }

    /// The URL of its API.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// The administrator's kubeconfig.
    pub fn kubeconfig(&self) -> PathBuf {
        self.layout.kubeconfig()
    }

    /// The output of kube-apiserver since its start.
    pub fn log(&self) -> String {
        self.process.log()
    }

    /// Whether kube-apiserver is still running.
    pub fn is_running(&mut self) -> bool {
        self.process.is_running()
    }
}
