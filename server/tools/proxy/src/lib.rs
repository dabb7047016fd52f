//! Proxies between clients and members.
//!
//! Owns: etcd's TCP gateway, which forwards each connection to one member without inspecting it; and etcd's gRPC proxy,
//! which caches reads and coalesces watches and lease renewals.
//!
//! Must never know: flags, DNS records, or how a client's connection is accepted.
//!
//! Start reading in `tcp.rs`, then `pick.rs`; and in `grpc.rs`, then `grpc/call.rs`.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod grpc;
mod pick;
mod tcp;
#[cfg(test)]
mod tests;

pub use grpc::{AdvertiseOptions, BadEndpoint, GrpcOptions, GrpcProxy, MemberOptions};
pub use pick::Endpoint;
pub use tcp::{Options, TcpGateway};
