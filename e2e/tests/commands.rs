//! Tests of the sub-commands. Those that replace etcd's tools are compared with these.

pub(crate) mod console;
pub(crate) mod grpc_proxy;
pub(crate) mod inspect;
pub(crate) mod key_commands;
pub(crate) mod snapshot_files;
pub(crate) mod tcp_gateway;
