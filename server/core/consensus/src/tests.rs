//! Tests of whole nodes, with a network and disks that are simulated in memory.

mod boundary;
mod chaos;
mod cluster;
mod disk;
mod election;
mod failover;
mod log;
mod membership;
mod reads;
mod replication;
mod snapshots;
mod stalls;

/// The server moves the driver to the raft thread, so it must be `Send`.
#[test]
fn driver_is_send() {
    fn check<T: Send>() {}
    check::<crate::Driver>();
}
