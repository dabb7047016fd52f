//! Backups of a cluster in an object store or a folder: databases, and the log between them.
//!
//! Owns: the layout of an archive and its version ([`LogName`], [`BaseName`]), the format of its objects, which of them
//! restore a point in time ([`plan`], [`timeline`], [`Coverage`]), which are deleted ([`Retention`]), and how a store is reached.
//!
//! Must never know: how entries are read from a cluster, or what they do.
//!
//! An archive holds histories. A history is a period of one cluster's life in which each log index stands for one
//! entry: a restored cluster begins a new history. A history holds bases, which are databases that etcd's tools can
//! read, and log objects, which hold the entries between two positions. Listings are trusted; modification times and
//! ETags are not, so that a bucket can be copied.
//!
//! Start reading in `layout.rs`, then `plan.rs` and `archive.rs`.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod archive;
mod base;
mod checksum;
mod coverage;
mod deadline;
mod error;
mod http;
mod layout;
mod location;
mod log;
pub mod plan;
mod retention;
mod seal;
pub mod timeline;
mod upload;

pub use archive::{Archive, Inventory, Listing, MAX_LOG_BYTES};
pub use coverage::{Cause, Coverage, Gap};
pub use error::Error;
pub use layout::{
    Base, BaseName, History, HistoryId, LogName, Manifest, Mark, Parent, Verification,
};
pub use location::{Location, Variables};
pub use log::decode_plain as decode_log;
pub use retention::{Expired, Retention};
pub use seal::{Key, Keys};
