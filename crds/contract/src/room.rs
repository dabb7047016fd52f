//! Disk space that a member needs to receive a snapshot. The server, the operator and the documentation use these formulas.
//!
//! Measured as multiples of `dbSize`, with values that do not compress: an engine takes 1.05 with values of 1 KiB and more,
//! and 2.1 to 2.6 with values of 200 bytes, because it stores values below 1 KiB twice. A received database takes 1.0 to
//! 1.3, because its pages are not full. During the installation the disk holds the old engine and the new one, and the
//! database if one was sent.

/// Size of an engine as a multiple of its database. If an engine needs more and the disk is full, the process ends. The
/// next start then removes the old engine first.
const ENGINE: u64 = 2;
/// Size of the received file as a multiple of the database.
const FILE: u64 = 1;
/// Space for the log, the ballast, and the free space below which a member refuses writes.
const OVERHEAD_BYTES: u64 = 512 << 20;
/// A received engine needs a tenth more than its files: for its log, and for its first compactions.
const RESERVE: u64 = 10;

/// How a member receives the state of another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transfer {
    /// As etcd's database file, from which it builds an engine. etcd and earlier versions of Cairn send this.
    Database,
    /// As the files of an engine, which are used as they are.
    EngineFiles,
}

/// Free space, in bytes, that is needed to install a received database of `bytes`. The file itself is not counted.
pub fn to_install(bytes: u64) -> u64 {
    bytes.saturating_mul(ENGINE)
}

/// Free space, in bytes, that is needed to receive `bytes` of an engine's files.
pub fn for_files(bytes: u64) -> u64 {
    bytes.saturating_add(bytes / RESERVE)
}

/// Free space, in bytes, that a member needs to receive a snapshot, given its `dbSize` and the size of its engine. The
/// others have the same data.
pub fn to_receive(database: u64, engine: u64, transfer: Transfer) -> u64 {
    match transfer {
        Transfer::Database => database
            .saturating_mul(FILE)
            .saturating_add(to_install(database)),
        Transfer::EngineFiles => for_files(engine),
    }
}

/// Smallest disk, in bytes, on which a member with a `dbSize` of `bytes` can receive a snapshot, whatever its values are.
pub fn of_disk(bytes: u64, transfer: Transfer) -> u64 {
    let parts = match transfer {
        Transfer::Database => 2 * ENGINE + FILE,
        Transfer::EngineFiles => 2 * ENGINE,
    };
    bytes.saturating_mul(parts).saturating_add(OVERHEAD_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn a_disk_of_this_size_can_install_a_snapshot() {
        for (transfer, parts) in [(Transfer::Database, 5), (Transfer::EngineFiles, 4)] {
            let disk = of_disk(GIB, transfer);
            assert_eq!(disk, parts * GIB + OVERHEAD_BYTES);
            let engine = GIB * ENGINE;
            assert!(disk - engine > to_receive(GIB, engine, transfer));
            assert_eq!(of_disk(0, transfer), OVERHEAD_BYTES);
            assert_eq!(of_disk(u64::MAX, transfer), u64::MAX);
            assert_eq!(to_receive(u64::MAX, u64::MAX, transfer), u64::MAX);
        }
    }

    #[test]
    fn files_of_an_engine_need_less_than_a_database() {
        // Values of 1 KiB and more.
        let engine = GIB + GIB / 20;
        assert!(to_receive(GIB, engine, Transfer::EngineFiles) < GIB + GIB / 5);
        assert_eq!(to_receive(GIB, engine, Transfer::Database), 3 * GIB);
    }
}
