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
    k8s::{
        binaries, certs, config,
        layout::{Layout, Store},
    },
    process::Process,
    server::free_port,
};

const PROGRAM: &str = "kube-apiserver";

/// A running kube-apiserver. Dropping it kills the process.
pub struct ApiServer {
    process: Process,
    layout: Layout,
}

impl ApiServer {
    /// Builds and starts kube-apiserver, and does not wait. `folder` may be new or used. `stores` are the client URLs
    /// of the store's members.
    pub fn start(folder: &Path, stores: &[&str], flags: &[&str]) -> Result<Self> {
        binaries::kubernetes(Store::Cairn)?;
        let layout = Layout::new(folder)?;
        if !layout.program(PROGRAM).exists() {
            fs::create_dir_all(layout.path("bin"))?;
            fs::create_dir_all(layout.path("pki"))?;
            // One binary contains all of Kubernetes. Its name selects the component.
            symlink(binaries::node()?, layout.program(PROGRAM))?;
            certs::write(&layout, 0)?;
        }

        let port = free_port();
        let server = format!("https://127.0.0.1:{port}");
        let admin = config::kubeconfig(&layout, "admin", &server)?;
        fs::write(layout.kubeconfig(), admin)?;
        let mut arguments = config::apiserver(&layout, &stores.join(","), ("127.0.0.1", port));
        // No client needs to discover it, and its writes of its own endpoints would disturb the test.
        arguments.push("--endpoint-reconciler-type=none".to_owned());
        arguments.extend(flags.iter().map(|&flag| flag.to_owned()));

        let command = Command::new(layout.program(PROGRAM));
        let log = folder.join("kube-apiserver.log");
        Ok(Self {
            process: Process::spawn(command, &log, &arguments, &[]),
            layout,
        })
    }

    /// The administrator's kubeconfig.
    pub fn kubeconfig(&self) -> PathBuf {
        self.layout.kubeconfig()
    }

    /// What it logged since its start.
    pub fn log(&self) -> String {
        self.process.log()
    }

    /// Whether it runs.
    pub fn is_running(&mut self) -> bool {
        self.process.is_running()
    }
}
