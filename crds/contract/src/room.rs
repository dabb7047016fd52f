//! Disk space that a member needs to receive a snapshot. The server, the operator and the documentation use these formulas.
//!
//! The factors are rounded measurements, in multiples of `dbSize`, on incompressible data. The storage engine takes 1.05
//! times `dbSize` with values of 1 KiB and more. It takes 2.1 to 2.6 times with values of 200 bytes, because it stores
//! values below 1 KiB twice. A received database file takes 1.0 to 1.3 times, because its pages are not full. During
//! the installation the disk holds the old engine, the new one, and the database file if one was sent.

/// Size of the storage engine's files as a multiple of `dbSize`. If a new engine needs more and fills the disk, the
/// process exits, and the next start removes the old engine first.
const ENGINE_FACTOR: u64 = 2;
/// Size of a received database file as a multiple of `dbSize`.
const FILE_FACTOR: u64 = 1;
/// Space for the write-ahead log, the ballast file, and the free space below which a member refuses writes.
const OVERHEAD_BYTES: u64 = 512 << 20;
/// A received engine needs a reserve of its size divided by this: for its log, and for its first compactions.
const RESERVE_DIVISOR: u64 = 10;

/// How a member receives the state of another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transfer {
    /// As etcd's database file, from which it builds an engine. etcd sends this.
    Database,
    /// As the files of an engine, which are used as they are.
    EngineFiles,
}

/// Free space, in bytes, that is needed to install a received database of `bytes`. The file itself is not counted.
pub fn free_bytes_to_install(bytes: u64) -> u64 {
    bytes.saturating_mul(ENGINE_FACTOR)
}

/// Free space, in bytes, that is needed to receive `bytes` of an engine's files.
pub fn free_bytes_for_engine_files(bytes: u64) -> u64 {
    bytes.saturating_add(bytes / RESERVE_DIVISOR)
}

/// Free space, in bytes, that a member needs to receive a snapshot. Its own `dbSize` and engine size serve as the
/// estimate, because the sender has the same data.
pub fn free_bytes_to_receive(database_bytes: u64, engine_bytes: u64, transfer: Transfer) -> u64 {
    match transfer {
        Transfer::Database => database_bytes
            .saturating_mul(FILE_FACTOR)
            .saturating_add(free_bytes_to_install(database_bytes)),
        Transfer::EngineFiles => free_bytes_for_engine_files(engine_bytes),
    }
}

/// Smallest disk, in bytes, on which a member with a `dbSize` of `bytes` can receive the files of an engine.
pub fn min_disk_bytes(bytes: u64) -> u64 {
    // The old engine and the new one are on the disk at the same time.
    bytes
        .saturating_mul(2 * ENGINE_FACTOR)
        .saturating_add(OVERHEAD_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn a_disk_of_this_size_can_install_a_snapshot() {
        let disk = min_disk_bytes(GIB);
        assert_eq!(disk, 4 * GIB + OVERHEAD_BYTES);
        let engine_bytes = GIB * ENGINE_FACTOR;
        assert!(
            disk - engine_bytes > free_bytes_to_receive(GIB, engine_bytes, Transfer::EngineFiles)
        );
        assert_eq!(min_disk_bytes(0), OVERHEAD_BYTES);
        assert_eq!(min_disk_bytes(u64::MAX), u64::MAX);
        for transfer in [Transfer::Database, Transfer::EngineFiles] {
            assert_eq!(
                free_bytes_to_receive(u64::MAX, u64::MAX, transfer),
                u64::MAX
            );
        }
    }

    #[test]
    fn files_of_an_engine_need_less_than_a_database() {
        // With values of 1 KiB and more, the engine takes 1.05 times `dbSize`, or below 1.2 times with a 10 % reserve.
        let engine_bytes = GIB + GIB / 20;
        assert!(free_bytes_to_receive(GIB, engine_bytes, Transfer::EngineFiles) < GIB + GIB / 5);
        // A database needs 1 GiB for the received file, and 2 GiB for the engine that is built from it.
        assert_eq!(
            free_bytes_to_receive(GIB, engine_bytes, Transfer::Database),
            3 * GIB
        );
    }
}
