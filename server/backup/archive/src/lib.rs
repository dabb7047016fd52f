//! Backups of a cluster in an object store or a folder: databases, and the log between them.
//!
//! Owns: the layout of an archive and its version ([`LogName`], [`BaseName`]), the format of its objects, which of them
//! restore a point in time ([`plan`], [`timeline`], [`Coverage`]), which are deleted ([`Retention`]), and the
//! connection to the store.
//!
//! Must never know: how entries are read from a cluster, or what they do.
//!
//! An archive holds histories, one for each raft log: a restored cluster begins a new history. A history holds bases,
//! which are full backups that etcd's tools can read, and log objects, which hold consecutive raft entries. Decisions
//! rely on the names of objects, never on modification times or ETags, so that a bucket can be copied.
//!
//! Start reading in `layout.rs`, then `plan.rs` and `archive.rs`. `cloud.rs` connects to the providers.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod archive;
mod base;
mod check;
mod checksum;
mod cloud;
mod coverage;
mod deadline;
mod error;
mod http;
mod layout;
mod location;
mod log;
pub mod plan;
mod policy;
mod retention;
mod seal;
pub mod timeline;
mod upload;

pub use archive::{
    Archive, Heartbeat, HeartbeatObject, Inventory, KeysHash, Listing, MAX_LOG_BYTES,
};
pub use check::{Finding, Outcome, Report, check};
pub use cloud::Variables;
pub use coverage::{Cause, Coverage, Gap};
pub use error::{Error, Failure};
pub use layout::{
    Base, BaseName, DamageMark, FORMAT_FOLDER, History, HistoryId, LogName, Manifest, Parent,
    RestoreSpeed, Verification,
};
pub use location::{Location, Provider};
pub use log::decode_plain as decode_log;
pub use retention::{Expired, Retention};
pub use seal::{Key, Keys};
