//! The sub-commands of `cairn`, except `backup`.
//!
//! Owns: the choice of the command (`command_line.rs`), and each command's flags, work, output and exit code.
//!
//! Must never know: a running member's insides.
//!
//! Each command's module has its entry point in the function `start`, and its flags in `grammar.rs`.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod admin;
pub mod check;
mod command_line;
pub mod export;
pub mod grpc_proxy;
pub mod inspect;
pub mod keys;
mod local_store;
pub mod mcp_server;
pub mod migrate;
mod offline;
mod proxy_loop;
mod secret;
pub mod snapshot;
mod srv;
pub mod standby;
mod table;
pub mod tcp_gateway;
pub mod usage;

pub use command_line::{Command, help, parse};
pub use syntax::Error;
