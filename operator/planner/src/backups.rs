//! Backups and restores. A *base* is a full snapshot in the archive, from which the archived log is replayed.
//!
//! The operator never opens an archive. Pods that run `cairn backup` do: the archiver, and one pod for each task
//! (`objects.rs`). Start reading in `archiver.rs` or `restore.rs`.

pub(crate) mod archiver;
pub mod copies;
pub(crate) mod deletion;
pub(crate) mod objects;
pub(crate) mod origin;
pub(crate) mod requests;
pub(crate) mod restore;
pub(crate) mod status;
pub(crate) mod undo;
