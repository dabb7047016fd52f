//! Clusters of Cairn, also mixed with etcd: bootstrap, membership, catch-up, and changes of version.

pub(crate) mod catch_up;
pub(crate) mod corruption;
pub(crate) mod discovery;
pub(crate) mod downgrade;
pub(crate) mod explorer;
pub(crate) mod force_new_cluster;
pub(crate) mod lag;
pub(crate) mod membership;
pub(crate) mod migrate;
pub(crate) mod migration;
pub(crate) mod populations;
pub(crate) mod standby;
pub(crate) mod systemd;
pub(crate) mod takeover;
pub(crate) mod twin;
pub(crate) mod unhealthy;
pub(crate) mod upgrade;
