//! Data survives crashes, power cuts and failing disks, in formats that etcd reads too.

pub(crate) mod bolt;
pub(crate) mod crash;
pub(crate) mod damage;
pub(crate) mod disk;
pub(crate) mod large_writes;
pub(crate) mod power;
pub(crate) mod power_transfers;
pub(crate) mod snapshots;
pub(crate) mod wal;
