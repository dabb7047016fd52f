//! `cairn mcp` against Cairn and real etcd. `harness.rs` has the client that most tests use; `clients.rs` and
//! `conformance.rs` use those of the MCP project.

mod clients;
mod conformance;
mod failover;
mod faults;
mod guards;
mod harness;
mod identity;
mod limited;
mod oauth;
mod recorder;
mod stdio;
mod store;
mod tools;
mod waiting;

pub(crate) use harness::until;
