//! `cairn mcp`: a Model Context Protocol server on top of etcd's gRPC API. Its tools offer claims (locks with a time to
//! live), a work queue, conditional writes, service discovery, and a view of the store's size and history.
//!
//! Owns: the tools and their errors, the key layout below the prefix, handles, idempotency records, the identity of a
//! request, its OAuth metadata, and both transports.
//!
//! Must never know: flags, how connections are made or accepted, or whether the store is Cairn or etcd. No answer
//! depends on what the process remembers, so any instance answers any call.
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
mod expiry;
mod handle;
mod holding;
mod http;
mod identity;
mod layout;
mod limits;
mod monitoring;
mod oauth;
mod page;
mod parsers;
mod queue;
mod record;
mod record_lease;
mod roles;
mod server;
mod stdio;
#[cfg(test)]
mod tests;
mod tools;
mod txn;
mod watch;

pub use expiry::Retention;
pub use identity::{Required, parse_bearer};
pub use oauth::OAuth;
pub use parsers::check_parsers;
pub use server::{Options, Server};

pub use self::http::{HttpOptions, PATH};
