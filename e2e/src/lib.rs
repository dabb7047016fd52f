//! End-to-end tests against real etcd and on real Kubernetes, and their shared helpers:
//!
//! - [`Server`] runs one Cairn or etcd member. [`Process`] runs any program, such as a `cairn` that may fail to start.
//! - [`load::Load`] runs clients and checks their responses.
//! - [`failpoints`] crashes a member at a chosen step, and [`powerfs::PowerFs`] simulates power cuts.
//! - [`availability`] gives members lasting faults, and shows what a real client sees of them.
//! - [`population`] gives thousands of processes to Cairn and to etcd.
//! - [`migration::Migration`] moves a running etcd to Cairn.
//! - [`sites::Site`] is a primary or its standby, and a [`Link`] the long way between them.
//! - [`k8s`] runs a Kubernetes, and [`Helm`] renders charts.
//! - [`suite::Suite`] runs etcd's own tests, and [`etcd_metrics`] lists its metrics.
//! - [`Collector`] receives traces, and [`pages`] extracts commands from the docs.
//!
//! Only tests may depend on this crate. Start reading in `tests/project/direction.rs`, which lists the crates and their
//! allowed dependencies, then `tests/api/differential.rs`. The Go helpers are in `waltool/`, `bolttool/`, `certtool/`,
//! `kubeload/` and `prototool/`. Go modules pin the external programs: `go.mod` pins etcd and its tools, `k8s/go.mod`
//! Kubernetes and helm, `suite/go.mod` etcd's tests, and `s3/go.mod` an S3 server.

// This crate only supports tests, so a step that fails may panic: that fails the test.
#![allow(clippy::unwrap_used)]

pub mod availability;
mod certificates;
pub mod client;
mod clock;
mod collector;
mod dns;
pub mod etcd_metrics;
pub mod etcdctl;
pub mod failpoints;
#[path = "../../server/net/tls/src/tests/forge.rs"]
pub mod forge;
mod helm;
pub mod http;
mod http_proxy;
pub mod k8s;
mod link;
pub mod load;
pub mod migration;
pub mod pages;
pub mod population;
pub mod powerfs;
pub mod previous;
pub mod process;
mod server;
pub mod sites;
pub mod suite;
mod tools;
mod volume;

pub use certificates::{Authority, CertificateSpec, CertificateVariant, KeyFiles, pem, replace};
pub use clock::Clock;
pub use collector::Collector;
pub use dns::NameServer;
pub use etcdctl::Etcdctl;
pub use helm::{Helm, HelmOutput, root};
pub use http_proxy::HttpProxy;
pub use link::Link;
pub use process::Process;
pub use server::{Kind, Member, Server, free_port, program, programs_folder, target_folder};
pub use tools::{etcd_file, tool};
pub use volume::Volume;

/// Reads a numeric test setting, such as `CAIRN_SEED`, from the environment.
///
/// # Panics
/// If it is not a number.
pub fn setting(name: &str, default: u64) -> u64 {
    let text = std::env::var(name).ok();
    text.map_or(default, |text| text.parse().unwrap())
}
