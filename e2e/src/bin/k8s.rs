//! The command line behind `make k8s-up`, which runs a real Kubernetes on this machine. Tests use the library instead.

use std::{
    ffi::OsString,
    path::{Path, PathBuf},
    process::ExitCode,
};

use anyhow::{Context, Result};
use clap::{Parser, Subcommand};
use e2e::k8s::{self, Image, Kubernetes, Options, Store};

/// Starts, uses and ends a Kubernetes in namespaces of its own.
#[derive(Parser)]
#[command(name = "k8s", version)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Start one and wait until it is ready.
    Up {
        /// One or three.
        #[arg(long, default_value_t = 3)]
        nodes: usize,
        /// What kube-apiserver keeps its objects in.
        #[arg(long, value_enum, default_value = "cairn")]
        store: Store,
    },
    /// End it and remove all of it.
    Down,
    /// Run kubectl inside of it.
    #[command(disable_help_flag = true)]
    Kubectl {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<OsString>,
    },
    /// Run helm inside of it.
    #[command(disable_help_flag = true)]
    Helm {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<OsString>,
    },
    /// Run etcdctl inside of it.
    #[command(disable_help_flag = true)]
    Etcdctl {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<OsString>,
    },
    /// Run any program of this machine inside of it: its services and their names are reachable.
    Exec {
        #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
        program: Vec<OsString>,
    },
    /// Load image archives into every node.
    Load {
        #[arg(required = true)]
        archives: Vec<PathBuf>,
    },
    /// End a node as a power failure does.
    Crash {
        /// Its number, from one.
        node: usize,
    },
    /// Start a node again that crashed.
    Return {
        /// Its number, from one.
        node: usize,
    },
    /// Make the image archives of what is built, in the given folder.
    Images {
        /// Where to put them.
        folder: PathBuf,
        /// Only these: cairn, cairn-operator, tools.
        only: Vec<String>,
    },
    /// Build the pinned helm, and print its path.
    BuildHelm,
    // The hidden commands are the internal processes of a running Kubernetes: its supervisor, the init processes of the
    // control plane and of each node, and the volume recycler. This program starts them by running itself.
    #[command(hide = true)]
    Supervise {
        #[arg(long)]
        dir: PathBuf,
        #[arg(long)]
        nodes: usize,
        #[arg(long, value_enum)]
        store: Store,
        #[arg(long)]
        logs: PathBuf,
        #[arg(long)]
        lock: Option<PathBuf>,
    },
    #[command(hide = true)]
    Control {
        #[arg(long)]
        dir: PathBuf,
    },
    #[command(hide = true)]
    Node {
        #[arg(long)]
        dir: PathBuf,
        #[arg(long)]
        number: usize,
    },
    #[command(hide = true)]
    Recycle {
        #[arg(long)]
        dir: PathBuf,
    },
}

fn main() -> ExitCode {
    match run(Arguments::parse().command) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("k8s: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(command: Command) -> Result<()> {
    match command {
        Command::Up { nodes, store } => k8s::up(nodes, store),
        Command::Down => k8s::down(),
        Command::Kubectl { arguments } => exec_in_kubernetes("kubectl", &arguments),
        Command::Helm { arguments } => exec_in_kubernetes("helm", &arguments),
        Command::Etcdctl { arguments } => exec_in_kubernetes("etcdctl", &arguments),
        Command::Exec { program } => exec_command_line(&program),
        Command::Load { archives } => load_image_archives(&archives),
        Command::Crash { node } => Kubernetes::attach()?.crash_node(node),
        Command::Return { node } => Kubernetes::attach()?.restart_node(node),
        Command::Images { folder, only } => write_images(&folder, &only),
        Command::BuildHelm => build_helm(),
        Command::Supervise {
            dir,
            nodes,
            store,
            logs,
            lock,
        } => k8s::supervise(&Options {
            dir,
            nodes,
            store,
            logs,
            lock,
        }),
        Command::Control { dir } => k8s::run_control_plane(&dir),
        Command::Node { dir, number } => k8s::run_node(&dir, number),
        Command::Recycle { dir } => k8s::recycle_volumes(&dir),
    }
}

/// Replaces this process with `program`, inside the running Kubernetes. Returns only on failure.
fn exec_in_kubernetes(program: &str, arguments: &[OsString]) -> Result<()> {
    let kubernetes = Kubernetes::attach()?;
    let mut command = kubernetes.user_command(program);
    command.args(arguments);
    Err(kubernetes.become_program(command))
}

/// Like [`exec_in_kubernetes`], for a command line whose first word is the program.
fn exec_command_line(command_line: &[OsString]) -> Result<()> {
    let kubernetes = Kubernetes::attach()?;
    let (program, arguments) = command_line.split_first().context("no program was given")?;
    let mut command = kubernetes.user_command(program);
    command.args(arguments);
    Err(kubernetes.become_program(command))
}

fn build_helm() -> Result<()> {
    let mut tools = std::process::Command::new(e2e::root().join(".ci/tools"));
    tools.env("CARGO_TARGET_DIR", e2e::target_folder().join(".."));
    anyhow::ensure!(tools.arg("helm").status()?.success(), "helm does not build");
    println!("{}", e2e::tool("helm").display());
    Ok(())
}

fn load_image_archives(archives: &[PathBuf]) -> Result<()> {
    let kubernetes = Kubernetes::attach()?;
    for archive in archives {
        kubernetes.load_archive(archive)?;
        println!("{} is in every node", archive.display());
    }
    Ok(())
}

/// Writes the image archives into `folder`: those named in `only`, or all if `only` is empty.
fn write_images(folder: &Path, only: &[String]) -> Result<()> {
    let programs_folder = e2e::programs_folder();
    let builders: [(&str, &dyn Fn() -> Result<Image>); 3] = [
        ("cairn", &|| {
            k8s::cairn_image(&programs_folder.join("cairn"))
        }),
        ("cairn-operator", &|| {
            k8s::operator_image(&programs_folder.join("cairn-operator"))
        }),
        ("tools", &|| k8s::tools_image(&e2e::tool("etcdctl"))),
    ];
    for (name, build) in builders {
        if !only.is_empty() && !only.iter().any(|selected| selected == name) {
            continue;
        }
        let image = build()?;
        let path = folder.join(format!("{name}.tar"));
        image.write(&path)?;
        println!("{}  {}", image.reference(), path.display());
    }
    Ok(())
}
