//! The sub-commands that stand for tools of etcd, compared with those tools.

pub(crate) mod grpc_proxy;
pub(crate) mod key_commands;
pub(crate) mod snapshot_files;
pub(crate) mod tcp_gateway;
