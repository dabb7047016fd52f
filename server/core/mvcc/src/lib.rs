//! The revision store of Cairn.
//!
//! Owns: revisions, current and historical ranges, transactions, compaction, HashKV, the history that watchers read,
//! the count of keys, and the keys of each lease. Also the [`Engine`] trait below all of it, with an in-memory engine
//! and the conformance suite for engines. One thread writes ([`Store::begin`], [`Writer::commit`]); any thread reads a
//! [`View`]. [`Import`] fills an empty engine with the state of another member or an etcd.
//!
//! Must never know: RocksDB, files, sockets, clocks, threads or random numbers; nor what a lease, a member or an alarm
//! means: it keeps their rows for crate `state`.
//!
//! Start reading in `engine.rs`, then `rows.rs` for the layout, `write.rs` for changes and `reader.rs` for ranges.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod batch;
mod bucket_keys;
mod change_index;
mod changes;
mod check;
mod compaction;
#[cfg(any(test, feature = "conformance"))]
pub mod conformance;
mod counts;
mod encoded;
mod engine;
mod error;
mod event;
mod fetch;
mod hash;
mod history;
mod import;
mod key_value;
mod layers;
mod mem;
mod newest;
mod overlay;
mod past;
mod past_counts;
mod reader;
mod revision;
mod rows;
mod shortlist;
mod size;
mod store;
mod summaries;
mod sweep;
#[cfg(test)]
mod tests;
mod tombstone_windows;
mod txn;
mod write;

pub use batch::{RowChange, WriteBatch};
pub use changes::{Changes, Growth};
pub use check::CheckSummary;
pub use compaction::{CompactionHash, CompactionProgress};
pub use engine::{Cursor, Engine, EngineError, Family, Fault, Read, Run, is_empty_range};
pub use error::Error;
pub use event::{Event, EventKind, RevisionEvents};
pub use fetch::ReadBudget;
pub use hash::KeyValueHash;
pub use history::{HistoryPiece, Selection};
pub use import::{Import, is_internal_row, read_version};
pub use layers::{Layered, last_changes};
pub use mem::{MemEngine, MemSnapshot};
pub use revision::{Revision, RowKey};
pub use rows::SCHEDULED_COMPACT;
pub use size::LiveSize;
pub use store::{Store, View};
pub use sweep::{Sweep, SweepStep};
pub use txn::{is_read_only, is_serializable};
pub use write::{Committed, Writer};
