//! A real Kubernetes on this machine, for tests and for development.
//! Each one, with its control plane and its nodes, is called an instance.
//!
//! `.ci/tools` builds it from Go modules. `api` is a standalone kube-apiserver, and `cluster` is the handle for tests.
//! `supervise` is the only process outside the Linux namespaces: it creates the instance's folder and control groups,
//! starts the rest and cleans up. Inside, `control` is the init process of the control plane and `node` that of each
//! node. `config`, `certs` and `layout` define the files, and `images` builds the images for pods. `vendors` has the
//! admission rules of the clouds. Start reading in `supervise`.
//!
//! No packet leaves the instance: its Linux namespaces have no link to the host's network.

mod api;
mod certs;
mod cgroups;
mod cluster;
mod config;
mod control;
pub(crate) mod elf;
mod images;
mod layout;
mod machine;
mod network;
mod node;
mod process;
mod recycle;
mod supervise;
pub mod vendors;

pub use api::ApiServer;
pub use cluster::{Kubernetes, Output};
pub use control::run_control_plane;
pub use images::{Entry, Image, cairn_image, operator_image, tools_image};
pub use layout::{Layout, Store};
pub use machine::HOST_SYSCTLS;
pub use network::CONTROL_PLANE_IP;
pub use node::run_node;
pub use recycle::recycle_volumes;
pub use supervise::{Options, down, supervise, up};
