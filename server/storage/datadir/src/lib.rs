//! A member's data directory.
//!
//! Owns: the names of its files and folders, durable changes to them, the conversions between the storage engine,
//! etcd's database and received snapshots, the record of its [`role`], and which errors mean damage.
//!
//! Must never know: whether a member is running. The server and the offline commands use this crate alike.
//!
//! Start reading in `paths.rs`, then `database.rs`.

mod copy;
pub mod database;
pub mod engine_files;
mod etcd;
pub mod failure;
mod folders;
mod identity;
mod paths;
pub mod received;
mod received_file;
mod restore;
pub mod role;

pub use copy::{check_disk, ignore_missing, prepare_log_folder, staged, with_password};
pub use etcd::{complete_state, write_snap};
pub use folders::{create_private_folder, folder_of, free_bytes, sync_folder, write_synced};
pub use identity::{read_identity, read_small_file};
pub use paths::{DataPaths, LOG, has_data, has_log, owner, segment_bytes};
pub use received_file::{ReceivedFile, SaveError, SavedSnapshot};
pub use restore::restore_snapshot;
