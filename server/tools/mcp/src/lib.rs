//! `cairn mcp`: a Model Context Protocol server on top of etcd's gRPC API. Its tools offer claims (locks with a time to
//! live), conditional writes and service discovery.
//!
//! Owns: the tools and their errors, the key layout below the prefix, handles, idempotency records, the identity of a
//! request, its OAuth metadata, and both transports.
//!
//! Must never know: flags, how connections are made or accepted, or whether the store is Cairn or etcd. It keeps
//! nothing between calls but connections, auth tokens and unfinished cleanups, so any instance answers any call.
//!
//! Start reading in `tools/claims.rs`, then `change.rs` and `watch.rs`.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod arguments;
mod batch;
mod call;
mod cancellation;
mod change;
mod cleanup;
mod entry;
mod error;
mod handle;
mod http;
mod identity;
mod layout;
mod limits;
mod oauth;
mod page;
mod parsers;
mod record;
mod record_lease;
mod server;
mod stdio;
mod store;
#[cfg(test)]
mod tests;
mod tools;
mod txn;
mod watch;

pub use identity::Required;
pub use oauth::OAuth;
pub use parsers::check_parsers;
pub use server::{Options, Server};
pub use store::{Login, Store};

pub use self::http::{HttpOptions, PATH};
