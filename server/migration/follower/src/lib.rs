//! A member that copies a running etcd, the *source*, until a cut-over promotes it.
//!
//! A follower runs no raft and serves no clients. It imports a snapshot, and applies the events of one watch. All
//! followers do that alone, and end with equal data, so they form a cluster without a transfer.
//!
//! Owns: the calls to the source ([`Source`]), the reasons to refuse it ([`survey`]), the copy and its comparison with the source, the durable vote, and the
//! promotion of the copy to a member's data.
//!
//! Must never know: listeners, or a running member. The rules of a cut-over are in the crate `cutover`.
//!
//! Start reading at [`Follower::run`]. `load.rs` and `feed.rs` make the copy, `compare.rs` checks it, `voting.rs` takes
//! part in cut-overs, and `promote.rs` ends them. `operated.rs` has what a follower does in addition under the operator.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod compare;
mod descent;
mod events;
mod feed;
mod follower;
mod load;
mod operated;
mod promote;
mod protection;
mod replica;
mod routes;
mod source;
pub mod survey;
mod voting;

pub use follower::{Follower, Start};
pub use routes::promoted_routes;
pub use source::{
    Alarm, AuthState, STOPPED_AFTER, Source, Voter, alarms_of, check_version, is_nearly_full,
};
