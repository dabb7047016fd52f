//! Tests of the client API, most of them in comparison with real etcd: requests, responses, errors and limits.

pub(crate) mod compaction;
pub(crate) mod differential;
pub(crate) mod etcdctl;
pub(crate) mod hash;
pub(crate) mod http2;
pub(crate) mod large_lists;
pub(crate) mod limits;
pub(crate) mod locks;
pub(crate) mod protos;
pub(crate) mod quota;
pub(crate) mod range_stream;
pub(crate) mod rest;
