//! Discovers a cluster's initial members when the flags do not list them.
//!
//! Owns: DNS SRV records, as etcd interprets them for members and for clients; and etcd's v3 discovery, a registry of
//! keys in another cluster.
//!
//! Must never know: flags, the data directory, or anything about a cluster besides names and URLs.
//!
//! Start reading in `srv.rs` and `registry.rs`.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod client;
mod registry;
mod srv;
mod urls;

pub use registry::{Error, Options, join};
pub use srv::{Clients, LookupError, Record, Resolver, Servers};
pub use urls::resolve_urls;
