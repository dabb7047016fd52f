//! Whole nodes, joined by a network and on disks that both live in memory.

mod boundary;
mod chaos;
mod cluster;
mod disk;
mod election;
mod log;
mod membership;
mod reads;
mod replication;
mod snapshots;

/// The driver lives on a thread of its own, which is started with it.
#[test]
fn driver_is_send() {
    fn check<T: Send>() {}
    check::<crate::Driver>();
}
