//! Backups of a cluster in an object store or a folder: databases, and the log between them.
//!
//! Owns: the layout of an archive and its version ([`LogName`], [`BaseName`]), the form of its objects, which of
//! them lead to a moment ([`plan`], [`timeline`]), which are deleted ([`Retention`]), and how a store is reached.
//!
//! Must never know: how entries are read from a cluster, or what they do.
//!
//! An archive holds histories. A history is a stretch of one cluster's life in which each index of the log stands for
//! one entry: a restored cluster begins another one. In a history are bases, which are databases as etcd's tools read
//! them, and log objects, which hold the entries between two positions. Listings are trusted; modification times and
//! ETags are not, so that a bucket can be copied.
//!
//! Start reading in `layout.rs`, then `plan.rs` and `archive.rs`.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod archive;
mod base;
mod error;
mod http;
mod layout;
mod log;
mod place;
pub mod plan;
mod retention;
mod seal;
pub mod timeline;

pub use archive::{Archive, Listing, MAX_LOG_BYTES};
pub use error::Error;
pub use layout::{Base, BaseName, History, HistoryId, LogName, Manifest, Parent, Verification};
pub use log::decode_plain as decode_log;
pub use place::{Place, Variables};
pub use retention::{Expired, Retention};
pub use seal::Key;
