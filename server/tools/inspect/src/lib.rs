//! Answers what is in a store, what fills it and what has changed, and writes an earlier state back. The commands, the
//! console and the MCP tools are fronts on it.
//!
//! Owns: the key tree, sizes by prefix, histories, differences, undo, traffic by client, and how values are shown.
//!
//! Must never know: flags, terminals or HTML; RocksDB or the layout of an archive (`archiver` provides both behind
//! [`Store`] and [`Archive`]). Apart from the names of clients, it needs only etcd's API.
//!
//! Start reading in `store.rs`, then `diff.rs` and `undo.rs`.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod cluster;
mod diff;
mod history;
mod level;
mod local;
mod metrics;
mod point;
mod source;
mod space;
mod store;
#[cfg(test)]
mod tests;
pub mod text;
mod traffic;
pub mod undo;
pub mod value;

pub use cluster::{CallError, Cluster, if_permitted};
pub use diff::{Difference, Differences};
pub use history::{Change, ChangeKind, Coverage, Newest, Query, Visit};
pub use level::{Level, Row};
pub use local::{LocalStore, read_events};
pub use metrics::Metrics;
pub use point::Point;
pub use source::{Archive, Period, Source};
pub use space::{Drift, LargeKey, Part, Size, Space};
pub use store::{Compacted, Identity, Pages, Room, Span, State, Store, Unanswered, Writable};
pub use traffic::{Rate, Traffic};
