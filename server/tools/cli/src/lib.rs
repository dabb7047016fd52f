//! The sub-commands of `cairn`, except `backup`.
//!
//! Owns: what each command does with its parsed flags, its output and its exit code.
//!
//! Must never know: how flags are parsed (`config`), or a running member's insides.
//!
//! Each command's module has its entry point in the function `start`.

pub mod admin;
pub mod check;
pub mod export;
pub mod grpc_proxy;
pub mod inspect;
pub mod keys;
mod local_store;
pub mod mcp_server;
pub mod migrate;
mod proxy_loop;
pub mod snapshot;
mod srv;
pub mod standby;
mod table;
pub mod tcp_gateway;
pub mod usage;
