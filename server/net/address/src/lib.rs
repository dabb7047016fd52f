//! URLs as etcd parses them, and connections to them.
//!
//! Owns: the rules of Go's `net/url`, by which etcd parses flags, config files and member URLs. With the feature
//! `dial`, also name resolution and connections over TCP, unix sockets or an HTTP proxy. Most libraries follow the rules
//! of browsers, which differ: they treat `http://127.1` as an address, drop default ports, and reject IPv6 zones.
//!
//! Must never know: which flags exist, TLS, or the protocol on a connection.
//!
//! Start reading in `url.rs`.

#![cfg_attr(test, allow(clippy::unwrap_used))]

#[cfg(feature = "dial")]
mod dial;
mod no_proxy;
#[cfg(feature = "dial")]
mod proxy;
mod url;

#[cfg(feature = "dial")]
pub use dial::{
    Connector, DialOptions, Stream, request_uri, resolve, server_name, set_host_header,
};
pub use no_proxy::bypasses_proxy;
#[cfg(feature = "dial")]
pub use proxy::Proxies;
pub use url::{BadUrl, Url, split_host_port};
