//! The rules by which the cluster at one site, the *standby*, succeeds that at another, the *primary*.
//!
//! A promotion makes a *fork*: a new cluster whose log continues one state of the old cluster. Every member that has
//! this state computes the same fork from it. So the standby's members form a cluster without a transfer, and the old
//! primary follows them without a copy.
//!
//! Owns: the [`Fence`] and the [`agreement`], also those of a migration, the token of a primary's last state ([`Token`]),
//! where the log of a fork begins, and what a member does when it learns of a fork. [`history`] tells logs with one
//! cluster ID apart. [`handover`] is the check before a planned fence.
//!
//! Must never know: sockets, files, clocks, or how a state is stored.
//!
//! Start reading in `fork.rs`.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod agreement;
mod fence;
pub mod fork;
pub mod handover;
pub mod history;
pub mod text;
mod token;

pub use fence::{Fence, Owner};
pub use token::Token;
