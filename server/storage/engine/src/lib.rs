//! RocksDB behind [`mvcc::Engine`]. The only crate of the tree that links C++.
//!
//! Owns: how rows are stored on disk, and all tuning of RocksDB. On disk it is a folder (`member/engine` of a data
//! directory):
//!
//! ```text
//! CAIRN_OWNER         the member and cluster that own this state
//! CURRENT             the name of the database folder in use, 16 hex digits
//! 0000000000000000/   a RocksDB database, one column family for each mvcc::Family
//! 0000000000000000/CAIRN_FORMAT   the version of the layout of families and rows
//! ```
//!
//! With the pointer `CURRENT`, a database can be built beside the one in use and replace it with one rename
//! ([`RocksEngine::build`], [`RocksEngine::make_current`]). A database that the pointer does not name is removed when
//! its last reader is dropped, or by the next start.
//!
//! RocksDB runs without its own write-ahead log and with atomic flush. So a crash loses only whole batches from the
//! end, and the raft log replays them. Only this crate may flush RocksDB, and always all families: flushing a single
//! family would not be atomic with the rest.
//!
//! Must never know: what a row means, raft, sockets, flags.
//!
//! Start reading in `rocks.rs`. `queue.rs` follows a batch into RocksDB, and `backlog.rs` slows writes down.
//! `layout.rs` manages the folder, `manifest.rs` repairs it after a power cut, `files.rs` makes the checkpoints that
//! move an engine to another member, and `trash.rs` deletes files. `gaps.rs` keeps deleted rows from slowing scans
//! down, `parts.rs` writes a batch that is larger than the memory, `runs.rs` writes the files of an import, and
//! `full_disk.rs` waits for space.
//! The test in `cost.rs` checks how much work each kind of request causes.

mod backlog;
#[cfg(test)]
mod cost;
mod cursor;
mod deletions;
mod fault;
mod files;
mod full_disk;
mod gaps;
mod layout;
mod manifest;
mod options;
mod parts;
mod queue;
mod rocks;
mod runs;
mod snapshot;
mod trash;
mod worker;

pub use fault::fault_of;
pub use files::{Checkpoint, complete_checkpoint, is_checkpoint_file};
pub use layout::{
    FORMAT_VERSION, OpenError, check, clear, exists, forget_owner, owner, record_owner, spare_bytes,
};
pub use options::{Options, default_cache_bytes, start_background_threads};
pub use rocks::RocksEngine;
pub use snapshot::RocksSnapshot;
