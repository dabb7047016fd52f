//! Tests of the sub-commands that replace etcd's tools, in comparison with those tools.

pub(crate) mod grpc_proxy;
pub(crate) mod key_commands;
pub(crate) mod snapshot_files;
pub(crate) mod tcp_gateway;
