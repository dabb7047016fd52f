//! A member of a standby cluster, and the changes of a member's role.
//!
//! A standby runs no raft. Each member receives the primary's entries into a log of its own, and replays them from
//! there. The entries come from a *feed*: the primary's journal, or its archive.
//!
//! Owns: the feeds, the log, the delay, the comparison with the primary, the agreement of the members on a promotion,
//! and turning the data of one role into that of the other.
//!
//! Must never know: listeners, clients, or the threads that apply entries ([`Host`]). The rules of a succession are in
//! the crate `succession`.
//!
//! Start reading at [`Standby::run`]. `feed.rs` chooses between the journal, `archive_feed.rs` and `base.rs`, and all
//! append to `log.rs`. `promote.rs` leads a promotion, and `hold.rs` is each member's part in it. A role changes by a
//! restart: the running member writes its record, and `role.rs` completes the change. `check.rs` finds what would
//! stop a promotion, and `rejoin.rs` replaces a member's data with a new copy.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod archive_feed;
mod base;
mod check;
mod compare;
mod feed;
mod hold;
mod log;
mod problem;
mod promote;
mod rejoin;
mod remote;
mod replay;
mod role;
mod standby;
mod status;
mod times;

pub use check::{ask_neighbours, ask_voters, find_full_quota};
pub use hold::{REPORT_PATH, announce, announcement_router};
pub use log::Log;
pub use rejoin::Rejoin;
pub use remote::{Remote, SILENCE, is_recent};
pub use role::{Role, is_empty_beside_primary, prepare};
pub use standby::{Host, Standby};
pub use status::{describe, digest, find_migration_fence};

type State = state::Published<engine::RocksSnapshot>;
/// A member of the other site, with the status that it has reported.
type Answer = (client::Member, proto::cairnpb::SiteStatus);

/// Runs work for the disk on a blocking thread.
async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> anyhow::Result<T> + Send + 'static,
) -> anyhow::Result<T> {
    tokio::task::spawn_blocking(work).await?
}

/// The current time, in milliseconds since 1970.
fn now() -> i64 {
    jiff::Timestamp::now().as_millisecond()
}
