//! Tests `cairn mcp` in front of Cairn and of real etcd. Most tests use the minimal client in `harness.rs`.
//! `clients.rs` and `conformance.rs` use the MCP project's own clients.

mod clients;
mod conformance;
mod failover;
mod faults;
mod guards;
mod harness;
mod identity;
mod jobs;
mod limited;
mod local;
mod oauth;
mod recorder;
mod secret;
mod stdio;
pub(crate) mod store;
mod survey;
mod tools;
mod waiting;

pub(crate) use harness::wait_until;
